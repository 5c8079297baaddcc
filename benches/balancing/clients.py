"""Independent clients, each with a connection of its own."""

import asyncio
import contextlib
import dataclasses
import time
from collections.abc import Iterable


@dataclasses.dataclass
class Response:
    # The status is 0 if the client has given up, or the connection has failed.
    status: int
    seconds: float


def failures(responses: Iterable[Response]) -> int:
    return sum(response.status != 200 for response in responses)


class Clients:
    """Sends requests to a proxy."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.open_connections: list[asyncio.StreamWriter] = []

    async def send(self, path: str, method: str = "GET", source: str = "127.0.0.1") -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Sends a request, and leaves its connection open."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port, local_addr=(source, 0))
        length = "Content-Length: 0\r\n" if method == "POST" else ""
        writer.write(f"{method} {path} HTTP/1.1\r\nHost: app.test\r\n{length}\r\n".encode())
        self.open_connections.append(writer)
        return reader, writer

    async def request(
        self, path: str, method: str = "GET", *, patience_s: float = 20, source: str = "127.0.0.1", stays: bool = False
    ) -> Response:
        """Waits for the head of a response, and then closes the connection unless the client `stays`."""
        begun, status = time.monotonic(), 0
        with contextlib.suppress(OSError, asyncio.IncompleteReadError):
            reader, writer = await self.send(path, method, source)
            try:
                status = int((await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), patience_s)).split()[1])
            finally:
                if not stays:
                    writer.close()
        return Response(status, time.monotonic() - begun)

    async def arrivals(
        self,
        path: str,
        count: int,
        per_second: float | None = None,
        method: str = "GET",
        *,
        patience_s: float = 20,
        source: str = "127.0.0.1",
    ) -> list[Response]:
        """Sends requests at a fixed rate, or all at once. No request waits for an earlier one."""
        tasks, begun = [], time.monotonic()
        for number in range(count):
            if per_second:
                await asyncio.sleep(begun + number / per_second - time.monotonic())
            tasks.append(asyncio.create_task(self.request(path, method, patience_s=patience_s, source=source)))
        return await asyncio.gather(*tasks)
