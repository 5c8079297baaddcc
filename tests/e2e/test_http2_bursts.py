"""A burst of requests may need many connections to an HTTP/2 service."""

import contextlib
import socket

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import RequestReceived
from h2.settings import SettingCodes, Settings

from .gateway import run_gateway
from .harness import TIMEOUT
from .servers import DelayedLink, Server


class SingleStreamService(Server):
    """Allows one stream on each connection, and never ends its response."""

    def finish_request(self, client, _):
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection = H2Connection(H2Configuration(client_side=False))
        connection.local_settings = Settings(client=False, initial_values={SettingCodes.MAX_CONCURRENT_STREAMS: 1})
        connection.initiate_connection()
        with contextlib.suppress(ConnectionError):
            while data := client.recv(1 << 16):
                for event in connection.receive_data(data):
                    if isinstance(event, RequestReceived):
                        connection.send_headers(event.stream_id, [(":status", "200")])
                        connection.send_data(event.stream_id, b"first")
                client.sendall(connection.data_to_send())


def request(cleanup, gateway):
    client = cleanup.enter_context(socket.create_connection(("127.0.0.1", gateway.plain_port), TIMEOUT))
    client.sendall(b"GET / HTTP/1.1\r\nHost: site\r\n\r\n")
    return client


def status(client):
    return int(client.recv(64).split()[1])


def test_the_connect_timeout_does_not_expire_while_further_connections_succeed(cleanup, tmp_path, certificate):
    service = cleanup.enter_context(SingleStreamService(None).running())
    link = cleanup.enter_context(DelayedLink(service.port).running())
    settings = {"protocol": "h2c", "timeouts": {"connect": "2s"}}
    gateway = cleanup.enter_context(run_gateway(tmp_path, certificate, link.port, settings, None))
    # Each request needs a connection, and each connection needs a round trip of 100 ms.
    clients = [request(cleanup, gateway) for _ in range(60)]
    assert {status(client) for client in clients} == {200}
