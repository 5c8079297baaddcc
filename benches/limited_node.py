"""A gogate node in a control group with a memory limit, and the services behind it. Needs root, nginx and openssl."""

import contextlib
import dataclasses
import json
import os
import re
import socket
import subprocess
import tempfile
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import harness

MIB = 1 << 20
DOWNLOAD_BYTES = 8 * MIB
BINARY = os.environ.get("GOGATE_BIN", str(Path(__file__).parent.parent / "target/dist/gogate"))


@dataclasses.dataclass(frozen=True)
class Node:
    pid: int
    plain_port: int
    tls_port: int
    admin_port: int

    def is_alive(self) -> bool:
        return "RssAnon" in "".join(harness.read_proc(self.pid, "status"))

    def resident_bytes(self) -> int:
        """Returns the resident memory without the program's own file, whose pages the kernel can evict."""
        return harness.sum_matches(r"RssAnon:\s+(\d+)", "".join(harness.read_proc(self.pid, "status"))) << 10

    def metric(self, name: str) -> dict[str, int]:
        """Returns the samples above zero of a metric with one label, by the value of that label."""
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://127.0.0.1:{self.admin_port}/metrics", timeout=10) as response:
            samples = re.findall(rf'^{name}\{{\w+="(\w+)"\}} (\S+)$', response.read().decode(), re.MULTILINE)
        return {label: int(float(value)) for label, value in samples if float(value) > 0}


def free_ports(count: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


@contextlib.contextmanager
def memory_group(mib: int) -> Iterator[list[str]]:
    """Creates a control group of version 1 or 2, and yields a command prefix that runs a program in it."""
    root, limits = Path("/sys/fs/cgroup"), {"memory.max": mib * MIB, "memory.swap.max": 0}
    if not (root / "cgroup.controllers").exists():
        root, limits = root / "memory", {"memory.limit_in_bytes": mib * MIB}
    group = root / f"gogate-bench-{os.getpid()}"
    try:
        group.mkdir()
    except OSError as error:
        raise SystemExit(f"cannot create a control group, which needs root: {error}") from error
    try:
        for name, value in limits.items():
            (group / name).write_text(str(value))
        yield ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(group / "cgroup.procs")]
    finally:
        group.rmdir()


@contextlib.contextmanager
def origin(directory: Path, http1_port: int, http2_port: int) -> Iterator[int]:
    """Runs nginx with the files /1k and /download, which also accept uploads."""
    (directory / "1k").write_bytes(bytes(1024))
    (directory / "download").write_bytes(bytes(DOWNLOAD_BYTES))
    temporary = "".join(f"{kind}_temp_path {directory}/{kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    configuration = f"""user root; daemon off; pid {directory}/pid; error_log stderr crit; worker_rlimit_nofile 20000;
        events {{ worker_connections 19000; }}
        http {{ access_log off; keepalive_requests 1000000; large_client_header_buffers 4 64k; {temporary}
            server {{ listen 127.0.0.1:{http1_port} backlog=4096; listen 127.0.0.1:{http2_port} http2 backlog=4096;
                root {directory}; error_page 405 =200 $uri; }} }}"""
    command = ["nginx", "-c", harness.write(directory / "nginx.conf", configuration)]
    with harness.server(command, http1_port, directory / "nginx.log") as pid:
        yield pid


@contextlib.contextmanager
def limited_node(mib: int) -> Iterator[Node]:
    """Runs a node with two workers. /busy leads to a service that reads nothing, and the host http2.test to an HTTP/2 service."""
    harness.require("nginx", "openssl")
    with contextlib.ExitStack() as cleanup:
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="limited-node-")))
        plain, tls, admin, peer, http1, http2 = free_ports(6)
        cleanup.enter_context(origin(directory, http1, http2))
        busy = cleanup.enter_context(socket.create_server(("127.0.0.1", 0), backlog=4096)).getsockname()[1]
        openssl = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost -out cert.pem -keyout key.pem"
        subprocess.run(openssl.split(), cwd=directory, check=True, capture_output=True)
        # Idle connections to services hold memory too, so they must close before the reservations can return to zero.
        pool = {"idle_timeout": "2s"}
        document = {
            "certificates": {"own": {"cert_file": f"{directory}/cert.pem", "key_file": f"{directory}/key.pem"}},
            "listeners": {
                "plain": {"address": f"127.0.0.1:{plain}"},
                "tls": {"address": f"127.0.0.1:{tls}", "tls": {"certificates": ["own"]}, "http3": True},
            },
            "services": {
                "busy": {"endpoints": [f"127.0.0.1:{busy}"], "pool": pool},
                "http1": {"endpoints": [f"127.0.0.1:{http1}"], "pool": pool},
                "http2": {"endpoints": [f"127.0.0.1:{http2}"], "pool": pool, "protocol": "h2c"},
            },
            "routes": [
                {"name": "busy", "match": {"path": "/busy"}, "service": "busy"},
                {"name": "http2", "match": {"host": "http2.test"}, "service": "http2"},
                {"name": "http1", "service": "http1"},
            ],
        }
        settings = {
            "node": {"name": "limited", "data_dir": f"{directory}/data", "workers": 2},
            "admin": {"listen": f"127.0.0.1:{admin}"},
            "peer": {"listen": f"127.0.0.1:{peer}"},
            "gateway": {"file": harness.write(directory / "gateway.yaml", json.dumps(document))},
            "drain": {"wait": "0s", "deadline": "1s"},
        }
        serve = [BINARY, "serve", "--config", harness.write(directory / "node.yaml", json.dumps(settings))]
        environment = {name: value for name, value in os.environ.items() if not name.startswith("GOGATE_")}
        command = [*cleanup.enter_context(memory_group(mib)), *serve]
        yield Node(cleanup.enter_context(harness.server(command, tls, directory / "gogate.log", environment)), plain, tls, admin)
