"""Starts the services of ./docker-compose.yml as local processes, for .ci/pages. Real containers are tested by .ci/image.

Each service gets its command and environment from the file. A node listens directly on the ports that its container would publish.
The caller must have its own network and PID namespaces.
"""

import os
import subprocess
from pathlib import Path
from string import Template

import yaml  # type: ignore[import-untyped, unused-ignore]

LISTEN_VARIABLES = {"80": "GOGATE_BIND_WEB", "443": "GOGATE_BIND_SECURE", "7070": "GOGATE_ADMIN_LISTEN"}


def main() -> None:
    variables = dict(line.split("=", 1) for line in Path(".env").read_text().splitlines())
    text = Template(Path("docker-compose.yml").read_text()).substitute(variables)
    for number in 1, 2, 3:
        text = text.replace(f"n{number}:7170", f"10.0.0.{number}:7170").replace(f"n{number}:7070", f"127.0.0.1:707{number}")
    for service in yaml.safe_load(text)["services"].values():
        environment = {"PATH": os.environ["PATH"], "GOGATE_NODE_DATA_DIR": "/data/", **service["environment"]}
        for volume in service.get("volumes", []):
            source, target = volume.split(":")[:2]
            environment = {name: value.replace(f"{target}/", f"{source}/") for name, value in environment.items()}
        for ports in service.get("ports", []):
            published, internal = ports.split(":")[-2:]
            environment[LISTEN_VARIABLES[internal]] = f"127.0.0.1:{published}"
        if "GOGATE_PEER_ADVERTISE" in environment:
            environment["GOGATE_PEER_LISTEN"] = environment["GOGATE_PEER_ADVERTISE"]
        subprocess.Popen(["gogate", *service.get("command", ["serve"])], env=environment)


if __name__ == "__main__":
    main()
