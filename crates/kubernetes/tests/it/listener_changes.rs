//! A listener that is added, or that stops working, neither opens a protected host nor hands a host to another team.

use std::collections::BTreeSet;

use gogate_kubernetes::{
    part::Rejections,
    resources::Kind,
    translate::{Translation, Translator},
};
use serde_json::{Value, json};

use crate::harness::{Cluster, only_entry, rank_for_path};

fn listener(name: &str, hostname: &str) -> Value {
    let tls = json!({ "certificateRefs": [{ "name": "tls" }] });
    let all = json!({ "namespaces": { "from": "All" } });
    json!({ "name": name, "protocol": "HTTPS", "port": 443, "hostname": hostname, "tls": tls, "allowedRoutes": all })
}

fn set_listeners(cluster: &mut Cluster, listeners: &[Value]) {
    let sets = json!({ "namespaces": { "from": "All" } });
    let spec = json!({ "gatewayClassName": "gogate", "listeners": listeners, "allowedListeners": sets });
    cluster.add(Kind::Gateway, "shop/edge", &json!({ "spec": spec }).to_string());
}

/// Returns a cluster whose Gateway has a listener for `*.shop.test`.
fn cluster() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.tls_secret("shop/tls");
    cluster.add(Kind::Service, "blog/old", "spec: { ports: [{ port: 80 }] }");
    set_listeners(&mut cluster, &[listener("all", "*.shop.test")]);
    cluster
}

