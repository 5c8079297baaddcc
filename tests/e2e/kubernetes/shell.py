"""Runs a command, by default a shell, in a cluster in which gogate is installed."""

import os
import subprocess
import sys

from .installation import ADMIN, Installation
from .rig.cluster import Cluster

if __name__ == "__main__":
    gogate = Installation(Cluster(os.environ.get("GATEWAY_API_CRDS")))
    variables = {
        "INGRESS_ADDRESS": gogate.ingress_address,
        "GOGATE_ADMIN": f"http://{ADMIN}",
        "GOGATE_TOKEN": (gogate.directory / "admin-token").read_text(),
    }
    sys.exit(subprocess.run(sys.argv[1:] or ["bash"], env=os.environ | variables, check=False).returncode)
