"""Runs the commands of docs/getting-started/first-cluster.md in real containers, for `.ci/walk tutorial`.

The tutorial edits files, so it runs in a temporary repository with a copy of the Compose files. A YAML block that begins with a comment
such as `# gateway.yaml` is saved under that name. A comment after a command states what the command must do: `# prints: TEXT` requires
that text in its output, and `# 503` requires that status.

Two things differ from a reader's run, because CI can neither pull images nor wait for a second build. `docker-compose build` is skipped,
and the image of the reader's service is built from this machine's nginx.
"""

import contextlib
import os
import re
import shlex
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from checks import check

ROOT = Path(__file__).resolve().parents[2]
PAGE = "docs/getting-started/first-cluster.md"
TIMEOUT_SECONDS = 240

READERS_IMAGE = "nginx:alpine"
LOCAL_IMAGE = "gogate-tutorial-nginx"
NGINX_CONFIGURATION = """
daemon off; master_process off; user root; pid /nginx.pid; error_log stderr;
events {}
http { access_log off; server { listen 80; location = / { return 200 "<title>Welcome to nginx!</title>\\n"; } } }
"""

PRELUDE = r"""
set -euo pipefail
curl() {
    # curl does not accept both ways to fail, and it returns only the result of the last URL unless it fails early.
    local options=(--fail-early --max-time 20 --no-progress-meter)
    [[ $1 == -fs ]] || options+=(--fail-with-body)
    command curl "${options[@]}" "$@"
}
"""


def run(*command: str | Path, directory: Path = ROOT) -> str:
    result = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    assert result.returncode == 0, f"{command}: {result.stderr}"
    return result.stdout


def build_nginx_image(directory: Path) -> None:
    nginx = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
    assert nginx, "nginx is not installed"
    for name in "etc", "var/lib/nginx":
        (directory / name).mkdir(parents=True)
    run("cp", "--dereference", "--parents", nginx, *re.findall(r"/\S+", run("ldd", nginx)), directory)
    (directory / "etc/passwd").write_text("root:x:0:0::/:\n")
    (directory / "etc/group").write_text("root:x:0:\n")
    (directory / "nginx.conf").write_text(NGINX_CONFIGURATION)
    (directory / "Dockerfile").write_text(f'FROM scratch\nCOPY . /\nCMD ["{nginx}", "-c", "/nginx.conf"]\n')
    run("docker", "build", "--quiet", "--force-rm", "--tag", LOCAL_IMAGE, directory)


def create_clone(directory: Path) -> None:
    shutil.copytree(ROOT / "deploy/compose", directory / "deploy/compose")
    for name in "docker-compose.yml", "deploy/Dockerfile":
        shutil.copy(ROOT / name, directory / name)
    run("git", "init", "--quiet", directory=directory)
    run("git", "add", ".", directory=directory)


def with_assertion(command: str) -> str:
    """Returns a shell command that fails unless `command` does what its comment states."""
    if expected := re.fullmatch(r"(.*?) +# prints: (.+)", command):
        return f'output=$({expected[1]}); echo "$output"; [[ $output == *{shlex.quote(expected[2])}* ]]'
    if expected := re.fullmatch(r"(curl .*?) +# ([45]\d\d)\b.*", command):
        return f"command {expected[1]} --silent --write-out '\\nstatus %{{http_code}}\\n' | grep -x 'status {expected[2]}'"
    return command


def script_lines() -> Iterator[str]:
    yield PRELUDE
    for language, block in re.findall(r"^```(sh|yaml)\n(.*?)^```$", (ROOT / PAGE).read_text(), re.MULTILINE | re.DOTALL):
        if language == "yaml":
            file = block.splitlines()[0].removeprefix("# ")
            yield f"printf %s {shlex.quote(block.replace(READERS_IMAGE, LOCAL_IMAGE))} >{shlex.quote(file)}"
            continue
        for command in block.splitlines():
            if command != "docker-compose build":
                yield f'echo "[$SECONDS s]" {shlex.quote("$ " + command)}'
                yield with_assertion(command)


def run_script(clone: Path, log: Path) -> bool:
    """Returns whether all commands succeeded in time. Stops the processes that the commands leave behind."""
    with log.open("w") as output:
        shell = subprocess.Popen(
            ["bash", "-c", "\n".join(script_lines())],
            cwd=clone,
            env={**os.environ, "TMPDIR": str(log.parent)},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    try:
        return shell.wait(TIMEOUT_SECONDS) == 0
    except subprocess.TimeoutExpired:
        return False
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)


def follow_tutorial() -> None:
    with check(f"the commands of {PAGE} work as written"), tempfile.TemporaryDirectory(prefix="gogate-tutorial-") as temporary:
        clone, log = Path(temporary, "gogate-tutorial"), Path(temporary, "log")
        compose = ("docker-compose", "--profile", "balancer")
        create_clone(clone)
        build_nginx_image(Path(temporary, "nginx"))
        try:
            if not run_script(clone, log):
                print(run(*compose, "logs", "--tail=20", directory=clone), log.read_text(), sep="\n")
                raise AssertionError("the last command above failed or did not finish")
            containers = run("docker", "ps", "--all", "--quiet", "--filter", f"label=com.docker.compose.project.working_dir={clone}")
            assert not containers, "the tutorial leaves containers behind"
        finally:
            run(*compose, "down", "--volumes", "--remove-orphans", "--timeout", "0", directory=clone)
            run("docker", "rmi", LOCAL_IMAGE)
