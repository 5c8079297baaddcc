"""Measures how soon a new route and a changed endpoint take effect in a large configuration, under load.

The routes are HTTPRoutes if $GATEWAY_API_CRDS is set, and Ingresses otherwise. Each time runs from sending the change to the API server
until the first response that reflects the change.
"""

import argparse
import ipaddress
import itertools
import os
import re
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from . import manifests
from .installation import Installation
from .rig.api import collection_of
from .rig.cluster import Cluster
from .rig.network import UNMANAGED_ENDPOINTS
from .rig.processes import Daemon, wait_for
from .traffic import Load, Site

POLL_INTERVAL = 0.002
SYNC_TIMEOUT = 600
# One nginx serves all endpoints, and reports the address at which it was reached as the Pod's name.
BACKEND = """
daemon off; master_process off; pid nginx.pid;
events { worker_connections 4096; }
http { access_log off; server { listen PORT; return 200 '{"pod": "$server_addr"}'; } }
"""


class Benchmark:
    def __init__(self, crds: str | None) -> None:
        cluster = Cluster(crds)
        (cluster.directory / "nginx.conf").write_text(BACKEND.replace("PORT", str(manifests.ECHO_PORT)))
        cluster.start("nginx", "-p", str(cluster.directory), "-c", "nginx.conf", "-e", "stderr")
        self.api = cluster.api
        self.gogate = Installation(cluster, nodes=1)
        self.address = self.gogate.create_gateway(manifests.gateway()) if crds else self.gogate.ingress_address
        self.route = manifests.http_route if crds else manifests.ingress
        self.unused_addresses = map(str, ipaddress.ip_network(UNMANAGED_ENDPOINTS).hosts())

    def site(self, index: int) -> Site:
        return Site(self.address, f"r{index}.test")

    def populate(self, routes: int, services: int, endpoints: int) -> None:
        """Creates the objects while the controller is stopped, and measures its first synchronization."""
        controller = self.gogate.leader()
        controller.stop()
        addresses = list(itertools.islice(self.unused_addresses, endpoints))
        # The Services are headless, so that kube-proxy spends no CPU time on their endpoints.
        items = [manifests.service(f"s{index}", clusterIP="None", selector=None) for index in range(services)]
        items += [manifests.endpoint_slice(f"s{index}", addresses[index::services]) for index in range(services)]
        items += [self.route(f"r{index}", self.site(index).host, f"s{index % services}") for index in range(routes)]
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(self.api.create, items))
        print(f"{routes} routes ({items[-1]['kind']}), {services} Services, {endpoints} endpoints")
        began = time.monotonic()
        controller.start()
        for index in range(routes):
            wait_for(f"route {index}", lambda index=index: self.site(index).get().status == 200, SYNC_TIMEOUT)
        print(f"every route had responded {time.monotonic() - began:.1f} s after the controller started")
        wait_for("the status of all routes", lambda: self.all_have_status(collection_of(items[-1])), SYNC_TIMEOUT, 2)
        print(f"every route had a status after {time.monotonic() - began:.1f} s")

    def all_have_status(self, collection: str) -> bool:
        return all(any(item.get("status", {}).values()) for item in self.api.call("GET", collection)["items"])

    def add_route(self, index: int) -> tuple[float, float]:
        site = self.site(index)
        return measure(lambda: self.api.create(self.route(f"r{index}", site.host, "s0")), lambda: site.get().status == 200)

    def replace_endpoints(self, index: int, count: int) -> tuple[float, float]:
        addresses = list(itertools.islice(self.unused_addresses, count))
        changed = manifests.endpoint_slice(f"s{index}", addresses)
        return measure(lambda: self.api.patch(changed, changed), lambda: self.site(index).get().pod in addresses)


def measure(write: Callable[[], object], is_effective: Callable[[], bool]) -> tuple[float, float]:
    """Returns the milliseconds until the API server responded, and until the change took effect."""
    began = time.monotonic()
    write()
    written = time.monotonic()
    wait_for("the change to take effect", is_effective, interval=POLL_INTERVAL)
    return (written - began) * 1000, (time.monotonic() - began) * 1000


def report(name: str, samples: list[tuple[float, float]]) -> None:
    writes, totals = zip(*samples, strict=True)
    summary = f"median {statistics.median(totals):.0f} ms, maximum {max(totals):.0f} ms"
    print(f"{name}: {summary} ({len(samples)} samples; the API call alone: median {statistics.median(writes):.0f} ms)")


def peak_memory_mib(daemon: Daemon) -> int:
    return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{daemon.process.pid}/status").read_text())[0]) // 1024


def main() -> None:
    parser = argparse.ArgumentParser(prog="run scale", description=__doc__)
    parser.add_argument("--routes", type=int, default=3000)
    parser.add_argument("--services", type=int, default=1000)
    parser.add_argument("--endpoints", type=int, default=10000)
    parser.add_argument("--samples", type=int, default=30)
    parser.add_argument("--pause", type=float, default=0.5, metavar="SECONDS", help="the time between changes (default: 0.5)")
    options = parser.parse_args()
    if not 0 < options.services <= min(options.routes, options.endpoints):
        parser.error("each Service needs at least one route and one endpoint")

    benchmark = Benchmark(os.environ.get("GATEWAY_API_CRDS"))
    benchmark.populate(options.routes, options.services, options.endpoints)
    loaded = range(min(4, options.services))
    routes, endpoints = [], []
    with Load([benchmark.site(index) for index in loaded], pause=0.01) as load:
        for sample in range(options.samples):
            time.sleep(options.pause)
            routes.append(benchmark.add_route(options.routes + sample))
            time.sleep(options.pause)
            endpoints.append(benchmark.replace_endpoints(sample % len(loaded), options.endpoints // options.services))
    report("new route", routes)
    report("changed endpoints", endpoints)
    (node,) = benchmark.gogate.nodes
    print(f"peak memory: node {peak_memory_mib(node)} MiB, controller {peak_memory_mib(benchmark.gogate.leader())} MiB")
    load.check()


if __name__ == "__main__":
    main()
