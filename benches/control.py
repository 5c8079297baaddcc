#!/usr/bin/env python3
"""Compares the durable writes and the failover time of three-node clusters of gogate and etcd.

    benches/control.py --start benches/control-start

--start names an executable that starts three nodes with empty data directories. Once they have a leader, it must print
one line of JSON, such as [{"id": 1, "admin": "127.0.0.1:7001", "pid": 4711}, ...], and run until SIGTERM. It is started
again for every round, and its cluster is called "project" in the results. Without --start, only etcd is measured.

writes     wrk sends registrations (for etcd, puts of a similar size) to one follower, each under a different id.
           The CPU time is the sum over the three nodes.
failover   The leader is killed while one client writes continuously to each follower. The figure is the time until
           both clients have completed a write that began after the kill. A "retry" client repeats a request after
           250 ms, and a "patient" client waits for up to 10 s.

Debian packages: etcd-server wrk.
"""

import abc
import argparse
import base64
import contextlib
import dataclasses
import http.client
import json
import math
import os
import signal
import statistics
import subprocess
import tempfile
import time
import uuid
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import harness
from harness import Figures

CLIENT_TIMEOUTS_S = {"retry": 0.25, "patient": 10.0}
ELECTION_TIMEOUT_S = 20
FAILOVER_MAX_S = 30.0

# Each store supplies the Lua function `write(key)`, which returns the path and the body of a request.
WRK_SCRIPT = """
local count, run = 0, math.random(1e9)
local headers = {["Content-Type"] = "application/json"}
function request()
  count = count + 1
  local path, body = write("rig-" .. run .. "-" .. count)
  return wrk.format("POST", path, headers, body)
end
"""

LUA_BASE64 = """
local alphabet = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/"
local function to_bits(character)
  local bits, byte = "", character:byte()
  for i = 8, 1, -1 do bits = bits .. (byte % 2^i - byte % 2^(i-1) > 0 and "1" or "0") end
  return bits
end
local function to_digit(bits)
  if #bits < 6 then return "" end
  local index = tonumber(bits, 2) + 1
  return alphabet:sub(index, index)
end
local function base64(text)
  local bits = text:gsub(".", to_bits) .. "0000"
  return bits:gsub("%d%d%d?%d?%d?%d?", to_digit) .. ({"", "==", "="})[#text % 3 + 1]
end
"""


@dataclasses.dataclass(frozen=True)
class Node:
    id: int
    admin: str
    pid: int

    def call(self, method: str, path: str, body: object = None, timeout_s: float = 2) -> dict[str, Any] | None:
        """Returns the JSON response, or `None` if the call fails."""
        try:
            with contextlib.closing(http.client.HTTPConnection(self.admin, timeout=timeout_s)) as connection:
                connection.request(method, path, None if body is None else json.dumps(body), {"Content-Type": "application/json"})
                response = connection.getresponse()
                content: dict[str, Any] = json.loads(response.read() or b"{}")
        except (OSError, http.client.HTTPException, ValueError):
            return None
        return content if response.status in (200, 201) else None


class Store(abc.ABC):
    """A replicated store under test."""

    name: str
    lua_write: str

    @abc.abstractmethod
    def cluster(self) -> contextlib.AbstractContextManager[list[Node]]:
        """Runs three nodes with empty data directories for the duration of the block."""

    @abc.abstractmethod
    def is_leader(self, node: Node) -> bool:
        """Returns whether the node reports itself as the leader."""

    @abc.abstractmethod
    def write(self, node: Node, timeout_s: float) -> bool:
        """Sends one write, and returns whether it was acknowledged."""

    def wait_for_leader(self, nodes: Sequence[Node]) -> tuple[Node, list[Node]]:
        """Returns the leader and its followers."""
        deadline = time.monotonic() + ELECTION_TIMEOUT_S
        while time.monotonic() < deadline:
            if leader := next(filter(self.is_leader, nodes), None):
                return leader, [node for node in nodes if node != leader]
            time.sleep(0.1)
        raise SystemExit(f"{self.name} elected no leader within {ELECTION_TIMEOUT_S} s")


