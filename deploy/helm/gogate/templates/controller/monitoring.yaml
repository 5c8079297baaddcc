{{- if and (include "gogate.controller.enabled" .) .Values.monitoring.serviceMonitor (.Capabilities.APIVersions.Has "monitoring.coreos.com/v1/ServiceMonitor") }}
{{- $pods := include "gogate.controller.pods" . }}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "gogate.controller.name" . }}
  labels: {{- include "gogate.labels" . | nindent 4 }}
    app.kubernetes.io/component: controller
spec:
  clusterIP: None
  selector: {{- $pods | nindent 4 }}
  ports:
    - { name: status, port: 7080, targetPort: status }
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "gogate.controller.name" . }}
  labels: {{- merge (dict) .Values.monitoring.labels (include "gogate.labels" . | fromYaml) | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {{- $pods | nindent 6 }}
  endpoints:
    - port: status
      relabelings:
        # The alerts treat every job that begins with `gogate` as a cluster of nodes.
        - { targetLabel: job, replacement: controller-gogate-{{ .Release.Namespace }}-{{ .Release.Name }} }
        - { targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name] }
{{- end }}
