"""The process of a Pod: an echo server for HTTP, WebSocket, TCP and UDP. Its argument is the Pod's environment as JSON."""

import asyncio
import base64
import functools
import hashlib
import json
import os
import signal
import socket
import ssl
import struct
import sys
from collections.abc import Awaitable, Callable
from typing import Any

import h2.config
import h2.connection
import h2.events
import h2.exceptions
import h11

from .echo_responses import Headers, Json, Request, ResetConnection, Responder


def decode(headers: Any) -> Headers:
    return [(name.decode("latin-1"), value.decode("latin-1")) for name, value in headers]


Serve = Callable[[asyncio.StreamReader, asyncio.StreamWriter, Json | None], Awaitable[None]]


class Datagrams(asyncio.DatagramProtocol):
    def __init__(self, reply: Callable[[bytes], bytes]) -> None:
        self.reply = reply

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def datagram_received(self, data: bytes, addr: Any) -> None:
        self.transport.sendto(self.reply(data), addr)


class Echo:
    def __init__(self, settings: dict[str, str]) -> None:
        self.settings = settings
        self.responder = Responder(settings)
        self.servers: list[asyncio.Server] = []

    async def run(self) -> None:
        loop, get = asyncio.get_running_loop(), self.settings.get
        if "coredns" in self.settings["IMAGE"]:
            # An empty, authoritative response to any query. Nothing is forwarded.
            await self.listen_udp(53, lambda query: query[:2] + b"\x84\x00" + query[4:])
        elif get("UDP_ECHO_SERVER"):
            await self.listen_udp(int(get("UDP_PORT", "8080")), self.describe_datagram)
        elif get("TCP_ECHO_SERVER"):
            await self.listen(int(get("TCP_PORT", "3000")), self.serve_lines)
            await self.listen_tls(int(get("TLS_PORT", "8443")), self.serve_lines, [])
        else:
            await self.listen(int(get("HTTP_PORT", "3000")), self.serve_http)
            await self.listen(int(get("H2C_PORT", "3001")), functools.partial(self.serve_http, only_http2=True))
            await self.listen_tls(int(get("HTTPS_PORT", "8443")), self.serve_http, ["h2", "http/1.1"])
        stop = asyncio.Event()
        loop.add_signal_handler(signal.SIGTERM, stop.set)
        print("ready", flush=True)
        await stop.wait()
        for server in self.servers:
            server.close()
        while self.responder.requests_in_flight:
            await asyncio.sleep(0.01)
        os._exit(0)

    async def listen_udp(self, port: int, reply: Callable[[bytes], bytes]) -> None:
        loop = asyncio.get_running_loop()
        await loop.create_datagram_endpoint(lambda: Datagrams(reply), (self.settings["POD_IP"], port))

    async def listen(self, port: int, serve: Serve, context: ssl.SSLContext | None = None) -> None:
        async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            try:
                await serve(reader, writer, describe_tls(writer.get_extra_info("ssl_object")))
            except ResetConnection:
                reset(writer)
            except (OSError, EOFError, h11.ProtocolError, h2.exceptions.ProtocolError):
                pass
            writer.close()

        self.servers.append(await asyncio.start_server(accept, self.settings["POD_IP"], port, ssl=context, backlog=1024))

    async def listen_tls(self, port: int, serve: Serve, protocols: list[str]) -> None:
        root, get = self.settings["ROOT"], self.settings.get
        if not get("TLS_SERVER_CERT"):
            return
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        key = get("TLS_SERVER_PRIVKEY") or get("TLS_SERVER_PRIV_KEY", "")
        context.load_cert_chain(root + self.settings["TLS_SERVER_CERT"], root + key)
        context.set_alpn_protocols(protocols)
        context.sni_callback = lambda session, name, _: setattr(session, "requested_name", name)
        if authorities := get("TLS_CLIENT_CACERTS"):
            context.load_verify_locations(root + authorities)
            context.verify_mode = ssl.CERT_OPTIONAL
        await self.listen(port, serve, context)

    def describe_datagram(self, data: bytes) -> bytes:
        return json.dumps(self.responder.identity | {"request": data.decode("latin-1")}).encode()

    async def serve_lines(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, tls: Json | None) -> None:
        facts: Json = {**self.responder.identity, "isTLS": bool(tls), "tls": tls}
        replies = {b"PING": "PONG", b"IS_TLS": json.dumps(bool(tls)), b"TEST": json.dumps(facts)}
        writer.write(b"Gateway API Test TCP Server\n")
        async for line in reader:
            if reply := replies.get(line.strip()):
                writer.write(f"{reply}\n".encode())

    async def serve_http(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, tls: Json | None, only_http2: bool = False
    ) -> None:
        start = await reader.readexactly(3)
        if start == b"PRI":
            await self.serve_http2(start, reader, writer, tls)
        elif only_http2:
            writer.write(b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")
        else:
            await self.serve_http1(start, reader, writer, tls)

    async def serve_http1(self, start: bytes, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, tls: Json | None) -> None:
        link = h11.Connection(h11.SERVER, max_incomplete_event_size=1 << 20)
        link.receive_data(start)
        while not isinstance(event := link.next_event(), h11.ConnectionClosed):
            if event is h11.NEED_DATA:
                link.receive_data(await reader.read(65536))
            elif isinstance(event, h11.Request):
                headers, version = decode(event.headers), f"HTTP/{event.http_version.decode()}"
                host = dict(headers).get("host", "")
                headers = [(name, value) for name, value in headers if name != "host"]
                request = Request(event.method.decode(), event.target.decode("latin-1"), host, version, headers, tls)
                if link.they_are_waiting_for_100_continue:
                    writer.write(link.send(h11.InformationalResponse(status_code=100, headers=[])))
            elif isinstance(event, h11.EndOfMessage):
                if request.header("upgrade").lower() == "websocket":
                    await serve_websocket(request, reader, writer)
                    return
                response = await self.responder.respond(request)
                headers = [*response.headers, ("content-length", str(len(response.body)))]
                data = link.send(h11.Response(status_code=response.status, headers=headers))
                if response.body and request.method != "HEAD":
                    data += link.send(h11.Data(response.body))
                writer.write(data + link.send(h11.EndOfMessage()))
                if link.our_state is not h11.DONE:
                    return
                link.start_next_cycle()

    async def serve_http2(self, data: bytes, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, tls: Json | None) -> None:
        link = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False))
        link.initiate_connection()
        heads: dict[int, Headers] = {}
        tasks: set[asyncio.Task[None]] = set()

        async def reply(stream: int, headers: Headers) -> None:
            head, rest = dict(headers), [(name, value) for name, value in headers if not name.startswith(":")]
            request = Request(head[":method"], head[":path"], head.get(":authority", ""), "HTTP/2.0", rest, tls)
            try:
                response = await self.responder.respond(request)
                link.send_headers(stream, [(":status", str(response.status)), *response.headers])
                body = b"" if request.method == "HEAD" else response.body
                while body:
                    size = min(link.local_flow_control_window(stream), link.max_outbound_frame_size)
                    link.send_data(stream, body[:size])
                    if (body := body[size:]) and not writer.is_closing():
                        writer.write(link.data_to_send())
                        await asyncio.sleep(0.005)
                    elif body:
                        return
                if response.trailers:
                    link.send_headers(stream, response.trailers, end_stream=True)
                else:
                    link.end_stream(stream)
                writer.write(link.data_to_send())
            except ResetConnection:
                reset(writer)
            except h2.exceptions.ProtocolError:
                pass

        while data:
            for event in link.receive_data(data):
                if isinstance(event, h2.events.RequestReceived):
                    heads[event.stream_id] = decode(event.headers)
                elif isinstance(event, h2.events.DataReceived):
                    link.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
                elif isinstance(event, h2.events.StreamEnded):
                    task = asyncio.create_task(reply(event.stream_id, heads.pop(event.stream_id)))
                    tasks.add(task)
                    task.add_done_callback(tasks.discard)
            writer.write(link.data_to_send())
            data = await reader.read(65536)


