#!/usr/bin/env python3
"""Measures how the cost of consumers and bans grows with their number.

    benches/consumers.py [--consumers 100000,1000000] [--active 10000] [--bans 100000] [--seconds 5] [--rounds 5]

For each size, a node with that many consumers runs beside a node with ten consumers and ten bans, and wrk loads them in turn.
Each consumer has one key and a plan with a rate and a quota. The CPU time is that of the whole process, so it includes
recording the usage. It needs wrk and nginx (Debian: wrk nginx-light), and exits with 1 if a requirement is not met.
"""

import argparse
import contextlib
import dataclasses
import hashlib
import ipaddress
import statistics
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import harness
from single_node import run_node

BATCH = 1000
BASELINE = 10
TIMED_WRITES = 300

NGINX = """daemon off; master_process off; pid {directory}/nginx.pid; error_log stderr; events {{}}
http {{ access_log off; keepalive_requests 1000000000; server {{ listen 127.0.0.1:{port}; return 200 ok; }} }}"""

# The active consumers are spread evenly over all consumers, and send their requests in random order.
WRK_SCRIPT = """local requests = {{}}
function init()
  for i = 1, {active} do requests[i] = wrk.format("GET", "/", {{ ["X-API-Key"] = string.format("ggk_%043d", (i - 1) * {stride}) }}) end
end
function request() return requests[math.random({active})] end"""


def name(number: int) -> str:
    return f"customer-{number:07}"


def ban(number: int) -> dict[str, str]:
    """Returns a ban that does not affect the load. Most bans are of single addresses."""
    if number % 10 == 0:
        return {"consumer": f"former-{number}", "for": "24h"}
    prefix = 24 if number % 10 == 1 else 32
    return {"network": f"{ipaddress.IPv4Address('10.0.0.0') + (number << 8)}/{prefix}", "for": "24h"}


@dataclasses.dataclass
class Gateway:
    node: harness.Node

    @property
    def pid(self) -> int:
        return self.node.pid

    def call(self, method: str, path: str, body: object) -> float:
        """Makes an admin call, and returns its duration in milliseconds."""
        began = time.perf_counter()
        self.node.call(method, path, body)
        return (time.perf_counter() - began) * 1000

    def add_consumers(self, count: int) -> None:
        for first in range(0, count, BATCH):
            hashes = {number: hashlib.sha256(b"ggk_%043d" % number).hexdigest() for number in range(first, min(first + BATCH, count))}
            self.call(
                "POST",
                "/v1/consumers",
                {"consumers": [{"name": name(number), "plan": "pro", "keys": [{"sha256": key}]} for number, key in hashes.items()]},
            )

    def add_bans(self, count: int) -> None:
        for first in range(0, count, BATCH):
            self.call("PATCH", "/v1/bans", {"bans": [ban(number) for number in range(first, min(first + BATCH, count))]})

    def request_cost_us(self, consumers: int, active: int, seconds: int) -> float:
        script = harness.write(self.node.directory / "load.lua", WRK_SCRIPT.format(active=active, stride=consumers // active))
        before = harness.cpu_seconds(self.pid)
        load = harness.wrk(f"http://127.0.0.1:{self.node.web_port}/", seconds, ["-c64", "-s", script])
        if load.errors:
            raise SystemExit(f"{load.errors} of {load.requests} requests failed")
        return (harness.cpu_seconds(self.pid) - before) / load.requests * 1e6

    def idle_percent(self, seconds: int) -> float:
        before = harness.cpu_seconds(self.pid)
        time.sleep(seconds)
        return (harness.cpu_seconds(self.pid) - before) / seconds * 100

    def write_latencies_ms(self, consumers: int) -> tuple[float, float]:
        """Returns the median durations of creating a key and of registering an instance."""
        keys, registrations = [], []
        for number in range(TIMED_WRITES):
            keys.append(self.call("POST", f"/v1/consumers/{name(number * consumers // TIMED_WRITES)}/keys", {}))
            registrations.append(self.call("POST", "/v1/services", {"name": "unrouted", "address": f"127.0.0.1:{1 + number}", "ttl": "0s"}))
        return statistics.median(keys), statistics.median(registrations)


@contextlib.contextmanager
def run_gateway(origin_port: int) -> Iterator[Gateway]:
    sections = {
        "plans": {"pro": {"rate": 1_000_000, "quota": 1_000_000_000}},
        "services": {"origin": {"endpoints": [f"127.0.0.1:{origin_port}"]}},
        "policies": {"customers": {"api_key": {"consumers": True}}},
        "routes": [{"name": "api", "service": "origin", "policies": ["customers"]}],
    }
    with run_node(harness.OPTIMISED_BINARY, sections) as node:
        yield Gateway(node)


def measure(size: int, options: argparse.Namespace, origin_port: int) -> list[tuple[bool, str]]:
    with run_gateway(origin_port) as small, run_gateway(origin_port) as large:
        small.add_consumers(BASELINE)
        large.add_consumers(size)
        # The allocator returns the buffers of the import after a delay.
        time.sleep(options.seconds)
        bytes_each = (harness.resident_mib(large.pid) - harness.resident_mib(small.pid)) * 2**20 / size
        small.add_bans(BASELINE)
        large.add_bans(options.bans)
        active = min(options.active, size)
        rounds = [
            (small.request_cost_us(BASELINE, BASELINE, options.seconds), large.request_cost_us(size, active, options.seconds))
            for _ in range(options.rounds)
        ]
        baseline_us, cost_us = (statistics.median(costs) for costs in zip(*rounds, strict=True))
        idle = large.idle_percent(2 * options.seconds)
        key_ms, registration_ms = large.write_latencies_ms(size)
    return [
        (
            cost_us <= 1.1 * baseline_us,
            f"a request costs {cost_us:.1f} µs with {active:,} active, and {baseline_us:.1f} µs with ten consumers",
        ),
        (bytes_each <= 400, f"a consumer takes {bytes_each:.0f} bytes"),
        (key_ms <= 1.25 * registration_ms, f"creating a key takes {key_ms:.2f} ms, and a registration {registration_ms:.2f} ms"),
        (idle < 2, f"the idle leader uses {idle:.2f} % of a core"),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--consumers", default="100000,1000000")
    for option, default in {"--active": 10_000, "--bans": 100_000, "--seconds": 5, "--rounds": 5}.items():
        parser.add_argument(option, type=int, default=default)
    options = parser.parse_args()
    harness.require("wrk", "nginx")
    has_failed = False
    with tempfile.TemporaryDirectory(prefix="gogate-origin-") as directory:
        (port,) = harness.free_ports(1)
        configuration = harness.write(Path(directory, "nginx.conf"), NGINX.format(directory=directory, port=port))
        with harness.server(harness.pinned(harness.LOAD_CPU, "nginx", "-c", configuration), port, Path(directory, "nginx.log")):
            for size in map(int, options.consumers.split(",")):
                for is_met, result in measure(size, options, port):
                    print(f"{'ok' if is_met else 'not ok'} - {size:,} consumers: {result}", flush=True)
                    has_failed |= not is_met
    raise SystemExit(int(has_failed))


if __name__ == "__main__":
    main()
