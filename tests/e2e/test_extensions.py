"""Tests `ext_authz` and `ext_proc` against Envoy's own message definitions and against extensions that use grpcio."""

import contextlib
import http.client
import queue
import socket
import socketserver
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import grpc
import h2.config
import h2.connection
import h2.events
import pytest
from envoy.service.auth.v3.external_auth_pb2 import CheckRequest, CheckResponse
from envoy.service.ext_proc.v3.external_processor_pb2 import ProcessingRequest, ProcessingResponse
from envoy.service.ext_proc.v3.external_processor_pb2_grpc import add_ExternalProcessorServicer_to_server
from google.protobuf import descriptor_pb2, descriptor_pool

from .gateway import run_gateway
from .harness import TIMEOUT, free_ports
from .servers import Server, ServiceHandler

PROTO = Path(__file__).parents[2] / "proto"
CLIENTS = 8
REQUESTS_PER_PHASE = 200


@pytest.fixture
def start_with_extension(cleanup, tmp_path, certificate):
    """A function that starts a gateway whose only policy calls the service `extension`, and returns its port."""

    def start(service_port, service_keys, extension_ports, policy):
        additions = {
            "services": {"extension": {"endpoints": [f"127.0.0.1:{port}" for port in extension_ports], "protocol": "h2c"}},
            "policies": {"extension": policy},
            "routes": [{"name": "extended", "match": {"host": "localhost"}, "service": "app", "policies": ["extension"]}],
        }
        return cleanup.enter_context(run_gateway(tmp_path, certificate, service_port, service_keys, None, additions=additions)).plain_port

    return start


# === Message definitions ===


@pytest.fixture(scope="module")
def own_files(tmp_path_factory):
    """The descriptors of the files in proto/envoy, and of the files that they import."""
    output = tmp_path_factory.mktemp("proto") / "descriptors"
    sources = [path.relative_to(PROTO) for path in PROTO.glob("envoy/**/*.proto")]
    command = [sys.executable, "-m", "grpc_tools.protoc", "--proto_path=.", "--include_imports", f"--descriptor_set_out={output}", *sources]
    subprocess.run(command, cwd=PROTO, check=True)
    pool = descriptor_pool.DescriptorPool()
    return [
        pool.AddSerializedFile(file.SerializeToString()) for file in descriptor_pb2.FileDescriptorSet.FromString(output.read_bytes()).file
    ]


def describe_field(field):
    return {"number": field.number, "type": field.type, "is_repeated": field.is_repeated}


def compare_messages(own, envoys, compared):
    """Compares two messages, and the types of their fields. Adds the names of our types to `compared`."""
    if own.full_name in compared:
        return
    compared.add(own.full_name)
    for field in own.fields:
        assert field.name in envoys.fields_by_name, f"{envoys.full_name} has no field {field.name}"
        envoys_field = envoys.fields_by_name[field.name]
        assert describe_field(field) == describe_field(envoys_field), field.full_name
        if field.message_type:
            compare_messages(field.message_type, envoys_field.message_type, compared)
        if field.enum_type:
            compared.add(field.enum_type.full_name)
            values, envoys_values = ({(value.name, value.number) for value in one.enum_type.values} for one in (field, envoys_field))
            assert values <= envoys_values, field.enum_type.full_name


def type_names(messages, enums):
    yield from (enum.full_name for enum in enums)
    for message in messages:
        # A message without fields is only a namespace for the types inside it.
        if message.fields:
            yield message.full_name
        yield from type_names(message.nested_types, message.enum_types)


def test_messages_match_envoys_definitions(own_files):
    own_messages = {message.full_name: message for file in own_files for message in file.message_types_by_name.values()}
    compared = set()
    # Other types are paired through the fields that use them, so that one of our types may have another name than Envoy's.
    for message in (CheckRequest, CheckResponse, ProcessingRequest, ProcessingResponse):
        compare_messages(own_messages[message.DESCRIPTOR.full_name], message.DESCRIPTOR, compared)
    files = [file for file in own_files if file.name.startswith("envoy/")]
    declared = {name for file in files for name in type_names(file.message_types_by_name.values(), file.enum_types_by_name.values())}
    assert declared - compared == set(), "no call uses these types, so they were not compared"


# === Crashes ===


