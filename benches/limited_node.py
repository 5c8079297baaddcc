"""A gogate node in a control group with a memory limit, and the services behind it. Needs root, nginx and openssl."""

import contextlib
import dataclasses
import resource
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import harness
from visitors import application

MIB = 1 << 20
DOWNLOAD_BYTES = 8 * MIB


@dataclasses.dataclass(frozen=True)
class LimitedNode:
    node: harness.Node
    plain_port: int
    tls_port: int

    def is_alive(self) -> bool:
        return self.node.process.poll() is None

    def resident_bytes(self) -> int:
        """Returns the resident memory without the program's own file, whose pages the kernel can evict."""
        return int(self.node.memory_mib("RssAnon") * MIB)

    def charged_bytes(self) -> int:
        """Returns what the kernel counts against the limit, without the page cache."""
        groups = dict(line.split(":", 2)[1:] for line in Path(f"/proc/{self.node.pid}/cgroup").read_text().splitlines())
        if "memory" in groups:
            usage = Path(f"/sys/fs/cgroup/memory{groups['memory']}/memory.usage_in_bytes")
        else:
            usage = Path(f"/sys/fs/cgroup{groups['']}/memory.current")
        page_cache = harness.sum_matches(r"(?m)^(?:in)?active_file (\d+)", usage.with_name("memory.stat").read_text())
        return int(usage.read_text()) - page_cache

    def metric(self, name: str) -> dict[str, int]:
        return self.node.metric(name)


def raise_open_file_limit() -> None:
    open_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files, open_files))


def write_certificate(directory: Path) -> None:
    """Writes cert.pem and key.pem."""
    openssl = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost -out cert.pem -keyout key.pem"
    subprocess.run(openssl.split(), cwd=directory, check=True, capture_output=True)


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
def limited_node(mib: int, workers: int = 2) -> Iterator[LimitedNode]:
    """Runs a node. /busy leads to a service that reads nothing, and the host http2.test to an HTTP/2 service.

    The paths of visitors.py lead to its application, with compression and the cache.
    """
    harness.require("nginx", "openssl")
    with contextlib.ExitStack() as cleanup:
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="limited-node-")))
        plain, tls, http1, http2 = harness.free_ports(4)
        cleanup.enter_context(origin(directory, http1, http2))
        busy = cleanup.enter_context(socket.create_server(("127.0.0.1", 0), backlog=4096)).getsockname()[1]
        app = cleanup.enter_context(application())
        write_certificate(directory)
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
                "app": {"endpoints": [f"127.0.0.1:{app}"], "timeouts": {"request": "1h", "idle": "1h"}},
            },
            "policies": {"site": {"compress": {}, "cache": {}}},
            "routes": [
                {"name": "busy", "match": {"path": "/busy"}, "service": "busy"},
                {
                    "name": "app",
                    "match": {"path_regex": "/(page|picture|script|socket|events|poll).*"},
                    "service": "app",
                    "policies": ["site"],
                },
                {"name": "http2", "match": {"host": "http2.test"}, "service": "http2"},
                {"name": "http1", "service": "http1"},
            ],
        }
        prefix = cleanup.enter_context(harness.memory_group(mib * MIB))
        node = harness.Node(
            directory, {"node": {"workers": workers}}, document, binary=harness.OPTIMISED_BINARY, prefix=prefix, is_quiet=True
        )
        yield LimitedNode(cleanup.enter_context(node), plain, tls)
