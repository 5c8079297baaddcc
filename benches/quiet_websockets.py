#!/usr/bin/env python3
"""Counts the quiet WebSockets that gogate, nginx and HAProxy carry within a memory limit while they still serve pages.

    benches/quiet_websockets.py [--mib 128] [--proxies gogate nginx haproxy]

Each proxy has two workers. WebSockets are opened in steps of 50, and a new visitor loads a script of 400 kB after each step. The result is
the last count at which the script arrived and every WebSocket was open. Needs root, 20,000 open files, nginx, haproxy and openssl.
"""

import argparse
import contextlib
import http.client
import socket
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import harness
from limited_node import MIB, raise_open_file_limit, write_certificate
from visitors import DegradedError, Site, application, count_ended, load_script, open_websocket

STEP = 50
# Each WebSocket needs two files in the proxy.
WEBSOCKETS_MAX = 9_000


@contextlib.contextmanager
def gogate(directory: Path, prefix: Sequence[str], site: Site, app_port: int) -> Iterator[None]:
    document = {
        "certificates": {"own": {"cert_file": f"{directory}/cert.pem", "key_file": f"{directory}/key.pem"}},
        "listeners": {"site": {"address": f"127.0.0.1:{site.port}", **({"tls": {"certificates": ["own"]}} if site.uses_tls else {})}},
        "services": {"app": {"endpoints": [f"127.0.0.1:{app_port}"]}},
        "routes": [{"name": "app", "service": "app"}],
    }
    with harness.Node(directory, {"node": {"workers": 2}}, document, binary=harness.OPTIMISED_BINARY, prefix=prefix, is_quiet=True):
        yield


@contextlib.contextmanager
def nginx(directory: Path, prefix: Sequence[str], site: Site, app_port: int) -> Iterator[None]:
    tls = f"ssl; ssl_certificate {directory}/cert.pem; ssl_certificate_key {directory}/key.pem" if site.uses_tls else ""
    temporary = "".join(f"{kind}_temp_path {directory}/{kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    # nginx allocates the state of `worker_connections` in advance, so a value that is far too high would waste its memory.
    text = f"""daemon off; worker_processes 2; pid {directory}/nginx.pid; events {{ worker_connections 10000; }}
        http {{ access_log off; {temporary} ssl_buffer_size 4k;
            server {{ listen 127.0.0.1:{site.port} reuseport {tls};
                location / {{ proxy_pass http://127.0.0.1:{app_port}; proxy_http_version 1.1; proxy_buffering off; proxy_read_timeout 1h;
                    proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection $http_connection; }} }} }}"""
    command = [*prefix, "nginx", "-e", "stderr", "-p", str(directory), "-c", harness.write(directory / "nginx.conf", text)]
    with harness.server(command, site.port, directory / "nginx.log"):
        yield


@contextlib.contextmanager
def haproxy(directory: Path, prefix: Sequence[str], site: Site, app_port: int) -> Iterator[None]:
    pem = harness.write(directory / "both.pem", (directory / "cert.pem").read_text() + (directory / "key.pem").read_text())
    text = f"""global
        nbthread 2
        maxconn {WEBSOCKETS_MAX + STEP}
        tune.ssl.cachesize 0
    listen site
        mode http
        timeout connect 5s
        timeout client 1h
        timeout server 1h
        bind 127.0.0.1:{site.port} {f"ssl crt {pem}" if site.uses_tls else ""}
        server app 127.0.0.1:{app_port}
"""
    command = [*prefix, "haproxy", "-db", "-f", harness.write(directory / "haproxy.cfg", text)]
    with harness.server(command, site.port, directory / "haproxy.log"):
        yield


PROXIES = {"gogate": gogate, "nginx": nginx, "haproxy": haproxy}


def count_carried(site: Site) -> int:
    websockets: list[socket.socket] = []
    carried = 0
    with contextlib.ExitStack() as cleanup, contextlib.suppress(OSError, http.client.HTTPException, DegradedError):
        while carried < WEBSOCKETS_MAX:
            for _ in range(STEP):
                websockets.append(cleanup.enter_context(site.connect()))
                open_websocket(websockets[-1])
            with site.connect() as visitor:
                load_script(visitor)
            if count_ended(websockets):
                break
            carried = len(websockets)
    return carried


def measure(name: str, mib: int, uses_tls: bool) -> int:
    with tempfile.TemporaryDirectory(prefix="websockets-") as directory, application() as app_port:
        write_certificate(Path(directory))
        site = Site(harness.free_ports(1)[0], uses_tls)
        with harness.memory_group(mib * MIB) as prefix, PROXIES[name](Path(directory), prefix, site, app_port):
            return count_carried(site)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mib", type=int, default=128)
    parser.add_argument("--proxies", nargs="+", choices=PROXIES, default=list(PROXIES))
    options = parser.parse_args()
    harness.require("openssl", *(name for name in options.proxies if name != "gogate"))
    raise_open_file_limit()
    print("| proxy | with TLS | without TLS |\n|---|--:|--:|")
    for name in options.proxies:
        print(f"| {name} | {measure(name, options.mib, True):,} | {measure(name, options.mib, False):,} |", flush=True)


if __name__ == "__main__":
    main()
