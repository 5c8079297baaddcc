# One host, divided by paths and priorities; containers without labels have the default rule.
services:
  shop:
    expose: [9000, 9001]
    labels: ["traefik.http.routers.shop.rule=Host(`shop.test`) || Host(`www.shop.test`)", traefik.http.routers.shop.priority=5]
  api:
    labels:
      - traefik.http.routers.api.rule=Host(`shop.test`) && (PathPrefix(`/api`) || Path(`/health`))
      - traefik.http.routers.api.middlewares=bare,v2
      - traefik.http.middlewares.bare.stripprefix.prefixes=/api/v1
      - traefik.http.middlewares.v2.addprefix.prefix=/v2
      - traefik.http.services.api.loadbalancer.server.port=9002
  files:
    labels: ["traefik.http.routers.files.rule=PathPrefix(`/files/`)", traefik.http.routers.files.priority=100]
  docs:
    labels: ["traefik.http.routers.docs.rule=Host(`docs.test`) && !PathPrefix(`/drafts`)"]
  plain_app:
    expose: [8080]
  disabled:
    labels: [traefik.enable=false, "traefik.http.routers.disabled.rule=Host(`disabled.test`)"]
