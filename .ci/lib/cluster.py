"""A cluster of three nodes on empty disks, for checks and benches: each can be killed and started again.

`GOGATE_BIN` names another binary than those that `gateway.binary` finds; ports are free ones; what the nodes log goes to standard error.
"""

import json
import os
import subprocess
import sys
import time
import urllib.request

from gateway import binary, free_port

NAMES = ("n1", "n2", "n3")
START_SECONDS = 30
STOP_SECONDS = 10


def free_addresses(count: int) -> list[str]:
    return [f"127.0.0.1:{free_port()}" for _ in range(count)]


class Node:
    """One process and what it is started with."""

    def __init__(self, name, settings, listeners, open_files=None, is_idle=False):
        self.name, self.listeners, self.id = name, listeners, None
        self.admin, self.peer = settings["GOGATE_ADMIN_LISTEN"], settings["GOGATE_PEER_LISTEN"]
        self.limit = ["prlimit", f"--nofile={open_files}"] if open_files else []
        self.limit += ["chrt", "--idle", "0"] if is_idle else []
        # Settings of the caller's own must not reach the nodes.
        clean = {key: value for key, value in os.environ.items() if not key.startswith("GOGATE_")}
        self.environment = clean | settings
        self.start()

    def start(self):
        self.process = subprocess.Popen([*self.limit, binary(), "serve"], env=self.environment, stdin=subprocess.DEVNULL, stdout=sys.stderr, stderr=sys.stderr)

    def kill(self):
        self.process.kill()
        self.process.wait(STOP_SECONDS)

    def view(self):
        """What it knows of the cluster, or None while it does not answer."""
        try:
            with urllib.request.urlopen(f"http://{self.admin}/v1/cluster", timeout=1) as answer:
                return json.load(answer)
        except (OSError, ValueError):
            return None


class Cluster:
    """All three, once they answer and a leader stands. Each listener of a document is opened by each node at an address of its own.

    `front` says for the address where a node listens for the others which one they are told; `open_files` limits those of the nodes that
    it names; `more` says what else the node of a name is started with.
    """

    def __init__(self, folder, listeners=("web",), front=lambda peer: peer, open_files=None, more=lambda name: {}):
        self.folder, self.nodes = folder, []
        addresses = free_addresses((2 + len(listeners)) * len(NAMES))
        admins, peers, *by_listener = (addresses[at : at + len(NAMES)] for at in range(0, len(addresses), len(NAMES)))
        fronts = [front(peer) for peer in peers]
        for at, name in enumerate(NAMES):
            opened = {listener: of_nodes[at] for listener, of_nodes in zip(listeners, by_listener)}
            settings = {
                "GOGATE_NODE_NAME": name,
                "GOGATE_NODE_DATA_DIR": f"{folder}/{name}",
                "GOGATE_ADMIN_LISTEN": admins[at],
                "GOGATE_PEER_LISTEN": peers[at],
                "GOGATE_PEER_ADVERTISE": fronts[at],
                "GOGATE_CLUSTER_NAME": "bench",
                "GOGATE_CLUSTER_EXPECT": str(len(NAMES)),
                "GOGATE_CLUSTER_PEERS": ",".join(fronts),
                # No line for each write: etcd writes none either.
                "GOGATE_LOG_LEVEL": "warn,audit=off",
            }
            settings |= {f"GOGATE_BIND_{listener.upper()}": address for listener, address in opened.items()}
            settings |= more(name)
            self.nodes.append(Node(name, settings, opened, (open_files or {}).get(name)))

    def add_learner(self) -> Node:
        """Starts one with one worker. It gets the processor time that the voters leave: they would have machines of their own."""
        name, (admin, peer, web) = f"l{len(self.nodes)}", free_addresses(3)
        settings = {key: value for key, value in self.nodes[0].environment.items() if key.startswith(("GOGATE_CLUSTER_", "GOGATE_LOG_"))}
        settings |= {"GOGATE_NODE_NAME": name, "GOGATE_NODE_DATA_DIR": f"{self.folder}/{name}", "GOGATE_NODE_WORKERS": "1", "GOGATE_CLUSTER_ROLE": "learner"}
        settings |= {"GOGATE_ADMIN_LISTEN": admin, "GOGATE_PEER_LISTEN": peer, "GOGATE_BIND_WEB": web}
        self.nodes.append(Node(name, settings, {"web": web}, is_idle=True))
        return self.nodes[-1]

    def wait(self):
        """Returns once every node answers and all name the same leader and members."""
        deadline = time.monotonic() + START_SECONDS
        while not self.is_whole():
            ended = [node.name for node in self.nodes if node.process.poll() is not None]
            if ended or time.monotonic() > deadline:
                sys.exit(f"no cluster of three: {', '.join(ended) + ' ended' if ended else f'no leader after {START_SECONDS} s'}")
            time.sleep(0.05)

    def is_whole(self):
        views = [node.view() for node in self.nodes]
        if not all(views) or len({view["leader"] for view in views}) != 1 or views[0]["leader"] is None:
            return False
        known = [{node["name"]: node["id"] for node in view["nodes"]} for view in views]
        if not all(set(ids) == set(NAMES) for ids in known):
            return False
        for node in self.nodes:
            node.id = known[0][node.name]
        return True

    def __enter__(self):
        return self

    def __exit__(self, *_):
        # Nothing is worth draining here, and a killed node must not be waited for.
        for node in self.nodes:
            node.process.kill()
        for node in self.nodes:
            node.process.wait(STOP_SECONDS)
