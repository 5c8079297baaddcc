# Three gateways that are one cluster, and two sample services behind them:
#
#     docker-compose up --build            (or: docker compose up --build)
#     curl http://127.0.0.1:8081/hello     through n1; n2 is at 8082, n3 at 8083
#     curl http://127.0.0.1:7071/v1/cluster
#
# The routes are in deploy/compose/gateway.yaml. docs/getting-started/first-cluster.md is a tutorial for this file.
#
# With one address for all three nodes at http://127.0.0.1:8080:
#
#     docker-compose --profile balancer up --build
#
# The default build compiles quickly, but uses more CPU per request (docs/design/benchmarks.md#build-profiles). For the fully optimised one:
#
#     BUILD_PROFILE=dist docker-compose up --build
#
# With Prometheus at http://127.0.0.1:9090 and Grafana at http://127.0.0.1:3000:
#
#     docker-compose --profile monitoring up --build
#
# Every port is published on this machine's loopback only.

x-node: &node
  image: gogate
  # The admin API has to be reached from the host through Docker's bridge, so it listens beyond loopback, and there are no
  # tokens for it yet: without this flag a node refuses to start. The ports below keep it on this machine.
  command: ["serve", "--insecure"]
  restart: unless-stopped
  # drain.wait, drain.deadline and what the store needs to close, so that a stop loses no request.
  stop_grace_period: 45s
  secrets: [peer]
  # Lets the nodes reach a service that runs on the host.
  extra_hosts: ["host.docker.internal:host-gateway"]

x-environment: &environment
  GOGATE_ADMIN_LISTEN: 0.0.0.0:7070
  GOGATE_PEER_LISTEN: 0.0.0.0:7170
  GOGATE_PEER_SECRET_FILE: /run/secrets/peer
  GOGATE_CLUSTER_NAME: demo
  GOGATE_CLUSTER_EXPECT: "3"
  GOGATE_CLUSTER_PEERS: n1:7170,n2:7170,n3:7170
  GOGATE_GATEWAY_FILE: /etc/gogate/gateway.yaml
  GOGATE_GATEWAY_WATCH: "true"

x-sample: &sample
  image: gogate
  restart: unless-stopped
  depends_on: [n1, n2, n3]
  healthcheck:
    test: ["CMD", "/gogate", "ready", "--admin", "http://127.0.0.1:9000"]

services:
  n1:
    <<: *node
    # Built once; the other services use the image.
    build:
      context: .
      dockerfile: deploy/Dockerfile
      args: { PROFILE: "${BUILD_PROFILE:-quick}" }
    environment: { <<: *environment, GOGATE_NODE_NAME: n1, GOGATE_PEER_ADVERTISE: "n1:7170" }
    ports: ["127.0.0.1:8081:8080", "127.0.0.1:8081:8080/udp", "127.0.0.1:7071:7070"]
    # The folder, not the file: an editor replaces the file, which a mounted file would not notice.
    volumes: ["n1:/data", "./deploy/compose:/etc/gogate:ro"]
  n2:
    <<: *node
    environment: { <<: *environment, GOGATE_NODE_NAME: n2, GOGATE_PEER_ADVERTISE: "n2:7170" }
    ports: ["127.0.0.1:8082:8080", "127.0.0.1:8082:8080/udp", "127.0.0.1:7072:7070"]
    volumes: ["n2:/data", "./deploy/compose:/etc/gogate:ro"]
  n3:
    <<: *node
    environment: { <<: *environment, GOGATE_NODE_NAME: n3, GOGATE_PEER_ADVERTISE: "n3:7170" }
    ports: ["127.0.0.1:8083:8080", "127.0.0.1:8083:8080/udp", "127.0.0.1:7073:7070"]
    volumes: ["n3:/data", "./deploy/compose:/etc/gogate:ro"]

  # They register themselves at any node that answers, and live by their heartbeats.
  hello:
    <<: *sample
    command: ["sample", "--name", "hello", "--listen", "0.0.0.0:9000", "--admin", "http://n1:7070,http://n2:7070,http://n3:7070"]
  time:
    <<: *sample
    command: ["sample", "--name", "time", "--listen", "0.0.0.0:9000", "--admin", "http://n1:7070,http://n2:7070,http://n3:7070"]

  # A standalone gogate, outside the cluster, that forwards each connection to a node that is ready.
  balancer:
    image: gogate
    profiles: [balancer]
    command: ["serve", "/etc/gogate/balancer.yaml"]
    restart: unless-stopped
    stop_grace_period: 45s
    ports: ["127.0.0.1:8080:8080"]
    volumes: ["./deploy/compose:/etc/gogate:ro"]

  prometheus:
    image: prom/prometheus:v3.5.0
    profiles: [monitoring]
    restart: unless-stopped
    ports: ["127.0.0.1:9090:9090"]
    volumes: ["./deploy/prometheus:/etc/prometheus:ro"]
  grafana:
    image: grafana/grafana:12.1.1
    profiles: [monitoring]
    restart: unless-stopped
    environment:
      # Who can reach the port may look; nobody can log in.
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_AUTH_BASIC_ENABLED: "false"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/traffic.json
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
    ports: ["127.0.0.1:3000:3000"]
    volumes: ["./deploy/grafana/provisioning:/etc/grafana/provisioning:ro", "./deploy/grafana/dashboards:/etc/grafana/dashboards:ro"]

volumes:
  n1:
  n2:
  n3:

# Who knows it may speak as a peer: for anything but a trial put your own there.
secrets:
  peer: { file: deploy/compose/peer.secret }
