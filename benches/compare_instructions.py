#!/usr/bin/env python3
"""Compares the instructions per request of two gogate binaries in the cases of rig.py.

    benches/compare_instructions.py OLD NEW [--case h1-1k] [--seconds 5]

Callgrind counts the instructions of the worker thread, without those of the kernel. The counts vary much less than CPU
time, so they can judge a small change. The script needs valgrind in addition to the packages of rig.py.
"""

import argparse
import contextlib
import dataclasses
import os
import shlex
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import harness
from rig import CASES, Case, Proxy, generate_load, write_fixtures
from rig_servers import origin

PORT = 18090
RATIO_MAX = 1.05
LOAD_CASES = [name for name, case in CASES.items() if case.generator]


@contextlib.contextmanager
def node_under_callgrind(binary: Path, directory: Path) -> Iterator[Proxy]:
    # Valgrind runs one thread at a time. Without fair scheduling, a sled thread that spins can starve the thread that it waits for.
    valgrind = ["valgrind", "--quiet", "--fair-sched=yes"]
    callgrind = [*valgrind, "--tool=callgrind", "--separate-threads=yes", f"--callgrind-out-file={directory}/counts"]
    wrapper = directory / "gogate-under-callgrind"
    wrapper.write_text(f'#!/bin/sh\nexec {shlex.join([*callgrind, str(binary.resolve())])} "$@"\n')
    wrapper.chmod(0o755)
    environment = os.environ | {"GOGATE_BIN": str(wrapper), "RIG_DIR": str(directory)}
    with harness.server([str(Path(__file__).with_name("rig-node"))], PORT, directory / "gogate.log", environment) as pid:
        yield Proxy("gogate", PORT, pid)


def instructions_per_request(case: Case, node: Proxy, seconds: int, directory: Path) -> float:
    if case.generator is harness.wrk:
        # Under callgrind, a request can wait longer than wrk's default timeout of 2 s.
        case = dataclasses.replace(case, arguments=f"{case.arguments} --timeout 60s")
    # The first load opens the connections to the origin, and is not counted.
    generate_load(case, node, 2, directory)
    subprocess.run(["callgrind_control", "--zero", str(node.pid)], check=True, capture_output=True)
    load = generate_load(case, node, seconds, directory)
    subprocess.run(["callgrind_control", "--dump", str(node.pid)], check=True, capture_output=True)
    if load.errors or not load.requests:
        raise SystemExit(f"{case.description}: {load.errors} of {load.requests} requests failed")
    threads = []
    for dump in directory.glob("counts.*-*"):
        threads.append(harness.sum_matches(r"(?m)^totals: (\d+)", dump.read_text(errors="replace")))
        dump.unlink()
    # The worker is by far the busiest thread.
    return max(threads) / load.requests


def count(binary: Path, cases: list[str], seconds: int) -> list[float]:
    with tempfile.TemporaryDirectory(prefix="instructions-") as name:
        directory = Path(name)
        write_fixtures(directory)
        with origin(directory), node_under_callgrind(binary, directory) as node:
            return [instructions_per_request(CASES[case], node, seconds, directory) for case in cases]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("old", type=Path)
    parser.add_argument("new", type=Path)
    parser.add_argument("--case", action="append", choices=LOAD_CASES, help="default: all")
    parser.add_argument("--seconds", type=int, default=5)
    options = parser.parse_args()
    harness.require("valgrind", "wrk", "h2load", "nginx", "taskset", "openssl")
    cases = options.case or LOAD_CASES
    counts = [count(binary, cases, options.seconds) for binary in (options.old, options.new)]
    has_failed = False
    for case, old, new in zip(cases, *counts, strict=True):
        is_met = new <= RATIO_MAX * old
        print(f"{'ok' if is_met else 'not ok'} - {case}: {old:,.0f} and {new:,.0f} instructions, ratio {new / old:.3f}")
        has_failed |= not is_met
    raise SystemExit(int(has_failed))


if __name__ == "__main__":
    main()
