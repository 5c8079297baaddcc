"""The combined access log, as GoAccess reads it."""

import json
import socket
import subprocess

from .gateway import run_gateway
from .harness import TIMEOUT
from .servers import Service

REQUEST = b"POST %s HTTP/1.1\r\nHost: site\r\nUser-Agent: %s\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
TARGETS = [b"/", b'/a"b', b"/a%22b?q=%C3%A4", b"/a\\", b'/?q="x"', "/größe".encode(), b"/\xff\xfe", b"/a b", b"/" + b"x" * 3000]
USER_AGENTS = [b"curl/8.5.0", b"", b'say "hi" 200 1 "', b"ends with \\", "Bücher/1.0".encode(), b"\xff\tx", b"\xff" * 1000]


def test_goaccess_reads_every_line_despite_quotes_and_non_ascii_bytes(cleanup, tmp_path, certificate):
    log = tmp_path / "access.log"
    service = cleanup.enter_context(Service().running())
    node = {"log": {"access": str(log), "access_format": "combined"}, "drain": {"wait": "0s"}}
    gateway = cleanup.enter_context(run_gateway(tmp_path, certificate, service.port, {}, None, node_sections=node))
    for target in TARGETS:
        for agent in USER_AGENTS:
            with socket.create_connection(("127.0.0.1", gateway.plain_port), TIMEOUT) as client, client.makefile("rb") as response:
                client.sendall(REQUEST % (target, agent))
                assert response.read().startswith(b"HTTP/1.1 ")
    # A node writes all remaining lines before it exits.
    gateway.process.terminate()
    gateway.process.wait(TIMEOUT)

    command = ["goaccess", log, "--no-global-config", "--log-format=COMBINED", "--output=json"]
    report = json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE, timeout=TIMEOUT).stdout)["general"]
    assert (report["valid_requests"], report["failed_requests"]) == (len(TARGETS) * len(USER_AGENTS), 0)
