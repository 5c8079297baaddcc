"""Builds the Kubernetes objects that the tests create."""

from .rig.api import Json

NAMESPACE = "default"
CLASS = "gogate"
ECHO_PORT = 3000


def manifest(api_version: str, kind: str, name: str, metadata: Json | None = None, **fields: object) -> Json:
    return {"apiVersion": api_version, "kind": kind, "metadata": {"name": name, "namespace": NAMESPACE, **(metadata or {})}, **fields}


def pod(name: str, app: str) -> Json:
    return manifest("v1", "Pod", name, {"labels": {"app": app}}, spec={"containers": [{"name": "echo", "image": "echo"}]})


def deployment(name: str, replicas: int, pre_stop_seconds: int) -> Json:
    container = {"name": "echo", "image": "echo", "lifecycle": {"preStop": {"sleep": {"seconds": pre_stop_seconds}}}}
    template = {"metadata": {"labels": {"app": name}}, "spec": {"containers": [container]}}
    return manifest(
        "apps/v1", "Deployment", name, spec={"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template}
    )


def service(name: str, **spec: object) -> Json:
    return manifest(
        "v1", "Service", name, spec={"selector": {"app": name}, "ports": [{"name": "http", "port": 80, "targetPort": ECHO_PORT}], **spec}
    )


def endpoint_slice(headless_service: str, addresses: list[str]) -> Json:
    labels = {"kubernetes.io/service-name": headless_service, "service.kubernetes.io/headless": ""}
    endpoints = [{"addresses": [address], "conditions": {"ready": True}} for address in addresses]
    fields = {"addressType": "IPv4", "ports": [{"name": "http", "port": ECHO_PORT}], "endpoints": endpoints}
    return manifest("discovery.k8s.io/v1", "EndpointSlice", headless_service, {"labels": labels}, **fields)


def secret(name: str, data: dict[str, str], kind: str = "Opaque") -> Json:
    return manifest("v1", "Secret", name, type=kind, stringData=data)


def ingress(
    name: str, host: str, backend: str, path: str = "/", path_type: str = "Prefix", tls: str = "", nginx: Json | None = None
) -> Json:
    """`tls` is the name of a Secret, and `nginx` contains annotations of ingress-nginx without their prefix."""
    paths = [{"path": path, "pathType": path_type, "backend": {"service": {"name": backend, "port": {"number": 80}}}}]
    spec = {"ingressClassName": CLASS, "rules": [{"host": host, "http": {"paths": paths}}]}
    if tls:
        spec["tls"] = [{"hosts": [host], "secretName": tls}]
    annotations = {f"nginx.ingress.kubernetes.io/{key}": value for key, value in (nginx or {}).items()}
    return manifest("networking.k8s.io/v1", "Ingress", name, {"annotations": annotations}, spec=spec)


def gateway() -> Json:
    spec = {"gatewayClassName": CLASS, "listeners": [{"name": "http", "protocol": "HTTP", "port": 80}]}
    return manifest("gateway.networking.k8s.io/v1", "Gateway", "web", spec=spec)


def http_route(name: str, host: str, backend: str) -> Json:
    spec = {"parentRefs": [{"name": "web"}], "hostnames": [host], "rules": [{"backendRefs": [{"name": backend, "port": 80}]}]}
    return manifest("gateway.networking.k8s.io/v1", "HTTPRoute", name, spec=spec)
