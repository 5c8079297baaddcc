# A gateway document with every section; docs/reference/ has every key, and `gogate config schema` shows them in your editor.
# Check it:  gogate check gateway.yaml      Apply it:  gogate config apply gateway.yaml

listeners:
  web: { address: "0.0.0.0:8080" }
  internal:
    address: "127.0.0.1:8090"
    connections: 1000
    connection_rate: { rate: 50, burst: 100 }
    budget: all
    # For all its routes, before their own.
    policies: [inside]
  secure:
    address: "0.0.0.0:8443"
    tls: { certificates: [shop], min_version: "1.2", client_auth: optional, client_ca_file: /etc/gogate/clients.pem }
    server_names:
      admin.example.com: { client_auth: required, isolated: true }
      vault.example.com: { passthrough: true, service: shop }
  redis: { address: "0.0.0.0:6379", protocol: tcp, service: cache, idle_timeout: 30m }
  mixed:
    address: "0.0.0.0:9443"
    protocol: tls_passthrough
    proxy_protocol: true
    sni: { "shop.example.com": shop, "*.b.example.com": cache }
    # For clients that name no host, or another one; without it they are turned away.
    service: shop

certificates:
  shop: { cert_file: /etc/gogate/shop.pem, key_file: /etc/gogate/shop.key }
  # Or in the document itself, which only administrators see whole:
  # shop: { cert: "-----BEGIN CERTIFICATE-----…", key: "-----BEGIN PRIVATE KEY-----…" }
  # Ordered and renewed by the cluster. A listener's `tls` takes the same `acme`, without `domains`, for the hosts of its routes.
  # There, on_demand: { ask: URL } also orders for any other host that the URL approves.
  public:
    acme:
      domains: [example.com, www.example.com]
      email: ops@example.com
      directory: https://127.0.0.1:14000/dir
      fallback: https://127.0.0.1:14001/dir
      challenge: http-01
      ca_file: /etc/gogate/acme-ca.pem
      account: { key_id: shop, hmac: c2VjcmV0 }
  wildcard:
    acme:
      domains: ["*.example.com"]
      directory: https://127.0.0.1:14000/dir
      dns: { server: 127.0.0.1:5353, key_name: acme, key: c2VjcmV0, algorithm: hmac-sha256, wait: 30s }
      # Or by a program that the node files allow:
      # dns: { command: /usr/local/bin/dns-hook }

services:
  extension:
    endpoints: ["10.0.0.8:9191"]
    protocol: h2c
  php:
    endpoints: ["unix:/run/php/php-fpm.sock"]
    protocol: fastcgi
    fastcgi: { script: /app/public/index.php, params: { APP_ENV: production } }
  api:
    balance: weighted_round_robin
    endpoints:
      - { address: "10.0.0.1:9000" }
      - { address: "10.0.0.2:9000", weight: 2 }
      - { address: "10.0.9.1:9000", priority: 1 }
    min_healthy_percent: 50
    timeouts: { connect: 2s, request: 60s, idle: 60s, queue: 10s }
    pool: { max_idle: 128, idle_timeout: 60s, max_connections: 1024, max_requests: 200, min_retries: 100 }
    protocol: http1
    health_check:
      { type: http, path: /healthz, expect: [200-299], interval: 5s, timeout: 2s, unhealthy_after: 3, healthy_after: 2 }
    outlier: { consecutive_errors: 5, eject_for: 30s, max_ejected_percent: 50 }
    circuit_breaker: { failures: 5, share: 50%, window: 10s, successes: 1, open_for: 30s }
    slow_start: 30s
    sticky: { cookie: gogate_sid, ttl: 1h }
  # No endpoints here: the instances registered under the name `cart` are the service.
  cart: {}
  account: {}
  wiki: {}
  billing: {}
  # The same for a sidecar on each node, which registers itself at 127.0.0.1 with a token of its own.
  sidecar: { allow_loopback: true }
  # Only some of its instances; tokens of other parts may use it.
  reports: { subset: { tag: v2, metadata: { zone: a } }, part: default, shared: true }
  # All addresses that DNS has for a name, or `srv: _http._tcp.search.internal`, whose records have the port.
  search: { discover: { dns: search.internal, port: 9000 } }
  cache: { endpoints: [{ address: "10.0.0.3:6379" }] }
  shop: { endpoints: [{ address: "10.0.0.4:443" }], send_proxy_protocol: v2 }
  cart-calls:
    endpoints: [{ address: "10.0.0.7:50051" }]
    protocol: h2
    tls:
      verify: true
      server_name: cart.internal
      ca_file: /etc/gogate/internal-ca.pem
      cert_file: /etc/gogate/gateway.pem
      key_file: /etc/gogate/gateway.key
    health_check: { type: grpc, grpc_service: shop.Cart }
  # Requests of one user go to one endpoint.
  sessions:
    balance: consistent_hash
    hash_on: header:X-User
    endpoints: [{ address: "10.0.0.5:9000" }, { address: "10.0.0.6:9000" }]
  openai:
    endpoints: ["api.openai.com:443"]
    tls: {}
    # Keep a real key in a stored secret.
    provider: { key: sk-example-key, header: Authorization }

