"""A small client of the Kubernetes API server."""

import contextlib
import functools
import json
import ssl
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx

from .network import API_PORT, NODE, NODE_IP

Json = dict[str, Any]


class Api:
    """Raises `OSError` for a failed connection and for an error status."""

    def __init__(self, ca: Path, token: str) -> None:
        self.ca = ca
        self.token = token

    @functools.cached_property
    def client(self) -> httpx.Client:
        # The client is created on first use, because the API server writes the CA file when it starts.
        context, headers = ssl.create_default_context(cafile=self.ca), {"Authorization": f"Bearer {self.token}"}
        return httpx.Client(base_url=f"https://{NODE_IP}:{API_PORT}", verify=context, headers=headers, timeout=90, trust_env=False)

    @contextlib.contextmanager
    def open(self, method: str, path: str, body: Json | None = None) -> Iterator[httpx.Response]:
        content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        try:
            with self.client.stream(method, path, json=body, headers={"Content-Type": content_type}) as response:
                if not response.is_success:
                    raise OSError(f"{method} {path}: {response.status_code} {response.read().decode()[:500]}")
                yield response
        except httpx.TransportError as error:
            raise ConnectionError(repr(error)) from error

    def call(self, method: str, path: str, body: Json | None = None) -> Json:
        with self.open(method, path, body) as response:
            text = response.read()
        result: Json = json.loads(text) if text.startswith(b"{") else {"text": text.decode()}
        return result

    def create(self, *items: Json) -> None:
        for item in items:
            self.call("POST", collection_of(item), item)

    def get(self, item: Json) -> Json:
        return self.call("GET", path_of(item))

    def patch(self, item: Json, changes: Json) -> Json:
        return self.call("PATCH", path_of(item), changes)

    def delete(self, item: Json) -> None:
        self.call("DELETE", path_of(item))

    def follow(self, path: str, changed: Callable[[Json], None], removed: Callable[[str], None]) -> None:
        """Reports each object at `path` after every change, and the uid of each one that disappears."""
        known: set[str] = set()
        while True:
            with contextlib.suppress(OSError, ValueError):
                listing = self.call("GET", path)
                present = {item["metadata"]["uid"] for item in listing["items"]}
                for uid in known - present:
                    removed(uid)
                known = present
                for item in listing["items"]:
                    changed(item | {"apiVersion": listing["apiVersion"], "kind": listing["kind"].removesuffix("List")})
                version = listing["metadata"]["resourceVersion"]
                with self.open("GET", f"{path}?watch=1&timeoutSeconds=60&resourceVersion={version}") as events:
                    for event in map(json.loads, events.iter_lines()):
                        if event["type"] == "ERROR":
                            break
                        uid = event["object"]["metadata"]["uid"]
                        if event["type"] == "DELETED":
                            known.discard(uid)
                            removed(uid)
                        else:
                            known.add(uid)
                            changed(event["object"])
            time.sleep(0.2)

    def write_kubeconfig(self, path: Path, namespace: str = "default") -> None:
        cluster = {"server": f"https://{NODE_IP}:{API_PORT}", "certificate-authority": str(self.ca)}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": NODE, "cluster": cluster}],
            "users": [{"name": NODE, "user": {"token": self.token}}],
            "contexts": [{"name": NODE, "context": {"cluster": NODE, "user": NODE, "namespace": namespace}}],
            "current-context": NODE,
        }
        path.write_text(json.dumps(config))


def collection_of(item: Json) -> str:
    """Returns the URL path of the collection that contains a namespaced object."""
    root = "api" if item["apiVersion"] == "v1" else "apis"
    kind = item["kind"].lower().replace("policy", "policie")
    plural = kind + ("es" if kind.endswith("s") else "s")
    return f"/{root}/{item['apiVersion']}/namespaces/{item['metadata']['namespace']}/{plural}"


def path_of(item: Json) -> str:
    return f"{collection_of(item)}/{item['metadata']['name']}"
