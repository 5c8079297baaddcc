# The gateway document of the container `balancer` in docker-compose.yml, which gives clients one address for all three nodes.
listeners:
  web: { address: "0.0.0.0:8080", protocol: tcp, service: nodes }

services:
  nodes:
    endpoints: ["n1:8080", "n2:8080", "n3:8080"]
    # A stopping node reports for 5 s that it is not ready, so these probes notice before it closes its listeners.
    health_check: { port: 7070, path: /readyz, interval: 1s, timeout: 1s, unhealthy_after: 2, healthy_after: 1 }
    # Until the probes notice a killed node, a connection tries the next node after this time.
    timeouts: { connect: 500ms }