routes:
  - name: api
    match: { host: api.example.com, path_prefix: /v1, methods: [GET, POST] }
    service: api
    policies: [browsers, fair-use, uploads, traced, small, tidy]
    timeout: 15s
    retries: { attempts: 2, "on": [connect, reset, "502", "503", "504"], backoff: 25ms, budget_percent: 20 }
  - name: api-beta
    match: { host: api.example.com, path_prefix: /v1, headers: { x-beta: "1" }, query: { trace: "*" } }
    service: api
  - name: files
    match: { host: api.example.com, path_regex: "/files/[0-9a-f]+/.+" }
    allow_encoded_slash: true
    service: api
  - name: previews
    match:
      host_regex: 'pr-[0-9]+\.example\.com'
      headers_regex: { user-agent: ".*Mobile.*" }
      query_regex: { build: "[0-9]+" }
      cookies: { beta: "yes" }
      not: [{ path_prefix: /admin }]
      priority: 10
    service: api
    policies: [branded]
  - name: cart-items
    match: { host: "*.shop.example.com", one_level: true, path_regex: "/cart/[0-9]+", path_rank: 100 }
    service: cart
    policies: [filter, crowded]
  - name: carts
    match: { host: "*.shop.example.com", one_level: true, path_prefix: /cart }
    service: cart
    policies: [filter, crowded]
  - name: cart-calls
    match: { path_prefix: /shop.Cart }
    service: cart-calls
    policies: [web-calls]
    retries: { "on": ["grpc:unavailable"] }
  - name: sessions
    match: { path_prefix: /session }
    service: sessions
    mirrors: [{ service: api }, { service: cart, percent: 1 }]
  - name: status
    listeners: [internal]
    match: { path: /status }
    service: api
    policies: [office]
    without: [inside]
  - name: canary
    match: { path_prefix: /search }
    split: [{ service: api, weight: 95 }, { service: cart, weight: 5 }]
    mirror: { service: cart, percent: 10 }
  - name: orders
    match: { path_prefix: /orders }
    service: api
    canary: { service: cart, steps: [5, 25, 50], interval: 2m }
  - name: account
    listeners: [secure]
    match: { host: account.example.com }
    service: account
    policies: [login, authorize]
  - name: wiki
    listeners: [secure]
    match: { host: wiki.example.com }
    service: wiki
    policies: [company]
  - name: billing
    listeners: [secure]
    match: { host: billing.example.com }
    service: billing
    policies: [sessions, pages]
  - name: website
    match: { host: www.example.com }
    files: { site: website, fallback: /index.html }
  - name: ai
    match: { host: ai.example.com, path_prefix: /v1 }
    # Add an authentication policy, because every request costs money.
    models:
      fast: [{ service: openai, model: gpt-small, context_fallback: true }, { service: openai, model: gpt-large }]
  - name: moved
    match: { host: old.example.com }
    redirect: { to: "https://www.example.com{uri}", status: 308 }
  - name: robots
    match: { path: /robots.txt }
    respond: { status: 200, body: "User-agent: *\nDisallow: /\n", content_type: text/plain, headers: { cache-control: max-age=3600 } }
  - name: everything-else
    service: api

