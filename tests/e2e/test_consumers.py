"""Tests the headers that services receive for consumers, and that bans end open connections."""

import base64
import contextlib
import hmac
import itertools
import json
import queue
import socket

import httpx
import pytest

from .gateway import run_gateway
from .harness import TIMEOUT, free_ports
from .servers import Server, ServiceHandler

SECRET = "0123456789abcdef0123456789abcdef"
WEBSOCKET = {
    "connection": "upgrade",
    "upgrade": "websocket",
    "sec-websocket-key": "dGhlIHNhbXBsZSBub25jZQ==",
    "sec-websocket-version": "13",
}
DOWNLOAD_BYTES = 64 << 30
BANS = [{"network": "203.0.113.0/24"}, {"consumer": "acme"}, {"subject": "ann"}, {"jwt_id": "token of ann"}]


class Handler(ServiceHandler):
    """Adds paths that return the request's headers, an endless event stream, a large download, and no response at all."""

    def do_GET(self):
        if self.path.endswith("/headers"):
            self.respond(json.dumps([(name.lower(), value) for name, value in self.headers.items()]).encode())
        elif self.path == "/events":
            self.wfile.write(b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n")
            self.stall()
        elif self.path == "/download":
            self.wfile.write(f"HTTP/1.1 200 OK\r\ncontent-length: {DOWNLOAD_BYTES}\r\n\r\n".encode())
            self.close_connection = True
            with contextlib.suppress(ConnectionError):
                self.wfile.writelines(itertools.repeat(bytes(1 << 20), DOWNLOAD_BYTES >> 20))
        elif self.path == "/poll":
            self.server.polls.put(None)
            self.stall()
        else:
            super().do_GET()


class Site:
    """A gateway with the consumers `acme` and `other`, which accepts their keys and tokens."""

    def __init__(self, gateway, service, admin):
        self.port, self.service, self.admin = gateway.plain_port, service, admin
        (self.tcp_port,) = free_ports(1)
        forwarded = {"forward_metadata": {"region": "X-Region", "unset": "X-Unset"}}
        document = {
            "listeners": {
                "plain": {"address": f"127.0.0.1:{self.port}"},
                "tcp": {"address": f"127.0.0.1:{self.tcp_port}", "protocol": "tcp", "service": "app"},
            },
            "trusted_proxies": ["127.0.0.1"],
            "plans": {"free": {}},
            "services": {"app": {"endpoints": [f"127.0.0.1:{service.port}"], "timeouts": {"request": "10m", "idle": "10m"}}},
            "policies": {
                "key": {"api_key": {"consumers": True, **forwarded}},
                "token": {"jwt": {"algorithms": ["HS256"], "secret": SECRET, "require_exp": False, "consumer_claim": "org", **forwarded}},
                "either": {"any_of": ["key", "token"]},
            },
            "routes": [
                {"name": "app", "service": "app", "policies": ["either"]},
                {"name": "open", "match": {"path_prefix": "/open"}, "service": "app"},
            ],
        }
        self.call("PUT", "/v1/config", document)
        for name in ("acme", "other"):
            self.call("PUT", f"/v1/consumers/{name}", {"plan": "free", "metadata": {"region": "eu", "private": "x"}})

    def call(self, method, path, body=None):
        response = self.admin.request(method, path, json=body)
        assert response.is_success, response.text
        return response

    def get(self, path, headers):
        return self.admin.get(f"http://127.0.0.1:{self.port}{path}", headers=headers)

    @contextlib.contextmanager
    def banned(self, ban):
        identifier = self.call("POST", "/v1/bans", ban).json()["id"]
        try:
            yield
        finally:
            self.call("DELETE", f"/v1/bans/{identifier}")


@pytest.fixture(scope="module")
def site(tmp_path_factory, certificate):
    with (
        Server(Handler).running() as service,
        run_gateway(tmp_path_factory.mktemp("consumers"), certificate, service.port, {}, None) as gateway,
    ):
        service.polls = queue.SimpleQueue()
        with httpx.Client(base_url=f"http://127.0.0.1:{gateway.admin_port}", trust_env=False, timeout=TIMEOUT) as admin:
            yield Site(gateway, service, admin)


def encode(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def credentials(subject, consumer, address):
    signed = ".".join(
        encode(json.dumps(part).encode()) for part in ({"alg": "HS256"}, {"sub": subject, "org": consumer, "jti": f"token of {subject}"})
    )
    return {
        "authorization": f"Bearer {signed}.{encode(hmac.digest(SECRET.encode(), signed.encode(), 'sha256'))}",
        "x-forwarded-for": address,
    }


ANN, BOB = credentials("ann", "acme", "203.0.113.9"), credentials("bob", "other", "198.51.100.9")


def open_stream(cleanup, port, path, headers):
    """Sends an HTTP/1.1 request, and returns the connection once the service has accepted it."""
    connection = cleanup.enter_context(socket.create_connection(("127.0.0.1", port), TIMEOUT))
    lines = [f"GET {path} HTTP/1.1", "host: a", *(f"{name}: {value}" for name, value in headers.items()), "", ""]
    connection.sendall("\r\n".join(lines).encode())
    assert connection.recv(12, socket.MSG_WAITALL) in (b"HTTP/1.1 101", b"HTTP/1.1 200")
    return connection


def wait_until_closed(connection):
    with contextlib.suppress(ConnectionResetError):
        while connection.recv(4096):
            pass


def test_services_receive_identity_headers_that_clients_cannot_forge(site):
    key = {"x-api-key": site.call("POST", "/v1/consumers/acme/keys").json()["key"]}
    forged = dict.fromkeys(["x-consumer", "x-consumer-plan", "x_consumer_plan", "x-region", "x-unset"], "forged")
    expected = [["x-consumer", "acme"], ["x-consumer-plan", "free"], ["x-region", "eu"]]
    for path, credential, identity in [("/headers", key, expected), ("/headers", ANN, expected), ("/open/headers", {}, [])]:
        received = site.get(path, forged | credential).json()
        assert sorted(header for header in received if header[0] in forged | key) == identity


def test_a_token_of_an_unknown_consumer_is_refused(site):
    assert site.get("/", credentials("eve", "nobody", "192.0.2.1")).status_code == 403


@pytest.mark.parametrize("ban", BANS, ids=lambda ban: next(iter(ban)))
def test_a_ban_ends_the_streams_of_its_client_only(site, cleanup, connect, ban):
    http1 = [open_stream(cleanup, site.port, "/", ANN | WEBSOCKET), open_stream(cleanup, site.port, "/events", ANN)]
    shared = connect(site.port)
    bystander, events, poll = (
        shared.request("GET", path, list(user.items())) for path, user in [("/events", BOB), ("/events", ANN), ("/poll", ANN)]
    )
    tunnel = shared.request("CONNECT", "/", [(":protocol", "websocket"), ("sec-websocket-version", "13"), *ANN.items()], has_body=True)
    shared.read_until(lambda: bystander.status == events.status == tunnel.status == 200)
    site.service.polls.get(timeout=TIMEOUT)
    with site.banned(ban):
        assert [site.get("/", user).status_code for user in (ANN, BOB)] == [403, 200]
        for connection in http1:
            wait_until_closed(connection)
        shared.read_until(lambda: events.reset is not None and tunnel.reset is not None and poll.status == 403)
        shared.round_trip()
        assert bystander.reset is None
    assert site.get("/", ANN).status_code == 200


def test_a_ban_ends_a_download(site, cleanup):
    download = open_stream(cleanup, site.port, "/download", ANN)
    with site.banned({"subject": "ann"}):
        assert sum(map(len, iter(lambda: download.recv(1 << 16), b""))) < DOWNLOAD_BYTES


@pytest.mark.parametrize(
    ("name", "method", "path", "body"),
    [
        ("disabled", "PUT", "", {"plan": "free", "disabled": True}),
        ("deleted", "DELETE", "", None),
        ("revoked", "DELETE", "/keys/{id}", None),
        ("expired", "PATCH", "/keys/{id}", {"expires_in": "2s"}),
    ],
)
def test_withdrawing_a_consumers_access_ends_only_its_streams(site, cleanup, connect, name, method, path, body):
    site.call("PUT", f"/v1/consumers/{name}", {"plan": "free"})
    key = site.call("POST", f"/v1/consumers/{name}/keys").json()
    own = {"x-api-key": key["key"]}
    websocket, shared = open_stream(cleanup, site.port, "/", own | WEBSOCKET), connect(site.port)
    bystander, events = (shared.request("GET", "/events", list(user.items())) for user in (BOB, own))
    shared.read_until(lambda: bystander.status == events.status == 200)
    site.call(method, f"/v1/consumers/{name}{path.format(**key)}", body)
    wait_until_closed(websocket)
    shared.read_until(lambda: events.reset is not None)
    shared.round_trip()
    assert bystander.reset is None


def test_a_stream_ends_when_the_key_with_which_it_was_opened_expires(site, cleanup):
    site.call("PUT", "/v1/consumers/rotating", {"plan": "free"})
    streams = []
    for lifetime in ("4s", "5s"):
        key = site.call("POST", "/v1/consumers/rotating/keys", {"expires_in": lifetime}).json()
        streams.append(open_stream(cleanup, site.port, "/", {"x-api-key": key["key"]} | WEBSOCKET))
    for stream in streams:
        wait_until_closed(stream)


def test_a_ban_of_all_addresses_closes_tcp_streams_but_not_the_admin_api(site, cleanup):
    stream = open_stream(cleanup, site.tcp_port, "/events", {})
    with site.banned({"network": "0.0.0.0/0"}):
        wait_until_closed(stream)
        wait_until_closed(cleanup.enter_context(socket.create_connection(("127.0.0.1", site.tcp_port), TIMEOUT)))
        assert site.get("/open/headers", {}).status_code == 403
