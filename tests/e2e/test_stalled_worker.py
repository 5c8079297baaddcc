"""A node must not present partial counts as complete while one of its proxy workers is stalled."""

import contextlib
import ctypes
import os
from pathlib import Path

import httpx
import pytest

from .gateway import run_gateway
from .harness import TIMEOUT
from .servers import Service

PTRACE_DETACH, PTRACE_SEIZE, PTRACE_INTERRUPT = 17, 0x4206, 0x4207
# Linux calls this flag __WALL. It makes waitpid accept the id of a thread.
WAIT_FOR_THREADS = 0x40000000


def ptrace(request, thread):
    if ctypes.CDLL(None, use_errno=True).ptrace(ctypes.c_long(request), ctypes.c_long(thread), None, None) != 0:
        raise OSError(ctypes.get_errno(), f"ptrace({request:#x}) failed for thread {thread}")


@contextlib.contextmanager
def stall_one_worker(gateway):
    """Stops one worker's thread with ptrace, because SIGSTOP would stop the admin API too."""
    names = Path(f"/proc/{gateway.process.pid}/task").glob("*/comm")
    thread = next(int(name.parent.name) for name in names if name.read_text() == "proxy-0\n")
    ptrace(PTRACE_SEIZE, thread)
    ptrace(PTRACE_INTERRUPT, thread)
    os.waitpid(thread, WAIT_FOR_THREADS)
    try:
        yield
    finally:
        ptrace(PTRACE_DETACH, thread)


@pytest.fixture
def service(cleanup):
    return cleanup.enter_context(Service().running())


@pytest.fixture
def gateway(cleanup, tmp_path, certificate, service):
    return cleanup.enter_context(run_gateway(tmp_path, certificate, service.port, {}, None, node_sections={"node": {"workers": 2}}))


@pytest.fixture
def admin(cleanup, gateway):
    return cleanup.enter_context(httpx.Client(base_url=f"http://127.0.0.1:{gateway.admin_port}", timeout=TIMEOUT, trust_env=False))


@pytest.mark.parametrize("path", ["/metrics", "/stats"])
def test_a_scrape_fails_while_a_worker_is_stalled(gateway, admin, path):
    with stall_one_worker(gateway):
        response = admin.get(path)
    assert response.status_code == 503
    assert "did not report their metrics" in response.text
    assert admin.get(path).status_code == 200


def test_an_endpoint_is_not_drained_while_a_worker_is_stalled(gateway, admin, service):
    def requests_in_flight():
        response = admin.get("/v1/backends/use", params={"service": "app", "address": f"127.0.0.1:{service.port}"})
        return response.json()["nodes"]["n1"]["in_flight"]

    with stall_one_worker(gateway):
        assert requests_in_flight() == 1
    assert requests_in_flight() == 0
