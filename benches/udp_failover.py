#!/usr/bin/env python3
"""Checks that dnsperf's losses end within two timeouts when one of two name servers stops or goes silent.

    target/venv/bin/python benches/udp_failover.py [BINARY]

The service has no health check. Each run continues for ten timeouts after the fault, so that it includes several trials of the failed server.
It needs Debian's dnsperf and knot, and also works with a debug build.
"""

import argparse
import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from harness import free_ports, require, server, verdict, write
from single_node import add_binary_argument, run_node

# gogate and dnsperf both wait this long for a response.
TIMEOUT_S = 1
FAULT_AFTER_S = 2
RUN_S = FAULT_AFTER_S + 10 * TIMEOUT_S
QUERIES_PER_SECOND = 500
FAULTS = {"stops": signal.SIGKILL, "goes silent": signal.SIGSTOP}


def start_knot(stack: contextlib.ExitStack, port: int) -> int:
    """Starts a name server for shop.test, and returns its process id."""
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="gogate-knot-")))
    write(directory / "shop.test.zone", "$TTL 60\n@ SOA ns admin 1 60 60 60 60\n@ NS ns\nns A 127.0.0.1\n")
    config = (
        f"server:\n  listen: 127.0.0.1@{port}\n  rundir: {directory}\ndatabase:\n  storage: {directory}\n"
        f"zone:\n  - domain: shop.test\n    storage: {directory}\n"
    )
    return stack.enter_context(server(["knotd", "-c", write(directory / "knot.conf", config)], port, directory / "knot.log"))


def check_failover(binary: str, fault: str, clients: int) -> bool:
    with contextlib.ExitStack() as stack:
        port, *server_ports = free_ports(3)
        failing, _ = (start_knot(stack, own) for own in server_ports)
        stack.callback(os.kill, failing, signal.SIGKILL)
        service = {"endpoints": [f"127.0.0.1:{own}" for own in server_ports], "timeouts": {"request": f"{TIMEOUT_S}s"}}
        node = stack.enter_context(run_node(binary, {"services": {"dns": service}}))
        listener = {"address": f"127.0.0.1:{port}", "protocol": "udp", "service": "dns", "responses": 1}
        node.call("PATCH", "/v1/config", {"listeners": {"dns": listener}})
        queries = write(Path(stack.enter_context(tempfile.TemporaryDirectory())) / "queries", "ns.shop.test A\n")
        options = f"-v -s 127.0.0.1 -p {port} -c {clients} -t {TIMEOUT_S} -l {RUN_S} -Q {QUERIES_PER_SECOND}".split()
        dnsperf = stack.enter_context(
            subprocess.Popen(["stdbuf", "-oL", "dnsperf", "-d", queries, *options], stdout=subprocess.PIPE, text=True)
        )
        began, failed_at = time.monotonic(), None
        lost, answered, last_loss_s = 0, 0, 0.0
        for line in dnsperf.stdout or ():
            now = time.monotonic()
            if failed_at is None:
                if now >= began + FAULT_AFTER_S:
                    os.kill(failing, FAULTS[fault])
                    failed_at = now
            elif line.startswith("> T "):
                # dnsperf reports a loss one timeout after it has sent the query.
                lost, last_loss_s = lost + 1, now - TIMEOUT_S - failed_at
            elif line.startswith("> NOERROR"):
                answered += 1
    return verdict(
        answered > lost and last_loss_s <= 2 * TIMEOUT_S,
        f"losses end within two timeouts when a server {fault} (client ports: {clients}): "
        f"{lost} of {lost + answered} queries lost, the last after {last_loss_s / TIMEOUT_S:.1f} timeouts",
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_binary_argument(parser)
    binary = parser.parse_args().binary
    require("dnsperf", "knotd")
    results = [check_failover(binary, fault, clients) for fault in FAULTS for clients in (1, 20)]
    sys.exit(not all(results))


if __name__ == "__main__":
    main()
