"""The servers around an ACME order: Pebble, DNS provider APIs, a resolver and a forward proxy."""

import contextlib
import http.server
import json
import select
import socket
import socketserver
import struct
import subprocess
import threading
import urllib.parse
import uuid

from .harness import eventually, free_ports, is_listening

# This name never resolves, so only the forward proxy can reach it.
HIDDEN_CA_NAME = "ca.invalid"


@contextlib.contextmanager
def serving(server):
    server.daemon_threads = True
    threading.Thread(target=server.serve_forever, args=[0.02], daemon=True).start()
    with server:
        try:
            yield server
        finally:
            server.shutdown()


@contextlib.contextmanager
def running(command, **options):
    with subprocess.Popen(command, **options) as process:
        try:
            yield process
        finally:
            process.kill()


@contextlib.contextmanager
def pebble(directory):
    """Runs a CA that verifies signatures, offers two chains and accepts every challenge. Yields its two ports."""
    ports = free_ports(2)
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=pebble -keyout ca.key -out ca.pem"
    extensions = ["-addext", f"subjectAltName=IP:127.0.0.1,DNS:{HIDDEN_CA_NAME}", "-addext", "basicConstraints=CA:FALSE"]
    subprocess.run([*command.split(), *extensions], cwd=directory, check=True, capture_output=True)
    settings = {"listenAddress": f"127.0.0.1:{ports[0]}", "managementListenAddress": f"127.0.0.1:{ports[1]}"}
    (directory / "pebble.json").write_text(json.dumps({"pebble": settings | {"certificate": "ca.pem", "privateKey": "ca.key"}}))
    variables = ["PEBBLE_VA_ALWAYS_VALID=1", "PEBBLE_VA_NOSLEEP=1", "PEBBLE_ALTERNATE_ROOTS=1", "PEBBLE_WFE_NONCEREJECT=0"]

    with running(["env", *variables, "pebble", "-strict", "-config=pebble.json"], cwd=directory, stdout=subprocess.DEVNULL):
        eventually("Pebble listens", lambda: all(map(is_listening, ports)))
        yield ports


class Resolver(socketserver.BaseRequestHandler):
    """Responds with the CNAME records in `server.aliases`, which may be wildcards."""

    def handle(self):
        (query, sender), labels, offset = self.request, [], 12
        while length := query[offset]:
            labels.append(query[offset + 1 : offset + 1 + length].decode())
            offset += 1 + length
        answer = b""
        if target := self.server.aliases.get(".".join(labels)) or self.server.aliases.get(".".join(["*", *labels[1:]])):
            name = b"".join(bytes([len(label)]) + label.encode() for label in [*target.split("."), ""])
            answer = struct.pack("!HHHIH", 0xC00C, 5, 1, 1, len(name)) + name
        header = query[:2] + struct.pack("!5H", 0x8180, 1, bool(answer), 0, 0)
        sender.sendto(header + query[12 : offset + 5] + answer, self.client_address)


class Cloudflare(http.server.ThreadingHTTPServer):
    """The calls of Cloudflare's API that dns-01 needs, for the zones example.com and example.net."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), CloudflareHandler)
        self.records, self.created, self.failing_deletions = {}, [], 0

    def result(self, method, path, query, body):
        match method, path.split("/")[1:]:
            case "GET", ["zones"]:
                return [{"id": name, "name": name} for name in ["example.com", "example.net"] if name == query["name"]]
            case "GET", ["zones", _, "dns_records"]:
                return [record | {"id": key} for key, record in list(self.records.items()) if record["name"] == query["name"]]
            case "POST", ["zones", zone, "dns_records"] if body["name"].endswith(zone) and body["type"] == "TXT":
                self.created.append(body["name"])
                return self.records.setdefault(uuid.uuid4().hex, body)
            case "DELETE", ["zones", _, "dns_records", key]:
                self.failing_deletions -= 1
                return self.records.pop(key) if self.failing_deletions < 0 else None
        return None


class CloudflareHandler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        url, body = urllib.parse.urlsplit(self.path), json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "{}")
        result = None
        if self.headers["Authorization"] == "Bearer right-token":
            result = self.server.result(self.command, url.path, dict(urllib.parse.parse_qsl(url.query)), body)
        errors = [{"code": 10000, "message": "Authentication error"}] if result is None else []
        self.send_response_only(403 if errors else 200)
        self.end_headers()
        self.wfile.write(json.dumps({"success": not errors, "errors": errors, "result": result}).encode())

    do_POST = do_DELETE = do_GET


class ForwardProxy(http.server.BaseHTTPRequestHandler):
    """Tunnels every request of the user `u` with the password `p@ss` to `server.target_port`."""

    def do_CONNECT(self):
        if self.headers["Proxy-Authorization"] != "Basic dTpwQHNz":
            self.send_error(407)
            return
        with socket.create_connection(("127.0.0.1", self.server.target_port)) as target, contextlib.suppress(OSError):
            self.send_response_only(200)
            self.end_headers()
            peers = {target: self.connection, self.connection: target}
            while data := (source := select.select(peers, [], [])[0][0]).recv(65536):
                peers[source].sendall(data)
