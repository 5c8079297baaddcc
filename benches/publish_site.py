#!/usr/bin/env python3
"""Compares publishing a site on three nodes with copying it three times.

    benches/publish_site.py [--files 30000] [--bytes 4000] [--rounds 3]

The nodes and the copies share one disk. It exits with 1 if a requirement is not met.
"""

import argparse
import contextlib
import os
import statistics
import subprocess
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from harness import ENVIRONMENT, OPTIMISED_BINARY, Node, cli_command, run_cluster

NODES = 3
FILES_PER_DIRECTORY = 100


def build_site(directory: Path, files: int, size: int) -> Path:
    for number in range(files):
        section = directory / str(number // FILES_PER_DIRECTORY)
        section.mkdir(parents=True, exist_ok=True)
        (section / f"{number}.html").write_bytes(os.urandom(size))
    os.sync()
    return directory


def seconds_of(*commands: Sequence[str | Path]) -> float:
    began = time.perf_counter()
    for command in commands:
        result = subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True, check=False)
        if result.returncode != 0:
            raise SystemExit(result.stderr)
    return time.perf_counter() - began


def measure(files: int, size: int) -> tuple[float, float, float, float]:
    """Returns the seconds for the copies, a first publication, a changed file, and a site with a tenth of the files."""
    with contextlib.ExitStack() as cleanup:
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="gogate-publish-")))
        nodes = [Node(directory, name=f"n{index}", binary=OPTIMISED_BINARY, is_quiet=True) for index in range(NODES)]
        cleanup.enter_context(run_cluster(nodes))

        def publish(site: Path) -> float:
            return seconds_of(cli_command(nodes[:1], "site", "publish", site, "--name", site.name))

        publish(build_site(directory / "warm-up", 1, size))
        tenth = publish(build_site(directory / "small", files // 10, size))
        site = build_site(directory / "large", files, size)
        copy_commands = [["cp", "-r", str(site), str(directory / f"copy{index}")] for index in range(NODES)]
        copies = seconds_of(*copy_commands, ["sync"])
        first = publish(site)
        (site / "0/0.html").write_text("changed")
        return copies, first, publish(site), tenth


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for option, default in {"--files": 30_000, "--bytes": 4000, "--rounds": 3}.items():
        parser.add_argument(option, type=int, default=default)
    options = parser.parse_args()
    rounds = [measure(options.files, options.bytes) for _ in range(options.rounds)]
    copies, first, changed, tenth = map(statistics.median, zip(*rounds, strict=True))
    results = [
        (first <= 3 * copies, f"publishing {options.files:,} files takes {first:.1f} s, and three copies take {copies:.1f} s"),
        (changed <= 2, f"a release that changes one file takes {changed:.2f} s"),
        (first <= 12 * tenth, f"a tenth of the files takes {tenth:.2f} s"),
    ]
    for is_met, result in results:
        print(f"{'ok' if is_met else 'not ok'} - {result}")
    raise SystemExit(int(not all(is_met for is_met, _ in results)))


if __name__ == "__main__":
    main()
