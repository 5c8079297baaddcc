{{/* The rules for each namespace that the controller watches. */}}
{{- define "gogate.controller.watchRules" -}}
# The controller uses only the Secrets and ConfigMaps that are referenced, but RBAC cannot express that limit.
- { apiGroups: [""], resources: [services, secrets, configmaps], verbs: [list, watch] }
- { apiGroups: [""], resources: [events], verbs: [create] }
- { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch] }
- { apiGroups: [networking.k8s.io], resources: [ingresses], verbs: [list, watch] }
- { apiGroups: [networking.k8s.io], resources: [ingresses/status], verbs: [patch] }
{{- $kinds := list "gateways" "listenersets" "httproutes" "grpcroutes" "tlsroutes" "tcproutes" "udproutes" "backendtlspolicies" }}
- { apiGroups: [gateway.networking.k8s.io], resources: [{{ join ", " $kinds }}, referencegrants], verbs: [list, watch] }
- { apiGroups: [gateway.networking.k8s.io], resources: [{{ join "/status, " $kinds }}/status], verbs: [patch] }
{{- end }}

{{- define "gogate.controller.clusterRules" -}}
- { apiGroups: [""], resources: [namespaces], verbs: [list, watch] }
- { apiGroups: [networking.k8s.io], resources: [ingressclasses], verbs: [list, watch] }
# `patch` sets the finalizer of a class that has Gateways.
- { apiGroups: [gateway.networking.k8s.io], resources: [gatewayclasses], verbs: [list, watch, patch] }
- { apiGroups: [gateway.networking.k8s.io], resources: [gatewayclasses/status], verbs: [patch] }
{{- if not .Values.controller.watchNamespaces }}
{{ include "gogate.controller.watchRules" . }}
{{- end }}
{{- end }}

{{/* The rules for the release's namespace, which contains the Lease, the Services of Gateways and the saved objects. */}}
{{- define "gogate.controller.releaseRules" -}}
- { apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, create, update] }
- { apiGroups: [""], resources: [services], verbs: [list, watch, create, patch, delete] }
{{- range .Values.controller.watchNamespaces }}
- { apiGroups: [""], resources: [configmaps], resourceNames: [{{ include "gogate.controller.name" $ }}-{{ . }}], verbs: [get, patch] }
{{- end }}
{{- end }}

{{/* The rule for the default certificate, if its namespace is not watched. */}}
{{- define "gogate.controller.defaultCertificateRules" -}}
- { apiGroups: [""], resources: [secrets], resourceNames: [{{ base .Values.controller.ingress.defaultCertificate | quote }}], verbs: [list] }
{{- end }}

{{- if include "gogate.controller.enabled" . }}
{{- $name := include "gogate.controller.name" . }}
{{- $qualified := include "gogate.controller.qualifiedName" . }}
{{- $roles := list (dict "kind" "ClusterRole" "name" $qualified "rules" "gogate.controller.clusterRules") }}
{{- $roles = append $roles (dict "kind" "Role" "name" $name "namespace" .Release.Namespace "rules" "gogate.controller.releaseRules") }}
{{- range .Values.controller.watchNamespaces }}
{{- $roles = append $roles (dict "kind" "Role" "name" $qualified "namespace" . "rules" "gogate.controller.watchRules") }}
{{- end }}
{{- $certificate := .Values.controller.ingress.defaultCertificate }}
{{- if and $certificate .Values.controller.watchNamespaces (not (has (dir $certificate) .Values.controller.watchNamespaces)) }}
{{- $roles = append $roles (dict "kind" "Role" "name" (printf "%s-certificate" $qualified) "namespace" (dir $certificate) "rules" "gogate.controller.defaultCertificateRules") }}
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {{- include "gogate.labels" . | nindent 4 }}
{{- range $roles }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ .kind }}
metadata: {{- pick . "name" "namespace" | toYaml | nindent 2 }}
  labels: {{- include "gogate.labels" $ | nindent 4 }}
rules: {{- include .rules $ | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ .kind }}Binding
metadata: {{- pick . "name" "namespace" | toYaml | nindent 2 }}
  labels: {{- include "gogate.labels" $ | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: {{ .kind }}, name: {{ .name | quote }} }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}, namespace: {{ $.Release.Namespace | quote }} }
{{- end }}
{{- end }}
