"""An HTTP service that registers itself with gogate. It needs Python 3.10 or newer, and only the standard library.

docs/guides/self-registration.md lists its environment variables. To use it in your own program, copy the class `Registration`.
"""

import http.client
import http.server
import json
import logging
import os
import signal
import ssl
import threading
import time
import urllib.parse
from typing import Any

TTL_SECONDS = 10
HEARTBEAT_SECONDS = 3
RETRY_SECONDS = 1
TIMEOUT_SECONDS = 2

logger = logging.getLogger(__name__)


class Registration:
    """Keeps one instance registered, from `start` until `stop`."""

    def __init__(self, name: str, address: str, instance_id: str | None = None) -> None:
        self.id = instance_id or f"{name}-{address}"
        self.instance = {"id": self.id, "name": name, "address": address, "ttl": f"{TTL_SECONDS}s"}
        self.path = f"/v1/services/{urllib.parse.quote(self.id, safe='')}"
        self.nodes = [urllib.parse.urlsplit(url.strip()) for url in os.environ.get("GOGATE_ADMIN", "http://127.0.0.1:7070").split(",")]
        self.tls = ssl.create_default_context(cafile=os.environ.get("GOGATE_CA"))
        self.headers = {"Content-Type": "application/json"}
        if token := os.environ.get("GOGATE_TOKEN"):
            self.headers["Authorization"] = f"Bearer {token}"
        # The epoch identifies this registration, so that this process cannot renew or remove a successor with the same id.
        self.epoch: int | None = None
        self.stopping = threading.Event()
        self.thread = threading.Thread(target=self._run, daemon=True)

    def start(self) -> None:
        self.thread.start()

    def stop(self) -> None:
        """Stops the heartbeats and deregisters. If no node responds, the instance expires after its TTL."""
        self.stopping.set()
        self.thread.join()
        if self.epoch is not None:
            try:
                self._call("DELETE", f"{self.path}?epoch={self.epoch}")
            except ConnectionError as error:
                logger.warning("%s: deregistration failed: %s", self.id, error)

    def _run(self) -> None:
        while not self.stopping.is_set():
            try:
                self._renew()
            except ConnectionError as error:
                logger.warning("%s: registration failed: %s", self.id, error)
                self.stopping.wait(RETRY_SECONDS)
            else:
                self.stopping.wait(HEARTBEAT_SECONDS)

    def _renew(self) -> None:
        """Sends a heartbeat, and registers the instance if the cluster does not have it."""
        if self.epoch is not None:
            status, body = self._call("PUT", f"{self.path}/heartbeat?epoch={self.epoch}")
            # 409 means that another process has taken over the id. Registering again would displace that process.
            if status in (200, 409):
                return
            if status != 404:
                raise ConnectionError(f"{status} {body.get('detail')}")
            self.epoch = None
        status, body = self._call("POST", "/v1/services", json.dumps(self.instance))
        if status not in (200, 201):
            raise ConnectionError(f"{status} {body.get('detail')}")
        self.epoch = body["epoch"]
        if warning := body.get("warning"):
            logger.warning("%s: %s", self.id, warning)

    def _call(self, method: str, path: str, body: str | None = None) -> tuple[int, dict[str, Any]]:
        """Returns the first response with a status below 500. A node that fails moves to the end of the list."""
        for node in list(self.nodes):
            if node.scheme == "https":
                connection: http.client.HTTPConnection = http.client.HTTPSConnection(node.netloc, timeout=TIMEOUT_SECONDS, context=self.tls)
            else:
                connection = http.client.HTTPConnection(node.netloc, timeout=TIMEOUT_SECONDS)
            try:
                connection.request(method, path, body, self.headers)
                response = connection.getresponse()
                if response.status < 500:
                    return response.status, json.loads(response.read() or "{}")
                failure = f"status {response.status}"
            except (OSError, ValueError, http.client.HTTPException) as error:
                failure = str(error)
            finally:
                connection.close()
            self.nodes.append(self.nodes.pop(0))
        raise ConnectionError(f"no node accepts the call; {node.netloc}: {failure}")


class Hello(http.server.BaseHTTPRequestHandler):
    # An idle connection would otherwise delay the exit forever.
    timeout = 10

    def do_GET(self) -> None:
        body = b"hello from Python\n"
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def main() -> None:
    stopping = threading.Event()
    for number in signal.SIGTERM, signal.SIGINT:
        signal.signal(number, lambda *_: stopping.set())

    host, port = os.environ.get("SERVICE_HOST", "127.0.0.1"), int(os.environ.get("SERVICE_PORT", "9000"))
    server = http.server.ThreadingHTTPServer((host, port), Hello)
    server.daemon_threads = False  # `server_close` then waits for the running requests.
    registration = Registration(os.environ.get("SERVICE_NAME", "api"), f"{host}:{port}", os.environ.get("SERVICE_ID"))
    threading.Thread(target=server.serve_forever).start()
    registration.start()

    stopping.wait()
    registration.stop()
    time.sleep(0.5)  # Requests that the nodes have already routed may still arrive.
    server.shutdown()
    server.server_close()


if __name__ == "__main__":
    main()
