{{- if include "gogate.controller.enabled" . }}
{{- range .Values.controller.watchNamespaces }}
---
# The controller saves the objects of a watched namespace here, and uses them if it loses the permission to read that namespace.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "gogate.controller.name" $ }}-{{ . }}
  labels: {{- include "gogate.labels" $ | nindent 4 }}
{{- end }}
{{- end }}
