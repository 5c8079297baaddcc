"""An HTTP/2 client that lets a test decide when each stream sends."""

import socket
from dataclasses import dataclass, field

import h2.config
import h2.connection
import h2.events

from .harness import TIMEOUT


@dataclass
class Stream:
    id: int
    status: int | None = None
    body: bytearray = field(default_factory=bytearray)
    trailers: dict[bytes, bytes] = field(default_factory=dict)
    has_ended: bool = False
    reset: int | None = None

    def is_over(self):
        return self.has_ended or self.reset is not None


class Connection:
    def __init__(self, port):
        self.socket = socket.create_connection(("127.0.0.1", port), TIMEOUT)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.h2 = h2.connection.H2Connection(h2.config.H2Configuration(validate_outbound_headers=False, normalize_outbound_headers=False))
        self.streams = {}
        self.pending_pings = 0
        self.h2.initiate_connection()
        self.round_trip()

    def close(self):
        self.socket.close()

    def request(self, method, path, headers=(), has_body=False):
        stream = Stream(self.h2.get_next_available_stream_id())
        self.streams[stream.id] = stream
        pseudo_headers = [(":method", method), (":scheme", "http"), (":authority", "localhost"), (":path", path)]
        self.h2.send_headers(stream.id, [*pseudo_headers, *headers], end_stream=not has_body)
        return stream

    def post(self, path, length):
        return self.request("POST", path, [("content-length", str(length))], has_body=True)

    def send_until_stalled(self, streams):
        """Sends zeros on the streams, until several round trips bring no more window."""
        idle_rounds = 0
        while idle_rounds < 3:
            idle_rounds += 1
            for stream in streams:
                while not stream.is_over() and (window := self.h2.local_flow_control_window(stream.id)) > 0:
                    self.h2.send_data(stream.id, bytes(min(window, 16 << 10)))
                    idle_rounds = 0
            self.round_trip()

    def round_trip(self):
        self.pending_pings += 1
        self.h2.ping(bytes(8))
        self.read_until(lambda: self.pending_pings == 0)

    def read_until(self, condition):
        while not condition():
            self.socket.sendall(self.h2.data_to_send())
            data = self.socket.recv(1 << 16)
            if not data:
                raise ConnectionAbortedError("the gateway closed the connection")
            for event in self.h2.receive_data(data):
                self.handle(event)

    def handle(self, event):
        match event:
            case h2.events.PingAckReceived():
                self.pending_pings -= 1
            case h2.events.ResponseReceived(stream_id=id, headers=headers):
                self.streams[id].status = int(dict(headers)[b":status"])
            case h2.events.DataReceived(stream_id=id, data=data):
                self.streams[id].body += data
                self.h2.acknowledge_received_data(event.flow_controlled_length, id)
            case h2.events.TrailersReceived(stream_id=id, headers=headers):
                self.streams[id].trailers = dict(headers)
            case h2.events.StreamEnded(stream_id=id):
                self.streams[id].has_ended = True
            case h2.events.StreamReset(stream_id=id, error_code=code):
                self.streams[id].reset = code
