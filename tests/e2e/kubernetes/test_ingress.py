"""Ingresses in a cluster without the Gateway API's CRDs, with the chart's RBAC rules for a single namespace."""

import base64
import json
import signal

import pytest

from .installation import Installation, load_balancer_address
from .manifests import NAMESPACE, ingress, pod, secret, service
from .rig.cluster import Cluster
from .rig.processes import run, wait_for
from .traffic import Load, Site, wait_until_consistent


@pytest.fixture(scope="module")
def gogate():
    return Installation(Cluster(), watch_namespaces=(NAMESPACE,))


@pytest.fixture(scope="module")
def api(gogate):
    """The API client of a cluster that has the Services `shop` and `other`, each with a Pod of the same name."""
    wait_for("the default ServiceAccount", lambda: gogate.api.call("GET", f"/api/v1/namespaces/{NAMESPACE}/serviceaccounts/default"))
    gogate.api.create(pod("shop", "shop"), service("shop"), pod("other", "other"), service("other"))
    return gogate.api


@pytest.fixture
def site(gogate):
    return lambda host, tls=None: Site(gogate.ingress_address, host, tls and tls["stringData"]["tls.crt"])


@pytest.fixture
def tls_secret(tmp_path):
    """A function that returns a Secret with a new certificate, named after its host."""

    def generate(host):
        command = f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={host} -addext subjectAltName=DNS:{host}"
        certificate = run(*command.split(), "-keyout", tmp_path / "key")
        return secret(host, {"tls.crt": certificate, "tls.key": (tmp_path / "key").read_text()}, "kubernetes.io/tls")

    return generate


def test_requests_are_routed_by_host_and_path(api, site):
    shop, cart = site("shop.test"), ingress("cart", "shop.test", "other", "/cart")
    api.create(ingress("shop", shop.host, "shop"), cart)
    wait_until_consistent("both routes", lambda: [shop.get(path).pod for path in ("/", "/cart/1", "/carts")] == ["shop", "other", "shop"])
    assert site("unknown.test").get().status == 404
    api.delete(cart)
    wait_until_consistent("the route's removal", lambda: shop.get("/cart/1").pod == "shop")


def test_only_ingresses_of_the_class_get_routes_and_an_address(gogate, api, site):
    foreign, own = ingress("foreign", "foreign.test", "shop"), ingress("own", "own.test", "shop")
    foreign["spec"]["ingressClassName"] = "another"
    api.create(foreign, own)
    assert wait_for("the address", lambda: load_balancer_address(api.get(own))) == gogate.ingress_address
    site("own.test").wait_for_status(200)
    assert load_balancer_address(api.get(foreign)) is None
    assert site("foreign.test").get().status == 404


def test_the_certificate_follows_its_secret(api, site, tls_secret):
    first, renewed = tls_secret("tls.test"), tls_secret("tls.test")
    api.create(first, ingress("tls", "tls.test", "shop", tls="tls.test"))
    site("tls.test", first).wait_for_status(200)
    redirect = site("tls.test").get("/a?b=c")
    assert (redirect.status, redirect.headers["Location"]) == (308, "https://tls.test/a?b=c")
    api.patch(first, renewed)
    site("tls.test", renewed).wait_for_status(200)


def test_endpoints_change_without_a_document_version(gogate, api, site):
    app, first = site("app.test"), pod("first", "app")
    api.create(first, service("app"), ingress("app", app.host, "app"))
    app.wait_for_status(200)
    version = gogate.document_version()
    api.create(pod("second", "app"))
    wait_for("the new Pod", lambda: app.get().pod == "second")
    api.patch(first, {"metadata": {"annotations": {"rig/ready": "false"}}})
    wait_until_consistent("the unready Pod's removal", lambda: app.get().pod == "second")
    assert gogate.document_version() == version


def test_a_snippet_denies_only_its_route_and_causes_an_event(api, site):
    wiki = site("wiki.test")
    api.create(
        ingress("snippet", wiki.host, "shop", "/admin", nginx={"configuration-snippet": "allow 10.0.0.0/8; deny all;"}),
        ingress("wiki", wiki.host, "shop"),
    )
    wiki.wait_for_status(200)
    assert wiki.get("/admin").status in (403, 503)
    events = f"/api/v1/namespaces/{NAMESPACE}/events?fieldSelector=involvedObject.name=snippet,type=Warning"
    wait_for("the event", lambda: any("configuration-snippet" in event["message"] for event in api.call("GET", events)["items"]))


