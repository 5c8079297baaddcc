"""Installs the Helm chart, and runs a gogate node and the controller's replicas in place of the chart's Pods."""

import base64
import json
import os
import urllib.request
from pathlib import Path

from ..gateway import BINARY
from .rig.api import Api, Json
from .rig.cluster import Cluster, kubectl
from .rig.kubelet import EXTERNAL_IMAGE, report_status
from .rig.network import GATEWAY_IP, NODE
from .rig.processes import Daemon, program, run, wait_for

ROOT = Path(__file__).parents[3]
CONTROLLER_BINARY = os.environ.get("GOGATE_KUBERNETES_BIN", ROOT / "target/release/gogate-kubernetes")
NAMESPACE = "gogate-system"
CORE = f"/api/v1/namespaces/{NAMESPACE}"
APPS = f"/apis/apps/v1/namespaces/{NAMESPACE}"
ADMIN = f"{GATEWAY_IP}:7070"
FIRST_STATUS_PORT = 7080


class Installation:
    """The processes use the chart's arguments, tokens, document, labels and ServiceAccount. Only addresses and paths differ."""

    def __init__(self, cluster: Cluster, replicas: int = 1, watch_namespaces: tuple[str, ...] = ()) -> None:
        self.api = cluster.api
        self.directory = cluster.directory
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith(("GOGATE_", "KUBE"))}
        self.install_chart(watch_namespaces)
        self.node = self.start_node()
        self.controllers: dict[str, Daemon] = {}
        for _ in range(replicas):
            self.add_controller()
        service = f"{CORE}/services/gogate-ingress"
        self.ingress_address = wait_for("a load balancer", lambda: load_balancer_address(self.api.call("GET", service)))

    def install_chart(self, watch_namespaces: tuple[str, ...]) -> None:
        image = {"repository": EXTERNAL_IMAGE}
        values = {
            "replicas": 1,
            "initialNodes": 1,
            "image": image,
            "gateway": {"listeners": {"web": {"address": f"{GATEWAY_IP}:8080"}}},
            "controller": {"enabled": True, "image": image, "watchNamespaces": watch_namespaces},
        }
        kubectl("create", "namespace", NAMESPACE)
        kubectl("label", "namespace", NAMESPACE, "pod-security.kubernetes.io/enforce=restricted")
        run(
            program("helm"),
            "install",
            "gogate",
            ROOT / "deploy/helm/gogate",
            f"--namespace={NAMESPACE}",
            "--values=-",
            stdin=json.dumps(values),
        )
        for name, value in self.api.call("GET", f"{CORE}/secrets/gogate-secret")["data"].items():
            (self.directory / name).touch(0o600)
            (self.directory / name).write_bytes(base64.b64decode(value))
        (self.directory / "gateway.yaml").write_text(self.api.call("GET", f"{CORE}/configmaps/gogate-gateway")["data"]["gateway.yaml"])

    def start_node(self) -> Daemon:
        pod = wait_for("the node's Pod", lambda: self.api.call("GET", f"{CORE}/pods/gogate-0"))
        settings = {
            "GOGATE_NODE_NAME": "gogate-0",
            "GOGATE_NODE_DATA_DIR": f"{self.directory}/data",
            "GOGATE_ADMIN_LISTEN": ADMIN,
            "GOGATE_ADMIN_TOKENS_FILE": f"{self.directory}/tokens.yaml",
            "GOGATE_PEER_SECRET_FILE": f"{self.directory}/peer-secret",
            "GOGATE_GATEWAY_FILE": f"{self.directory}/gateway.yaml",
        }
        node = Daemon(self.directory, "gogate", [str(BINARY), *pod["spec"]["containers"][0]["args"]], self.environment | settings)
        node.wait_until(lambda: is_healthy(f"http://{ADMIN}/readyz"))
        self.api.call("POST", f"{CORE}/pods/gogate-0/binding", {"metadata": {"name": "gogate-0"}, "target": {"name": NODE}})
        report_status(self.api, pod, GATEWAY_IP, True)
        return node

    def add_controller(self) -> str:
        """Starts another replica, and returns its name once its readiness probe succeeds."""
        name, status_address = f"controller-{len(self.controllers)}", f"127.0.0.1:{FIRST_STATUS_PORT + len(self.controllers)}"
        pod = self.api.call("GET", f"{APPS}/deployments/gogate-controller")["spec"]["template"]["spec"]
        (container,) = pod["containers"]
        token = self.api.call("POST", f"{CORE}/serviceaccounts/{pod['serviceAccountName']}/token", {"spec": {"expirationSeconds": 86400}})
        kubeconfig = self.directory / f"{name}.kubeconfig"
        Api(self.api.ca, token["status"]["token"]).write_kubeconfig(kubeconfig, NAMESPACE)
        overrides = {
            "--admin": f"http://{ADMIN}",
            "--token-file": self.directory / "controller-token",
            "--status-listen": status_address,
            "--listen-ip": GATEWAY_IP,
        }
        arguments = [argument for argument in container["args"] if argument.partition("=")[0] not in overrides]
        arguments += [f"{option}={value}" for option, value in overrides.items()]
        environment = self.environment | {"KUBECONFIG": str(kubeconfig), "POD_NAME": name, "POD_NAMESPACE": NAMESPACE}
        self.controllers[name] = Daemon(self.directory, name, [str(CONTROLLER_BINARY), *arguments], environment)
        self.controllers[name].wait_until(lambda: is_healthy(f"http://{status_address}{container['readinessProbe']['httpGet']['path']}"))
        return name

    def lease_holder(self) -> str | None:
        leases = self.api.call("GET", f"/apis/coordination.k8s.io/v1/namespaces/{NAMESPACE}/leases")["items"]
        return leases[0]["spec"].get("holderIdentity") if leases else None

    def leader(self) -> Daemon:
        return self.controllers[wait_for("a holder of the Lease", self.lease_holder)]

    def document_version(self) -> int:
        headers = {"Authorization": f"Bearer {(self.directory / 'read-token').read_text()}"}
        with urllib.request.urlopen(urllib.request.Request(f"http://{ADMIN}/v1/config/status", headers=headers), timeout=30) as response:
            return json.load(response)["version"]

    def create_gateway(self, gateway: Json) -> str:
        """Creates a Gateway and returns its address."""
        self.api.create(gateway)
        return wait_for("the Gateway's address", lambda: self.api.get(gateway)["status"].get("addresses"))[0]["value"]


def is_healthy(url: str) -> bool:
    with urllib.request.urlopen(url, timeout=5) as response:
        return response.status == 200


def load_balancer_address(item: Json) -> str | None:
    """Returns the address in the status of a Service or an Ingress."""
    return next((entry["ip"] for entry in item["status"]["loadBalancer"].get("ingress", [])), None)
