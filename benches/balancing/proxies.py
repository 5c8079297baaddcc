"""Translates one description of a service into the best configuration that each proxy has for it."""

import contextlib
import dataclasses
import json
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from harness import OPTIMISED_BINARY, Node, eventually, free_ports, is_listening, server, write

from .instances import HEALTH_PATH

# Every proxy that has such a setting gets these values.
CHECK_INTERVAL_MS, CHECK_TIMEOUT_MS, CHECKS_TO_FAIL = 250, 1000, 2
EJECTION_S = 10
RETRIES, CONNECT_TIMEOUT_MS, QUEUE_TIMEOUT_S = 3, 1000, 30


@dataclasses.dataclass(frozen=True)
class Setup:
    """What the operator asks of the proxy. A proxy that lacks a feature uses the closest one that it has."""

    ports: Sequence[int]
    least_connections: bool = False
    weights: Sequence[int] = ()
    # The last instance is a backup.
    has_backup: bool = False
    max_requests: int | None = None
    checks_health: bool = False
    # An instance is ejected after this many consecutive failures.
    errors_to_eject: int | None = None
    # Idempotent requests are retried after any failure. All requests go to another instance if connecting fails.
    retries: bool = False
    timeout_s: int = 60
    slow_start_s: int | None = None
    is_grpc: bool = False

    @property
    def min_retries(self) -> int:
        """The minimum of a retry budget. Envoy's default of 3 would refuse the retries after an instance has failed."""
        return 100 if self.checks_health or not self.retries else 3

    def servers(self) -> Iterator[tuple[int, int, bool]]:
        """Yields the port and weight of each instance, and whether it is a backup."""
        for index, port in enumerate(self.ports):
            yield port, self.weights[index] if self.weights else 1, self.has_backup and index == len(self.ports) - 1


# Runs a proxy in a directory with a number of workers, and yields its port.
Proxy = Callable[[Setup, Path, int], contextlib.AbstractContextManager[int]]


@contextlib.contextmanager
def gogate(setup: Setup, directory: Path, workers: int) -> Iterator[int]:
    service: dict[str, object] = {
        "endpoints": [
            {"address": f"127.0.0.1:{port}", "weight": weight, "priority": int(is_backup)} for port, weight, is_backup in setup.servers()
        ],
        "balance": "least_connections" if setup.least_connections else "weighted_round_robin" if setup.weights else "round_robin",
        "timeouts": {"connect": f"{CONNECT_TIMEOUT_MS}ms", "request": f"{setup.timeout_s}s"},
        "protocol": "h2c" if setup.is_grpc else "http1",
    }
    service["pool"] = pool = {"min_retries": setup.min_retries}
    if setup.max_requests:
        pool["max_requests"] = setup.max_requests
        service["timeouts"] = {"queue": f"{QUEUE_TIMEOUT_S}s"}
    if setup.checks_health:
        times = {"interval": f"{CHECK_INTERVAL_MS}ms", "timeout": f"{CHECK_TIMEOUT_MS}ms"}
        service["health_check"] = {"path": HEALTH_PATH, "unhealthy_after": CHECKS_TO_FAIL, "healthy_after": 1, **times}
    if setup.errors_to_eject:
        service["outlier"] = {"consecutive_errors": setup.errors_to_eject, "eject_for": f"{EJECTION_S}s"}
    if setup.slow_start_s:
        service["slow_start"] = f"{setup.slow_start_s}s"
    route: dict[str, object] = {"name": "app", "service": "app"}
    if setup.retries:
        route["retries"] = {"attempts": RETRIES, "on": ["connect", "reset", "timeout", "503"]}
    document = {"listeners": {"web": {"address": "127.0.0.1:0"}}, "services": {"app": service}, "routes": [route]}
    with Node(directory, {"node": {"workers": workers}}, document, binary=OPTIMISED_BINARY, is_quiet=True) as node:
        eventually("the listener is open", lambda: is_listening(node.web_port))
        yield node.web_port


