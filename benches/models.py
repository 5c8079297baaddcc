#!/usr/bin/env python3
"""Compares the CPU time of a `models` route with LiteLLM's, and measures the memory of open streams and the delay of the first token.

    benches/models.py [BINARY] [--quick] [--only cpu|memory|delay]

Both proxies have one worker and a CPU of their own, and call the same provider, model_provider.py. A request has a prompt of 1 KiB and a response of 50
tokens, which a stream delivers 10 ms apart. gogate checks a consumer's key, enforces token limits and records the usage. LiteLLM runs without a database, and
only checks its master key.

It needs h2load, and `litellm` in PATH (PyPI: litellm[proxy]). Without LiteLLM, the comparison is skipped. The script runs in a network namespace of its
own, so that LiteLLM cannot contact other hosts. That needs root or unprivileged user namespaces.
"""

import argparse
import contextlib
import dataclasses
import http.client
import json
import os
import resource
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from harness import LOAD_CPU, PROXY_CPU, Node, capture, cpu_seconds, free_ports, pinned, require, server, sum_matches, verdict, write
from model_provider import INPUT_TOKENS
from single_node import add_binary_argument, run_node

CPU_FACTOR_MIN = 50
OPEN_STREAMS = 5000
MEMORY_MIB_MAX = 100
DELAY_MS_MAX = 1
OUTPUT_TOKENS = 50
CONNECTIONS = 64
PATH = "/v1/chat/completions"
LITELLM_KEY = "sk-a-made-up-master-key-0123456789"
LITELLM_START_TIMEOUT_S = 180
NAMESPACE_VARIABLE = "BENCH_HAS_OWN_NETWORK"
# Both proxies finish their accounting after the response has ended.
SETTLE_S = 0.5


@dataclasses.dataclass(frozen=True)
class Target:
    """A server that accepts chat completions with this key."""

    pid: int
    port: int
    key: str


def request_body(**keys: object) -> str:
    return json.dumps({"model": "fast", "messages": [{"role": "user", "content": "word " * 205}], "max_tokens": OUTPUT_TOKENS, **keys})


@contextlib.contextmanager
def run_provider(directory: Path) -> Iterator[Target]:
    (port,) = free_ports(1)
    command = [sys.executable, str(Path(__file__).with_name("model_provider.py")), str(port)]
    with server(command, port, directory / "provider.log") as pid:
        yield Target(pid, port, "key-of-the-provider")


@contextlib.contextmanager
def run_gogate(binary: str, provider: Target) -> Iterator[tuple[Node, Target]]:
    service = {
        "endpoints": [f"127.0.0.1:{provider.port}"],
        "provider": {"key": provider.key},
        "pool": {"max_connections": 2 * OPEN_STREAMS},
        "timeouts": {"idle": "10m"},
    }
    sections = {
        "services": {"provider": service},
        "plans": {"team": {"token_quota": 10**12, "token_rate": 10**9}},
        "policies": {"teams": {"api_key": {"consumers": True}}},
        "routes": [{"name": "models", "policies": ["teams"], "models": {"fast": [{"service": "provider", "model": "small-2026"}]}}],
    }
    with run_node(binary, sections) as node:
        node.call("PUT", "/v1/consumers/team", {"plan": "team"})
        yield node, Target(node.pid, node.web_port, node.call("POST", "/v1/consumers/team/keys", {})["key"])


@contextlib.contextmanager
def run_litellm(directory: Path, provider: Target) -> Iterator[Target]:
    parameters = {"model": "openai/small-2026", "api_base": f"http://127.0.0.1:{provider.port}/v1", "api_key": provider.key}
    config = {
        "model_list": [{"model_name": "fast", "litellm_params": parameters}],
        "litellm_settings": {"telemetry": False},
        "general_settings": {"master_key": LITELLM_KEY},
    }
    (port,) = free_ports(1)
    arguments = ["--config", write(directory / "litellm.yaml", json.dumps(config)), "--host", "127.0.0.1", "--port", str(port)]
    # Without these variables, LiteLLM tries to download the files when it starts.
    bundled = ("MODEL_COST_MAP", "ANTHROPIC_BETA_HEADERS", "AUTOROUTER_PRESETS", "BLOG_POSTS", "POLICY_TEMPLATES")
    environment = {"PATH": os.environ["PATH"], "HOME": str(directory), "LITELLM_LOG": "ERROR", "LITELLM_MODE": "PRODUCTION"}
    environment |= {f"LITELLM_LOCAL_{name}": "True" for name in bundled}
    with server(pinned(PROXY_CPU, "litellm", *arguments), port, directory / "litellm.log", environment, LITELLM_START_TIMEOUT_S) as pid:
        yield Target(pid, port, LITELLM_KEY)


def microseconds_per_request(target: Target, body_file: str, requests: int) -> float:
    """Sends a fixed number of requests, because a fixed duration would leave the slower proxy with many unfinished ones."""
    headers = ["-H", f"Authorization: Bearer {target.key}", "-H", "Content-Type: application/json"]
    load = ["h2load", "--h1", f"-n{requests}", f"-c{CONNECTIONS}", "-d", body_file, *headers, f"http://127.0.0.1:{target.port}{PATH}"]
    before = cpu_seconds(target.pid)
    report = capture(pinned(LOAD_CPU, *load))
    if sum_matches(r"(\d+) succeeded", report) != requests:
        raise SystemExit(f"some requests failed:\n{report}")
    time.sleep(SETTLE_S)
    return (cpu_seconds(target.pid) - before) / requests * 1e6