@contextlib.contextmanager
def run_extension(name, port):
    command = [sys.executable, Path(__file__).with_name("extension_server.py"), name, str(port)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == "listening\n"
            yield process
        finally:
            process.kill()


class NoDelayHandler(ServiceHandler):
    """Sends a response's body at once. Otherwise the body waits 40 ms for an acknowledgement, which limits the load."""

    disable_nagle_algorithm = True


@dataclass
class Outcome:
    began: float
    ended: float
    status: int
    instance: str | None


def post(connection, path):
    """Sends a POST, because the gateway could hide a failure by repeating a GET."""
    began = time.monotonic()
    connection.request("POST", path, b"order", {"Host": "localhost"})
    response = connection.getresponse()
    response.read()
    return Outcome(began, time.monotonic(), response.status, response.getheader("x-instance"))


def open_connection(port):
    return contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT))


class Load:
    """Clients that send requests without a pause."""

    def __init__(self, port):
        self.port, self.outcomes = port, []
        self.progress, self.stopped = threading.Condition(), threading.Event()

    @contextlib.contextmanager
    def running(self):
        with ThreadPoolExecutor(CLIENTS) as pool:
            clients = [pool.submit(self.run_client) for _ in range(CLIENTS)]
            try:
                yield self
            finally:
                self.stopped.set()
                for client in clients:
                    client.result()

    def run_client(self):
        with open_connection(self.port) as connection:
            while not self.stopped.is_set():
                outcome = post(connection, "/")
                with self.progress:
                    self.outcomes.append(outcome)
                    self.progress.notify()

    def wait_for_responses_from(self, instance):
        first = len(self.outcomes)

        def is_done():
            return sum(outcome.instance == instance for outcome in self.outcomes[first:]) >= REQUESTS_PER_PHASE

        with self.progress:
            assert self.progress.wait_for(is_done, TIMEOUT), f"the instance {instance} receives too few requests"


def post_until_held(port):
    """Returns the outcome of the first request that does not reach the instance `survivor`."""
    with open_connection(port) as connection:
        for _ in range(1000):
            if (outcome := post(connection, "/?hold")).instance != "survivor":
                return outcome
    pytest.fail("no request reached the instance that holds requests")


@pytest.mark.parametrize("kind", ["ext_authz", "ext_proc"])
def test_killing_one_of_two_instances_fails_only_its_requests(cleanup, start_with_extension, kind):
    survivor_port, victim_port = free_ports(2)
    cleanup.enter_context(run_extension("survivor", survivor_port))
    victim = cleanup.enter_context(run_extension("victim", victim_port))
    service = cleanup.enter_context(Server(NoDelayHandler).running())
    port = start_with_extension(service.port, {}, [survivor_port, victim_port], {kind: {"service": "extension", "timeout": f"{TIMEOUT}s"}})

    with Load(port).running() as load, ThreadPoolExecutor(2) as pool:
        load.wait_for_responses_from("victim")
        held = pool.submit(post_until_held, port)
        try:
            assert pool.submit(victim.stdout.readline).result(TIMEOUT) == "holding\n"
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection(("127.0.0.1", victim_port), TIMEOUT).close()
        finally:
            killed = time.monotonic()
            victim.kill()
        assert held.result().status == 503
        noticed = held.result().ended
        assert noticed - killed < TIMEOUT / 2, "the request failed only because of its timeout"
        load.wait_for_responses_from("survivor")
        cleanup.enter_context(run_extension("restarted", victim_port))
        load.wait_for_responses_from("restarted")

    failures = [outcome for outcome in load.outcomes if outcome.status != 200]
    assert [outcome for outcome in failures if outcome.status != 503 or outcome.ended < killed or outcome.began > noticed] == []
    assert len(failures) <= CLIENTS
    assert all(outcome.instance for outcome in load.outcomes if outcome.status == 200), "a request bypassed the extension"


# === Full duplex ===


class EchoHandler(socketserver.BaseRequestHandler):
    """Responds over HTTP/2 with the body and the trailers of the request, when the request has ended."""

    def handle(self):
        connection = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False))
        connection.initiate_connection()
        chunks, trailers = [], None
        with contextlib.suppress(ConnectionError):
            while data := self.request.recv(1 << 16):
                for event in connection.receive_data(data):
                    match event:
                        case h2.events.DataReceived():
                            chunks.append(event.data)
                        case h2.events.TrailersReceived():
                            trailers = event.headers
                        case h2.events.StreamEnded(stream_id=stream):
                            connection.send_headers(stream, [(":status", "200")])
                            connection.send_data(stream, b"".join(chunks), end_stream=not trailers)
                            if trailers:
                                connection.send_headers(stream, trailers, end_stream=True)
                self.request.sendall(connection.data_to_send())


