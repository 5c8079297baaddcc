# Two entry points; the gateway's own container has the redirect and middlewares for all.
services:
  traefik:
    image: traefik:v3
    command: [--entrypoints.web.address=:80, --entrypoints.websecure.address=:443, --providers.docker.exposedbydefault=false]
    labels:
      - traefik.enable=true
      - traefik.http.routers.all.rule=HostRegexp(`.+`)
      - traefik.http.routers.all.entrypoints=web
      - traefik.http.routers.all.middlewares=https
      - traefik.http.routers.all.service=noop@internal
      - traefik.http.middlewares.https.redirectscheme.scheme=https
      - traefik.http.middlewares.https.redirectscheme.permanent=true
      - traefik.http.middlewares.safe.headers.stsSeconds=31536000
      - traefik.http.middlewares.safe.headers.frameDeny=true
      - traefik.http.middlewares.safe.headers.customRequestHeaders.X-Gateway=yes
  blog:
    labels:
      - traefik.enable=true
      - traefik.http.routers.blog.rule=Host(`blog.test`)
      - traefik.http.routers.blog.entrypoints=websecure
      - traefik.http.routers.blog.tls.certresolver=none
      - traefik.http.routers.blog.middlewares=safe@docker,marked@file
  wiki:
    labels:
      traefik.enable: true
      traefik.http.routers.wiki.rule: Host(`wiki.test`)
      traefik.http.routers.wiki.tls: true
      traefik.http.routers.wiki-feed.rule: Host(`wiki.test`) && Path(`/feed`)
      traefik.http.routers.wiki-feed.entrypoints: web
  database:
    expose: [5432]
