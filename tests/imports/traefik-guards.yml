# What protects requests goes on to do so, whatever other routers there are.
#? GET http://app.example.com/api/admin
#? GET http://app.example.com/api/admin.php
#? GET http://app.example.com/api/x
#? GET http://app.example.com/apis
#? GET http://app.example.com/x
#? GET http://app.example.com/metrics
#? GET http://other.example.com/metrics.txt
#? GET http://files.example.com/files/a.key
#? GET http://files.example.com/files/a
#? GET http://files.example.com/files/public
#? GET http://files.example.com/files/public/a
#? POST http://files.example.com/files/a 1
#? GET http://not.example.com/public
#? GET http://not.example.com/x
#? GET http://chain.example.com/ = 503
#? GET http://empty.example.com/ = 503
#? GET http://elsewhere.example.com/ = 503
#? GET http://behind.example.com/ = 503
#? GET http://lan.example.com/
#? GET http://www.wild.example.com/ = 200 10.0.0.2:9000 /
#? GET http://admin.wild.example.com/
#? GET http://loose.example.com/
#? GET http://x.loose.example.com/
#? GET http://pr-1.preview.example.com/
#? GET http://deny.example.com/admin.php = 503
#? GET http://deny.example.com/x
#? GET http://home.example.com/ = 503
#? GET https://app.example.com/ = 503
#? GET https://own.example.com/
entryPoints:
  web: { address: ":80" }
  websecure: { address: ":443", http: { tls: { options: mtls } } }
http:
  routers:
    admin: { rule: "Host(`app.example.com`) && PathPrefix(`/api/admin`)", entryPoints: [web], middlewares: [login], service: a }
    api: { rule: "Host(`app.example.com`) && PathPrefix(`/api`)", entryPoints: [web], service: a }
    app: { rule: "Host(`app.example.com`)", entryPoints: [web], service: b }
    metrics: { rule: "PathPrefix(`/metrics`)", entryPoints: [web], priority: 1000, middlewares: [login], service: a }
    other: { rule: "Host(`other.example.com`)", entryPoints: [web], service: b }
    keys: { rule: 'PathRegexp("\\.key$")', entryPoints: [web], priority: 1000, middlewares: [login], service: a }
    public: { rule: "Host(`files.example.com`) && PathPrefix(`/files/public/`)", entryPoints: [web], service: b }
    closed: { rule: "Host(`files.example.com`) && Path(`/files/public`)", entryPoints: [web], middlewares: [login], service: a }
    post: { rule: "Host(`files.example.com`) && Method(`POST`)", entryPoints: [web], priority: 900, middlewares: [login], service: a }
    files: { rule: "Host(`files.example.com`) && PathPrefix(`/files`)", entryPoints: [web], service: a }
    not: { rule: "Host(`not.example.com`) && !PathPrefix(`/public`)", entryPoints: [web], middlewares: [login], service: a }
    rest: { rule: "Host(`not.example.com`)", entryPoints: [web], service: b }
    chain: { rule: "Host(`chain.example.com`)", entryPoints: [web], middlewares: [chain], service: a }
    empty: { rule: "Host(`empty.example.com`)", entryPoints: [web], middlewares: [empty], service: a }
    elsewhere: { rule: "Host(`elsewhere.example.com`)", entryPoints: [web], middlewares: [headers@docker], service: a }
    behind: { rule: "Host(`behind.example.com`)", entryPoints: [web], middlewares: [behind], service: a }
    lan: { rule: "Host(`lan.example.com`)", entryPoints: [web], middlewares: [lan], service: a }
    names: { rule: "HostRegexp(`{name:(www|blog)}.wild.example.com`)", entryPoints: [web], service: b }
    loose: { rule: "Host(`loose.example.com`) || HostRegexp(`^\\w+\\.loose\\.example\\.com$`)", entryPoints: [web], service: b }
    preview: { rule: "HostRegexp(`^pr-[0-9]+\\.preview\\.example\\.com$`)", entryPoints: [web], middlewares: [login], service: a }
    deny: { rule: "Host(`deny.example.com`) && PathPrefix(`/admin`) && !ClientIP(`10.0.0.0/8`)", entryPoints: [web], service: b }
    allow: { rule: "Host(`deny.example.com`)", entryPoints: [web], service: a }
    near: { rule: "Host(`home.example.com`) && ClientIP(`10.0.0.0/8`)", entryPoints: [web], service: a }
    home: { rule: "Host(`home.example.com`)", entryPoints: [web], middlewares: [login], service: a }
    wild: { rule: "HostRegexp(`^.+\\.wild\\.example\\.com$`)", entryPoints: [web], middlewares: [login], service: a }
    secure: { rule: "Host(`app.example.com`)", entryPoints: [websecure], service: a }
    own: { rule: "Host(`own.example.com`)", entryPoints: [websecure], tls: {}, service: a }
  middlewares:
    login: { basicAuth: { users: ["ada:$2a$04$N585hVgUJhWwuMAkRGrUlOLye8j3Wv1Jd.x5D0qtXARG5xXaez7MS"] } }
    chain: { chain: { middlewares: [headers, inner] } }
    inner: { chain: { middlewares: [tokens] } }
    tokens: { plugin: { jwt: { signingSecret: x } } }
    empty: {}
    headers: { headers: { frameDeny: true } }
    behind: { ipAllowList: { sourceRange: [127.0.0.1], ipStrategy: { depth: 1 } } }
    lan: { ipAllowList: { sourceRange: [127.0.0.1] } }
  services:
    a: { loadBalancer: { servers: [{ url: "http://10.0.0.1:9000" }] } }
    b: { loadBalancer: { servers: [{ url: "http://10.0.0.2:9000" }] } }
tls:
  options:
    mtls: { clientAuth: { caFiles: [/etc/gogate/shop.pem], clientAuthType: RequireAndVerifyClientCert } }
  certificates:
    - { certFile: /etc/gogate/shop.pem, keyFile: /etc/gogate/shop.key }