class DuplexProcessor:
    """Collects each body, and returns it in three chunks inside a tag. Adds a trailer if the body has trailers."""

    def __init__(self, delays_headers):
        self.delays_headers = delays_headers
        self.received = queue.SimpleQueue()

    def Process(self, messages, _):
        body = b""
        for message in messages:
            kind = message.WhichOneof("request")
            self.received.put(kind)
            side, part = kind.split("_")
            if part == "headers":
                if not self.delays_headers:
                    yield ProcessingResponse(**{kind: {}})
                continue
            if part == "body":
                body += getattr(message, kind).body
                if not getattr(message, kind).end_of_stream:
                    continue
            yield from self.respond(side, body, has_trailers=part == "trailers")
            body = b""

    def respond(self, side, body, has_trailers):
        if self.delays_headers:
            yield ProcessingResponse(**{f"{side}_headers": {}})
        for chunk, is_last in [(f"<{side}>".encode(), False), (body, False), (f"</{side}>".encode(), not has_trailers)]:
            mutation = {"streamed_response": {"body": chunk, "end_of_stream": is_last}}
            yield ProcessingResponse(**{f"{side}_body": {"response": {"body_mutation": mutation}}})
        if has_trailers:
            trailer = {"header": {"key": f"x-{side}-length", "raw_value": b"%d" % len(body)}}
            mutation = {"set_headers": [trailer], "remove_headers": [f"x-{side}-secret"]}
            yield ProcessingResponse(**{f"{side}_trailers": {"header_mutation": mutation}})


@pytest.mark.parametrize("delays_headers", [False, True], ids=["headers first", "headers after the body"])
@pytest.mark.parametrize("has_trailers", [True, False], ids=["trailers", "no trailers"])
def test_full_duplex_processor_replaces_bodies_and_trailers(cleanup, start_with_extension, connect, has_trailers, delays_headers):
    processor, server = DuplexProcessor(delays_headers), grpc.server(ThreadPoolExecutor(2))
    add_ExternalProcessorServicer_to_server(processor, server)
    processor_port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    cleanup.callback(server.stop, None)
    service = cleanup.enter_context(Server(EchoHandler).running())
    policy = {"ext_proc": {"service": "extension", "request_body": "full_duplex", "response_body": "full_duplex"}}
    client = connect(start_with_extension(service.port, {"protocol": "h2c"}, [processor_port], policy))

    stream = client.request("POST", "/", [("te", "trailers")], has_body=True)
    client.h2.send_data(stream.id, b"one ")
    client.round_trip()
    # The processor receives the first chunk while the request is still incomplete.
    assert [processor.received.get(timeout=TIMEOUT) for _ in range(2)] == ["request_headers", "request_body"]
    client.h2.send_data(stream.id, b"two", end_stream=not has_trailers)
    if has_trailers:
        client.h2.send_headers(stream.id, [("x-checksum", "7"), ("x-request-secret", "a"), ("x-response-secret", "b")], end_stream=True)
    client.read_until(stream.is_over)

    assert (stream.status, stream.reset) == (200, None)
    assert stream.body == b"<response><request>one two</request></response>"
    assert stream.trailers == ({b"x-checksum": b"7", b"x-request-length": b"7", b"x-response-length": b"26"} if has_trailers else {})


@pytest.mark.parametrize("header", ["traceparent", "cdn-loop"])
def test_a_long_header_does_not_make_a_call_fail_open(cleanup, start_with_extension, header):
    class RefusingProcessor:
        def Process(self, _messages, _context):
            yield ProcessingResponse(immediate_response={"status": {"code": 403}})

    server = grpc.server(ThreadPoolExecutor(1))
    add_ExternalProcessorServicer_to_server(RefusingProcessor(), server)
    extension_port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    cleanup.callback(server.stop, None)
    policy = {"ext_proc": {"service": "extension", "fail_open": True, "timeout": "60s"}}
    port = start_with_extension(free_ports(1)[0], {}, [extension_port], policy)
    with contextlib.closing(http.client.HTTPConnection("localhost", port, timeout=TIMEOUT)) as client:
        client.request("GET", "/", headers={header: "a" * 17_000})
        assert client.getresponse().status == 403
