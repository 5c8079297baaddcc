"""The measurements of the harness."""

import os
import threading
import time

from .harness import cpu_seconds


def test_cpu_time_includes_threads_that_have_ended():
    def spin():
        while time.thread_time() < 0.2:
            pass

    before, thread = cpu_seconds(os.getpid()), threading.Thread(target=spin)
    thread.start()
    thread.join()
    assert cpu_seconds(os.getpid()) - before >= 0.2
