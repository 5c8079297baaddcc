#!/usr/bin/env python3
"""Checks that slow uploads do not delay a PHP site with few workers, on a node with 128 MiB.

    benches/slow_uploads.py [BINARY] [--uploads 200] [--seconds 20]

Each upload announces 100 MiB, and sends about 128 KiB per second. A visitor requests a page before and during the uploads. At the end, one
upload is completed, and the script must receive all of it. Needs root and php-fpm.
"""

import argparse
import concurrent.futures
import contextlib
import http.client
import statistics
import sys
import tempfile
import time
from pathlib import Path

import harness
from php import php_fpm
from single_node import add_binary_argument

MEMORY_BYTES = 128 << 20
UPLOAD_BYTES = 100 << 20
CHUNK = bytes(32 << 10)
CHUNKS_PER_SECOND = 4
FPM_WORKERS = 5
# A page that waits for a worker of php-fpm would take until the end of the run.
PAGE_MS_MAX = 250
SCRIPT = "<?php echo stream_copy_to_stream(fopen('php://input', 'r'), fopen('/dev/null', 'w'));"


def connect(port: int) -> http.client.HTTPConnection:
    return http.client.HTTPConnection("127.0.0.1", port, timeout=60)


def page_times_ms(port: int, seconds: int) -> list[float]:
    times, end = [], time.monotonic() + seconds
    while (started := time.monotonic()) < end:
        with contextlib.closing(connect(port)) as visitor:
            visitor.request("GET", "/")
            if (body := visitor.getresponse().read()) != b"0":
                raise SystemExit(f"unexpected page: {body[:200]!r}")
        times.append((time.monotonic() - started) * 1000)
        time.sleep(0.02)
    return times


def upload_slowly(uploads: list[http.client.HTTPConnection], seconds: int) -> int:
    """Returns the number of bytes that each upload has sent."""
    for upload in uploads:
        upload.request("PUT", "/", headers={"Content-Length": str(UPLOAD_BYTES)})
    for upload in uploads * seconds * CHUNKS_PER_SECOND:
        upload.send(CHUNK)
        time.sleep(1 / CHUNKS_PER_SECOND / len(uploads))
    return seconds * CHUNKS_PER_SECOND * len(CHUNK)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_binary_argument(parser)
    parser.add_argument("--uploads", type=int, default=200)
    parser.add_argument("--seconds", type=int, default=20)
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        root, socket = directory / "www", directory / "php-fpm.sock"
        root.mkdir()
        harness.write(root / "index.php", SCRIPT)
        stack.enter_context(php_fpm(directory, socket, FPM_WORKERS))
        document = {
            "listeners": {"web": {"address": "127.0.0.1:0"}},
            "services": {"fpm": {"endpoints": [f"unix:{socket}"], "protocol": "fastcgi"}},
            "routes": [{"name": "site", "files": {"root": str(root), "php": "fpm"}}],
        }
        prefix = stack.enter_context(harness.memory_group(MEMORY_BYTES))
        node = stack.enter_context(harness.Node(directory, {}, document, binary=options.binary, prefix=prefix, is_quiet=True))
        port = node.web_port
        before = page_times_ms(port, 2)
        uploads = [stack.enter_context(contextlib.closing(connect(port))) for _ in range(options.uploads)]
        sent = stack.enter_context(concurrent.futures.ThreadPoolExecutor(1)).submit(upload_slowly, uploads, options.seconds)
        during = page_times_ms(port, options.seconds)
        uploads[0].send(bytes(UPLOAD_BYTES - sent.result()))
        is_whole = uploads[0].getresponse().read() == str(UPLOAD_BYTES).encode()
        report = (
            f"the median page takes {statistics.median(before):.1f} ms before and {statistics.median(during):.1f} ms during the uploads, "
            f"and the slowest {max(during):.0f} ms; the node uses {node.memory_mib('RssAnon'):.0f} MiB"
        )
    passed = [harness.verdict(max(during) <= PAGE_MS_MAX, report), harness.verdict(is_whole, "a completed upload arrives whole")]
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