@contextlib.contextmanager
def haproxy(setup: Setup, directory: Path, workers: int) -> Iterator[int]:
    [port] = free_ports(1)
    protocol = "proto h2" if setup.is_grpc else ""
    lines = [
        f"global\nnbthread {workers}\nmaxconn 8000\nlisten web\nmode http\nbind 127.0.0.1:{port} {protocol}",
        f"balance {'leastconn' if setup.least_connections else 'roundrobin'}",
        f"timeout connect {CONNECT_TIMEOUT_MS}ms\ntimeout client 60s\ntimeout server {setup.timeout_s}s",
        f"timeout queue {QUEUE_TIMEOUT_S}s\ntimeout check {CHECK_TIMEOUT_MS}ms\noption abortonclose",
        f"retries {RETRIES if setup.retries else len(setup.ports)}\noption redispatch 1",
    ]
    options = [protocol]
    if setup.retries:
        lines.append("retry-on conn-failure empty-response response-timeout 503\nhttp-request disable-l7-retry if METH_POST")
    if setup.max_requests:
        # A client with fewer connections goes first in the queue.
        lines.append("stick-table type ip size 1k store conn_cur\nhttp-request track-sc0 src\nhttp-request set-priority-class sc0_conn_cur")
        options.append(f"maxconn {setup.max_requests}")
    if setup.checks_health or setup.errors_to_eject:
        lines.append(f"option httpchk GET {HEALTH_PATH}")
        options.append(f"check inter {CHECK_INTERVAL_MS}ms fall {CHECKS_TO_FAIL} rise 1")
    if setup.errors_to_eject:
        # Only the health check brings an instance back, so the ejection lasts for `rise` checks.
        options.append(
            f"observe layer7 error-limit {setup.errors_to_eject} on-error mark-down rise {EJECTION_S * 1000 // CHECK_INTERVAL_MS}"
        )
    if setup.slow_start_s:
        options.append(f"slowstart {setup.slow_start_s}s")
    for own_port, weight, is_backup in setup.servers():
        # A slow start scales the weight, which therefore needs some range.
        own_weight = 100 if setup.slow_start_s else weight
        lines.append(f"server s{own_port} 127.0.0.1:{own_port} weight {own_weight} {'backup' if is_backup else ''} {' '.join(options)}")
    with server(["haproxy", "-db", "-f", write(directory / "haproxy.cfg", "\n".join(lines) + "\n")], port, directory / "haproxy.log"):
        yield port


