"""A node runs PHP scripts in a real php-fpm, which has a single worker and listens on a Unix socket."""

import glob
import hashlib
import http.client
import random
import socket
import ssl
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest

from .gateway import Gateway, run_gateway
from .harness import TIMEOUT

REPORT = """<?php echo json_encode($_SERVER + [
    'cookies' => $_COOKIE,
    'body' => hash_file('sha256', 'php://input'),
    'uploads' => array_map(fn($file) => hash_file('sha256', $file['tmp_name']), $_FILES),
]);"""
FILES = {
    "index.php": REPORT,
    "dav.php": REPORT,
    "admin/index.php": REPORT,
    "config.php": "<?php $password = 'made-up';",
    "photo.jpg": "<?php echo 6 * 7;",
    "login.php": "<?php setcookie('a', '1'); setcookie('b', '2'); error_log('a warning'); header('Location: /home', true, 303);",
    "stream.php": '<?php echo "first\\n"; flush(); while (!file_exists(__DIR__ . \'/continue\')) usleep(1000); echo "second\\n";',
    "crash.php": "<?php file_put_contents(__DIR__ . '/runs', 'x', FILE_APPEND); exec('kill -9 ' . getmypid()); sleep(60);",
}
# The upload needs many FastCGI records, each of which holds less than 64 KiB.
UPLOAD = random.Random(1).randbytes(1_000_003)


@dataclass
class Site:
    root: Path
    gateway: Gateway


def accepts_connections(path):
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(str(path)) == 0


@pytest.fixture(scope="module")
def fpm_socket(tmp_path_factory):
    programs = sorted(glob.glob("/usr/sbin/php-fpm*"))
    assert programs, "php-fpm is not installed"
    directory = tmp_path_factory.mktemp("fpm")
    path, config = directory / "fpm.sock", directory / "fpm.conf"
    # Without `limit_extensions`, php-fpm runs any file that it is given, so the tests depend only on the gateway's choice.
    config.write_text(
        f"[global]\nerror_log = {directory}/fpm.log\n[www]\nlisten = {path}\npm = static\npm.max_children = 1\nsecurity.limit_extensions =\n"
    )
    options = ["--nodaemonize", "--allow-to-run-as-root", "--no-php-ini", "--fpm-config", config]
    with subprocess.Popen([programs[-1], *options]) as process:
        try:
            deadline = time.monotonic() + TIMEOUT
            while not accepts_connections(path):
                assert time.monotonic() < deadline, "php-fpm does not listen"
                with pytest.raises(subprocess.TimeoutExpired):
                    process.wait(0.02)
            yield path
        finally:
            process.terminate()


@pytest.fixture(scope="module")
def site(tmp_path_factory, certificate, fpm_socket):
    """A node that serves `FILES` with `files.php` for the host 127.0.0.1, and runs index.php as `fastcgi.script` for other hosts."""
    root = tmp_path_factory.mktemp("root")
    (root / "admin").mkdir()
    for name, text in FILES.items():
        (root / name).write_text(text)
    service = {"endpoints": [f"unix:{fpm_socket}"], "protocol": "fastcgi"}
    additions = {
        "services": {"fpm": service},
        "routes": [{"name": "site", "match": {"host": "127.0.0.1"}, "files": {"root": str(root), "php": "fpm"}}],
    }
    app = {**service, "fastcgi": {"script": str(root / "index.php"), "params": {"APP_ENV": "production"}}}
    with run_gateway(tmp_path_factory.mktemp("node"), certificate, None, app, None, additions=additions) as gateway:
        yield Site(root, gateway)


@pytest.fixture(params=["HTTP/1.1", "HTTP/2"])
def client(request, site, certificate):
    options = {"http2": request.param == "HTTP/2", "verify": ssl.create_default_context(cafile=certificate)}
    with httpx.Client(base_url=f"https://127.0.0.1:{site.gateway.tls_port}", trust_env=False, timeout=TIMEOUT, **options) as client:
        yield client


