"""HTTP/3 with aioquic and Chromium."""

import base64
import contextlib
import hashlib
import ssl
import subprocess

import httpx
import pytest

from .gateway import TIMEOUT, run_gateway
from .http3_client import Http3Client
from .servers import Service

NO_ERROR = 0x100


@pytest.fixture
def start(cleanup, tmp_path_factory, certificate):
    """A function that starts a gateway with four workers. A second gateway can share the first one's port."""
    service = cleanup.enter_context(Service().running())

    def start(**listener):
        node = {"node": {"workers": 4}, "drain": {"wait": "0s"}}
        directory = tmp_path_factory.mktemp("node")
        return cleanup.enter_context(run_gateway(directory, certificate, service.port, {}, None, {"http3": True, **listener}, node))

    return start


@pytest.fixture
def connect(cleanup, certificate):
    return lambda gateway: cleanup.enter_context(contextlib.closing(Http3Client(gateway.tls_port, certificate)))


def test_alt_svc_names_the_port_that_the_client_used(start, certificate):
    url = f"https://127.0.0.1:{start().tls_port}/"
    with httpx.Client(verify=ssl.create_default_context(cafile=certificate), trust_env=False) as client:
        for host, port in [("site", 443), ("site:8443", 8443), ("[::1]", 443)]:
            assert client.get(url, headers={"host": host}).headers["alt-svc"] == f'h3=":{port}"'


def test_large_bodies_arrive_whole_beside_a_stalled_upload(start, connect):
    # A limit on connections makes the client prove its address first.
    client = connect(start(connections=10))
    client.http.send_data(client.begin("POST", "/busy", [("content-length", 1 << 30)]), bytes(3 << 20), end_stream=False)
    assert client.finish(client.begin("POST", "/", [("content-length", 1_500_000)]), bytes(1_500_000)).body == b"1500000"
    assert len(client.get("/1500000").body) == 1_500_000


def test_a_bad_request_fails_without_harming_the_connection(start, connect):
    client = connect(start())
    for headers, body, status in [
        ([("content-length", 5)], b"abc", 400),
        ([("content-length", 2)], b"abc", 400),
        ([("connection", "close")], b"", 400),
        ([(f"x-{number}", "a" * 3000) for number in range(30)], b"", 431),
    ]:
        assert client.finish(client.begin("POST", "/", headers), body).statuses == [status]
    assert client.get("/").statuses == [200]


def test_a_response_that_the_service_cuts_off_is_reset(start, connect):
    response = connect(start()).get("/cut")
    assert response.is_reset and not response.is_complete


def test_a_connection_survives_changes_of_the_clients_address(start, connect):
    client = connect(start())
    for number in range(2, 12):
        assert len(client.get("/20000").body) == 20000
        client.move(f"127.0.0.{number}")


def test_requests_finish_while_another_process_takes_the_port(start, connect):
    old = start()
    clients = [connect(old) for _ in range(8)]
    uploads = [client.begin("POST", "/", [("content-length", 3)]) for client in clients]
    start(address=f"127.0.0.1:{old.tls_port}")
    assert [client.get("/").statuses for client in clients] == [[200]] * 8
    idle = clients.pop()
    idle.finish(uploads.pop(), b"abc")
    old.process.terminate()
    idle.run_until(lambda: idle.close_code == NO_ERROR)
    assert [connect(old).get("/").statuses for _ in range(8)] == [[200]] * 8
    assert [client.finish(upload, b"abc").body for client, upload in zip(clients, uploads, strict=True)] == [b"3"] * 7


def test_chromium_loads_a_page_over_http3(start, certificate, tmp_path):
    origin = f"127.0.0.1:{start().tls_port}"
    key = subprocess.check_output(["openssl", "pkey", "-in", certificate.with_suffix(".key"), "-pubout", "-outform", "der"])
    command = [
        *["chromium", "--headless", "--no-sandbox", "--no-proxy-server", "--disable-background-networking", "--dump-dom"],
        "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
        f"--user-data-dir={tmp_path}",
        f"--ignore-certificate-errors-spki-list={base64.b64encode(hashlib.sha256(key).digest()).decode()}",
        f"--origin-to-force-quic-on={origin}",
        f"https://{origin}/protocol",
    ]
    assert "<body>h3" in subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=True).stdout
