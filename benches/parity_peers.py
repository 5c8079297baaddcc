"""The client, the service and the extension of envoy_parity.py, which play one exchange at a time and record what they receive."""

import contextlib
import http.client
import socket
import socketserver
import threading
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

import grpc  # type: ignore[import-untyped]
from envoy.service.auth.v3 import external_auth_pb2, external_auth_pb2_grpc  # type: ignore[import-not-found]
from envoy.service.ext_proc.v3 import external_processor_pb2, external_processor_pb2_grpc  # type: ignore[import-not-found]
from h2 import config, connection, events  # type: ignore[import-not-found]

from parity_exchanges import Exchange, Message

TIMEOUT_S = 10
# For a client at 127.0.0.1, Envoy writes the machine's own address into X-Forwarded-For, if the machine has one.
CLIENT_ADDRESS = "127.0.0.2"


@dataclass
class Recording:
    """What the peers have received. An HTTP message is `None` unless it has arrived completely."""

    extension: list[Any] = field(default_factory=list)
    service: Message | None = None
    client: Message | None = None


class Http2Peer:
    def __init__(self, stream: socket.socket, is_client: bool) -> None:
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket = stream
        self.h2 = connection.H2Connection(config.H2Configuration(is_client, header_encoding="utf-8", normalize_inbound_headers=False))
        self.h2.initiate_connection()

    def send(self, stream_id: int, message: Message) -> None:
        """Sends the message in one write, so that both proxies receive the same chunks."""
        self.h2.send_headers(stream_id, message.headers, end_stream=not message.body)
        if message.body:
            self.h2.send_data(stream_id, message.body, end_stream=not message.trailers)
        if message.trailers:
            self.h2.send_headers(stream_id, message.trailers, end_stream=True)
        self.socket.sendall(self.h2.data_to_send())

    def messages(self) -> Iterator[tuple[int, Message | None]]:
        """Yields each complete message with its stream id, or `None` for a stream that was reset."""
        streams: dict[int, Message] = defaultdict(Message)
        event: Any
        while data := self.socket.recv(1 << 16):
            for event in self.h2.receive_data(data):
                match type(event):
                    case events.RequestReceived | events.ResponseReceived:
                        streams[event.stream_id].headers = event.headers
                    case events.DataReceived:
                        streams[event.stream_id].body += event.data
                        self.h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
                    case events.TrailersReceived:
                        streams[event.stream_id].trailers = event.headers
                    case events.StreamEnded:
                        yield event.stream_id, streams.pop(event.stream_id)
                    case events.StreamReset:
                        yield event.stream_id, None
            self.socket.sendall(self.h2.data_to_send())


def request_over_http1(stream: socket.socket, request: Message) -> Message:
    head = dict(request.headers)
    lines = [f"{head[':method']} {head[':path']} HTTP/1.1", f"host: {head[':authority']}"]
    lines += [f"{name}: {value}" for name, value in request.headers if not name.startswith(":")]
    body = b""
    if request.body:
        lines.append("transfer-encoding: chunked")
        body = b"%x\r\n%b\r\n0\r\n\r\n" % (len(request.body), request.body)
    stream.sendall("\r\n".join([*lines, "", ""]).encode() + body)
    with http.client.HTTPResponse(stream) as response:
        response.begin()
        headers = [(name.lower(), value.encode("latin1").decode()) for name, value in response.getheaders()]
        return Message([(":status", str(response.status)), *headers], response.read())


class Peers:
    exchange: Exchange
    recording: Recording

    def __init__(self, stack: contextlib.ExitStack) -> None:
        extension = grpc.server(ThreadPoolExecutor(32))
        external_auth_pb2_grpc.add_AuthorizationServicer_to_server(self, extension)
        external_processor_pb2_grpc.add_ExternalProcessorServicer_to_server(self, extension)
        self.extension_port: int = extension.add_insecure_port("127.0.0.1:0")
        extension.start()
        stack.callback(extension.stop, None)
        service = stack.enter_context(socketserver.ThreadingTCPServer(("127.0.0.1", 0), self.serve))
        self.service_port = service.server_address[1]
        threading.Thread(target=service.serve_forever, daemon=True).start()
        stack.callback(service.shutdown)

    def play(self, exchange: Exchange, port: int) -> Recording:
        self.exchange, self.recording = exchange, Recording()
        with (
            socket.create_connection(("127.0.0.1", port), TIMEOUT_S, (CLIENT_ADDRESS, 0)) as stream,
            contextlib.suppress(ConnectionError, TimeoutError, http.client.IncompleteRead),
        ):
            if exchange.is_http2:
                client = Http2Peer(stream, is_client=True)
                client.send(1, exchange.request)
                _, self.recording.client = next(client.messages(), (1, None))
            else:
                self.recording.client = request_over_http1(stream, exchange.request)
        return self.recording

    def serve(self, stream: socket.socket, *_: object) -> Any:
        peer = Http2Peer(stream, is_client=False)
        with contextlib.suppress(ConnectionError):
            for stream_id, request in peer.messages():
                if request:
                    self.recording.service = request
                    peer.send(stream_id, self.exchange.response)

    def Check(self, request: Any, context: Any) -> Any:
        self.recording.extension.append(request)
        answer = self.exchange.answers[request.attributes.context_extensions["policy"]]
        if isinstance(answer, str):
            return context.abort(grpc.StatusCode[answer], "generated")
        return external_auth_pb2.CheckResponse(**answer)

    def Process(self, messages: Iterator[Any], context: Any) -> Iterator[Any]:
        exchange, recording = self.exchange, self.recording
        for message in messages:
            recording.extension.append(message)
            kind = message.WhichOneof("request")
            content, answer = getattr(message, kind), exchange.answers[kind]
            # A proxy may report the end of a body in an empty chunk of its own.
            if kind.endswith("_body") and not content.body:
                answer = {kind: {}}
            if isinstance(answer, str):
                context.set_code(grpc.StatusCode[answer])
                return
            response = external_processor_pb2.ProcessingResponse(**answer)
            if response.HasField("override_message_timeout"):
                yield external_processor_pb2.ProcessingResponse(override_message_timeout=response.override_message_timeout)
                response.ClearField("override_message_timeout")
            if kind in answer and exchange.route.policies[exchange.route.name].get(kind) == "full_duplex":
                mutation = getattr(response, kind).response.body_mutation
                mutation.streamed_response.body = mutation.body or content.body
                mutation.streamed_response.end_of_stream = content.end_of_stream
            yield response
            if "immediate_response" in answer:
                return