fn rule(r#type: &str, path: &str) -> Value {
    json!({ "matches": [{ "path": { "type": r#type, "value": path } }], "backendRefs": [{ "name": "old", "port": 80 }] })
}

fn protected_rule(prefix: &str) -> Value {
    let mut rule = rule("PathPrefix", prefix);
    rule["filters"] = json!([{ "type": "ExtensionRef", "extensionRef": { "group": "gogate.dev", "kind": "Policy", "name": "login" } }]);
    rule
}

fn add_route(cluster: &mut Cluster, name: &str, parent_kind: &str, hostnames: &[&str], rules: &[Value]) {
    let parent = json!({ "kind": parent_kind, "name": "edge", "namespace": "shop" });
    let spec = json!({ "parentRefs": [parent], "hostnames": hostnames, "rules": rules });
    cluster.add(Kind::HttpRoute, name, &json!({ "spec": spec }).to_string());
}

/// Returns the fixed status for each URL, or else the namespace and name of the route that forwards it.
fn targets<const N: usize>(cluster: &Cluster, urls: [&str; N]) -> [String; N] {
    let document = cluster.document();
    urls.map(|url| {
        let (host, path) = url.split_at(url.find('/').unwrap());
        let rank = |route: &Value| {
            let pattern = route["match"]["host"].as_str().unwrap_or_default();
            let applies =
                pattern == host || pattern.strip_prefix('*').is_some_and(|suffix| host.ends_with(suffix));
            let mut conditions = route["match"].clone();
            if let Some(exclusions) = conditions.get_mut("not").and_then(Value::as_array_mut) {
                exclusions.retain(|own| own.get("host").is_none_or(|own| own == host));
            }
            Some((
                pattern == host,
                rank_for_path(&conditions, path).filter(|_| applies)?,
                conditions["not"].is_array(),
            ))
        };
        let routes =
            document["routes"].as_array().unwrap().iter().rev().filter(|route| rank(route).is_some());
        let route = routes.max_by_key(|route| rank(route)).unwrap();
        let name = route["name"].as_str().unwrap().split('.').skip(1).take(2);
        route["respond"].get("status").map_or_else(|| Vec::from_iter(name).join("/"), Value::to_string)
    })
}

#[test]
fn a_narrower_listener_does_not_change_which_route_receives_a_request() {
    let open = [
        ("PathPrefix", "/"),
        ("PathPrefix", "/admin/users"),
        ("Exact", "/admin"),
        ("RegularExpression", "/.*/export"),
    ];
    let urls = ["/", "/admin", "/admin/users", "/admin/export", "/administrator", "/a/export"];
    for hostnames in [&["*.shop.test"][..], &[]] {
        let mut cluster = cluster();
        add_route(
            &mut cluster,
            "shop/open",
            "Gateway",
            hostnames,
            &open.map(|(r#type, path)| rule(r#type, path)),
        );
        add_route(&mut cluster, "shop/admin", "Gateway", &["app.shop.test"], &[protected_rule("/admin")]);
        add_route(&mut cluster, "blog/web", "Gateway", &["blog.shop.test"], &[rule("PathPrefix", "/")]);
        for count in [1, 3] {
            let all = [
                listener("all", "*.shop.test"),
                listener("app", "app.shop.test"),
                listener("blog", "blog.shop.test"),
            ];
            set_listeners(&mut cluster, &all[..count]);
            let of_host = |host: &str| {
                targets(&cluster, urls.map(|path| format!("{host}{path}")).each_ref().map(String::as_str))
            };
            let expected =
                ["open", "admin", "admin", "admin", "open", "open"].map(|name| format!("shop/{name}"));
            assert_eq!(of_host("app.shop.test"), expected, "{hostnames:?}, {count} listeners");
            assert_eq!(of_host("blog.shop.test"), ["blog/web"; 6], "{hostnames:?}, {count} listeners");
        }
    }
}

#[test]
fn a_route_without_host_names_has_the_precedence_of_its_only_listener() {
    let mut cluster = cluster();
    set_listeners(&mut cluster, &[listener("app", "app.shop.test")]);
    add_route(&mut cluster, "shop/api", "Gateway", &[], &[rule("PathPrefix", "/api")]);
    add_route(&mut cluster, "shop/web", "Gateway", &["app.shop.test"], &[rule("PathPrefix", "/")]);
    assert_eq!(targets(&cluster, ["app.shop.test/", "app.shop.test/api"]), ["shop/web", "shop/api"]);
}

#[test]
fn a_narrower_listener_does_not_hand_the_host_of_a_tls_route_to_an_older_wildcard() {
    let mut cluster = Cluster::new();
    let listener = json!({ "name": "db", "protocol": "TLS", "port": 443, "hostname": "db.shop.test", "tls": { "mode": "Passthrough" } });
    set_listeners(&mut cluster, &[listener]);
    for (name, host) in [("old", "*.shop.test"), ("new", "db.shop.test")] {
        let rules = json!([{ "backendRefs": [{ "name": name, "port": 80 }] }]);
        let spec = json!({ "parentRefs": [{ "name": "edge" }], "hostnames": [host], "rules": rules });
        cluster.add(Kind::TlsRoute, &format!("shop/{name}"), &json!({ "spec": spec }).to_string());
    }
    let entry = only_entry(&cluster.document()["listeners"])["server_names"]["db.shop.test"].to_string();
    assert!(entry.contains("k8s.shop.new."), "{entry}");
}

#[test]
fn a_protected_host_stays_closed_while_its_listener_set_does_not_work() {
    let working = json!({ "spec": { "parentRef": { "name": "edge" }, "listeners": [listener("app", "app.shop.test")] } });
    let (mut without_secret, mut refused) = (working.clone(), working.clone());
    without_secret["spec"]["listeners"][0]["tls"]["certificateRefs"][0]["name"] = json!("typo");
    refused["metadata"] = json!({ "annotations": { "gogate.dev/policies": "login" } });
    let mut cluster = cluster();
    add_route(&mut cluster, "shop/open", "Gateway", &["*.shop.test"], &[rule("PathPrefix", "/")]);
    add_route(&mut cluster, "blog/web", "Gateway", &["*.shop.test"], &[rule("PathPrefix", "/admin/blog")]);
    add_route(&mut cluster, "shop/admin", "ListenerSet", &["app.shop.test"], &[protected_rule("/admin")]);
    let urls = ["app.shop.test/admin", "app.shop.test/admin/blog", "www.shop.test/admin"];
    let closed = ["500", "blog/web", "shop/open"];
    for (set, expected) in
        [(working, ["shop/admin", "shop/admin", "shop/open"]), (without_secret, closed), (refused, closed)]
    {
        cluster.add(Kind::ListenerSet, "shop/edge", &set.to_string());
        assert_eq!(targets(&cluster, urls), expected, "{set}");
    }
}

#[test]
fn further_listeners_do_not_make_a_route_too_large() {
    let mut cluster = cluster();
    let rules = Vec::from_iter((0..100).map(|number| rule("PathPrefix", &format!("/{number}"))));
    add_route(&mut cluster, "blog/web", "Gateway", &[], &rules);
    let listeners = (0..51).map(|number| listener(&format!("l{number}"), &format!("c{number}.test")));
    set_listeners(&mut cluster, &Vec::from_iter(listeners));
    assert_eq!(targets(&cluster, ["c0.test/99", "c50.test/99"]), ["blog/web"; 2]);
}

#[test]
fn the_policies_of_a_wildcard_route_apply_to_all_that_a_named_route_does_not_serve() {
    let mut cluster = cluster();
    set_listeners(&mut cluster, &[listener("all", "*.shop.test"), listener("blog", "blog.shop.test")]);
    add_route(&mut cluster, "shop/open", "Gateway", &["*.shop.test"], &[rule("PathPrefix", "/")]);
    let mut protected = protected_rule("/");
    protected["matches"][0]["path"] = json!({ "type": "RegularExpression", "value": "/[^/]+/admin" });
    add_route(&mut cluster, "shop/admin", "Gateway", &["*.shop.test"], &[protected]);
    let mut rules = Vec::from_iter((0..70).map(|number| rule("PathPrefix", &format!("/p{number}"))));
    rules.extend([rule("RegularExpression", r".*\.php"), rule("RegularExpression", "/(typo")]);
    add_route(&mut cluster, "blog/web", "Gateway", &["blog.shop.test"], &rules);
    let urls =
        ["blog.shop.test/a/admin", "blog.shop.test/p69/admin", "blog.shop.test/a.php", "blog.shop.test/"];
    assert_eq!(targets(&cluster, urls), ["shop/admin", "blog/web", "blog/web", "shop/open"]);
}

#[test]
fn a_wider_listener_without_its_secret_changes_no_precedence() {
    let (mut cluster, mut broken) = (cluster(), listener("all", "*.shop.test"));
    broken["tls"]["certificateRefs"][0]["name"] = json!("typo");
    set_listeners(&mut cluster, &[broken, listener("app", "app.shop.test")]);
    add_route(&mut cluster, "shop/open", "Gateway", &[], &[rule("PathPrefix", "/")]);
    add_route(&mut cluster, "shop/admin", "Gateway", &["app.shop.test"], &[protected_rule("/")]);
    assert_eq!(targets(&cluster, ["app.shop.test/"]), ["shop/admin"]);
    for name in ["shop/open", "shop/admin"] {
        assert_eq!(cluster.route_condition(name, "Accepted"), "True Accepted");
    }
}

#[test]
fn a_route_reports_a_narrower_listener_of_its_gateway_that_takes_its_host() {
    let mut cluster = cluster();
    set_listeners(&mut cluster, &[listener("all", "*.shop.test"), listener("app", "app.shop.test")]);
    let parent = json!({ "name": "edge", "sectionName": "all" });
    let spec =
        json!({ "parentRefs": [parent], "hostnames": ["app.shop.test"], "rules": [protected_rule("/")] });
    cluster.add(Kind::HttpRoute, "shop/admin", &json!({ "spec": spec }).to_string());
    assert_eq!(cluster.route_condition("shop/admin", "Programmed"), "False HostnameConflict");
}

#[test]
fn a_protected_host_without_its_listener_is_also_closed_for_another_team_that_forwards_to_its_services() {
    let mut cluster = cluster();
    cluster.grant("blog", "HTTPRoute", "Service");
    let mut forwarding = rule("PathPrefix", "/");
    forwarding["backendRefs"][0]["namespace"] = json!("blog");
    add_route(&mut cluster, "shop/open", "Gateway", &["*.shop.test"], &[forwarding]);
    let spec = json!({ "parentRef": { "name": "edge", "namespace": "shop" }, "listeners": [listener("app", "app.shop.test")] });
    cluster.add(Kind::ListenerSet, "blog/set", &json!({ "spec": spec }).to_string());
    let spec =
        json!({ "parentRefs": [{ "kind": "ListenerSet", "name": "set" }], "rules": [protected_rule("/")] });
    cluster.add(Kind::HttpRoute, "blog/admin", &json!({ "spec": spec }).to_string());
    assert_eq!(targets(&cluster, ["app.shop.test/", "www.shop.test/"]), ["500", "shop/open"]);
}

#[test]
fn many_listener_sets_without_their_secret_close_only_their_own_protected_paths() {
    let mut cluster = cluster();
    add_route(&mut cluster, "shop/open", "Gateway", &["*.shop.test"], &[rule("PathPrefix", "/")]);
    add_route(&mut cluster, "blog/web", "Gateway", &["*.shop.test"], &[rule("PathPrefix", "/blog")]);
    for number in 0..65 {
        let (name, mut own) = (format!("c{number}"), listener("own", &format!("c{number}.shop.test")));
        own["tls"]["certificateRefs"][0]["name"] = json!("missing");
        let spec = json!({ "parentRef": { "name": "edge" }, "listeners": [own] });
        cluster.add(Kind::ListenerSet, &format!("shop/{name}"), &json!({ "spec": spec }).to_string());
        let spec = json!({ "parentRefs": [{ "kind": "ListenerSet", "name": name }], "rules": [protected_rule("/admin")] });
        cluster.add(Kind::HttpRoute, &format!("shop/{name}"), &json!({ "spec": spec }).to_string());
    }
    let urls = ["c64.shop.test/admin", "c64.shop.test/blog", "www.shop.test/admin"];
    assert_eq!(targets(&cluster, urls), ["500", "blog/web", "shop/open"]);
}

#[test]
fn a_namespace_with_too_many_routes_for_all_listeners_loses_only_the_last_listeners() {
    let mut cluster = cluster();
    for route in 0..8 {
        let rules = Vec::from_iter((0..100).map(|number| rule("PathPrefix", &format!("/{route}/{number}"))));
        add_route(&mut cluster, &format!("blog/r{route}"), "Gateway", &[], &rules);
    }
    let listeners = (0..60).map(|number| listener(&format!("l{number}"), &format!("c{number}.test")));
    set_listeners(&mut cluster, &Vec::from_iter(listeners));
    // The limit of the part is not applied here, so that only the limit of the namespace has an effect.
    let Cluster { snapshot, settings, .. } = &cluster;
    let Translation { part, feedback } = Translator { snapshot, settings, shared_policies: &BTreeSet::new() }
        .translate(&Rejections::default());
    let count = |host: &str| {
        let matches = part.document.routes.iter().filter_map(|route| route.r#match.as_ref());
        matches.filter(|own| own.host.as_deref() == Some(host)).count()
    };
    assert_eq!(["c0.test", "c55.test", "c56.test"].map(count), [800, 800, 0]);
    assert_eq!(
        feedback.warnings.iter().filter(|own| own.message.contains("all of its listeners")).count(),
        8
    );
}
