"""The service behind the gateway, and a link with a long round trip in front of it."""

import base64
import contextlib
import hashlib
import queue
import socket
import socketserver
import threading
import time
from http.server import BaseHTTPRequestHandler

WEBSOCKET_GUID = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
ONE_WAY_DELAY = 0.05


class Server(socketserver.ThreadingTCPServer):
    """A server on a free port, with a thread for each connection."""

    daemon_threads = True
    request_queue_size = 2048

    def __init__(self, handler):
        super().__init__(("127.0.0.1", 0), handler)
        self.port = self.server_address[1]
        self.stopped = threading.Event()

    @contextlib.contextmanager
    def running(self):
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()
        with self:
            try:
                yield self
            finally:
                self.stopped.set()
                self.shutdown()


class Service(Server):
    def __init__(self):
        super().__init__(ServiceHandler)

    def server_bind(self):
        # With the loopback's large segments, the kernel would buffer megabytes for a service that does not read.
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
        super().server_bind()


class ServiceHandler(BaseHTTPRequestHandler):
    """Responds to a POST with the length of its body, and to `GET /N` with N bytes. Never reads a WebSocket or a body for `/busy`."""

    protocol_version = "HTTP/1.1"

    def do_POST(self):
        if self.path == "/busy":
            self.stall()
        else:
            self.respond(b"%d" % len(self.rfile.read(int(self.headers["Content-Length"]))))

    def do_GET(self):
        if key := self.headers["Sec-WebSocket-Key"]:
            self.send_response(101)
            self.send_header("Connection", "Upgrade")
            self.send_header("Upgrade", "websocket")
            self.send_header("Sec-WebSocket-Accept", base64.b64encode(hashlib.sha1((key + WEBSOCKET_GUID).encode()).digest()).decode())
            self.end_headers()
            self.stall()
        elif self.path == "/events":
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\ndata: first\n\n")
            self.stall()
        elif self.path == "/slow-page":
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\n\r\n<html>")
            self.stall()
        elif self.path == "/page":
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nContent-Length: 5000\r\n\r\n" + b"x" * 5000)
        elif self.path == "/cut":
            self.wfile.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n")
            self.close_connection = True
        elif self.path == "/alt-svc":
            self.wfile.write(b'HTTP/1.1 200 OK\r\nAlt-Svc: h3=":9"\r\nContent-Length: 0\r\n\r\n')
        elif self.path == "/protocol":
            self.respond(b"<html><script>document.write(performance.getEntriesByType('navigation')[0].nextHopProtocol)</script>")
        else:
            self.respond(bytes(int(self.path[1:] or 0)))

    def stall(self):
        self.server.stopped.wait()
        self.close_connection = True

    def respond(self, body):
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def handle(self):
        with contextlib.suppress(ConnectionError):
            super().handle()

    def log_message(self, *_):
        pass


class DelayedLink(Server):
    """Forwards connections to a port, with a round trip of 100 ms."""

    def __init__(self, target_port):
        super().__init__(None)
        self.target_port = target_port

    def finish_request(self, client, _):
        with socket.create_connection(("127.0.0.1", self.target_port)) as target:
            upstream = threading.Thread(target=forward, args=(client, target), daemon=True)
            upstream.start()
            forward(target, client)
            upstream.join()


def forward(source, sink):
    chunks = queue.SimpleQueue()

    def receive():
        with contextlib.suppress(OSError):
            while chunk := source.recv(1 << 18):
                chunks.put((time.monotonic() + ONE_WAY_DELAY, chunk))
        chunks.put(None)

    threading.Thread(target=receive, daemon=True).start()
    with contextlib.suppress(OSError):
        sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for due, chunk in iter(chunks.get, None):
            time.sleep(max(0, due - time.monotonic()))
            sink.sendall(chunk)
        sink.shutdown(socket.SHUT_WR)
