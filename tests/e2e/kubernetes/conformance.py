"""Runs the Gateway API's conformance suite for the features in the GatewayClass's status."""

import argparse
import os
import subprocess
import sys
from pathlib import Path

import yaml

from ..harness import BINARY
from .conformance_results import CORE_FEATURES, Results
from .installation import Installation
from .manifests import CLASS
from .rig.cluster import Cluster
from .rig.processes import run, wait_for

# The rig's load balancer assigns the first address on request, and never the second.
USABLE_ADDRESS = "10.245.200.1"
UNUSABLE_ADDRESS = "10.246.200.1"
TIMEOUTS = (
    "DefaultTestTimeout", "GatewayListenersMustHaveConditions", "GatewayMustHaveAddress", "GatewayMustHaveCondition",
    "GatewayStatusMustHaveListeners", "GWCMustBeAccepted", "HTTPRouteMustHaveCondition", "HTTPRouteMustNotHaveParents",
    "LatestObservedGenerationSet", "ListenerSetListenersMustHaveConditions", "ListenerSetMustHaveCondition", "MaxTimeToConsistency",
    "RouteMustHaveParents", "TCPRouteMustHaveCondition", "TLSRouteMustHaveCondition",
)  # fmt: skip
POD_START_SECONDS = 30


def suite_command(options: argparse.Namespace, report: Path) -> list[str]:
    command = [
        os.environ["GATEWAY_API_CONFORMANCE"],
        "-test.v",
        f"-test.run=^TestConformance$/^({'|'.join(options.tests) or '.*'})$",
        f"-test.parallel={options.parallel}",
        f"--gateway-class={CLASS}",
        f"--conformance-profiles={','.join(CORE_FEATURES)}",
        f"--usable-address={USABLE_ADDRESS}",
        f"--unusable-address={UNUSABLE_ADDRESS}",
        "--cleanup-base-resources=false",
        f"--report-output={report}",
        # The suite writes no report without these details.
        "--organization=gogate",
        "--project=gogate",
        "--url=https://gogate.example",
        "--contact=gogate@localhost",
        f"--version={run(BINARY, 'version').split()[1]}",
    ]
    if options.timeout:
        timeouts = dict.fromkeys(TIMEOUTS, options.timeout) | {"NamespacesMustBeReady": options.timeout + POD_START_SECONDS}
        command.append("--timeout-config-overrides=" + ";".join(f"{name}:{seconds}" for name, seconds in timeouts.items()))
    return command


def main() -> int:
    parser = argparse.ArgumentParser(prog="run conformance", description=__doc__)
    parser.add_argument("tests", nargs="*", metavar="TEST", help="a test's name, or a regular expression for it (default: all tests)")
    parser.add_argument("--timeout", type=int, metavar="SECONDS", help="replaces the suite's timeouts of 30 to 180 s")
    parser.add_argument("--parallel", type=int, default=8, help="the number of tests that run at once where the suite allows it")
    options = parser.parse_args()
    for variable in ("GATEWAY_API_CRDS", "GATEWAY_API_CONFORMANCE"):
        if not os.environ.get(variable):
            parser.error(f"${variable} is not set; see tests/e2e/kubernetes/README.md")

    cluster = Cluster(os.environ["GATEWAY_API_CRDS"])
    Installation(cluster)
    gateway_class = f"/apis/gateway.networking.k8s.io/v1/gatewayclasses/{CLASS}"
    wait_for("the GatewayClass's features", lambda: cluster.api.call("GET", gateway_class)["status"].get("supportedFeatures"))
    log, report = cluster.directory / "conformance.log", cluster.directory / "report.yaml"
    with log.open("w") as output:
        status = subprocess.run(suite_command(options, report), stdout=output, stderr=output, check=False).returncode
    text = log.read_text(errors="replace")
    if not report.exists():
        print(f"{text[-3000:]}\nthe suite ended without a report")
        return 1
    results = Results(text)
    results.print_summary(yaml.safe_load(report.read_text()))
    return int(bool(status or results.failed or not results.passed))


if __name__ == "__main__":
    sys.exit(main())