@contextlib.contextmanager
def nginx(setup: Setup, directory: Path, workers: int) -> Iterator[int]:
    """Open-source nginx has no health checks, queue or slow start. `max_fails` takes the place of health checks."""
    [port] = free_ports(1)
    if setup.errors_to_eject:
        options = f"max_fails={setup.errors_to_eject} fail_timeout={EJECTION_S}s"
    else:
        options = "max_fails=1 fail_timeout=1s" if setup.checks_health or not setup.retries else "max_fails=0"
    servers = "".join(
        f"server 127.0.0.1:{own_port} weight={weight} max_conns={setup.max_requests or 0} {options} {'backup' if is_backup else ''};"
        for own_port, weight, is_backup in setup.servers()
    )
    tries = RETRIES + 1 if setup.retries else 0
    forwarding = f"""proxy_pass http://app; proxy_http_version 1.1; proxy_set_header Connection ''; proxy_buffering off;
        proxy_connect_timeout {CONNECT_TIMEOUT_MS}ms; proxy_read_timeout {setup.timeout_s}s;
        proxy_next_upstream error timeout {"http_503" if setup.retries or setup.errors_to_eject else ""}; proxy_next_upstream_tries {tries};"""
    temporary = "".join(f"{kind}_temp_path {directory}/{kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    text = f"""daemon off; worker_processes {workers}; pid {directory}/nginx.pid; events {{ worker_connections 9000; }}
        http {{ access_log off; {temporary}
            upstream app {{ zone app 1m; {"least_conn;" if setup.least_connections else ""} {servers} keepalive 64; }}
            server {{ listen 127.0.0.1:{port} backlog=4096 {"http2" if setup.is_grpc else ""};
                location / {{ {"grpc_pass app;" if setup.is_grpc else forwarding} }} }} }}"""
    with server(
        ["nginx", "-e", "stderr", "-p", str(directory), "-c", write(directory / "nginx.conf", text)], port, directory / "nginx.log"
    ):
        yield port


def envoy_address(port: int) -> dict[str, object]:
    return {"address": {"socket_address": {"address": "127.0.0.1", "port_value": port}}}


def envoy_cluster(setup: Setup) -> dict[str, object]:
    endpoints = [
        {"priority": priority, "lb_endpoints": own}
        for priority in (0, 1)
        if (
            own := [
                {"endpoint": envoy_address(port), "load_balancing_weight": weight}
                for port, weight, is_backup in setup.servers()
                if is_backup == priority
            ]
        )
    ]
    limits = dict.fromkeys(("max_connections", "max_pending_requests", "max_requests"), 100_000)
    budget = {"min_retry_concurrency": setup.min_retries}
    cluster: dict[str, Any] = {
        "name": "app",
        "connect_timeout": f"{CONNECT_TIMEOUT_MS / 1000}s",
        "load_assignment": {"cluster_name": "app", "endpoints": endpoints},
        "circuit_breakers": {"thresholds": [{**limits, "retry_budget": budget}]},
        # Unhealthy instances are used only if none is healthy, and a change of health applies at once.
        "common_lb_config": {"healthy_panic_threshold": {"value": 1}, "update_merge_window": "0s"},
    }
    if setup.least_connections or setup.max_requests:
        cluster |= {"lb_policy": "LEAST_REQUEST", "least_request_lb_config": {"choice_count": 128}}
    if setup.max_requests:
        cluster["circuit_breakers"]["per_host_thresholds"] = [{"max_connections": setup.max_requests}]
    if setup.checks_health:
        times = dict.fromkeys(("interval", "no_traffic_interval"), f"{CHECK_INTERVAL_MS / 1000}s") | {
            "timeout": f"{CHECK_TIMEOUT_MS / 1000}s"
        }
        thresholds = {"unhealthy_threshold": CHECKS_TO_FAIL, "healthy_threshold": 1}
        cluster["health_checks"] = [{"http_health_check": {"path": HEALTH_PATH}, "reuse_connection": False, **times, **thresholds}]
    if setup.errors_to_eject:
        cluster["outlier_detection"] = {
            "consecutive_5xx": setup.errors_to_eject,
            "base_ejection_time": f"{EJECTION_S}s",
            "max_ejection_percent": 50,
            "successful_active_health_check_uneject_host": False,
        }
    if setup.slow_start_s:
        cluster["round_robin_lb_config"] = {"slow_start_config": {"slow_start_window": f"{setup.slow_start_s}s"}}
    if setup.is_grpc:
        cluster["http2_protocol_options"] = {}
    return cluster


@contextlib.contextmanager
def envoy(setup: Setup, directory: Path, workers: int) -> Iterator[int]:
    [port] = free_ports(1)
    types = "type.googleapis.com/envoy.extensions."
    other_host = {"name": "other", "typed_config": {"@type": types + "retry.host.previous_hosts.v3.PreviousHostsPredicate"}}

    def route(match: dict[str, object], retry_on: str) -> dict[str, object]:
        retries: dict[str, object] = {
            "retry_on": retry_on,
            "num_retries": RETRIES if setup.retries else len(setup.ports),
            "per_try_timeout": f"{setup.timeout_s}s",
            "retry_host_predicate": [other_host],
            "host_selection_retry_max_attempts": 20,
        }
        if setup.has_backup:
            next_priority = {"@type": types + "retry.priority.previous_priorities.v3.PreviousPrioritiesConfig", "update_frequency": 1}
            retries["retry_priority"] = {"name": "next", "typed_config": next_priority}
        return {"match": {"prefix": "/", **match}, "route": {"cluster": "app", "timeout": "0s", "retry_policy": retries}}

    is_get: dict[str, object] = {"headers": [{"name": ":method", "string_match": {"exact": "GET"}}]}
    routes = [route(is_get, "5xx" if setup.retries else "connect-failure"), route({}, "connect-failure")]
    manager = {
        "@type": types + "filters.network.http_connection_manager.v3.HttpConnectionManager",
        "stat_prefix": "web",
        "http_filters": [{"name": "router", "typed_config": {"@type": types + "filters.http.router.v3.Router"}}],
        "route_config": {"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": routes}]},
    }
    listener = {**envoy_address(port), "filter_chains": [{"filters": [{"name": "http", "typed_config": manager}]}]}
    file = write(directory / "envoy.json", json.dumps({"static_resources": {"listeners": [listener], "clusters": [envoy_cluster(setup)]}}))
    with server(
        ["envoy", "--disable-hot-restart", "--concurrency", str(workers), "-l", "error", "-c", file], port, directory / "envoy.log"
    ):
        yield port


PROXIES: dict[str, Proxy] = {"gogate": gogate, "haproxy": haproxy, "nginx": nginx, "envoy": envoy}
