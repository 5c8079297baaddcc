"""A node with little memory refuses and closes the clients that fill it, and keeps serving the others."""

import contextlib
import os
import re
import selectors
import socket
import ssl
import struct
import time

import httpx
import pytest

from .gateway import run_gateway
from .harness import TIMEOUT, cpu_seconds, resident_mib
from .http3_client import Http3Client
from .servers import Service

MEMORY = 64 << 20
COOKIE = b"Cookie: c=" + b"x" * 30_000
HELLO = b"\x01" + (30_001).to_bytes(3, "big") + b"\x03\x03" + bytes(29_998)
UNFINISHED_HELLO = b"".join(b"\x16\x03\x01" + struct.pack("!H", len(record)) + record for record in (HELLO[:16_384], HELLO[16_384:]))
# Each load would need more than the node's memory.
LOADS = {
    "unfinished heads": ("plain_port", b"GET / HTTP/1.1\r\nHost: site\r\n" + COOKIE),
    "unfinished ClientHellos": ("tls_port", UNFINISHED_HELLO),
    "waiting requests": ("plain_port", b"POST /busy HTTP/1.1\r\nHost: site\r\nContent-Length: 1\r\n" + COOKIE + b"\r\n\r\n"),
}
CLIENTS = 2_500
HASH_OF_64_MIB = "$argon2id$v=19$m=65536,t=1,p=1$c29tZXNhbHQ$" + "A" * 43
USERS = {"ada": HASH_OF_64_MIB} | {f"{mib}-mib": HASH_OF_64_MIB.replace("65536", str(mib << 10)) for mib in range(16, 56)}
WEBSOCKET = b"GET / HTTP/1.1\r\nHost: site\r\nConnection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Key: a2V5\r\n\r\n"


@pytest.fixture
def gateway(cleanup, tmp_path, certificate):
    service = cleanup.enter_context(Service().running())
    pool = {"pool": {"idle_timeout": "1s"}}
    (tmp_path / "site").mkdir()
    (tmp_path / "site/large").write_bytes(bytes(8 << 20))
    routes = [
        {"name": "files", "match": {"host": "files"}, "files": {"root": str(tmp_path / "site")}},
        {"name": "mirrored", "match": {"host": "mirrored"}, "service": "app", "mirror": {"service": "stalled"}},
        {"name": "cached", "match": {"host": "cached"}, "service": "app", "policies": ["cache"]},
    ]
    stalled = cleanup.enter_context(socket.create_server(("127.0.0.1", 0), backlog=4096)).getsockname()[1]
    routes.append({"name": "login", "match": {"host": "login"}, "service": "app", "policies": ["login"]})
    routes.append({"name": "polls", "match": {"host": "polls"}, "service": "stalled", "policies": ["cache"]})
    policies = {"cache": {"cache": {"ttl": "1h"}}, "login": {"basic_auth": {"users": USERS}}}
    policies |= {"buffer": {"buffer": {"request": "1GiB"}}, "compress": {"compress": {}}}
    routes += [{"name": name, "match": {"host": name}, "service": "app", "policies": [name]} for name in ("buffer", "compress")]
    services = {"stalled": {"endpoints": [f"127.0.0.1:{stalled}"]}}
    additions = {"routes": routes, "services": services, "policies": policies}
    return cleanup.enter_context(run_gateway(tmp_path, certificate, service.port, pool, MEMORY, {"http3": True}, additions=additions))


def scrape(gateway):
    # With `verify`, httpx would load the system's CAs for each call, although this URL has no TLS.
    return httpx.get(f"http://127.0.0.1:{gateway.admin_port}/metrics", trust_env=False, verify=False, timeout=TIMEOUT).text


def metric(gateway, name):
    """Returns the samples above zero of a metric with one label."""
    samples = re.findall(rf'^{name}{{\w+="(\w+)"}} (\S+)$', scrape(gateway), re.MULTILINE)
    return {label: float(value) for label, value in samples if float(value) > 0}


