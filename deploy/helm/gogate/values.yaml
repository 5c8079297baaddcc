# docs/getting-started/kubernetes.md explains how to install, scale and upgrade. Unknown keys are errors.

# Nodes with a vote: an odd number, so that a majority is left when one is lost.
replicas: 3

# How many pods form the cluster at the very first start: 1, 3 or 5. Later ones join them.
# A change restarts every pod, so leave it as it is when you change `replicas`.
initialNodes: 3

# Build the image with deploy/Dockerfile, and push it to a registry that your cluster can reach.
image:
  repository: gogate
  # Default: the version of the chart.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The gateway document: listeners, services and routes, as in docs/reference/configuration.md. A change is applied within a minute, without a restart.
# With `gateway: null`, the chart has no document: use `gogate config apply`.
gateway:
  listeners:
    web: { address: "0.0.0.0:8080" }

# Where clients connect.
service:
  type: ClusterIP
  annotations: {}
  # `Local` keeps the addresses of clients from outside the cluster.
  externalTrafficPolicy: Cluster
  # For the type LoadBalancer: the implementation to use, and the networks that may connect.
  loadBalancerClass: ""
  loadBalancerSourceRanges: []
  # For each listener: the port of the Service, and the port in the listener's address. With `http3: true`, the Service forwards UDP too.
  ports:
    web: { port: 80, listener: 8080 }

# Secrets of the type kubernetes.io/tls. The document finds them as /etc/gogate/NAME/tls.crt and /etc/gogate/NAME/tls.key.
tlsSecrets: []

# Further keys of the node file, for example `log.format: json`. Pods restart when they change.
settings: {}

# Seconds that a stopping pod still accepts connections, and that open requests then have to finish.
drain:
  wait: 5
  deadline: 30

# The chart creates a Secret with random tokens and keeps it. To use your own, name a Secret with the keys `peer-secret`, `admin-token`,
# `read-token` and `tokens.yaml` (docs/getting-started/kubernetes.md#tokens). The controller also needs `controller-token`, with the role `admin`.
existingSecret: ""
# Further entries of the tokens file, as `gogate token new` prints them: { name: shop, sha256: "…", role: register, services: ["shop-*"] }
tokens: []

# The volume of each node with a vote.
storage:
  size: 5Gi
  # Default: the cluster's default storage class.
  className: ""

resources:
  requests: { cpu: 250m, memory: 256Mi }

# `required`: never two nodes with a vote on one machine, even if a pod then has to wait for a machine.
antiAffinity: preferred
nodeSelector: {}
tolerations: []
priorityClassName: ""
# Annotations of the gateway's pods, including learners.
podAnnotations: {}
# Runs the gateway's pods in their machines' network, where the NetworkPolicy does not protect them (docs/getting-started/kubernetes.md#the-machines-network).
hostNetwork: false

# Gateways without a vote and without a volume: they serve like the others, and their number follows the load.
learners:
  enabled: false
  min: 2
  max: 10
  # Average CPU usage to keep, in percent of `resources.requests.cpu`.
  cpu: 70

# The controller configures the nodes from Ingress and Gateway API resources. The nodes keep serving while it is down.
controller:
  enabled: false
  # One replica is active, and the others stand by.
  replicas: 2
  # Build the image with deploy/kubernetes.Dockerfile.
  image:
    repository: gogate-kubernetes
    # Default: the version of the chart.
    tag: ""
    pullPolicy: IfNotPresent
  # The namespaces whose resources and Secrets the controller may read. They must exist. Default: all namespaces.
  watchNamespaces: []
  resources:
    requests: { cpu: 100m, memory: 128Mi }
  podAnnotations: {}
  # Whether Ingresses may use Services of the type ExternalName: `allow`, `outside-cluster` or `deny`.
  # `outside-cluster` refuses the names of other namespaces' Services and Pods.
  externalNames: allow
  # Lets the regular expressions, TLS and client authentication of an Ingress also apply to older Ingresses of other namespaces on the
  # same host, as in ingress-nginx. The expressions of an HTTPRoute then also precede the older prefixes of other namespaces.
  mergeNamespaces: false

  gatewayClass:
    # Has no effect until the cluster has the Gateway API's CRDs. Run `helm upgrade` after you install them.
    create: true
    name: gogate
  gateways:
    # The controller creates a Service for each Gateway, in the namespace of the release.
    service:
      type: LoadBalancer
      externalTrafficPolicy: Local
    # The range of pod ports to which these Services forward.
    listeners: { first: 20000, last: 29999 }

  ingressClass:
    create: true
    name: gogate
    # Whether the class also applies to Ingresses that name no class.
    default: false
  ingress:
    # All Ingresses share this Service, which has the ports 80 and 443. Do not create it if you use only Gateways.
    service:
      create: true
      type: LoadBalancer
      annotations: {}
      # `Local` preserves client addresses, on which source ranges and rate limits depend.
      externalTrafficPolicy: Local
      loadBalancerIP: ""
      loadBalancerClass: ""
      loadBalancerSourceRanges: []
    # The pod ports to which the Service forwards.
    listeners: { http: 10080, https: 10443 }
    # The TLS Secret for hosts that have no certificate, as NAMESPACE/NAME.
    defaultCertificate: ""
    # Whether the load balancer sends the PROXY protocol. List its addresses in `gateway.trusted_proxies`.
    proxyProtocol: false

networkPolicy:
  # Only the chart's own pods reach the peer port. The listeners in `service.ports` and those of the controller are open to all.
  enabled: true
  # Who else reaches the admin port and the controller's metrics: `from` entries of a NetworkPolicy, for example
  # { namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: monitoring } } }
  adminFrom: []

# For the Prometheus Operator; ignored while the cluster does not know these kinds of objects.
monitoring:
  serviceMonitor: false
  rules: false
  # ConfigMaps that Grafana's sidecar finds by the label `grafana_dashboard`.
  dashboards: false
  # Labels of all three, if your Prometheus selects by them.
  labels: {}

# Before an upgrade to fewer `replicas`, a Job removes the surplus nodes from the cluster.
scaleDownJob: true
