{{- if and (include "gogate.controller.enabled" .) .Values.controller.ingress.service.create }}
{{- $ingress := .Values.controller.ingress }}
# For the clients of all Ingresses. The controller copies the Service's address into their status.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "gogate.name" . }}-ingress
  labels: {{- include "gogate.labels" . | nindent 4 }}
  {{- with $ingress.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $ingress.service.type }}
  {{- if ne $ingress.service.type "ClusterIP" }}
  externalTrafficPolicy: {{ $ingress.service.externalTrafficPolicy }}
  {{- end }}
  {{- with $ingress.service.loadBalancerIP }}
  loadBalancerIP: {{ quote . }}
  {{- end }}
  {{- include "gogate.loadBalancer" $ingress.service | indent 2 }}
  selector: {{- include "gogate.selector" . | nindent 4 }}
    app.kubernetes.io/component: gateway
  ports:
    - { name: http, port: 80, targetPort: {{ $ingress.listeners.http }} }
    - { name: https, port: 443, targetPort: {{ $ingress.listeners.https }} }
{{- end }}
