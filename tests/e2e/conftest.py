import contextlib
import resource
import subprocess

import pytest

from .gateway import run_gateway
from .http2_client import Connection
from .servers import DelayedLink, Service


@pytest.fixture(scope="session", autouse=True)
def raise_open_file_limit():
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


@pytest.fixture(scope="session")
def certificate(tmp_path_factory):
    """The path of a self-signed certificate for 127.0.0.1. Its key has the suffix `.key`."""
    path = tmp_path_factory.mktemp("tls") / "site.pem"
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=site -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([*command.split(), "-out", path, "-keyout", path.with_suffix(".key")], check=True, capture_output=True)
    return path


@pytest.fixture
def cleanup():
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def start_gateway(cleanup, tmp_path, certificate):
    """A function that starts a service, and a gateway in front of it."""

    def start(memory=None, **service_keys):
        service = cleanup.enter_context(Service().running())
        return cleanup.enter_context(run_gateway(tmp_path, certificate, service.port, service_keys, memory))

    return start


@pytest.fixture
def delayed(cleanup):
    """A function that returns a port which leads to another port with a round trip of 100 ms."""
    return lambda port: cleanup.enter_context(DelayedLink(port).running()).port


@pytest.fixture
def connect(cleanup):
    """A function that opens an HTTP/2 connection in clear text."""
    return lambda port: cleanup.enter_context(contextlib.closing(Connection(port)))
