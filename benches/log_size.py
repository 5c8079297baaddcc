#!/usr/bin/env python3
"""Writes much more to a small cluster than its memory and disks hold, with kills, and prints what the nodes use over time.

    benches/log_size.py [--gib 5] [--memory-mib 128] [--disk-mib 256]

Three nodes each get a memory limit and a file system of their own. The writes replace a set of instances, register single instances
and change the gateway document, so the state stays small. Needs root, loop devices and mkfs.ext4.
"""

import argparse
import contextlib
import dataclasses
import http.client
import itertools
import json
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from harness import OPTIMISED_BINARY, AdminError, Node, eventually, memory_group, run_cluster, verdict

MIB = 1 << 20
PERIODS = 10
KILLS_PER_PERIOD = 3
# A later peak may exceed those of the first periods by this factor and still count as flat.
GROWTH_MAX = 1.5


@dataclasses.dataclass
class Peaks:
    memory_mib: float = 0
    disk_mib: float = 0

    def update(self, nodes: Sequence[Node]) -> None:
        for node in nodes:
            self.memory_mib = max(self.memory_mib, node.memory_mib("RssAnon"))
            self.disk_mib = max(self.disk_mib, shutil.disk_usage(node.directory / node.name).used / MIB)


@contextlib.contextmanager
def small_disk(directory: Path, mib: int) -> Iterator[None]:
    """Mounts a new file system. It is no tmpfs, because that would count as the node's memory."""
    image = directory.with_suffix(".img")
    directory.mkdir()
    subprocess.run(["mkfs.ext4", "-q", "-m", "0", image, f"{mib}M"], check=True, stdout=subprocess.DEVNULL)
    subprocess.run(["mount", "-o", "loop", image, directory], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", directory], check=True)


def writes(rng: random.Random) -> Iterator[tuple[str, str, object]]:
    """Yields the method, path and body of each write. The contents are random, so that neither deltas nor compression shrink them."""
    for turn in itertools.count():
        instances = [{"address": f"127.1.0.{n + 1}:9", "metadata": {name: rng.randbytes(120).hex() for name in "abc"}} for n in range(250)]
        yield "PUT", "/v1/services/shop/instances", {"instances": instances}
        yield "POST", "/v1/services", {"id": f"job-{turn % 50}", "name": "jobs", "address": f"127.2.0.{turn % 50 + 1}:9", "ttl": "0s"}
        if turn % 50 == 0:
            yield "PUT", "/v1/config", {"routes": [{"name": "page", "respond": {"body": rng.randbytes(2000).hex()}}]}


def send(nodes: Sequence[Node], method: str, path: str, body: object) -> None:
    """Repeats a write at one node after another until it succeeds."""
    for node in itertools.islice(itertools.cycle(nodes), 300):
        try:
            node.call(method, path, body)
        except (OSError, http.client.HTTPException, AdminError):
            time.sleep(0.1)
        else:
            return
    raise TimeoutError(f"no node accepts {method} {path}")


def run(nodes: Sequence[Node], total_bytes: int) -> list[Peaks]:
    rng, written, periods = random.Random(1), 0, []
    stream, began = writes(rng), time.monotonic()
    print("| written, MiB | seconds | peak memory, MiB | peak disk, MiB |\n|--:|--:|--:|--:|")
    for period in range(PERIODS):
        peaks = Peaks()
        for kill in range(KILLS_PER_PERIOD):
            while written < total_bytes * (period + (kill + 1) / KILLS_PER_PERIOD) / PERIODS:
                method, path, body = next(stream)
                send(nodes, method, path, body)
                written += len(json.dumps(body))
                peaks.update(nodes)
            # This raises an error if the kernel has killed a node.
            for node in nodes:
                node.wait_until_ready()
            victim = rng.choice(nodes)
            victim.kill()
            victim.start()
        print(f"| {written / MIB:.0f} | {time.monotonic() - began:.0f} | {peaks.memory_mib:.0f} | {peaks.disk_mib:.0f} |", flush=True)
        periods.append(peaks)
    return periods


def have_same_instances(nodes: Sequence[Node]) -> bool:
    with contextlib.suppress(OSError, http.client.HTTPException, AdminError):
        return len({json.dumps([item["id"] for item in node.call("GET", "/v1/services")]) for node in nodes}) == 1
    return False


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--gib", type=float, default=5)
    parser.add_argument("--memory-mib", type=int, default=128)
    parser.add_argument("--disk-mib", type=int, default=256)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="gogate-log-") as name, contextlib.ExitStack() as cleanup:
        directory, nodes = Path(name), []
        for node_name in ("n1", "n2", "n3"):
            cleanup.enter_context(small_disk(directory / node_name, arguments.disk_mib))
            prefix = cleanup.enter_context(memory_group(arguments.memory_mib * MIB))
            settings = {"admin": {"change_rate": 100_000}}
            nodes.append(Node(directory, settings, name=node_name, binary=OPTIMISED_BINARY, prefix=prefix, is_quiet=True))
        cleanup.enter_context(run_cluster(nodes))
        periods = run(nodes, int(arguments.gib * 1024 * MIB))
        eventually("all nodes list the same instances", lambda: have_same_instances(nodes))
    early, late = periods[: PERIODS // 2], periods[PERIODS // 2 :]
    results = [
        verdict(
            max(getattr(peaks, field) for peaks in late) <= GROWTH_MAX * max(getattr(peaks, field) for peaks in early), f"{what} is flat"
        )
        for field, what in (("memory_mib", "memory"), ("disk_mib", "disk usage"))
    ]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
