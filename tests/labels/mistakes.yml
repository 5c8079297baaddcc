# What one of the two does not understand concerns its own container.
services:
  good:
    labels: ["traefik.http.routers.good.rule=Host(`good.test`)"]
  mistyped:
    labels: ["traefik.http.routers.mistyped.rule=Host(`mistyped.test`)", traefik.http.routers.mistyped.midlewares=login]
  missing:
    labels: ["traefik.http.routers.missing.rule=Host(`missing.test`)", traefik.http.routers.missing.middlewares=login]
  unreadable:
    labels: ["traefik.http.routers.unreadable.rule=Host(`unreadable.test`"]
  first-version:
    labels: ["traefik.frontend.rule=Host:old.test", traefik.port=80]