def sample(gateway, name):
    """Returns the value of a metric without labels."""
    return float(re.search(rf"^{name} (\S+)$", scrape(gateway), re.MULTILINE)[1])


def wait_until(condition):
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.02)


def send(clients, port, message):
    client = clients.enter_context(socket.create_connection(("127.0.0.1", port), TIMEOUT))
    with contextlib.suppress(ConnectionError):
        client.sendall(message)
    return client


def is_open(client):
    client.setblocking(False)
    try:
        return client.recv(1, socket.MSG_PEEK) != b""
    except BlockingIOError:
        return True
    except ConnectionError:
        return False


@pytest.mark.parametrize("load", LOADS)
def test_small_requests_and_quiet_websockets_continue_under_a_load(gateway, certificate, load):
    port, message = LOADS[load]
    context = ssl.create_default_context(cafile=certificate)
    with contextlib.ExitStack() as clients:
        websocket = send(clients, gateway.plain_port, WEBSOCKET)
        assert websocket.recv(4096).startswith(b"HTTP/1.1 101")
        for number in range(CLIENTS):
            send(clients, getattr(gateway, port), message)
            if number % 50 == 0:
                assert httpx.get(f"https://127.0.0.1:{gateway.tls_port}/1", verify=context, trust_env=False).status_code == 200
        assert is_open(websocket)
        websocket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    wait_until(lambda: not metric(gateway, "gogate_reserved_bytes"))


def test_stalled_downloads_of_a_file_are_closed_and_start_few_threads(gateway):
    def count_threads():
        return len(os.listdir(f"/proc/{gateway.process.pid}/task"))

    def is_served():
        with contextlib.suppress(httpx.TransportError):
            return httpx.get(f"http://127.0.0.1:{gateway.plain_port}/1", trust_env=False).status_code == 200

    threads = count_threads()
    with contextlib.ExitStack() as clients:
        # A stalled download needs less memory than the other loads.
        for _ in range(2 * CLIENTS):
            client = clients.enter_context(socket.socket())
            client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            with contextlib.suppress(ConnectionError):
                client.connect(("127.0.0.1", gateway.plain_port))
                client.sendall(b"GET /large HTTP/1.1\r\nHost: files\r\n\r\n")
        wait_until(lambda: "closed_for_memory" in metric(gateway, "gogate_rejections_total"))
        wait_until(is_served)
    wait_until(lambda: "requests" not in metric(gateway, "gogate_reserved_bytes"))
    assert count_threads() < threads + 32


def test_a_stalled_mirror_does_not_make_the_node_refuse_downloads(gateway):
    with httpx.Client(base_url=f"http://127.0.0.1:{gateway.plain_port}", trust_env=False) as client:
        for _ in range(250):
            assert client.post("/", headers={"Host": "mirrored", "Connection": "close"}, content=bytes(60_000)).status_code == 200
        assert metric(gateway, "gogate_reserved_bytes")["requests"] > 5 << 20
        assert client.get("/1000000").status_code == 200


