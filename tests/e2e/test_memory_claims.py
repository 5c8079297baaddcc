"""A node refuses a document, further state or a binary upgrade that does not fit into its memory, instead of being killed."""

import contextlib
import http.client
import itertools
import json
import shutil
import signal
import subprocess
from pathlib import Path

import pytest

from .harness import BINARY, ENVIRONMENT, AdminError, Node, cli_command, eventually, free_ports, memory_group, run_cluster


def document(name, routes):
    match = [{"host": f"{name}{number}.example.com", "path_prefix": "/api"} for number in range(routes)]
    return {"routes": [{"name": f"{name}{number}", "match": own, "respond": {}} for number, own in enumerate(match)]}


@pytest.fixture
def prefix(cleanup):
    try:
        return cleanup.enter_context(memory_group(64 << 20))
    except OSError as error:
        pytest.skip(f"cannot create a control group with a memory limit: {error}")


@pytest.fixture
def node(cleanup, tmp_path, prefix):
    (binary := tmp_path / "gogate").symlink_to(Path(BINARY).resolve())
    # A node upgrades in place only under a supervisor.
    environment = {**ENVIRONMENT, "NOTIFY_SOCKET": str(tmp_path / "notify")}
    return cleanup.enter_context(Node(tmp_path, binary=binary, prefix=prefix, environment=environment, is_quiet=True))


@pytest.mark.parametrize("path", ["/v1/config", "/v1/config?dry_run=true", "/v1/config/parts/default", "/v1/config/parts/team"])
def test_a_document_that_does_not_fit_is_refused_and_a_smaller_one_is_applied(node, path):
    with pytest.raises(AdminError, match=r"503.*not enough memory"):
        node.call("PUT", path, document("large", 15_000))
    assert node.call("PUT", path, document("small", 1_000))["changed"]


def test_an_upgrade_is_refused_if_a_second_process_does_not_fit(node):
    node.call("PUT", "/v1/config?timeout=60s", document("large", 4_500))
    node.binary.unlink()
    shutil.copy(shutil.which("false"), node.binary)
    node.process.send_signal(signal.SIGHUP)
    eventually("the upgrade is refused", lambda: "not enough memory" in node.log.read_text())
    assert node.call("PUT", "/v1/config/parts/default?timeout=60s", document("small", 1))["changed"]


def test_a_node_restarts_with_the_largest_document_that_it_accepts(node):
    def add_parts():
        for team in range(40):
            node.call("PUT", f"/v1/config/parts/team{team}?timeout=60s", document(f"team{team}-", 500))

    with pytest.raises(AdminError, match="not enough memory"):
        add_parts()
    node.kill()
    node.start()
    node.wait_until_ready()
    assert "team0-0" in str(node.call("GET", "/v1/config?timeout=60s"))
    assert node.call("DELETE", "/v1/config/parts/team0?timeout=60s")["changed"]


def test_a_listener_can_change_while_the_node_reports_the_memory_for_that(node):
    def has_memory():
        memory = node.call("GET", "/v1/config/memory")
        assert memory["limit_bytes"] == 64 << 20
        return memory["compile_bytes"] <= memory["free_bytes"]

    teams = 0
    while has_memory():
        (port,) = free_ports(1)
        listener = {"listeners": {"extra": {"address": f"127.0.0.1:{port}"}}}
        assert node.call("PUT", "/v1/config/parts/extra?timeout=60s", listener)["changed"]
        teams += 1
        node.call("PUT", f"/v1/config/parts/team{teams}?timeout=60s", document(f"team{teams}-", 400))
    assert teams > 2


@pytest.mark.parametrize(("routes", "warns"), [(100, False), (3_500, True)])
def test_apply_warns_if_the_next_rewrite_of_the_document_may_not_fit(node, tmp_path, routes, warns):
    (file := tmp_path / "document.json").write_text(json.dumps(document("r", routes)))
    result = subprocess.run(cli_command([node], "config", "apply", file), env=ENVIRONMENT, check=True, capture_output=True, text=True)
    assert ("64 MiB are nearly full" in result.stderr) == warns


def document_with_aliases():
    addresses = ", ".join(f"10.0.{number // 250}.{number % 250 + 1}:80" for number in range(900))
    return f"services:\n  first: &same {{ endpoints: [{addresses}] }}\n" + "".join(f"  s{number}: *same\n" for number in range(1_000))


def document_with_large_regexes():
    route = "  - {{ name: r{0}, match: {{ host_regex: '([a-z0-9]{{1,60}}[.]){{1,20}}h{0}' }}, respond: {{}} }}\n"
    return "routes:\n" + "".join(map(route.format, range(1_000)))


