"""Stands in for the scheduler and the kubelet."""

import base64
import contextlib
import http.client
import http.server
import ipaddress
import json
import ssl
import subprocess
import sys
import threading
import time
import urllib.parse
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path

from .api import Api, Json, path_of
from .network import KUBELET_PORT, NODE, NODE_IP, PODS
from .processes import log, spawn

# The kubelet ignores Pods with this image, because the test runs their processes itself.
EXTERNAL_IMAGE = "external"


@dataclass
class Pod:
    """The newest copy of a Pod object, shared by the watch and the thread that runs the Pod."""

    item: Json
    address: str
    is_removed: bool = False
    changed: threading.Event = field(default_factory=threading.Event)

    def is_ending(self) -> bool:
        return self.is_removed or "deletionTimestamp" in self.item["metadata"]

    def wait(self, seconds: float) -> None:
        self.changed.wait(seconds)
        self.changed.clear()


class Kubelet:
    """Runs one echo process for each Pod, whatever its image, and reports its status."""

    def __init__(self, api: Api, directory: Path) -> None:
        self.api = api
        self.directory = directory
        self.pods: dict[str, Pod] = {}
        self.unused = map(str, ipaddress.ip_network(PODS).hosts())

    def start(self) -> None:
        (self.directory / "pods").mkdir()
        spawn(self.api.follow, "/api/v1/pods", self.changed, self.removed)
        spawn(self.serve_logs)

    def changed(self, item: Json) -> None:
        uid = item["metadata"]["uid"]
        if uid in self.pods:
            self.pods[uid].item = item
            self.pods[uid].changed.set()
        elif item["spec"]["containers"][0]["image"].partition(":")[0] != EXTERNAL_IMAGE:
            self.pods[uid] = Pod(item, next(self.unused))
            spawn(self.run_pod, self.pods[uid])

    def removed(self, uid: str) -> None:
        if pod := self.pods.pop(uid, None):
            pod.is_removed = True
            pod.changed.set()

    def run_pod(self, pod: Pod) -> None:
        path = path_of(pod.item)
        process: subprocess.Popen[bytes] | None = None
        reported: bool | None = None
        while not pod.is_ending():
            # Retry if a mounted Secret does not exist yet or the API server is unavailable.
            with contextlib.suppress(OSError):
                if not pod.item["spec"].get("nodeName"):
                    binding = {"metadata": {"name": pod.item["metadata"]["name"]}, "target": {"name": NODE}}
                    self.api.call("POST", f"{path}/binding", binding)
                if process is None or process.poll() is not None:
                    process = self.start_echo(pod)
                is_ready = pod.item["metadata"].get("annotations", {}).get("rig/ready") != "false"
                if is_ready != reported:
                    report_status(self.api, pod.item, pod.address, is_ready)
                    reported = is_ready
            pod.wait(1)
        if process is not None:
            stop_echo(pod, process)
        while not pod.is_removed:
            options = {"gracePeriodSeconds": 0, "preconditions": {"uid": pod.item["metadata"]["uid"]}}
            with contextlib.suppress(OSError):
                self.api.call("DELETE", path, options)
            pod.wait(1)

    def start_echo(self, pod: Pod) -> subprocess.Popen[bytes]:
        metadata, container = pod.item["metadata"], pod.item["spec"]["containers"][0]
        root = self.directory / "pods" / f"{metadata['namespace']}_{metadata['name']}"
        root.mkdir(exist_ok=True)
        self.write_volumes(pod.item, root)
        settings = {"POD_NAME": metadata["name"], "NAMESPACE": metadata["namespace"]}
        settings |= {entry["name"]: entry["value"] for entry in container.get("env", []) if "value" in entry}
        settings |= {"POD_IP": pod.address, "ROOT": str(root), "IMAGE": container["image"]}
        with (root / "log").open("ab") as output:
            command = [sys.executable, "-m", f"{__package__}.echo", json.dumps(settings)]
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=output)
        assert process.stdout is not None
        with process.stdout:
            if not process.stdout.readline():
                log(f"Pod {metadata['name']} ended with status {process.wait()}; see {root}/log")
                raise ChildProcessError
        return process

    def write_volumes(self, item: Json, root: Path) -> None:
        volumes = {volume["name"]: volume for volume in item["spec"].get("volumes", [])}
        namespace = f"/api/v1/namespaces/{item['metadata']['namespace']}"
        for mount in item["spec"]["containers"][0].get("volumeMounts", []):
            volume = volumes[mount["name"]]
            if source := volume.get("secret"):
                data = self.api.call("GET", f"{namespace}/secrets/{source['secretName']}").get("data", {})
                files = {key: base64.b64decode(value) for key, value in data.items()}
            elif source := volume.get("configMap"):
                data = self.api.call("GET", f"{namespace}/configmaps/{source['name']}").get("data", {})
                files = {key: value.encode() for key, value in data.items()}
            else:
                continue
            for entry in source.get("items") or [{"key": key, "path": key} for key in files]:
                file = root / mount["mountPath"].lstrip("/") / entry["path"]
                file.parent.mkdir(parents=True, exist_ok=True)
                file.write_bytes(files[entry["key"]])

    def serve_logs(self) -> None:
        """Answers `kubectl logs`. The conformance tests of mirroring read the Pods' logs."""
        pods = self.directory / "pods"

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                url = urllib.parse.urlsplit(self.path)
                file = pods / "_".join(url.path.split("/")[2:4]) / "log"
                if not url.path.startswith("/containerLogs/") or not file.exists():
                    self.send_error(404)
                    return
                since = dict(urllib.parse.parse_qsl(url.query)).get("sinceTime", "")
                self.send_response(200)
                self.end_headers()
                self.wfile.write("".join(line for line in file.read_text().splitlines(True) if line >= since).encode())

            def log_message(self, format: str, *args: object) -> None:
                pass

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.directory / "apiserver.crt", self.directory / "apiserver.key")
        server = http.server.ThreadingHTTPServer((NODE_IP, KUBELET_PORT), Handler)
        server.socket = context.wrap_socket(server.socket, server_side=True)
        server.serve_forever()


def now() -> str:
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def report_status(api: Api, item: Json, address: str, is_ready: bool) -> None:
    conditions = [{"type": kind, "status": str(is_ready), "lastTransitionTime": now()} for kind in ("Ready", "ContainersReady")]
    containers = [
        {"name": container["name"], "image": container["image"], "ready": is_ready, "state": {"running": {}}}
        for container in item["spec"]["containers"]
    ]
    status: Json = {"phase": "Running", "hostIP": NODE_IP, "podIP": address, "podIPs": [{"ip": address}]}
    status |= {"conditions": conditions, "containerStatuses": containers}
    api.call("PATCH", f"{path_of(item)}/status", {"status": status})


def stop_echo(pod: Pod, process: subprocess.Popen[bytes]) -> None:
    """Waits for `preStop.sleep`, sends SIGTERM, and kills the process when its grace period is over."""
    lifecycle = pod.item["spec"]["containers"][0].get("lifecycle", {})
    grace = pod.item["metadata"].get("deletionGracePeriodSeconds", 0)
    pause = min(grace, lifecycle.get("preStop", {}).get("sleep", {}).get("seconds", 0))
    time.sleep(pause)
    process.terminate()
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(grace - pause)
    process.kill()
    process.wait()
