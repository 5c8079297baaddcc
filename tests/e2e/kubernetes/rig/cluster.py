"""Starts etcd, the API server, the controller manager and kube-proxy, and the stand-ins for the rest of a cluster."""

import contextlib
import os
import re
import secrets
import signal
from collections.abc import Iterator
from pathlib import Path

from .api import Api
from .kubelet import Kubelet
from .load_balancer import assign_load_balancers
from .network import API_PORT, API_SERVICE_IP, KUBELET_PORT, NODE, NODE_IP, SERVICES, accepts, make_network
from .processes import Daemon, RigError, program, run, spawn

CONTROLLERS = (
    "deployment,replicaset,statefulset,endpointslice,endpointslicemirroring,namespace,garbagecollector,serviceaccount,serviceaccount-token"
)


class Cluster:
    """A running cluster. It needs no cleanup, because the kernel kills all processes of the PID namespace when the test exits."""

    def __init__(self, crds: str | None = None) -> None:
        make_network()
        self.directory = Path(os.environ["RIG_DIR"])
        self.kubeconfig = self.directory / "admin.kubeconfig"
        self.account_key = self.directory / "accounts.key"
        self.daemons: dict[str, Daemon] = {}
        self.api = Api(self.directory / "apiserver.crt", secrets.token_hex(16))
        self.api.write_kubeconfig(self.kubeconfig)
        os.environ |= {"KUBECONFIG": str(self.kubeconfig), "KUBECACHEDIR": str(self.directory / "cache")}
        self.start_api_server()
        if crds:
            install_crds(Path(crds))
        self.start_controller_manager()
        self.start_node()
        spawn(assign_load_balancers, self.api)

    def start(self, name: str, *options: str) -> None:
        self.daemons[name] = Daemon(self.directory, name, [program(name), *options])

    def start_api_server(self) -> None:
        (self.directory / "tokens.csv").write_text(f"{self.api.token},admin,admin,system:masters\n")
        run(program("openssl"), "genrsa", "-out", self.account_key, "2048")
        self.start(
            "etcd",
            f"--data-dir={self.directory}/etcd",
            # The API server cannot request progress from Debian's etcd, so a watch without a version would time out.
            "--experimental-watch-progress-notify-interval=1s",
            "--listen-client-urls=http://127.0.0.1:2379",
            "--advertise-client-urls=http://127.0.0.1:2379",
            "--listen-peer-urls=http://127.0.0.1:2380",
            "--unsafe-no-fsync",
        )
        self.start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            f"--cert-dir={self.directory}",
            f"--bind-address={NODE_IP}",
            f"--advertise-address={NODE_IP}",
            f"--secure-port={API_PORT}",
            f"--service-cluster-ip-range={SERVICES}",
            f"--token-auth-file={self.directory}/tokens.csv",
            "--authorization-mode=RBAC",
            "--service-account-issuer=rig",
            f"--service-account-key-file={self.account_key}",
            f"--service-account-signing-key-file={self.account_key}",
            "--kubelet-preferred-address-types=InternalIP",
        )
        self.wait_for_api_server()

    def wait_for_api_server(self) -> None:
        self.daemons["kube-apiserver"].wait_until(lambda: accepts(NODE_IP, API_PORT) and self.api.call("GET", "/readyz"))

    def start_controller_manager(self) -> None:
        self.start(
            "kube-controller-manager",
            f"--kubeconfig={self.kubeconfig}",
            f"--controllers={CONTROLLERS}",
            f"--service-account-private-key-file={self.account_key}",
            "--leader-elect=false",
            "--secure-port=0",
            "--kube-api-qps=200",
            "--kube-api-burst=400",
        )

    def start_node(self) -> None:
        status = {
            "addresses": [{"type": "InternalIP", "address": NODE_IP}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": KUBELET_PORT}},
            "conditions": [{"type": "Ready", "status": "True"}],
        }
        self.api.call("POST", "/api/v1/nodes", {"metadata": {"name": NODE}, "status": status})
        self.start(
            "kube-proxy",
            f"--kubeconfig={self.kubeconfig}",
            f"--hostname-override={NODE}",
            "--proxy-mode=nftables",
            "--healthz-bind-address=127.0.0.1:10256",
            # Zero leaves the machine's own settings as they are.
            "--conntrack-max-per-core=0",
            "--conntrack-tcp-timeout-established=0",
            "--conntrack-tcp-timeout-close-wait=0",
            "--oom-score-adj=0",
        )
        Kubelet(self.api, self.directory).start()
        self.daemons["kube-proxy"].wait_until(lambda: accepts(API_SERVICE_IP, 443))

    @contextlib.contextmanager
    def api_server_down(self) -> Iterator[None]:
        self.daemons["kube-apiserver"].stop(signal.SIGKILL)
        yield
        self.daemons["kube-apiserver"].start()
        self.wait_for_api_server()
        # The controller manager would back off for up to a minute, which would hide a slow recovery of the controller under test.
        self.daemons["kube-controller-manager"].stop(signal.SIGKILL)
        self.daemons["kube-controller-manager"].start()


def kubectl(*arguments: str) -> str:
    return run(program("kubectl"), *arguments)


def install_crds(source: Path) -> None:
    is_crd = re.compile(r"^kind: CustomResourceDefinition$", re.MULTILINE)
    files = [file for file in sorted(source.glob("*.yaml")) if is_crd.search(file.read_text())]
    if not files:
        raise RigError(f"no CustomResourceDefinition in {source}")
    kubectl("create", *(f"--filename={file}" for file in files))
    kubectl("wait", "crd", "--all", "--for=condition=Established", "--timeout=120s")
