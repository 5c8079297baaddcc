{{/* The name of most objects, and the beginning of the others' and of the pods'. */}}
{{- define "gogate.name" -}}
{{- if contains "gogate" .Release.Name }}{{ .Release.Name }}{{ else }}{{ .Release.Name }}-gogate{{ end }}
{{- end }}

{{- define "gogate.secret" -}}
{{- .Values.existingSecret | default (printf "%s-secret" (include "gogate.name" .)) }}
{{- end }}

{{/*
Pods get new files only together with the volumes that have them: an old pod would refuse a document that names
a certificate that it does not have.
*/}}
{{- define "gogate.document" -}}
{{ include "gogate.name" . }}-gateway{{ with .Values.tlsSecrets }}-{{ toJson . | sha256sum | trunc 8 }}{{ end }}
{{- end }}

{{/*
The text of the gateway document. With the controller, routes that name no listeners are limited to this document's listeners,
because they would otherwise be served on the address of every Gateway and Ingress too.
*/}}
{{- define "gogate.gatewayYaml" -}}
{{- $document := deepCopy .Values.gateway }}
{{- /* Helm reads the unquoted key `on` of `retries` as `true`. */}}
{{- range $route := $document.routes }}
{{- if and (kindIs "map" $route.retries) (hasKey $route.retries "true") }}
{{- $_ := set $route.retries "on" (get $route.retries "true") }}
{{- $_ := unset $route.retries "true" }}
{{- end }}
{{- end }}
{{- if include "gogate.controller.enabled" . }}
{{- $listeners := list }}
{{- range $name, $listener := $document.listeners }}
{{- if eq ($listener.protocol | default "http") "http" }}{{ $listeners = append $listeners $name }}{{ end }}
{{- end }}
{{- range $route := $document.routes }}
{{- if not (or $route.listeners $listeners) }}
{{- fail (printf "the route %s has no listener: add an HTTP listener to gateway.listeners" $route.name) }}
{{- end }}
{{- $_ := set $route "listeners" ($route.listeners | default $listeners) }}
{{- end }}
{{- end }}
{{- toYaml $document }}
{{- end }}

