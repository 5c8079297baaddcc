{{- $controller := .Values.controller }}
{{- if and (include "gogate.controller.enabled" .) $controller.gatewayClass.create (.Capabilities.APIVersions.Has "gateway.networking.k8s.io/v1/GatewayClass") }}
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata:
  name: {{ $controller.gatewayClass.name | quote }}
  labels: {{- include "gogate.labels" . | nindent 4 }}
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
  {{- if $controller.ingressClass.default }}
  annotations: { ingressclass.kubernetes.io/is-default-class: "true" }
  {{- end }}
spec:
  controller: gogate.dev/ingress-controller
{{- end }}
