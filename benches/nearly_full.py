#!/usr/bin/env python3
"""Checks that the first steps of memory relief spare the clients that a node is serving.

    benches/nearly_full.py

A second process fills the node's control group to the level of each check. Needs root and nginx.
"""

import contextlib
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from h2 import connection, events  # type: ignore[import-not-found]

import harness
from limited_node import MIB, origin

LIMIT_BYTES = 128 * MIB
PAGE_BYTES = 40_000
# Allocates the number of bytes on each input line, and confirms it with an empty line.
FILLER = "import sys; held = []\nfor line in sys.stdin: held.append(b'x' * int(line)); print(flush=True)"


@contextlib.contextmanager
def filler(prefix: Sequence[str], node: harness.Node) -> Iterator[Callable[[int], None]]:
    """Yields a function that raises the used memory to a percentage of the limit."""
    with subprocess.Popen([*prefix, sys.executable, "-c", FILLER], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def fill_to(percent: int) -> None:
            assert process.stdout
            while True:
                # The node measures its neighbours four times per second.
                time.sleep(0.6)
                used = harness.sum_matches(r"(?m)^gogate_memory_used_bytes (\d+)", node.call("GET", "/metrics"))
                missing = LIMIT_BYTES * percent // 100 - used
                if missing < MIB // 2:
                    return
                print(missing * 9 // 10, file=process.stdin, flush=True)
                process.stdout.readline()

        yield fill_to


def serves_late_head(port: int) -> bool:
    """The end of the request head arrives as late as after a lost packet."""
    with socket.create_connection(("127.0.0.1", port), timeout=10) as client, contextlib.suppress(OSError):
        client.sendall(b"GET /1k HTTP/1.1\r\n")
        time.sleep(2)
        client.sendall(b"Host: a\r\n\r\n")
        return client.recv(1024).startswith(b"HTTP/1.1 200")
    return False


def serves_slow_http2_reader(port: int) -> bool:
    """The kernel holds the end of the response for several seconds, while the client acknowledges what it reads."""
    session, received = connection.H2Connection(), 0
    session.initiate_connection()
    session.send_headers(1, [(":method", "GET"), (":scheme", "http"), (":authority", "a"), (":path", "/page")], end_stream=True)
    with socket.socket() as client, contextlib.suppress(OSError):
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2048)
        client.settimeout(10)
        client.connect(("127.0.0.1", port))
        while received < PAGE_BYTES:
            client.sendall(session.data_to_send() + b"\x00\x00\x04\x08\x00\x00\x00\x00\x00\x00\x00\x00\x01")  # WINDOW_UPDATE
            time.sleep(0.1)
            if not (chunk := client.recv(1024)):
                break
            received += sum(len(event.data) for event in session.receive_data(chunk) if isinstance(event, events.DataReceived))
    return received == PAGE_BYTES


def forwards_query(port: int, server: socket.socket) -> bool:
    with socket.socket(type=socket.SOCK_DGRAM) as client, contextlib.suppress(TimeoutError):
        client.sendto(b"query", ("127.0.0.1", port))
        return server.recv(1024) == b"query"
    return False


def main() -> None:
    harness.require("nginx")
    with contextlib.ExitStack() as cleanup:
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="nearly-full-")))
        web, dns, http1, http2 = harness.free_ports(4)
        (directory / "page").write_bytes(bytes(PAGE_BYTES))
        cleanup.enter_context(origin(directory, http1, http2))
        server = cleanup.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        server.bind(("127.0.0.1", 0))
        server.settimeout(3)
        document = {
            "listeners": {
                "site": {"address": f"127.0.0.1:{web}"},
                "dns": {"address": f"127.0.0.1:{dns}", "protocol": "udp", "service": "dns", "responses": 1},
            },
            "services": {"web": {"endpoints": [f"127.0.0.1:{http1}"]}, "dns": {"endpoints": [f"127.0.0.1:{server.getsockname()[1]}"]}},
            "routes": [{"name": "web", "service": "web"}],
        }
        prefix = cleanup.enter_context(harness.memory_group(LIMIT_BYTES))
        node = harness.Node(directory, {"node": {"workers": 2}}, document, binary=harness.OPTIMISED_BINARY, prefix=prefix, is_quiet=True)
        fill_to = cleanup.enter_context(filler(prefix, cleanup.enter_context(node)))
        checks: list[tuple[int, str, Callable[[], bool]]] = [
            (78, "a request whose head is late is served", lambda: serves_late_head(web)),
            (78, "a slow reader receives its whole HTTP/2 response", lambda: serves_slow_http2_reader(web)),
            (85, "a UDP query is forwarded", lambda: forwards_query(dns, server)),
            (88, "a request whose head is late is served", lambda: serves_late_head(web)),
        ]
        results = []
        for percent, claim, check in checks:
            fill_to(percent)
            results.append(harness.verdict(check(), f"at {percent} %, {claim}"))
    sys.exit(not all(results))


if __name__ == "__main__":
    main()
