"""Uploads of real clients over HTTP/2, on a link with a round trip of 100 ms."""

import asyncio
import subprocess
from pathlib import Path

import httpx
import pytest

from .harness import TIMEOUT

MIB = 1 << 20


@pytest.fixture
def url(start_gateway, delayed):
    return f"https://127.0.0.1:{delayed(start_gateway().tls_port)}/"


def output_of(*command, body=None):
    return subprocess.run(command, input=body, stdout=subprocess.PIPE, check=True, timeout=2 * TIMEOUT).stdout.decode()


def curl(url, length, *options):
    command = ["curl", "-sSk", "--http2", "--noproxy", "*", "--data-binary", "@-", "-w", "\nHTTP/%{http_version} %{http_code}"]
    return output_of(*command, *options, url, body=bytes(length)).splitlines()


def test_java_uploads_complete(url, certificate):
    output = output_of("java", Path(__file__).with_name("Uploads.java"), url, certificate, "5", str(MIB))
    assert output.splitlines() == 5 * [f"HTTP_2 {MIB}"]


def test_overlapping_httpx_uploads_complete(url):
    async def upload(client, previous_is_running, is_running):
        async def body():
            for _ in range(8):
                yield bytes(MIB // 4)
                is_running.set()

        await previous_is_running.wait()
        response = await client.post(url, content=body(), headers={"Content-Length": str(2 * MIB)})
        return response.http_version, response.text

    async def upload_all():
        events = [asyncio.Event() for _ in range(9)]
        events[0].set()
        async with httpx.AsyncClient(http2=True, verify=False, timeout=TIMEOUT, trust_env=False) as client, asyncio.timeout(TIMEOUT):
            await client.get(url)
            return await asyncio.gather(*(upload(client, *events[index : index + 2]) for index in range(8)))

    assert asyncio.run(upload_all()) == 8 * [("HTTP/2", str(2 * MIB))]


def test_a_curl_upload_completes(url):
    assert curl(url, 8 * MIB) == [str(8 * MIB), "HTTP/2 200"]


@pytest.mark.parametrize(
    ("query", "header", "status"),
    [("a" * 9000, "X-A: a", 414), ("", "Cookie: a=" + "a" * 40_000, 431), ("", "User-Agent: reader\x1b[0m", 400)],
    ids=["long target", "large head", "control character"],
)
def test_curl_receives_the_refusal_of_its_upload(url, query, header, status):
    assert curl(f"{url}?{query}", MIB, "-H", header)[-1] == f"HTTP/2 {status}"
