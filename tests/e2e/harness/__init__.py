"""The harness of all new system tests and benchmarks. It needs only Python's standard library. See ../README.md."""

from .load import LOAD_CPU, PROXY_CPU, Figures, LoadResult, extract, h2load, medians, milliseconds, verdict, wrk
from .nodes import BINARY, ENVIRONMENT, OPTIMISED_BINARY, AdminError, Node, cli_command, run_cluster
from .processes import TIMEOUT, capture, eventually, free_ports, is_listening, memory_group, pinned, require, server, stop, write
from .usage import cpu_seconds, process_tree, read_proc, resident_mib, sum_matches

__all__ = [
    "BINARY",
    "ENVIRONMENT",
    "LOAD_CPU",
    "OPTIMISED_BINARY",
    "PROXY_CPU",
    "TIMEOUT",
    "AdminError",
    "Figures",
    "LoadResult",
    "Node",
    "capture",
    "cli_command",
    "cpu_seconds",
    "eventually",
    "extract",
    "free_ports",
    "h2load",
    "is_listening",
    "medians",
    "memory_group",
    "milliseconds",
    "pinned",
    "process_tree",
    "read_proc",
    "require",
    "resident_mib",
    "run_cluster",
    "server",
    "stop",
    "sum_matches",
    "verdict",
    "write",
    "wrk",
]
