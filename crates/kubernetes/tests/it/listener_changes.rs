//! A listener that is added, or that stops working, neither opens a protected host nor hands a host to another team.

use std::collections::BTreeSet;

use gogate_kubernetes::{
    part::Rejections,
    resources::Kind,
    status::Warning,
    translate::{Translation, Translator},
};
use rand::{
    SeedableRng,
    rngs::StdRng,
    seq::{IndexedRandom, SliceRandom},
};
use serde_json::{Value, json};

use crate::harness::{Cluster, only_entry, rank_for_path, seeds};

pub fn listener(name: &str, hostname: &str) -> Value {
    let tls = json!({ "certificateRefs": [{ "name": "tls" }] });
    let all = json!({ "namespaces": { "from": "All" } });
    json!({ "name": name, "protocol": "HTTPS", "port": 443, "hostname": hostname, "tls": tls, "allowedRoutes": all })
}

pub fn set_listeners(cluster: &mut Cluster, listeners: &[Value]) {
    let sets = json!({ "namespaces": { "from": "All" } });
    let spec = json!({ "gatewayClassName": "gogate", "listeners": listeners, "allowedListeners": sets });
    cluster.add(Kind::Gateway, "shop/edge", &json!({ "spec": spec }).to_string());
}

/// Returns a cluster whose Gateway has a listener for `*.shop.test`.
pub fn cluster() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.tls_secret("shop/tls");
    cluster.add(Kind::Service, "blog/old", "spec: { ports: [{ port: 80 }] }");
    set_listeners(&mut cluster, &[listener("all", "*.shop.test")]);
    cluster
}

