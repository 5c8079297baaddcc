"""The Gateway API with one gogate node. $GATEWAY_API_CRDS must name the experimental channel, or be unset for CRDs without schemas."""

import ipaddress
import os
import socket
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest

from .crds import write_schemaless_crds
from .installation import Installation
from .manifests import ECHO_PORT, NAMESPACE, endpoint_slice, gateway, http_route, manifest, pod, service
from .rig.cluster import Cluster
from .rig.network import UNMANAGED_ENDPOINTS
from .rig.processes import wait_for
from .traffic import TIMEOUT, Site

# The address of a server that the test itself runs, from the rig's network for such endpoints.
AUTHORIZER_ADDRESS = str(next(ipaddress.ip_network(UNMANAGED_ENDPOINTS).hosts()))
DNS_PORT = 53


@pytest.fixture(scope="module")
def gogate():
    crds = os.environ.get("GATEWAY_API_CRDS") or write_schemaless_crds(Path(os.environ["RIG_DIR"]) / "crds")
    gogate = Installation(Cluster(crds), nodes=1)
    wait_for("the default ServiceAccount", lambda: gogate.api.call("GET", f"/api/v1/namespaces/{NAMESPACE}/serviceaccounts/default"))
    gogate.api.create(pod("shop", "shop"), service("shop"))
    return gogate


@pytest.fixture(scope="module")
def address(gogate):
    edge = gateway()
    edge["spec"]["listeners"] += [
        {"name": "tcp", "protocol": "TCP", "port": 8000},
        {"name": "dns", "protocol": "UDP", "port": DNS_PORT},
    ]
    return gogate.create_gateway(edge)


def stream_route(kind, backend, port):
    spec = {"parentRefs": [{"name": "web"}], "rules": [{"backendRefs": [{"name": backend, "port": port}]}]}
    return manifest("gateway.networking.k8s.io/v1", kind, backend, spec=spec)


def authorized_route(name, external_auth):
    route = http_route(name, f"{name}.test", "shop")
    route["spec"]["rules"][0]["filters"] = [{"type": "ExternalAuth", "externalAuth": external_auth}]
    return route


def test_an_http_route_is_served_and_reports_its_conditions(gogate, address):
    gogate.api.create(route := http_route("shop", "shop.test", "shop"))
    Site(address, "shop.test").wait_for_status(200)
    (parent,) = wait_for("the status", lambda: gogate.api.get(route).get("status", {}).get("parents"))
    assert {condition["type"]: condition["status"] for condition in parent["conditions"]} == dict.fromkeys(
        ["Accepted", "ResolvedRefs", "Programmed"], "True"
    )
    assert Site(address, "unknown.test").get().status == 404


def test_a_tcp_route_relays_connections(gogate, address):
    gogate.api.create(stream_route("TCPRoute", "shop", 80))

    def response():
        with socket.create_connection((address, 8000), TIMEOUT) as connection:
            connection.sendall(b"GET / HTTP/1.1\r\nHost: any\r\n\r\n")
            return connection.recv(4096)

    assert wait_for("a response", response).startswith(b"HTTP/1.1 200")


def test_the_sessions_of_a_udp_route_for_dns_end_with_their_response(gogate, address):
    server = pod("dns", "dns")
    server["spec"]["containers"][0]["image"] = "coredns"
    gogate.api.create(server, service("dns", ports=[{"port": DNS_PORT, "protocol": "UDP"}]), stream_route("UDPRoute", "dns", DNS_PORT))

    def is_answered(timeout):
        with socket.socket(type=socket.SOCK_DGRAM) as client:
            client.settimeout(timeout)
            client.sendto(b"id\0\0question", (address, DNS_PORT))
            return client.recv(512) == b"id\x84\0question"

    wait_for("the first answer", lambda: is_answered(0.5))
    queries = 500
    assert all(is_answered(TIMEOUT) for _ in range(queries))
    files = Path(f"/proc/{gogate.nodes[0].process.pid}/fd")
    wait_for("the end of the sessions", lambda: len(list(files.iterdir())) < queries / 2, 10)


@pytest.mark.parametrize("status", [200, 401])
def test_an_http_service_decides_on_each_request(gogate, address, status):
    settings = {"path": f"/status/{status}", "allowedResponseHeaders": ["X-User"]}
    route = authorized_route(f"http-{status}", {"protocol": "HTTP", "backendRef": {"name": "shop", "port": 80}, "http": settings})
    route["metadata"]["annotations"] = {"gogate.dev/forward-auth": "true"}
    gogate.api.create(route)
    Site(address, f"http-{status}.test").wait_for_status(status)


def test_a_grpc_service_decides_on_each_request_and_its_absence_denies_all(gogate, address):
    # A CheckResponse with the status OK, and one with PERMISSION_DENIED.
    allowed, denied = b"\x0a\x00", b"\x0a\x02\x08\x07"
    check = grpc.unary_unary_rpc_method_handler(lambda request, _: allowed if b"/public" in request else denied)
    handler = grpc.method_handlers_generic_handler("envoy.service.auth.v3.Authorization", {"Check": check})
    server = grpc.server(ThreadPoolExecutor(2), [handler])
    server.add_insecure_port(f"{AUTHORIZER_ADDRESS}:{ECHO_PORT}")
    server.start()
    gogate.api.create(
        service("authorizer", clusterIP="None", selector=None),
        endpoint_slice("authorizer", [AUTHORIZER_ADDRESS]),
        authorized_route("grpc", {"protocol": "GRPC", "backendRef": {"name": "authorizer", "port": 80}, "grpc": {}}),
    )
    site = Site(address, "grpc.test")
    site.wait_for_status(200, "/public")
    assert site.get("/private").status == 403
    server.stop(None).wait()
    assert site.get("/public").status >= 403
