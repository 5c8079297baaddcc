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

{{/*
The names of the classes that the controller serves, as a JSON list. `--only-class` applies each name to both kinds of class, so the
name of a GatewayClass that the chart cannot create yet is left out. Otherwise its default would select another installation's IngressClass.
*/}}
{{- define "gogate.controller.classes" -}}
{{- $controller := .Values.controller }}
{{- $names := list $controller.ingressClass.name }}
{{- if or (not $controller.gatewayClass.create) (.Capabilities.APIVersions.Has "gateway.networking.k8s.io/v1/GatewayClass") }}
{{- $names = append $names $controller.gatewayClass.name }}
{{- end }}
{{- concat $names ($controller.extraClasses | default list) | uniq | toJson }}
{{- end }}

{{/*
Compares the served names with the cluster's classes. `helm template` cannot read the cluster, so it skips both checks.

The first check fails if the name for one kind of class would also select another installation's class of the other kind.
The second check fails if an upgrade from a controller that served every class would drop a class that no chart has created.
*/}}
{{- define "gogate.controller.checkClasses" -}}
{{- $controller := .Values.controller }}
{{- $served := include "gogate.controller.classes" . | fromJsonArray }}
{{- $running := lookup "apps/v1" "Deployment" .Release.Namespace (include "gogate.controller.name" .) }}
{{- $servedEveryClass := and $running (not (contains "--only-class" (toJson $running.spec))) }}
{{- $classes := dict "ingressClass" (lookup "networking.k8s.io/v1" "IngressClass" "" "").items }}
{{- if .Capabilities.APIVersions.Has "gateway.networking.k8s.io/v1/GatewayClass" }}
{{- $_ := set $classes "gatewayClass" (lookup "gateway.networking.k8s.io/v1" "GatewayClass" "" "").items }}
{{- end }}
{{- range $kind, $items := $classes }}
{{- range $class := $items }}
{{- if hasPrefix "gogate.dev/" ($class.spec.controller | default $class.spec.controllerName) }}
{{- $name := $class.metadata.name }}
{{- $annotations := $class.metadata.annotations | default dict }}
{{- $owner := printf "%s/%s" (get $annotations "meta.helm.sh/release-namespace") (get $annotations "meta.helm.sh/release-name") }}
{{- if hasPrefix "gogate-" (get ($class.metadata.labels | default dict) "helm.sh/chart") }}
{{- $isRequested := has $name (append ($controller.extraClasses | default list) (get $controller $kind).name) }}
{{- if and (has $name $served) (not $isRequested) (ne $owner (printf "%s/%s" $.Release.Namespace $.Release.Name)) }}
{{- fail (printf "this controller would also serve the %s %s of the release %s: set both controller.ingressClass.name and controller.gatewayClass.name to names of this installation" (title $kind) $name $owner) }}
{{- end }}
{{- else if and $servedEveryClass (not (has $name $served)) (not (kindIs "slice" $controller.extraClasses)) }}
{{- fail (printf "the upgraded controller would no longer serve the %s %s: list the classes to keep in controller.extraClasses, or set it to [] to keep none" (title $kind) $name) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