def test_a_service_runs_its_script_with_the_variables_of_the_request(client):
    headers = [("Host", "shop.test"), ("Cookie", "a=1"), ("Cookie", "b=2"), ("X-User", "ann"), ("X_User", "root"), ("Proxy", "forged")]
    variables = client.patch("/orders/a%20b?q=%26", headers=headers, auth=("ann", "secret")).json()
    expected = {
        "REQUEST_METHOD": "PATCH",
        "REQUEST_URI": "/orders/a%20b?q=%26",
        "QUERY_STRING": "q=%26",
        "SCRIPT_NAME": "/index.php",
        "SERVER_NAME": "shop.test",
        "HTTP_HOST": "shop.test",
        "REMOTE_ADDR": "127.0.0.1",
        "HTTPS": "on",
        "PHP_AUTH_USER": "ann",
        "APP_ENV": "production",
        "HTTP_X_USER": "ann",
        "HTTP_PROXY": None,
        "cookies": {"a": "1", "b": "2"},
    }
    assert {name: variables.get(name) for name in expected} == expected


def test_the_path_selects_the_script(client, site):
    for path, script, path_info in [
        ("/", "/index.php", ""),
        ("/2026/hello/", "/index.php", ""),
        ("/admin/", "/admin/index.php", ""),
        ("/dav.php/Caf%C3%A9/notes.php", "/dav.php", "/Café/notes.php"),
    ]:
        variables = client.get(path).json()
        actual = variables["SCRIPT_FILENAME"], variables["SCRIPT_NAME"], variables.get("PATH_INFO", ""), variables["REQUEST_URI"]
        assert actual == (f"{site.root}{script}", script, path_info, path)


def test_scripts_are_not_served_and_other_files_do_not_run(site, cleanup):
    def get(path):
        # http.client sends the path unchanged, whereas httpx would normalise it.
        connection = http.client.HTTPConnection("127.0.0.1", site.gateway.plain_port, timeout=TIMEOUT)
        cleanup.callback(connection.close)
        connection.request("GET", path)
        return connection.getresponse().read().decode()

    assert get("/photo.jpg") == FILES["photo.jpg"]
    for path in ["/photo.jpg/a.php", "/photo.jpg/.php", "/photo.jpg%00.php"]:
        assert get(path) != "42", path
    for path in ["/config.php", "/config.php/", "/config.php/.", "/config.ph%70", "//config.php", "/admin/../config.php"]:
        assert "made-up" not in get(path), path


def test_uploads_of_known_and_unknown_length_arrive_intact(client):
    digest = hashlib.sha256(UPLOAD).hexdigest()
    assert client.post("/", files={"photo": UPLOAD}).json()["uploads"] == {"photo": digest}
    variables = client.put("/dav.php/photo", content=iter([UPLOAD[:1000], UPLOAD[1000:]])).json()
    assert (variables["body"], variables["CONTENT_LENGTH"]) == (digest, str(len(UPLOAD)))


def test_the_client_receives_the_status_and_headers_but_no_error_output(client):
    response = client.get("/login.php")
    assert (response.status_code, response.headers["Location"], response.text) == (303, "/home", "")
    assert response.headers.get_list("Set-Cookie") == ["a=1", "b=2"]
    assert "Status" not in response.headers


def test_output_reaches_the_client_while_the_script_runs(client, site):
    (site.root / "continue").unlink(missing_ok=True)
    with client.stream("GET", "/stream.php") as response:
        lines = response.iter_lines()
        assert next(lines) == "first"
        (site.root / "continue").touch()
        assert list(lines) == ["second"]


def test_a_post_is_not_repeated_after_its_worker_dies(client, site):
    (site.root / "runs").unlink(missing_ok=True)
    assert client.post("/crash.php", data={"amount": "5"}).status_code == 502
    assert client.get("/").status_code == 200
    assert (site.root / "runs").read_text() == "x"
