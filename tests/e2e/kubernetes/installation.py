"""Installs the Helm chart, and runs the gogate nodes and the controller's replicas in place of the chart's Pods."""

import base64
import json
import os
import urllib.request
from functools import partial
from pathlib import Path

from ..harness import BINARY
from .rig.api import Api, Json
from .rig.cluster import Cluster, kubectl
from .rig.kubelet import EXTERNAL_IMAGE, report_status
from .rig.network import NODE
from .rig.pod_network import PodNetwork
from .rig.processes import Daemon, program, run, wait_for

ROOT = Path(__file__).parents[3]
CONTROLLER_BINARY = os.environ.get("GOGATE_KUBERNETES_BIN", ROOT / "target/release/gogate-kubernetes")
NAMESPACE = "gogate-system"
CORE = f"/api/v1/namespaces/{NAMESPACE}"
APPS = f"/apis/apps/v1/namespaces/{NAMESPACE}"
ADMIN_PORT = 7070
ADMIN = f"gogate-0.gogate-peers:{ADMIN_PORT}"
FIRST_STATUS_PORT = 7080
# The soft limit of open files with which containerd starts a container.
OPEN_FILES = 1024


class Installation:
    """The processes use the chart's arguments, tokens, document, labels and ServiceAccount. Only addresses and paths differ."""

    def __init__(
        self, cluster: Cluster, replicas: int = 1, watch_namespaces: tuple[str, ...] = (), nodes: int = 3, has_hard_file_limit: bool = False
    ) -> None:
        """`replicas` counts the controllers. With `has_hard_file_limit`, they cannot raise their limit of open files."""
        self.file_limit = f"--nofile={OPEN_FILES}:{OPEN_FILES if has_hard_file_limit else ''}"
        self.api = cluster.api
        self.directory = cluster.directory
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith(("GOGATE_", "KUBE"))}
        self.install_chart(watch_namespaces, nodes)
        self.start_nodes(nodes)
        self.controllers: dict[str, Daemon] = {}
        for _ in range(replicas):
            self.add_controller()
        service = f"{CORE}/services/gogate-ingress"
        self.ingress_address = wait_for("a load balancer", lambda: load_balancer_address(self.api.call("GET", service)))

    def install_chart(self, watch_namespaces: tuple[str, ...], nodes: int) -> None:
        image = {"repository": EXTERNAL_IMAGE}
        values = {
            "replicas": nodes,
            "initialNodes": nodes,
            "image": image,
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

    def start_nodes(self, count: int) -> None:
        network = PodNetwork(self.directory)
        pods = [wait_for("a node's Pod", partial(self.api.call, "GET", f"{CORE}/pods/gogate-{index}")) for index in range(count)]
        self.node_addresses, prefixes = zip(*(network.add_pod(f"{pod['metadata']['name']}.gogate-peers") for pod in pods), strict=True)
        self.nodes = [self.start_node(pod, prefix) for pod, prefix in zip(pods, prefixes, strict=True)]
        for pod, node, address in zip(pods, self.nodes, self.node_addresses, strict=True):
            node.wait_until(partial(is_healthy, f"http://{address}:{ADMIN_PORT}/readyz"))
            name = pod["metadata"]["name"]
            self.api.call("POST", f"{CORE}/pods/{name}/binding", {"metadata": {"name": name}, "target": {"name": NODE}})
            report_status(self.api, pod, address, True)

    def start_node(self, pod: Json, prefix: list[str]) -> Daemon:
        name, (container,) = pod["metadata"]["name"], pod["spec"]["containers"]
        settings = {"GOGATE_NODE_NAME": name}
        for variable in container["env"]:
            if "value" in variable:
                value = variable["value"].replace("$(GOGATE_NODE_NAME)", name)
                settings[variable["name"]] = value.replace("/etc/gogate", str(self.directory))
        settings["GOGATE_NODE_DATA_DIR"] = str(self.directory / name)
        return Daemon(self.directory, name, [*prefix, str(BINARY), *container["args"]], self.environment | settings)

    def add_controller(self) -> str:
        """Starts another replica, and returns its name once its readiness probe succeeds."""
        name, status_address = f"controller-{len(self.controllers)}", f"127.0.0.1:{FIRST_STATUS_PORT + len(self.controllers)}"
        pod = self.api.call("GET", f"{APPS}/deployments/gogate-controller")["spec"]["template"]["spec"]
        (container,) = pod["containers"]
        token = self.api.call("POST", f"{CORE}/serviceaccounts/{pod['serviceAccountName']}/token", {"spec": {"expirationSeconds": 86400}})
        kubeconfig = self.directory / f"{name}.kubeconfig"
        Api(self.api.ca, token["status"]["token"]).write_kubeconfig(kubeconfig, NAMESPACE)
        overrides = {"--token-file": self.directory / "controller-token", "--status-listen": status_address}
        arguments = [argument for argument in container["args"] if argument.partition("=")[0] not in overrides]
        arguments += [f"{option}={value}" for option, value in overrides.items()]
        environment = self.environment | {"KUBECONFIG": str(kubeconfig), "POD_NAME": name, "POD_NAMESPACE": NAMESPACE}
        command = [program("prlimit"), self.file_limit, str(CONTROLLER_BINARY), *arguments]
        self.controllers[name] = Daemon(self.directory, name, command, environment)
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
        return wait_for("the Gateway's address", lambda: self.api.get(gateway).get("status", {}).get("addresses"))[0]["value"]


def is_healthy(url: str) -> bool:
    with urllib.request.urlopen(url, timeout=5) as response:
        return response.status == 200


def load_balancer_address(item: Json) -> str | None:
    """Returns the address in the status of a Service or an Ingress."""
    return next((entry["ip"] for entry in item["status"]["loadBalancer"].get("ingress", [])), None)
