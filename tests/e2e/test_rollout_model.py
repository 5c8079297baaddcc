"""Runs seeded sequences of releases, edits, rollbacks and failures on three nodes, and compares them with a model.

A broken release is never promoted by the cluster, a good release is promoted, and requests succeed while a good release runs.
`ROLLOUT_SEEDS=40` tries more sequences.
"""

import contextlib
import dataclasses
import http.client
import http.server
import itertools
import os
import random
import select
import threading

import pytest

from .harness import AdminError, Node, eventually, run_cluster

STEPS = 7
# A client leaves this long after the service has begun to hang, so that a slow machine cannot make a good release look broken.
PATIENCE_S = 0.2
REQUEST_NUMBERS = itertools.count()
HUNG_PATHS = set()


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        release = self.server
        is_affected = self.path.startswith("/page") and next(release.requests) % 3 == 0
        if is_affected and release.quality == "hanging":
            HUNG_PATHS.add(self.path)
            self.rfile.read()
            return
        is_known = self.path.startswith("/page") or self.path == release.health_path
        self.send_response(500 if is_affected and release.quality == "failing" else 200 if is_known else 404)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_):
        pass


class Release(http.server.ThreadingHTTPServer):
    """One instance of a release. Each release has another path for its health check."""

    def __init__(self, number, quality):
        super().__init__(("127.0.0.1", 0), Handler)
        self.name, self.quality, self.health_path, self.requests = f"r{number}", quality, f"/health{number}", itertools.count()
        self.address, self.is_running = f"127.0.0.1:{self.server_port}", True
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def stop(self):
        self.is_running = False
        self.shutdown()
        self.server_close()


def visit(node):
    """Returns whether a request succeeds."""
    path = f"/page{next(REQUEST_NUMBERS)}"
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", node.web_port)) as client:
        client.request("GET", path)
        while not select.select([client.sock], [], [], PATIENCE_S)[0]:
            if path in HUNG_PATHS:
                return False
        return client.getresponse().status == http.HTTPStatus.OK


@dataclasses.dataclass
class Pipeline:
    nodes: list
    rng: random.Random
    # Releases are either registered instances with a label, or fixed addresses.
    uses_labels: bool
    has_health_checks: bool
    releases: list = dataclasses.field(default_factory=list)
    # The document's version with its release, for each release that was deployed.
    history: list = dataclasses.field(default_factory=list)
    # The release in the pipeline's file, and the newest good release that has been promoted.
    deployed: Release | None = None
    serving: Release | None = None
    interval_ms: int = 1000

    def call(self, method, path, body=None):
        return self.nodes[0].call(method, f"{path}{'&' if '?' in path else '?'}timeout=60s", body)

    def start(self, quality):
        self.releases.append(release := Release(len(self.releases), quality))
        if self.uses_labels:
            self.call(
                "POST",
                "/v1/services",
                {"id": release.name, "name": "shop", "address": release.address, "tags": [release.name], "ttl": "0s"},
            )
        return release

    def apply(self):
        first, release = self.releases[0], self.deployed
        settings = {"health_check": {"path": release.health_path, "interval": "200ms", "timeout": "30s"}} if self.has_health_checks else {}
        if self.uses_labels:
            services, sides = {"shop": settings}, [{"service": "shop", "subset": {"tag": own.name}} for own in (first, release)]
        else:
            services = {"first": {"endpoints": [first.address]}, "next": {"endpoints": [release.address], **settings}}
            sides = [{"service": "first"}, {"service": "next"}]
        canary = {**sides[1], "steps": [50], "interval": f"{self.interval_ms}ms", "max_latency_increase": "1m"}
        return self.put({"services": services, "routes": [{"name": "shop", **sides[0], "canary": canary}]})

    def put(self, document):
        return self.call("PUT", "/v1/config", {"listeners": {"web": {"address": "127.0.0.1:0"}}, **document})["version"]

    def canary(self):
        return self.call("GET", "/v1/canaries?wait_for_nodes")[0]

    def settle(self):
        """Sends requests until the canary is decided, and returns its state."""

        def decided():
            for node in self.nodes * 10:
                visit(node)
            return (state := self.canary()["state"]) != "running" and state

        return eventually("the canary is decided", decided)

    def check_requests(self):
        # Without a health check, only a failed request shows that an instance has stopped.
        for node in self.nodes:
            eventually(f"requests to {node.name} succeed", lambda node=node: all(visit(node) for _ in range(20)), 20)
        assert all(visit(node) for node in self.nodes * 10)

    def deploy(self, quality):
        self.deployed = self.start(quality)
        self.history.append((self.apply(), self.deployed))

    def release_good(self):
        self.deploy("good")
        assert self.settle() == "promoted"
        self.serving = self.deployed

    def release_broken(self):
        self.deploy(self.rng.choice(["failing", "hanging"]))
        assert self.settle() == "failed"

    def promote_by_hand(self):
        self.deploy("good")
        eventually("the canary is promoted", lambda: self.try_call("POST", "/v1/canaries/shop/promote"))
        self.serving = self.deployed

    def try_call(self, method, path):
        with contextlib.suppress(AdminError):
            return self.call(method, path)

    def apply_again(self):
        self.apply()
        assert self.settle() == ("promoted" if self.deployed.quality == "good" else "failed")

    def edit_interval(self):
        self.interval_ms += 1
        self.apply_again()

    def show_maintenance_page(self):
        self.put({"routes": [{"name": "shop", "respond": {"status": 503}}]})
        assert not visit(self.nodes[0])
        self.apply_again()

    def roll_back_and_forth(self):
        earlier = [version for version, release in self.history if release is not self.deployed]
        if earlier:
            self.call("POST", "/v1/config/rollback", {"version": earlier[-1]})
            self.check_requests()
            self.apply_again()

    def stop_old_releases(self):
        for release in self.releases:
            if release.is_running and release not in (self.serving, self.deployed):
                if self.uses_labels:
                    self.call("DELETE", f"/v1/services/{release.name}")
                release.stop()

    def restart_leader(self):
        name, *_ = eventually(
            "a node leads", lambda: [own["name"] for own in self.call("GET", "/v1/cluster")["nodes"] if own["state"] == "leader"]
        )
        [leader] = [node for node in self.nodes if node.name == name]
        leader.kill()
        leader.start()
        leader.wait_until_ready()


ACTIONS = [
    Pipeline.release_good,
    Pipeline.release_broken,
    Pipeline.release_broken,
    Pipeline.promote_by_hand,
    Pipeline.edit_interval,
    Pipeline.show_maintenance_page,
    Pipeline.roll_back_and_forth,
    Pipeline.restart_leader,
]


@pytest.mark.parametrize("seed", range(int(os.environ.get("ROLLOUT_SEEDS", "4"))))
def test_only_good_releases_are_promoted_and_requests_succeed(seed, cleanup, tmp_path):
    nodes = [Node(tmp_path, name=name, is_quiet=True) for name in ("n1", "n2", "n3")]
    cleanup.enter_context(run_cluster(nodes))
    pipeline = Pipeline(nodes, random.Random(seed), uses_labels=bool(seed & 1), has_health_checks=bool(seed & 2))
    cleanup.callback(lambda: [release.stop() for release in pipeline.releases])
    pipeline.serving = pipeline.start("good")
    for action in [Pipeline.promote_by_hand, *pipeline.rng.choices(ACTIONS, k=STEPS)]:
        stops_old_releases = pipeline.rng.choice([True, True, False])
        print(action.__name__, "and stop old releases" * stops_old_releases)
        action(pipeline)
        if stops_old_releases:
            pipeline.stop_old_releases()
        pipeline.check_requests()
