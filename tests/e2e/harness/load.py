"""Runs load generators, and reads their reports."""

import dataclasses
import re
import statistics
from collections.abc import Sequence

from .processes import capture, pinned
from .usage import sum_matches

PROXY_CPU = 0
# The origin and the load generator share this CPU.
LOAD_CPU = 1

# The figures of one round, under the keys that `--json` writes.
Figures = dict[str, float]


@dataclasses.dataclass(frozen=True)
class LoadResult:
    """The report of a load generator. A figure that the generator does not measure is 0."""

    requests: int
    errors: int
    rate: float = 0
    p50_ms: float = 0
    p99_ms: float = 0


def extract(pattern: str, report: str) -> str:
    """Returns the pattern's first group, or exits with the whole report if the pattern does not match."""
    if match := re.search(pattern, report):
        return match[1]
    raise SystemExit(f"unexpected output of the load generator:\n{report}")


def milliseconds(duration: str) -> float:
    """Parses a duration as wrk and h2load print it, such as `250us`."""
    number = duration.rstrip("ums")
    return float(number) * {"us": 1e-3, "ms": 1, "s": 1e3, "m": 60e3}[duration.removeprefix(number)]


def wrk(url: str, seconds: int, arguments: Sequence[str], cpu: int | None = LOAD_CPU) -> LoadResult:
    command = ["wrk", "-t1", f"-d{seconds}s", "--latency", *arguments, url]
    report = capture(command if cpu is None else pinned(cpu, *command))
    return LoadResult(
        requests=int(extract(r"(\d+) requests in", report)),
        errors=sum_matches(r"(?:connect|read|write|timeout|Non-2xx or 3xx responses:) (\d+)", report),
        rate=float(extract(r"Requests/sec:\s+([\d.]+)", report)),
        p50_ms=milliseconds(extract(r"\s50%\s+(\S+)", report)),
        p99_ms=milliseconds(extract(r"\s99%\s+(\S+)", report)),
    )


def h2load(url: str, seconds: int, arguments: Sequence[str]) -> LoadResult:
    """Runs h2load. It prints no percentiles, so `p50_ms` holds the mean."""
    report = capture(pinned(LOAD_CPU, "h2load", f"-D{seconds}", *arguments, url))
    mean = re.search(r"time for request:\s+\S+\s+\S+\s+(\S+)", report)
    return LoadResult(
        requests=int(extract(r"(\d+) succeeded", report)),
        errors=sum_matches(r"(\d+) (?:failed|errored|timeout)", report),
        rate=float(extract(r"finished in .*?, ([\d.]+) req/s", report)),
        p50_ms=milliseconds(mean[1]) if mean else 0,
    )


def medians(rounds: Sequence[Figures]) -> Figures:
    return {key: statistics.median(figures[key] for figures in rounds) for key in rounds[0]}


def verdict(is_met: bool, claim: str) -> bool:
    """Prints the result of a check in the form that .ci/run counts, and returns `is_met`."""
    print(f"{'ok' if is_met else 'not ok'} - {claim}", flush=True)
    return is_met
