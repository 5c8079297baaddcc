{{- $name := include "gogate.name" . }}
{{- if and .Values.monitoring.serviceMonitor (.Capabilities.APIVersions.Has "monitoring.coreos.com/v1/ServiceMonitor") }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels: {{- merge (dict) .Values.monitoring.labels (include "gogate.labels" . | fromYaml) | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "gogate.selector" . | nindent 6 }}
      app.kubernetes.io/component: admin
  endpoints:
    - port: admin
      authorization: { credentials: { name: {{ include "gogate.secret" . }}, key: read-token } }
      # Or the operator's label `service`, the name of the Kubernetes Service, takes the place of gogate's.
      honorLabels: true
      relabelings:
        # The alerts tell clusters apart by `job`, which has to begin with `gogate`.
        - { targetLabel: job, replacement: gogate-{{ .Release.Namespace }}-{{ .Release.Name }} }
        - { targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name] }
---
{{- end }}
{{- if and .Values.monitoring.rules (.Capabilities.APIVersions.Has "monitoring.coreos.com/v1/PrometheusRule") }}
{{- $recording := .Files.Get "files/recording.yml" | fromYaml }}
{{- $alerts := .Files.Get "files/alerts.yml" | fromYaml }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{- merge (dict) .Values.monitoring.labels (include "gogate.labels" . | fromYaml) | toYaml | nindent 4 }}
spec:
  groups: {{- concat $recording.groups $alerts.groups | toYaml | nindent 4 }}
---
{{- end }}
{{- if .Values.monitoring.dashboards }}
{{- range $path, $content := .Files.Glob "files/dashboards/*.json" }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboard-{{ base $path | trimSuffix ".json" }}
  labels: {{- merge (dict "grafana_dashboard" "1") $.Values.monitoring.labels (include "gogate.labels" $ | fromYaml) | toYaml | nindent 4 }}
data:
  {{ base $path }}: {{ toString $content | quote }}
---
{{- end }}
{{- end }}
