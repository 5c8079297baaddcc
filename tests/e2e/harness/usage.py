"""Measures the CPU time and the memory of processes."""

import contextlib
import re
import time
from collections.abc import Iterator
from pathlib import Path


def read_proc(pid: int, pattern: str) -> Iterator[str]:
    """Yields the matching files under /proc/PID, skipping those of threads and processes that have exited."""
    with contextlib.suppress(OSError):
        for path in Path(f"/proc/{pid}").glob(pattern):
            with contextlib.suppress(OSError):
                yield path.read_text()


def process_tree(pid: int) -> Iterator[int]:
    yield pid
    for children in read_proc(pid, "task/*/children"):
        for child in children.split():
            yield from process_tree(int(child))


def cpu_seconds(pid: int) -> float:
    """Returns the user and system CPU time of a process and its descendants, including the time of threads that have ended."""
    seconds = 0.0
    for member in process_tree(pid):
        # This is the clock that clock_getcpuclockid(3) returns. It no longer exists if the process has exited.
        with contextlib.suppress(OSError):
            seconds += time.clock_gettime(~member << 3 | 2)
    return seconds


def resident_mib(pid: int) -> float:
    """Returns the resident memory of a process and its descendants."""
    return sum(sum_matches(r"VmRSS:\s+(\d+)", status) for member in process_tree(pid) for status in read_proc(member, "status")) / 1024


def sum_matches(pattern: str, text: str) -> int:
    return sum(map(int, re.findall(pattern, text)))
