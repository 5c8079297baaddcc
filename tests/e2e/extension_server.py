"""An extension that allows every request, and reports its own name in the response header `x-instance`.

    python extension_server.py NAME PORT

The instance named `victim` never responds to a request with the query `?hold`, and accepts no new connections after that request. It prints a line when it
listens, and when it holds the request.
"""

import contextlib
import os
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import grpc
from envoy.service.auth.v3.external_auth_pb2 import CheckResponse
from envoy.service.auth.v3.external_auth_pb2_grpc import add_AuthorizationServicer_to_server
from envoy.service.ext_proc.v3.external_processor_pb2 import ProcessingResponse
from envoy.service.ext_proc.v3.external_processor_pb2_grpc import add_ExternalProcessorServicer_to_server


class Extension:
    def __init__(self, name):
        self.name = name

    def Check(self, request, _):
        self.hold_if_requested(request.attributes.request.http.path)
        return CheckResponse(
            status={"code": 0}, ok_response={"response_headers_to_add": [{"header": {"key": "x-instance", "value": self.name}}]}
        )

    def Process(self, messages, _):
        for message in messages:
            if message.HasField("request_headers"):
                headers = {header.key: header.raw_value for header in message.request_headers.headers.headers}
                self.hold_if_requested(headers[":path"].decode())
                yield ProcessingResponse(request_headers={})
            else:
                mutation = {"set_headers": [{"header": {"key": "x-instance", "raw_value": self.name.encode()}}]}
                yield ProcessingResponse(response_headers={"response": {"header_mutation": mutation}})

    def hold_if_requested(self, path):
        if self.name == "victim" and path.endswith("?hold"):
            stop_listening()
            print("holding", flush=True)
            threading.Event().wait()


def stop_listening():
    """Shuts down grpcio's listening socket, and leaves the open connections alone.

    The kernel closes the sockets of a killed process one by one. On a busy machine, the gateway could otherwise connect again before the listener is
    closed, and a single crash would look like two.
    """
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        # Most descriptors are not sockets.
        with contextlib.suppress(OSError), socket.fromfd(descriptor, socket.AF_INET, socket.SOCK_STREAM) as candidate:
            if candidate.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                candidate.shutdown(socket.SHUT_RDWR)


def main():
    name, port = sys.argv[1:]
    server = grpc.server(ThreadPoolExecutor(32))
    add_AuthorizationServicer_to_server(Extension(name), server)
    add_ExternalProcessorServicer_to_server(Extension(name), server)
    server.add_insecure_port(f"127.0.0.1:{port}")
    server.start()
    print("listening", flush=True)
    server.wait_for_termination()


if __name__ == "__main__":
    main()
