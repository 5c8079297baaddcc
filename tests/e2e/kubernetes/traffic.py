"""Sends single requests and continuous load to a load balancer's address. Nothing is retried."""

import contextlib
import http.client
import itertools
import json
import ssl
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Self

from .rig.processes import wait_for

TIMEOUT = 10
REQUESTS_PER_CONNECTION = 50
# The load balancer picks one of three nodes at random. This many connections miss a node once in 190,000 times.
CONSISTENT_RESULTS = 30


def wait_until_consistent(what: str, condition: Callable[[], object], seconds: float = 60) -> None:
    """Waits until a condition that sends a request is true many times in a row, so that it is true for every node."""
    wait_for(what, lambda: all(condition() for _ in range(CONSISTENT_RESULTS)), seconds)


@dataclass
class Response:
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    @property
    def pod(self) -> str | None:
        """The name of the Pod that responded, if the request succeeded."""
        return json.loads(self.body)["pod"] if self.status == 200 else None


@dataclass
class Site:
    """A host at an address. With a PEM `certificate`, requests use HTTPS and trust only that certificate."""

    address: str
    host: str
    certificate: str | None = None

    def connect(self) -> contextlib.closing[http.client.HTTPConnection]:
        connection = http.client.HTTPConnection(self.address, 443 if self.certificate else 80, timeout=TIMEOUT)
        if self.certificate:
            connection.connect()
            connection.sock = ssl.create_default_context(cadata=self.certificate).wrap_socket(connection.sock, server_hostname=self.host)
        return contextlib.closing(connection)

    def get(self, path: str = "/", **headers: str) -> Response:
        with self.connect() as connection:
            connection.request("GET", path, headers={"Host": self.host, **headers})
            response = connection.getresponse()
            return Response(response.status, response.headers, response.read())

    def wait_for_status(self, status: int, path: str = "/", seconds: float = 60) -> None:
        def has_status() -> bool:
            if (response := self.get(path)).status != status:
                raise OSError(f"{response.status} {response.body[:200]!r}")
            return True

        wait_until_consistent(f"status {status} from {self.host}{path}", has_status, seconds)


class Load:
    """Runs one client for each site during a `with` block. Every other request is a POST, which a gateway cannot safely repeat."""

    def __init__(self, sites: list[Site], path: str = "/", pause: float = 0) -> None:
        self.path = path
        self.pause = pause
        self.latencies: list[float] = []
        self.failures: list[str] = []
        self.stopped = threading.Event()
        self.clients = [threading.Thread(target=self.run_client, args=(site,), daemon=True) for site in sites]

    def __enter__(self) -> Self:
        for client in self.clients:
            client.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stopped.set()
        for client in self.clients:
            client.join()

    def run_client(self, site: Site) -> None:
        while not self.stopped.is_set():
            try:
                self.use_connection(site)
            except (OSError, http.client.HTTPException) as error:
                self.failures.append(f"{time.strftime('%T', time.gmtime())} {site.host}: {error!r}")
                self.stopped.wait(0.01)

    def use_connection(self, site: Site) -> None:
        with site.connect() as connection:
            for method, body in itertools.islice(itertools.cycle([("GET", None), ("POST", b"order")]), REQUESTS_PER_CONNECTION):
                began = time.monotonic()
                connection.request(method, self.path, body, {"Host": site.host})
                response = connection.getresponse()
                text = response.read()
                if response.status != 200:
                    raise OSError(f"{method}: {response.status} {text[:200]!r}")
                self.latencies.append(time.monotonic() - began)
                if self.stopped.wait(self.pause):
                    return

    def check(self) -> None:
        print(
            f"{len(self.latencies)} requests succeeded and {len(self.failures)} failed; the slowest took {max(self.latencies, default=0) * 1000:.0f} ms"
        )
        assert not self.failures, self.failures[:5] + self.failures[5:][-1:]
        assert self.latencies