@pytest.mark.parametrize("path_type", ["Exact", "ImplementationSpecific"])
def test_an_http01_solver_is_exempt_from_redirect_and_authentication(api, site, tls_secret, path_type):
    """cert-manager uses either path type, depending on its version."""
    host, challenge = f"{path_type.lower()}.test", "/.well-known/acme-challenge/Xy_1-z"
    users = secret(f"users.{host}", {"auth": "ann:" + run("openssl", "passwd", "-apr1", "secret")})
    protected = ingress(host, host, "shop", tls=host, nginx={"auth-type": "basic", "auth-secret": f"users.{host}"})
    solver = ingress(f"solver.{host}", host, "other", challenge, path_type, nginx={"whitelist-source-range": "0.0.0.0/0,::/0"})
    # The TLS Secret does not exist before the first issuance.
    api.create(users, protected, solver)
    wait_until_consistent("the solver", lambda: site(host).get(challenge).pod == "other")
    assert site(host).get().status != 200

    issued = tls_secret(host)
    api.create(issued)
    site(host, issued).wait_for_status(401)
    assert site(host, issued).get(Authorization="Basic " + base64.b64encode(b"ann:secret").decode()).pod == "shop"
    assert site(host).get().status == 308
    # A renewal needs the solver while the certificate exists.
    assert site(host).get(challenge).pod == "other"


def test_a_restarted_controller_catches_up_without_a_document_version(gogate, api, site, tls_secret):
    tls = tls_secret("restart.test")
    app = site("restart.test", tls)
    api.create(tls, pod("before", "restart"), service("restart"), ingress("restart", app.host, "restart", tls=app.host))
    app.wait_for_status(200)
    version, controller = gogate.document_version(), gogate.leader()
    with Load([app], pause=0.01) as load:
        controller.stop()
        api.create(pod("during", "restart"))
        controller.start()
        wait_for("the Pod that the controller missed", lambda: app.get().pod == "during")
        # A second change shows that the first reconciliation is complete.
        api.create(pod("after", "restart"))
        wait_for("the next Pod", lambda: app.get().pod == "after")
    load.check()
    assert gogate.document_version() == version


def test_a_restarted_controller_keeps_the_last_valid_certificate(gogate, api, site, tls_secret):
    tls = tls_secret("broken.test")
    api.create(tls, broken := ingress("broken", "broken.test", "shop", tls="broken.test"))
    site("broken.test", tls).wait_for_status(200)
    version, controller = gogate.document_version(), gogate.leader()
    controller.stop()
    api.patch(tls, {"stringData": {"tls.key": "typo"}})
    controller.start()
    events = f"/api/v1/namespaces/{NAMESPACE}/events?fieldSelector=involvedObject.name={broken['metadata']['name']}"
    wait_for("the event", lambda: any("the previous certificate" in event["message"] for event in api.call("GET", events)["items"]))
    assert (site("broken.test", tls).get().status, gogate.document_version()) == (200, version)


def test_a_snippet_rewrites_the_path_and_a_chunked_body_gets_its_length(api, site):
    cloud = site("cloud.test")
    api.create(ingress("cloud", cloud.host, "shop", nginx={"server-snippet": "rewrite ^/meta /public.php?service=meta last;"}))
    cloud.wait_for_status(200)
    with cloud.connect() as connection:
        connection.request("POST", "/meta?a=b", iter([b"name=", b"value"]), {"Host": cloud.host})
        received = json.load(connection.getresponse())
    assert (received["path"], received["headers"]["Content-Length"]) == ("/public.php?service=meta&a=b", ["10"])


def test_the_second_replica_takes_over_when_the_leader_is_killed(gogate, api, site):
    leader = gogate.leader()
    standby = gogate.add_controller()
    api.create(ingress("old", "old.test", "shop"))
    site("old.test").wait_for_status(200)
    assert gogate.leader() is leader
    with Load([site("old.test")], pause=0.01) as load:
        leader.stop(signal.SIGKILL)
        api.create(ingress("new", "new.test", "shop"))
        site("new.test").wait_for_status(200)
    load.check()
    assert gogate.lease_holder() == standby
