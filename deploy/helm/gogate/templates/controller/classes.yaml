{{- $controller := .Values.controller }}
{{- $installation := printf "%s/%s" .Release.Namespace (include "gogate.name" .) }}
{{- if and (include "gogate.controller.enabled" .) $controller.gatewayClass.create (.Capabilities.APIVersions.Has "gateway.networking.k8s.io/v1/GatewayClass") }}
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata:
  name: {{ $controller.gatewayClass.name | quote }}
  labels: {{- include "gogate.labels" . | nindent 4 }}
  annotations:
    gogate.dev/installation: {{ $installation | quote }}
spec:
  controllerName: gogate.dev/gateway-controller
---
{{- end }}
{{- if and (include "gogate.controller.enabled" .) $controller.ingressClass.create }}
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata:
  name: {{ $controller.ingressClass.name | quote }}
  labels: {{- include "gogate.labels" . | nindent 4 }}
  annotations:
    gogate.dev/installation: {{ $installation | quote }}
    {{- if $controller.ingressClass.default }}
    ingressclass.kubernetes.io/is-default-class: "true"
    {{- end }}
spec:
  controller: gogate.dev/ingress-controller
{{- end }}
