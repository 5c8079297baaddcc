"""The addresses of the cluster. Ports can be fixed, because each run has its own network namespace."""

import socket

from .processes import RigError, program, run

NODE = "rig"
NODE_IP = "10.243.0.1"
PODS = "10.244.0.0/16"
LOAD_BALANCERS = "10.245.0.0/16"
UNMANAGED_ENDPOINTS = "10.246.0.0/16"
GATEWAY_PODS = "10.248.0.0/24"
SERVICES = "10.96.0.0/16"
API_SERVICE_IP = "10.96.0.1"
API_PORT = 6443
KUBELET_PORT = 10250


def accepts(address: str, port: int) -> bool:
    with socket.socket() as probe:
        probe.settimeout(1)
        return probe.connect_ex((address, port)) == 0


def make_network() -> None:
    if run(program("ip"), "link", "show", "up"):
        raise RigError("this is not a new network namespace; use tests/e2e/kubernetes/run")
    ip = program("ip")
    run(ip, "link", "set", "lo", "up")
    run(ip, "address", "add", f"{NODE_IP}/32", "dev", "lo")
    for block in (PODS, LOAD_BALANCERS, UNMANAGED_ENDPOINTS, SERVICES):
        run(ip, "route", "add", "local", block, "dev", "lo", "src", NODE_IP)
