{{/* `controller` is absent after `helm upgrade --reuse-values` from a chart that had no controller. */}}
{{- define "gogate.controller.enabled" -}}
{{ if (.Values.controller).enabled }}true{{ end }}
{{- end }}

{{- define "gogate.controller.name" -}}
{{ include "gogate.name" . }}-controller
{{- end }}

{{/* The name of RBAC objects outside the release's namespace, where releases of the same name must not collide. */}}
{{- define "gogate.controller.qualifiedName" -}}
{{ include "gogate.controller.name" . }}:{{ .Release.Namespace }}
{{- end }}

{{- define "gogate.controller.pods" -}}
{{ include "gogate.selector" . }}
app.kubernetes.io/component: controller
{{- end }}

{{/* Fails if the controller's listeners overlap other ports. The NetworkPolicy opens these listeners to all clients. */}}
{{- define "gogate.controller.checkPorts" -}}
{{- $range := .Values.controller.gateways.listeners }}
{{- if gt (int $range.first) (int $range.last) }}
{{- fail "controller.gateways.listeners: `first` must not be greater than `last`" }}
{{- end }}
{{- $used := list 7070 7170 }}
{{- range .Values.service.ports }}{{ $used = append $used (int .listener) }}{{ end }}
{{- range .Values.controller.ingress.listeners }}
{{- if has (int .) $used }}
{{- fail (printf "controller.ingress.listeners: the pods already use port %v; choose another port" .) }}
{{- end }}
{{- $used = append $used (int .) }}
{{- end }}
{{- range $used }}
{{- if and (ge . (int $range.first)) (le . (int $range.last)) }}
{{- fail (printf "controller.gateways.listeners: the pods already use port %v; choose a range without it" .) }}
{{- end }}
{{- end }}
{{- end }}
