#!/usr/bin/env python3
"""Compares the CPU time of a request that has an `oidc` session with that of a request without a policy or a cookie.

    target/venv/bin/python benches/sessions.py [--rounds 5] [--seconds 2]

It needs wrk, nginx and PyPI's oidc-provider-mock. The provider is stopped after the login, so no measured request can depend on it.
"""

import argparse
import contextlib
import http.cookiejar
import json
import os
import socket
import statistics
import sys
import tempfile
import urllib.request
from pathlib import Path

from harness import LOAD_CPU, PROXY_CPU, cpu_seconds, pinned, require, server, write, wrk

# The variable is removed, because a node refuses unknown GOGATE_ variables.
BINARY = os.environ.pop("GOGATE_BIN", str(Path(__file__).parents[1] / "target/dist/gogate"))
RATIO_MAX = 1.3
USER = {"sub": "ada", "email": "ada@example.com", "name": "Ada Lovelace", "groups": ["staff", "engineering", "on-call"]}
# The last two routes show the cost of a session on a route that also has another policy.
ROUTES = {"plain": [], "session": ["login"], "filter": ["filter"], "filter-session": ["filter", "login"]}


def free_ports(count: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


def origin_command(directory: Path, port: int) -> list[str]:
    temporary = " ".join(f"{kind}_temp_path {directory};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    config = f"""daemon off; master_process off; pid {directory}/pid; error_log stderr; events {{}}
        http {{ access_log off; keepalive_requests 100000000; {temporary} server {{ listen 127.0.0.1:{port}; return 200 {"x" * 1024}; }} }}"""
    return pinned(LOAD_CPU, "nginx", "-c", write(directory / "nginx.conf", config))


def gateway_command(directory: Path, web: int, admin: int, origin: int, provider: int) -> list[str]:
    client = {"issuer": f"http://127.0.0.1:{provider}", "client_id": "gateway", "client_secret": "secret"}
    login = {**client, "require": {"groups": "staff"}, "forward_claims": {"email": "X-Email"}}
    document = {
        "listeners": {"web": {"address": f"127.0.0.1:{web}"}},
        "services": {"app": {"endpoints": [f"127.0.0.1:{origin}"]}},
        "policies": {"login": {"oidc": login}, "filter": {"ip_allow": ["127.0.0.1"]}},
        "routes": [{"name": name, "match": {"path": f"/{name}"}, "service": "app", "policies": names} for name, names in ROUTES.items()],
    }
    node = {
        "node": {"name": "bench", "data_dir": str(directory / "data"), "workers": 1},
        "admin": {"listen": f"127.0.0.1:{admin}"},
        "gateway": {"file": write(directory / "gateway.yaml", json.dumps(document))},
        "drain": {"wait": "0s"},
    }
    return pinned(PROXY_CPU, BINARY, "serve", "--config", write(directory / "node.yaml", json.dumps(node)))


def log_in(url: str) -> str:
    """Returns the header with the session's cookie."""
    jar = http.cookiejar.CookieJar()
    browser = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor(jar))
    browser.addheaders = [("Accept", "text/html")]
    with browser.open(url) as form:
        browser.open(form.url, data=b"sub=ada").close()
    return "Cookie: " + "; ".join(f"{cookie.name}={cookie.value}" for cookie in jar if not cookie.name.endswith(("-round", "-logout")))


def microseconds_per_request(pid: int, url: str, seconds: int, arguments: list[str]) -> float:
    before = cpu_seconds(pid)
    result = wrk(url, seconds, ["-c64", *arguments])
    if result.errors:
        raise SystemExit(f"{result.errors} requests to {url} failed")
    return (cpu_seconds(pid) - before) / result.requests * 1e6


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=2)
    options = parser.parse_args()
    mock = str(Path(sys.executable).with_name("oidc-provider-mock"))
    require("wrk", "nginx", mock)
    web, admin, origin, provider = free_ports(4)
    samples: dict[str, list[float]] = {name: [] for name in ROUTES}
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        stack.enter_context(server(origin_command(directory, origin), origin, directory / "nginx.log"))
        pid = stack.enter_context(server(gateway_command(directory, web, admin, origin, provider), web, directory / "gogate.log"))
        with server([mock, "--port", str(provider), "--user-claims", json.dumps(USER)], provider, directory / "provider.log"):
            cookie = log_in(f"http://127.0.0.1:{web}/session")
        for name in list(ROUTES) * options.rounds:
            arguments = ["-H", cookie] if "login" in ROUTES[name] else []
            samples[name].append(microseconds_per_request(pid, f"http://127.0.0.1:{web}/{name}", options.seconds, arguments))
    costs = {name: statistics.median(values) for name, values in samples.items()}
    for name, cost in costs.items():
        print(f"{name:15} {cost:7.2f} µs  {cost / costs['plain']:.2f}")
    is_met = costs["session"] <= RATIO_MAX * costs["plain"]
    print(f"{'ok' if is_met else 'not ok'} - a session of {len(cookie)} bytes costs at most {RATIO_MAX} times a plain request")
    sys.exit(not is_met)


if __name__ == "__main__":
    main()
