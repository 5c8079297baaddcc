//! Tests of container discovery by labels, against a simulated Docker engine.

mod network_namespace;
mod udp;

use std::{fs, net::SocketAddr, time::Duration};

use serde_json::{Value, json};

use crate::harness::{
    TestCluster, TestService, call,
    engine::{TestEngine, container},
    eventually, free_address, get,
    upstream::Upstream,
};

const TIMEOUT: Duration = Duration::from_secs(60);

/// An htpasswd entry for the user `ada` with the password `secret`.
const ADA_CREDENTIALS: &str = "ada:$2a$04$N585hVgUJhWwuMAkRGrUlOLye8j3Wv1Jd.x5D0qtXARG5xXaez7MS";
const SHOP_LABELS: &str = "traefik.http.routers.shop.rule=Host(`shop.test`)\n\
                    traefik.http.services.shop.loadbalancer.passhostheader=true";

/// Starts one node per engine, each with `document` as its gateway file.
pub(crate) fn start_cluster(engines: &[&TestEngine], document: &str) -> TestCluster {
    let mut cluster = TestCluster::prepare(engines.len());
    let file = cluster.dir.path().join("gateway.yaml");
    fs::write(&file, format!("forwarded: false\n{document}")).unwrap();
    for (node, engine) in engines.iter().enumerate() {
        let own = fs::read_to_string(cluster.file(node)).unwrap();
        let more = format!(
            "gateway: {{ file: {file:?} }}\ndiscovery: {{ docker: {{ endpoint: {:?} }} }}\n",
            engine.endpoint()
        );
        fs::write(cluster.file(node), own + &more).unwrap();
        cluster.start_node(node);
    }
    cluster.wait_until_ready();
    cluster
}

/// Requests `url` and returns the name of the responding service, or the status code if it is not 200.
pub(crate) fn responder_or_status(web: SocketAddr, url: &str) -> String {
    let (host, path) = url.split_at(url.find('/').unwrap());
    match call(web, "GET", path, &[("Host", host)], "") {
        Ok(response) if response.status == 200 => response.text(),
        Ok(response) => response.status.to_string(),
        Err(error) => error.to_string(),
    }
}

/// Waits until several consecutive requests to `url` get the `expected` response, which shows that no stale
/// endpoint still receives traffic.
#[track_caller]
pub(crate) fn expect_response(cluster: &TestCluster, node: usize, url: &str, expected: &str) {
    eventually(TIMEOUT, &format!("{url} gets {expected}"), || {
        (0..4)
            .map(|_| responder_or_status(cluster.web(node), url))
            .find(|found| found != expected)
            .map_or(Ok(()), Err)
    });
}

pub(crate) fn get_admin_json(cluster: &TestCluster, node: usize, path: &str) -> Value {
    eventually(TIMEOUT, path, || match get(cluster.admin(node), path) {
        Ok(response) if response.status == 200 => Ok(response.json()),
        other => Err(format!("{other:?}")),
    })
}

pub(crate) fn config_version(cluster: &TestCluster) -> Value {
    get_admin_json(cluster, 0, "/v1/config/status")["version"].clone()
}

#[track_caller]
pub(crate) fn expect_notice(cluster: &TestCluster, container: &str, text: &str) {
    eventually(TIMEOUT, &format!("a notice of {container:?} has {text:?}"), || {
        let notices = get_admin_json(cluster, 0, "/v1/config/status")["containers"].clone();
        let is_it =
            |one: &Value| one["container"] == container && one["problem"].as_str().unwrap().contains(text);
        if notices.as_array().is_some_and(|all| all.iter().any(is_it)) {
            Ok(())
        } else {
            Err(notices.to_string())
        }
    });
}

#[track_caller]
pub(crate) fn expect_instances(cluster: &TestCluster, node: usize, count: usize) {
    eventually(TIMEOUT, &format!("there are {count} instances"), || {
        let all = cluster.instances(node)?;
        if all.len() == count { Ok(()) } else { Err(format!("{all:?}")) }
    });
}

