"""Chromium browses real builds of MkDocs and Sphinx, and a single-page application, on a route with `pages`."""

import json
import subprocess
import sys

import pytest
from playwright.sync_api import expect, sync_playwright

from .harness import ENVIRONMENT
from .test_sites import CHROMIUM_ARGUMENTS, Cluster


def write(directory, files):
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(content)


@pytest.fixture
def browse(tmp_path, cleanup):
    """Returns a function that publishes a directory, and returns a page of the browser with the list of its failed requests."""
    cluster = Cluster(tmp_path, cleanup)
    route = {"name": "shop", "files": {"site": "shop", "pages": True}}
    (tmp_path / "pages.json").write_text(json.dumps({"listeners": {"web": {"address": "127.0.0.1:0"}}, "routes": [route]}))
    subprocess.run(cluster.command("config", "apply", tmp_path / "pages.json"), env=ENVIRONMENT, check=True)
    browser = cleanup.enter_context(sync_playwright()).chromium.launch(executable_path="/usr/bin/chromium", args=CHROMIUM_ARGUMENTS)

    def publish_and_open(directory):
        subprocess.run(cluster.command("site", "publish", directory, "--name", "shop"), env=ENVIRONMENT, check=True)
        page, failures = browser.new_page(base_url=f"http://127.0.0.1:{cluster.web[2]}"), []
        page.on("response", lambda response: response.status < 400 or "favicon" in response.url or failures.append(response.url))
        return page, failures

    return publish_and_open


def test_a_build_of_mkdocs_has_working_links_search_and_404_page(tmp_path, browse):
    write(
        tmp_path,
        {
            "mkdocs.yml": "site_name: Manual\ntheme: { name: mkdocs, highlightjs: false }\n",
            "docs/index.md": "# Welcome\n[Install it](guide/install.md)\n",
            "docs/guide/install.md": "# Installation\nUnpack the zeppelin.\n",
            "docs/_redirects": "/setup /guide/install/ 301\n",
        },
    )
    subprocess.run([sys.executable, "-m", "mkdocs", "build", "--quiet"], cwd=tmp_path, check=True)
    page, failures = browse(tmp_path / "site")
    page.goto("/")
    page.get_by_role("link", name="Install it").click()
    expect(page.get_by_role("heading", name="Installation")).to_be_visible()
    page.goto("/setup?q=zeppelin")
    assert page.url.endswith("/guide/install/?q=zeppelin")
    expect(page.locator("#mkdocs-search-results")).to_contain_text("Unpack the zeppelin")
    assert failures == []
    assert page.goto("/guide/nothing/here").status == 404
    expect(page.get_by_text("Page not found")).to_be_visible()
    assert failures == [page.url]


def test_a_build_of_sphinx_works_with_links_that_lack_the_extension(tmp_path, browse):
    write(
        tmp_path / "source",
        {
            "conf.py": "project = 'Manual'\nhtml_link_suffix = ''\n",
            "index.rst": "Welcome\n=======\n\n.. toctree::\n\n   guide/install\n",
            "guide/install.rst": "Installation\n============\n\nUnpack the zeppelin.\n",
        },
    )
    subprocess.run([sys.executable, "-m", "sphinx", "--quiet", "source", "html"], cwd=tmp_path, check=True)
    page, failures = browse(tmp_path / "html")
    page.goto("/search?q=zeppelin")
    page.locator("#search-results").get_by_role("link", name="Installation").click()
    expect(page.get_by_role("heading", name="Installation")).to_be_visible()
    assert "/guide/install" in page.url
    assert ".html" not in page.url
    assert failures == []


def test_a_single_page_application_gets_its_routes_scripts_and_headers(tmp_path, browse):
    write(
        tmp_path / "dist",
        {
            "index.html": '<!doctype html><script>window.inline = true</script><script type="module" src="/assets/main.js"></script>',
            "assets/main.js": "document.body.textContent = `Route ${location.pathname}`;",
            "_redirects": "/invoices/:id /orders/:id 301\n/* /index.html 200\n",
            "_headers": "/*\n  Content-Security-Policy: script-src 'self'\n",
        },
    )
    page, failures = browse(tmp_path / "dist")
    page.goto("/invoices/42")
    expect(page.get_by_text("Route /orders/42")).to_be_visible()
    assert page.evaluate("window.inline") is None
    assert failures == []