class Etcd(Store):
    name = "etcd"
    lua_write = f"""{LUA_BASE64}
function write(key)
  return "/v3/kv/put", '{{"key":"' .. base64(key) .. '","value":"{base64.b64encode(b"v" * 160).decode()}"}}'
end
"""

    @contextlib.contextmanager
    def cluster(self) -> Iterator[list[Node]]:
        harness.require("etcd")
        peer_urls = {number: f"http://127.0.0.1:{number}2380" for number in (1, 2, 3)}
        members = ",".join(f"n{number}={url}" for number, url in peer_urls.items())
        with tempfile.TemporaryDirectory(prefix="control-") as directory, contextlib.ExitStack() as cleanup:
            nodes = []
            for number, peer_url in peer_urls.items():
                admin = f"127.0.0.1:{number}2379"
                command = [
                    "etcd",
                    f"--name=n{number}",
                    f"--data-dir={directory}/{number}",
                    f"--listen-client-urls=http://{admin}",
                    f"--advertise-client-urls=http://{admin}",
                    f"--listen-peer-urls={peer_url}",
                    f"--initial-advertise-peer-urls={peer_url}",
                    f"--initial-cluster={members}",
                    "--initial-cluster-state=new",
                ]
                process = cleanup.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))
                cleanup.callback(process.kill)
                nodes.append(Node(number, admin, process.pid))
            self.wait_for_leader(nodes)
            yield nodes

    def is_leader(self, node: Node) -> bool:
        status = node.call("POST", "/v3/maintenance/status", {})
        return status is not None and status.get("leader") == status["header"]["member_id"]

    def write(self, node: Node, timeout_s: float) -> bool:
        return node.call("POST", "/v3/kv/put", {"key": "YQ==", "value": "Yg=="}, timeout_s) is not None


class Gogate(Store):
    name = "project"
    lua_write = """
local fields = '"name":"rig","address":"127.0.0.1:9000","ttl":"600s","metadata":{"zone":"a","version":"1.2.3"},"tags":["rig","bench"]'
function write(key)
  return "/v1/services", '{"id":"' .. key .. '",' .. fields .. '}'
end
"""

    def __init__(self, launcher: str) -> None:
        self.launcher = launcher

    @contextlib.contextmanager
    def cluster(self) -> Iterator[list[Node]]:
        with subprocess.Popen([self.launcher], stdout=subprocess.PIPE) as process:
            try:
                line = process.stdout.readline() if process.stdout else b""
                if not line:
                    raise SystemExit(f"{self.launcher} exited without printing its nodes")
                yield [Node(node["id"], node["admin"], node["pid"]) for node in json.loads(line)]
            finally:
                harness.stop(process, timeout_s=20)

    def is_leader(self, node: Node) -> bool:
        status = node.call("GET", "/v1/cluster")
        return status is not None and status.get("leader") == node.id

    def write(self, node: Node, timeout_s: float) -> bool:
        instance = {"id": f"failover-{uuid.uuid4().hex}", "name": "rig", "address": "127.0.0.1:9000", "ttl": "600s"}
        return node.call("POST", "/v1/services", instance, timeout_s) is not None


def measure_writes(store: Store, nodes: Sequence[Node], connections: int, seconds: int) -> Figures:
    _, followers = store.wait_for_leader(nodes)
    with tempfile.NamedTemporaryFile(suffix=".lua") as file:
        script = harness.write(Path(file.name), store.lua_write + WRK_SCRIPT)
        cpu_before = sum(harness.cpu_seconds(node.pid) for node in nodes)
        load = harness.wrk(f"http://{followers[0].admin}", seconds, [f"-c{connections}", "-s", script], cpu=None)
        cpu_used = sum(harness.cpu_seconds(node.pid) for node in nodes) - cpu_before
    return {"rate": load.rate, "p50": load.p50_ms, "p99": load.p99_ms, "us": cpu_used / max(load.requests, 1) * 1e6, "bad": load.errors}