#[test]
fn labels_make_routes_and_containers_without_any_get_the_default_rule() {
    let (engine, shop, api) = (TestEngine::start(""), TestService::start("shop"), TestService::start("api"));
    engine.run(container("shop", shop.address, SHOP_LABELS));
    engine.run(container("My_Blog", shop.address, ""));
    engine.run(container("hidden", shop.address, "traefik.enable=false\ngogate.host=hidden.test"));
    let mut own = container(
        "gateway",
        shop.address,
        &format!("traefik.http.middlewares.auth.basicauth.users={ADA_CREDENTIALS}"),
    );
    own["Config"]["Image"] = "example.org/gogate:1".into();
    engine.run(own);
    let cluster = start_cluster(&[&engine], "policies: { office: { ip_allow: [192.0.2.0/24] } }");
    engine.run(container("api", api.address, "gogate.host=shop.test\ngogate.path=/api"));
    engine.run(container("office", api.address, "gogate.host=office.test\ngogate.policies=office"));
    engine.run(container(
        "mixed",
        api.address,
        "traefik.http.routers.mixed.rule=Host(`mixed.test`)\ngogate.policies=office",
    ));
    let labels = "traefik.http.routers.a.rule=HostRegexp(`{name:.+}.admin.test`)\ntraefik.http.routers.a.middlewares=auth@docker";
    engine.run(container("admin", api.address, labels));
    let labels = "traefik.http.routers.two.rule=Host(`two.test`)\n\
                  traefik.http.services.one.loadbalancer.server.port=1\n\
                  traefik.http.services.two.loadbalancer.server.port=2";
    engine.run(container("two", api.address, labels));
    expect_notice(&cluster, "two", "names no service");
    for (url, expected) in [
        ("shop.test/", "shop"),
        ("shop.test/api/x", "api"),
        ("shop.test/apix", "shop"),
        ("my-blog/", "shop"),
        ("office.test/", "403"),
        ("mixed.test/", "403"),
        ("x.admin.test/", "401"),
        ("two.test/", "404"),
        ("hidden.test/", "404"),
        ("gateway/", "404"),
    ] {
        expect_response(&cluster, 0, url, expected);
    }
    let shown = get_admin_json(&cluster, 0, "/v1/services").to_string()
        + &get(cluster.admin(0), "/v1/config").unwrap().text()
        + &get(cluster.admin(0), "/v1/config/parts/docker").unwrap().text();
    assert!(!shown.contains("$2a$") && !shown.contains("gateway"), "{shown}");
}

#[test]
fn a_noop_router_responds_with_418_after_authentication() {
    let (engine, shop) = (TestEngine::start(""), TestService::start("shop"));
    let labels = format!(
        "traefik.http.routers.a.rule=Host(`a.test`)\ntraefik.http.routers.a.service=noop@internal\n\
         traefik.http.routers.b.rule=Host(`b.test`)\ntraefik.http.routers.b.service=noop@internal\n\
         traefik.http.routers.b.middlewares=auth\ntraefik.http.middlewares.auth.basicauth.users={ADA_CREDENTIALS}"
    );
    engine.run(container("shop", shop.address, &labels));
    let cluster = start_cluster(&[&engine], "");
    expect_response(&cluster, 0, "a.test/", "418");
    expect_response(&cluster, 0, "b.test/", "401");
}

#[test]
fn a_middleware_does_not_replace_a_document_policy_with_the_same_name() {
    let (engine, shop) = (TestEngine::start(""), TestService::start("shop"));
    let labels = format!(
        "traefik.http.routers.a.rule=Host(`a.test`)\ntraefik.http.routers.a.middlewares=office,office@file\n\
         traefik.http.routers.b.rule=Host(`b.test`)\ntraefik.http.routers.b.middlewares=everyone@file,everyone\n\
         traefik.http.middlewares.office.compress=true\ntraefik.http.middlewares.everyone.basicauth.users={ADA_CREDENTIALS}"
    );
    engine.run(container("shop", shop.address, &labels));
    let policies = "policies: { office: { ip_allow: [192.0.2.0/24] }, everyone: { ip_allow: [0.0.0.0/0] } }";
    let cluster = start_cluster(&[&engine], policies);
    expect_response(&cluster, 0, "a.test/", "403");
    expect_response(&cluster, 0, "b.test/", "401");
}

