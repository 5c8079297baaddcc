#!/usr/bin/env python3
"""Compares the latency of proxies at a fixed rate: half of the slowest proxy's capacity.

    benches/latency.py [--seconds 10]

The setup is that of rig.py, with 1 KiB responses on 64 connections. In the last row, gogate also receives a new document
and ten instance changes every second. h2load times a request from the moment that it sends it, and sends in bursts at
intervals of 10 ms, so the figures include the time in the proxy's queue.
"""

import argparse
import contextlib
import http.client
import itertools
import json
import statistics
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import harness
from rig import Proxy, start_proxies, write_fixtures
from rig_servers import ORIGIN_PORT, origin

CONNECTIONS = 64
GOGATE_PORT = 18090
ADMIN_PORT = 18070


def url(proxy: Proxy) -> str:
    return f"http://127.0.0.1:{proxy.port}/1k"


def measure(proxy: Proxy, rate: float, seconds: int) -> str:
    with tempfile.NamedTemporaryFile("r") as log:
        options = ["--h1", f"-c{CONNECTIONS}", f"--rps={rate / CONNECTIONS:.1f}", "--warm-up-time=1", f"--log-file={log.name}"]
        load = harness.h2load(url(proxy), seconds, options)
        permille = statistics.quantiles((int(line.split()[2]) / 1000 for line in log), n=1000)
    return f"p50 {permille[499]:.2f} ms, p99 {permille[989]:.2f} ms, p99.9 {permille[998]:.2f} ms, {load.rate:.0f}/s, {load.errors} failed"


def change_until(stop: threading.Event) -> None:
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", ADMIN_PORT, timeout=10)) as admin:

        def call(method: str, path: str, body: object) -> None:
            admin.request(method, path, json.dumps(body))
            response = admin.getresponse()
            text = response.read()
            if response.status >= 300:
                raise SystemExit(f"{method} {path}: {response.status} {text!r}")

        for number in itertools.takewhile(lambda _: not stop.wait(0.1), itertools.count()):
            call("POST", "/v1/services", {"id": "a", "name": "origin", "address": f"localhost:{ORIGIN_PORT}", "weight": 1 + number % 2})
            if number % 10 == 0:
                route = {"name": "other", "match": {"host": f"h{number}.test"}, "respond": {}}
                call("PUT", "/v1/config/parts/other", {"routes": [route]})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=int, default=10)
    seconds = parser.parse_args().seconds
    harness.require("wrk", "h2load", "nginx")
    with contextlib.ExitStack() as cleanup:
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="latency-")))
        write_fixtures(directory)
        cleanup.enter_context(origin(directory))
        gogate = ("gogate", GOGATE_PORT, str(Path(__file__).with_name("rig-node")))
        proxies = start_proxies(argparse.Namespace(proxy=None, extra=[gogate]), directory, cleanup)
        rate = min(harness.wrk(url(proxy), 2, [f"-c{CONNECTIONS}"]).rate for proxy in proxies) / 2
        for proxy in proxies:
            print(f"{proxy.name}: {measure(proxy, rate, seconds)}", flush=True)
        stop = threading.Event()
        changes = cleanup.enter_context(ThreadPoolExecutor()).submit(change_until, stop)
        try:
            print(f"gogate during changes: {measure(proxies[-1], rate, seconds)}")
        finally:
            stop.set()
        changes.result()


if __name__ == "__main__":
    main()
