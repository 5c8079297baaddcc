{{- $name := include "gogate.name" . }}
{{- $voters := include "gogate.pods" (dict "root" . "role" "voter") }}
{{- if and .Release.IsInstall (lt (int .Values.replicas) (int .Values.initialNodes)) }}
{{- fail (printf "replicas is %v, but initialNodes is %v: the cluster forms once all initial nodes run" .Values.replicas .Values.initialNodes) }}
{{- end }}
{{- if and (gt (int .Values.replicas) 1) (eq (int .Values.initialNodes) 1) }}
{{- fail "initialNodes is 1: set it to 3 with more replicas, or the first pod would form another cluster if it lost its volume" }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "gogate.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-peers
  # The first nodes need one another to become ready.
  podManagementPolicy: Parallel
  # Time to catch up before the next one restarts.
  minReadySeconds: 5
  # A node that was removed cannot return with its data.
  persistentVolumeClaimRetentionPolicy: { whenScaled: Delete, whenDeleted: Retain }
  selector:
    matchLabels: {{- $voters | nindent 6 }}
  template:
    metadata:
      labels: {{- $voters | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec: {{- include "gogate.pod" (dict "root" . "role" "voter") | nindent 6 }}
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources: { requests: { storage: {{ .Values.storage.size }} } }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "gogate.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- $voters | nindent 6 }}
