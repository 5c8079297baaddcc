"""Request bodies that no service reads must not get a node with little memory killed."""

import contextlib
import time

import pytest
from h2.exceptions import ProtocolError

from .harness import TIMEOUT

MEMORY = 128 << 20
# The client raises ProtocolError if it sends after the node's GOAWAY.
CLOSED_BY_NODE = (ConnectionError, ProtocolError)


def open_upload(connection):
    return connection.post("/busy", 1 << 30)


def open_websocket(connection):
    stream = connection.request("CONNECT", "/", [(":protocol", "websocket"), ("sec-websocket-version", "13")], has_body=True)
    connection.read_until(lambda: stream.status)
    assert stream.status == 200
    return stream


def is_served(connect, port):
    with contextlib.suppress(*CLOSED_BY_NODE):
        observer = connect(port)
        probe = observer.request("GET", "/")
        observer.read_until(probe.is_over)
        return probe.status == 200
    return False


@pytest.mark.parametrize("open_stream", [open_upload, open_websocket])
@pytest.mark.parametrize(("clients", "streams_each"), [(80, 1), (16, 100)])
def test_a_node_survives_stalled_request_bodies(start_gateway, connect, open_stream, clients, streams_each):
    gateway = start_gateway(memory=MEMORY)
    connections = [connect(gateway.plain_port) for _ in range(clients)]
    # All streams are open before any data is sent, so refusing new requests is not enough to keep the limit.
    streams = [[open_stream(connection) for _ in range(streams_each)] for connection in connections]
    for connection in connections:
        connection.round_trip()
    for connection, own_streams in zip(connections, streams, strict=True):
        # The node closes some of the connections that do not fit.
        with contextlib.suppress(*CLOSED_BY_NODE) if streams_each > 1 else contextlib.nullcontext():
            connection.send_until_stalled(own_streams)

    if streams_each == 1:
        assert is_served(connect, gateway.plain_port)
        assert not any(stream.is_over() for [stream] in streams)
        return
    # The flood can exceed the limit, and the node then refuses all requests until it has closed connections.
    deadline = time.monotonic() + TIMEOUT
    while not is_served(connect, gateway.plain_port):
        assert time.monotonic() < deadline, "the node serves no request"
