"""Starts and stops programs, and waits for them."""

import contextlib
import random
import shutil
import socket
import subprocess
import time
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")

# Only a failing test waits this many seconds.
TIMEOUT = 60
# These ports are below the ephemeral range, so that no outgoing connection takes a port before its server has started, or while it restarts.
PORTS = range(20_000, 32_000)
unused_ports = iter(random.sample(PORTS, len(PORTS)))


def is_free(port: int) -> bool:
    try:
        for kind in socket.SOCK_STREAM, socket.SOCK_DGRAM:
            with socket.socket(type=kind) as probe:
                probe.bind(("127.0.0.1", port))
    except OSError:
        return False
    return True


def free_ports(count: int) -> list[int]:
    """Returns ports of 127.0.0.1 that are free for TCP and UDP. No port is returned twice."""
    return [next(filter(is_free, unused_ports)) for _ in range(count)]


def eventually(claim: str, condition: Callable[[], T | None], timeout_s: float = TIMEOUT) -> T:
    """Polls `condition` until it returns a true value, and returns that value."""
    deadline = time.monotonic() + timeout_s
    while not (result := condition()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"not within {timeout_s} s: {claim}")
        time.sleep(0.05)
    return result


def require(*programs: str) -> None:
    """Exits with a message if a program is not installed."""
    if missing := [program for program in programs if not shutil.which(program)]:
        raise SystemExit(f"not installed: {', '.join(missing)}; --help lists the packages")


def write(path: Path, text: str) -> str:
    """Writes a file and returns its path, for use in a command line."""
    path.write_text(text)
    return str(path)


def pinned(cpu: int, *command: str) -> list[str]:
    return ["taskset", "-c", str(cpu), *command]


def is_listening(port: int) -> bool:
    try:
        socket.create_connection(("127.0.0.1", port), timeout=0.3).close()
    except OSError:
        return False
    return True


def stop(process: subprocess.Popen[bytes], timeout_s: float) -> None:
    """Terminates a process, and kills it if it has not exited after the timeout."""
    process.terminate()
    try:
        process.wait(timeout_s)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


@contextlib.contextmanager
def server(
    command: Sequence[str], port: int, log: Path, env: Mapping[str, str] | None = None, start_timeout_s: float = TIMEOUT
) -> Iterator[int]:
    """Runs a server for the duration of the block. Yields its process id once it accepts connections."""
    if is_listening(port):
        raise SystemExit(f"cannot start {log.stem}: port {port} is in use")
    with log.open("w") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output, env=env)
    try:
        deadline = time.monotonic() + start_timeout_s
        while not is_listening(port):
            if process.poll() is not None or time.monotonic() > deadline:
                raise SystemExit(f"{log.stem} did not start listening on port {port}:\n{log.read_text()[-2000:]}")
            time.sleep(0.05)
        yield process.pid
    finally:
        stop(process, timeout_s=5)


def capture(command: Sequence[str]) -> str:
    return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False).stdout


@contextlib.contextmanager
def memory_group(limit_bytes: int) -> Iterator[list[str]]:
    """Creates a control group of version 1 or 2, and yields a command prefix that runs a program in it. Needs root."""
    root, limits = Path("/sys/fs/cgroup"), {"memory.max": limit_bytes, "memory.swap.max": 0}
    if not (root / "cgroup.controllers").exists():
        root, limits = root / "memory", {"memory.limit_in_bytes": limit_bytes}
    group = root / f"gogate-test-{uuid.uuid4()}"
    group.mkdir()
    try:
        for name, value in limits.items():
            (group / name).write_text(str(value))
        yield ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(group / "cgroup.procs")]
    finally:
        group.rmdir()