#[test]
fn a_middleware_that_removes_a_header_before_a_login_keeps_the_identity() {
    let (engine, echo) = (TestEngine::start(""), Upstream::echo());
    let labels = format!(
        "traefik.http.routers.a.rule=Host(`a.test`)\ntraefik.http.routers.a.middlewares=clean,login\n\
         traefik.http.routers.b.rule=Host(`b.test`)\ntraefik.http.routers.b.middlewares=clean,staff@file\n\
         traefik.http.middlewares.clean.headers.customRequestHeaders.X-User=\n\
         traefik.http.middlewares.login.basicauth.users={ADA_CREDENTIALS}\n\
         traefik.http.middlewares.login.basicauth.headerField=X-User"
    );
    engine.run(container("shop", echo.address, &labels));
    let hash = ADA_CREDENTIALS.trim_start_matches("ada:");
    let cluster = start_cluster(
        &[&engine],
        &format!("policies: {{ staff: {{ basic_auth: {{ users: {{ ada: '{hash}' }} }} }} }}"),
    );
    for host in ["a.test", "b.test"] {
        let headers = [("Host", host), ("x-user", "eve"), ("authorization", "Basic YWRhOnNlY3JldA==")];
        let seen = eventually(TIMEOUT, "the container is routed", || {
            match call(cluster.web(0), "GET", "/", &headers, "") {
                Ok(response) if response.status == 200 => Ok(response.text()),
                other => Err(format!("{other:?}")),
            }
        });
        assert!(seen.contains("x-user: ada\n") && !seen.contains("eve"), "{host}: {seen}");
    }
}

#[test]
fn a_host_wildcard_matches_one_dns_label_as_in_traefik() {
    let (engine, shop) = (TestEngine::start(""), TestService::start("shop"));
    engine.run(container("shop", shop.address, "traefik.http.routers.shop.rule=Host(`*.shop.test`)"));
    let cluster = start_cluster(&[&engine], "");
    expect_response(&cluster, 0, "a.shop.test/", "shop");
    expect_response(&cluster, 0, "b.a.shop.test/", "404");
}

#[test]
fn a_router_to_the_gateways_own_container_gets_a_notice() {
    let (engine, shop) = (TestEngine::start(""), TestService::start("shop"));
    let mut own = container("gateway", shop.address, SHOP_LABELS);
    own["Config"]["Image"] = "example.org/gogate:1".into();
    engine.run(own);
    let cluster = start_cluster(&[&engine], "");
    expect_notice(&cluster, "gateway", "gogate's own container");
    expect_response(&cluster, 0, "shop.test/", "503");
}

#[test]
fn container_health_and_stop_signals_update_endpoints_without_a_new_config_version() {
    let (engine, old, new) = (TestEngine::start("a"), TestService::start("old"), TestService::start("new"));
    engine.run(container("old", old.address, SHOP_LABELS));
    let cluster = start_cluster(&[&engine], "routes: [{ name: rest, respond: { body: rest } }]");
    expect_response(&cluster, 0, "shop.test/", "old");
    let before = config_version(&cluster);

    let mut starting = container("new", new.address, SHOP_LABELS);
    starting["State"]["Health"] = json!({ "Status": "starting" });
    engine.run(starting);
    engine.signal("old", "1");
    engine.set_health("old", "unhealthy");
    expect_response(&cluster, 0, "shop.test/", "503");
    engine.set_health("old", "healthy");
    engine.signal("old", "1");
    expect_response(&cluster, 0, "shop.test/", "old");
    engine.set_health("new", "healthy");
    expect_instances(&cluster, 0, 2);
    engine.signal("old", "15");
    expect_response(&cluster, 0, "shop.test/", "new");
    engine.remove("old");
    engine.remove("new");
    expect_response(&cluster, 0, "shop.test/", "503");
    engine.run(container("new", new.address, SHOP_LABELS));
    expect_response(&cluster, 0, "shop.test/", "new");
    assert_eq!(config_version(&cluster), before);

    engine.remove("new");
    expect_response(&cluster, 0, "shop.test/", "503");
    expect_response(&cluster, 0, "shop.test/", "rest");
    expect_instances(&cluster, 0, 0);
}

