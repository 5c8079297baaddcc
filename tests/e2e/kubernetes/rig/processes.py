"""Runs programs and threads, and waits for conditions."""

import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any


class RigError(Exception):
    """A program is missing or failed, or a condition was not met in time."""


def log(text: str) -> None:
    print(f"rig: {text}", file=sys.stderr, flush=True)


def program(name: str) -> str:
    variable = name.upper().replace("-", "_")
    path = shutil.which(os.environ.get(variable, name))
    if path is None:
        raise RigError(f"{name} not found: set ${variable} or put it on PATH")
    return path


def run(*command: str | Path, stdin: str = "") -> str:
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise RigError(f"{' '.join(map(str, command))}: {done.stderr.strip()}")
    return done.stdout


def wait_for(what: str, condition: Callable[[], Any], seconds: float = 60, interval: float = 0.05) -> Any:
    """Returns the first true result of `condition`. An `OSError` counts as false."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            if result := condition():
                return result
        except OSError as error:
            result = error
        if time.monotonic() > deadline:
            raise RigError(f"timed out after {seconds:.0f} s waiting for {what}; last result: {result!r}")
        time.sleep(interval)


def spawn(target: Callable[..., object], *arguments: object) -> None:
    threading.Thread(target=target, args=arguments, daemon=True).start()


class Daemon:
    """A background program that logs to NAME.log. It is never restarted automatically, so that a crash is noticed."""

    def __init__(self, directory: Path, name: str, command: list[str], env: dict[str, str] | None = None) -> None:
        self.log_file = directory / f"{name}.log"
        self.command = command
        self.env = env
        self.start()

    def start(self) -> None:
        with self.log_file.open("ab") as output:
            self.process = subprocess.Popen(
                self.command, env=self.env, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True
            )

    def check_running(self) -> None:
        if (status := self.process.poll()) is not None:
            raise RigError(f"{self.log_file.stem} exited with status {status}:\n{self.log_file.read_text()[-2000:]}")

    def wait_until(self, is_ready: Callable[[], object]) -> None:
        wait_for(f"{self.log_file.stem} to be ready", lambda: self.check_running() or is_ready(), 180)

    def stop(self, signal_number: int = signal.SIGTERM) -> None:
        self.check_running()
        self.process.send_signal(signal_number)
        self.process.wait(60)
