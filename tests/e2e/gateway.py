"""The gateway that most tests use: one node with a plain and a TLS listener, in front of one service."""

import contextlib
import subprocess
from dataclasses import dataclass

import pytest

from .harness import Node, free_ports, memory_group


@dataclass
class Gateway:
    process: subprocess.Popen
    plain_port: int
    tls_port: int
    admin_port: int


@contextlib.contextmanager
def run_gateway(directory, certificate, service_port, service_keys, memory, tls_listener_keys=None, node_sections=None, additions=None):
    """Runs a node that forwards requests to one service with `service_keys`. `additions` has further routes, services and policies."""
    plain_port, tls_port = free_ports(2)
    document = {
        "certificates": {"site": {"cert_file": str(certificate), "key_file": str(certificate.with_suffix(".key"))}},
        "listeners": {
            "plain": {"address": f"127.0.0.1:{plain_port}"},
            "tls": {"address": f"127.0.0.1:{tls_port}", "tls": {"certificates": ["site"]}, **(tls_listener_keys or {})},
        },
        "services": {"app": {"endpoints": [f"127.0.0.1:{service_port}"], **service_keys}},
        "routes": [{"name": "app", "service": "app"}],
    }
    if additions:
        document["routes"][:0] = additions["routes"]
        document["services"].update(additions["services"])
        document["policies"] = additions.get("policies", {})
    with contextlib.ExitStack() as cleanup:
        try:
            prefix = cleanup.enter_context(memory_group(memory)) if memory else []
        except OSError as error:
            pytest.skip(f"cannot create a control group with a memory limit: {error}")
        node = cleanup.enter_context(Node(directory, node_sections, document, prefix=prefix, arguments=["--share-ports"]))
        yield Gateway(node.process, plain_port, tls_port, node.admin_port)
