#!/usr/bin/env python3
"""Measures the CPU time per request to a PHP site, compared with nginx in front of the same php-fpm.

    benches/php.py [BINARY] [--rounds 5] [--seconds 2]

Both servers have one worker on CPU 0, and only their CPU time counts. php-fpm and the load generator share CPU 1. Both servers open
a connection to php-fpm's Unix socket for each request. nginx has the usual configuration of WordPress, and `open_file_cache`, because
gogate also caches its file lookups.
Debian packages: nginx-light php-fpm wrk.
"""

import argparse
import contextlib
import dataclasses
import glob
import http.client
import statistics
import sys
import tempfile
from contextlib import AbstractContextManager
from pathlib import Path

import harness
from harness import LOAD_CPU, PROXY_CPU, free_ports, pinned, server, verdict, write
from rig_servers import nginx_config
from single_node import add_binary_argument, run_node

CPU_RATIO_MAX = 1.0
CONNECTIONS = 16
FPM_WORKERS = 4
SCRIPT = "<?php echo str_repeat('x', (int) $_GET['size']);"
HEADERS = {"User-Agent": "Mozilla/5.0 (X11; Linux x86_64)", "Accept": "text/html", "Accept-Language": "en", "Cookie": "session=" + "s" * 64}


@dataclasses.dataclass(frozen=True)
class Case:
    name: str
    path: str
    response_bytes: int

    @property
    def target(self) -> str:
        return f"{self.path}?size={self.response_bytes}"


@dataclasses.dataclass(frozen=True)
class Proxy:
    pid: int
    port: int


CASES = [
    Case("a script, 1 KiB", "/index.php", 1 << 10),
    Case("a path without a file, 1 KiB", "/2026/hello-world/", 1 << 10),
    Case("a path without a file, 64 KiB", "/2026/hello-world/", 64 << 10),
]


def php_fpm(directory: Path, socket: Path, workers: int = FPM_WORKERS) -> AbstractContextManager[int]:
    program = max(glob.glob("/usr/sbin/php-fpm*"), default="php-fpm")
    harness.require(program)
    # `server` waits for a TCP port. php-fpm opens the sockets of its pools in order, so the second pool signals that the first is ready.
    (port,) = free_ports(1)
    config = f"""
[global]
error_log = {directory}/php-fpm.log
[site]
listen = {socket}
pm = static
pm.max_children = {workers}
[ready]
listen = 127.0.0.1:{port}
pm = ondemand
pm.max_children = 1
"""
    options = ["--nodaemonize", "--allow-to-run-as-root", "--no-php-ini", "--define", "zend_extension=opcache"]
    command = pinned(LOAD_CPU, program, *options, "--fpm-config", write(directory / "php-fpm.conf", config))
    return server(command, port, directory / "php-fpm.log")


def nginx(directory: Path, root: Path, socket: Path, port: int) -> AbstractContextManager[int]:
    # With the default buffers, nginx would write part of a large response to a temporary file.
    directives = rf"""
  open_file_cache max=10; open_file_cache_errors on; fastcgi_buffer_size 32k; fastcgi_buffers 8 32k;
  server {{
    listen 127.0.0.1:{port}; root {root}; index index.php;
    location / {{ try_files $uri $uri/ /index.php?$args; }}
    location ~ \.php$ {{ try_files $uri =404; include /etc/nginx/fastcgi.conf; fastcgi_pass unix:{socket}; }}
  }}"""
    config = write(directory / "nginx.conf", nginx_config(directory / "nginx", directives))
    return server(pinned(PROXY_CPU, "nginx", "-c", config), port, directory / "nginx.log")


def require_script_output(proxy: Proxy, case: Case) -> None:
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", proxy.port, timeout=30)) as connection:
        connection.request("GET", case.target, headers=HEADERS)
        body = connection.getresponse().read()
    if body != b"x" * case.response_bytes:
        raise SystemExit(f"unexpected response to {case.target} on port {proxy.port}: {body[:200]!r}")


def microseconds_per_request(proxy: Proxy, case: Case, seconds: int) -> float:
    arguments = [f"-c{CONNECTIONS}", *(f"-H{name}: {value}" for name, value in HEADERS.items())]
    before = harness.cpu_seconds(proxy.pid)
    load = harness.wrk(f"http://127.0.0.1:{proxy.port}{case.target}", seconds, arguments)
    if load.errors:
        raise SystemExit(f"{load.errors} requests on port {proxy.port} failed")
    return (harness.cpu_seconds(proxy.pid) - before) * 1e6 / load.requests


def compare(proxies: dict[str, Proxy], case: Case, rounds: int, seconds: int) -> bool:
    for proxy in proxies.values():
        require_script_output(proxy, case)
    results = [{name: microseconds_per_request(proxy, case, seconds) for name, proxy in proxies.items()} for _ in range(rounds)]
    ratio = statistics.median(result["gogate"] / result["nginx"] for result in results)
    figures = ", ".join(f"{name} {time:.1f} us" for name, time in harness.medians(results).items())
    return verdict(ratio <= CPU_RATIO_MAX, f"{case.name}: {figures}; {ratio:.2f} times nginx")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_binary_argument(parser)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=2)
    options = parser.parse_args()
    harness.require("nginx", "taskset", "wrk")
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        root, socket = directory / "www", directory / "php-fpm.sock"
        root.mkdir()
        write(root / "index.php", SCRIPT)
        stack.enter_context(php_fpm(directory, socket))
        sections = {
            "services": {"fpm": {"endpoints": [f"unix:{socket}"], "protocol": "fastcgi"}},
            "routes": [{"name": "site", "files": {"root": str(root), "php": "fpm"}}],
        }
        node = stack.enter_context(run_node(options.binary, sections))
        (nginx_port,) = free_ports(1)
        nginx_pid = stack.enter_context(nginx(directory, root, socket, nginx_port))
        proxies = {"gogate": Proxy(node.pid, node.web_port), "nginx": Proxy(nginx_pid, nginx_port)}
        passed = [compare(proxies, case, options.rounds, options.seconds) for case in CASES]
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