pub fn rule(r#type: &str, path: &str) -> Value {
    json!({ "matches": [{ "path": { "type": r#type, "value": path } }], "backendRefs": [{ "name": "old", "port": 80 }] })
}

pub fn protected_rule(prefix: &str) -> Value {
    let mut rule = rule("PathPrefix", prefix);
    rule["filters"] = json!([{ "type": "ExtensionRef", "extensionRef": { "group": "gogate.dev", "kind": "Policy", "name": "login" } }]);
    rule
}

pub fn add_route(cluster: &mut Cluster, name: &str, parent_kind: &str, hostnames: &[&str], rules: &[Value]) {
    let parent = json!({ "kind": parent_kind, "name": "edge", "namespace": "shop" });
    let spec = json!({ "parentRefs": [parent], "hostnames": hostnames, "rules": rules });
    cluster.add(Kind::HttpRoute, name, &json!({ "spec": spec }).to_string());
}

/// Returns the fixed status for each URL, or else the namespace and name of the route that forwards it.
pub fn targets<const N: usize>(cluster: &Cluster, urls: [&str; N]) -> [String; N] {
    let document = cluster.document();
    urls.map(|url| {
        let (host, path) = url.split_at(url.find('/').unwrap());
        let rank = |route: &Value| {
            let pattern = route["match"]["host"].as_str().unwrap_or_default();
            let accepts = |pattern: &str| {
                pattern.is_empty()
                    || pattern == host
                    || pattern.strip_prefix('*').is_some_and(|suffix| host.ends_with(suffix))
            };
            let mut conditions = route["match"].clone();
            if let Some(exclusions) = conditions.get_mut("not").and_then(Value::as_array_mut) {
                exclusions.retain(|own| own["host"].as_str().is_none_or(accepts));
            }
            Some((
                (pattern == host, pattern.len()),
                rank_for_path(&conditions, path).filter(|_| accepts(pattern))?,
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
fn a_narrower_listener_does_not_change_which_named_route_receives_a_request() {
    let open = [
        ("PathPrefix", "/"),
        ("PathPrefix", "/admin/users"),
        ("Exact", "/admin"),
        ("RegularExpression", "/.*/export"),
    ];
    let urls = ["/", "/admin", "/admin/users", "/admin/export", "/administrator", "/a/export"];
    // Of a route without host names, only the catch-all stays behind the named routes.
    for (hostnames, open) in [(&["*.shop.test"][..], &open[..]), (&[], &open[..1])] {
        let mut cluster = cluster();
        let rules = Vec::from_iter(open.iter().map(|(r#type, path)| rule(r#type, path)));
        add_route(&mut cluster, "shop/open", "Gateway", hostnames, &rules);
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
fn a_route_without_host_names_competes_by_its_paths_whatever_the_other_listeners_are() {
    let names: [&[&str]; 3] = [&[], &["app.shop.test"], &["*.shop.test"]];
    let pairs = names.into_iter().flat_map(|own| [(own, names[0]), (names[0], own)]);
    for (open_names, admin_names) in pairs {
        let mut cluster = cluster();
        add_route(&mut cluster, "shop/open", "Gateway", open_names, &[rule("PathPrefix", "/")]);
        add_route(&mut cluster, "shop/admin", "Gateway", admin_names, &[protected_rule("/admin")]);
        add_route(&mut cluster, "blog/web", "Gateway", &[], &[rule("PathPrefix", "/blog")]);
        add_route(&mut cluster, "blog/news", "Gateway", &["app.shop.test"], &[rule("PathPrefix", "/news")]);
        for count in [1, 2] {
            set_listeners(
                &mut cluster,
                &[listener("app", "app.shop.test"), listener("all", "*.shop.test")][..count],
            );
            let urls = ["app.shop.test/", "app.shop.test/admin", "app.shop.test/blog", "app.shop.test/news"];
            assert_eq!(
                targets(&cluster, urls),
                ["shop/open", "shop/admin", "blog/web", "blog/news"],
                "{open_names:?}, {admin_names:?}, {count} listeners"
            );
        }
    }
}

#[test]
fn a_named_route_for_another_path_does_not_change_the_order_of_other_routes() {
    let mut cluster = cluster();
    set_listeners(&mut cluster, &[listener("app", "app.shop.test")]);
    add_route(&mut cluster, "shop/open", "Gateway", &[], &[rule("PathPrefix", "/api")]);
    let wildcard = [rule("PathPrefix", "/"), protected_rule("/api/admin")];
    add_route(&mut cluster, "shop/wildcard", "Gateway", &["*.shop.test"], &wildcard);
    let php = [rule("PathPrefix", "/blog"), rule("RegularExpression", r".*\.php")];
    add_route(&mut cluster, "blog/php", "Gateway", &[], &php);
    let urls = [
        "app.shop.test/api",
        "app.shop.test/api/admin",
        "app.shop.test/index.php",
        "app.shop.test/blog/a.php",
    ];
    let expected = ["shop/open", "shop/wildcard", "shop/wildcard", "blog/php"];
    assert_eq!(targets(&cluster, urls), expected);
    for (r#type, path) in [("PathPrefix", "/news"), ("Exact", "/api/status"), ("PathPrefix", "/ap")] {
        add_route(&mut cluster, "blog/news", "Gateway", &["app.shop.test"], &[rule(r#type, path)]);
        assert_eq!(targets(&cluster, urls), expected, "{path}");
    }
}

#[test]
fn a_third_route_that_does_not_match_a_request_never_changes_its_target() {
    let rules = [
        rule("PathPrefix", "/"),
        rule("PathPrefix", "/api"),
        protected_rule("/api"),
        rule("PathPrefix", "/api/admin"),
        rule("Exact", "/api/login"),
        rule("RegularExpression", "/api/.*"),
        rule("RegularExpression", "/api/admin/?.*"),
    ];
    let names: [&[&str]; 3] = [&[], &["app.shop.test"], &["*.shop.test"]];
    let urls = ["app.shop.test/", "app.shop.test/api", "app.shop.test/api/admin", "app.shop.test/api/login"];
    for seed in seeds(150) {
        let (mut cluster, mut random) = (cluster(), StdRng::seed_from_u64(seed));
        set_listeners(&mut cluster, &[listener("app", "app.shop.test")]);
        let mut kinds = names;
        kinds.shuffle(&mut random);
        let second = *["shop/second", "blog/second"].choose(&mut random).unwrap();
        for (name, hostnames) in ["shop/first", second].into_iter().zip(kinds) {
            let own = Vec::from_iter(rules.choose(&mut random).cloned());
            add_route(&mut cluster, name, "Gateway", hostnames, &own);
        }
        let before = targets(&cluster, urls);
        add_route(&mut cluster, "blog/third", "Gateway", kinds[2], &[rule("PathPrefix", "/news")]);
        assert_eq!(targets(&cluster, urls), before, "seed {seed}: {}", cluster.document()["routes"]);
    }
}

#[test]
fn a_wildcard_route_does_not_divert_protected_requests_to_an_open_named_route() {
    let many = Vec::from_iter((0..40).map(|number| rule("Exact", &format!("/{number}"))));
    let wildcards =
        [&[rule("RegularExpression", r".*\.php")][..], &[rule("PathPrefix", "/api/admin/a.php")], &many];
    let mut expression = protected_rule("/");
    expression["matches"][0]["path"] = json!({ "type": "RegularExpression", "value": "/[^/]+/admin/.*" });
    for (wildcard, protected) in
        wildcards.into_iter().flat_map(|own| [(own, protected_rule("/api/admin")), (own, expression.clone())])
    {
        let mut cluster = cluster();
        set_listeners(&mut cluster, &[listener("app", "app.shop.test")]);
        add_route(&mut cluster, "shop/wildcard", "Gateway", &["*.shop.test"], wildcard);
        add_route(&mut cluster, "shop/admin", "Gateway", &[], &[protected]);
        add_route(&mut cluster, "shop/open", "Gateway", &["app.shop.test"], &[rule("PathPrefix", "/api")]);
        assert_eq!(targets(&cluster, ["app.shop.test/api/admin/a.php"]), ["shop/admin"], "{}", wildcard[0]);
    }
}

#[test]
fn an_expression_without_host_names_precedes_the_wildcard_paths_of_its_namespace_on_a_shared_host() {
    let mut cluster = cluster();
    set_listeners(&mut cluster, &[listener("app", "app.shop.test")]);
    add_route(&mut cluster, "shop/web", "Gateway", &["*.shop.test"], &[rule("PathPrefix", "/")]);
    add_route(&mut cluster, "shop/status", "Gateway", &["app.shop.test"], &[rule("PathPrefix", "/status")]);
    add_route(&mut cluster, "blog/web", "Gateway", &["*.shop.test"], &[rule("PathPrefix", "/blog")]);
    let mut php = protected_rule("/");
    php["matches"][0]["path"] = json!({ "type": "RegularExpression", "value": r".*\.php" });
    add_route(&mut cluster, "blog/php", "Gateway", &[], &[php]);
    let routes = cluster.document()["routes"].as_array().cloned().unwrap();
    let open =
        routes.iter().filter(|route| route["match"]["path_prefix"] == "/blog" && route["policies"].is_null());
    assert_eq!(Vec::from_iter(open.map(|route| &route["match"]["not"][0]["path_regex"])), [r".*\.php"]);
    assert_eq!(targets(&cluster, ["app.shop.test/index.php"]), ["shop/web"]);
}

#[test]
fn the_protection_of_another_teams_service_stays_closed_while_its_listener_does_not_work() {
    for (is_granted, expected) in [(true, "500"), (false, "blog/web")] {
        let (mut cluster, mut protected) = (cluster(), protected_rule("/admin"));
        if is_granted {
            cluster.grant("blog", "HTTPRoute", "Service");
        }
        add_broken_set(&mut cluster);
        protected["backendRefs"][0]["namespace"] = json!("blog");
        add_route(&mut cluster, "shop/admin", "ListenerSet", &[], &[protected]);
        add_route(&mut cluster, "blog/web", "Gateway", &["app.shop.test"], &[rule("PathPrefix", "/")]);
        assert_eq!(targets(&cluster, ["app.shop.test/admin", "app.shop.test/"]), [expected, "blog/web"]);
    }
}

#[test]
fn a_named_catch_all_does_not_hand_a_protected_wildcard_path_to_an_open_route() {
    let mut cluster = cluster();
    set_listeners(&mut cluster, &[listener("app", "app.shop.test")]);
    add_route(&mut cluster, "shop/admin", "Gateway", &["*.shop.test"], &[protected_rule("/api/admin")]);
    add_route(&mut cluster, "shop/open", "Gateway", &[], &[rule("PathPrefix", "/api")]);
    add_route(&mut cluster, "blog/web", "Gateway", &["app.shop.test"], &[rule("PathPrefix", "/")]);
    assert_eq!(
        targets(&cluster, ["app.shop.test/api/admin", "app.shop.test/api"]),
        ["blog/web", "shop/open"]
    );
}

#[test]
fn only_a_route_that_a_broken_listener_set_would_have_hidden_is_closed_for_a_protected_wildcard() {
    let both = json!([{ "name": "edge" }, { "kind": "ListenerSet", "name": "edge" }]);
    for (hostnames, path) in [(&[][..], "/"), (&["*.shop.test"], "/admin")] {
        for (parents, expected) in [(json!([both[0]]), "500"), (both.clone(), "shop/open")] {
            let (mut cluster, mut own) = (cluster(), listener("app", "app.shop.test"));
            own["tls"]["certificateRefs"][0]["name"] = json!("typo");
            let spec = json!({ "parentRef": { "name": "edge" }, "listeners": [own] });
            cluster.add(Kind::ListenerSet, "shop/edge", &json!({ "spec": spec }).to_string());
            let spec = json!({ "parentRefs": both, "hostnames": hostnames, "rules": [protected_rule(path)] });
            cluster.add(Kind::HttpRoute, "shop/admin", &json!({ "spec": spec }).to_string());
            let spec = json!({ "parentRefs": parents, "hostnames": ["app.shop.test"], "rules": [rule("PathPrefix", "/")] });
            cluster.add(Kind::HttpRoute, "shop/open", &json!({ "spec": spec }).to_string());
            let urls = ["app.shop.test/admin", "www.shop.test/admin"];
            assert_eq!(targets(&cluster, urls), [expected, "shop/admin"], "{hostnames:?}, {parents}");
        }
    }
}

#[test]
fn a_newer_wildcard_route_does_not_take_the_catch_all_of_a_route_without_host_names() {
    let mut cluster = cluster();
    set_listeners(&mut cluster, &[listener("app", "app.shop.test")]);
    add_route(&mut cluster, "blog/web", "Gateway", &[], &[protected_rule("/")]);
    for (name, host) in [("shop/default", "*.shop.test"), ("shop/wider", "*.test")] {
        add_route(&mut cluster, name, "Gateway", &[host], &[rule("PathPrefix", "/")]);
        assert_eq!(targets(&cluster, ["app.shop.test/"]), ["blog/web"], "{host}");
    }
}

#[test]
fn a_protected_path_without_host_names_stays_closed_while_the_narrower_of_its_listeners_does_not_work() {
    let (mut cluster, mut own) = (cluster(), listener("app", "app.shop.test"));
    let parents = json!([{ "name": "edge" }, { "kind": "ListenerSet", "name": "edge" }]);
    for (name, hostnames, rule) in [
        ("shop/open", &["app.shop.test"][..], rule("PathPrefix", "/")),
        ("shop/admin", &[], protected_rule("/admin")),
    ] {
        let spec = json!({ "parentRefs": parents, "hostnames": hostnames, "rules": [rule] });
        cluster.add(Kind::HttpRoute, name, &json!({ "spec": spec }).to_string());
    }
    for (secret, expected) in [("tls", "shop/admin"), ("typo", "500")] {
        own["tls"]["certificateRefs"][0]["name"] = json!(secret);
        let spec = json!({ "parentRef": { "name": "edge" }, "listeners": [own] });
        cluster.add(Kind::ListenerSet, "shop/edge", &json!({ "spec": spec }).to_string());
        let urls = ["app.shop.test/admin", "app.shop.test/", "www.shop.test/admin"];
        assert_eq!(targets(&cluster, urls), [expected, "shop/open", "shop/admin"]);
    }
}

#[test]
fn a_section_name_does_not_raise_the_precedence_of_a_route() {
    let mut cluster = cluster();
    set_listeners(&mut cluster, &[listener("all", "*.shop.test"), listener("app", "app.shop.test")]);
    add_route(&mut cluster, "blog/web", "Gateway", &[], &[rule("PathPrefix", "/"), protected_rule("/admin")]);
    let spec = json!({ "parentRefs": [{ "name": "edge", "sectionName": "app" }], "rules": [rule("PathPrefix", "/")] });
    cluster.add(Kind::HttpRoute, "shop/open", &json!({ "spec": spec }).to_string());
    assert_eq!(targets(&cluster, ["app.shop.test/", "app.shop.test/admin"]), ["blog/web"; 2]);
}

#[test]
fn a_wildcard_route_stays_accepted_if_a_named_route_with_fewer_conditions_hides_it() {
    let mut cluster = cluster();
    set_listeners(&mut cluster, &[listener("all", "*.shop.test"), listener("app", "app.shop.test")]);
    let mut wide = rule("PathPrefix", "/api");
    wide["matches"][0]["method"] = json!("GET");
    let mut narrow = wide.clone();
    narrow["matches"][0]["headers"] = json!([{ "name": "canary", "value": "yes" }]);
    add_route(&mut cluster, "shop/canary", "Gateway", &["*.shop.test"], &[narrow]);
    add_route(&mut cluster, "blog/api", "Gateway", &["app.shop.test"], &[wide]);
    assert_eq!(cluster.route_condition("shop/canary", "Accepted"), "True Accepted");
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

/// Adds the ListenerSet `blog/set` with one listener, and `count` routes that each protect one path through that listener.
fn add_protected_set(cluster: &mut Cluster, listener: &Value, count: usize) {
    let spec = json!({ "parentRef": { "name": "edge", "namespace": "shop" }, "listeners": [listener] });
    cluster.add(Kind::ListenerSet, "blog/set", &json!({ "spec": spec }).to_string());
    for number in 0..count {
        let parents = json!([{ "kind": "ListenerSet", "name": "set" }]);
        let spec = json!({ "parentRefs": parents, "hostnames": [listener["hostname"]], "rules": [protected_rule(&format!("/{number}"))] });
        cluster.add(Kind::HttpRoute, &format!("blog/r{number}"), &json!({ "spec": spec }).to_string());
    }
}

#[test]
fn a_route_on_a_conflicted_listener_does_not_outrank_a_tls_route() {
    let mut cluster = cluster();
    let passthrough = json!({ "name": "db", "protocol": "TLS", "port": 443, "hostname": "db.shop.test", "tls": { "mode": "Passthrough" } });
    set_listeners(&mut cluster, &[passthrough]);
    let rules = json!([{ "backendRefs": [{ "name": "old", "port": 80 }] }]);
    let spec = json!({ "parentRefs": [{ "name": "edge" }], "hostnames": ["*.shop.test"], "rules": rules });
    cluster.add(Kind::TlsRoute, "shop/db", &json!({ "spec": spec }).to_string());
    add_protected_set(&mut cluster, &listener("db", "db.shop.test"), 1);
    let entry = only_entry(&cluster.document()["listeners"])["server_names"]["db.shop.test"].to_string();
    assert!(entry.contains("k8s.shop.old."), "{entry}");
}

#[test]
fn a_listener_set_that_could_not_serve_a_host_denies_no_requests_of_another_team() {
    for (is_merged, is_allowed) in [(false, true), (false, false), (true, true), (true, false)] {
        let mut cluster = cluster();
        cluster.settings.merge_namespaces = is_merged;
        // An allowed ListenerSet loses the conflict with the Gateway's own listener for the host.
        let own = listener("own", if is_allowed { "app.shop.test" } else { "*.shop.test" });
        let sets = json!({ "namespaces": { "from": if is_allowed { "All" } else { "Same" } } });
        let spec = json!({ "gatewayClassName": "gogate", "listeners": [own], "allowedListeners": sets });
        cluster.add(Kind::Gateway, "shop/edge", &json!({ "spec": spec }).to_string());
        add_protected_set(&mut cluster, &listener("app", "app.shop.test"), 65);
        assert_eq!(
            targets(&cluster, ["app.shop.test/0"]),
            ["404"],
            "merged: {is_merged}, allowed: {is_allowed}"
        );
        add_route(&mut cluster, "shop/open", "Gateway", &[], &[rule("PathPrefix", "/")]);
        assert_eq!(
            targets(&cluster, ["app.shop.test/0"]),
            ["shop/open"],
            "merged: {is_merged}, allowed: {is_allowed}"
        );
    }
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
    for admitted in ["All", "Same"] {
        let (mut cluster, mut wildcard) = (cluster(), listener("all", "*.shop.test"));
        wildcard["allowedRoutes"]["namespaces"]["from"] = json!(admitted);
        set_listeners(&mut cluster, &[wildcard]);
        cluster.grant("blog", "HTTPRoute", "Service");
        let mut forwarding = rule("PathPrefix", "/");
        forwarding["backendRefs"][0]["namespace"] = json!("blog");
        add_route(&mut cluster, "shop/open", "Gateway", &["*.shop.test"], &[forwarding]);
        add_protected_set(&mut cluster, &listener("app", "app.shop.test"), 1);
        assert_eq!(
            targets(&cluster, ["app.shop.test/0", "www.shop.test/0"]),
            ["500", "shop/open"],
            "{admitted}"
        );
    }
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
    cluster.grant("blog", "HTTPRoute", "Service");
    let mut forwarding = rule("PathPrefix", "/");
    forwarding["backendRefs"][0]["namespace"] = json!("blog");
    add_route(&mut cluster, "shop/open", "Gateway", &["c59.test"], &[forwarding]);
    add_route(&mut cluster, "blog/admin", "Gateway", &["c59.test"], &[protected_rule("/admin")]);
    // The limit of the part is not applied here, so that only the limit of the namespace has an effect.
    let Cluster { snapshot, settings, .. } = &cluster;
    let Translation { part, feedback } = Translator { snapshot, settings, shared_policies: &BTreeSet::new() }
        .translate(&Rejections::default());
    let count = |host: &str| {
        let matches = part.document.routes.iter().filter_map(|route| route.r#match.as_ref());
        matches.filter(|own| own.host.as_deref() == Some(host)).count()
    };
    assert_eq!(["c0.test", "c55.test", "c56.test"].map(count), [800, 800, 0]);
    let mut forwarded = part
        .document
        .routes
        .iter()
        .filter(|route| route.service.is_some())
        .filter_map(|route| route.r#match.as_ref());
    let open = forwarded.find(|own| own.host.as_deref() == Some("c59.test")).unwrap();
    assert_eq!(Vec::from_iter(open.not.iter().map(|own| own.path_regex.as_deref())), [Some("/(?:admin).*")]);
    assert_eq!(
        feedback.warnings.iter().filter(|own| own.message.contains("all of its listeners")).count(),
        9
    );
}

#[test]
fn the_route_of_a_refused_listener_set_reports_that_its_parent_is_not_accepted() {
    let mut cluster = cluster();
    let spec = json!({ "parentRef": { "name": "edge" }, "listeners": [listener("app", "app.shop.test")] });
    let metadata = json!({ "annotations": { "gogate.dev/policies": "login" } });
    cluster.add(Kind::ListenerSet, "shop/edge", &json!({ "metadata": metadata, "spec": spec }).to_string());
    add_route(&mut cluster, "shop/web", "ListenerSet", &[], &[rule("PathPrefix", "/")]);
    assert_eq!(cluster.route_condition("shop/web", "Accepted"), "False NoMatchingParent");
    let status = cluster.status(Kind::HttpRoute, "shop/web").to_string();
    assert!(status.contains("is not accepted"), "{status}");
}

#[test]
fn a_rule_that_cannot_exclude_all_denied_paths_is_closed_with_an_event() {
    for (count, expected, events) in [(64, "shop/open", 0), (65, "500", 1)] {
        let mut cluster = cluster();
        add_route(&mut cluster, "shop/open", "Gateway", &["app.shop.test"], &[rule("PathPrefix", "/")]);
        add_route(&mut cluster, "blog/web", "Gateway", &["app.shop.test"], &[rule("PathPrefix", "/blog")]);
        let invalid = (0..count).map(|number| {
            let mut rule = protected_rule("/");
            rule["matches"][0]["path"] =
                json!({ "type": "RegularExpression", "value": format!("/p{number}/(typo") });
            rule
        });
        add_route(&mut cluster, "shop/admin", "Gateway", &["app.shop.test"], &Vec::from_iter(invalid));
        let urls = ["app.shop.test/", "app.shop.test/p0/a", "app.shop.test/blog"];
        assert_eq!(targets(&cluster, urls), [expected, "500", "blog/web"], "{count} rules");
        let warnings = cluster.translate().feedback.warnings;
        let is_closed =
            |own: &&Warning| own.object.name.name == "open" && own.message.contains("more than 64 rules");
        assert_eq!(warnings.iter().filter(is_closed).count(), events, "{count} rules");
    }
}

/// Adds the ListenerSet `shop/edge` for `app.shop.test`, whose Secret does not exist.
pub fn add_broken_set(cluster: &mut Cluster) {
    let mut own = listener("app", "app.shop.test");
    own["tls"]["certificateRefs"][0]["name"] = json!("typo");
    let spec = json!({ "parentRef": { "name": "edge" }, "listeners": [own] });
    cluster.add(Kind::ListenerSet, "shop/edge", &json!({ "spec": spec }).to_string());
}

#[test]
fn an_unserved_protection_closes_only_the_routes_of_another_team_that_reach_the_same_pods() {
    for (selector, expected) in
        [("app: web", "500"), ("app: web, version: v1", "500"), ("app: login", "blog/web")]
    {
        let (mut cluster, mut protected) = (cluster(), protected_rule("/"));
        for (name, selector) in [("blog/old", "app: web"), ("blog/login", selector)] {
            cluster.add(
                Kind::Service,
                name,
                &format!("spec: {{ selector: {{ {selector} }}, ports: [{{ port: 80 }}] }}"),
            );
        }
        cluster.grant("blog", "HTTPRoute", "Service");
        add_broken_set(&mut cluster);
        protected["backendRefs"] = json!([{ "name": "login", "namespace": "blog", "port": 80 }]);
        add_route(&mut cluster, "shop/portal", "ListenerSet", &[], &[protected]);
        add_route(&mut cluster, "blog/web", "Gateway", &["app.shop.test"], &[rule("PathPrefix", "/")]);
        assert_eq!(targets(&cluster, ["app.shop.test/"]), [expected], "{selector}");
    }
}

#[test]
fn a_protected_rule_does_not_change_the_order_of_the_other_rules_of_its_route() {
    let mut cluster = cluster();
    set_listeners(&mut cluster, &[listener("app", "app.shop.test")]);
    add_route(&mut cluster, "shop/front", "Gateway", &["app.shop.test"], &[rule("PathPrefix", "/")]);
    add_route(&mut cluster, "shop/api", "Gateway", &[], &[rule("PathPrefix", "/api")]);
    let rules = [rule("PathPrefix", "/api/v1"), protected_rule("/debug")];
    for rules in [&rules[..1], &rules] {
        add_route(&mut cluster, "shop/all", "Gateway", &["*.shop.test"], rules);
        assert_eq!(targets(&cluster, ["app.shop.test/api/v1/orders"]), ["shop/api"]);
    }
}

#[test]
fn a_path_that_is_protected_for_all_hosts_reports_an_open_route_that_serves_it_instead() {
    let (all, mut block, mut expression) =
        (rule("PathPrefix", "/"), rule("PathPrefix", "/admin"), protected_rule("/"));
    block["backendRefs"] = json!([]);
    expression["matches"] = rule("RegularExpression", "(?i)/(admin|internal)(/.*)?")["matches"].take();
    let (mut other_service, mut exact, mut missing) = (all.clone(), protected_rule("/admin"), block.clone());
    let dot_files = json!({ "matches": rule("RegularExpression", r".*\.env")["matches"] });
    exact["matches"][0]["path"]["type"] = json!("Exact");
    missing["backendRefs"] = json!([{ "name": "blackhole", "port": 80 }]);
    other_service["backendRefs"][0] = json!({ "name": "old", "namespace": "blog", "port": 80 });
    for guard in [protected_rule("/admin"), block.clone(), missing, expression] {
        for hostnames in [&[][..], &["*.shop.test"]] {
            for (host, rules, events) in [
                ("app.shop.test", vec![all.clone(), protected_rule("/billing")], 1),
                ("app.shop.test", vec![rule("PathPrefix", "/admin/users")], 1),
                ("app.shop.test", vec![all.clone(), guard.clone()], 0),
                ("app.shop.test", vec![all.clone(), exact.clone()], 1),
                ("app.shop.test", vec![all.clone(), dot_files.clone()], 1),
                ("app.shop.test", vec![other_service.clone()], usize::from(guard == block)),
                ("app.shop.test", vec![rule("Exact", "/"), rule("PathPrefix", "/cart")], 0),
                ("*.shop.test", vec![all.clone()], 0),
            ] {
                let mut cluster = cluster();
                cluster.grant("blog", "HTTPRoute", "Service");
                add_route(&mut cluster, "shop/admin", "Gateway", hostnames, std::slice::from_ref(&guard));
                add_route(&mut cluster, "shop/open", "Gateway", &[host], &rules);
                let warnings = cluster.translate().feedback.warnings;
                let is_bypassed =
                    |own: &&Warning| own.object.name.name == "admin" && own.message.contains(host);
                assert_eq!(warnings.iter().filter(is_bypassed).count(), events, "{guard}, {host}: {rules:?}");
            }
        }
    }
}
