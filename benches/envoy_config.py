"""Configures an Envoy at the edge, whose filters call the cluster `extension`."""

import json
from collections.abc import Sequence
from pathlib import Path

from harness import PROXY_CPU, pinned, write

TYPE_PREFIX = "type.googleapis.com/envoy.extensions."


def address(port: int) -> object:
    return {"socket_address": {"address": "127.0.0.1", "port_value": port}}


def typed(name: str, type_name: str, **keys: object) -> dict[str, object]:
    return {"name": name, "typed_config": {"@type": TYPE_PREFIX + type_name, **keys}}


def cluster(name: str, port: int, is_http2: bool = False) -> object:
    options = "upstreams.http.v3.HttpProtocolOptions"
    http2 = {f"envoy.extensions.{options}": {"@type": TYPE_PREFIX + options, "explicit_http_config": {"http2_protocol_options": {}}}}
    return {
        "name": name,
        "load_assignment": {"cluster_name": name, "endpoints": [{"lb_endpoints": [{"endpoint": {"address": address(port)}}]}]},
        "typed_extension_protocol_options": http2 if is_http2 else {},
    }


def extension_filter(name: str, kind: str, **keys: object) -> dict[str, object]:
    service = {"envoy_grpc": {"cluster_name": "extension"}}
    if kind == "ext_authz":
        return typed(name, "filters.http.ext_authz.v3.ExtAuthz", grpc_service={**service, "timeout": "5s"}, **keys)
    return typed(name, "filters.http.ext_proc.v3.ExternalProcessor", grpc_service=service, message_timeout="5s", **keys)


def command(directory: Path, port: int, filters: Sequence[object], routes: Sequence[object], clusters: Sequence[object]) -> list[str]:
    """Writes the configuration, and returns the command that runs Envoy with one worker."""
    manager = typed(
        "http",
        "filters.network.http_connection_manager.v3.HttpConnectionManager",
        stat_prefix="web",
        use_remote_address=True,
        route_config={"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": routes}]},
        http_filters=[*filters, typed("router", "filters.http.router.v3.Router")],
    )
    resources = {"listeners": [{"address": address(port), "filter_chains": [{"filters": [manager]}]}], "clusters": clusters}
    config = write(directory / "envoy.json", json.dumps({"static_resources": resources}))
    return pinned(PROXY_CPU, "envoy", "-c", config, "--concurrency", "1", "--disable-hot-restart", "-l", "error")
