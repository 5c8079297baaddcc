"""Instances of a service that can be slow, fail, hang, restart or vanish."""

import asyncio
import collections
import contextlib
import enum
import socket

from harness import free_ports

HEALTH_PATH = "/health"
EVENT_STREAM_HEAD = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n\n\n\r\n"


class Fault(enum.Enum):
    NONE = enum.auto()
    # Requests get 503 at once, but the health check passes.
    ERRORS = enum.auto()
    # Connections are accepted, and closed when a request arrives.
    RESETS = enum.auto()
    # Connections are accepted, and nothing is answered.
    FROZEN = enum.auto()


class Instance:
    """An HTTP/1.1 server. `/poll` is never answered, `/events` is an endless stream, and other paths take `delay_s`."""

    def __init__(self, delay_s: float = 0, fault: Fault = Fault.NONE) -> None:
        [self.port] = free_ports(1)
        self.delay_s, self.fault = delay_s, fault
        self.received: collections.Counter[str] = collections.Counter()
        # The number of requests that were already in progress when each request arrived.
        self.concurrency: list[int] = []
        self.in_progress = 0
        self.server: asyncio.Server | None = None
        self.connections: set[asyncio.StreamWriter] = set()
        self.streams: set[asyncio.StreamWriter] = set()
        self.blockers: list[socket.socket] = []

    async def start(self) -> None:
        self.server = await asyncio.start_server(self.serve, "127.0.0.1", self.port, backlog=4096)

    def stop_accepting(self) -> None:
        """Closes the port. Each open connection ends after its next response."""
        if self.server:
            self.server.close()
        self.server = None

    def kill(self) -> None:
        self.stop_accepting()
        for connection in self.connections:
            connection.transport.abort()

    def vanish(self) -> None:
        """Stops responding and drops new handshakes, as a machine without power does. The kernel drops them once the backlog is full."""
        self.stop_accepting()
        self.fault = Fault.FROZEN
        self.blockers = [socket.create_server(("127.0.0.1", self.port), backlog=0), socket.socket()]
        self.blockers[1].setblocking(False)
        self.blockers[1].connect_ex(("127.0.0.1", self.port))

    def end_streams(self) -> None:
        for stream in self.streams:
            stream.write(b"0\r\n\r\n")
            stream.close()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections.add(writer)
        with contextlib.suppress(OSError, asyncio.IncompleteReadError, asyncio.CancelledError):
            while await self.respond(reader, writer):
                pass
        self.connections.discard(writer)
        self.streams.discard(writer)
        writer.close()

    async def respond(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bool:
        """Handles one request without a body, and returns whether the connection stays open."""
        path = (await reader.readuntil(b"\r\n\r\n")).split()[1].decode()
        self.received[path] += 1
        if self.fault is Fault.RESETS:
            return False
        if self.fault is Fault.FROZEN or path in ("/poll", "/events"):
            if path == "/events":
                writer.write(EVENT_STREAM_HEAD)
                self.streams.add(writer)
            await reader.read()
            return False
        status = 503 if self.fault is Fault.ERRORS and path != HEALTH_PATH else 200
        if status == 200 and path != HEALTH_PATH:
            self.concurrency.append(self.in_progress)
            self.in_progress += 1
            await asyncio.sleep(self.delay_s)
            self.in_progress -= 1
        closing = "" if self.server else "Connection: close\r\n"
        writer.write(f"HTTP/1.1 {status} Done\r\n{closing}Content-Length: 0\r\n\r\n".encode())
        return not closing


async def start_instances(*instances: Instance) -> list[Instance]:
    for instance in instances:
        await instance.start()
    return list(instances)


async def healthy_instances(count: int, delay_s: float = 0) -> list[Instance]:
    return await start_instances(*(Instance(delay_s) for _ in range(count)))
