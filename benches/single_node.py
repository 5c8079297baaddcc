"""A gogate node with one worker on the proxy's CPU, as most benchmarks measure it."""

import argparse
import contextlib
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path

from harness import OPTIMISED_BINARY, PROXY_CPU, Node, pinned


def add_binary_argument(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("binary", nargs="?", default=str(OPTIMISED_BINARY), help="default: $GOGATE_BIN, or else target/dist/gogate")


@contextlib.contextmanager
def run_node(binary: Path | str, sections: Mapping[str, object]) -> Iterator[Node]:
    """Runs a node whose document has these sections, and a listener at the node's `web_port`."""
    document = {"listeners": {"web": {"address": "127.0.0.1:0"}}, **sections}
    with (
        tempfile.TemporaryDirectory(prefix="gogate-bench-") as directory,
        Node(Path(directory), document=document, binary=binary, prefix=pinned(PROXY_CPU), is_quiet=True) as node,
    ):
        yield node
