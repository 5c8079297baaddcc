{{- if .Values.scaleDownJob }}
{{- $name := include "gogate.name" . }}
{{- $running := (lookup "apps/v1" "StatefulSet" .Release.Namespace $name).spec | default dict }}
# Removes the nodes beyond `replicas` from the cluster before their pods end. An upgrade that removes none does not need the
# cluster to respond.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-scale-down
  labels: {{- include "gogate.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-rollback{{ if or (not $running) (gt (int $running.replicas) (int .Values.replicas)) }},pre-upgrade{{ end }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 3
  activeDeadlineSeconds: 240
  template:
    metadata:
      labels: {{- include "gogate.selector" . | nindent 8 }}
        app.kubernetes.io/component: scale-down
    spec: {{- include "gogate.confined" . | nindent 6 }}
      automountServiceAccountToken: false
      restartPolicy: Never
      containers:
        - name: scale-down
          {{- include "gogate.container" (dict "root" . "image" .Values.image) | nindent 10 }}
          args: [cluster, scale-down, {{ $name }}, --replicas, {{ .Values.replicas | quote }}]
          env:
            # Those that stay; the next one is tried if one does not respond.
            - name: GOGATE_ADMIN
              value: {{ range $at := until (int .Values.replicas) }}{{ if $at }},{{ end }}http://{{ $name }}-{{ $at }}.{{ $name }}-peers:7070{{ end }}
            - { name: GOGATE_TOKEN, valueFrom: { secretKeyRef: { name: {{ include "gogate.secret" . }}, key: admin-token } } }
{{- end }}
