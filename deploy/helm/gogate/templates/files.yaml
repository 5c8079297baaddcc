{{- if .Values.gateway }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "gogate.document" . }}
  labels: {{- include "gogate.labels" . | nindent 4 }}
data:
  gateway.yaml: {{ include "gogate.gatewayYaml" . | quote }}
---
{{- end }}
{{- if not .Values.existingSecret }}
{{- $name := include "gogate.secret" . }}
{{- $kept := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict }}
{{- $admin := get $kept "admin-token" | b64dec | default (printf "ggt_%s" (randAlphaNum 43)) }}
{{- $read := get $kept "read-token" | b64dec | default (printf "ggt_%s" (randAlphaNum 43)) }}
{{- $tokens := list (dict "name" "admin" "role" "admin" "sha256" (sha256sum $admin)) (dict "name" "read" "role" "read" "sha256" (sha256sum $read)) }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "gogate.labels" . | nindent 4 }}
  # The volumes outlive the release, and the private keys on them cannot be read without `peer-secret`.
  annotations: { helm.sh/resource-policy: keep }
stringData:
  peer-secret: {{ get $kept "peer-secret" | b64dec | default (randAlphaNum 43) }}
  admin-token: {{ $admin }}
  read-token: {{ $read }}
  {{- if include "gogate.controller.enabled" . }}
  {{- $controller := get $kept "controller-token" | b64dec | default (printf "ggt_%s" (randAlphaNum 43)) }}
  {{- $tokens = append $tokens (dict "name" "kubernetes-controller" "role" "admin" "sha256" (sha256sum $controller)) }}
  controller-token: {{ $controller }}
  {{- end }}
  tokens.yaml: {{ dict "tokens" (concat $tokens .Values.tokens) | toYaml | quote }}
{{- end }}