#[test]
fn labels_cannot_read_files_take_over_hosts_or_bypass_authentication() {
    let (engine, shop, bad) = (TestEngine::start("a"), TestService::start("shop"), TestService::start("bad"));
    let document = format!(
        "services: {{ bank: {{ endpoints: ['{0}'] }}, open: {{ endpoints: ['{0}'] }} }}\n\
         policies: {{ office: {{ ip_allow: [192.0.2.0/24] }} }}\n\
         routes:\n\
         - {{ name: bank, match: {{ host: bank.test, path_prefix: /in }}, service: bank, policies: [office] }}\n\
         - {{ name: all, match: {{ path_prefix: /all }}, service: open }}\n",
        shop.address
    );
    let login = format!(
        "{SHOP_LABELS}\ntraefik.http.routers.shop.middlewares=auth\ntraefik.http.middlewares.auth.basicauth.users={ADA_CREDENTIALS}"
    );
    engine.run(container("shop", shop.address, &login));
    engine.run(container("blog", shop.address, "traefik.http.routers.blog.rule=Host(`blog.test`)"));
    let cluster = start_cluster(&[&engine], &document);
    expect_response(&cluster, 0, "shop.test/", "401");
    expect_response(&cluster, 0, "blog.test/", "shop");
    let users = cluster.dir.path().join("users");
    fs::write(&users, ADA_CREDENTIALS).unwrap();
    let file = format!("R.middlewares=m\ntraefik.http.middlewares.m.basicauth.usersfile={}", users.display());
    let url = format!("traefik.http.services.url.loadbalancer.server.url=http://{}", shop.address);
    let half = "traefik.http.routers.staff.rule=PathPrefix(`/admin`) && FutureMatcher(`a`, `b`)\n\
                traefik.http.routers.staff.middlewares=auth";
    // Each case has a container name, its labels, a URL, the expected response and the expected notice.
    let cases = [
        ("file", file.as_str(), "file.test/", "503", "usersfile"),
        ("url", url.as_str(), "url.test/", "503", "server.url"),
        (
            "cookie",
            "traefik.http.services.cookie.loadbalancer.sticky.cookie.name=a;b",
            "cookie.test/",
            "503",
            "cookie name",
        ),
        (
            "nowhere",
            "R.middlewares=n\ntraefik.http.middlewares.n.forwardauth.authresponseheaders=A",
            "nowhere.test/",
            "503",
            "forwardauth",
        ),
        (
            "hash",
            "R.middlewares=h\ntraefik.http.middlewares.h.basicauth.users=ada:plain",
            "hash.test/",
            "503",
            "basic_auth.users",
        ),
        ("typo", "R.midlewares=auth", "typo.test/", "503", "midlewares"),
        ("short", "gogate.polices=office", "short.test/", "503", "gogate.polices"),
        ("unknown", "R.middlewares=nothing@file", "unknown.test/", "503", "nothing@file"),
        (
            "absent",
            "R.rule=Host(`blog.test`) && Path(`/admin`)\nR.middlewares=nothing",
            "blog.test/admin",
            "404",
            "middleware `nothing`",
        ),
        ("round", "R.service=bank@file", "round.test/", "503", "office@file"),
        ("beside", "R.service=shop", "beside.test/", "503", "behind `auth`"),
        ("below", "R.rule=Host(`bank.test`) && Path(`/in/x`)", "bank.test/in/x", "403", "has this host"),
        ("wild", "R.rule=HostRegexp(`^.+\\.test$`)", "bank.test/out", "404", "has this host"),
        ("broken", "R.rule=Host(`\nR.priority=999", "nobody.test/", "404", "rule is not understood"),
        (
            "partly",
            "R.rule=Host(`blog.test`) && FutureMatcher(`a`, `b`)",
            "blog.test/",
            "shop",
            "FutureMatcher",
        ),
        ("hidden", "R.rule=PathPrefix(`/all/x`)", "nobody.test/all/x", "shop", "no request reaches"),
        ("half", half, "half.test/admin", "503", "without its middlewares"),
        ("point", "R.entrypoints=other", "point.test/", "404", "`other`"),
        (
            "rival",
            "traefik.http.routers.shop.rule=Host(`shop.test`)\nR.tls=true",
            "shop.test/",
            "401",
            "another router",
        ),
    ];
    for (name, labels, ..) in cases {
        let labels = format!("R.rule=Host(`{name}.test`)\n{labels}")
            .replace("R.", &format!("traefik.http.routers.{name}."));
        engine.run(container(name, bad.address, &labels));
    }
    engine.run(container("bank", bad.address, "gogate.host=own.test"));
    let labels =
        "traefik.http.routers.open.rule=Host(`open.test`)\ntraefik.http.routers.open.service=open@file";
    engine.run(container("open", bad.address, labels));
    cases.iter().for_each(|(name, .., notice)| expect_notice(&cluster, name, notice));
    cases.iter().for_each(|(_, _, url, expected, _)| expect_response(&cluster, 0, url, expected));
    expect_response(&cluster, 0, "own.test/", "bad");
    expect_response(&cluster, 0, "open.test/", "shop");
    assert_eq!(get_admin_json(&cluster, 0, "/v1/services?name=bank"), json!([]));
    let (_, stdout, _) = cluster.cli(None, &["config", "status"]);
    assert!(stdout.contains("midlewares"), "{stdout}");
    cluster.await_log(0, &["midlewares"], 1);
}

