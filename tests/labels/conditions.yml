# Negation, regular expressions and priorities between containers, on entry points of which one has TLS for all routers.
services:
  traefik:
    image: traefik:v3
    command: [--entrypoints.web.address=:80, --entrypoints.websecure.address=:443, --entrypoints.websecure.http.tls=true]
    labels: [traefik.enable=false, 'traefik.http.routers.own.rule=Host(`own.test`)']
  site:
    labels:
      - traefik.http.routers.site.rule=Host(`site.test`) && !PathPrefix(`/api`) && !(PathRegexp(`^/(a|b)/deep`) || Path(`/c`))
      - traefik.http.services.site.loadbalancer.healthcheck.path=/health
      - traefik.http.services.site.loadbalancer.healthcheck.status=200
  api:
    labels: ["traefik.http.routers.api.rule=Host(`site.test`) && (PathRegexp(`^/(api|v1)/`) || PathPrefix(`/a`))"]
  members:
    labels: ["traefik.http.routers.members.rule=Host(`site.test`) && HeaderRegexp(`Cookie`, `session=\\d`) && QueryRegexp(`a`, `^[0-9]$`)", traefik.http.routers.members.priority=500]
  previews:
    labels: ["traefik.http.routers.previews.rule=HostRegexp(`^pr-[0-9]+\\.`)", traefik.http.routers.previews.priority=200]
  others:
    labels:
      - traefik.http.routers.others.rule=Host(`pr-1.test`) || Host(`pr-x.test`) || Host(`denied.test`)
      - traefik.http.routers.others.middlewares=hosts,few
      - traefik.http.middlewares.hosts.headers.allowedhosts=pr-x.test
      - traefik.http.middlewares.few.inflightreq.amount=10
