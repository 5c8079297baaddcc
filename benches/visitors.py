"""Ordinary visitors who keep their connections open, and the application that they visit."""

import asyncio
import base64
import contextlib
import dataclasses
import hashlib
import http.client
import itertools
import multiprocessing
import select
import socket
import ssl
from collections.abc import Callable, Iterator, Mapping

TEXT = b"".join(b"const value%d = compute(%d);\n" % (number, number * number) for number in range(16_000))
PAGE_BYTES, PICTURE_BYTES, SCRIPT_BYTES = 30_000, 100_000, 400_000
WEBSOCKET_KEY = base64.b64encode(bytes(16))
WEBSOCKET_ACCEPT = base64.b64encode(hashlib.sha1(WEBSOCKET_KEY + b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11").digest())
UPGRADE_HEADERS = b"Connection: Upgrade\r\nUpgrade: websocket\r\n"
# The application sends these heads, and then nothing for as long as the connection is open.
STREAM_HEADS = {
    b"/socket": b"HTTP/1.1 101 Switching Protocols\r\n%sSec-WebSocket-Accept: %s\r\n\r\n" % (UPGRADE_HEADERS, WEBSOCKET_ACCEPT),
    b"/events": b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n",
    b"/poll": b"",
}
TIMEOUT_S = 10

TLS_CONTEXT = ssl.create_default_context()
TLS_CONTEXT.check_hostname, TLS_CONTEXT.verify_mode = False, ssl.CERT_NONE
# A machine's OpenSSL configuration may prefer P-384, with which the visitors would spend most of their time on handshakes.
TLS_CONTEXT.set_ecdh_curve("prime256v1")
PICTURE_NUMBERS = itertools.count()


class DegradedError(Exception):
    """A request was refused, or its response was worse than usual."""


@dataclasses.dataclass(frozen=True)
class Site:
    """The proxy in front of the application."""

    port: int
    uses_tls: bool = True

    def connect(self) -> socket.socket:
        client = socket.create_connection(("127.0.0.1", self.port), TIMEOUT_S)
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return TLS_CONTEXT.wrap_socket(client) if self.uses_tls else client


async def serve_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Serves the paths of `STREAM_HEADS`. Any other path ends with the size of its response, which is cacheable for /picture."""
    with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.IncompleteReadError):
        while (path := (await reader.readuntil(b"\r\n\r\n")).split()[1]) not in STREAM_HEADS:
            size = int(path.rpartition(b"/")[2])
            kind = b"image/png\r\nCache-Control: max-age=3600" if path.startswith(b"/picture") else b"text/javascript"
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Type: %s\r\nContent-Length: %d\r\n\r\n%s" % (kind, size, TEXT[:size]))
        writer.write(STREAM_HEADS[path])
        await reader.read()


def serve(listener: socket.socket) -> None:
    async def forever() -> None:
        await (await asyncio.start_server(serve_connection, sock=listener, backlog=4096)).serve_forever()

    asyncio.run(forever())


@contextlib.contextmanager
def application() -> Iterator[int]:
    """Runs the application in a process of its own, and yields its port."""
    with socket.create_server(("127.0.0.1", 0), backlog=4096) as listener:
        process = multiprocessing.Process(target=serve, args=(listener,))
        process.start()
        try:
            yield listener.getsockname()[1]
        finally:
            process.kill()
            process.join()


def send(client: socket.socket, path: str, headers: bytes = b"") -> None:
    client.sendall(b"GET %s HTTP/1.1\r\nHost: app.test\r\n%s\r\n" % (path.encode(), headers))


def get(client: socket.socket, path: str, headers: bytes = b"", status: int = 200) -> http.client.HTTPMessage:
    """Returns the headers of the response. Reads its body too, unless the response is a stream."""
    send(client, path, headers)
    with http.client.HTTPResponse(client) as response:
        response.begin()
        if response.status != status:
            raise DegradedError(f"{path} got {response.status}")
        if path.encode() not in STREAM_HEADS:
            response.read()
        return response.headers


def browse(client: socket.socket) -> None:
    """Loads a compressed page, a picture that no cache has seen, and a large script."""
    if "Content-Encoding" not in get(client, f"/page/{PAGE_BYTES}", b"Accept-Encoding: gzip, deflate, br, zstd\r\n"):
        raise DegradedError("the page was not compressed")
    get(client, f"/picture/{next(PICTURE_NUMBERS)}/{PICTURE_BYTES}")
    load_script(client)


def load_script(client: socket.socket) -> None:
    get(client, f"/script/{SCRIPT_BYTES}")


def open_websocket(client: socket.socket) -> None:
    get(client, "/socket", UPGRADE_HEADERS + b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: %s\r\n" % WEBSOCKET_KEY, status=101)


def open_event_stream(client: socket.socket) -> None:
    get(client, "/events", b"Accept: text/event-stream\r\n")


def start_long_poll(client: socket.socket) -> None:
    send(client, "/poll", b"Authorization: Bearer %s\r\n" % (b"t" * 5_000))


VISITS: Mapping[str, Callable[[socket.socket], None]] = {
    "browsers": browse,
    "websockets": open_websocket,
    "event-streams": open_event_stream,
    "long-polls": start_long_poll,
}


def count_ended(clients: list[socket.socket]) -> int:
    """Returns how many of these connections the proxy has closed."""
    poll = select.poll()
    for client in clients:
        poll.register(client, select.POLLRDHUP)
    return len(poll.poll(0))
