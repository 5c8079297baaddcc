"""Runs the server and the document of docs/guides/mcp.md, with a client of the MCP SDK that finds the login by itself."""

import asyncio
import http.server
import json
import re
import sys
import threading
import time
from pathlib import Path
from urllib.parse import parse_qsl, urlencode, urlsplit

import httpx
import jwt
import yaml
from cryptography.hazmat.primitives.asymmetric import rsa
from mcp import Client
from mcp.client.oauth import BrowserAuth

from .harness import TIMEOUT, Node, free_ports, server, write

GUIDE = Path(__file__).parents[2] / "docs/guides/mcp.md"
KEY = rsa.generate_private_key(public_exponent=65537, key_size=2048)


class AuthorizationServer(http.server.BaseHTTPRequestHandler):
    """Registers any client, and approves each login. The user does not consent to the requested scopes the first time."""

    def do_GET(self):
        issuer, url = self.server.issuer, urlsplit(self.path)
        if url.path == "/keys":
            self.reply({"keys": [jwt.algorithms.RSAAlgorithm.to_jwk(KEY.public_key(), as_dict=True)]})
        elif url.path == "/authorize":
            login = dict(parse_qsl(url.query))
            self.server.logins.append(login)
            self.reply({}, 302, f"{login['redirect_uri']}?{urlencode({'code': 'code', 'state': login['state']})}")
        else:
            paths = {"authorization_endpoint": "/authorize", "token_endpoint": "/token", "registration_endpoint": "/register"}
            endpoints = {name: issuer + path for name, path in paths.items()}
            self.reply({"issuer": issuer, **endpoints, "response_types_supported": ["code"], "code_challenge_methods_supported": ["S256"]})

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.path == "/register":
            self.reply({**json.loads(body), "client_id": "agent"}, 201)
            return
        login = self.server.logins[-1]
        scope = f"openid {login['scope']}" if len(self.server.logins) > 1 else "openid"
        claims = {"iss": self.server.issuer, "sub": "ada", "aud": login["resource"], "scope": scope, "exp": time.time() + 600}
        self.reply({"access_token": jwt.encode(claims, KEY, "RS256"), "token_type": "Bearer", "scope": scope})

    def reply(self, value, status=200, location=None):
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        if location:
            self.send_header("Location", location)
        self.end_headers()
        self.wfile.write(json.dumps(value).encode())


def code_block(language, replacements):
    text = re.search(rf"```{language}\n(.*?)```", GUIDE.read_text(), re.DOTALL)[1]
    return re.sub("|".join(map(re.escape, replacements)), lambda found: replacements[found[0]], text)


async def call_tool(url):
    async with httpx.AsyncClient(trust_env=False, follow_redirects=True) as browser, asyncio.TaskGroup() as tabs:

        async def open_url(page):
            tabs.create_task(browser.get(page))

        async with Client(url, auth=BrowserAuth("test", open_url=open_url)) as client:
            return (await client.call_tool("add", {"a": 1, "b": 2})).structured_content


def test_a_client_finds_the_login_and_requests_a_missing_scope(tmp_path, cleanup):
    provider = cleanup.enter_context(http.server.ThreadingHTTPServer(("127.0.0.1", 0), AuthorizationServer))
    provider.issuer, provider.logins = f"http://127.0.0.1:{provider.server_port}", []
    threading.Thread(target=provider.serve_forever, daemon=True).start()
    cleanup.callback(provider.shutdown)
    node, (port,) = cleanup.enter_context(Node(tmp_path)), free_ports(1)
    host = f"127.0.0.1:{node.web_port}"
    replacements = {
        "https://id.example.com": provider.issuer,
        "https://mcp.example.com": f"http://{host}",
        "host: mcp.example.com": "host: 127.0.0.1",
        "mcp.example.com": host,
        "9000": str(port),
    }
    program = write(tmp_path / "server.py", code_block("python", replacements))
    cleanup.enter_context(server([sys.executable, program], port, tmp_path / "server.log"))
    node.call("PUT", "/v1/config", {"listeners": {"web": {"address": host}}, **yaml.safe_load(code_block("yaml", replacements))})

    assert asyncio.run(asyncio.wait_for(call_tool(f"http://{host}/mcp"), TIMEOUT)) == {"result": 3}
    assert ["tools" in login["scope"].split() for login in provider.logins] == [True, True]
