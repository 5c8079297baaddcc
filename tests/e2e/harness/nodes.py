"""Runs gogate nodes and clusters on free ports of 127.0.0.1."""

import contextlib
import http.client
import json
import os
import re
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Self

from .processes import TIMEOUT, eventually, free_ports, write
from .usage import read_proc, sum_matches

# The sections of a node file, each with its keys.
Settings = Mapping[str, Mapping[str, object]]

TARGET = Path(__file__).resolve().parents[3] / "target"
# Tests use the first binary, and benchmarks the second.
BINARY = Path(os.environ.get("GOGATE_BIN", TARGET / "release/gogate"))
OPTIMISED_BINARY = Path(os.environ.get("GOGATE_BIN", TARGET / "dist/gogate"))
# gogate would interpret the caller's GOGATE_ variables as settings.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("GOGATE_")}


class AdminError(Exception):
    """The admin API has responded with an error."""


class Node:
    """A node with one worker, whose files are in `directory`. As a context manager, it is ready inside the block, and killed afterwards.

    `settings` add to the node file or replace its keys, and `document` becomes the node's gateway file. A listener named `web` is
    opened at `web_port`. `prefix` is a command that runs the node, such as `taskset`. The node logs to standard error, which pytest
    shows for a failed test, unless `is_quiet` sends the log to a file.
    """

    def __init__(
        self,
        directory: Path,
        settings: Settings | None = None,
        document: Mapping[str, object] | None = None,
        *,
        name: str = "n1",
        binary: Path | str = BINARY,
        prefix: Sequence[str] = (),
        arguments: Sequence[str] = (),
        environment: Mapping[str, str] = ENVIRONMENT,
        is_quiet: bool = False,
    ) -> None:
        self.web_port, self.admin_port, peer_port = free_ports(3)
        self.name, self.directory, self.binary, self.environment = name, directory, binary, environment
        self.peer_address = f"127.0.0.1:{peer_port}"
        self.log = directory / f"{name}.log" if is_quiet else None
        self.file = directory / f"{name}.yaml"
        self.serve_command = [*prefix, str(binary), "serve", *arguments, "--config", str(self.file)]
        self.settings: dict[str, dict[str, object]] = {
            "node": {"name": name, "data_dir": str(directory / name), "workers": 1},
            "admin": {"listen": f"127.0.0.1:{self.admin_port}"},
            "peer": {"listen": self.peer_address},
            "bind": {"web": f"127.0.0.1:{self.web_port}"},
        }
        if document is not None:
            self.configure({"gateway": {"file": write(directory / "gateway.yaml", json.dumps(document))}})
        self.configure(settings or {})

    def configure(self, settings: Settings) -> None:
        """Changes the node file for the next start."""
        for section, keys in settings.items():
            self.settings.setdefault(section, {}).update(keys)

    def start(self) -> None:
        self.file.write_text(json.dumps(self.settings))
        with self.log.open("a") if self.log else contextlib.nullcontext() as output:
            self.process = subprocess.Popen(self.serve_command, env=self.environment, stdout=output, stderr=output)

    def wait_until_ready(self) -> None:
        eventually(f"{self.name} is ready", self.is_ready)

    def is_ready(self) -> bool:
        """Returns whether `/readyz` succeeds. Raises an error if the process has exited."""
        if self.process.poll() is not None:
            log = f":\n{self.log.read_text()[-2000:]}" if self.log else ""
            raise ChildProcessError(f"{self.name} exited with code {self.process.returncode}{log}")
        try:
            self.call("GET", "/readyz")
        except (OSError, http.client.HTTPException, AdminError):
            return False
        return True

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def __enter__(self) -> Self:
        self.start()
        try:
            self.wait_until_ready()
        except BaseException:
            self.kill()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    @property
    def pid(self) -> int:
        return self.process.pid

    def call(self, method: str, path: str, body: object = None) -> Any:
        """Makes an admin call. Returns the response as parsed JSON, or as text if it has another type."""
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.admin_port, timeout=TIMEOUT)) as connection:
            connection.request(method, path, body if body is None or isinstance(body, bytes) else json.dumps(body))
            response = connection.getresponse()
            text = response.read().decode()
        if response.status >= 300:
            raise AdminError(f"{method} {path} failed with {response.status}: {text}")
        return json.loads(text) if "json" in response.headers.get("Content-Type", "") else text

    def metric(self, name: str) -> dict[str, int]:
        """Returns the samples above zero of a metric with one label, by the value of that label."""
        samples = re.findall(rf'^{name}\{{\w+="(\w+)"\}} (\S+)$', self.call("GET", "/metrics"), re.MULTILINE)
        return {label: int(float(value)) for label, value in samples if float(value) > 0}

    def memory_mib(self, name: str) -> float:
        """Returns a figure of /proc/PID/status, such as `VmRSS` or its peak `VmHWM`. Returns 0 if the process has exited."""
        return sum_matches(rf"{name}:\s+(\d+)", "".join(read_proc(self.pid, "status"))) / 1024


def cli_command(nodes: Sequence[Node], *arguments: str | Path) -> list[str | Path]:
    """Returns a gogate command that uses the first of `nodes` that responds. Run it with `ENVIRONMENT`."""
    return [nodes[0].binary, "--admin", ",".join(f"127.0.0.1:{node.admin_port}" for node in nodes), *arguments]


@contextlib.contextmanager
def run_cluster(nodes: Sequence[Node]) -> Iterator[None]:
    """Starts the nodes as a new cluster. They are ready inside the block, and killed afterwards."""
    with contextlib.ExitStack() as cleanup:
        for node in nodes:
            node.configure({"cluster": {"name": "test", "peers": [peer.peer_address for peer in nodes]}})
            node.start()
            cleanup.callback(node.kill)
        for node in nodes:
            node.wait_until_ready()
        yield
