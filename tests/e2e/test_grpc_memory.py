"""gRPC streams that stay open must not make a node with little memory close connections or refuse other calls."""

import contextlib
import socket

import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, StreamEnded

from .gateway import run_gateway
from .servers import Server

MEMORY = 64 << 20
GRPC = [("content-type", "application/grpc")]
STREAMS_PER_CONNECTION = 50


class QuietService(Server):
    """Reads each request to its end, and then sends response headers and nothing more."""

    def finish_request(self, client, _):
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection = H2Connection(H2Configuration(client_side=False))
        connection.initiate_connection()
        with contextlib.suppress(ConnectionError):
            while data := client.recv(1 << 16):
                for event in connection.receive_data(data):
                    if isinstance(event, DataReceived):
                        connection.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
                    elif isinstance(event, StreamEnded):
                        connection.send_headers(event.stream_id, [(":status", "200"), *GRPC])
                client.sendall(connection.data_to_send())


@pytest.fixture
def gateway(cleanup, tmp_path, certificate):
    service = cleanup.enter_context(QuietService(None).running())
    return cleanup.enter_context(run_gateway(tmp_path, certificate, service.port, {"protocol": "h2c"}, MEMORY))


def accepts_calls(connection, count, headers=()):
    streams = [connection.request("POST", "/app.Events/Watch", [*GRPC, *headers]) for _ in range(count)]
    connection.read_until(lambda: all(stream.status for stream in streams))
    return not any(stream.is_over() for stream in streams)


def test_streams_are_refused_before_calls_with_a_deadline(gateway, connect):
    accepted = 0
    while accepts_calls(connect(gateway.plain_port), STREAMS_PER_CONNECTION):
        accepted += STREAMS_PER_CONNECTION
    assert accepted >= 1_000
    assert accepts_calls(connect(gateway.plain_port), 1, [("grpc-timeout", "60S")])


def test_uploads_that_the_service_has_read_are_not_closed_for_their_retry_buffers(gateway, connect):
    connections = [connect(gateway.plain_port) for _ in range(16)]
    for connection in connections:
        for _ in range(STREAMS_PER_CONNECTION):
            stream = connection.request("POST", "/app.Events/Upload", GRPC, has_body=True)
            for _ in range(15):
                while connection.h2.local_flow_control_window(stream.id) < 4_000:
                    connection.round_trip()
                connection.h2.send_data(stream.id, bytes(4_000))
            connection.round_trip()
    for connection in connections:
        connection.round_trip()
        assert not any(stream.is_over() for stream in connection.streams.values())
