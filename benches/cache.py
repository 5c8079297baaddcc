#!/usr/bin/env python3
"""Measures the response cache.

    benches/cache.py hits [--rounds 5] [--seconds 2]     CPU time per hit, compared with nginx and Varnish
    benches/cache.py memory [--mib 256]                  memory while ten times `cache.memory` is requested

Each cache runs on CPU 0, and the origin and the load generator on CPU 1. The script uses fixed ports on 127.0.0.1.
Debian packages: nginx-light varnish wrk.
"""

import argparse
import contextlib
import http.client
import os
import statistics
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from pathlib import Path

import harness
from harness import PROXY_CPU, pinned, server, write
from rig_servers import ORIGIN_PORT, nginx_config, origin

PORTS = {"gogate": 18090, "nginx": 18091, "varnish": 18092}
CONNECTIONS_BY_PATH = {"/1k": 64, "/1m": 8}
BYTES_BY_PATH = {"/1k": 1 << 10, "/64k": 64 << 10, "/1m": 1 << 20}
CPU_RATIO_MAX = 0.8
SCAN_CONNECTIONS = 8


@contextlib.contextmanager
def gogate(directory: Path, memory_mib: int) -> Iterator[int]:
    port = PORTS["gogate"]
    document = f"""
listeners: {{ web: {{ address: "127.0.0.1:{port}" }} }}
services: {{ origin: {{ endpoints: ["127.0.0.1:{ORIGIN_PORT}"] }} }}
policies: {{ cache: {{ cache: {{ ttl: 1h }} }} }}
routes: [{{ name: all, service: origin, policies: [cache] }}]
"""
    node = [str(Path(__file__).with_name("rig-node")), write(directory / "cache.yaml", document), str(port)]
    command = pinned(PROXY_CPU, *node, "--set", f"cache.memory={memory_mib}MiB")
    with tempfile.TemporaryDirectory() as data, server(command, port, directory / "gogate.log", os.environ | {"RIG_DIR": data}) as pid:
        yield pid


def nginx(directory: Path) -> AbstractContextManager[int]:
    directives = f"""
  open_file_cache max=10; tcp_nopush on; proxy_cache_path {directory}/nginx-cache keys_zone=all:8m;
  server {{
    listen 127.0.0.1:{PORTS["nginx"]};
    location / {{ proxy_pass http://127.0.0.1:{ORIGIN_PORT}; proxy_cache all; proxy_cache_valid 1h; }}
  }}"""
    config = write(directory / "nginx.conf", nginx_config(directory / "nginx", directives))
    return server(pinned(PROXY_CPU, "nginx", "-c", config), PORTS["nginx"], directory / "nginx.log")


def varnish(directory: Path) -> AbstractContextManager[int]:
    options = f"-F -j none -T none -t 3600 -s malloc,256M -a 127.0.0.1:{PORTS['varnish']} -b 127.0.0.1:{ORIGIN_PORT}"
    command = pinned(PROXY_CPU, "varnishd", "-n", str(directory / "varnish"), *options.split())
    return server(command, PORTS["varnish"], directory / "varnish.log")


def request_urls(port: int, path: str, numbers: range) -> None:
    """Requests one distinct URL for each number."""
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
        for number in numbers:
            connection.request("GET", f"{path}?{number}")
            response = connection.getresponse()
            if len(response.read()) != BYTES_BY_PATH[path]:
                raise SystemExit(f"unexpected response on port {port}: {response.status}")


def microseconds_per_hit(port: int, pid: int, path: str, seconds: int) -> float:
    before = harness.cpu_seconds(pid)
    load = harness.wrk(f"http://127.0.0.1:{port}{path}?0", seconds, [f"-c{CONNECTIONS_BY_PATH[path]}"])
    if load.errors:
        raise SystemExit(f"{load.errors} requests on port {port} failed")
    return (harness.cpu_seconds(pid) - before) * 1e6 / load.requests


def compare_hits(directory: Path, rounds: int, seconds: int) -> Iterator[tuple[bool, str]]:
    harness.require("varnishd", "wrk")
    with gogate(directory, 256) as gogate_pid, nginx(directory) as nginx_pid, varnish(directory) as varnish_pid:
        pids = {"gogate": gogate_pid, "nginx": nginx_pid, "varnish": varnish_pid}
        # The origin stops once the caches are filled, so that a miss would fail the measurement.
        with origin(directory):
            for port in PORTS.values():
                for path in CONNECTIONS_BY_PATH:
                    request_urls(port, path, range(1))
        for path in CONNECTIONS_BY_PATH:
            results = [{name: microseconds_per_hit(PORTS[name], pid, path, seconds) for name, pid in pids.items()} for _ in range(rounds)]
            ratio = statistics.median(result["gogate"] / min(result["nginx"], result["varnish"]) for result in results)
            figures = ", ".join(f"{name} {time:.1f} us" for name, time in harness.medians(results).items())
            yield ratio <= CPU_RATIO_MAX, f"{path}: {figures}; {ratio:.2f} times the better peer"


def measure_memory(directory: Path, memory_mib: int) -> Iterator[tuple[bool, str]]:
    with origin(directory):
        for path, size in BYTES_BY_PATH.items():
            count = 10 * (memory_mib << 20) // size
            with gogate(directory, memory_mib) as pid, ThreadPoolExecutor(SCAN_CONNECTIONS) as pool:
                request_urls(PORTS["gogate"], path, range(1))
                before_mib = harness.resident_mib(pid)
                shares = [range(first, count, SCAN_CONNECTIONS) for first in range(SCAN_CONNECTIONS)]
                for scan in [pool.submit(request_urls, PORTS["gogate"], path, share) for share in shares]:
                    scan.result()
                growth_mib = harness.sum_matches(r"VmHWM:\s+(\d+)", "".join(harness.read_proc(pid, "status"))) / 1024 - before_mib
            yield growth_mib <= memory_mib, f"{count} URLs like {path}: the peak memory grew by {growth_mib:.1f} of {memory_mib} MiB"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("measurement", choices=["hits", "memory"])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=2)
    parser.add_argument("--mib", type=int, default=256)
    options = parser.parse_args()
    harness.require("nginx", "taskset")
    failures = 0
    with tempfile.TemporaryDirectory() as name:
        is_hits = options.measurement == "hits"
        checks = compare_hits(Path(name), options.rounds, options.seconds) if is_hits else measure_memory(Path(name), options.mib)
        for is_ok, text in checks:
            print(f"{'ok' if is_ok else 'not ok'} - {text}", flush=True)
            failures += not is_ok
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
