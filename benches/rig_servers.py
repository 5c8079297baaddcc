"""Configurations of the origin and of the proxies that rig.py compares.

Each function in `PEERS` writes a proxy's configuration and returns the command that starts it.
"""

import os
import subprocess
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path

from harness import LOAD_CPU, pinned, server, write

ORIGIN_PORT = 18000
# A proxy's TCP and TLS ports, relative to its HTTP port.
TCP_OFFSET = 100
TLS_OFFSET = 200
# For each nginx, the variable that holds the path of its stream module, and the default path.
STREAM_MODULES = {
    "nginx": ("NGINX_STREAM", "/usr/lib/nginx/modules/ngx_stream_module.so"),
    "nginx-new": ("NGINX_NEW_STREAM", "/usr/local/nginx/modules/ngx_stream_module.so"),
}


def nginx_config(prefix: Path, http: str, events: str = "") -> str:
    """Returns a one-worker configuration with the given directives. The paths of nginx's own files start with `prefix`."""
    # When started by root, nginx would switch to a user that cannot read the temporary directory.
    user = "user root;" if os.geteuid() == 0 else ""
    temp_paths = " ".join(f"{kind}_temp_path {prefix}-{kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    return f"""{user}
worker_processes 1; daemon off; pid {prefix}.pid; error_log {prefix}.err crit; worker_rlimit_nofile 20000;
events {{ worker_connections 19000; {events} }}
http {{
  access_log off; keepalive_requests 100000000; sendfile on; tcp_nodelay on;
  {temp_paths}
  {http}
}}
"""


def origin(directory: Path) -> AbstractContextManager[int]:
    """Runs an nginx that serves /1k, /64k and /1m, for both GET and POST."""
    (directory / "www").mkdir()
    for name, size in {"1k": 1 << 10, "64k": 1 << 16, "1m": 1 << 20}.items():
        (directory / "www" / name).write_bytes(os.urandom(size))
    http = f"""
  open_file_cache max=10;
  server {{
    listen 127.0.0.1:{ORIGIN_PORT} backlog=4096;
    root {directory}/www; default_type application/octet-stream; client_max_body_size 0;
    error_page 405 =200 $uri;
  }}"""
    # Without `multi_accept`, a busy origin leaves new connections in its accept queue, which adds to the latency of a proxy.
    config = write(directory / "origin.conf", nginx_config(directory / "origin", http, "multi_accept on;"))
    return server(pinned(LOAD_CPU, "nginx", "-c", config), ORIGIN_PORT, directory / "origin.log")


def nginx(directory: Path, port: int, program: str = "nginx") -> list[str]:
    http = f"""
  upstream o {{ server 127.0.0.1:{ORIGIN_PORT}; keepalive 1024; keepalive_requests 100000000; }}
  server {{
    listen 127.0.0.1:{port} backlog=4096;
    listen 127.0.0.1:{port + TLS_OFFSET} ssl http2 backlog=4096; http2_max_requests 100000000;
    ssl_certificate {directory}/cert.pem; ssl_certificate_key {directory}/key.pem; ssl_protocols TLSv1.3;
    location / {{
      proxy_pass http://o; proxy_http_version 1.1; proxy_set_header Connection "";
      proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
      proxy_set_header X-Forwarded-Proto $scheme;
      proxy_set_header X-Request-ID $request_id;
      proxy_max_temp_file_size 0; client_max_body_size 0;
    }}
  }}"""
    config = nginx_config(directory / program, http)
    stream_module = Path(os.environ.get(*STREAM_MODULES[program]))
    if stream_module.exists():
        config = f"""load_module {stream_module};
{config}
stream {{ server {{ listen 127.0.0.1:{port + TCP_OFFSET} backlog=4096; proxy_pass 127.0.0.1:{ORIGIN_PORT}; }} }}
"""
    return [program, "-c", write(directory / f"{program}.conf", config)]


def haproxy(directory: Path, port: int, program: str = "haproxy") -> list[str]:
    config = f"""
global
  nbthread 1
  maxconn 7500
  tune.ssl.default-dh-param 2048
defaults
  timeout connect 5s
  timeout client 300s
  timeout server 300s
  option splice-auto
frontend f
  mode http
  option forwardfor
  bind 127.0.0.1:{port} backlog 4096
  bind 127.0.0.1:{port + TLS_OFFSET} ssl crt {directory}/both.pem alpn h2,http/1.1 ssl-min-ver TLSv1.3 backlog 4096
  unique-id-format %[uuid()]
  unique-id-header X-Request-ID
  http-request set-header X-Forwarded-Proto http
  default_backend b
backend b
  mode http
  http-reuse always
  server o 127.0.0.1:{ORIGIN_PORT}
listen t
  mode tcp
  bind 127.0.0.1:{port + TCP_OFFSET} backlog 4096
  server o 127.0.0.1:{ORIGIN_PORT}
"""
    return [program, "-db", "-f", write(directory / f"{program}.cfg", config)]


def envoy(directory: Path, port: int) -> list[str]:
    def address(port: int) -> str:
        return f"{{ socket_address: {{ address: 127.0.0.1, port_value: {port} }} }}"

    http_filter = """
      - name: envoy.filters.network.http_connection_manager
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: ingress
          codec_type: AUTO
          use_remote_address: true
          route_config: { virtual_hosts: [ { name: all, domains: ["*"], routes: [ { match: { prefix: "/" }, route: { cluster: o } } ] } ] }
          http_filters: [ { name: envoy.filters.http.router, typed_config: { "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router } } ]"""
    config = f"""
static_resources:
  listeners:
  - address: {address(port)}
    filter_chains:
    - filters:{http_filter}
  - address: {address(port + TCP_OFFSET)}
    filter_chains:
    - filters:
      - name: envoy.filters.network.tcp_proxy
        typed_config: {{ "@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy, stat_prefix: t, cluster: o }}
  - address: {address(port + TLS_OFFSET)}
    filter_chains:
    - transport_socket:
        name: envoy.transport_sockets.tls
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.DownstreamTlsContext
          common_tls_context:
            alpn_protocols: [h2, http/1.1]
            tls_params: {{ tls_minimum_protocol_version: TLSv1_3, tls_maximum_protocol_version: TLSv1_3 }}
            tls_certificates: [ {{ certificate_chain: {{ filename: {directory}/cert.pem }}, private_key: {{ filename: {directory}/key.pem }} }} ]
      filters:{http_filter}
  clusters:
  - name: o
    type: STATIC
    connect_timeout: 5s
    circuit_breakers: {{ thresholds: [ {{ max_connections: 30000, max_pending_requests: 30000, max_requests: 30000 }} ] }}
    load_assignment: {{ cluster_name: o, endpoints: [ {{ lb_endpoints: [ {{ endpoint: {{ address: {address(ORIGIN_PORT)} }} }} ] }} ] }}
"""
    return ["envoy", "-c", write(directory / "envoy.yaml", config), "--concurrency", "1", "-l", "error"]


def traefik(directory: Path, port: int) -> list[str]:
    routes = f"""
http:
  routers:
    all: {{ rule: "PathPrefix(`/`)", entryPoints: [web], service: o }}
    tls: {{ rule: "PathPrefix(`/`)", entryPoints: [secure], service: o, tls: {{}} }}
  services: {{ o: {{ loadBalancer: {{ servers: [ {{ url: "http://127.0.0.1:{ORIGIN_PORT}" }} ], serversTransport: many }} }} }}
  serversTransports: {{ many: {{ maxIdleConnsPerHost: 2048 }} }}
tcp:
  routers: {{ raw: {{ rule: "HostSNI(`*`)", entryPoints: [raw], service: o }} }}
  services: {{ o: {{ loadBalancer: {{ servers: [ {{ address: "127.0.0.1:{ORIGIN_PORT}" }} ] }} }} }}
tls: {{ stores: {{ default: {{ defaultCertificate: {{ certFile: {directory}/cert.pem, keyFile: {directory}/key.pem }} }} }} }}
"""
    write(directory / "traefik-routes.yaml", routes)
    config = f"""
entryPoints:
  web: {{ address: "127.0.0.1:{port}" }}
  raw: {{ address: "127.0.0.1:{port + TCP_OFFSET}" }}
  secure: {{ address: "127.0.0.1:{port + TLS_OFFSET}" }}
providers: {{ file: {{ filename: {directory}/traefik-routes.yaml }} }}
log: {{ level: ERROR }}
global: {{ checkNewVersion: false, sendAnonymousUsage: false }}
"""
    return ["env", "GOMAXPROCS=1", "traefik", "--configfile=" + write(directory / "traefik.yaml", config)]


def caddy(directory: Path, port: int) -> list[str]:
    config = f"""
{{
  admin off
  auto_https off
  persist_config off
}}
http://127.0.0.1:{port} {{
  reverse_proxy 127.0.0.1:{ORIGIN_PORT} {{
    transport http {{
      keepalive_idle_conns_per_host 2048
    }}
  }}
}}
https://127.0.0.1:{port + TLS_OFFSET}, https://localhost:{port + TLS_OFFSET} {{
  tls {directory}/cert.pem {directory}/key.pem
  reverse_proxy 127.0.0.1:{ORIGIN_PORT} {{
    transport http {{
      keepalive_idle_conns_per_host 2048
    }}
  }}
}}
"""
    return ["env", "GOMAXPROCS=1", "caddy", "run", "--adapter", "caddyfile", "--config", write(directory / "Caddyfile", config)]


def relay(directory: Path, port: int) -> list[str]:
    program = str(directory / "relay")
    subprocess.run(["cc", "-O2", "-Wall", "-Wextra", "-Werror", "-o", program, Path(__file__).with_name("relay.c")], check=True)
    return [program, str(ORIGIN_PORT), str(port + TCP_OFFSET), str(port)]


# The HTTP port and the configuration function of each proxy.
PEERS: dict[str, tuple[int, Callable[[Path, int], list[str]]]] = {
    "nginx": (18081, nginx),
    "haproxy": (18082, haproxy),
    "envoy": (18083, envoy),
    "traefik": (18084, traefik),
    "caddy": (18085, caddy),
    # Newer versions than the distribution's, because each version is the fastest in some cases.
    "nginx-new": (18086, partial(nginx, program="nginx-new")),
    "haproxy-new": (18087, partial(haproxy, program="haproxy-new")),
    "relay": (18088, relay),
}
