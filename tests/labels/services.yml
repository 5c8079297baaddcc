# Containers with several ports, and routers that use the service of another container.
services:
  storage:
    labels:
      - traefik.http.routers.data.rule=Host(`data.test`)
      - traefik.http.routers.data.service=data
      - traefik.http.services.data.loadbalancer.server.port=9000
      - traefik.http.routers.console.rule=Host(`console.test`)
      - traefik.http.routers.console.service=console
      - traefik.http.services.console.loadbalancer.server.port=9001
      - traefik.http.routers.which.rule=Host(`which.test`)
  site:
    labels:
      - traefik.http.routers.assets.rule=Host(`site.test`) && PathPrefix(`/assets`)
      - traefik.http.routers.assets.service=data@docker
      # Both rules are equally long, and Traefik would choose by chance.
      - traefik.http.routers.assets.priority=100
      - traefik.http.routers.site.rule=Host(`site.test`) || Host(`www.site.test`)
      - traefik.http.routers.site.middlewares=bare
      - traefik.http.middlewares.bare.redirectregex.regex=^http://www\.site\.test/(.*)
      - traefik.http.middlewares.bare.redirectregex.replacement=http://site.test/$${1}
  git:
    labels:
      - traefik.http.routers.git.rule=Host(`git.test`)
      - traefik.http.services.git.loadbalancer.server.port=3000
      - traefik.tcp.services.git.loadbalancer.server.port=22
