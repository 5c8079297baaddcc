"""Chromium logs in, refreshes, loses a role and logs out at real providers, while each request goes to another node."""

import contextlib
import hashlib
import http.client
import http.server
import itertools
import json
import os
import re
import sqlite3
import subprocess
import sys
import threading
import time
from pathlib import Path

import httpx
import pytest
from playwright.sync_api import expect, sync_playwright

from .harness import ENVIRONMENT, TIMEOUT, Node, free_ports, run_cluster

TOKEN_SECONDS = "2"
# Django and the mock provider give the test user this subject.
SUBJECT = "1"
BURST = "Promise.all([1, 2, 3, 4, 5, 6].map((n) => fetch(`/data/${n}`).then((response) => response.status)))"
RELEASE_ONLY = pytest.mark.skipif(os.environ.get("RELEASE_RUN") != "true", reason="runs only with RELEASE_RUN=true")
PROVIDERS = ["django", pytest.param("mock", marks=RELEASE_ONLY), pytest.param("lemonldap", marks=RELEASE_ONLY)]


class Balancer(http.server.BaseHTTPRequestHandler):
    """Sends each request to the next of `server.ports`."""

    def do_GET(self):
        port = self.server.ports[next(self.server.turns) % len(self.server.ports)]
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT)) as node:
            node.request("GET", self.path, headers={**self.headers, "Connection": "close"})
            response = node.getresponse()
            self.send_response_only(response.status)
            for name, value in response.getheaders():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(response.read())


class Deployment:
    """A provider, and three nodes behind a load balancer."""

    def __init__(self, provider, directory, cleanup):
        self.provider, self.directory, self.cleanup = provider, directory, cleanup
        self.client = cleanup.enter_context(httpx.Client(trust_env=False, timeout=TIMEOUT, headers={"Authorization": "Bearer root"}))
        balancer = cleanup.enter_context(http.server.ThreadingHTTPServer(("127.0.0.1", 0), Balancer))
        (port,) = free_ports(1)
        self.nodes = [Node(directory, name=f"n{index}") for index in range(3)]
        self.web, self.admin = [node.web_port for node in self.nodes], [node.admin_port for node in self.nodes]
        balancer.ports, balancer.turns = self.web, itertools.count()
        threading.Thread(target=balancer.serve_forever, daemon=True).start()
        cleanup.callback(balancer.shutdown)
        self.issuer, self.site = f"http://127.0.0.1:{port}", f"http://localhost:{balancer.server_port}"
        self.console = f"http://localhost:{self.admin[0]}/"
        self.start_provider(str(port))
        self.start_cluster()
        wait_until(lambda: self.client.get(f"{self.issuer}/.well-known/openid-configuration").is_success)
        self.set_groups("users", "staff")

    def run(self, *command):
        process = subprocess.Popen(command, env=ENVIRONMENT)
        self.cleanup.callback(process.wait)
        self.cleanup.callback(process.kill)

    def write(self, name, text):
        (self.directory / name).write_text(text)
        return str(self.directory / name)

    def start_provider(self, port):
        if self.provider == "django":
            script = Path(__file__).with_name("django_provider.py")
            self.run(sys.executable, script, self.directory, port, TOKEN_SECONDS, f"{self.site}/oauth2/callback", self.console)
        elif self.provider == "lemonldap":
            script = Path(__file__).with_name("lemonldap_provider.py")
            self.run(sys.executable, script, self.directory, port, TOKEN_SECONDS, f"{self.site}/oauth2/callback")
        else:
            self.run(
                sys.executable,
                Path(__file__).with_name("mock_provider.py"),
                "--port",
                port,
                "--token-max-age",
                TOKEN_SECONDS,
                "--user",
                SUBJECT,
            )

    def set_groups(self, *groups):
        """Replaces the test user's groups at the provider."""
        if self.provider == "django":
            with contextlib.closing(sqlite3.connect(self.directory / "provider.db", timeout=TIMEOUT)) as database, database:
                database.execute("DELETE FROM auth_user_groups")
                for group in groups:
                    database.execute("INSERT OR IGNORE INTO auth_group (name) VALUES (?)", [group])
                    database.execute(
                        "INSERT INTO auth_user_groups (user_id, group_id) SELECT ?, id FROM auth_group WHERE name = ?", [SUBJECT, group]
                    )
        elif self.provider == "lemonldap":
            Path(self.write("groups.new", " ".join(groups))).replace(self.directory / "groups")
        else:
            self.client.put(f"{self.issuer}/users/{SUBJECT}", json={"groups": groups}).raise_for_status()

    def start_cluster(self):
        client = {"issuer": self.issuer, "client_id": "gateway"}
        login = {"client_secret_file": self.write("secret", "secret\n"), "console_url": self.console}
        login |= {"groups_claim": "sub", "roles": {"write": [SUBJECT]}}
        root = {"name": "root", "role": "admin", "sha256": hashlib.sha256(b"root").hexdigest()}
        tokens, peer_secret = self.write("tokens.yaml", json.dumps({"tokens": [root]})), self.write("peers", os.urandom(32).hex())
        for node in self.nodes:
            node.configure({"admin": {"tokens_file": tokens, "oidc": client | login}, "peer": {"secret_file": peer_secret}})
        self.cleanup.enter_context(run_cluster(self.nodes))
        scopes = {"django": ["groups"], "lemonldap": ["groups", "offline_access"], "mock": ["profile"]}[self.provider]
        document = {
            "listeners": {"web": {"address": "127.0.0.1:0"}},
            "policies": {"login": {"oidc": client | {"client_secret": "secret", "scopes": scopes, "require": {"groups": "staff"}}}},
            "routes": [{"name": "app", "respond": {"status": 200, "body": "welcome"}, "policies": ["login"]}],
        }
        wait_until(lambda: self.client.put(f"http://127.0.0.1:{self.admin[0]}/v1/config", json=document).is_success)

    def metric(self, series):
        """Returns the value of a metric at each running node."""
        texts = [self.client.get(f"http://127.0.0.1:{port}/metrics").text for port in self.admin]
        return [int(re.search(rf"^{re.escape(series)} (\d+)", text, re.MULTILINE)[1]) for text in texts]

    def events(self, event):
        return sum(self.metric(f'gogate_oidc_events_total{{event="{event}"}}'))

    def kill_leader(self):
        index = wait_until(lambda: [index for index, leads in enumerate(self.metric("gogate_raft_is_leader")) if leads])[0]
        del self.web[index], self.admin[index]
        self.nodes.pop(index).kill()

    def fill_login_form(self, page):
        if self.provider == "django":
            page.fill("[name=username]", "ada")
            page.fill("[name=password]", "ada")
            page.click("button")
        elif self.provider == "lemonldap":
            page.fill("[name=user]", "dwho")
            page.fill("[name=password]", "dwho")
            page.press("[name=password]", "Enter")
        else:
            page.click(f'button[value="{SUBJECT}"]')


