"""A QUIC download and DNS queries through `udp` listeners, while the document changes."""

import contextlib
import subprocess
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from .gateway import run_gateway
from .harness import TIMEOUT, free_ports
from .http3_client import Http3Client
from .servers import Service

CHANGES = 100
DOWNLOAD_BYTES = 2_000_000


def query(port, tries=1):
    command = ["dig", "@127.0.0.1", "-p", str(port), "+notcp", "+short", f"+tries={tries}", "+time=5", "www.shop.test"]
    return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False).stdout.strip()


@pytest.fixture
def name_server(cleanup, tmp_path_factory):
    """The port of a Knot server that has an address for www.shop.test."""
    directory, (port,) = tmp_path_factory.mktemp("knot"), free_ports(1)
    (directory / "shop.test.zone").write_text("$TTL 60\n@ SOA ns admin 1 60 60 60 60\n@ NS ns\nns A 127.0.0.1\nwww A 127.0.0.80\n")
    (directory / "knot.conf").write_text(
        f"server:\n  listen: 127.0.0.1@{port}\n  rundir: {directory}\ndatabase:\n  storage: {directory}\n"
        f"zone:\n  - domain: shop.test\n    storage: {directory}\nlog:\n  - target: stdout\n    any: info\n"
    )
    process = cleanup.enter_context(subprocess.Popen(["knotd", "-c", directory / "knot.conf"], stdout=subprocess.PIPE, text=True))
    cleanup.callback(process.kill)
    assert any("server started" in line for line in process.stdout)
    assert query(port, tries=5) == "127.0.0.80"
    return port


def test_quic_and_dns_pass_while_the_document_changes(cleanup, tmp_path_factory, certificate, name_server):
    service = cleanup.enter_context(Service().running())
    origin, gateway = (
        cleanup.enter_context(run_gateway(tmp_path_factory.mktemp("node"), certificate, service.port, {}, None, *options))
        for options in [({"http3": True}, None), (None, {"node": {"workers": 2}})]
    )
    admin = cleanup.enter_context(httpx.Client(base_url=f"http://127.0.0.1:{gateway.admin_port}", trust_env=False, timeout=TIMEOUT))
    # Each UDP listener shares its port number with one of the gateway's TCP listeners.
    quic_port, dns_port = gateway.tls_port, gateway.plain_port
    listeners = {
        "quic": {"address": f"127.0.0.1:{quic_port}", "protocol": "udp", "service": "quic"},
        "dns": {"address": f"127.0.0.1:{dns_port}", "protocol": "udp", "service": "dns", "responses": 1},
    }
    services = {"quic": {"endpoints": [f"127.0.0.1:{origin.tls_port}"]}, "dns": {"endpoints": [f"127.0.0.1:{name_server}"]}}
    admin.patch("/v1/config", json={"listeners": listeners, "services": services}).raise_for_status()

    def change_document():
        for number in range(CHANGES):
            listener, service = {"connections": 1000 + number}, {"timeouts": {"connect": f"{5000 + number}ms"}}
            patch = {"listeners": dict.fromkeys(listeners, listener)} if number % 2 else {"services": dict.fromkeys(services, service)}
            admin.patch("/v1/config", json=patch).raise_for_status()

    def repeat(action):
        results = [action()]
        while not changes.done():
            results.append(action())
        return results

    client = cleanup.enter_context(contextlib.closing(Http3Client(quic_port, certificate)))
    with ThreadPoolExecutor() as threads:
        changes = threads.submit(change_document)
        answers = threads.submit(repeat, lambda: query(dns_port))
        downloads = repeat(lambda: client.get(f"/{DOWNLOAD_BYTES}"))
    changes.result()
    assert set(answers.result()) == {"127.0.0.80"}
    assert {(download.is_complete, len(download.body)) for download in downloads} == {(True, DOWNLOAD_BYTES)}
    metrics = admin.get("/metrics").text
    assert 'gogate_connections_total{listener="quic"} 1\n' in metrics
    assert "gogate_udp_dropped_datagrams_total{" not in metrics
