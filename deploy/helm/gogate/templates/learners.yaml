{{- if .Values.learners.enabled }}
{{- $name := include "gogate.name" . }}
{{- $learners := include "gogate.pods" (dict "root" . "role" "learner") }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-learner
  labels: {{- include "gogate.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels: {{- $learners | nindent 6 }}
  strategy: { rollingUpdate: { maxUnavailable: 0 } }
  template:
    metadata:
      labels: {{- $learners | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec: {{- include "gogate.pod" (dict "root" . "role" "learner") | nindent 6 }}
        - { name: data, emptyDir: {} }
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {{ $name }}-learner
  labels: {{- include "gogate.labels" . | nindent 4 }}
spec:
  scaleTargetRef: { apiVersion: apps/v1, kind: Deployment, name: {{ $name }}-learner }
  minReplicas: {{ .Values.learners.min }}
  maxReplicas: {{ .Values.learners.max }}
  metrics:
    - type: Resource
      resource: { name: cpu, target: { type: Utilization, averageUtilization: {{ .Values.learners.cpu }} } }
{{- end }}
