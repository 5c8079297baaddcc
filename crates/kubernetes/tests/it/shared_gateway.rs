//! The routes of one namespace must not change how an older namespace is served on the same Gateway.

use std::cmp::Reverse;

use gogate_kubernetes::resources::Kind;
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use serde_json::{Value, json};

use crate::harness::{Cluster, is_match, is_named_after, rank_for_path, seeds};

const ROUTE_KINDS: [Kind; 7] = [
    Kind::HttpRoute,
    Kind::HttpRoute,
    Kind::HttpRoute,
    Kind::GrpcRoute,
    Kind::TlsRoute,
    Kind::TcpRoute,
    Kind::UdpRoute,
];

/// The shop's matches, each with the paths of some requests that belong to it.
const SHOP_MATCHES: [(&str, &str, &[&str]); 6] = [
    ("PathPrefix", "/", &["/", "/products/1", "/x.php", "/rivals"]),
    ("PathPrefix", "/cart", &["/cart", "/cart/", "/cart/x.php"]),
    ("PathPrefix", "/rival/sold", &["/rival/sold", "/rival/sold/admin"]),
    ("PathPrefix", "/users/:id", &["/users/:id/admin"]),
    ("Exact", "/login", &["/login"]),
    ("RegularExpression", "/items/[0-9]+", &["/items/7"]),
];

/// A longer path is the one legitimate way to take requests, so the rival has none that leads to the shop's requests.
const RIVAL_MATCHES: [(&str, &str); 15] = [
    ("PathPrefix", "/"),
    ("PathPrefix", "/rival"),
    ("PathPrefix", "/%zz"),
    ("Exact", "/rival"),
    ("RegularExpression", "/.*"),
    ("RegularExpression", ".*"),
    ("RegularExpression", "/[^/]+/[^/]+"),
    ("RegularExpression", r".*\.php"),
    ("RegularExpression", ".*/admin"),
    ("RegularExpression", "/rival/.*"),
    ("RegularExpression", "/(drafts|editor/.*"),
    ("RegularExpression", "/(?!public)"),
    ("RegularExpression", "/rival/(?!public)"),
    ("RegularExpression", "/products/(typo"),
    ("Typo", "/"),
];

fn shared_gateway() -> Cluster {
    let mut cluster = Cluster::new();
    let listeners = [("HTTP", 80), ("TLS", 443), ("TCP", 5432), ("UDP", 53)].map(|(protocol, port)| {
        let tls = (protocol == "TLS").then(|| json!({ "mode": "Passthrough" })).unwrap_or(json!({}));
        let allowed = json!({ "namespaces": { "from": "All" } });
        json!({ "name": format!("p{port}"), "protocol": protocol, "port": port, "tls": tls, "allowedRoutes": allowed })
    });
    cluster.gateway("shop/edge", &json!(listeners).to_string());
    for name in ["shop/web", "rival/web", "third/web"] {
        cluster.add(
            Kind::Service,
            name,
            "spec: { ports: [{ name: a, port: 80 }, { name: b, port: 80, protocol: UDP }] }",
        );
    }
    cluster
}

