"""Tests that downloads use a limited number of pipes, and only for as long as they last."""

import contextlib
import socket
from pathlib import Path

from .gateway import run_gateway
from .harness import TIMEOUT, eventually
from .servers import Service

SPLICED_BODIES_MAX = 16
# More than the sockets can buffer, so that a download pauses while its client does not read.
DOWNLOAD_BYTES = 32 << 20


def pipe_descriptors(process):
    count = 0
    for descriptor in Path(f"/proc/{process.pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            count += str(descriptor.readlink()).startswith("pipe:")
    return count


def test_paused_downloads_hold_few_pipes_and_release_them(cleanup, tmp_path, certificate):
    service = cleanup.enter_context(Service().running())
    gateway = cleanup.enter_context(run_gateway(tmp_path, certificate, service.port, {}, None, node_sections={"node": {"workers": 1}}))
    before = pipe_descriptors(gateway.process)

    def start_download():
        download = cleanup.enter_context(socket.create_connection(("127.0.0.1", gateway.plain_port), TIMEOUT))
        download.sendall(f"GET /{DOWNLOAD_BYTES} HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n".encode())
        assert download.recv(12, socket.MSG_WAITALL) == b"HTTP/1.1 200"
        return download

    downloads = [start_download() for _ in range(SPLICED_BODIES_MAX + 4)]
    assert pipe_descriptors(gateway.process) == before + 2 * SPLICED_BODIES_MAX
    for download in downloads:
        with download.makefile("rb") as rest:
            assert len(rest.read()) > DOWNLOAD_BYTES
    eventually("the idle pipes are closed", lambda: pipe_descriptors(gateway.process) == before)
