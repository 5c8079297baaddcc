"""A simulated Docker engine on a unix socket, as much of it as gogate and Traefik read, and containers that say what they saw."""

import contextlib
import hashlib
import http.server
import json
import queue
import re
import socket
import socketserver
import threading
from typing import Any

Json = dict[str, Any]


def container(name: str, address: str, ports: list[int], labels: dict[str, str], image: str = "echo", health: str | None = None) -> Json:
    """As `docker inspect` has it."""
    network = {"NetworkID": "test", "IPAddress": address, "IPPrefixLen": 8}
    return {
        "Id": hashlib.sha256(name.encode()).hexdigest(),
        "Name": f"/{name}",
        "State": {"Status": "running", "Running": True} | ({"Health": {"Status": health}} if health else {}),
        "Config": {"Image": image, "Labels": labels},
        "HostConfig": {"NetworkMode": "test"},
        "NetworkSettings": {"Networks": {"test": network}, "Ports": {f"{port}/tcp": None for port in ports}},
    }


class Api(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: "Engine"

    def do_GET(self) -> None:
        engine, path = self.server, re.sub(r"^/v[\d.]+|\?.*", "", self.path)
        if path == "/events":
            return self.events()
        body: Any = {"/_ping": "OK", "/version": {"Version": "28.0.0", "ApiVersion": "1.48"}, "/info": {"ID": engine.server_address}}.get(path)
        if path == "/containers/json":
            body = [{"Id": own["Id"], "Names": [own["Name"]], "Labels": own["Config"]["Labels"]} for own in list(engine.containers.values())]
        elif path.startswith("/containers/"):
            body = engine.containers.get(path.split("/")[2])
        text = json.dumps({"message": "not found"} if body is None else body).encode()
        self.send_response(404 if body is None else 200)
        for name, value in {"Content-Type": "application/json", "Api-Version": "1.48", "Content-Length": str(len(text))}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(text if self.command == "GET" else b"")

    do_HEAD = do_GET

    def events(self) -> None:
        events: queue.Queue[bytes] = queue.Queue()
        self.server.watchers.append(events)
        self.close_connection = True
        with contextlib.suppress(OSError):
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nTransfer-Encoding: chunked\r\n\r\n")
            while event := events.get():
                self.wfile.write(b"%x\r\n%s\r\n" % (len(event), event))
        self.server.watchers.remove(events)

    def log_message(self, *_: Any) -> None:
        pass


class Engine(socketserver.ThreadingUnixStreamServer):
    daemon_threads, request_queue_size = True, 128

    def __init__(self, path: str) -> None:
        super().__init__(path, Api)
        self.endpoint = f"unix://{path}"
        self.containers: dict[str, Json] = {}
        self.watchers: list[queue.Queue[bytes]] = []
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def tell(self, container: Json, action: str, **attributes: str) -> None:
        event = {"Type": "container", "Action": action, "Actor": {"ID": container["Id"], "Attributes": attributes}}
        for watcher in list(self.watchers):
            watcher.put(json.dumps(event).encode() + b"\n")

    def run(self, container: Json) -> Json:
        self.containers[container["Id"]] = container
        self.tell(container, "start")
        return container

    def set_health(self, container: Json, health: str) -> None:
        container["State"]["Health"] = {"Status": health}
        self.tell(container, f"health_status: {health}")

    def remove(self, container: Json) -> None:
        del self.containers[container["Id"]]
        self.tell(container, "die")

    def handle_error(self, *_: Any) -> None:
        """Clients are killed."""


class Echo(http.server.BaseHTTPRequestHandler):
    """As a login (`X-Forwarded-Uri`), it accepts whoever has a cookie."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm, wbufsize = True, -1
    server: "Service"

    def setup(self) -> None:
        super().setup()
        self.server.connections.add(self.connection)

    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("content-length") or 0))
        headers = {name.lower(): value for name, value in self.headers.items()}
        text = json.dumps({"container": self.server.name, "port": self.server.server_address[1], "uri": self.path, "headers": headers}).encode()
        is_refused = "x-forwarded-uri" in headers and "cookie" not in headers
        self.send_response(401 if is_refused else 200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", "0" if is_refused else str(len(text)))
        self.end_headers()
        self.wfile.write(b"" if is_refused else text)

    do_POST = do_OPTIONS = do_GET

    def log_message(self, *_: Any) -> None:
        pass


class Service(socketserver.ThreadingTCPServer):
    """A port of a container."""

    daemon_threads, allow_reuse_address, request_queue_size = True, True, 128

    def __init__(self, name: str, address: str, port: int) -> None:
        super().__init__((address, port), Echo)
        self.name = name
        self.connections: set[socket.socket] = set()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def stop(self) -> None:
        """As a process that ends: its connections do, too."""
        for connection in [self.socket, *self.connections]:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
        self.shutdown()
        self.server_close()

    def handle_error(self, *_: Any) -> None:
        """Clients are killed."""
