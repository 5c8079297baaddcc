"""The clients of overload.py: loads that make a node buffer data, and an ordinary client that measures the node meanwhile."""

import collections
import contextlib
import dataclasses
import http.client
import select
import socket
import ssl
import struct
import time
from collections.abc import Callable
from multiprocessing.connection import Connection

from limited_node import LimitedNode

COOKIE = b"c=" + b"x" * 30_000
HTTP2_STREAMS = 100
HTTP2_FRAME_BYTES = 16_384
ORDINARY_INTERVAL_S = 0.005


@dataclasses.dataclass(frozen=True)
class Load:
    """Connections that each send `message` and then neither send nor read."""

    message: bytes
    uses_tls_port: bool = False
    requests_per_connection: int = 1

    def connect(self, node: LimitedNode, requests: int, held: list[socket.socket]) -> None:
        for _ in range(requests // self.requests_per_connection):
            client = socket.socket()
            held.append(client)
            client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8192)
            client.settimeout(5)
            # The node may refuse or close any of these connections.
            with contextlib.suppress(OSError):
                client.connect(("127.0.0.1", node.tls_port if self.uses_tls_port else node.plain_port))
                client.sendall(self.message)


def chunks(data: bytes, size: int) -> list[bytes]:
    return [data[start : start + size] for start in range(0, len(data), size)]


def unfinished_client_hello() -> bytes:
    hello = b"\x01" + (30_001).to_bytes(3, "big") + b"\x03\x03" + bytes(29_998)
    return b"".join(b"\x16\x03\x01" + struct.pack("!H", len(record)) + record for record in chunks(hello, 16_384))


def http2_frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3, "big") + struct.pack("!BBI", kind, flags, stream) + payload


def hpack_string(text: bytes) -> bytes:
    """Encodes a string without Huffman coding (RFC 7541, section 5.2)."""
    if len(text) < 127:
        return bytes([len(text)]) + text
    length, rest = bytearray([127]), len(text) - 127
    while rest > 127:
        length.append(rest & 127 | 128)
        rest >>= 7
    return bytes([*length, rest]) + text


def http2_requests() -> bytes:
    headers_frame, settings_frame, continuation_frame, end_stream, end_headers = 1, 4, 9, 1, 4
    headers = {b":method": b"GET", b":scheme": b"http", b":authority": b"app.test", b":path": b"/busy", b"cookie": COOKIE}
    block = b"".join(b"\0" + hpack_string(name) + hpack_string(value) for name, value in headers.items())
    first, second = chunks(block, HTTP2_FRAME_BYTES)
    requests = (
        http2_frame(headers_frame, end_stream, stream, first) + http2_frame(continuation_frame, end_headers, stream, second)
        for stream in range(1, 2 * HTTP2_STREAMS, 2)
    )
    return b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + http2_frame(settings_frame, 0, 0, b"") + b"".join(requests)


LOADS = {
    "downloads": Load(b"GET /download HTTP/1.1\r\nHost: http2.test\r\n\r\n"),
    "heads": Load(b"GET / HTTP/1.1\r\nHost: app.test\r\nCookie: " + COOKIE),
    "hellos": Load(unfinished_client_hello(), uses_tls_port=True),
    "cookies": Load(b"GET /busy HTTP/1.1\r\nHost: app.test\r\nCookie: " + COOKIE + b"\r\n\r\n"),
    "cookies-http2": Load(http2_requests(), requests_per_connection=HTTP2_STREAMS),
}


def request_result(connection: http.client.HTTPConnection) -> str:
    # Like any connection pool, the client reconnects if the node has closed the idle connection.
    if connection.sock and select.select([connection.sock], [], [], 0)[0]:
        connection.close()
    try:
        connection.request("GET", "/1k")
        response = connection.getresponse()
        response.read()
    except (OSError, http.client.HTTPException) as error:
        connection.close()
        return type(error).__name__
    return str(response.status)


def run_ordinary_client(node: LimitedNode, should_stop: Callable[[], bool], report: Connection) -> None:
    """Sends small requests without retries: on a persistent connection, on a new connection, and on a new TLS connection in turn."""
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    persistent, plain = (http.client.HTTPConnection("127.0.0.1", node.plain_port, timeout=5) for _ in range(2))
    secure = http.client.HTTPSConnection("127.0.0.1", node.tls_port, timeout=5, context=context)
    results: collections.Counter[str] = collections.Counter()
    while not should_stop():
        for connection in (persistent, plain, secure):
            results[request_result(connection)] += 1
            if connection is not persistent:
                connection.close()
            time.sleep(ORDINARY_INTERVAL_S)
    report.send(results)
