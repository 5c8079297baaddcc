{{- if include "gogate.controller.enabled" . }}
{{- include "gogate.controller.checkPorts" . }}
{{- /* Without the chart's document, the trusted proxies are in a document that the chart cannot see. */}}
{{- if and .Values.controller.ingress.proxyProtocol .Values.gateway (not (.Values.gateway).trusted_proxies) }}
{{- fail "controller.ingress.proxyProtocol requires the load balancer's addresses in gateway.trusted_proxies; otherwise every request receives 400" }}
{{- end }}
{{- $name := include "gogate.name" . }}
{{- $pods := include "gogate.controller.pods" . }}
{{- $controller := .Values.controller }}
{{- $nodes := list }}
{{- range until (int (min .Values.replicas .Values.initialNodes)) }}
{{- $nodes = append $nodes (printf "http://%s-%d.%s-peers:7070" $name . $name) }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "gogate.controller.name" . }}
  labels: {{- include "gogate.labels" . | nindent 4 }}
spec:
  replicas: {{ $controller.replicas }}
  selector:
    matchLabels: {{- $pods | nindent 6 }}
  strategy: { rollingUpdate: { maxUnavailable: 0 } }
  template:
    metadata:
      labels: {{- $pods | nindent 8 }}
      {{- with $controller.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec: {{- include "gogate.confined" . | nindent 6 }}
      serviceAccountName: {{ include "gogate.controller.name" . }}
      automountServiceAccountToken: true
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: { matchLabels: {{ $pods | fromYaml | toJson }} }
      containers:
        - name: controller
          {{- include "gogate.container" (dict "root" . "image" $controller.image) | nindent 10 }}
          args:
            # The admin Service omits nodes that are not ready, such as those that still wait for their first document.
            - --admin={{ join "," $nodes }}
            - --token-file=/etc/gogate/token
            - --name={{ $name }}
            - --node-selector={{ range $key, $value := include "gogate.selector" . | fromYaml }}{{ $key }}={{ $value }},{{ end }}app.kubernetes.io/component=gateway
            - --status-listen=[::]:7080
            {{- with $controller.watchNamespaces }}
            - --watch-namespaces={{ join "," . }}
            {{- end }}
            {{- if $controller.mergeNamespaces }}
            - --merge-namespaces
            {{- end }}
            {{- if ne ($controller.externalNames | default "allow") "allow" }}
            - --external-names={{ $controller.externalNames }}
            {{- end }}
            {{- with $controller.gateways }}
            - --gateway-ports={{ .listeners.first }}-{{ .listeners.last }}
            - --service-type={{ .service.type }}
            {{- if ne .service.type "ClusterIP" }}
            - --external-traffic-policy={{ .service.externalTrafficPolicy }}
            {{- end }}
            {{- end }}
            {{- with $controller.ingress }}
            - --ingress-http-port={{ .listeners.http }}
            - --ingress-https-port={{ .listeners.https }}
            {{- if .service.create }}
            - --ingress-service={{ $name }}-ingress
            {{- end }}
            {{- with .defaultCertificate }}
            - --default-certificate={{ . }}
            {{- end }}
            {{- if .proxyProtocol }}
            - --ingress-proxy-protocol
            {{- end }}
            {{- end }}
          env:
            - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: POD_NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
          ports:
            - { name: status, containerPort: 7080 }
          livenessProbe: { httpGet: { path: /healthz, port: status }, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6 }
          readinessProbe: { httpGet: { path: /readyz, port: status }, periodSeconds: 5, timeoutSeconds: 5 }
          {{- with $controller.resources }}
          resources: {{- toYaml . | nindent 12 }}
          {{- end }}
          volumeMounts:
            - { name: token, mountPath: /etc/gogate, readOnly: true }
      volumes:
        - name: token
          secret:
            secretName: {{ include "gogate.secret" . }}
            defaultMode: 0440
            items: [{ key: controller-token, path: token }]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "gogate.controller.name" . }}
  labels: {{- include "gogate.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- $pods | nindent 6 }}
{{- end }}
