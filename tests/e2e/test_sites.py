"""Chromium loads a single-page application from three nodes while new versions are published."""

import contextlib
import http.client
import http.server
import json
import os
import random
import re
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import httpx
from playwright.sync_api import sync_playwright

from .harness import ENVIRONMENT, TIMEOUT, Node, cli_command, run_cluster

VERSIONS = 20 if os.environ.get("RELEASE_RUN") == "true" else 4
CHROMIUM_ARGUMENTS = ["--no-sandbox", "--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]


class Cluster:
    def __init__(self, directory, cleanup):
        self.directory, self.random = directory, random.Random(1)
        self.nodes = [Node(directory, name=f"n{index}") for index in range(3)]
        self.web = [node.web_port for node in self.nodes]
        cleanup.enter_context(run_cluster(self.nodes))
        route = {"name": "shop", "files": {"site": "shop", "fallback": "/index.html"}}
        (directory / "gateway.yaml").write_text(json.dumps({"listeners": {"web": {"address": "127.0.0.1:0"}}, "routes": [route]}))
        subprocess.run(self.command("config", "apply", directory / "gateway.yaml"), env=ENVIRONMENT, check=True)

    def command(self, *arguments):
        return cli_command(self.nodes, *arguments)

    def get(self, path, accept):
        """Requests `path` from a random node. Tries another node only if the connection fails."""
        for port in self.random.sample(self.web, 3):
            node = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT)
            with contextlib.closing(node), contextlib.suppress(ConnectionError, http.client.IncompleteRead):
                node.request("GET", path, headers={"Accept": accept})
                response = node.getresponse()
                return response, response.read()
        raise AssertionError("no node responds")


class Balancer(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        response, body = self.server.cluster.get(self.path, self.headers["Accept"])
        self.send_response_only(response.status)
        for name, value in response.getheaders():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)


def publish(cluster, version, kills_node=False):
    dist = cluster.directory / f"dist-{version}"
    dist.mkdir()
    (dist / "index.html").write_text(f'<!doctype html><title>{version}</title><script type="module" src="/main-{version}.js"></script>')
    (dist / f"main-{version}.js").write_text(f'import "/chunk-{version}.js";')
    (dist / f"chunk-{version}.js").write_text(f'window.loaded = "{version}"; // {"x" * 300_000}')
    command = cluster.command("site", "publish", dist, "--name", "shop")
    with httpx.Client(trust_env=False) as client, subprocess.Popen(command, env=ENVIRONMENT) as publisher:
        if kills_node:
            # Kill the node that coordinates the publication as soon as it has announced the version.
            while client.get(f"http://127.0.0.1:{cluster.web[0]}/main-{version}.js").is_error and publisher.poll() is None:
                pass
            cluster.nodes[0].kill()
    assert publisher.returncode == 0


def publish_all(cluster, page_loaded):
    for version in range(1, VERSIONS + 1):
        page_loaded.clear()
        assert page_loaded.wait(TIMEOUT)
        publish(cluster, version, kills_node=version == VERSIONS // 2)
        if version == VERSIONS // 2 + 1:
            cluster.nodes[0].start()
            cluster.nodes[0].wait_until_ready()


def load_pages(cluster, publishing):
    """Requests pages and their scripts much faster than a browser, and returns the number of pages."""
    pages = 0
    while not publishing.done():
        script = re.search(r'src="(.*?)"', cluster.get("/", "text/html")[1].decode())[1]
        assert cluster.get(script, "*/*")[0].status == 200, script
        pages += 1
    return pages


def test_pages_find_their_scripts_during_publications(tmp_path, cleanup):
    cluster, page_loaded, versions = Cluster(tmp_path, cleanup), threading.Event(), []
    publish(cluster, 0)
    balancer = cleanup.enter_context(http.server.ThreadingHTTPServer(("127.0.0.1", 0), Balancer))
    balancer.cluster = cluster
    threading.Thread(target=balancer.serve_forever).start()
    cleanup.callback(balancer.shutdown)
    with sync_playwright() as playwright, ThreadPoolExecutor(3) as pool:
        page = playwright.chromium.launch(executable_path="/usr/bin/chromium", args=CHROMIUM_ARGUMENTS).new_page()
        publishing = pool.submit(publish_all, cluster, page_loaded)
        load = [pool.submit(load_pages, cluster, publishing) for _ in range(2)]
        is_last = False
        while not is_last:
            is_last = publishing.done()
            page.goto(f"http://127.0.0.1:{balancer.server_port}/orders/{len(versions)}")
            versions.append(page.title())
            assert page.evaluate("window.loaded") == versions[-1]
            page_loaded.set()
        publishing.result()
        assert versions[-1] == str(VERSIONS)
        print(f"Chromium loaded {len(versions)} pages of {len(set(versions))} versions, other clients {sum(one.result() for one in load)}")