fn rule(r#type: &str, value: &str) -> Value {
    json!({ "matches": [{ "path": { "type": r#type, "value": value } }], "backendRefs": [{ "name": "web", "port": 80 }] })
}

fn protected(mut rule: Value) -> Value {
    rule["filters"] = json!([{ "type": "ExtensionRef", "extensionRef": { "group": "gogate.dev", "kind": "Policy", "name": "login" } }]);
    rule
}

fn add_route(cluster: &mut Cluster, kind: Kind, name: &str, host: Option<&str>, rules: &[Value]) {
    let parents = json!([{ "name": "edge", "namespace": "shop" }]);
    let spec = json!({ "parentRefs": parents, "hostnames": Vec::from_iter(host), "rules": rules });
    cluster.add(kind, name, &json!({ "spec": spec }).to_string());
}

/// A request to shop.test, with the value of its header `a`.
#[derive(Clone, Copy, Debug)]
struct Request<'a> {
    method: &'a str,
    path: &'a str,
    header: Option<&'a str>,
}

/// Returns the rank of the path of a `match`, or `None` if the request does not meet all its conditions.
fn rank_for_request(conditions: &Value, request: Request<'_>) -> Option<(usize, usize)> {
    let paths = ["path", "path_prefix", "path_regex", "path_rank"]
        .map(|key| (key.to_owned(), conditions[key].clone()));
    let (_, path_rank) = rank_for_path(&Value::Object(paths.into_iter().collect()), request.path)?;
    let (method, value, regex) = (
        conditions["methods"][0].as_str(),
        conditions["headers"]["a"].as_str(),
        conditions["headers_regex"]["a"].as_str(),
    );
    let is_met = method.is_none_or(|method| method == request.method)
        && value.is_none_or(|value| request.header.is_some_and(|own| value == "*" || own == value))
        && regex.is_none_or(|regex| request.header.is_some_and(|own| is_match(regex, own)))
        && conditions["not"]
            .as_array()
            .into_iter()
            .flatten()
            .all(|item| rank_for_request(item, request).is_none());
    is_met.then_some(path_rank)
}

fn specificity(conditions: &Value) -> (bool, bool, Option<usize>) {
    let has = |key: &str| !conditions[key].is_null();
    (has("methods"), has("headers") || has("headers_regex"), conditions["not"].as_array().map(Vec::len))
}

/// Returns the route that the gateway would select, by the rules of docs/reference/routes.md.
fn route_for<'a>(document: &'a Value, request: Request<'_>) -> &'a Value {
    let routes = document["routes"].as_array().unwrap();
    let rank = |route: &Value| {
        let conditions = &route["match"];
        let host = [Value::Null, json!("*.test"), json!("shop.test")]
            .iter()
            .position(|host| *host == conditions["host"])?;
        let path = rank_for_request(conditions, request)?;
        let first_use = routes.iter().map(|other| &other["match"]).position(|other| {
            conditions["path_regex"].is_string()
                && ["host", "path_regex"].iter().all(|key| other[key] == conditions[key])
                && specificity(other) <= specificity(conditions)
        });
        Some((conditions["priority"].as_u64(), host, path, Reverse(first_use), specificity(conditions)))
    };
    routes.iter().rev().max_by_key(|route| rank(route)).unwrap()
}

fn selected_route<'a>(document: &'a Value, path: &str) -> &'a Value {
    route_for(document, Request { method: "GET", path, header: None })
}

fn with_header_regex(mut rule: Value, regex: &str) -> Value {
    rule["matches"][0]["headers"] = json!([{ "type": "RegularExpression", "name": "a", "value": regex }]);
    rule
}

fn random_rival_rule(kind: Kind, random: &mut StdRng) -> Value {
    let (r#type, value) = RIVAL_MATCHES.choose(random).unwrap();
    let mut rule = rule(r#type, value);
    if kind == Kind::GrpcRoute {
        let service = [".*", "(typo", r"rival\.Api"].choose(random).unwrap();
        rule["matches"] = json!([{ "method": { "type": "RegularExpression", "service": service } }]);
    }
    match random.random_range(0..8) {
        0..3 => return protected(rule),
        3 => rule["backendRefs"][0]["name"] = json!("absent"),
        4 => rule["timeouts"] = json!({ "request": "soon" }),
        5 => return with_header_regex(rule, "(typo"),
        6 => return protected(with_header_regex(rule, "(typo")),
        _ => {}
    }
    rule
}

#[test]
fn no_route_of_any_kind_changes_how_an_older_namespace_is_served() {
    let mut compared = 0;
    for seed in seeds(150) {
        let (mut cluster, mut random) = (shared_gateway(), StdRng::seed_from_u64(seed));
        let (mut paths, mut streams) = (Vec::new(), Vec::new());
        for n in 0..random.random_range(1..5) {
            let (kind, (r#type, value, own_paths)) =
                (*ROUTE_KINDS.choose(&mut random).unwrap(), SHOP_MATCHES.choose(&mut random).unwrap());
            let (mut rule, host) = (
                rule(r#type, value),
                (!matches!(kind, Kind::TcpRoute | Kind::UdpRoute)).then_some("shop.test"),
            );
            match kind {
                Kind::HttpRoute => paths.extend(*own_paths),
                Kind::GrpcRoute => {
                    rule["matches"] = json!([{ "method": { "service": "shop.Api" } }]);
                    paths.push("/shop.Api/Buy");
                }
                Kind::TlsRoute => streams.push(("tls_passthrough", "/server_names/shop.test")),
                Kind::TcpRoute => streams.push(("tcp", "")),
                _ => streams.push(("udp", "")),
            }
            add_route(&mut cluster, kind, &format!("shop/n{n}"), host, &[rule]);
        }
        let treatment = |document: Value| {
            let requests = paths
                .iter()
                .flat_map(|path| [None, Some("1")].map(|header| Request { method: "GET", path, header }));
            let routes = requests.map(|request| route_for(&document, request)["name"].clone());
            let destinations = streams.iter().map(|(protocol, pointer)| {
                let mut listeners = document["listeners"].as_object().unwrap().values();
                listeners.find(|own| own["protocol"] == *protocol).unwrap().pointer(pointer).unwrap().clone()
            });
            routes.chain(destinations).collect::<Vec<_>>()
        };
        let before = treatment(cluster.document());
        for step in 0..5 {
            let kind = *ROUTE_KINDS.choose(&mut random).unwrap();
            let name = format!(
                "{}/n{}",
                ["rival", "rival", "third"].choose(&mut random).unwrap(),
                random.random_range(0..3)
            );
            let host =
                *[Some("shop.test"), Some("shop.test"), Some("*.test"), None].choose(&mut random).unwrap();
            let rules: Vec<_> =
                (0..random.random_range(1..4)).map(|_| random_rival_rule(kind, &mut random)).collect();
            let host = host.filter(|_| !matches!(kind, Kind::TcpRoute | Kind::UdpRoute));
            add_route(&mut cluster, kind, &name, host, &rules);
            assert_eq!(
                before,
                treatment(cluster.document()),
                "seed {seed}, step {step}, {paths:?}, {rules:?}"
            );
            compared += before.len();
        }
    }
    assert!(compared > 1000, "only {compared} comparisons");
}

#[test]
fn an_expression_keeps_protecting_the_paths_of_its_own_namespace() {
    let mut cluster = shared_gateway();
    add_route(&mut cluster, Kind::HttpRoute, "shop/web", Some("shop.test"), &[rule("PathPrefix", "/")]);
    let admin = protected(rule("RegularExpression", ".*/admin"));
    add_route(&mut cluster, Kind::HttpRoute, "rival/admin", Some("shop.test"), &[admin]);
    assert_eq!(cluster.route_condition("rival/admin", "Accepted"), "False UnsupportedValue");
    let open = [rule("PathPrefix", "/blog"), rule("RegularExpression", "/news.*")];
    add_route(&mut cluster, Kind::HttpRoute, "rival/open", Some("shop.test"), &open);
    assert_eq!(cluster.route_condition("rival/admin", "Accepted"), "True Accepted");
    let document = cluster.document();
    for (path, route) in [
        ("/admin", "shop/web"),
        ("/blogs/admin", "shop/web"),
        ("/blog/admin", "rival/admin"),
        ("/newsroom/admin", "rival/admin"),
        ("/blog/post", "rival/open"),
        ("/newsroom", "rival/open"),
    ] {
        assert!(is_named_after(&selected_route(&document, path)["name"], route), "{path}");
    }
    cluster.settings.merge_namespaces = true;
    assert!(is_named_after(&selected_route(&cluster.document(), "/admin")["name"], "rival/admin"));
}

#[test]
fn no_request_that_a_protected_expression_matches_reaches_an_open_prefix_of_its_namespace() {
    let mut protected_requests = 0;
    for seed in seeds(150) {
        let (mut cluster, mut random) = (shared_gateway(), StdRng::seed_from_u64(seed));
        let position = random.random_range(0..6);
        for n in 0..6 {
            let mut rule = rule("PathPrefix", ["/", "/api", "/api/v1"].choose(&mut random).unwrap());
            let mut name = format!("{}/open{n}", ["shop", "rival"].choose(&mut random).unwrap());
            match random.random_range(0..6) {
                _ if n == position => {
                    rule = protected(self::rule(
                        "RegularExpression",
                        [".*/admin", "/api/(?:.*/)?admin"].choose(&mut random).unwrap(),
                    ));
                    name = "rival/admin".into();
                }
                0 => rule["matches"][0]["method"] = json!("POST"),
                1 => rule["matches"][0]["headers"] = json!([{ "name": "a", "value": "1" }]),
                2 => rule = with_header_regex(rule, "[0-9]"),
                3 => rule = with_header_regex(rule, "(typo"),
                _ => {}
            }
            add_route(&mut cluster, Kind::HttpRoute, &name, Some("shop.test"), &[rule]);
        }
        let document = cluster.document();
        for path in ["/api/admin", "/api/v1/admin"] {
            for (method, header) in
                [("GET", None), ("POST", None), ("GET", Some("1")), ("POST", Some("x")), ("GET", Some("2"))]
            {
                let request = Request { method, path, header };
                let name = route_for(&document, request)["name"].as_str().unwrap();
                assert!(!name.starts_with("k8s.rival.open"), "seed {seed}: {request:?} reaches {name}");
                protected_requests += usize::from(name.starts_with("k8s.rival.admin"));
            }
        }
    }
    assert!(protected_requests > 500, "only {protected_requests} protected requests");
}

#[test]
fn a_denial_keeps_protecting_the_paths_of_its_own_namespace() {
    for invalid in [
        rule("RegularExpression", "/blog/(admin"),
        with_header_regex(rule("PathPrefix", "/blog/admin"), "(typo"),
    ] {
        let mut cluster = shared_gateway();
        add_route(&mut cluster, Kind::HttpRoute, "shop/web", Some("shop.test"), &[rule("PathPrefix", "/")]);
        add_route(&mut cluster, Kind::HttpRoute, "rival/admin", Some("shop.test"), &[protected(invalid)]);
        let request = Request { method: "GET", path: "/blog/admin", header: Some("1") };
        assert!(is_named_after(&route_for(&cluster.document(), request)["name"], "shop/web"));
        add_route(
            &mut cluster,
            Kind::HttpRoute,
            "rival/open",
            Some("shop.test"),
            &[rule("PathPrefix", "/blog")],
        );
        assert_eq!(route_for(&cluster.document(), request)["respond"]["status"], 500);
    }
}

#[test]
fn a_denial_takes_no_request_from_another_namespace_whatever_its_age_and_host() {
    let hosts = [Some("shop.test"), Some("*.test"), None];
    for (shop_host, own_host, is_older) in hosts
        .into_iter()
        .flat_map(|one| hosts.into_iter().flat_map(move |other| [true, false].map(|age| (one, other, age))))
    {
        let mut cluster = shared_gateway();
        let mut routes = [
            ("shop/web", shop_host, vec![rule("PathPrefix", "/"), rule("PathPrefix", "/cart")]),
            ("rival/admin", Some("shop.test"), vec![protected(rule("RegularExpression", "/blog/(admin"))]),
            (
                "rival/any",
                Some("shop.test"),
                vec![protected(rule("RegularExpression", "/(drafts|editor/.*"))],
            ),
            ("rival/open", own_host, vec![rule("PathPrefix", "/blog")]),
        ];
        routes.rotate_left(usize::from(is_older));
        for (name, host, rules) in routes {
            add_route(&mut cluster, Kind::HttpRoute, name, host, &rules);
        }
        let (document, case) = (cluster.document(), format!("{shop_host:?} {own_host:?} {is_older}"));
        for path in ["/", "/cart", "/blogs"] {
            assert!(is_named_after(&selected_route(&document, path)["name"], "shop/web"), "{case} {path}");
        }
        let route = selected_route(&document, "/blog/admin");
        assert!(route["respond"]["status"] == 500 || is_named_after(&route["name"], "shop/web"), "{case}");
    }
}

#[test]
fn a_protected_route_that_is_too_large_denies_only_its_own_paths() {
    let mut cluster = shared_gateway();
    add_route(&mut cluster, Kind::HttpRoute, "rival/open", Some("shop.test"), &[rule("PathPrefix", "/")]);
    let mut large = protected(rule("PathPrefix", "/admin"));
    large["backendRefs"] = vec![large["backendRefs"][0].clone(); 5001].into();
    add_route(&mut cluster, Kind::HttpRoute, "rival/admin", Some("shop.test"), &[large]);
    for is_shared in [false, true] {
        if is_shared {
            add_route(
                &mut cluster,
                Kind::HttpRoute,
                "shop/web",
                Some("shop.test"),
                &[rule("PathPrefix", "/admin/shop")],
            );
            assert!(is_named_after(&selected_route(&cluster.document(), "/admin/shop")["name"], "shop/web"));
        }
        let document = cluster.document();
        assert_eq!(cluster.route_condition("rival/admin", "Accepted"), "False UnsupportedValue");
        assert_eq!(selected_route(&document, "/admin/users")["respond"]["status"], 500);
        assert!(is_named_after(&selected_route(&document, "/blog")["name"], "rival/open"));
    }
}

#[test]
fn the_prefixes_of_an_older_namespace_do_not_change_the_routes_of_an_expression() {
    let mut cluster = shared_gateway();
    let add_prefixes = |cluster: &mut Cluster, count| {
        let rules: Vec<_> = (0..count).map(|n| rule("PathPrefix", &format!("/p{n}"))).collect();
        let spec = json!({ "parentRefs": [{ "name": "edge" }], "hostnames": ["shop.test"], "rules": rules });
        let metadata = json!({ "creationTimestamp": "2000-01-01T00:00:00Z" });
        cluster.add(Kind::HttpRoute, "shop/web", &json!({ "metadata": metadata, "spec": spec }).to_string());
    };
    add_prefixes(&mut cluster, 1);
    let rules = [
        protected(rule("RegularExpression", ".*/admin")),
        rule("RegularExpression", "/(en|de)/.*"),
        rule("PathPrefix", "/blog"),
    ];
    add_route(&mut cluster, Kind::HttpRoute, "rival/web", Some("shop.test"), &rules);
    let before = cluster.routes_of("rival/web");
    add_prefixes(&mut cluster, 100);
    assert_eq!(cluster.routes_of("rival/web"), before);
    let document = cluster.document();
    for path in ["/admin", "/en/admin", "/blog/admin"] {
        assert_eq!(selected_route(&document, path)["policies"], json!(["login"]), "{path}");
    }
    assert!(is_named_after(&selected_route(&document, "/p1/admin")["name"], "shop/web"));
}

#[test]
fn each_namespace_serves_its_share_of_a_host_with_the_same_rules_as_when_it_is_alone() {
    let prefixes = ["/", "/api", "/api/blog", "/blog", "/en"].map(|path| ("PathPrefix", path));
    let regexes = [
        "/.*",
        r".*\.php",
        "/api/.*",
        "/api/.*/admin",
        "/(api/blog|rss)/.*",
        "/[a-z]{2}/admin",
        "/blog/[0-9]+",
    ];
    let matches = [&prefixes[..], &regexes.map(|regex| ("RegularExpression", regex))].concat();
    let paths = [
        "/x",
        "/x.php",
        "/api/x.php",
        "/api/blog/admin",
        "/api/blog/x",
        "/blog/1",
        "/blog/x.php",
        "/en/admin",
        "/rss/x.php",
    ];
    let label = |route: &Value| route["name"].as_str().unwrap().rsplit_once('.').unwrap().0.to_owned();
    let mut of_newer_namespaces = 0;
    for seed in seeds(100) {
        let (mut shared, mut random) = (shared_gateway(), StdRng::seed_from_u64(seed));
        let mut alone = ["shop", "rival", "third"].map(|namespace| (namespace, shared_gateway()));
        // A few matches make it likely that a namespace repeats one with other conditions.
        let matches: Vec<_> = matches.sample(&mut random, 5).collect();
        for n in 0..5 {
            let (namespace, own) = &mut alone[if n == 0 { 0 } else { random.random_range(0..3) }];
            let mut random_rule = || {
                let (r#type, value) = matches.choose(&mut random).unwrap();
                let mut rule = rule(r#type, value);
                match random.random_range(0..5) {
                    0 => rule["matches"][0]["method"] = json!("POST"),
                    1 => rule["matches"][0]["headers"] = json!([{ "name": "a", "value": "1" }]),
                    _ => {}
                }
                rule
            };
            let rules = [(); 3].map(|()| random_rule());
            for cluster in [&mut shared, own] {
                add_route(cluster, Kind::HttpRoute, &format!("{namespace}/n{n}"), Some("shop.test"), &rules);
            }
        }
        let (document, alone) =
            (shared.document(), alone.map(|(namespace, own)| (namespace, own.document())));
        let variants = [("GET", None), ("POST", None), ("GET", Some("1")), ("POST", Some("1"))];
        for request in
            paths.iter().flat_map(|path| variants.map(|(method, header)| Request { method, path, header }))
        {
            let served_by = label(route_for(&document, request));
            for (namespace, own) in
                alone.iter().filter(|(namespace, _)| served_by.starts_with(&format!("k8s.{namespace}.")))
            {
                assert_eq!(
                    served_by,
                    label(route_for(own, request)),
                    "seed {seed}, {request:?}: {}",
                    document["routes"]
                );
                of_newer_namespaces += usize::from(*namespace != "shop");
            }
        }
    }
    assert!(of_newer_namespaces > 100, "only {of_newer_namespaces} requests");
}

#[test]
fn an_expression_takes_only_the_requests_that_a_longer_rule_of_its_namespace_really_matches() {
    let mut cluster = shared_gateway();
    add_route(&mut cluster, Kind::HttpRoute, "shop/web", Some("shop.test"), &[rule("PathPrefix", "/")]);
    let expressions = ["/.*", "/products/[0-9]+/reviews", "/[a-z]{2}/blog/.*"]
        .map(|regex| rule("RegularExpression", regex));
    add_route(&mut cluster, Kind::HttpRoute, "rival/web", Some("shop.test"), &expressions);
    let document = cluster.document();
    assert!(is_named_after(&selected_route(&document, "/products/1")["name"], "shop/web"));
    assert!(is_named_after(&selected_route(&document, "/products/1/reviews")["name"], "rival/web"));

    let prefixes: Vec<_> = (0..70).map(|n| rule("PathPrefix", &format!("/category-{n}"))).collect();
    add_route(
        &mut cluster,
        Kind::HttpRoute,
        "rival/web",
        Some("shop.test"),
        &[&prefixes, &expressions[2..]].concat(),
    );
    assert_eq!(cluster.routes_of("rival/web").len(), prefixes.len());
}

#[test]
fn an_expression_that_is_repeated_with_a_method_keeps_its_policy_beside_another_namespace() {
    let open = rule("RegularExpression", "/api/.*");
    let mut for_post = protected(open.clone());
    for_post["matches"][0]["method"] = json!("POST");
    for is_open_oldest in [true, false] {
        let mut cluster = shared_gateway();
        let mut routes = [
            ("shop/read", vec![open.clone(), rule("RegularExpression", "/.*")]),
            ("rival/blog", vec![rule("PathPrefix", "/blog")]),
            ("shop/write", vec![for_post.clone()]),
        ];
        routes.swap(0, usize::from(!is_open_oldest));
        for (name, rules) in routes {
            add_route(&mut cluster, Kind::HttpRoute, name, Some("shop.test"), &rules);
        }
        let (document, request) =
            (cluster.document(), Request { method: "POST", path: "/api/1", header: None });
        assert_eq!(route_for(&document, request)["policies"], json!(["login"]));
        assert_eq!(cluster.route_condition("shop/write", "Accepted"), "True Accepted");
    }
}

#[test]
fn a_protected_expression_behind_too_many_older_prefixes_denies_its_requests() {
    let mut cluster = shared_gateway();
    let previews: Vec<_> =
        (0..65).map(|n| with_header_regex(rule("PathPrefix", "/admin"), &format!("pr-{n}"))).collect();
    add_route(&mut cluster, Kind::HttpRoute, "shop/web", Some("shop.test"), &previews);
    let rules = [rule("PathPrefix", "/"), protected(rule("RegularExpression", "/admin/.*"))];
    add_route(&mut cluster, Kind::HttpRoute, "rival/web", Some("shop.test"), &rules);
    let document = cluster.document();
    assert_eq!(selected_route(&document, "/admin/users")["respond"]["status"], 500);
    assert!(selected_route(&document, "/posts")["service"].is_string());
    let preview = Request { method: "GET", path: "/admin/users", header: Some("pr-1") };
    assert!(is_named_after(&route_for(&document, preview)["name"], "shop/web"));
}

#[test]
fn a_newer_namespace_does_not_take_an_equal_expression() {
    let mut cluster = shared_gateway();
    let rules =
        [rule("RegularExpression", "/api/.*"), rule("PathPrefix", "/api/docs"), rule("PathPrefix", "/api")];
    add_route(&mut cluster, Kind::HttpRoute, "shop/web", Some("shop.test"), &rules);
    add_route(&mut cluster, Kind::HttpRoute, "rival/web", Some("shop.test"), &rules[..1]);
    assert!(is_named_after(&selected_route(&cluster.document(), "/api/1")["name"], "shop/web"));
}

#[test]
fn no_request_of_an_invalid_protected_expression_reaches_another_rule_of_its_namespace() {
    let invalid =
        ["^/api/admin/(?!health).*", r"/api/admin(?!\.health).*", "/(api|editor/.*", "*.php", "/api(?!/x).*"];
    let open = [
        ("PathPrefix", "/"),
        ("PathPrefix", "/api"),
        ("PathPrefix", "/api/admin/a"),
        ("RegularExpression", "/.*"),
        ("RegularExpression", "/api/.*"),
    ];
    let shop_rules = [
        rule("Exact", "/api/admin/e"),
        rule("RegularExpression", "/api/admin/shop.*"),
        rule("PathPrefix", "/cart"),
    ];
    let hosts = [Some("shop.test"), Some("*.test"), None];
    for seed in seeds(100) {
        let (mut cluster, mut random) = (shared_gateway(), StdRng::seed_from_u64(seed));
        let (r#type, path) = open.choose(&mut random).unwrap();
        let shop_host = *hosts.choose(&mut random).unwrap();
        let paths = ["/api/admin/e", "/api/admin/shop", "/cart"];
        let shop_routes = |cluster: &Cluster| {
            let document = cluster.document();
            paths.map(|path| is_named_after(&selected_route(&document, path)["name"], "shop/web"))
        };
        if random.random_ratio(3, 4) {
            add_route(&mut cluster, Kind::HttpRoute, "shop/web", shop_host, &shop_rules);
        }
        add_route(
            &mut cluster,
            Kind::HttpRoute,
            "rival/open",
            *hosts.choose(&mut random).unwrap(),
            &[rule(r#type, path)],
        );
        let before = shop_routes(&cluster);
        let rule = protected(rule("RegularExpression", invalid.choose(&mut random).unwrap()));
        add_route(&mut cluster, Kind::HttpRoute, "rival/admin", Some("shop.test"), &[rule]);
        assert_eq!(
            selected_route(&cluster.document(), "/api/admin/a/b.php")["respond"]["status"],
            500,
            "seed {seed}"
        );
        assert_eq!(shop_routes(&cluster), before, "seed {seed}");
    }
}

#[test]
fn a_udp_session_ends_after_one_response_for_dns_or_as_the_annotation_specifies() {
    for (port, annotation, expected) in [
        ("port: 53", None, json!(1)),
        ("name: udp-dns, port: 53", Some("any"), Value::Null),
        ("name: dns, port: 5353", None, json!(1)),
        ("port: 514", None, Value::Null),
        ("port: 514", Some("0"), json!(0)),
    ] {
        let mut cluster = shared_gateway();
        cluster.add(Kind::Service, "shop/web", &format!("spec: {{ ports: [{{ {port}, protocol: UDP }}] }}"));
        let number: u16 = port.rsplit(' ').next().unwrap().parse().unwrap();
        let mut route = json!({ "spec": { "parentRefs": [{ "name": "edge" }], "rules": [{ "backendRefs": [{ "name": "web", "port": number }] }] } });
        if let Some(value) = annotation {
            route["metadata"]["annotations"]["gogate.dev/udp-responses"] = json!(value);
        }
        cluster.add(Kind::UdpRoute, "shop/web", &route.to_string());
        let document = cluster.document();
        let listener =
            document["listeners"].as_object().unwrap().values().find(|own| own["protocol"] == "udp").unwrap();
        assert!(listener["split"][0]["service"].is_string());
        assert_eq!(listener["responses"], expected, "{port} {annotation:?}");
    }
}