def measure_failover(store: Store, timeout_s: float) -> float:
    """Kills the leader of a new cluster, and returns the seconds until both followers acknowledge writes again."""
    killed_at = math.inf

    def write_until_recovered(node: Node) -> float:
        while (began := time.monotonic()) < killed_at + FAILOVER_MAX_S:
            if store.write(node, timeout_s) and began >= killed_at:
                return time.monotonic() - killed_at
        return FAILOVER_MAX_S

    with store.cluster() as nodes, ThreadPoolExecutor() as clients:
        time.sleep(1)  # Let the cluster settle after its first election.
        leader, followers = store.wait_for_leader(nodes)
        try:
            outages = clients.map(write_until_recovered, followers)
            time.sleep(0.5)
        finally:
            # Set the time after Ctrl-C too, because the clients would otherwise never stop.
            killed_at = time.monotonic()
        os.kill(leader.pid, signal.SIGKILL)
        return max(outages)


def compare_writes(stores: Sequence[Store], connection_counts: Sequence[int], rounds: int, seconds: int) -> dict[str, Figures]:
    samples: dict[tuple[int, str], list[Figures]] = {}
    for _ in range(rounds):
        for store in stores:
            with store.cluster() as nodes:
                for connections in connection_counts:
                    samples.setdefault((connections, store.name), []).append(measure_writes(store, nodes, connections, seconds))
    results = {}
    for connections in connection_counts:
        print(f"\nwrites, {connections} connections")
        print(f"{'':<10}{'writes/s':>10}{'p50 ms':>9}{'p99 ms':>9}{'CPU us/write':>14}{'errors':>8}")
        for store in stores:
            row = results[f"writes-{connections}-{store.name}"] = harness.medians(samples[connections, store.name])
            errors = sum(figures["bad"] for figures in samples[connections, store.name])
            print(f"{store.name:<10}{row['rate']:>10.0f}{row['p50']:>9.2f}{row['p99']:>9.2f}{row['us']:>14.1f}{errors:>8}")
    return results


def compare_failover(stores: Sequence[Store], rounds: int) -> dict[str, list[float]]:
    results = {}
    for client, timeout_s in CLIENT_TIMEOUTS_S.items():
        print(f"\nfail-over, {client} clients, seconds")
        for store in stores:
            outages = results[f"failover-{client}-{store.name}"] = [measure_failover(store, timeout_s) for _ in range(rounds)]
            listing = " ".join(f"{outage:.2f}" for outage in outages)
            print(f"{store.name:<10}median {statistics.median(outages):.2f}  worst {max(outages):.2f}  of {rounds}: {listing}", flush=True)
    return results


def integers(text: str) -> list[int]:
    return [int(number) for number in text.split(",")]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--start", help="executable that starts three gogate nodes")
    parser.add_argument("--rounds", type=int, default=3, help="failover always runs at least three rounds")
    parser.add_argument("--seconds", type=int, default=3, help="duration of each write load")
    parser.add_argument("--conns", type=integers, default="1,16,64,256", help="numbers of connections (default: %(default)s)")
    parser.add_argument("--no-etcd", action="store_true")
    parser.add_argument("--only", choices=["writes", "failover"])
    parser.add_argument("--json", type=Path, help="also write the figures to this file")
    options = parser.parse_args()

    stores: list[Store] = [] if options.no_etcd else [Etcd()]
    if options.start:
        stores.append(Gogate(options.start))
    results: dict[str, object] = {}
    if options.only != "failover":
        harness.require("wrk")
        results.update(compare_writes(stores, options.conns, options.rounds, options.seconds))
    if options.only != "writes":
        results.update(compare_failover(stores, max(options.rounds, 3)))
    if options.json:
        options.json.write_text(json.dumps(results, indent=1))


if __name__ == "__main__":
    main()
