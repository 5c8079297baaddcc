//! Tests authentication, authorization and audit logging of the admin API.

use std::{
    collections::BTreeSet,
    io::{BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    time::Duration,
};

use gogate::control::admin::calls;
use gogate_proto::v1::{RegisterRequest, registry_client::RegistryClient};
use rustix::process::Signal;
use serde_json::{Value, json};
use tonic::{Code, Request};
use tonic_health::pb::health_check_response::ServingStatus;

use super::grpc;
use crate::harness::{
    Events, TestCluster, TestService, call, eventually, free_address, get,
    guarded::{ROLES, SecuredNode, new_token},
};

const TIMEOUT: Duration = Duration::from_secs(60);

/// The method, route, example target, body and minimum role of every admin route. No example removes anything
/// that a later one needs.
const ADMIN_ROUTE_CASES: &[(&str, &str, &str, &str, &str)] = &[
    ("GET", "/livez", "/livez", "", "nobody"),
    ("GET", "/readyz", "/readyz", "", "nobody"),
    ("GET", "/health", "/health", "", "nobody"),
    ("GET", "/console/{file}", "/console/app.js", "", "nobody"),
    ("GET", "/v1/login", "/v1/login", "", "nobody"),
    ("POST", "/v1/login", "/v1/login", "", "nobody"),
    ("POST", "/v1/login/finish", "/v1/login/finish", "", "nobody"),
    ("POST", "/v1/login/refresh", "/v1/login/refresh", "", "nobody"),
    ("POST", "/v1/login/end", "/v1/login/end", "", "nobody"),
    ("GET", "/", "/", "", "read"),
    ("GET", "/metrics", "/metrics", "", "read"),
    ("GET", "/backends", "/backends", "", "read"),
    ("GET", "/stats", "/stats", "", "read"),
    ("GET", "/v1/caller", "/v1/caller", "", "read"),
    ("GET", "/openapi.json", "/openapi.json", "", "read"),
    ("GET", "/v1/services", "/v1/services", "", "read"),
    ("POST", "/v1/services", "/v1/services", r#"{"id":"t","name":"api","address":"h:1"}"#, "register"),
    ("GET", "/v1/services/{id}", "/v1/services/none", "", "read"),
    ("DELETE", "/v1/services/{id}", "/v1/services/none", "", "register"),
    ("PUT", "/v1/services/{id}/heartbeat", "/v1/services/none/heartbeat", "", "register"),
    ("PUT", "/v1/services/{name}/instances", "/v1/services/shop-1/instances", "", "register"),
    ("PUT", "/v1/services/{id}/disabled", "/v1/services/none/disabled", "", "register"),
    ("DELETE", "/v1/services/{id}/disabled", "/v1/services/none/disabled", "", "register"),
    ("GET", "/v1/config", "/v1/config", "", "read"),
    ("PUT", "/v1/config", "/v1/config?dry_run", "services: {}", "read"),
    ("PUT", "/v1/config", "/v1/config?dry_run=false", "routes: 7", "write"),
    ("PATCH", "/v1/config", "/v1/config?dry_run", "{}", "read"),
    ("PATCH", "/v1/config", "/v1/config", r#"{"routes":7}"#, "write"),
    ("GET", "/v1/config/parts", "/v1/config/parts", "", "read"),
    ("GET", "/v1/config/parts/{part}", "/v1/config/parts/p", "", "read"),
    ("PUT", "/v1/config/parts/{part}", "/v1/config/parts/p?dry_run", "services: { p: {} }", "read"),
    ("PUT", "/v1/config/parts/{part}", "/v1/config/parts/p", "routes: 7", "write"),
    ("GET", "/v1/secrets", "/v1/secrets", "", "read"),
    ("PUT", "/v1/secrets/{name}", "/v1/secrets/s", "value", "admin"),
    ("POST", "/v1/secrets/{name}/undo", "/v1/secrets/s/undo", "", "admin"),
    ("DELETE", "/v1/secrets/{name}", "/v1/secrets/s", "", "admin"),
    ("PATCH", "/v1/config/parts/{part}", "/v1/config/parts/p", r#"{"set":{"routes":7}}"#, "write"),
    ("DELETE", "/v1/config/parts/{part}", "/v1/config/parts/p", "", "write"),
    ("GET", "/v1/config/memory", "/v1/config/memory", "", "read"),
    ("GET", "/v1/config/schema", "/v1/config/schema", "", "read"),
    ("GET", "/v1/config/versions", "/v1/config/versions", "", "read"),
    ("GET", "/v1/config/diff", "/v1/config/diff", "", "read"),
    ("POST", "/v1/config/confirm", "/v1/config/confirm", "", "write"),
    ("GET", "/v1/rollouts", "/v1/rollouts", "", "read"),
    ("GET", "/v1/canaries", "/v1/canaries", "", "read"),
    ("POST", "/v1/canaries/{route}/promote", "/v1/canaries/r/promote", "", "write"),
    ("POST", "/v1/canaries/{route}/abort", "/v1/canaries/r/abort", "", "write"),
    ("POST", "/v1/canaries/{route}/retry", "/v1/canaries/r/retry", "", "write"),
    ("GET", "/v1/config/status", "/v1/config/status", "", "read"),
    ("POST", "/v1/config/rollback", "/v1/config/rollback", r#"{"version":99}"#, "write"),
    ("GET", "/v1/consumers", "/v1/consumers", "", "read"),
    ("POST", "/v1/consumers", "/v1/consumers", "", "write"),
    ("GET", "/v1/consumers/{name}", "/v1/consumers/c", "", "read"),
    ("PUT", "/v1/consumers/{name}", "/v1/consumers/c", "", "write"),
    ("DELETE", "/v1/consumers/{name}", "/v1/consumers/c", "", "write"),
    ("POST", "/v1/consumers/{name}/keys", "/v1/consumers/c/keys", "", "write"),
    ("DELETE", "/v1/consumers/{name}/keys/{id}", "/v1/consumers/c/keys/1", "", "write"),
    ("GET", "/v1/consumers/{name}/usage", "/v1/consumers/c/usage", "", "read"),
    ("GET", "/v1/usage", "/v1/usage", "", "read"),
    ("GET", "/v1/usage/watch", "/v1/usage/watch?above=80", "", "read"),
    ("PATCH", "/v1/consumers/{name}/keys/{id}", "/v1/consumers/c/keys/1", "", "write"),
    ("PUT", "/v1/consumers/{name}/credits/{id}", "/v1/consumers/c/credits/1", "", "write"),
    ("GET", "/v1/plans", "/v1/plans", "", "read"),
    ("GET", "/v1/bans", "/v1/bans", "", "read"),
    ("POST", "/v1/bans", "/v1/bans", "", "write"),
    ("PATCH", "/v1/bans", "/v1/bans", "", "write"),
    ("DELETE", "/v1/bans/{id}", "/v1/bans/1", "", "write"),
    ("POST", "/v1/cache/purge", "/v1/cache/purge", "", "write"),
    ("GET", "/v1/sites", "/v1/sites", "", "read"),
    ("POST", "/v1/sites/{name}/missing", "/v1/sites/s/missing", "", "write"),
    ("POST", "/v1/sites/{name}/contents", "/v1/sites/s/contents", "", "write"),
    ("PUT", "/v1/sites/{name}", "/v1/sites/s", "", "write"),
    ("POST", "/v1/sites/{name}/rollback", "/v1/sites/s/rollback", "", "write"),
    ("DELETE", "/v1/sites/{name}", "/v1/sites/s", "", "write"),
    ("GET", "/v1/budgets", "/v1/budgets", "", "read"),
    ("GET", "/v1/budgets/{name}", "/v1/budgets/b", "", "read"),
    ("GET", "/v1/certificates", "/v1/certificates", "", "read"),
    ("POST", "/v1/certificates", "/v1/certificates", "{}", "write"),
    ("POST", "/v1/certificates/{name}/renew", "/v1/certificates/c/renew", "", "write"),
    ("POST", "/v1/certificates/{name}/export", "/v1/certificates/c/export", "", "admin"),
    ("GET", "/v1/acme-accounts", "/v1/acme-accounts", "", "read"),
    ("POST", "/v1/acme-accounts", "/v1/acme-accounts", "{}", "admin"),
    ("GET", "/v1/internal-ca", "/v1/internal-ca", "", "read"),
    ("GET", "/v1/stats", "/v1/stats", "", "read"),
    ("GET", "/v1/stats/history", "/v1/stats/history", "", "read"),
    ("GET", "/v1/routes", "/v1/routes", "", "read"),
    ("GET", "/v1/events", "/v1/events", "", "read"),
    ("GET", "/v1/failures", "/v1/failures", "", "read"),
    ("GET", "/v1/backends", "/v1/backends", "", "read"),
    ("GET", "/v1/backends/use", "/v1/backends/use?service=api&address=h:1", "", "read"),
    ("GET", "/v1/explain", "/v1/explain", "", "read"),
    ("GET", "/v1/cluster", "/v1/cluster", "", "read"),
    ("GET", "/v1/watch", "/v1/watch", "", "read"),
    ("POST", "/v1/cluster/members", "/v1/cluster/members", "{}", "admin"),
    ("DELETE", "/v1/cluster/members/{id}", "/v1/cluster/members/99", "", "admin"),
    ("POST", "/v1/cluster/members/{id}/promote", "/v1/cluster/members/99/promote", "", "admin"),
    ("POST", "/v1/cluster/transfer-leader", "/v1/cluster/transfer-leader", r#"{"to":99}"#, "admin"),
    ("GET", "/v1/cluster/backup", "/v1/cluster/backup", "", "admin"),
    ("POST", "/v1/cluster/restore", "/v1/cluster/restore", "no backup", "admin"),
    ("GET", "/v1/cluster/restore", "/v1/cluster/restore", "", "admin"),
    ("POST", "/v1/cluster/snapshot", "/v1/cluster/snapshot", "", "admin"),
    ("PUT", "/v1/cluster/hold", "/v1/cluster/hold", "", "admin"),
    ("DELETE", "/v1/cluster/hold", "/v1/cluster/hold", "", "admin"),
    // Keep this call last, because it drains the node.
    ("POST", "/v1/node/drain", "/v1/node/drain", "", "admin"),
];

/// Sends a request and returns the status and the text received so far. Stops after the head, because a watch
/// never ends.
fn request_status(address: SocketAddr, method: &str, path: &str, token: &str, body: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let authorization =
        if token.is_empty() { String::new() } else { format!("authorization: Bearer {token}\r\n") };
    let length = body.len();
    let head = format!(
        "{method} {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\ncontent-length: {length}\r\n{authorization}\r\n"
    );
    stream.write_all(format!("{head}{body}").as_bytes()).unwrap();
    let mut response = Vec::new();
    let mut piece = [0; 4096];
    while !response.windows(4).any(|window| window == b"\r\n\r\n") {
        let length = stream.read(&mut piece).unwrap();
        assert!(length > 0, "{method} {path}: the connection ended");
        response.extend_from_slice(&piece[..length]);
    }
    let text = String::from_utf8_lossy(&response).into_owned();
    (text[9..12].parse().unwrap(), text)
}

#[test]
fn every_route_enforces_its_minimum_role() {
    let rows: BTreeSet<_> = calls::CALLS.iter().map(|call| (call.method, call.path)).collect();
    let tested: BTreeSet<_> = ADMIN_ROUTE_CASES.iter().map(|(method, path, ..)| (*method, *path)).collect();
    assert_eq!(rows, tested, "every route is in this table, with the least role that it takes");

    let node = SecuredNode::start();
    assert_eq!(node.json("admin", "PUT", "/v1/config", "services: { api: {} }").0, 200);
    let refused = call(node.admin(), "GET", "/metrics", &[], "").unwrap();
    assert_eq!(refused.header("www-authenticate"), Some("Bearer realm=\"gogate\""));
    let bearer = format!("Bearer {}", node.token("read"));
    let head = call(node.admin(), "PATCH", "/v1/services", &[("authorization", &bearer)], "").unwrap();
    assert_eq!((head.status, head.header("allow")), (405, Some("GET, HEAD, POST")));
    for (method, _, path, body, least) in ADMIN_ROUTE_CASES {
        let is_for_consumers =
            ["/v1/consumers", "/v1/usage", "/v1/plans"].iter().any(|own| path.starts_with(own));
        let (code, response) = request_status(node.admin(), method, path, node.token("consumers"), body);
        assert_eq!(
            code != 403,
            is_for_consumers || *least == "nobody",
            "{method} {path} as consumers: {response}"
        );
        let least = ROLES.iter().position(|role| role == least).unwrap();
        for (rank, role) in ROLES.iter().enumerate() {
            let (code, response) = request_status(node.admin(), method, path, node.token(role), body);
            let refused = matches!(code, 401 | 403 | 429);
            assert_eq!(!refused, rank >= least, "{method} {path} as {role}: {response}");
            if refused {
                assert_eq!(code, if *role == "nobody" { 401 } else { 403 }, "{response}");
                assert!(response.contains("application/problem+json"), "{response}");
            }
            assert!(!response.contains("there is no path"), "{method} {path} has no handler");
        }
    }
}

#[test]
fn x_gogate_token_works_with_basic_auth_and_across_origins() {
    let node = SecuredNode::start();
    let (front, basic) = (("origin", "https://front.example"), ("authorization", "Basic YW5uOmh1bnRlcjI="));
    let ask = |path, headers: &[(&str, &str)]| call(node.admin(), "GET", path, headers, "").unwrap();
    let (own, wrong) = (("x-gogate-token", node.token("read")), ("x-gogate-token", "wrong"));
    let caller = ask("/v1/caller", &[own, front, basic]);
    assert_eq!((caller.status, &caller.json()["name"]), (200, &json!("read")));
    assert_eq!(ask("/console/app.js", &[front, basic]).status, 200);
    let (none, bearer) = (("x-gogate-token", ""), format!("Bearer {}", node.token("read")));
    for (path, headers, status) in [
        ("/v1/caller", vec![wrong, front], 401),
        ("/v1/caller", vec![own, own], 401),
        ("/v1/caller", vec![none, front], 403),
        ("/v1/caller", vec![("authorization", bearer.as_str()), front], 403),
        // An invalid token sent along with Basic credentials gets 403, because a 401 would make the browser
        // discard its password for the reverse proxy in front of the admin API.
        ("/v1/caller", vec![wrong, basic], 403),
        ("/v1/caller", vec![none, basic], 403),
    ] {
        assert_eq!(ask(path, &headers).status, status, "{path} {headers:?}");
    }
}

#[test]
fn register_token_is_limited_to_its_own_services() {
    let node = SecuredNode::start();
    let instance = |id: &str, name: &str| format!(r#"{{"id":"{id}","name":"{name}","address":"h:1"}}"#);
    assert_eq!(node.json("write", "POST", "/v1/services", &instance("w", "web")).0, 201);
    assert_eq!(node.json("shop", "POST", "/v1/services", &instance("s", "shop-1")).0, 201);
    assert_eq!(node.json("shop", "PUT", "/v1/services/s/heartbeat", "").0, 200);
    for (method, path, body) in [
        ("POST", "/v1/services", instance("x", "web")),
        ("POST", "/v1/services", instance("x", "shop")),
        // Registering this ID would replace an instance of another service.
        ("POST", "/v1/services", instance("w", "shop-1")),
        ("DELETE", "/v1/services/w", String::new()),
        ("PUT", "/v1/services/w/heartbeat", String::new()),
        ("PUT", "/v1/services/w/disabled", String::new()),
        ("DELETE", "/v1/services/w/disabled", String::new()),
    ] {
        let (code, response) = node.json("shop", method, path, &body);
        assert_eq!(code, 403, "{method} {path}: {response}");
        assert!(
            response["detail"].as_str().unwrap().contains("limited to the services shop-*"),
            "{response}"
        );
    }
    assert_eq!(node.json("shop", "GET", "/v1/services/w", "").1["name"], "web");
    assert_eq!(node.json("shop", "DELETE", "/v1/services/s", "").0, 204);
    assert_eq!(node.json("shop", "DELETE", "/v1/services/s", "").0, 404);
}

#[test]
fn register_token_replaces_only_its_own_sets_with_allowed_addresses() {
    let node = SecuredNode::start();
    node.wait_for_format(7);
    let replace = |name: &str, address: SocketAddr| {
        let set = json!({ "instances": [{ "address": address }] }).to_string();
        node.json("shop", "PUT", &format!("/v1/services/{name}/instances"), &set)
    };
    let allowed = free_address();
    assert_eq!(replace("shop-1", allowed).0, 200);
    node.cluster.await_log(0, &["1 registered, 0 removed"], 1);
    for ((status, response), expected) in [
        (replace("web", allowed), "limited to the services"),
        (replace("shop-1", node.admin()), "an address of a gateway node"),
    ] {
        assert!(status == 403 && response["detail"].as_str().unwrap().contains(expected), "{response}");
    }
    assert_eq!(node.json("shop", "GET", "/v1/services", "").1[0]["address"], json!(allowed));
}

#[test]
fn register_token_cannot_route_to_the_gateways_own_ports() {
    let node = SecuredNode::start();
    node.wait_for_format(5);
    let apply = |settings: &str| {
        let services = format!("services: {{ shop-1: {{ {settings} }} }}");
        let document = format!("{services}\nroutes: [{{ name: all, service: shop-1 }}]");
        let (code, reply) = node.json("admin", "PUT", "/v1/config", &document);
        assert_eq!(code, 200, "{reply}");
    };
    apply("");
    let register = |who: &str, id: &str, address: &str| {
        let body = format!(r#"{{"id":"{id}","name":"shop-1","address":"{address}","ttl":"0s"}}"#);
        node.json(who, "POST", "/v1/services", &body)
    };
    let through = || get(node.cluster.web(0), "/livez").unwrap().status;
    let comes_to = |wanted: u16| {
        eventually(TIMEOUT, &format!("a request is answered with {wanted}"), || match through() {
            status if status == wanted => Ok(()),
            other => Err(other.to_string()),
        });
    };
    let port = node.admin().port();
    for address in [
        node.admin().to_string(),
        node.cluster.peer(0).to_owned(),
        format!("localhost:{port}"),
        format!("[::ffff:127.0.0.1]:{port}"),
    ] {
        let (code, reply) = register("shop", "a", &address);
        assert_eq!(code, 403, "{address}: {reply}");
        assert!(reply["detail"].as_str().unwrap().contains("allow_loopback"), "{reply}");
    }
    assert_eq!(through(), 503, "nothing was registered");
    // Other loopback services are allowed, because this local caller could reach them directly anyway.
    let service = TestService::start("near");
    assert_eq!(register("shop", "near", &service.address.to_string()).0, 201);
    comes_to(200);
    assert_eq!(node.json("shop", "DELETE", "/v1/services/near", "").0, 204);

    // The resolver interprets this host name as 127.0.0.1.
    assert_eq!(register("shop", "a", &format!("0x7f000001:{port}")).0, 201);
    comes_to(502);
    apply("allow_loopback: true");
    assert_eq!(through(), 200, "the service allows it");
    assert_eq!(register("shop", "b", &node.admin().to_string()).0, 201);
    apply("");
    assert_eq!(through(), 502, "and no longer");
    // Health checks also obey `allow_loopback`, including changes to it.
    let checks = "health_check: { type: tcp, interval: 20ms, unhealthy_after: 1, healthy_after: 1 }";
    apply(checks);
    comes_to(503);
    apply(&format!("{checks}, allow_loopback: true"));
    comes_to(200);
    apply("");
    for id in ["a", "b"] {
        assert_eq!(node.json("shop", "DELETE", &format!("/v1/services/{id}"), "").0, 204);
    }

    // A `write` token may register an instance at the admin API's own address, and a `register` token may
    // then renew that instance.
    let admin = node.admin().to_string();
    assert_eq!(register("write", "c", &admin).0, 201);
    assert_eq!(register("shop", "c", &admin).0, 200);
    comes_to(200);
    assert_eq!(register("shop", "c", node.cluster.peer(0)).0, 403);
}

#[test]
fn register_token_quotas_are_enforced() {
    let mut node = SecuredNode::start();
    node.wait_for_format(5);
    let other_file = node.cluster.dir.path().join("small.yaml");
    let small = ["--name", "small", "--role", "register", "--service", "*"];
    node.tokens.push(("small", new_token(&other_file.display().to_string(), &small)));
    let entry = std::fs::read_to_string(other_file).unwrap().replace("tokens:\n", "");
    let limited = entry.replace("name: small,", "name: small, max_instances: 3, max_bytes: 20KiB,");
    assert_ne!(limited, entry);
    let tokens = std::fs::read_to_string(node.tokens_file()).unwrap();
    std::fs::write(node.tokens_file(), format!("{tokens}{limited}")).unwrap();
    eventually(TIMEOUT, "the token is known", || match node.get_with_token(node.token("small")).status {
        200 => Ok(()),
        other => Err(other.to_string()),
    });

    let register = |id: &str, bytes: usize| {
        let tags = vec!["x".repeat(250); bytes / 250];
        let body = json!({"id": id, "name": "api", "address": "h:1", "ttl": "0s", "tags": tags});
        node.json("small", "POST", "/v1/services", &body.to_string())
    };
    let refused = |id: &str, bytes, key: &str| {
        let (code, reply) = register(id, bytes);
        assert_eq!(code, 403, "{reply}");
        assert!(reply["detail"].as_str().unwrap().contains(key), "{reply}");
    };
    for id in ["a", "b", "c"] {
        assert_eq!(register(id, 0).0, 201);
    }
    refused("d", 0, "`max_instances`");
    assert_eq!(register("a", 15_000).0, 200, "what is there is renewed");
    refused("b", 15_000, "`max_bytes`");
    assert_eq!(node.json("small", "DELETE", "/v1/services/a", "").0, 204);
    assert_eq!(register("d", 15_000).0, 201);
    let set = json!({ "instances": [{ "address": free_address() }] }).to_string();
    let (code, reply) = node.json("small", "PUT", "/v1/services/api/instances", &set);
    assert!(code == 403 && reply["detail"].as_str().unwrap().contains("`max_instances`"), "{reply}");
    // Quotas are counted per token.
    assert_eq!(node.json("register", "POST", "/v1/services", r#"{"name":"api","address":"h:1"}"#).0, 201);
}

#[test]
fn tokens_are_read_again_and_a_broken_file_keeps_the_old_ones() {
    let node = SecuredNode::start();
    let file = node.tokens_file();
    let next = new_token(&file.display().to_string(), &["--name", "next", "--role", "read"]);
    eventually(TIMEOUT, "the new token is known", || match node.get_with_token(&next).status {
        200 => Ok(()),
        other => Err(other.to_string()),
    });
    let good = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, "tokens: [{ name: a, token: in-the-clear }]\n").unwrap();
    node.await_log(&["ERROR", "admin.tokens_file", "a token is never written down"]);
    assert_eq!(node.get_with_token(&next).status, 200, "what was read before stays");
    // A token that is removed from the file is rejected.
    std::fs::write(&file, good.lines().filter(|line| !line.contains("next")).collect::<Vec<_>>().join("\n"))
        .unwrap();
    node.cluster.signal(0, Signal::HUP);
    eventually(TIMEOUT, "the removed token is refused", || match node.get_with_token(&next).status {
        401 => Ok(()),
        other => Err(other.to_string()),
    });
    assert_eq!(node.get_with_token(node.token("read")).status, 200);
    assert!(!node.log().contains("in-the-clear"));
}

#[test]
fn revoking_a_token_ends_only_its_own_watches() {
    let node = SecuredNode::start();
    let good = std::fs::read_to_string(node.tokens_file()).unwrap();
    let leaver = node.add_token("read");
    let watch = |token: &str| {
        let bearer = format!("authorization: Bearer {token}\r\n");
        let mut events = Events::open_with(node.admin(), "/v1/watch", &bearer);
        assert_eq!(events.expect().name, "snapshot");
        events
    };
    let (mut left, mut stays) = (watch(&leaver), watch(node.token("read")));
    std::fs::write(node.tokens_file(), good).unwrap();
    let end = left.expect();
    assert_eq!((end.name.as_str(), &end.data["status"]), ("end", &Value::from(401)), "{end:?}");
    assert_eq!(left.next().unwrap(), None);
    let instance = r#"{"id":"a","name":"api","address":"h:1"}"#;
    assert_eq!(node.json("write", "POST", "/v1/services", instance).0, 201);
    assert_eq!(stays.expect().name, "registered");
}

#[test]
fn a_call_that_was_begun_before_its_token_was_revoked_changes_nothing() {
    let node = SecuredNode::start();
    let good = std::fs::read_to_string(node.tokens_file()).unwrap();
    let leaver = node.add_token("write");
    let mut stream = TcpStream::connect(node.admin()).unwrap();
    let head = format!(
        "PUT /v1/config?timeout=60s HTTP/1.1\r\nhost: n1\r\nauthorization: Bearer {leaver}\r\nexpect: 100-continue\r\nconnection: close\r\ncontent-length: 12\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).unwrap();
    let mut go_on = [0; 25];
    stream.read_exact(&mut go_on).unwrap();
    assert!(go_on.starts_with(b"HTTP/1.1 100"), "it was let in");
    std::fs::write(node.tokens_file(), good).unwrap();
    eventually(TIMEOUT, "the token is revoked", || match node.get_with_token(&leaver).status {
        401 => Ok(()),
        other => Err(other.to_string()),
    });
    stream.write_all(b"services: {}").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 401"), "{response}");
    assert_eq!(node.json("read", "GET", "/v1/config", "").0, 404, "there is no document");
}

#[test]
fn token_guessing_is_throttled_without_blocking_valid_tokens() {
    let node = SecuredNode::start();
    for _ in 0..30 {
        assert_eq!(node.get_with_token("the-same-old-one").status, 401, "an old token is no new guess");
    }
    for guess in 0..9 {
        let refused = node.get_with_token(&format!("guess-{guess}"));
        assert_eq!(refused.status, 401);
        assert_eq!(
            refused.header("www-authenticate"),
            Some("Bearer realm=\"gogate\", error=\"invalid_token\"")
        );
    }
    let refused = node.get_with_token("one-more");
    assert_eq!(refused.status, 429, "{}", refused.text());
    let seconds: u64 = refused.header("retry-after").unwrap().parse().unwrap();
    assert!((1..=61).contains(&seconds));
    // Valid tokens still work, because other clients may share the address.
    assert_eq!(node.get_with_token(node.token("read")).status, 200);
    let instance = r#"{"id":"s","name":"shop-1","address":"h:1"}"#;
    assert_eq!(node.json("shop", "POST", "/v1/services", instance).0, 201);
    assert_eq!(node.json("shop", "PUT", "/v1/services/s/heartbeat", "").0, 200);
    assert_eq!(call(node.admin(), "GET", "/readyz", &[], "").unwrap().status, 200);
    node.await_log(&["audit: further refusals to this address are not logged"]);
}

#[test]
fn exceeding_change_rate_returns_429_with_retry_after() {
    let node =
        SecuredNode::start_with(|content| content.replacen("admin:   { ", "admin:   { change_rate: 1, ", 1));
    let put = |role: &str| {
        let bearer = format!("Bearer {}", node.token(role));
        call(node.admin(), "PUT", "/v1/config", &[("authorization", bearer.as_str())], "routes: []\n")
            .unwrap()
    };
    assert_eq!(put("write").status, 200);
    let refused = (0..100).map(|_| put("write")).find(|response| response.status != 200).unwrap();
    assert_eq!(refused.status, 429, "{}", refused.text());
    assert_eq!(refused.header("retry-after"), Some("1"));
    assert!(refused.text().contains("write from 127.0.0.1 exceeds `admin.change_rate` (1 per second)"));
    node.await_log(&["audit: refused", "by=write", "path=/v1/config", "outcome=429"]);
    assert_eq!(put("admin").status, 200, "the limit is per caller");
    for number in 0..20 {
        let body = format!(r#"{{"id":"i{number}","name":"api","address":"h:1"}}"#);
        assert_eq!(node.json("write", "POST", "/v1/services", &body).0, 201, "instances are not counted");
    }
}

#[test]
fn changes_and_refusals_are_audited_by_name() {
    // Audit lines are written even at log level `warn`.
    let node = SecuredNode::start_with(|content| format!("{content}log: {{ level: warn }}\n"));
    let bearer = format!("Bearer {}", node.token("write"));
    let headers = [("authorization", bearer.as_str()), ("x-request-id", "r-7")];
    let body = r#"{"id":"a","name":"api","address":"h:1"}"#;
    assert_eq!(call(node.admin(), "POST", "/v1/services", &headers, body).unwrap().status, 201);
    node.await_log(&[
        "audit: request",
        "by=write",
        "from=127.0.0.1",
        "POST",
        "outcome=201",
        "a of api",
        "r-7",
    ]);
    assert_eq!(node.json("write", "PUT", "/v1/config", "services: { api: {} }").0, 200);
    node.await_log(&["audit: request", "by=write", "PUT", "path=/v1/config", "outcome=200", "version=1"]);
    let (_, versions) = node.json("read", "GET", "/v1/config/versions", "");
    assert_eq!(versions[0]["by"], "write from 127.0.0.1 at n1");
    assert_eq!(node.json("read", "DELETE", "/v1/services/a", "").0, 403);
    node.await_log(&["audit: refused", "by=read", "DELETE", "path=/v1/services/a", "outcome=403"]);
    assert_eq!(node.json("nobody", "DELETE", "/v1/services/a", "").0, 401);
    node.await_log(&["audit: refused", "by=-", "DELETE", "outcome=401"]);
    assert_eq!(node.json("register", "PUT", "/v1/services/a/heartbeat", "").0, 200);
    assert_eq!(node.json("read", "GET", "/v1/config?secrets=true", "").0, 403);
    assert_eq!(node.json("admin", "GET", "/v1/config?secrets=true", "").0, 200);
    node.await_log(&["audit: request", "by=admin", "the document with its secrets"]);
    let log = node.log();
    assert!(!log.contains("heartbeat"), "a heartbeat is no change: {log}");
    for (name, token) in &node.tokens[1..] {
        assert!(!log.contains(token.as_str()), "the token of {name} is in the log");
    }
}

#[test]
fn request_is_audited_even_if_the_client_disconnects() {
    let guarded = SecuredNode::start();
    // A prospective member that accepts the connection and never responds.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let body = format!("{{\"address\":\"{}\"}}", silent.local_addr().unwrap());
    let mut client = TcpStream::connect(guarded.admin()).unwrap();
    write!(
        client,
        "POST /v1/cluster/members HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {}\r\nContent-Length: {}\r\n\r\n{body}",
        guarded.token("admin"),
        body.len()
    )
    .unwrap();
    let _asked = silent.accept().unwrap();
    drop(client);
    guarded.await_log(&["audit: request", "by=admin", "path=/v1/cluster/members", "outcome=499"]);
}

#[test]
fn non_regular_key_files_are_rejected_without_blocking() {
    let node = SecuredNode::start();
    assert_eq!(node.json("write", "PUT", "/v1/config", "services: {}").0, 200);
    let pipe = node.cluster.dir.path().join("pipe");
    let mode = rustix::fs::Mode::RUSR | rustix::fs::Mode::WUSR;
    rustix::fs::mknodat(rustix::fs::CWD, &pipe, rustix::fs::FileType::Fifo, mode, 0).unwrap();
    for file in [&*pipe.display().to_string(), "/proc/self/fd/1"] {
        let document = format!("policies: {{ p: {{ api_key: {{ keys_file: {file} }} }} }}");
        let (status, response) = node.json("write", "PUT", "/v1/config?dry_run", &document);
        assert_eq!(status, 422, "{response}");
        assert!(response.to_string().contains("it is not a regular file"), "{response}");
    }
    assert_eq!(node.json("read", "GET", "/v1/config", "").0, 200);
}

#[test]
fn oversized_instance_id_is_rejected_before_replication() {
    let node = SecuredNode::start();
    let applied = || node.json("read", "GET", "/v1/cluster", "").1["applied"].as_u64().unwrap();
    let before = applied();
    let bearer = format!("Bearer {}", node.token("shop"));
    for key in 0..100 {
        let headers = [("authorization", bearer.as_str()), ("idempotency-key", &key.to_string())];
        let path = format!("/v1/services/{}", "x".repeat(50_000));
        let refused = call(node.admin(), "DELETE", &path, &headers, "").unwrap();
        assert_eq!(refused.status, 400, "{}", refused.text());
    }
    assert!(applied() < before + 100, "each would be kept for an hour, with its key");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_over_grpc_need_the_same_tokens() {
    let node = SecuredNode::start();
    let mut client = RegistryClient::connect(format!("http://{}", node.admin())).await.unwrap();
    for (name, expected) in [
        ("nobody", Err(Code::Unauthenticated)),
        ("read", Err(Code::PermissionDenied)),
        ("shop", Err(Code::PermissionDenied)),
        ("register", Ok(())),
    ] {
        let (id, service, address) = ("a".to_owned(), "api".to_owned(), "h:1".to_owned());
        let mut request =
            Request::new(RegisterRequest { id, name: service, address, ..RegisterRequest::default() });
        if name != "nobody" {
            let bearer = format!("Bearer {}", node.token(name));
            request.metadata_mut().insert("authorization", bearer.parse().unwrap());
        }
        let response = client.register(request).await;
        assert_eq!(response.map(drop).map_err(|status| status.code()), expected, "{name}");
    }
    // Reflection requires the `read` role, while health checks need no token.
    assert_eq!(grpc::list_services_by_reflection(node.admin(), None).await, Err(Code::Unauthenticated));
    assert!(grpc::list_services_by_reflection(node.admin(), Some(node.token("read"))).await.is_ok());
    assert_eq!(grpc::health(node.admin(), "").await, Ok(ServingStatus::Serving));
    node.await_log(&["audit: refused", "by=read", "POST", "path=/v1/services", "outcome=403"]);
    node.await_log(&["audit: request", "by=register", "a of api"]);
}

#[test]
fn a_refusal_that_leaves_the_body_unread_announces_the_end_of_the_connection() {
    let cluster = TestCluster::start(1);
    let mut stream = TcpStream::connect(cluster.admin(0)).unwrap();
    let head = "POST /v1/services HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: 9000000\r\n\r\n";
    stream.write_all(format!("{head}{}", " ".repeat(100_000)).as_bytes()).unwrap();
    let lines = BufReader::new(stream).lines();
    let response: Vec<_> = lines.map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
    assert!(
        response[0].contains("413") && response.contains(&"connection: close".to_owned()),
        "{response:?}"
    );
}
