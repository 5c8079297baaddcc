"""Writes CRDs for the kinds of the Gateway API that accept any content, so that tests need no copy of the real CRDs."""

import json
from pathlib import Path

GROUP = "gateway.networking.k8s.io"
PLURALS = {
    "GatewayClass": "gatewayclasses",
    "Gateway": "gateways",
    "HTTPRoute": "httproutes",
    "GRPCRoute": "grpcroutes",
    "TCPRoute": "tcproutes",
    "UDPRoute": "udproutes",
}


def write_schemaless_crds(directory: Path) -> Path:
    directory.mkdir()
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    for kind, plural in PLURALS.items():
        metadata = {"name": f"{plural}.{GROUP}", "annotations": {"api-approved.kubernetes.io": "unapproved, only for tests"}}
        spec = {
            "group": GROUP,
            "scope": "Cluster" if kind == "GatewayClass" else "Namespaced",
            "names": {"kind": kind, "plural": plural},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema, "subresources": {"status": {}}}],
        }
        head = "apiVersion: apiextensions.k8s.io/v1\nkind: CustomResourceDefinition\n"
        (directory / f"{plural}.yaml").write_text(f"{head}metadata: {json.dumps(metadata)}\nspec: {json.dumps(spec)}\n")
    return directory
