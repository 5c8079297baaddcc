"""A blocking HTTP/3 client, built on aioquic."""

import select
import socket
import time
from collections import defaultdict
from dataclasses import dataclass, field

from aioquic.h3.connection import H3Connection
from aioquic.h3.events import DataReceived, HeadersReceived
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import QuicConnection
from aioquic.quic.events import ConnectionTerminated, HandshakeCompleted, StreamReset

from .harness import TIMEOUT


@dataclass
class Response:
    statuses: list = field(default_factory=list)
    body: bytearray = field(default_factory=bytearray)
    is_complete: bool = False
    is_reset: bool = False


class Http3Client:
    def __init__(self, port, certificate, /, **options):
        self.address, self.socket = ("127.0.0.1", port), None
        self.responses, self.is_connected, self.close_code = defaultdict(Response), False, None
        options = {"alpn_protocols": ["h3"], "server_name": "127.0.0.1", **options}
        configuration = QuicConfiguration(cafile=str(certificate), **options)
        self.quic = QuicConnection(configuration=configuration)
        self.move("127.0.0.1")
        self.quic.connect(self.address, time.monotonic())
        self.http = H3Connection(self.quic)
        self.run_until(lambda: self.is_connected)

    def move(self, host):
        """Continues from a new port of `host`."""
        self.close()
        self.socket = socket.socket(type=socket.SOCK_DGRAM)
        self.socket.bind((host, 0))

    def close(self):
        if self.socket:
            self.socket.close()

    def begin(self, method, path, headers=()):
        """Sends a request head without ending the stream, and returns the stream's id."""
        stream = self.quic.get_next_available_stream_id()
        head = [(":method", method), (":scheme", "https"), (":authority", "site"), (":path", path), *headers]
        self.http.send_headers(stream, [(name.encode(), str(value).encode()) for name, value in head])
        return stream

    def finish(self, stream, body=b""):
        """Ends a request, and returns its response."""
        self.http.send_data(stream, body, end_stream=True)
        response = self.responses[stream]
        self.run_until(lambda: response.is_complete or response.is_reset)
        return response

    def get(self, path):
        return self.finish(self.begin("GET", path))

    def run_until(self, condition):
        deadline = time.monotonic() + TIMEOUT
        while not condition():
            assert time.monotonic() < deadline, "timed out"
            assert self.close_code is None, f"the connection's close code is {self.close_code}"
            for datagram, _ in self.quic.datagrams_to_send(time.monotonic()):
                self.socket.sendto(datagram, self.address)
            self.receive()
            if (timer := self.quic.get_timer()) is not None and timer <= time.monotonic():
                self.quic.handle_timer(time.monotonic())
            while event := self.quic.next_event():
                self.handle(event)

    def receive(self):
        """Receives all waiting datagrams, because a slow condition would otherwise limit the transfer to one datagram per check."""
        timeout = 0.005
        while select.select([self.socket], [], [], timeout)[0]:
            self.quic.receive_datagram(self.socket.recv(65536), self.address, time.monotonic())
            timeout = 0

    def handle(self, event):
        self.is_connected |= isinstance(event, HandshakeCompleted)
        if isinstance(event, ConnectionTerminated):
            self.close_code = event.error_code
        elif isinstance(event, StreamReset):
            self.responses[event.stream_id].is_reset = True
        for part in self.http.handle_event(event):
            if isinstance(part, HeadersReceived):
                self.responses[part.stream_id].statuses.append(int(dict(part.headers)[b":status"]))
            elif isinstance(part, DataReceived):
                self.responses[part.stream_id].body += part.data
            else:
                continue
            self.responses[part.stream_id].is_complete = part.stream_ended
