{{- if and (include "gogate.controller.enabled" .) .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "gogate.controller.name" . }}
  labels: {{- include "gogate.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "gogate.controller.pods" . | nindent 6 }}
  policyTypes: [Ingress]
  {{- with .Values.networkPolicy.adminFrom }}
  ingress:
    - ports: [{ port: status }]
      from: {{- toYaml . | nindent 8 }}
  {{- end }}
{{- end }}