def wait_until(condition):
    deadline = time.monotonic() + TIMEOUT
    while time.monotonic() < deadline:
        with contextlib.suppress(httpx.TransportError):
            if result := condition():
                return result
        time.sleep(0.1)
    pytest.fail(f"a condition was not met within {TIMEOUT} s")


@pytest.fixture
def page():
    expect.set_options(timeout=TIMEOUT * 1000)
    # The providers' pages refer to public stylesheets, which the test must not fetch.
    arguments = ["--no-sandbox", "--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE localhost, EXCLUDE 127.0.0.1"]
    with sync_playwright() as playwright:
        page = playwright.chromium.launch(executable_path="/usr/bin/chromium", args=arguments).new_page()
        page.set_default_timeout(TIMEOUT * 1000)
        yield page


def browse_until_refreshed(deployment, page):
    before = deployment.events("refresh")

    def is_refreshed():
        assert page.evaluate(BURST) == [200] * 6
        return deployment.events("refresh") > before

    wait_until(is_refreshed)


@pytest.mark.parametrize("provider", PROVIDERS)
def test_a_session_survives_the_loss_of_a_node_and_ends_with_the_logout(provider, tmp_path, cleanup, page):
    deployment = Deployment(provider, tmp_path, cleanup)
    page.goto(f"{deployment.site}/orders?page=2")
    deployment.fill_login_form(page)
    expect(page.locator("body")).to_have_text("welcome")
    assert page.url == f"{deployment.site}/orders?page=2"
    browse_until_refreshed(deployment, page)
    deployment.kill_leader()
    browse_until_refreshed(deployment, page)

    copy = {"Cookie": "; ".join(f"{cookie['name']}={cookie['value']}" for cookie in page.context.cookies(deployment.site))}
    assert deployment.client.get(deployment.site, headers=copy).status_code == 200
    page.goto(f"{deployment.site}/oauth2/logout")
    assert page.url.startswith(deployment.issuer)
    assert not page.context.cookies(deployment.site)
    assert [deployment.client.get(deployment.site, headers=copy).status_code for _ in range(2)] == [401, 401]
    page.goto(deployment.site)
    assert page.url.startswith(deployment.issuer), "the provider must show its login form again"


@pytest.mark.parametrize("provider", PROVIDERS)
def test_a_session_loses_access_when_the_provider_withdraws_its_role(provider, tmp_path, cleanup, page):
    deployment = Deployment(provider, tmp_path, cleanup)
    page.goto(deployment.site)
    deployment.fill_login_form(page)
    expect(page.locator("body")).to_have_text("welcome")
    browse_until_refreshed(deployment, page)

    deployment.set_groups("users")
    # A failed refresh would result in 401. The status 403 shows that the session has received the new groups.
    wait_until(lambda: page.evaluate(BURST) == [403] * 6)
    assert [page.goto(deployment.site).status for _ in deployment.nodes] == [403] * 3


@RELEASE_ONLY
def test_the_console_logs_in_refreshes_and_logs_out(tmp_path, cleanup, page):
    deployment = Deployment("django", tmp_path, cleanup)
    page.goto(f"{deployment.console}#/routes")
    page.get_by_role("button", name="Use single sign-on").click()
    deployment.fill_login_form(page)
    expect(page.locator("h1")).to_have_text("Routes")
    assert page.url == f"{deployment.console}#/routes"
    wait_until(lambda: deployment.events("refresh") >= 2)
    expect(page.locator(".caller")).to_contain_text(f"oidc:{SUBJECT}, write")
    page.get_by_role("button", name="Log out").click()
    page.wait_for_url(f"{deployment.issuer}/**")
    assert deployment.events("logout") == 1
