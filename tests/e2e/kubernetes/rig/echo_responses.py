"""The HTTP and gRPC responses that the conformance suite expects from its backends."""

import asyncio
import collections
import json
import re
import struct
import sys
import time
import urllib.parse
from dataclasses import dataclass, field
from typing import Any

Json = dict[str, Any]
Headers = list[tuple[str, str]]


@dataclass
class Request:
    method: str
    target: str
    host: str
    version: str
    headers: Headers
    tls: Json | None

    def header(self, name: str) -> str:
        return ",".join(value for key, value in self.headers if key == name)


@dataclass
class Response:
    status: int
    headers: Headers = field(default_factory=list)
    body: bytes = b""
    trailers: Headers = field(default_factory=list)


class ResetConnection(Exception):
    """The request asked for a TCP reset in place of a response."""


def seconds_in(duration: str) -> float:
    units = {"ms": 0.001, "s": 1, "m": 60}
    return sum(float(number) * units[unit] for number, unit in re.findall(r"([\d.]+)(ms|s|m)", duration))


def protobuf(*fields: tuple[int, str | bytes]) -> bytes:
    """Encodes a message whose fields are all strings or messages."""
    encoded = bytearray()
    for number, value in fields:
        data = value.encode() if isinstance(value, str) else value
        encoded.append(number << 3 | 2)
        length = len(data)
        while length > 127:
            encoded.append(length & 127 | 128)
            length >>= 7
        encoded += bytes([length]) + data
    return bytes(encoded)


class Responder:
    def __init__(self, settings: dict[str, str]) -> None:
        self.settings = settings
        self.identity = {"namespace": settings["NAMESPACE"], "pod": settings["POD_NAME"]}
        self.identity |= {"service": settings.get("SERVICE_NAME", ""), "ingress": settings.get("INGRESS_NAME", "")}
        self.attempts: collections.Counter[str] = collections.Counter()
        self.requests_in_flight = 0

    async def respond(self, request: Request) -> Response:
        self.requests_in_flight += 1
        try:
            if request.header("content-type").startswith("application/grpc"):
                return self.describe_call(request)
            path, _, query = request.target.partition("?")
            options = dict(urllib.parse.parse_qsl(query))
            if status := re.fullmatch(r"/status/([2-5]\d\d)", path):
                return Response(int(status[1]))
            if path.startswith("/retry/"):
                self.attempts[options.get("uuid", "")] += 1
                if self.attempts[options.get("uuid", "")] <= int(options.get("succeedAfter", 0)):
                    await asyncio.sleep(seconds_in(options.get("delayRetry", "")))
                    if "responseCode" not in options:
                        raise ResetConnection
                    return Response(int(options["responseCode"]))
            print(
                time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
                f"Echoing back request made to {request.target} to client",
                file=sys.stderr,
                flush=True,
            )
            await asyncio.sleep(seconds_in(options.get("delay", "")))
            return self.describe_request(request)
        finally:
            self.requests_in_flight -= 1

    def describe_request(self, request: Request) -> Response:
        received: dict[str, list[str]] = {}
        for name, value in request.headers:
            received.setdefault(name.title(), []).append(value)
        wanted: dict[str, list[str]] = {}
        for pair in filter(None, request.header("x-echo-set-header").split(",")):
            name, _, value = pair.partition(":")
            wanted.setdefault(name.strip(), []).append(value.strip())
        facts: Json = {"path": request.target, "host": request.host, "method": request.method, "proto": request.version}
        facts |= {"headers": received, "httpPort": self.settings.get("HTTP_PORT", "3000"), "tls": request.tls}
        headers = [(name, ",".join(values)) for name, values in wanted.items()]
        return Response(200, [*headers, ("content-type", "application/json")], json.dumps(facts | self.identity).encode())

    def describe_call(self, request: Request) -> Response:
        content_type = [("content-type", "application/grpc")]
        if not request.target.endswith(("/Echo", "/EchoTwo")):
            return Response(200, content_type, trailers=[("grpc-status", "12")])
        pod = protobuf((1, self.identity["namespace"]), (3, self.identity["service"]), (4, self.identity["pod"]))
        headers = [(2, protobuf((1, name), (2, value))) for name, value in request.headers]
        message = protobuf((1, protobuf((1, request.target), *headers, (3, request.host), (4, pod))))
        return Response(200, content_type, struct.pack("!BI", 0, len(message)) + message, [("grpc-status", "0")])
