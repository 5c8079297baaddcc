//! The requests that a rule does not forward stay closed while that rule is not served, and no other requests are closed.

use gogate_kubernetes::resources::Kind;
use rand::{
    SeedableRng,
    rngs::StdRng,
    seq::{IndexedRandom, SliceRandom},
};
use serde_json::{Value, json};

use crate::{
    harness::{Cluster, seeds},
    listener_changes::{
        add_broken_set, add_route, cluster, listener, protected_rule, rule, set_listeners, targets,
    },
};

/// Returns a rule for each way in which people block a path.
fn blocks(r#type: &str, path: &str) -> [Value; 4] {
    let matches = &rule(r#type, path)["matches"];
    let redirect = json!({ "type": "RequestRedirect", "requestRedirect": { "hostname": "www.shop.test" } });
    [
        json!({ "matches": matches }),
        json!({ "matches": matches, "backendRefs": [{ "name": "old", "port": 80, "weight": 0 }] }),
        json!({ "matches": matches, "backendRefs": [{ "name": "blackhole", "port": 80 }] }),
        json!({ "matches": matches, "filters": [redirect] }),
    ]
}

/// Returns a cluster in which the route `shop/open` receives the requests of a ListenerSet that lacks its Secret.
fn cluster_with_outage() -> Cluster {
    let mut cluster = cluster();
    add_broken_set(&mut cluster);
    add_route(&mut cluster, "shop/open", "Gateway", &["*.shop.test"], &[rule("PathPrefix", "/")]);
    cluster
}

#[test]
fn every_kind_of_block_closes_exactly_its_requests_while_its_listener_set_does_not_work() {
    for (r#type, path, closed, open) in [
        ("PathPrefix", "/api/internal", "/api/internal/users", "/api/internals"),
        ("Exact", "/metrics", "/metrics", "/metrics/help"),
        ("RegularExpression", r".*/\.git(/.*)?", "/a/.git/config", "/a/git"),
        ("RegularExpression", "(?i)/admin|/debug.*", "/ADMIN", "/admin/help"),
    ] {
        for blocked in blocks(r#type, path) {
            let mut cluster = cluster_with_outage();
            let rules = [rule("PathPrefix", "/"), blocked.clone(), blocks("PathPrefix", "/old")[0].clone()];
            add_route(&mut cluster, "shop/app", "ListenerSet", &[], &rules);
            let urls = [closed, "/old", open, "/OLD", "/"].map(|path| format!("app.shop.test{path}"));
            assert_eq!(
                targets(&cluster, urls.each_ref().map(String::as_str)),
                ["500", "500", "shop/open", "shop/open", "shop/open"],
                "{blocked}"
            );
            assert_eq!(targets(&cluster, [&format!("www.shop.test{closed}")]), ["shop/open"], "{blocked}");
        }
    }
}

#[test]
fn a_route_that_only_redirects_or_lacks_its_service_does_not_close_a_served_host() {
    let [block, _, missing, redirect] = blocks("PathPrefix", "/");
    let (open, [.., start_page]) = (rule("PathPrefix", "/public"), blocks("Exact", "/"));
    for (rules, expected) in [
        (vec![missing.clone()], "shop/open"),
        (vec![redirect.clone()], "shop/open"),
        (vec![open.clone(), start_page], "shop/open"),
        (vec![block], "500"),
        (vec![open.clone(), missing], "500"),
        (vec![open, redirect], "500"),
    ] {
        let mut cluster = cluster_with_outage();
        add_route(&mut cluster, "shop/app", "ListenerSet", &[], &rules);
        assert_eq!(targets(&cluster, ["app.shop.test/"]), [expected], "{rules:?}");
    }
}

#[test]
fn a_block_with_a_condition_denies_only_the_requests_that_meet_it() {
    let mut cluster = cluster_with_outage();
    let blocked = json!({ "matches": [{ "method": "TRACE" }] });
    add_route(&mut cluster, "shop/app", "ListenerSet", &[], &[rule("PathPrefix", "/"), blocked]);
    let document = cluster.document();
    let routes = document["routes"].as_array().unwrap();
    let exclusions = routes.iter().filter_map(|own| own["match"]["not"].as_array()).flatten();
    let conditions = exclusions.map(|own| (&own["host"], &own["methods"]));
    assert_eq!(Vec::from_iter(conditions), [(&json!("app.shop.test"), &json!(["TRACE"]))]);
}

#[test]
fn a_block_guards_only_the_teams_that_use_its_listener_and_reports_that() {
    for blocked in blocks("PathPrefix", "/admin") {
        let mut cluster = cluster_with_outage();
        add_route(&mut cluster, "blog/guard", "ListenerSet", &[], &[blocked]);
        assert_eq!(targets(&cluster, ["app.shop.test/admin"]), ["shop/open"]);
        add_route(&mut cluster, "shop/app", "ListenerSet", &[], &[rule("PathPrefix", "/")]);
        assert_eq!(targets(&cluster, ["app.shop.test/admin", "app.shop.test/"]), ["500", "shop/open"]);
        let warnings = cluster.translate().feedback.warnings;
        assert!(
            warnings.iter().any(|own| own.object.name.name == "open" && own.message.contains("blog/guard"))
        );
    }
}

/// Attaches a route to the Gateway and to its ListenerSet.
fn add_route_to_both(cluster: &mut Cluster, name: &str, hostnames: &[&str], rules: &[Value]) {
    let parents =
        ["Gateway", "ListenerSet"].map(|kind| json!({ "kind": kind, "name": "edge", "namespace": "shop" }));
    let spec = json!({ "parentRefs": parents, "hostnames": hostnames, "rules": rules });
    cluster.add(Kind::HttpRoute, name, &json!({ "spec": spec }).to_string());
}

#[test]
fn an_outage_takes_only_the_requests_that_the_working_listener_does_not_forward() {
    let paths = ["/", "/api", "/api/health", "/api/health/details", "/docs", "/other"];
    let urls = paths.map(|path| format!("app.shop.test{path}"));
    for seed in seeds(300) {
        let (mut random, mut cluster) = (StdRng::seed_from_u64(seed), cluster());
        let mut rules = |is_block: bool| {
            Vec::from_iter((0..3).map(|_| {
                let r#type = *["PathPrefix", "PathPrefix", "Exact"].choose(&mut random).unwrap();
                let path = *paths[usize::from(r#type == "Exact")..5].choose(&mut random).unwrap();
                if is_block {
                    blocks(r#type, path).choose(&mut random).unwrap().clone()
                } else {
                    rule(r#type, path)
                }
            }))
        };
        let mut routes = [("shop/app", rules(false)), ("blog/guard", rules(true))];
        routes.shuffle(&mut random);
        for (name, rules) in &routes {
            let hostnames = *[&["app.shop.test"][..], &["*.shop.test"], &[]].choose(&mut random).unwrap();
            if *name == "shop/app" {
                add_route_to_both(&mut cluster, name, hostnames, rules);
            } else {
                add_route(&mut cluster, name, "ListenerSet", hostnames, rules);
            }
        }
        add_broken_set(&mut cluster);
        let forwarded = |cluster: &Cluster| {
            targets(cluster, urls.each_ref().map(String::as_str)).map(|target| target == "shop/app")
        };
        let during_outage = forwarded(&cluster);
        cluster.tls_secret("shop/typo");
        assert_eq!(during_outage, forwarded(&cluster), "seed {seed}: {routes:?}");
    }
}

#[test]
fn many_unserved_blocks_of_several_teams_leave_the_other_hosts_of_a_wildcard_open() {
    let mut cluster = cluster_with_outage();
    add_route(&mut cluster, "shop/app", "ListenerSet", &[], &[protected_rule("/")]);
    add_route_to_both(&mut cluster, "blog/web", &["app.shop.test"], &[rule("PathPrefix", "/blog")]);
    for team in ["blue", "green"] {
        let rules = Vec::from_iter((0..40).map(|number| {
            json!({ "matches": [{ "path": { "value": "/admin" }, "queryParams": [{ "name": team, "value": number.to_string() }] }] })
        }));
        add_route(&mut cluster, &format!("{team}/guard"), "ListenerSet", &[], &rules);
    }
    assert_eq!(targets(&cluster, ["www.shop.test/admin", "app.shop.test/blog"]), ["shop/open", "blog/web"]);
}

#[test]
fn a_block_with_an_invalid_expression_denies_the_paths_with_its_beginning() {
    for mut blocked in blocks("RegularExpression", "/admin/(?!login).*") {
        let second = json!({ "path": { "type": "RegularExpression", "value": r".*\.env" } });
        blocked["matches"].as_array_mut().unwrap().push(second);
        let mut cluster = cluster();
        add_route(
            &mut cluster,
            "shop/web",
            "Gateway",
            &["app.shop.test"],
            &[rule("PathPrefix", "/"), blocked],
        );
        assert_eq!(targets(&cluster, ["app.shop.test/admin/a", "app.shop.test/"]), ["500", "shop/web"]);
    }
}

#[test]
fn expressions_that_are_too_large_together_stay_closed() {
    let mut cluster = cluster_with_outage();
    let large = |index| blocks("RegularExpression", &format!("/files/{index}/[a-z]{{1,1000}}"))[0].clone();
    add_route(&mut cluster, "shop/app", "ListenerSet", &[], &Vec::from_iter((0..16).map(large)));
    assert_eq!(targets(&cluster, ["app.shop.test/files/15/a", "app.shop.test/"]), ["500", "shop/open"]);
}

#[test]
fn a_blocked_path_stays_closed_while_its_listener_set_does_not_work() {
    let with_policy = json!([{ "name": "old", "port": 80, "filters": protected_rule("/")["filters"] }]);
    for backends in [json!([]), with_policy] {
        let (mut cluster, mut blocked) = (cluster(), rule("PathPrefix", "/actuator"));
        blocked["backendRefs"] = backends;
        add_broken_set(&mut cluster);
        add_route(&mut cluster, "shop/open", "Gateway", &["*.shop.test"], &[rule("PathPrefix", "/")]);
        add_route(&mut cluster, "shop/app", "ListenerSet", &[], &[rule("PathPrefix", "/"), blocked.clone()]);
        assert_eq!(
            targets(&cluster, ["app.shop.test/actuator", "app.shop.test/"]),
            ["500", "shop/open"],
            "{blocked}"
        );
    }
}

#[test]
fn a_block_closes_a_served_host_only_if_it_blocks_the_whole_host() {
    let block = |r#match: Value| json!({ "matches": [r#match] });
    let regex = |regex: &str| block(json!({ "path": { "type": "RegularExpression", "value": regex } }));
    for (blocked, expected) in [
        (regex(r".*\.php"), "shop/open"),
        (regex(r"\.php$"), "shop/open"),
        (block(json!({ "headers": [{ "name": "x-debug", "value": "true " }] })), "shop/open"),
        (regex(r".*/\.(?!well-known).*"), "shop/open"),
        (block(json!({ "path": { "value": "/" } })), "500"),
    ] {
        let mut cluster = cluster();
        add_broken_set(&mut cluster);
        add_route(&mut cluster, "shop/open", "Gateway", &["*.shop.test"], &[rule("PathPrefix", "/")]);
        add_route(
            &mut cluster,
            "shop/app",
            "ListenerSet",
            &[],
            &[rule("PathPrefix", "/public"), blocked.clone()],
        );
        assert_eq!(targets(&cluster, ["app.shop.test/products"]), [expected], "{blocked}");
    }
}

#[test]
fn an_invalid_expression_without_backends_does_not_close_its_host() {
    let (mut cluster, mut blocked) = (cluster(), rule("RegularExpression", r".*/\.(?!well-known).*"));
    blocked["backendRefs"] = json!([]);
    add_route(&mut cluster, "shop/web", "Gateway", &["app.shop.test"], &[rule("PathPrefix", "/"), blocked]);
    assert_eq!(targets(&cluster, ["app.shop.test/products"]), ["shop/web"]);
}

#[test]
fn an_unserved_block_guards_the_service_of_another_team_to_which_its_route_forwards() {
    let (mut cluster, mut open, mut blocked) =
        (cluster(), rule("PathPrefix", "/"), rule("PathPrefix", "/admin"));
    (open["backendRefs"][0]["namespace"], blocked["backendRefs"]) = (json!("blog"), json!([]));
    cluster.grant("blog", "HTTPRoute", "Service");
    add_broken_set(&mut cluster);
    add_route(&mut cluster, "shop/app", "ListenerSet", &[], &[open, blocked]);
    add_route(&mut cluster, "blog/web", "Gateway", &["*.shop.test"], &[rule("PathPrefix", "/")]);
    assert_eq!(targets(&cluster, ["app.shop.test/admin", "app.shop.test/"]), ["500", "blog/web"]);
}

#[test]
fn every_kind_of_block_records_that_it_depends_on_the_permission_for_listener_sets() {
    let policies_with = |rule: Value| {
        let mut cluster = cluster_with_outage();
        cluster.tls_secret("shop/typo");
        add_route(&mut cluster, "shop/app", "ListenerSet", &[], &[rule]);
        cluster.document()["policies"].take()
    };
    let marker = policies_with(protected_rule("/admin"));
    assert_ne!(policies_with(rule("PathPrefix", "/admin")), marker);
    for blocked in blocks("PathPrefix", "/admin") {
        assert_eq!(policies_with(blocked.clone()), marker, "{blocked}");
    }
}

#[test]
fn a_pending_listener_set_takes_no_request_from_a_live_route_that_its_own_rules_forward() {
    let [.., redirect] = blocks("PathPrefix", "/");
    let mut cluster = cluster_with_outage();
    let rules =
        [rule("PathPrefix", "/app"), rule("PathPrefix", "/a-b]/v1.0"), rule("Exact", "/ap"), redirect];
    add_route(&mut cluster, "shop/app", "ListenerSet", &[], &rules);
    for (expected, paths) in [
        ("shop/open", ["/app", "/app/", "/app/x", "/ap", "/a-b]/v1.0/x"]),
        ("500", ["/", "/a", "/apps", "/ap/", "/a-b]/v1x0"]),
    ] {
        let urls = paths.map(|path| format!("app.shop.test{path}"));
        assert_eq!(targets(&cluster, urls.each_ref().map(String::as_str)), [expected; 5]);
    }
}

#[test]
fn only_the_expression_of_the_oldest_team_precedes_an_unserved_block() {
    for (first, expected) in [("blog/first", "500"), ("shop/first", "shop/app")] {
        let mut cluster = cluster();
        add_broken_set(&mut cluster);
        add_route(&mut cluster, first, "ListenerSet", &[], &[rule("PathPrefix", "/first")]);
        add_route_to_both(
            &mut cluster,
            "shop/app",
            &["app.shop.test"],
            &[rule("RegularExpression", "/api/.*")],
        );
        add_route(&mut cluster, "blog/guard", "ListenerSet", &[], &blocks("PathPrefix", "/api/admin")[..1]);
        let urls = ["app.shop.test/api/admin/a", "app.shop.test/api/a"];
        assert_eq!(targets(&cluster, urls), [expected, "shop/app"], "during the outage");
        cluster.tls_secret("shop/typo");
        assert_eq!(targets(&cluster, urls), [expected, "shop/app"], "on the working listener");
    }
}

#[test]
fn the_outage_of_a_wildcard_listener_closes_the_hosts_that_only_the_wider_listener_names() {
    let [block, ..] = blocks("PathPrefix", "/admin");
    for guard in [block, protected_rule("/admin")] {
        for (is_on_both, hostnames) in [(false, &[][..]), (true, &[]), (true, &["*.team.shop.test"])] {
            let (mut cluster, mut own) = (cluster(), listener("team", "*.team.shop.test"));
            own["tls"]["certificateRefs"][0]["name"] = json!("typo");
            let spec = json!({ "parentRef": { "name": "edge" }, "listeners": [own] });
            cluster.add(Kind::ListenerSet, "shop/edge", &json!({ "spec": spec }).to_string());
            set_listeners(
                &mut cluster,
                &[listener("all", "*.shop.test"), listener("own", "own.team.shop.test")],
            );
            let (rules, open) = ([guard.clone()], [rule("PathPrefix", "/")]);
            if is_on_both {
                add_route_to_both(&mut cluster, "shop/guard", hostnames, &rules);
            } else {
                add_route(&mut cluster, "shop/guard", "ListenerSet", hostnames, &rules);
            }
            add_route(
                &mut cluster,
                "shop/old",
                "Gateway",
                &["old.team.shop.test", "own.team.shop.test"],
                &open,
            );
            add_route_to_both(&mut cluster, "shop/member", &["member.team.shop.test"], &open);
            let urls = ["old.team.shop.test/admin", "old.team.shop.test/", "member.team.shop.test/admin"];
            assert_eq!(targets(&cluster, urls), ["500", "shop/old", "shop/member"], "{guard}, {is_on_both}");
            if !is_on_both {
                assert_eq!(targets(&cluster, ["own.team.shop.test/admin"]), ["shop/old"]);
            }
        }
    }
}

#[test]
fn a_rule_with_a_policy_or_another_service_makes_no_exception_to_an_unserved_block() {
    let [block, ..] = blocks("PathPrefix", "/admin");
    for path in ["/admin", "/admin/users"] {
        for (name, rival) in [
            ("blog/rival", protected_rule(path)),
            ("blog/rival", rule("PathPrefix", path)),
            ("shop/rival", protected_rule(path)),
        ] {
            let mut cluster = cluster_with_outage();
            add_route(&mut cluster, name, "ListenerSet", &[], std::slice::from_ref(&rival));
            add_route(&mut cluster, "shop/guard", "ListenerSet", &[], std::slice::from_ref(&block));
            assert_eq!(targets(&cluster, ["app.shop.test/admin/users"]), ["500"], "{name}: {rival}");
        }
    }
}

#[test]
fn long_or_many_paths_beside_a_default_block_leave_the_other_paths_open() {
    let long = format!("/.well-known/acme-challenge/{}", "a".repeat(200));
    let paths = (0..60).map(|number| format!("/{number}/users-service/v1")).chain([long, "/app".to_owned()]);
    let rules = Vec::from_iter(paths.map(|path| rule("PathPrefix", &path)));
    for is_on_both in [false, true] {
        let mut cluster = cluster_with_outage();
        add_route(&mut cluster, "blog/guard", "ListenerSet", &[], &blocks("PathPrefix", "/")[..1]);
        let urls = ["app.shop.test/app", "app.shop.test/other"];
        if is_on_both {
            add_route_to_both(&mut cluster, "shop/app", &["app.shop.test"], &rules);
            assert_eq!(targets(&cluster, urls), ["shop/app", "500"]);
            assert_eq!(targets(&cluster, ["app.shop.test/59/users-service/v1"]), ["shop/app"]);
        } else {
            add_route(&mut cluster, "shop/app", "ListenerSet", &[], &rules);
            assert_eq!(targets(&cluster, urls), ["shop/open", "500"]);
        }
    }
}

#[test]
fn an_exception_opens_a_blocked_path_only_to_a_service_that_would_certainly_receive_it() {
    let (same, [block, ..]) = (rule("PathPrefix", "/admin/help"), blocks("PathPrefix", "/admin"));
    let (mut rewritten, mut other, mut split) = (same.clone(), same.clone(), rule("PathPrefix", "/"));
    let path = json!({ "type": "ReplacePrefixMatch", "replacePrefixMatch": "/help" });
    rewritten["filters"] = json!([{ "type": "URLRewrite", "urlRewrite": { "path": path } }]);
    other["backendRefs"][0]["name"] = json!("new");
    let (mut deeper, mut other_port) = (other.clone(), same.clone());
    deeper["matches"][0]["path"]["value"] = json!("/admin/help/files");
    other_port["backendRefs"][0]["port"] = json!(9090);
    split["backendRefs"] = json!([{ "name": "old", "port": 80 }, { "name": "new", "port": 80 }]);
    for (wide, exceptions, expected) in [
        (rule("PathPrefix", "/"), vec![same.clone()], "shop/open"),
        (rule("PathPrefix", "/"), vec![rewritten], "500"),
        (rule("PathPrefix", "/"), vec![other, same.clone()], "500"),
        (rule("PathPrefix", "/"), vec![same.clone(), deeper], "500"),
        (rule("PathPrefix", "/"), vec![other_port], "500"),
        (split, vec![same], "500"),
    ] {
        let mut cluster = cluster_with_outage();
        let ports = "spec: { ports: [{ name: http, port: 80 }, { name: metrics, port: 9090 }] }";
        cluster.add(Kind::Service, "shop/old", ports);
        add_route(&mut cluster, "shop/open", "Gateway", &["*.shop.test"], &[wide]);
        add_route(
            &mut cluster,
            "shop/app",
            "ListenerSet",
            &[],
            &[&exceptions[..], std::slice::from_ref(&block)].concat(),
        );
        assert_eq!(targets(&cluster, ["app.shop.test/admin/help/files"]), [expected], "{exceptions:?}");
    }
}

#[test]
fn an_exception_opens_a_blocked_path_only_if_it_is_valid_and_no_route_rewrites_the_path() {
    let headers = |name| {
        let modifier = json!({ "set": [{ "name": name, "value": "5" }] });
        json!([{ "type": "RequestHeaderModifier", "requestHeaderModifier": modifier }])
    };
    let path = json!({ "type": "ReplaceFullPath", "replaceFullPath": "/admin/users" });
    let rewrite = json!([{ "type": "URLRewrite", "urlRewrite": { "path": path } }]);
    let backends_with = |filters: &Value| json!([{ "name": "old", "port": 80, "filters": filters }]);
    for (is_on_exception, key, value, expected) in [
        (true, "filters", headers("x-team"), "shop/open"),
        (false, "filters", headers("x-team"), "shop/open"),
        (true, "filters", headers("content-length"), "500"),
        (true, "filters", json!([{ "type": "Unknown" }]), "500"),
        (true, "timeouts", json!({ "request": "soon" }), "500"),
        (true, "sessionPersistence", json!({ "type": "Header" }), "500"),
        (true, "backendRefs", backends_with(&headers("x-team")), "shop/open"),
        (true, "backendRefs", backends_with(&rewrite), "500"),
        (false, "filters", rewrite, "500"),
    ] {
        let mut rules = [rule("PathPrefix", "/"), rule("PathPrefix", "/admin/help")];
        rules[usize::from(is_on_exception)][key] = value.clone();
        let ([wide, exception], [block, ..]) = (rules, blocks("PathPrefix", "/admin"));
        let mut cluster = cluster_with_outage();
        add_route(&mut cluster, "shop/open", "Gateway", &["*.shop.test"], &[wide]);
        add_route(&mut cluster, "shop/app", "ListenerSet", &[], &[exception, block]);
        let urls = ["app.shop.test/admin/help", "app.shop.test/"];
        assert_eq!(targets(&cluster, urls), [expected, "shop/open"], "{is_on_exception}, {key}: {value}");
    }
}

#[test]
fn an_exception_stays_closed_if_another_rule_may_send_its_requests_to_another_service() {
    let regex = |value| json!({ "path": { "type": "RegularExpression", "value": value } });
    let with_method = |path| json!({ "path": { "value": path }, "method": "GET" });
    for (hostnames, r#match, service, expected) in [
        (&["*.shop.test"], regex("/admin/help/users.*"), "new", "500"),
        (&["*.shop.test"], regex("/admin/help/users.*"), "old", "shop/open"),
        (&["*.shop.test"], regex("/static/.*"), "new", "shop/open"),
        (&["*.shop.test"], with_method("/admin/help"), "new", "500"),
        (&["*.shop.test"], with_method("/"), "new", "shop/open"),
        (&["app.shop.test"], json!({ "path": { "value": "/" } }), "new", "500"),
    ] {
        let (mut cluster, [block, ..]) = (cluster_with_outage(), blocks("PathPrefix", "/admin"));
        add_route(
            &mut cluster,
            "shop/app",
            "ListenerSet",
            &["*.shop.test"],
            &[rule("PathPrefix", "/admin/help"), block],
        );
        let other = json!({ "matches": [r#match], "backendRefs": [{ "name": service, "port": 80 }] });
        add_route(&mut cluster, "shop/other", "ListenerSet", hostnames, std::slice::from_ref(&other));
        let urls = ["app.shop.test/admin/help/users", "app.shop.test/"];
        assert_eq!(targets(&cluster, urls), [expected, "shop/open"], "{other}");
    }
}

#[test]
fn a_blocking_expression_spares_the_served_paths_that_precede_it() {
    for (guard, regex, expected) in [
        ("shop/guard", "/actuator/.*", ["shop/app", "500", "shop/app"]),
        ("blog/guard", "/actuator/.*", ["shop/app", "500", "shop/app"]),
        ("blog/guard", "/.*", ["shop/app"; 3]),
    ] {
        let mut cluster = cluster();
        add_broken_set(&mut cluster);
        let rules = [rule("PathPrefix", "/"), rule("Exact", "/actuator/health")];
        add_route_to_both(&mut cluster, "shop/app", &["app.shop.test"], &rules);
        add_route(&mut cluster, guard, "ListenerSet", &[], &blocks("RegularExpression", regex)[..1]);
        let urls = ["app.shop.test/actuator/health", "app.shop.test/actuator/env", "app.shop.test/"];
        assert_eq!(targets(&cluster, urls), expected, "{guard} during the outage");
        cluster.tls_secret("shop/typo");
        assert_eq!(targets(&cluster, urls), expected, "{guard} on the working listener");
    }
}