def describe_tls(session: ssl.SSLObject | None) -> Json | None:
    if session is None:
        return None
    peer = session.getpeercert(binary_form=True)
    return {
        "version": session.version(),
        "serverName": getattr(session, "requested_name", None) or "",
        "negotiatedProtocol": session.selected_alpn_protocol() or "",
        "peerCertificates": [ssl.DER_cert_to_PEM_cert(peer)] if peer else [],
    }


def reset(writer: asyncio.StreamWriter) -> None:
    writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    writer.transport.abort()


async def serve_websocket(request: Request, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Sends every frame back, without its mask (RFC 6455)."""
    key = request.header("sec-websocket-key") + "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
    writer.write(
        b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
        b"Sec-WebSocket-Accept: " + base64.b64encode(hashlib.sha1(key.encode()).digest()) + b"\r\n\r\n"
    )
    while True:
        first, second = await reader.readexactly(2)
        extended = await reader.readexactly({126: 2, 127: 8}.get(second & 127, 0))
        mask = await reader.readexactly(4)
        payload = await reader.readexactly(int.from_bytes(extended, "big") or second & 127)
        first += first & 15 == 9  # A ping comes back as a pong.
        writer.write(bytes([first, second & 127]) + extended + bytes(b ^ mask[i % 4] for i, b in enumerate(payload)))
        if first & 15 == 8:
            return


if __name__ == "__main__":
    asyncio.run(Echo(json.loads(sys.argv[1])).run())
