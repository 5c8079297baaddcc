"""Checks that no request fails while a Deployment rolls out and the controller and the API server restart."""

import argparse
import os
import signal
import time

from . import manifests
from .installation import Installation
from .rig.api import Api
from .rig.cluster import Cluster
from .rig.processes import wait_for
from .traffic import Load, Site

REPLICAS = 3
CLIENTS = 8
OUTAGE_SECONDS = 5


def terminate_leader(_: Cluster, gogate: Installation) -> None:
    """Replaces the leader's Pod, as an upgrade does."""
    gogate.leader().stop()
    gogate.add_controller()


def crash_leader(_: Cluster, gogate: Installation) -> None:
    """Restarts the leader under the same name, as the kubelet does after a crash."""
    leader = gogate.leader()
    leader.stop(signal.SIGKILL)
    leader.start()


def crash_api_server(cluster: Cluster, _: Installation) -> None:
    with cluster.api_server_down():
        time.sleep(OUTAGE_SECONDS)


def crash_api_server_and_leader(cluster: Cluster, gogate: Installation) -> None:
    leader = gogate.leader()
    with cluster.api_server_down():
        leader.stop(signal.SIGKILL)
        leader.start()
        time.sleep(OUTAGE_SECONDS)


# The rollouts cycle through these faults.
FAULTS = (None, terminate_leader, crash_leader, crash_api_server, crash_api_server_and_leader)


def pod_names(api: Api) -> set[str]:
    return {pod["metadata"]["name"] for pod in api.call("GET", f"/api/v1/namespaces/{manifests.NAMESPACE}/pods")["items"]}


def wait_for_rollout(api: Api, sites: list[Site], old_pods: set[str]) -> None:
    """Waits until the old Pods have exited and each new Pod has responded through each site."""
    wait_for("the Pods' replacement", lambda: len(pods := pod_names(api)) == REPLICAS and not pods & old_pods, 180, 0.2)
    for site in sites:
        for pod in pod_names(api):
            wait_for(f"a response from {pod}", lambda site=site, pod=pod: site.get().pod == pod)


def main() -> None:
    parser = argparse.ArgumentParser(prog="run rollouts", description=__doc__)
    parser.add_argument("--rollouts", type=int, default=20)
    parser.add_argument("--pre-stop", type=int, default=5, metavar="SECONDS", help="how long a terminating Pod still serves (default: 5)")
    options = parser.parse_args()

    crds = os.environ.get("GATEWAY_API_CRDS")
    cluster = Cluster(crds)
    gogate, api = Installation(cluster, replicas=2), cluster.api
    deployment = manifests.deployment("shop", REPLICAS, options.pre_stop)
    api.create(deployment, manifests.service("shop"), manifests.ingress("shop", "ingress.test", "shop"))
    sites = [Site(gogate.ingress_address, "ingress.test")]
    if crds:
        api.create(manifests.http_route("shop", "gateway.test", "shop"))
        sites.append(Site(gogate.create_gateway(manifests.gateway()), "gateway.test"))
    wait_for_rollout(api, sites, set())
    for site in sites:
        site.wait_for_status(200)
    version = gogate.document_version()

    # The delay keeps requests in flight whenever an endpoint is removed.
    with Load(sites * (CLIENTS // len(sites)), "/?delay=20ms") as load:
        for index in range(options.rollouts):
            old_pods, began = pod_names(api), time.monotonic()
            api.patch(deployment, {"spec": {"template": {"metadata": {"annotations": {"rollout": str(index)}}}}})
            if fault := FAULTS[index % len(FAULTS)]:
                fault(cluster, gogate)
            wait_for_rollout(api, sites, old_pods)
            name = fault.__name__ if fault else "no fault"
            print(f"rollout {index + 1} ({name}): {time.monotonic() - began:.0f} s, {len(load.failures)} failed requests so far")
    load.check()
    assert gogate.document_version() == version, "a rollout or a restart changed the gateway document"


if __name__ == "__main__":
    main()
