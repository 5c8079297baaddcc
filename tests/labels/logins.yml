# Passwords, a service that decides, networks, and a chain of them.
services:
  login:
    labels:
      - traefik.http.routers.login.rule=Host(`login.test`)
      - traefik.http.middlewares.sso.forwardauth.address=http://login:9091/verify
  app:
    labels:
      - traefik.http.routers.app.rule=Host(`app.test`)
      - traefik.http.routers.admin.rule=Host(`app.test`) && PathPrefix(`/admin`)
      - traefik.http.routers.admin.middlewares=staff
      - traefik.http.middlewares.staff.chain.middlewares=near,password
      - traefik.http.middlewares.near.ipallowlist.sourcerange=127.0.0.0/8
      - traefik.http.middlewares.password.basicauth.users=${USERS}
  mail:
    labels: ["traefik.http.routers.mail.rule=Host(`mail.test`)", traefik.http.routers.mail.middlewares=sso@docker]
  office:
    labels:
      - traefik.http.routers.office.rule=Host(`office.test`)
      - traefik.http.routers.office.middlewares=office
      - traefik.http.middlewares.office.ipallowlist.sourcerange=192.0.2.0/24
