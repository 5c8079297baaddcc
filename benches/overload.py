#!/usr/bin/env python3
"""Sends a node more clients than its memory can hold, and checks that it keeps serving.

    benches/overload.py [--mib 64 128 512] [--workers 2 16 64] [--load downloads ... all browsers ... long-polls] [--seconds 7]

Each load runs against a new node, which must live. Needs root, 20,000 open files, nginx and openssl.

The hostile loads are `downloads`, `heads`, `hellos`, `cookies`, `cookies-http2`, and `all` of these together. Meanwhile, 99 % of an ordinary
client's small requests must succeed, and afterwards the reservations must return to zero. With two workers and one load, the peak of the
reserved bytes must also be within a quarter of the peak growth of the process. Otherwise that ratio is only reported, because the process
also retains free pages for each worker and each allocation size. The kind `sockets` is not compared, because it is the kernel's memory.

The ordinary loads are `browsers`, `websockets`, `event-streams` and `long-polls`. No request may be refused or degraded before the kernel
charges 80 % of the limit, and the node must serve as usual once the visitors have left.
"""

import argparse
import concurrent.futures
import contextlib
import http.client
import itertools
import multiprocessing
import socket
import time

from harness import AdminError, eventually
from limited_node import MIB, LimitedNode, limited_node, raise_open_file_limit
from overload_clients import LOADS, run_ordinary_client
from visitors import VISITS, DegradedError, Site, browse, count_ended

# Each request makes the node buffer 30 kB or more, so this many do not fit.
REQUESTS_PER_MIB = 40
# Each connection needs a file in this process, and up to two in the node. With 20,000 open files, the node keeps a reserve for
# its admin API and its storage, and refuses clients from about 8,000 on, however much memory is free.
REQUESTS_MAX = 7_500
SUCCESS_MIN = 0.99
ERROR_MAX = 0.25
RELEASE_TIMEOUT_S = 30
# An ordinary visitor needs more than 14 KiB, so this many do not fit.
VISITORS_PER_MIB = 70
VISITORS_AT_ONCE, VISITORS_PER_STEP = 10, 50
UNHARMED_USAGE_MIN = 0.8
VISIT_ERRORS = (OSError, http.client.HTTPException, DegradedError)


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


def check_hostile_loads(node: LimitedNode, names: list[str], requests: int, seconds: float, workers: int) -> tuple[bool, str]:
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
        f"{requests * len(names)} requests; {success:.2%} of {results.total()} ordinary requests succeeded {dict(results)}; "
        f"reserved {reserved / MIB:.1f} MiB, grew by {growth / MIB:.1f} MiB, ratio {reserved / growth:.2f}; "
        f"still reserved {remaining or 0}; refused {node.metric('gogate_rejections_total')}"
    )
    is_accurate = abs(reserved / growth - 1) <= ERROR_MAX or len(names) > 1 or workers > 2
    # A node that only resets running downloads would keep accepting new ones in their place.
    rejections = node.metric("gogate_rejections_total")
    refuses_downloads = names != ["downloads"] or "out_of_memory" in rejections or rejections.get("closed_for_memory", 0) < requests / 2
    return success >= SUCCESS_MIN and is_accurate and refuses_downloads and not remaining, report


def browsing_error(site: Site) -> str | None:
    try:
        with site.connect() as client:
            browse(client)
    except VISIT_ERRORS as error:
        return repr(error)
    return None


def check_ordinary_load(node: LimitedNode, name: str, mib: int) -> tuple[bool, str]:
    site, total = Site(node.tls_port), min(mib * VISITORS_PER_MIB, REQUESTS_MAX)
    held: list[socket.socket] = []
    first_harm, is_good, peak = "nothing was refused or degraded", None, 0.0

    def visit(_: int) -> str | None:
        try:
            held.append(client := site.connect())
            VISITS[name](client)
        except VISIT_ERRORS as error:
            return repr(error)
        return None

    with contextlib.ExitStack() as cleanup, concurrent.futures.ThreadPoolExecutor(VISITORS_AT_ONCE) as threads:
        cleanup.callback(close_all, held)
        for visitors in range(VISITORS_PER_STEP, total + 1, VISITORS_PER_STEP):
            errors = [*threads.map(visit, range(VISITORS_PER_STEP)), browsing_error(site)]
            if not node.is_alive():
                return False, f"the node was killed after {visitors} visitors"
            # Closing the idle connection of a browser does no harm.
            if name != "browsers" and count_ended(held):
                errors.append("a stream was closed")
            usage = node.charged_bytes() / (mib * MIB)
            peak = max(peak, usage)
            if is_good is None and (error := next(filter(None, errors), None)):
                first_harm, is_good = f"the first harm came at {usage:.0%}, with {visitors} visitors: {error}", usage >= UNHARMED_USAGE_MIN
    eventually("the node serves as usual", lambda: browsing_error(site) is None)
    return is_good is not False, f"{total} visitors; at most {peak:.0%} were used; {first_harm}"


def check(load: str, mib: int, workers: int, seconds: float) -> tuple[bool, str]:
    with limited_node(mib, workers) as node:
        if load in VISITS:
            return check_ordinary_load(node, load, mib)
        names = list(LOADS) if load == "all" else [load]
        return check_hostile_loads(node, names, min(mib * REQUESTS_PER_MIB, REQUESTS_MAX // min(len(names), 3)), seconds, workers)


def main() -> None:
    loads = [*LOADS, "all", *VISITS]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mib", type=int, nargs="+", default=[64, 128, 512])
    parser.add_argument("--workers", type=int, nargs="+", default=[2, 16, 64])
    parser.add_argument("--load", nargs="+", choices=loads, default=loads)
    parser.add_argument("--seconds", type=float, default=7, help="how long hostile clients stay after the last one has connected")
    options = parser.parse_args()
    raise_open_file_limit()
    has_failed = False
    for mib, workers, load in itertools.product(options.mib, options.workers, options.load):
        is_good, report = check(load, mib, workers, options.seconds)
        print(f"{'ok' if is_good else 'not ok'} - {mib} MiB, {workers} workers, {load}: {report}", flush=True)
        has_failed |= not is_good
    raise SystemExit(has_failed)


if __name__ == "__main__":
    main()
