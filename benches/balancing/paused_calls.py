"""A gRPC service with the defaults of grpcio, and clients that stop reading its streams."""

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncIterator

import grpc  # type: ignore[import-not-found, import-untyped, unused-ignore]

from harness import free_ports

MESSAGE = bytes(64 << 10)
MESSAGES_PER_STREAM = 16
STREAMS_PER_CHANNEL = 10
# Each channel has a connection of its own, and a window that does not grow.
CHANNEL_OPTIONS = [("grpc.use_local_subchannel_pool", 1), ("grpc.http2.bdp_probe", 0), ("grpc.enable_http_proxy", 0)]


@dataclasses.dataclass
class Service:
    port: int
    sent_messages: int = 0

    async def export(self, *_: object) -> AsyncIterator[bytes]:
        for _index in range(MESSAGES_PER_STREAM):
            yield MESSAGE
            self.sent_messages += 1

    async def ping(self, *_: object) -> bytes:
        return b"pong"


@contextlib.asynccontextmanager
async def grpc_service() -> AsyncIterator[Service]:
    service = Service(*free_ports(1))
    methods = {"Export": grpc.unary_stream_rpc_method_handler(service.export), "Ping": grpc.unary_unary_rpc_method_handler(service.ping)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("test.App", methods)])
    server.add_insecure_port(f"127.0.0.1:{service.port}")
    await server.start()
    try:
        yield service
    finally:
        await server.stop(None)


async def failures_beside_paused_streams(service: Service, port: int, streams: int, calls: int) -> int:
    """Opens streams that nobody reads, waits until the service can send no more, and returns how many other calls fail."""
    async with contextlib.AsyncExitStack() as cleanup:
        channels = [grpc.aio.insecure_channel(f"127.0.0.1:{port}", CHANNEL_OPTIONS) for _ in range(streams // STREAMS_PER_CHANNEL + 1)]
        for channel in channels:
            await cleanup.enter_async_context(channel)
        paused = []
        for channel in channels[1:]:
            paused += [channel.unary_stream("/test.App/Export")(b"") for _ in range(STREAMS_PER_CHANNEL)]
            await channel.channel_ready()
        sent_before = -1
        while sent_before != service.sent_messages:
            sent_before = service.sent_messages
            await asyncio.sleep(1)
        results = await asyncio.gather(
            *(channels[0].unary_unary("/test.App/Ping")(b"", timeout=10) for _ in range(calls)), return_exceptions=True
        )
        return sum(result != b"pong" for result in results)
