"""Checks that every node serves 5,000 TLS Secrets while the controller has a hard limit of 1,024 open files.

It also prints how long other routes take while the Secrets are copied.
"""

import argparse
import os
import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from functools import partial
from socket import IPPROTO_TCP, TCP_NODELAY, create_connection

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from . import manifests
from .installation import OPEN_FILES, Installation
from .rig.api import Json
from .rig.cluster import Cluster
from .rig.processes import wait_for
from .traffic import TIMEOUT, Site

# The chart's default for `controller.ingress.listeners.https`.
HTTPS_PORT = 10443
CHANGE_INTERVAL_S = 5


def tls_secret(host: str) -> Json:
    """Returns a Secret with a new self-signed certificate, named after its host."""
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, host)])
    builder = x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number(), now - timedelta(1), now + timedelta(30))
    certificate = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(host)]), False).sign(key, hashes.SHA256())
    pem = serialization.Encoding.PEM
    private_key = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return manifests.secret(host, {"tls.crt": certificate.public_bytes(pem).decode(), "tls.key": private_key.decode()}, "kubernetes.io/tls")


def serves(node_address: str, secret: Json) -> bool:
    """Requests the Secret's host from one node. Raises `OSError` if the node presents another certificate."""
    host, context = secret["metadata"]["name"], ssl.create_default_context(cadata=secret["stringData"]["tls.crt"])
    with create_connection((node_address, HTTPS_PORT), TIMEOUT) as plain, context.wrap_socket(plain, server_hostname=host) as connection:
        connection.setsockopt(IPPROTO_TCP, TCP_NODELAY, 1)
        connection.sendall(f"GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n".encode())
        with connection.makefile("rb") as response:
            return response.read().startswith(b"HTTP/1.1 200 ")


def is_served(site: Site) -> bool:
    return site.get().status == 200


def wait_until_served(gogate: Installation, secret: Json, seconds: float) -> None:
    for address in gogate.node_addresses:
        wait_for(f"{secret['metadata']['name']} with its certificate at {address}", partial(serves, address, secret), seconds, 0.5)


def main() -> None:
    parser = argparse.ArgumentParser(prog="run tls_secrets", description=__doc__)
    parser.add_argument("--secrets", type=int, default=5000)
    parser.add_argument("--namespaces", type=int, default=10, help="the Secrets are divided among them (default: 10)")
    parser.add_argument("--timeout", type=int, default=600, metavar="SECONDS", help="how long to wait for a certificate (default: 600)")
    parser.add_argument("--changes", type=int, default=10, help="the routes to add while the Secrets are copied (default: 10)")
    options = parser.parse_args()

    cluster = Cluster()
    gogate, api = Installation(cluster, has_hard_file_limit=True), cluster.api
    controller = gogate.leader()
    controller.stop()

    def create(namespace: str, *items: Json) -> None:
        for item in items:
            item["metadata"]["namespace"] = namespace
        api.create(*items)

    def create_site(index: int) -> Json:
        host = f"s{index}.test"
        secret = tls_secret(host)
        create(namespaces[index % len(namespaces)], secret, manifests.ingress(host, host, "shop", tls=host))
        return secret

    namespaces = [f"team-{index}" for index in range(options.namespaces)]
    for namespace in namespaces:
        api.call("POST", "/api/v1/namespaces", {"metadata": {"name": namespace}})
        wait_for("the default ServiceAccount", partial(api.call, "GET", f"/api/v1/namespaces/{namespace}/serviceaccounts/default"))
        create(namespace, manifests.pod("first", "shop"), manifests.service("shop"))
    with ThreadPoolExecutor(4) as pool:
        secrets = list(pool.map(create_site, range(options.secrets)))

    began = time.monotonic()
    controller.start()
    for index in range(options.changes):
        plain, created = manifests.ingress(f"plain-{index}", f"plain-{index}.test", "shop"), time.monotonic()
        create(namespaces[0], plain)
        wait_for("a new route", partial(is_served, Site(gogate.ingress_address, f"plain-{index}.test")), options.timeout, 0.05)
        print(f"{time.monotonic() - began:.0f} s after the controller started, a new route took {time.monotonic() - created:.2f} s")
        time.sleep(CHANGE_INTERVAL_S)
    for secret in secrets:
        wait_until_served(gogate, secret, options.timeout)
    print(f"every node had served {len(secrets)} certificates {time.monotonic() - began:.0f} s after the controller started")

    renewed = tls_secret("s0.test")
    api.patch(secrets[0], {"stringData": renewed["stringData"]})
    wait_until_served(gogate, renewed, options.timeout)
    create(namespaces[0], manifests.pod("second", "shop"))
    site = Site(gogate.ingress_address, "s0.test", renewed["stringData"]["tls.crt"])
    wait_for("the new Pod", lambda: site.get().pod == "second")
    print("the controller still follows a renewed certificate and a new Pod")

    controller.check_running()
    open_files = len(os.listdir(f"/proc/{controller.process.pid}/fd"))
    print(f"the controller has {open_files} of {OPEN_FILES} files open")
    assert open_files < 0.9 * OPEN_FILES, "the controller is close to its limit of open files"


if __name__ == "__main__":
    main()