@pytest.mark.parametrize("make_text", [document_with_aliases, document_with_large_regexes])
def test_a_short_document_that_expands_beyond_the_memory_is_refused(node, make_text):
    with pytest.raises(AdminError, match="not enough memory"):
        node.call("PUT", "/v1/config?timeout=60s", make_text().encode())
    assert node.call("PUT", "/v1/config", document("small", 1_000))["changed"]


def test_instances_that_do_not_fit_are_refused_and_the_node_restarts(node):
    instances = {"instances": [{"address": f"192.0.2.1:{port}"} for port in range(1, 2_001)]}

    def add_services():
        for number in range(100):
            node.call("PUT", f"/v1/services/s{number}/instances?timeout=60s", instances)

    with pytest.raises(AdminError, match="not enough memory"):
        add_services()
    node.kill()
    node.start()
    node.wait_until_ready()
    assert node.call("PUT", "/v1/services/s0/instances?timeout=60s", {"instances": []})["removed"] == len(instances["instances"])


def pages(release):
    body = f"{'lorem ipsum ' * 400} release {release}"
    return {"routes": [{"name": f"p{number}", "match": {"path": f"/p{number}"}, "respond": {"body": body}} for number in range(100)]}


def test_a_long_history_neither_fills_the_node_nor_prevents_a_backup(node, tmp_path):
    for release in range(70):
        node.call("PUT", "/v1/config/parts/site?timeout=60s", pages(release))
    for release in range(70):
        node.call("PUT", "/v1/config/parts/team?timeout=60s", document(f"team{release}-", 1))
    for command in [("backup",), ("restore", "--force")]:
        subprocess.run(cli_command([node], "cluster", *command, tmp_path / "backup"), env=ENVIRONMENT, check=True)
    assert node.is_ready()


def add_secrets(node):
    for number in range(600):
        node.call("PUT", f"/v1/secrets/s{number}?timeout=60s", b"x" * 50_000)


def add_labels_to_instances(node):
    for count, number in itertools.product([0, 20], range(40)):
        labels = {f"label{index}": "x" * 40 for index in range(count)}
        instances = [{"address": f"192.0.2.1:{port}", "metadata": labels} for port in range(1, 501)]
        node.call("PUT", f"/v1/services/s{number}/instances?timeout=60s", {"instances": instances})


@pytest.mark.parametrize("fill", [add_secrets, add_labels_to_instances])
def test_a_node_that_refuses_further_state_can_still_make_a_backup(node, tmp_path, fill):
    with pytest.raises(AdminError, match="not enough memory"):
        fill(node)
    subprocess.run(cli_command([node], "cluster", "backup", tmp_path / "backup"), env=ENVIRONMENT, check=True)
    assert node.is_ready()


def test_a_large_node_refuses_state_that_would_kill_a_smaller_peer(tmp_path, prefix):
    large, small = Node(tmp_path, name="large", is_quiet=True), Node(tmp_path, name="small", prefix=prefix, is_quiet=True)
    with run_cluster([large, small]):
        with pytest.raises(AdminError, match="fills the 64 MiB of node `small`"):
            add_labels_to_instances(large)
        assert small.is_ready()


def test_a_listing_of_endpoints_shrinks_to_the_free_memory(node):
    services = {f"s{number}": {} for number in range(5)}
    node.call(
        "PUT",
        "/v1/config",
        {"services": services, "routes": [{"name": name, "match": {"path": f"/{name}"}, "service": name} for name in services]},
    )
    for name in services:
        node.call("PUT", f"/v1/services/{name}/instances", {"instances": [{"address": f"192.0.2.1:{port}"} for port in range(1, 2_001)]})
    eventually("endpoints are omitted", lambda: node.call("GET", "/v1/backends")["omitted"])


def test_a_backup_that_is_larger_than_the_free_memory_does_not_kill_the_node(node):
    # The node can close the connection before the client has sent everything.
    with pytest.raises((AdminError, OSError), match=r"not enough memory|Broken pipe|reset"):
        node.call("POST", "/v1/cluster/restore?timeout=60s", bytes(60 << 20))
    assert node.is_ready()


def test_a_scrape_of_thousands_of_busy_services_does_not_kill_the_node(node):
    names = [f"s{number}" for number in range(2_700)]
    [closed_port] = free_ports(1)
    services = {name: {"endpoints": [f"127.0.0.1:{closed_port}"]} for name in names}
    node.call(
        "PUT",
        "/v1/config?timeout=60s",
        {"services": services, "routes": [{"name": name, "match": {"host": name}, "service": name} for name in names]},
    )
    for name in names:
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", node.web_port, timeout=60)) as connection:
            connection.request("GET", "/", headers={"Host": name})
            connection.getresponse().read()
    with pytest.raises(AdminError, match="not enough memory"):
        node.call("GET", "/metrics")
    assert node.is_ready()
