//! The requests that a rule does not forward stay closed while that rule is not served, and no other requests are closed.

use serde_json::{Value, json};

use crate::{
    harness::Cluster,
    listener_changes::{add_broken_set, add_route, cluster, protected_rule, rule, targets},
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
fn a_redirect_or_a_missing_service_at_the_root_does_not_close_a_served_host() {
    for (r#type, path) in [("PathPrefix", "/"), ("Exact", "/"), ("RegularExpression", "/.*")] {
        for blocked in &blocks(r#type, path)[2..] {
            let mut cluster = cluster_with_outage();
            add_route(
                &mut cluster,
                "shop/app",
                "ListenerSet",
                &[],
                &[rule("PathPrefix", "/a"), blocked.clone()],
            );
            assert_eq!(targets(&cluster, ["app.shop.test/"]), ["shop/open"], "{blocked}");
        }
    }
}

#[test]
fn a_block_with_a_condition_denies_only_the_requests_that_meet_it() {
    let mut cluster = cluster_with_outage();
    let blocked = json!({ "matches": [{ "method": "TRACE" }] });
    add_route(&mut cluster, "shop/app", "ListenerSet", &[], &[rule("PathPrefix", "/"), blocked]);
    let document = cluster.document();
    let denials = document["routes"].as_array().unwrap().iter().filter(|own| own["respond"]["status"] == 500);
    let conditions = denials.map(|own| (&own["match"]["host"], &own["match"]["methods"]));
    assert_eq!(Vec::from_iter(conditions), [(&json!("app.shop.test"), &json!(["TRACE"]))]);
}

#[test]
fn only_a_route_that_does_nothing_but_block_guards_all_teams_of_its_host() {
    let [block, _, mistake, _] = blocks("PathPrefix", "/admin");
    for (blocked, expected) in [(block, "500"), (mistake, "shop/open")] {
        let mut cluster = cluster_with_outage();
        add_route(&mut cluster, "shop/app", "ListenerSet", &[], &[rule("PathPrefix", "/")]);
        add_route(&mut cluster, "blog/guard", "ListenerSet", &[], &[blocked]);
        assert_eq!(targets(&cluster, ["app.shop.test/admin", "app.shop.test/"]), [expected, "shop/open"]);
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