policies:
  authorize:
    ext_authz: { service: extension, host: opa.example.com, body: 64KiB, context: { host: shop } }
  filter:
    ext_proc: { service: extension, request_body: buffered, response_body: streamed }
  login:
    jwt:
      algorithms: [RS256, ES256]
      # Or jwks_file: FILE, public_key: PEM, public_key_file: FILE; with HS256 and its like secret: TEXT, secret_file: FILE.
      jwks_url: https://issuer.example.com/.well-known/jwks.json
      # For an issuer whose certificate no public CA has signed.
      ca_file: /etc/gogate/issuer-ca.pem
      issuer: https://issuer.example.com
      audience: [shop]
      clock_skew: 30s
      require_exp: true
      trust_unverified_email: false
      cookie: session
      query: access_token
      optional: false
      skip_paths: [/cart/health, /cart/public/*]
      forward_claims: { sub: X-User, scope: X-Scope }
      forward_credential: false
      realm: shop
      # Tells OAuth clients, such as those of MCP, where to obtain a token.
      resource_metadata: { resource_name: Shop }
  partners:
    api_key:
      header: X-API-Key
      # Or keys_file: FILE.
      keys: [{ name: warehouse, sha256: 2bd806c97f0e00af1a1fc3328fa763a9269723c8db8fac4f93af71db186d6e90 }]
      forward_name: X-Consumer
      forward_credential: false
      realm: partners
  staff:
    basic_auth:
      # Or users_file: FILE, as htpasswd writes it.
      users: { ada: $2b$12$kND9sLInnsvmZHl1bPeRU.qPSbUjmAs0rXwL6bUaCGF1qSwKIL18C }
      forward_user: X-User
      forward_credential: false
      realm: staff
  company:
    oidc:
      issuer: https://issuer.example.com
      discovery_url: https://issuer.example.com/signin/.well-known/openid-configuration
      client_id: shop
      scopes: [email, groups]
      require: { groups: staff }
      email_domains: [example.com]
      cookie_domain: example.com
      forward_access_token: X-Access-Token
      forward_claims: { email: X-Email }
      trust_unverified_email: false
  sessions:
    forward_auth: { service: api, path: /session, request_headers: [Cookie], response_headers: [X-User], timeout: 2s }
  office: { ip_allow: [10.0.0.0/8, "::1"], ip_deny: [10.0.0.13] }
  inside: { any_of: [partners, staff] }
  browsers:
    cors:
      allowed_origins: ["https://app.example.com", "https://*.shop.example.com"]
      allowed_methods: [GET, POST]
      allowed_headers: [Content-Type, X-Key]
      exposed_headers: [X-Total]
      credentials: true
      max_age: 24h
  web-calls: { grpc_web: true, https_only: true }
  fair-use: { rate_limit: { budget: free }, max_in_flight: 1000 }
  crowded: { max_in_flight: { budget: slots } }
  uploads: { body_limit: 100MB, buffer: { request: 1MiB, stream_larger: true } }
  traced: { request_id: { header: X-Correlation-ID, trust: proxies } }
  branded: { error_service: { service: api, path: "/errors/{status}.html", statuses: [404, 500-599] } }
  pages: { error_pages: { "500-599": { file: /etc/gogate/sorry.html, content_type: text/html } } }
  small: { compress: { codings: [zstd, br, gzip], min_bytes: 1KiB, types: [text/*, application/json] } }
  tidy:
    strip_prefix: /v1
    add_prefix: /api
    replace_path: { regex: "^/v1/old/(.*)$", with: "/v1/new/$1" }
    request_headers: { set: { X-Gateway: gogate }, add: { X-Seen-By: gogate }, remove: [X-Debug], replace: { Destination: { regex: "^https:", with: "http:" } } }
    response_headers: { set: { X-Frame-Options: DENY }, remove: [Server] }

budgets:
  free: { rate: 100, per: 1s, burst: 10, key: client_ip, scope: node }
  all: { rate: 5000, burst: 500, on_partition: floor, enforce: false }
  slots: { in_flight: 200 }

plans:
  starter: { rate: 10, burst: 20, quota: 10000, quota_per: month }
  agents: { token_rate: 200000, reserved_output: 4096 }

trusted_proxies: [{ address: 10.0.0.0/8, sets: [X-Forwarded-Proto] }, "::1"]

forwarded: true

limits:
  header_bytes: 32KiB
  headers: 100
  uri_bytes: 8KiB
  body_bytes: 10MB
  header_timeout: 10s
  keep_alive: 920s
  body_rate_min: 256
  body_rate_grace: 60s
  connections: 100000
  connection_age: 1h
  streams: 128