#[test]
fn forward_auth_of_an_isolated_container_cannot_reach_the_nodes_loopback() {
    let (engine, service) = (TestEngine::start("a"), TestService::start("yes"));
    let cluster = start_cluster(&[&engine], "");
    let labels = |name: &str| {
        format!(
            "traefik.http.routers.{name}.rule=Host(`{name}.test`)\n\
             traefik.http.routers.{name}.middlewares={name}\n\
             traefik.http.routers.{name}-open.rule=Host(`open.{name}.test`)\n\
             traefik.http.middlewares.{name}.forwardauth.address=http://{}/livez",
            cluster.admin(0)
        )
    };
    // A container that shares the host's loopback interface may use loopback addresses, because it can reach
    // them anyway.
    engine.run(container("near", service.address, &labels("near")));
    let mut apart = container("apart", service.address, &labels("apart"));
    let published = json!([{ "HostIp": "127.0.0.1", "HostPort": service.address.port().to_string() }]);
    apart["NetworkSettings"] = json!({ "Ports": { "80/tcp": published } });
    engine.run(apart);
    expect_notice(&cluster, "apart", "forwardauth.address");
    expect_response(&cluster, 0, "near.test/", "yes");
    expect_response(&cluster, 0, "open.apart.test/", "yes");
    expect_response(&cluster, 0, "apart.test/", "503");
}

#[test]
fn a_replacement_container_that_adds_authentication_gets_no_unauthenticated_request() {
    let (engine, old, new) = (TestEngine::start("a"), TestService::start("old"), TestService::start("new"));
    engine.run(container("old", old.address, SHOP_LABELS));
    let cluster = start_cluster(&[&engine], "");
    expect_response(&cluster, 0, "shop.test/", "old");
    let login = format!(
        "traefik.http.routers.shop.middlewares=auth\ntraefik.http.middlewares.auth.basicauth.users={ADA_CREDENTIALS}"
    );
    engine.remove("old");
    engine.run(container("new", new.address, &format!("{SHOP_LABELS}\n{login}")));
    eventually(TIMEOUT, "the route requires authentication", || {
        match responder_or_status(cluster.web(0), "shop.test/") {
            found if found == "401" => Ok(()),
            found if found == "new" => panic!("the new container was reached without authentication"),
            found => Err(found),
        }
    });
    eventually(TIMEOUT, "an authenticated request reaches the new container", || {
        let headers = [("Host", "shop.test"), ("Authorization", "Basic YWRhOnNlY3JldA==")];
        let found = call(cluster.web(0), "GET", "/", &headers, "").map_err(|error| error.to_string())?.text();
        if found == "new" { Ok(()) } else { Err(found) }
    });
}

