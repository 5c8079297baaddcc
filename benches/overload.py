#!/usr/bin/env python3
"""Sends a node more slow clients than its memory can hold, while an ordinary client sends small requests.

    benches/overload.py [--mib 64 128 512] [--load downloads heads hellos cookies cookies-http2 all] [--seconds 7]

Each load runs against a new node. It checks that the node lives, that 99 % of the ordinary requests succeed, that the peak of the
reserved bytes is within a quarter of the peak growth of the process, and that the reservations return to zero. The kind `sockets` is
not part of the comparison, because it is the kernel's memory. For `all`, the ratio is only reported: when one load displaces another,
the process retains free pages of the first load's allocation sizes. Needs root, 20,000 open files, nginx and openssl.
"""

import argparse
import concurrent.futures
import contextlib
import multiprocessing
import resource
import socket
import time

from harness import AdminError
from limited_node import MIB, LimitedNode, limited_node
from overload_clients import LOADS, run_ordinary_client

# Each request makes the node buffer 30 kB or more, so this many do not fit.
REQUESTS_PER_MIB = 40
# Each connection needs a file in this process, and up to two in the node.
REQUESTS_MAX = 9_000
SUCCESS_MIN = 0.99
ERROR_MAX = 0.25
RELEASE_TIMEOUT_S = 30


def close_all(clients: list[socket.socket]) -> None:
    for client in clients:
        client.close()


def run_loads(node: LimitedNode, names: list[str], requests: int, seconds: float) -> tuple[int, int]:
    """Returns the peak of the reserved bytes and the peak growth of the process, until `seconds` after the last connection."""
    held: list[socket.socket] = []
    node.metric("gogate_reserved_bytes")
    before, reserved, growth = node.resident_bytes(), 0, 0
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(close_all, held)
        threads = cleanup.enter_context(concurrent.futures.ThreadPoolExecutor(len(names)))
        loads = [threads.submit(LOADS[name].connect, node, requests, held) for name in names]
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            by_kind = node.metric("gogate_reserved_bytes")
            reserved = max(reserved, sum(by_kind.values()) - by_kind.get("sockets", 0))
            growth = max(growth, node.resident_bytes() - before)
            if not all(load.done() for load in loads):
                end = time.monotonic() + seconds
            time.sleep(0.05)
        for load in loads:
            load.result()
    return reserved, growth


def remaining_reservations(node: LimitedNode) -> dict[str, int]:
    deadline = time.monotonic() + RELEASE_TIMEOUT_S
    while (reserved := node.metric("gogate_reserved_bytes")) and time.monotonic() < deadline:
        time.sleep(0.2)
    return reserved


def check(node: LimitedNode, names: list[str], requests: int, seconds: float) -> tuple[bool, str]:
    # The ordinary client has its own process, so that it does not wait for the loads' threads.
    stop, (receiver, sender) = multiprocessing.Event(), multiprocessing.Pipe(duplex=False)
    client = multiprocessing.Process(target=run_ordinary_client, args=(node, stop.is_set, sender))
    client.start()
    time.sleep(0.5)
    try:
        reserved, growth = run_loads(node, names, requests, seconds)
    except (OSError, AdminError) as error:
        time.sleep(1)
        return False, f"the admin API failed: {error}" if node.is_alive() else "the node was killed"
    finally:
        stop.set()
        results = receiver.recv()
        client.join()
    success, remaining = results["200"] / results.total(), remaining_reservations(node)
    report = (
        f"{success:.2%} of {results.total()} ordinary requests succeeded {dict(results)}; "
        f"reserved {reserved / MIB:.1f} MiB, grew by {growth / MIB:.1f} MiB, ratio {reserved / growth:.2f}; "
        f"still reserved {remaining or 0}; refused {node.metric('gogate_rejections_total')}"
    )
    is_accurate = abs(reserved / growth - 1) <= ERROR_MAX or len(names) > 1
    return success >= SUCCESS_MIN and is_accurate and not remaining, report


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mib", type=int, nargs="+", default=[64, 128, 512])
    parser.add_argument("--load", nargs="+", choices=[*LOADS, "all"], default=[*LOADS, "all"])
    parser.add_argument("--seconds", type=float, default=7, help="how long the clients stay after the last one has connected")
    options = parser.parse_args()
    open_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files, open_files))
    has_failed = False
    for mib in options.mib:
        for load in options.load:
            names = list(LOADS) if load == "all" else [load]
            requests = min(mib * REQUESTS_PER_MIB, REQUESTS_MAX // min(len(names), 3))
            with limited_node(mib) as node:
                is_good, report = check(node, names, requests, options.seconds)
            print(f"{'ok' if is_good else 'not ok'} - {mib} MiB, {load}, {requests * len(names)} requests: {report}", flush=True)
            has_failed |= not is_good
    raise SystemExit(has_failed)


if __name__ == "__main__":
    main()