def compare_cpu(binary: str, directory: Path, provider: Target, rounds: int) -> list[bool]:
    # Whether the response is streamed, and the number of requests in a round of gogate and in a round of LiteLLM.
    cases = {"whole": (False, 160 * CONNECTIONS, 4 * CONNECTIONS), "streamed": (True, 6 * CONNECTIONS, 2 * CONNECTIONS)}
    results, sent = [], 0
    with run_gogate(binary, provider) as (node, gogate), run_litellm(directory, provider) as litellm:
        for name, (is_streamed, own_requests, peer_requests) in cases.items():
            body_file = write(directory / "body.json", request_body(stream=is_streamed))
            for target in (gogate, litellm):
                microseconds_per_request(target, body_file, CONNECTIONS)
            loads = [(gogate, own_requests), (litellm, peer_requests)]
            samples = [[microseconds_per_request(target, body_file, requests) for target, requests in loads] for _ in range(rounds)]
            sent += CONNECTIONS + rounds * own_requests
            own, peers = map(statistics.median, zip(*samples, strict=True))
            claim = f"a {name} response costs at most 1/{CPU_FACTOR_MIN} of LiteLLM's CPU time: {own:.0f} µs and {peers:.0f} µs, 1/{peers / own:.0f}"
            results.append(verdict(own * CPU_FACTOR_MIN <= peers, claim))
        tokens = node.call("GET", "/v1/consumers/team/usage")["tokens"]
    is_exact = (tokens["input"], tokens["output"]) == (sent * INPUT_TOKENS, sent * OUTPUT_TOKENS)
    return [
        *results,
        verdict(is_exact, f"the tokens of all {sent} requests are recorded: {tokens['input']} input, {tokens['output']} output"),
    ]


def connect(target: Target) -> contextlib.closing[http.client.HTTPConnection]:
    return contextlib.closing(http.client.HTTPConnection("127.0.0.1", target.port, timeout=30))


def read_first_token(connection: http.client.HTTPConnection, target: Target, body: str) -> http.client.HTTPResponse:
    connection.request("POST", PATH, body, {"Authorization": f"Bearer {target.key}", "Content-Type": "application/json"})
    response = connection.getresponse()
    if b" word" not in (line := response.readline()):
        raise SystemExit(f"the stream does not begin with a token: {response.status} {line!r}")
    return response


def measure_memory(binary: str, provider: Target) -> bool:
    body = request_body(stream=True, user="hold")
    with run_gogate(binary, provider) as (node, gogate), contextlib.ExitStack() as streams:
        before = node.memory_mib("VmRSS")
        for _ in range(OPEN_STREAMS):
            read_first_token(streams.enter_context(connect(gogate)), gogate, body)
        peak = node.memory_mib("VmHWM")
        if (descriptors := len(os.listdir(f"/proc/{node.pid}/fd"))) < 2 * OPEN_STREAMS:
            raise SystemExit(f"some streams have ended, because the node has only {descriptors} open files")
    each_kib = (peak - before) * 1024 / OPEN_STREAMS
    claim = f"a node with {OPEN_STREAMS} open streams uses under {MEMORY_MIB_MAX} MiB: {peak:.1f} MiB, {each_kib:.1f} KiB for each stream"
    return verdict(peak < MEMORY_MIB_MAX, claim)


def first_token_ms(connection: http.client.HTTPConnection, target: Target) -> float:
    body = request_body(stream=True, max_tokens=2)
    began = time.perf_counter()
    response = read_first_token(connection, target, body)
    elapsed = time.perf_counter() - began
    response.read()
    return elapsed * 1000


def measure_delay(binary: str, provider: Target, requests: int) -> bool:
    with run_gogate(binary, provider) as (_, gogate), connect(provider) as direct, connect(gogate) as proxied:
        samples = [(first_token_ms(direct, provider), first_token_ms(proxied, gogate)) for _ in range(requests)]
    without, through = (statistics.quantiles(times, n=100) for times in zip(*samples, strict=True))
    delay = through[49] - without[49]
    figures = f"{delay:.2f} ms at the median; the 99th percentile is {without[98]:.2f} ms without gogate and {through[98]:.2f} ms with it"
    return verdict(delay < DELAY_MS_MAX, f"the first token is delayed by less than {DELAY_MS_MAX} ms: {figures}")


def enter_network_namespace() -> None:
    """Restarts the script in a new network namespace, unless it has already been restarted."""
    if os.environ.get(NAMESPACE_VARIABLE):
        return
    os.environ[NAMESPACE_VARIABLE] = "true"
    user = [] if os.geteuid() == 0 else ["--map-root-user"]
    os.execvp("unshare", ["unshare", "--net", *user, "sh", "-c", 'ip link set lo up && exec "$@"', "sh", sys.executable, *sys.argv])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_binary_argument(parser)
    parser.add_argument("--quick", action="store_true", help="one round instead of three, and fewer samples of the delay")
    parser.add_argument("--only", choices=["cpu", "memory", "delay"])
    options = parser.parse_args()
    enter_network_namespace()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    os.sched_setaffinity(0, {LOAD_CPU})
    results = []
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="gogate-models-")))
        provider = stack.enter_context(run_provider(directory))
        if options.only in (None, "cpu") and not shutil.which("litellm"):
            print("skipped - the CPU time of language models, because LiteLLM is not installed (PyPI: litellm[proxy])")
        elif options.only in (None, "cpu"):
            require("h2load")
            results += compare_cpu(options.binary, directory, provider, rounds=1 if options.quick else 3)
        if options.only in (None, "memory"):
            results.append(measure_memory(options.binary, provider))
        if options.only in (None, "delay"):
            results.append(measure_delay(options.binary, provider, requests=100 if options.quick else 500))
    sys.exit(not all(results))


if __name__ == "__main__":
    main()
