"""HTTP/3 with aioquic and Chromium."""

import base64
import contextlib
import hashlib
import socket
import ssl
import subprocess

import httpx
import pytest
from aioquic.quic.configuration import QuicConfiguration

from .gateway import run_gateway
from .harness import BINARY, TIMEOUT
from .http3_client import Http3Client
from .servers import Service

NO_ERROR = 0x100
CLOSED_CRITICAL_STREAM = 0x104
REQUEST_CANCELLED = 0x10C
SERVER_CONTROL_STREAM = 3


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


def test_alt_svc_replaces_the_services_header_and_obeys_policies(start, certificate):
    gateway = start()
    url = f"https://127.0.0.1:{gateway.tls_port}/alt-svc"
    with httpx.Client(verify=ssl.create_default_context(cafile=certificate), trust_env=False, timeout=TIMEOUT) as client:
        assert client.get(url).headers["alt-svc"] == f'h3=":{gateway.tls_port}"'
        for change, expected in [({"set": {"Alt-Svc": "clear"}}, ["clear"]), ({"remove": ["Alt-Svc"]}, [])]:
            listener = {"address": f"127.0.0.1:{gateway.tls_port}", "tls": {"certificates": ["site"]}, "http3": True}
            document = {
                "certificates": {"site": {"cert_file": str(certificate), "key_file": str(certificate.with_suffix(".key"))}},
                "listeners": {"tls": listener},
                "policies": {"tcp-only": {"response_headers": change}},
                "routes": [{"name": "app", "respond": {"body": "hello"}, "policies": ["tcp-only"]}],
            }
            client.put(f"http://127.0.0.1:{gateway.admin_port}/v1/config", json=document).raise_for_status()
            assert client.get(url).headers.get_list("alt-svc") == expected


def test_the_server_name_selects_client_authentication(start, certificate):
    gateway = start(server_names={"site": {"client_auth": "required", "client_ca_file": str(certificate)}})
    loaded = QuicConfiguration()
    loaded.load_cert_chain(certificate, certificate.with_suffix(".key"))
    identity = {"certificate": loaded.certificate, "private_key": loaded.private_key}

    def statuses(**options):
        # The long list of protocols spreads the ClientHello over several packets.
        options |= {"verify_mode": ssl.CERT_NONE, "alpn_protocols": ["h3", *["x" * 200] * 8]}
        with contextlib.closing(Http3Client(gateway.tls_port, certificate, **options)) as client:
            return client.get("/1").statuses

    assert statuses(server_name="site", **identity) == [200]
    assert statuses(server_name="other") == statuses() == [421]
    with pytest.raises(AssertionError, match="close code"):
        statuses(server_name="site")


def test_large_bodies_arrive_whole_beside_a_stalled_upload(start, connect):
    # A limit on connections makes the client prove its address first.
    client = connect(start(connections=10))
    client.http.send_data(client.begin("POST", "/busy", [("content-length", 1 << 30)]), bytes(3 << 20), end_stream=False)
    assert client.finish(client.begin("POST", "/", [("content-length", 1_500_000)]), bytes(1_500_000)).body == b"1500000"
    assert len(client.get("/1500000").body) == 1_500_000


def test_an_upload_finishes_although_twenty_others_have_filled_their_windows(cleanup, tmp_path, certificate, connect):
    service = cleanup.enter_context(Service().running())
    client = connect(cleanup.enter_context(run_gateway(tmp_path, certificate, service.port, {}, 64 << 20, {"http3": True})))
    stalled = [client.begin("POST", "/busy", [("content-length", 1 << 30)]) for _ in range(20)]
    for stream in stalled:
        client.http.send_data(stream, bytes(8 << 20), end_stream=False)
    senders = [client.quic._streams[stream] for stream in stalled]
    client.run_until(lambda: all(sender.sender.highest_offset == sender.max_stream_data_remote for sender in senders))
    assert client.finish(client.begin("POST", "/", [("content-length", 1_500_000)]), bytes(1_500_000)).body == b"1500000"


def test_concurrent_downloads_finish_although_some_are_cancelled(start, connect):
    client = connect(start())
    streams = [client.begin("GET", "/300000") for _ in range(16)]
    for stream in streams:
        client.http.send_data(stream, b"", end_stream=True)
    client.run_until(lambda: any(client.responses[stream].body for stream in streams))
    for stream in streams[::2]:
        client.quic.stop_stream(stream, REQUEST_CANCELLED)
    client.run_until(lambda: all(client.responses[stream].is_complete for stream in streams[1::2]))
    assert [len(client.responses[stream].body) for stream in streams[1::2]] == [300_000] * 8