def test_data_that_a_websocket_client_does_not_read_is_reserved(cleanup, tmp_path, certificate):
    listener = cleanup.enter_context(socket.create_server(("127.0.0.1", 0)))
    listener.settimeout(TIMEOUT)
    gateway = cleanup.enter_context(run_gateway(tmp_path, certificate, listener.getsockname()[1], {}, None))
    with contextlib.ExitStack() as sockets:
        client = send(sockets, gateway.plain_port, WEBSOCKET)
        service = sockets.enter_context(listener.accept()[0])
        service.recv(4096)
        service.sendall(b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n")
        assert client.recv(4096).startswith(b"HTTP/1.1 101")

        def is_reserved_after_sending():
            # Large writes make the relay use a pipe.
            with contextlib.suppress(BlockingIOError):
                service.send(bytes(1 << 20), socket.MSG_DONTWAIT)
            return "bodies" in metric(gateway, "gogate_reserved_bytes")

        wait_until(is_reserved_after_sending)
    wait_until(lambda: "bodies" not in metric(gateway, "gogate_reserved_bytes"))


def test_an_idle_http3_connection_reserves_nothing_for_its_earlier_upload(gateway, certificate):
    with contextlib.closing(Http3Client(gateway.tls_port, certificate)) as client:
        assert client.finish(client.begin("POST", "/", [("content-length", 50_000)]), bytes(50_000)).body == b"50000"
        client.run_until(lambda: "bodies" not in metric(gateway, "gogate_reserved_bytes"))
        assert sum(metric(gateway, "gogate_reserved_bytes").values()) < 64 << 10


def test_an_unread_http3_upload_is_reserved(gateway, certificate):
    with contextlib.closing(Http3Client(gateway.tls_port, certificate)) as client:
        # The service's receive buffer can take several MiB before the node has to hold any.
        client.http.send_data(client.begin("POST", "/busy", [("content-length", 1 << 30)]), bytes(32 << 20), end_stream=False)
        client.run_until(lambda: metric(gateway, "gogate_reserved_bytes").get("bodies", 0) > 100_000)


def test_websockets_displace_the_cache_and_are_refused_before_pages(gateway):
    with contextlib.ExitStack() as clients:
        browser = clients.enter_context(httpx.Client(base_url=f"http://127.0.0.1:{gateway.plain_port}", trust_env=False))
        for size in range(100_000, 100_080):
            browser.get(f"/{size}", headers={"Host": "cached"})
        full_cache = sample(gateway, "gogate_cache_bytes")
        assert full_cache > MEMORY / 16
        while (head := (websocket := send(clients, gateway.plain_port, WEBSOCKET)).recv(4096)).startswith(b"HTTP/1.1 101"):
            # The service never closes its side, so only a reset ends the tunnel.
            websocket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        assert head.startswith(b"HTTP/1.1 503")
        assert sample(gateway, "gogate_memory_used_bytes") > 0.8 * MEMORY
        assert sample(gateway, "gogate_cache_bytes") < full_cache / 8
        assert len(browser.get("/1000000", headers={"Connection": "close"}).content) == 1_000_000
    wait_until(lambda: sample(gateway, "gogate_memory_used_bytes") < 0.8 * MEMORY)


def test_long_polls_that_have_waited_for_the_cache_do_not_exhaust_the_memory(gateway):
    poll = b"GET / HTTP/1.1\r\nHost: polls\r\nX-Token: " + b"t" * 7_000 + b"\r\n\r\n"
    with contextlib.ExitStack() as clients:
        sockets = [send(clients, gateway.plain_port, poll) for _ in range(CLIENTS)]

        def has_no_waiting_poll():
            with selectors.DefaultSelector() as selector:
                for client in sockets:
                    selector.register(client, selectors.EVENT_READ)
                refused = len(selector.select(0))
            forwarded = re.findall(r'upstream_connections{service="stalled",state="active"} (\d+)', scrape(gateway))
            return refused + sum(map(int, forwarded)) >= CLIENTS

        wait_until(has_no_waiting_poll)
        assert sample(gateway, "gogate_memory_used_bytes") < MEMORY


def test_unannounced_streams_of_one_route_leave_memory_for_other_routes(gateway):
    request = b"GET /events HTTP/1.1\r\nHost: compress\r\n\r\n"
    with contextlib.ExitStack() as clients:
        while (head := send(clients, gateway.plain_port, request).recv(4096)).startswith(b"HTTP/1.1 200"):
            pass
        assert head.startswith(b"HTTP/1.1 503")
        assert 0.8 * MEMORY < sample(gateway, "gogate_memory_used_bytes") < 0.9 * MEMORY
        assert send(clients, gateway.plain_port, b"GET /1 HTTP/1.1\r\nHost: site\r\n\r\n").recv(4096).startswith(b"HTTP/1.1 200")


def test_compression_exceeds_its_share_while_memory_is_free(gateway):
    request = b"GET /slow-page HTTP/1.1\r\nHost: compress\r\nAccept-Encoding: br\r\n\r\n"
    with contextlib.ExitStack() as clients:
        heads = [send(clients, gateway.plain_port, request).recv(4096) for _ in range(10)]
        assert metric(gateway, "gogate_reserved_bytes")["compress"] > MEMORY / 4
    assert all(b"content-encoding: br" in head.lower() for head in heads)


def test_a_login_whose_hash_does_not_fit_is_refused(gateway):
    url = f"http://127.0.0.1:{gateway.plain_port}/1"
    assert httpx.get(url, headers={"Host": "login"}, auth=("ada", "secret"), trust_env=False).status_code == 503
    assert httpx.get(url, trust_env=False).status_code == 200


def test_the_cache_makes_room_for_a_password_hash(gateway):
    with httpx.Client(base_url=f"http://127.0.0.1:{gateway.plain_port}", trust_env=False, timeout=TIMEOUT) as browser:
        for size in range(100_000, 100_160):
            browser.get(f"/{size}", headers={"Host": "cached"})
        # The node refuses work above 91 % of its limit, so this hash fits only after the cache has shrunk.
        mib = int(0.91 * MEMORY - sample(gateway, "gogate_memory_used_bytes")) // (1 << 20) + 2
        assert browser.get("/1", headers={"Host": "login"}, auth=(f"{mib}-mib", "wrong")).status_code == 401


def upload_chunked(gateway, size):
    """Returns the status of an upload that the node must buffer."""
    head = b"POST / HTTP/1.1\r\nHost: buffer\r\nTransfer-Encoding: chunked\r\n\r\n%x\r\n" % size
    with contextlib.ExitStack() as clients:
        return int(send(clients, gateway.plain_port, head + bytes(size) + b"\r\n0\r\n\r\n").recv(4096).split()[1])


def test_the_free_memory_decides_how_large_a_buffered_body_may_be(gateway):
    assert upload_chunked(gateway, 9 << 20) == 200
    wait_until(lambda: sample(gateway, "gogate_memory_used_bytes") < 0.6 * MEMORY)
    with contextlib.ExitStack() as clients:
        while send(clients, gateway.plain_port, WEBSOCKET).recv(4096).startswith(b"HTTP/1.1 101"):
            pass
        assert upload_chunked(gateway, 7 << 20) == 503
        assert upload_chunked(gateway, 1_000) == 200


def test_pages_are_compressed_beside_quiet_event_streams(gateway):
    request = b"GET /%s HTTP/1.1\r\nHost: compress\r\nAccept-Encoding: gzip\r\n\r\n"
    with contextlib.ExitStack() as clients:
        heads = [send(clients, gateway.plain_port, request % path).recv(4096) for path in [b"events"] * 40 + [b"page"]]
    assert [b"content-encoding: gzip" in heads[index].lower() for index in (0, 39, 40)] == [True, False, True]


def test_the_process_metrics_match_the_kernel(gateway):
    pid = gateway.process.pid
    assert sample(gateway, "gogate_memory_limit_bytes") == MEMORY
    assert sample(gateway, "process_resident_memory_bytes") == pytest.approx(resident_mib(pid) * (1 << 20), rel=0.25)
    assert sample(gateway, "process_open_fds") == pytest.approx(len(os.listdir(f"/proc/{pid}/fd")), abs=10)
    assert time.time() - 10 * TIMEOUT < sample(gateway, "process_start_time_seconds") < time.time() + 1
    assert cpu_seconds(pid) <= sample(gateway, "process_cpu_seconds_total") <= cpu_seconds(pid)
