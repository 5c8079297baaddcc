"""Stands in for a cloud's load balancer."""

import ipaddress

from .api import Api, Json, path_of
from .network import LOAD_BALANCERS


def assign_load_balancers(api: Api) -> None:
    """Gives each Service of the type LoadBalancer an address, at which kube-proxy then serves it."""
    block = ipaddress.ip_network(LOAD_BALANCERS)
    unused = map(str, block.hosts())
    assigned: dict[str, str] = {}

    def changed(service: Json) -> None:
        uid, wanted = service["metadata"]["uid"], service["spec"].get("loadBalancerIP")
        if service["spec"]["type"] != "LoadBalancer":
            return
        if wanted and not wanted.startswith(LOAD_BALANCERS.removesuffix("0.0/16")):
            return
        assigned[uid] = wanted or assigned.get(uid) or next(unused)
        if [entry.get("ip") for entry in service["status"]["loadBalancer"].get("ingress", [])] != [assigned[uid]]:
            status = {"status": {"loadBalancer": {"ingress": [{"ip": assigned[uid]}]}}}
            api.call("PATCH", f"{path_of(service)}/status", status)

    api.follow("/api/v1/services", changed, lambda uid: None)
