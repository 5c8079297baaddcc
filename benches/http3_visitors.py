#!/usr/bin/env python3
"""Checks that idle HTTP/3 visitors do not slow down a download over a link with a round trip of 50 ms.

    benches/http3_visitors.py [--visitors 1000] [--mib 256] [--rounds 5]

Each visitor posts 50 kB and then stays connected. Needs root, nginx, openssl and Debian's ngtcp2-client.
"""

import argparse
import collections
import contextlib
import multiprocessing
import select
import socket
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import harness
from limited_node import DOWNLOAD_BYTES, MIB, limited_node

ONE_WAY_DELAY_S = 0.025
SLOWDOWN_MAX = 1.2
SO_RCVBUFFORCE = 33


def forward_with_delay(front: socket.socket, port: int) -> None:
    """Forwards datagrams between the latest client and `port`."""
    back, server, client = socket.socket(type=socket.SOCK_DGRAM), ("127.0.0.1", port), ("", 0)
    delayed: collections.deque[tuple[float, socket.socket, bytes, tuple[str, int]]] = collections.deque()
    for end in (front, back):
        end.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 32 * MIB)
    while True:
        for end in select.select([front, back], [], [], max(0, delayed[0][0] - time.monotonic()) if delayed else None)[0]:
            datagram, source = end.recvfrom(65536)
            client = source if end is front else client
            sink, destination = (back, server) if end is front else (front, client)
            delayed.append((time.monotonic() + ONE_WAY_DELAY_S, sink, datagram, destination))
        while delayed and delayed[0][0] <= time.monotonic():
            _, sink, datagram, destination = delayed.popleft()
            sink.sendto(datagram, destination)


@contextlib.contextmanager
def delayed_link(port: int) -> Iterator[int]:
    with socket.socket(type=socket.SOCK_DGRAM) as front:
        front.bind(("127.0.0.1", 0))
        link = multiprocessing.Process(target=forward_with_delay, args=(front, port))
        link.start()
        try:
            yield front.getsockname()[1]
        finally:
            link.kill()


def client(port: int, path: str, *options: str) -> list[str]:
    return ["gtlsclient", "--quiet", "--sni=localhost", *options, "127.0.0.1", str(port), f"https://localhost/{path}"]


def download_seconds(port: int, directory: Path) -> float:
    with delayed_link(port) as far_port:
        begun = time.monotonic()
        subprocess.run(client(far_port, "download", "--exit-on-all-streams-close", f"--download={directory}"), check=True, timeout=120)
        seconds = time.monotonic() - begun
    if (directory / "download").stat().st_size != DOWNLOAD_BYTES:
        raise SystemExit("the download is incomplete")
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--visitors", type=int, default=1000)
    parser.add_argument("--mib", type=int, default=256)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    harness.require("gtlsclient")
    with contextlib.ExitStack() as cleanup:
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="http3-visitors-")))
        node = cleanup.enter_context(limited_node(options.mib))
        post = client(node.tls_port, "1k", "--timeout=15m", "--http-method=POST", f"--data={directory}/form")
        (directory / "form").write_bytes(bytes(50_000))
        resident_before = node.resident_bytes()
        with contextlib.ExitStack() as visits:
            visitors = []
            for _ in range(options.visitors):
                visitors.append(subprocess.Popen(post))
                visits.callback(harness.stop, visitors[-1], 1)
                time.sleep(0.02)
            time.sleep(3)
            reserved, growth = node.metric("gogate_reserved_bytes"), node.resident_bytes() - resident_before
            crowded = statistics.median(download_seconds(node.tls_port, directory) for _ in range(options.rounds))
            connected = sum(visitor.poll() is None for visitor in visitors)
    with limited_node(options.mib) as node, tempfile.TemporaryDirectory(prefix="http3-visitors-") as name:
        alone = statistics.median(download_seconds(node.tls_port, Path(name)) for _ in range(options.rounds))
    is_good = crowded <= SLOWDOWN_MAX * alone and connected == options.visitors
    print(f"{'ok' if is_good else 'not ok'} - the download takes {crowded:.2f} s beside {connected} visitors, and {alone:.2f} s alone")
    in_process = sum(reserved.values()) - reserved.get("sockets", 0)
    print(f"for the visitors, the node reserved {in_process / MIB:.1f} MiB, and grew by {growth / MIB:.1f} MiB")
    raise SystemExit(not is_good)


if __name__ == "__main__":
    main()