{{/* All pods of a release have these. */}}
{{- define "gogate.selector" -}}
app.kubernetes.io/name: gogate
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "gogate.labels" -}}
{{ include "gogate.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end }}

{{/* What every pod has: no rights, and no variables of other services, which could look like settings. */}}
{{- define "gogate.confined" -}}
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
{{- with .Values.imagePullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
{{- end }}

{{/* The image and the security context of a container. Takes the root and the image's values. */}}
{{- define "gogate.container" -}}
image: {{ .image.repository }}:{{ .image.tag | default .root.Chart.AppVersion }}
imagePullPolicy: {{ .image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{/* The spec of a gateway's pod, without its data volume. Takes the root and the role. */}}
{{- define "gogate.pod" -}}
{{- $name := include "gogate.name" .root }}
{{- $role := .role }}
{{- with .root }}
{{- include "gogate.confined" . }}
automountServiceAccountToken: false
{{- if .Values.hostNetwork }}
hostNetwork: true
# The nodes find their peers through the cluster's DNS.
dnsPolicy: ClusterFirstWithHostNet
{{- end }}
# The rest is for leaving the cluster, as learners do, and for closing the store.
terminationGracePeriodSeconds: {{ add .Values.drain.wait .Values.drain.deadline 15 }}
affinity:
  podAntiAffinity:
    {{- if and (eq .Values.antiAffinity "required") (eq $role "voter") }}
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector: { matchLabels: {{ include "gogate.pods" (dict "root" . "role" $role) | fromYaml | toJson }} }
    {{- else }}
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm:
          topologyKey: kubernetes.io/hostname
          labelSelector: { matchLabels: {{ include "gogate.pods" (dict "root" . "role" $role) | fromYaml | toJson }} }
    {{- end }}
topologySpreadConstraints:
  - topologyKey: topology.kubernetes.io/zone
    maxSkew: 1
    whenUnsatisfiable: ScheduleAnyway
    labelSelector: { matchLabels: {{ include "gogate.pods" (dict "root" . "role" $role) | fromYaml | toJson }} }
containers:
  - name: gogate
    {{- include "gogate.container" (dict "root" . "image" .Values.image) | nindent 4 }}
    args:
      - serve
      {{- range $key, $value := .Values.settings }}
      {{- /* Helm reads an unquoted `off` as `false`. These two keys take the word, and no boolean. */}}
      {{- if and (has $key (list "log.access" "log.level")) (kindIs "bool" $value) }}
      {{- if $value }}{{ fail (printf "settings: %s cannot be `on` or `true`; see docs/reference/node-file.md for its values" $key) }}{{ end }}
      {{- $value = "off" }}
      {{- end }}
      - {{ printf "--set=%s=%s" $key (kindIs "string" $value | ternary $value (toJson $value)) | quote }}
      {{- end }}
    env:
      - { name: GOGATE_NODE_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
      {{- /* Kubernetes 1.35 copies this label from the node to the pod. An empty variable is ignored. */}}
      {{- if semverCompare ">=1.35.0-0" .Capabilities.KubeVersion.Version }}
      - { name: GOGATE_NODE_ZONE, valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" } } }
      {{- end }}
      - { name: GOGATE_NODE_DATA_DIR, value: /data/node }
      - { name: GOGATE_NODE_DUAL_STACK, value: "true" }
      - { name: GOGATE_ADMIN_LISTEN, value: "0.0.0.0:7070" }
      - { name: GOGATE_ADMIN_TOKENS_FILE, value: /etc/gogate/tokens.yaml }
      - { name: GOGATE_PEER_LISTEN, value: "0.0.0.0:7170" }
      - { name: GOGATE_PEER_SECRET_FILE, value: /etc/gogate/peer-secret }
      {{- if eq $role "voter" }}
      - { name: GOGATE_PEER_ADVERTISE, value: "$(GOGATE_NODE_NAME).{{ $name }}-peers:7170" }
      {{- else }}
      {{- /* A learner detects its own address. `$(POD_IP):7170` would lack the brackets of an IPv6 address. */}}
      - { name: GOGATE_CLUSTER_ROLE, value: learner }
      - { name: GOGATE_CLUSTER_TEMPORARY, value: "true" }
      {{- end }}
      - { name: GOGATE_CLUSTER_NAME, value: {{ $name }} }
      - { name: GOGATE_CLUSTER_EXPECT, value: {{ .Values.initialNodes | quote }} }
      - name: GOGATE_CLUSTER_PEERS
        value: {{ range $at := until (int .Values.initialNodes) }}{{ if $at }},{{ end }}{{ $name }}-{{ $at }}.{{ $name }}-peers:7170{{ end }}
      {{- if .Values.gateway }}
      - { name: GOGATE_GATEWAY_FILE, value: /etc/gogate/gateway.yaml }
      - { name: GOGATE_GATEWAY_WATCH, value: "true" }
      {{- end }}
      - { name: GOGATE_DRAIN_WAIT, value: {{ .Values.drain.wait }}s }
      - { name: GOGATE_DRAIN_DEADLINE, value: {{ .Values.drain.deadline }}s }
    ports:
      - { name: admin, containerPort: 7070 }
      - { name: peer, containerPort: 7170 }
      {{- range $listener, $ports := .Values.service.ports }}
      - { name: {{ $listener }}, containerPort: {{ $ports.listener }} }
      {{- end }}
    # None of them needs a leader. A large store takes a while to open.
    startupProbe: { httpGet: { path: /livez, port: admin }, periodSeconds: 2, failureThreshold: 150 }
    livenessProbe: { httpGet: { path: /livez, port: admin }, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6 }
    readinessProbe: { exec: { command: [/gogate, ready] }, periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 2 }
    {{- with .Values.resources }}
    resources: {{- toYaml . | nindent 6 }}
    {{- end }}
    volumeMounts:
      - { name: data, mountPath: /data }
      - { name: files, mountPath: /etc/gogate, readOnly: true }
volumes:
  - name: files
    projected:
      defaultMode: 0440
      sources:
        - secret:
            name: {{ include "gogate.secret" . }}
            items: [{ key: peer-secret, path: peer-secret }, { key: tokens.yaml, path: tokens.yaml }]
        {{- if .Values.gateway }}
        - configMap: { name: {{ include "gogate.document" . }} }
        {{- end }}
        {{- range .Values.tlsSecrets }}
        - secret:
            name: {{ . }}
            items: [{ key: tls.crt, path: {{ . }}/tls.crt }, { key: tls.key, path: {{ . }}/tls.key }]
        {{- end }}
{{- end }}
{{- end }}

{{/* The labels by which pods of one role are told apart. Takes the root and the role. */}}
{{- define "gogate.pods" -}}
{{ include "gogate.selector" .root }}
app.kubernetes.io/component: gateway
gogate/role: {{ .role }}
{{- end }}

{{/* The fields of a Service that Kubernetes accepts only with the type LoadBalancer. Takes the Service's values. */}}
{{- define "gogate.loadBalancer" -}}
{{- if eq .type "LoadBalancer" }}
{{- with .loadBalancerClass }}
loadBalancerClass: {{ quote . }}
{{- end }}
{{- end }}
{{- with .loadBalancerSourceRanges }}
{{- if ne $.type "LoadBalancer" }}{{ fail (printf "loadBalancerSourceRanges cannot restrict a Service of the type %s; use the type LoadBalancer" $.type) }}{{ end }}
loadBalancerSourceRanges: {{ toJson . }}
{{- end }}
{{- end }}
