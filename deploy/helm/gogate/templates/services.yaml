{{- $name := include "gogate.name" . }}
# For clients.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "gogate.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- if ne .Values.service.type "ClusterIP" }}
  externalTrafficPolicy: {{ .Values.service.externalTrafficPolicy }}
  {{- end }}
  {{- include "gogate.loadBalancer" .Values.service | indent 2 }}
  selector: {{- include "gogate.selector" . | nindent 4 }}
    app.kubernetes.io/component: gateway
  ports:
    {{- range $listener, $ports := .Values.service.ports }}
    - { name: {{ $listener }}, port: {{ $ports.port }}, targetPort: {{ $listener }} }
    {{- if $ports.http3 }}
    - { name: {{ $listener }}-udp, port: {{ $ports.port }}, targetPort: {{ $ports.listener }}, protocol: UDP }
    {{- end }}
    {{- end }}
---
# For operators, services that register themselves, and Prometheus.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-admin
  labels: {{- include "gogate.labels" . | nindent 4 }}
    app.kubernetes.io/component: admin
spec:
  selector: {{- include "gogate.selector" . | nindent 4 }}
    app.kubernetes.io/component: gateway
  ports:
    - { name: admin, port: 7070, targetPort: admin }
---
# Gives each node with a vote its name, also before it is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peers
  labels: {{- include "gogate.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "gogate.pods" (dict "root" . "role" "voter") | nindent 4 }}
  ports:
    - { name: peer, port: 7170, targetPort: peer }
