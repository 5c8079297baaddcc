"""Orders from Pebble with DNS providers, a forward proxy, imported accounts and a preferred chain."""

import base64
import json
import os
import socketserver
import ssl
import subprocess

import httpx
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import padding, rsa

from .acme_servers import HIDDEN_CA_NAME, Cloudflare, ForwardProxy, Resolver, pebble, serving
from .harness import Node, cli_command, eventually


class Site:
    """A node with its own CA, resolver and forward proxy."""

    def __init__(self, cleanup, directory):
        self.directory = directory
        self.ca_port, self.management_port = cleanup.enter_context(pebble(directory))
        self.ca = cleanup.enter_context(httpx.Client(verify=ssl.create_default_context(cafile=directory / "ca.pem"), trust_env=False))
        self.ca_url = f"https://127.0.0.1:{self.ca_port}/dir"
        self.resolver = cleanup.enter_context(serving(socketserver.UDPServer(("127.0.0.1", 0), Resolver)))
        proxy = cleanup.enter_context(serving(socketserver.ThreadingTCPServer(("127.0.0.1", 0), ForwardProxy)))
        self.resolver.aliases, proxy.target_port = {}, self.ca_port
        settings = {"dns": {"servers": [f"127.0.0.1:{self.resolver.server_address[1]}"]}}
        environment = {"HTTPS_PROXY": f"http://u:p%40ss@127.0.0.1:{proxy.server_address[1]}", "NO_PROXY": "a.invalid, 10.0.0.0/8"}
        self.node = cleanup.enter_context(Node(directory, settings, environment=environment))

    def cli(self, *arguments):
        command = cli_command([self.node], "--output", "json", *arguments)
        return json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)

    def write(self, text):
        (path := self.directory / "input").write_text(text)
        return path

    def order(self, state="active", **keys):
        acme = {"domains": ["example.com"], "directory": self.ca_url, "ca_file": str(self.directory / "ca.pem")} | keys
        self.cli("config", "apply", self.write(json.dumps({"certificates": {"a": {"acme": acme}}})))
        return eventually(f"the order is {state}", lambda: (found := self.cli("certificate", "get", "a"))["state"] == state and found)


@pytest.fixture
def site(cleanup, tmp_path):
    return Site(cleanup, tmp_path)


def test_cloudflare_records_follow_cnames_and_are_removed(site, cleanup):
    api = cleanup.enter_context(serving(Cloudflare()))
    site.cli("secret", "set", "cloudflare", "--file", site.write("right-token\n"))
    dns = {"provider": "cloudflare", "token": "${secret:cloudflare}", "endpoint": f"http://127.0.0.1:{api.server_port}", "wait": "0s"}
    error = site.order("failing", dns=dns | {"token": "wrong-token"})["error"]
    assert "Authentication error" in error
    assert "wrong-token" not in error

    site.resolver.aliases = {"*.example.com": "balancer.example.net", "_acme-challenge.example.org": "org.example.net"}
    api.failing_deletions = 1
    site.order(domains=["example.com", "*.example.com", "covered.example.com", "example.org"], dns=dns)
    assert sorted(api.created) == ["_acme-challenge.example.com", "_acme-challenge.example.com", "org.example.net"]
    eventually("the records are removed", lambda: not api.records)

    site.order("pending", domains=["example.net"], dns=dns | {"wait": "1h"})
    eventually("a record is created", lambda: api.records)
    site.cli("config", "apply", site.write("routes: []"))
    eventually("the records are removed", lambda: not api.records)


@pytest.mark.skipif(os.environ.get("RELEASE_RUN") != "true", reason="runs for releases only")
def test_route53_requests_are_signed_and_preserve_other_values(site, cleanup):
    from .route53 import ACCESS_KEY, Route53

    api = Route53(cleanup)
    api.create_zone("example.com", is_private=True)
    zone = api.create_zone("example.com")
    api.put_txt(zone, "_acme-challenge.example.com.", '"a & b"')
    dns = {"provider": "route53", "endpoint": api.url, **ACCESS_KEY}
    assert "403" in site.order("failing", dns=dns | {"secret_access_key": "wrong"})["error"]
    domains = ["example.com", "*.example.com", "a.b.example.com"]
    site.order(domains=["first.example.com"], dns=dns | {"wait": "0s"})
    site.order("pending", domains=domains, dns=dns | {"wait": "1h"})
    eventually("the zone has four values", lambda: len(api.txt_values(zone)) == 4)
    site.order(domains=domains, dns=dns | {"wait": "0s"})
    assert api.txt_values(zone) == ['"a & b"']


def test_order_through_https_proxy_gets_the_preferred_chain_and_key_type(site):
    root = x509.load_pem_x509_certificate(site.ca.get(f"https://127.0.0.1:{site.management_port}/roots/1").content)
    name = root.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)[0].value
    site.order(directory=f"https://{HIDDEN_CA_NAME}:{site.ca_port}/dir", preferred_chain=name, key_type="ecdsa-p384")
    site.cli("certificate", "export", "a", "--dir", site.directory)
    chain = x509.load_pem_x509_certificates((site.directory / "fullchain.pem").read_bytes())
    assert (chain[0].public_key().key_size, chain[-1].issuer) == (384, root.subject)


def base64url(value):
    data = value.to_bytes((value.bit_length() + 7) // 8, "big") if isinstance(value, int) else value
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def register(site, key, jwk):
    directory = site.ca.get(site.ca_url).json()
    nonce = site.ca.head(directory["newNonce"]).headers["Replay-Nonce"]
    header = {"alg": "RS256", "jwk": jwk, "nonce": nonce, "url": directory["newAccount"]}
    protected, payload = (base64url(json.dumps(part).encode()) for part in [header, {"termsOfServiceAgreed": True}])
    signature = base64url(key.sign(f"{protected}.{payload}".encode(), padding.PKCS1v15(), hashes.SHA256()))
    body = {"protected": protected, "payload": payload, "signature": signature}
    return site.ca.post(directory["newAccount"], json=body, headers={"Content-Type": "application/jose+json"}).headers["Location"]


def test_accounts_of_certbot_and_traefik_are_imported_and_used(site):
    key = rsa.generate_private_key(65537, 2048)
    numbers = key.private_numbers()
    public = {"kty": "RSA", "n": base64url(numbers.public_numbers.n), "e": "AQAB"}
    private = {"d": numbers.d, "p": numbers.p, "q": numbers.q, "dp": numbers.dmp1, "dq": numbers.dmq1, "qi": numbers.iqmp}
    der = key.private_bytes(serialization.Encoding.DER, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption())
    certbot = public | {name: base64url(number) for name, number in private.items()}
    traefik = {"le": {"Account": {"PrivateKey": base64.b64encode(der).decode()}}}

    def import_account(content):
        return site.cli("certificate", "account", "import", site.write(json.dumps(content)), "--certificate", "a")["url"]

    site.order()
    with pytest.raises(subprocess.CalledProcessError):
        import_account(certbot)
    url = register(site, key, public)
    assert import_account(certbot) == import_account(traefik) == url
    site.cli("certificate", "renew", "a")
    assert [account["url"] for account in site.cli("certificate", "account")] == [url]
