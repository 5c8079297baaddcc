//! One team's listeners and wildcard routes can copy or rewrite the routes of another team. At a limit, those routes stay served.

use serde_json::{Value, json};

use crate::{
    capacity::{add, servers_with_two_teams},
    harness::is_named_after,
    memory_budget::{full_servers, has_event, part_contains},
    memory_of_gateways::apply_change,
    mock_servers::{MockServers, MockState},
};

/// The number of the shop's routes. Their copies for one listener exceed the overdraft of a namespace.
const ROUTES: usize = 8;
const PATHS_PER_ROUTE: usize = 60;

fn listener(hostname: &str, port: u16) -> Value {
    let (name, all) =
        (format!("{}-{port}", hostname.replace('*', "all")), json!({ "namespaces": { "from": "All" } }));
    json!({ "name": name, "protocol": "HTTP", "port": port, "hostname": hostname, "allowedRoutes": all })
}

fn set_listeners(state: &mut MockState, listeners: &[Value]) {
    state.objects.get_mut("gateways").unwrap()[0]["spec"]["listeners"] = json!(listeners);
}

fn add_route(state: &mut MockState, name: &str, hostnames: &[&str], paths: &[String], filters: &[Value]) {
    let matches = Vec::from_iter(paths.iter().map(|path| json!({ "path": { "value": path } })));
    let rule =
        json!({ "matches": matches, "filters": filters, "backendRefs": [{ "name": "web", "port": 80 }] });
    let parents = json!([{ "name": "edge", "namespace": "saas" }]);
    add(
        state,
        "httproutes",
        name,
        json!({ "spec": { "parentRefs": parents, "hostnames": hostnames, "rules": [rule] } }),
    );
}

fn paths(route: usize, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("/catalog/{route}/{number}")).collect()
}

/// Returns servers on which the shop has an open `/` and many other paths, and whose budget has `free_bytes` left.
fn servers_with_a_catalog(
    listeners: &[Value],
    hostnames: &[&str],
    filters: &[Value],
    free_bytes: usize,
) -> MockServers {
    let servers = full_servers(|state| {
        state.compiled_bytes_max = Some(2 << 20);
        set_listeners(state, listeners);
        add_route(state, "shop/home", hostnames, &["/".to_owned()], &[]);
        for route in 0..ROUTES {
            add_route(state, &format!("shop/r{route}"), hostnames, &paths(route, PATHS_PER_ROUTE), filters);
        }
    });
    // The reserve for small namespaces is a quarter of the limit.
    servers.update(|state| state.reported_bytes_max = Some((state.active_bytes() + free_bytes) * 4 / 3));
    servers
}

/// Returns the number of catalog paths that are forwarded for a host pattern.
fn forwarded_paths(state: &MockState, host: &str) -> usize {
    let routes = state.parts.last().unwrap()["routes"].as_array().unwrap().iter();
    let is_of_catalog = |route: &&Value| {
        route["match"]["path_prefix"].as_str().is_some_and(|path| path.starts_with("/catalog"))
    };
    routes
        .filter(is_of_catalog)
        .filter(|route| route["match"]["host"] == host && route["service"].is_string())
        .count()
}

fn protection() -> Value {
    json!({ "type": "RequestHeaderModifier", "requestHeaderModifier": { "remove": ["x-user"] } })
}

#[test]
fn a_narrower_listener_waits_if_the_copies_of_the_wildcard_routes_do_not_fit() {
    for filters in [&[][..], &[protection()]] {
        let servers = servers_with_a_catalog(&[listener("*.x.test", 80)], &["*.x.test"], filters, 20 << 10);
        apply_change(&servers, |state| {
            set_listeners(state, &[listener("*.x.test", 80), listener("app.x.test", 80)]);
        });
        servers.update(|state| {
            assert_eq!(forwarded_paths(state, "*.x.test"), ROUTES * PATHS_PER_ROUTE, "{filters:?}");
            assert!(!part_contains(state, "app.x.test"), "{filters:?}");
            state.reported_bytes_max = None;
        });
        apply_change(&servers, |_| ());
        servers.update(|state| assert_eq!(forwarded_paths(state, "app.x.test"), ROUTES * PATHS_PER_ROUTE));
    }
}