def test_downloads_finish_beside_one_whose_stream_window_is_full(start, certificate, monkeypatch):
    with contextlib.closing(Http3Client(start().tls_port, certificate, max_stream_data=50_000)) as client:
        stalled, *others = [client.begin("GET", "/300000") for _ in range(8)]
        raise_window = client.quic._write_stream_limits

        def raise_other_windows(builder, space, stream):
            if stream.stream_id != stalled:
                raise_window(builder, space, stream)

        monkeypatch.setattr(client.quic, "_write_stream_limits", raise_other_windows)
        for stream in (stalled, *others):
            client.http.send_data(stream, b"", end_stream=True)
        client.run_until(lambda: all(client.responses[stream].is_complete for stream in others))
        assert not client.responses[stalled].is_complete
        monkeypatch.undo()
        # aioquic raises only the windows of streams in this queue.
        client.quic._streams_queue[stalled] = client.quic._streams[stalled]
        client.run_until(lambda: client.responses[stalled].is_complete)
        assert {len(response.body) for response in client.responses.values()} == {300_000}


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
    assert response.is_reset
    assert not response.is_complete


def test_a_connection_survives_changes_of_the_clients_address(start, connect):
    client = connect(start())
    for number in range(2, 12):
        assert len(client.get("/20000").body) == 20000
        client.move(f"127.0.0.{number}")


def test_a_download_survives_nat_rebinding(start, connect):
    client = connect(start())
    stream = client.begin("GET", "/1000000")
    client.http.send_data(stream, b"", end_stream=True)
    response = client.responses[stream]
    client.run_until(lambda: len(response.body) > 100_000)
    client.move("127.0.0.1")
    # The gateway learns the new port only from a packet of the client.
    client.quic.send_ping(1)
    client.run_until(lambda: response.is_complete)
    assert len(response.body) == 1_000_000


def test_stopping_the_control_stream_closes_the_connection(start, connect):
    client = connect(start())
    client.get("/")
    client.quic.stop_stream(SERVER_CONTROL_STREAM, NO_ERROR)
    client.run_until(lambda: client.close_code == CLOSED_CRITICAL_STREAM)


def test_a_ban_ends_an_upload_that_received_100_continue(start, connect):
    gateway = start()
    client = connect(gateway)
    upload = client.responses[client.begin("POST", "/busy", [("content-length", 3), ("expect", "100-continue")])]
    client.run_until(lambda: upload.statuses == [100])
    url = f"http://127.0.0.1:{gateway.admin_port}/v1/bans"
    httpx.post(url, json={"network": "127.0.0.1"}, trust_env=False, timeout=TIMEOUT).raise_for_status()
    client.run_until(lambda: upload.is_reset or upload.statuses == [100, 403])
    assert client.get("/").statuses == [403]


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


def test_a_document_is_refused_if_another_program_has_the_udp_port(start):
    gateway = start(http3=False)
    url, patch = f"http://127.0.0.1:{gateway.admin_port}/v1/config", {"listeners": {"tls": {"http3": True}}}
    with socket.socket(type=socket.SOCK_DGRAM) as other:
        other.bind(("127.0.0.1", gateway.tls_port))
        refusal = httpx.patch(url, json=patch, trust_env=False, timeout=TIMEOUT)
    assert refusal.status_code == 409
    assert "UDP, for `http3`: the port is in use" in refusal.text
    assert httpx.patch(url, json=patch, trust_env=False, timeout=TIMEOUT).is_success


def import_document(source_format, text):
    return subprocess.check_output([BINARY, "import", source_format, "-"], input=text, text=True, timeout=TIMEOUT)


@pytest.mark.parametrize(("directive", "has_http3"), [("", True), ("http3 off;", False)])
def test_import_follows_the_http3_directive_of_nginx(directive, has_http3):
    server = f"server {{ listen 443 ssl; listen 443 quic; {directive} ssl_certificate /a; ssl_certificate_key /b; return 204; }}"
    assert ("http3: true" in import_document("nginx", server)) == has_http3


@pytest.mark.parametrize("port", [443, 8443])
def test_import_keeps_http3_of_a_traefik_entry_point(port):
    configuration = """
        entryPoints: { secure: { address: ":PORT", http3: {} } }
        tls: { certificates: [{ certFile: /a, keyFile: /b }] }
        http:
          routers: { app: { rule: "Host(`app.test`)", service: app, tls: {} } }
          services: { app: { loadBalancer: { servers: [{ url: "http://127.0.0.1:9" }] } } }
    """
    assert "http3: true" in import_document("traefik", configuration.replace("PORT", str(port)))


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