#[test]
fn a_new_version_of_a_compose_service_replaces_its_routers() {
    let (engine, old, new) = (TestEngine::start("a"), TestService::start("old"), TestService::start("new"));
    let labels = |more: &str| {
        format!("{SHOP_LABELS}\ncom.docker.compose.project=p\ncom.docker.compose.service=s\n{more}")
    };
    engine.run(container("old", old.address, &labels("traefik.http.routers.open.rule=Host(`open.test`)")));
    let cluster = start_cluster(&[&engine], "");
    expect_response(&cluster, 0, "open.test/", "old");
    engine.run(container("new", new.address, &labels("traefik.http.routers.shop.rule=Host(`new.test`)")));
    expect_instances(&cluster, 0, 2);
    engine.remove("old");
    expect_response(&cluster, 0, "new.test/", "new");
    expect_response(&cluster, 0, "shop.test/", "404");
    eventually(TIMEOUT, "the old router does not lead to the new container", || {
        Some(responder_or_status(cluster.web(0), "open.test/"))
            .filter(|found| found == "new")
            .map_or(Ok(()), Err)
    });
}

#[test]
fn routes_survive_an_engine_outage_and_resync_afterwards() {
    let (engine, old, new) = (TestEngine::start("a"), TestService::start("old"), TestService::start("new"));
    engine.run(container("old", old.address, SHOP_LABELS));
    let cluster = start_cluster(&[&engine], "");
    expect_response(&cluster, 0, "shop.test/", "old");
    let before = config_version(&cluster);
    engine.set_down(true);
    engine.remove("old");
    engine.run(container("new", new.address, SHOP_LABELS));
    expect_notice(&cluster, "", "cannot be read");
    assert_eq!(responder_or_status(cluster.web(0), "shop.test/"), "old");
    engine.set_down(false);
    expect_response(&cluster, 0, "shop.test/", "new");
    assert_eq!(config_version(&cluster), before);

    // Docker discovery recreates its instances and its part of the gateway document if an operator deletes
    // them.
    let id = eventually(TIMEOUT, "the instance is listed", || cluster.instances(0)).pop_first().unwrap();
    for path in [format!("/v1/services/{id}"), "/v1/config/parts/docker".to_owned()] {
        eventually(TIMEOUT, "the DELETE request succeeds", || {
            match call(cluster.admin(0), "DELETE", &path, &[], "") {
                Ok(response) if response.status < 300 => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    }
    expect_instances(&cluster, 0, 1);
    expect_response(&cluster, 0, "shop.test/", "new");
}

#[test]
fn container_event_inspects_only_that_container() {
    let (engine, service) = (TestEngine::start("a"), TestService::start("service"));
    let labelled = |number: usize| {
        container(&format!("c{number}"), service.address, &format!("gogate.host=c{number}.test"))
    };
    (0..50).for_each(|number| engine.run(labelled(number)));
    let cluster = start_cluster(&[&engine], "");
    expect_instances(&cluster, 0, 50);
    let before = engine.inspect_request_count();
    engine.run(labelled(50));
    expect_response(&cluster, 0, "c50.test/", "service");
    assert_eq!(engine.inspect_request_count() - before, 1);
}

#[test]
fn tcp_listener_can_use_the_service_named_in_a_discovery_notice() {
    let (engine, service, address) = (TestEngine::start("a"), TestService::start("stream"), free_address());
    engine.run(container("db", service.address, "traefik.tcp.routers.db.rule=HostSNI(`*`)"));
    let cluster = start_cluster(&[&engine], "");
    expect_notice(&cluster, "db", "db.docker-tcp");
    let document = format!(
        "listeners: {{ db: {{ address: '{address}', protocol: tcp, service: db.docker-tcp }} }}\nservices: {{ db.docker-tcp: {{}} }}"
    );
    fs::write(cluster.dir.path().join("gateway.yaml"), document).unwrap();
    eventually(TIMEOUT, "the TCP listener reaches the container", || {
        Some(responder_or_status(address, "any/")).filter(|found| found != "stream").map_or(Ok(()), Err)
    });
}

#[test]
fn a_published_port_stays_routed_after_its_node_dies_until_it_refuses_connections() {
    let (near, far) = (TestEngine::start("near"), TestEngine::start("far"));
    let (first, second) = (TestService::start("first"), TestService::start("second"));
    near.run(container("shop", first.address, SHOP_LABELS));
    let mut published = container("shop", second.address, SHOP_LABELS);
    let binding = json!([{ "HostIp": "0.0.0.0", "HostPort": second.address.port().to_string() }]);
    published["NetworkSettings"] = json!({ "Ports": { "80/tcp": binding } });
    far.run(published);
    let mut cluster = start_cluster(&[&near, &near, &far], "");
    expect_instances(&cluster, 0, 2);
    near.remove("shop");
    (0..3).for_each(|node| expect_response(&cluster, node, "shop.test/", "second"));
    let before = config_version(&cluster);

    // A new leader must build the same routes.
    cluster.cli(None, &["cluster", "transfer-leader"]);
    cluster.kill(2);
    near.run(container("other", first.address, "gogate.host=other.test"));
    expect_response(&cluster, 1, "other.test/", "first");
    assert_eq!(config_version(&cluster), before);
    expect_response(&cluster, 0, "shop.test/", "second");
    drop(second);
    expect_instances(&cluster, 0, 1);
    expect_response(&cluster, 0, "shop.test/", "503");
}

#[test]
fn a_router_that_the_short_policies_do_not_protect_gets_a_notice() {
    let (engine, service) = (TestEngine::start("a"), TestService::start("yes"));
    let cluster = start_cluster(
        &[&engine],
        "policies: { office: { ip_allow: [192.0.2.0/24] }, gzip: { compress: {} } }",
    );
    let http = |name: &str, middlewares: &str| {
        format!(
            "traefik.http.routers.{name}.rule=Host(`{name}.test`)\ntraefik.http.routers.{name}.middlewares={middlewares}@file"
        )
    };
    for (name, router, policies, expected) in [
        ("other", http("other", "gzip"), "gogate.policies=office", "does not protect router"),
        ("reverse", http("reverse", "office"), "", "do not protect `gogate.host`"),
        ("empty", String::new(), "gogate.policies=", "is empty"),
        (
            "raw",
            "traefik.tcp.routers.raw.rule=HostSNI(`*`)".to_owned(),
            "gogate.policies=office",
            "TCP and UDP",
        ),
    ] {
        engine.run(container(
            name,
            service.address,
            &format!("gogate.host=new.{name}.test\n{router}\n{policies}"),
        ));
        expect_notice(&cluster, name, expected);
    }
}

#[test]
fn a_one_off_container_does_not_take_over_forward_auth() {
    let (engine, login, app) =
        (TestEngine::start("a"), TestService::start("login"), TestService::start("app"));
    let compose = "com.docker.compose.project=shop\ncom.docker.compose.service=auth";
    let unreachable = SocketAddr::from(([127, 0, 0, 2], login.address.port()));
    engine.run(container("a-run", unreachable, &format!("{compose}\ncom.docker.compose.oneoff=True")));
    engine.run(container("auth-1", login.address, compose));
    let labels = format!(
        "traefik.http.routers.app.rule=Host(`app.test`)\ntraefik.http.routers.app.middlewares=login\n\
         traefik.http.middlewares.login.forwardauth.address=http://auth:{}/",
        login.address.port()
    );
    engine.run(container("app", app.address, &labels));
    expect_response(&start_cluster(&[&engine], ""), 0, "app.test/", "app");
}