#[test]
fn a_further_listener_serves_only_the_other_teams_if_the_copies_of_protected_routes_do_not_fit() {
    for (further, is_new) in
        [("b.x.test", 80), ("b.x.test", 8080)].into_iter().flat_map(|own| [(own, true), (own, false)])
    {
        let (own, further) = (listener("a.x.test", 80), listener(further.0, further.1));
        let mut restricted = further.clone();
        restricted["allowedRoutes"]["namespaces"]["from"] = json!("Same");
        let before = if is_new { vec![own.clone()] } else { vec![own.clone(), restricted] };
        let servers = servers_with_a_catalog(&before, &[], &[protection()], 20 << 10);
        servers.update(|state| {
            set_listeners(state, &[own, further.clone()]);
            add_route(state, "saas/blog", &["b.x.test"], &["/".to_owned()], &[]);
        });
        let _controller = servers.start_controller();
        servers.wait_until(|state| has_event(state, "r7", "not served on all of its listeners yet"));
        servers.update(|state| {
            let counts = ["a.x.test", "b.x.test"].map(|host| forwarded_paths(state, host));
            assert_eq!(counts, [ROUTES * PATHS_PER_ROUTE, 0], "{further}, new: {is_new}");
            let routes = state.parts.last().unwrap()["routes"].as_array().unwrap();
            let of_host = Vec::from_iter(routes.iter().filter(|route| route["match"]["host"] == "b.x.test"));
            assert!(
                matches!(of_host[..], [only] if is_named_after(&only["name"], "saas/blog")),
                "{of_host:?}"
            );
        });
    }
}

#[test]
fn the_ranks_that_a_wildcard_route_causes_do_not_count_against_the_named_routes() {
    let servers = full_servers(|state| {
        state.compiled_bytes_max = Some(8 << 20);
        set_listeners(state, &[listener("*.x.test", 80), listener("app.x.test", 80)]);
        (0..40).for_each(|route| {
            add_route(state, &format!("saas/r{route}"), &["app.x.test"], &paths(route, 100), &[]);
        });
    });
    // Only the reserve for small namespaces is free.
    servers.update(|state| state.reported_bytes_max = Some(state.active_bytes() * 4 / 3));
    apply_change(&servers, |state| add_route(state, "shop/news", &["*.x.test"], &["/news".to_owned()], &[]));
    servers.update(|state| {
        assert!(part_contains(state, "k8s.shop.news.") && part_contains(state, "path_rank"));
        assert_eq!(forwarded_paths(state, "app.x.test"), 4000);
    });
}

#[test]
fn a_route_with_too_many_copies_loses_only_the_listeners_that_do_not_serve_it_yet() {
    let servers = servers_with_two_teams();
    let hosts = Vec::from_iter((0..50).map(|number| format!("h{number}.x.test")));
    let ports = [80, 81, 82, 83].map(|port| listener("*.x.test", port));
    servers.update(|state| {
        set_listeners(state, &ports[1..]);
        add_route(state, "shop/many", &Vec::from_iter(hosts.iter().map(String::as_str)), &paths(0, 76), &[]);
    });
    for (version, listeners) in [&ports[1..], &ports].into_iter().enumerate() {
        servers.update(|state| set_listeners(state, listeners));
        let _controller = servers.start_controller();
        servers.wait_until(|state| {
            state.parts.len() > version && part_contains(state, &format!("edge.{}.", listeners[0]["port"]))
        });
    }
    servers.update(|state| {
        assert_eq!(forwarded_paths(state, "h0.x.test"), 3 * 76);
        let routes = state.parts.last().unwrap()["routes"].as_array().unwrap();
        let is_on_new_port = |route: &&Value| route["listeners"].to_string().contains("edge.80.");
        assert!(routes.iter().filter(is_on_new_port).all(|route| route["service"].is_null()));
    });
}

#[test]
fn a_catch_all_without_host_names_does_not_keep_a_new_listener_from_other_teams() {
    let (own, further) = (listener("a.x.test", 80), listener("b.x.test", 80));
    let servers = servers_with_a_catalog(std::slice::from_ref(&own), &[], &[], 20 << 10);
    apply_change(&servers, |state| {
        set_listeners(state, &[own, further]);
        add_route(state, "saas/blog", &["b.x.test"], &["/blog".to_owned()], &[]);
    });
    servers.update(|state| {
        assert!(part_contains(state, "k8s.saas.blog."));
        assert_eq!(
            ["a.x.test", "b.x.test"].map(|host| forwarded_paths(state, host)),
            [ROUTES * PATHS_PER_ROUTE, 0]
        );
    });
}
