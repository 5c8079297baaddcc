#!/usr/bin/env python3
"""Measures the CPU time per static file, compared with nginx with `sendfile` and `open_file_cache`.

    benches/files.py [--rounds 5] [--seconds 2]

Each server runs on CPU 0, and the load generator on CPU 1. The script uses fixed ports on 127.0.0.1.
Debian packages: nginx-light wrk.
"""

import argparse
import os
import statistics
import sys
import tempfile
from contextlib import AbstractContextManager
from pathlib import Path

import harness
from harness import PROXY_CPU, pinned, server, write
from rig_servers import nginx_config

PORTS = {"gogate": 18090, "nginx": 18091}
CONNECTIONS_BY_SIZE = {1 << 10: 64, 1 << 20: 8}
CPU_RATIO_MAX = 1.0


def gogate(directory: Path) -> AbstractContextManager[int]:
    port = PORTS["gogate"]
    document = f"""
listeners: {{ web: {{ address: "127.0.0.1:{port}" }} }}
routes: [{{ name: all, files: {{ root: "{directory}" }} }}]
"""
    command = pinned(PROXY_CPU, str(Path(__file__).with_name("rig-node")), write(directory / "files.yaml", document), str(port))
    return server(command, port, directory / "gogate.log", os.environ | {"RIG_DIR": str(directory)})


def nginx(directory: Path) -> AbstractContextManager[int]:
    directives = f"open_file_cache max=10; tcp_nopush on; server {{ listen 127.0.0.1:{PORTS['nginx']}; root {directory}; }}"
    config = write(directory / "nginx.conf", nginx_config(directory / "nginx", directives))
    return server(pinned(PROXY_CPU, "nginx", "-c", config), PORTS["nginx"], directory / "nginx.log")


def microseconds_per_request(port: int, pid: int, size: int, seconds: int) -> float:
    before = harness.cpu_seconds(pid)
    load = harness.wrk(f"http://127.0.0.1:{port}/{size}.js", seconds, [f"-c{CONNECTIONS_BY_SIZE[size]}"])
    if load.errors:
        raise SystemExit(f"{load.errors} requests on port {port} failed")
    return (harness.cpu_seconds(pid) - before) * 1e6 / load.requests


def compare(pids: dict[str, int], size: int, rounds: int, seconds: int) -> bool:
    results = [{name: microseconds_per_request(PORTS[name], pid, size, seconds) for name, pid in pids.items()} for _ in range(rounds)]
    ratio = statistics.median(result["gogate"] / result["nginx"] for result in results)
    figures = ", ".join(f"{name} {time:.1f} us" for name, time in harness.medians(results).items())
    print(f"{'ok' if ratio <= CPU_RATIO_MAX else 'not ok'} - {size >> 10} KiB: {figures}; {ratio:.2f} times nginx", flush=True)
    return ratio <= CPU_RATIO_MAX


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=2)
    options = parser.parse_args()
    harness.require("nginx", "taskset", "wrk")
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        for size in CONNECTIONS_BY_SIZE:
            (directory / f"{size}.js").write_bytes(os.urandom(size))
        with gogate(directory) as gogate_pid, nginx(directory) as nginx_pid:
            pids = {"gogate": gogate_pid, "nginx": nginx_pid}
            passed = [compare(pids, size, options.rounds, options.seconds) for size in CONNECTIONS_BY_SIZE]
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
