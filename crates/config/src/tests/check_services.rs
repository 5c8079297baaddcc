//! Validation tests for services and retries.

use super::{
    super::super::document::{
        Balance, CircuitBreaker, HashOn, HealthCheck, Outlier, Probe, Retries, RetryOn, SameSite, Secure,
        Service, Sticky,
    },
    *,
};

/// Asserts the problems of a one-line document whose service `a` has the given keys.
fn check_service(keys: &str, expected: &str) {
    check(&format!("services: {{ a: {{ {keys} }} }}"), expected);
}

fn parse_valid_service(keys: &str) -> Service {
    valid(&format!("services: {{ a: {{ {keys} }} }}")).services["a"].clone()
}

#[test]
fn every_balancer_name_is_parsed() {
    let header = |name| HashOn::Header(http::HeaderName::from_static(name));
    for (keys, expected) in [
        ("", Balance::RoundRobin),
        ("balance: round_robin", Balance::RoundRobin),
        ("balance: weighted_round_robin", Balance::WeightedRoundRobin),
        ("balance: least_connections", Balance::LeastConnections),
        ("balance: peak_ewma", Balance::PeakEwma),
        ("balance: random", Balance::Random),
        ("balance: consistent_hash", Balance::ConsistentHash(HashOn::ClientIp)),
        ("balance: consistent_hash, hash_on: client_ip", Balance::ConsistentHash(HashOn::ClientIp)),
        ("balance: consistent_hash, hash_on: path", Balance::ConsistentHash(HashOn::Path)),
        ("balance: consistent_hash, hash_on: header:X-User", Balance::ConsistentHash(header("x-user"))),
        (
            "balance: consistent_hash, hash_on: 'cookie: sid'",
            Balance::ConsistentHash(HashOn::Cookie("sid".into())),
        ),
    ] {
        assert_eq!(parse_valid_service(keys).balance, expected, "{keys}");
    }
}

#[test]
fn invalid_balancer_settings_are_rejected_with_a_suggestion() {
    let words = "`round_robin`, `weighted_round_robin`, `least_connections`, `peak_ewma`, `random` or `consistent_hash`";
    check_service(
        "balance: roundrobin",
        &format!(
            "f:1: services.a.balance: expected {words}, found `roundrobin` (did you mean `round_robin`?)"
        ),
    );
    check_service("balance: x", &format!("f:1: services.a.balance: expected {words}, found `x`"));
    check_service(
        "hash_on: path",
        "f:1: services.a.hash_on: only `balance: consistent_hash` looks at `hash_on` (write balance: consistent_hash, or remove it)",
    );
    for (hash_on, problem) in [
        (
            "paths",
            "expected `client_ip`, `path`, `header:NAME` or `cookie:NAME`, found `paths` (did you mean `path`?)",
        ),
        ("query:q", "expected `client_ip`, `path`, `header:NAME` or `cookie:NAME`, found `query:q`"),
        ("'header:a b'", "`a b` is not the name of a header field"),
        ("'header:'", "`` is not the name of a header field"),
        ("'cookie:a=b'", "`a=b` is not the name of a cookie"),
        ("5", "expected `client_ip`, `path`, `header:NAME` or `cookie:NAME`, found `5`"),
    ] {
        check_service(
            &format!("balance: consistent_hash, hash_on: {hash_on}"),
            &format!("f:1: services.a.hash_on: {problem}"),
        );
    }
}

#[test]
fn service_resilience_settings_are_parsed() {
    let service = parse_valid_service(
        "protocol: http1, slow_start: 30s, sticky: { cookie: sid, ttl: 1h, same_site: none, secure: true },
  health_check: { type: http, path: '/up?full=1', headers: { Host: 'Shop:80', X-Probe: '1' }, expect: [200, 300-399], interval: 1s, timeout: 250ms, unhealthy_after: 4, healthy_after: 1 },
  outlier: { consecutive_errors: 7, eject_for: 10s, max_ejected_percent: 20 },
  circuit_breaker: { failures: 3, share: 20%, window: 5s, successes: 2, open_for: 1m }",
    );
    let [ms_250, s_1, s_5, s_10, s_30, s_60, s_3600] =
        [250, 1_000, 5_000, 10_000, 30_000, 60_000, 3_600_000].map(Duration::from_millis);
    let check = HealthCheck {
        r#type: Probe::Http,
        path: "/up?full=1".into(),
        host: Some("Shop:80".into()),
        headers: vec![("x-probe".parse().unwrap(), "1".parse().unwrap())],
        expect: vec![200..=200, 300..=399],
        grpc_service: None,
        port: None,
        interval: s_1,
        timeout: ms_250,
        unhealthy_after: 4,
        healthy_after: 1,
    };
    assert_eq!(service.health_check, Some(check));
    let outlier = Outlier { consecutive_errors: 7, eject_for: s_10, max_ejected_percent: 20 };
    assert_eq!(service.outlier, Some(outlier));
    let breaker = CircuitBreaker { failures: 3, share: 20, window: s_5, successes: 2, open_for: s_60 };
    assert_eq!(service.circuit_breaker, Some(breaker));
    assert_eq!(service.slow_start, Some(s_30));
    assert_eq!(
        service.sticky,
        Some(Sticky {
            cookie: "sid".into(),
            ttl: Some(s_3600),
            same_site: SameSite::None,
            secure: Secure::Fixed(true)
        })
    );
}

#[test]
fn resilience_features_are_opt_in_and_have_defaults() {
    let on = parse_valid_service("health_check: {}, outlier: {}, circuit_breaker: {}, sticky: { cookie: a }");
    assert_eq!(on.health_check, Some(HealthCheck::default()));
    assert_eq!(on.outlier, Some(Outlier::default()));
    assert_eq!(on.circuit_breaker, Some(CircuitBreaker::default()));
    assert_eq!(
        on.sticky,
        Some(Sticky { cookie: "a".into(), ttl: None, same_site: SameSite::Lax, secure: Secure::Auto })
    );
    assert_eq!(parse_valid_service("health_check: { type: tcp }").health_check.unwrap().r#type, Probe::Tcp);
    let off = parse_valid_service("");
    assert!(off.health_check.is_none() && off.outlier.is_none() && off.circuit_breaker.is_none());
    assert!(off.slow_start.is_none() && off.sticky.is_none());
}

#[test]
fn invalid_service_settings_are_rejected() {
    for (keys, problem) in [
        ("protocol: h2c, tls: {}", "tls: `h2c` is clear text (write protocol: h2, or remove tls)"),
        (
            "protocol: http",
            "protocol: expected `http1`, `h2c`, `h2` or `fastcgi`, found `http` (did you mean `http1`?)",
        ),
        (
            "protocol: https",
            "protocol: expected `http1`, `h2c`, `h2` or `fastcgi`, found `https` (remove it, and add tls: {})",
        ),
        (
            "protocol: grpc",
            "protocol: expected `http1`, `h2c`, `h2` or `fastcgi`, found `grpc` (write h2c, or h2 if the endpoints speak TLS)",
        ),
        (
            "health_check: { type: grpc }",
            "health_check: gRPC needs HTTP/2 (add protocol: h2c to the service, or h2)",
        ),
        (
            "health_check: { type: tcp, path: /x }",
            "health_check.path: a check of `type: tcp` asks for no path (remove it)",
        ),
        (
            "health_check: { grpc_service: shop.Cart }",
            "health_check.grpc_service: only a gRPC check asks about a service (add type: grpc, or remove it)",
        ),
        ("health_check: { path: up }", "health_check.path: `up` is not a path (write /up)"),
        ("health_check: { path: '/a b' }", "health_check.path: `/a b` is not a path"),
        (
            "health_check: { host: 'https://a' }",
            "health_check.host: `https://a` is not a host name (write the name alone, as gogate.internal)",
        ),
        (
            "health_check: { expect: [] }",
            "health_check.expect: the list is empty, so no response would be healthy (write [200-299])",
        ),
        (
            "health_check: { expect: [299-200] }",
            "health_check.expect[0]: `299-200` is not a status code or a range of them (write 200 or 200-299, from 100 to 599)",
        ),
        (
            "health_check: { expect: [99] }",
            "health_check.expect[0]: `99` is not a status code or a range of them (write 200 or 200-299, from 100 to 599)",
        ),
        ("health_check: { interval: 1ms }", "health_check.interval: `1ms` is not from 10ms to 24h"),
        (
            "health_check: { healthy_after: 0 }",
            "health_check.healthy_after: expected a whole number from 1 to 1000, found the number 0",
        ),
        (
            "outlier: { max_ejected_percent: 101 }",
            "outlier.max_ejected_percent: expected a whole number from 0 to 100, found the number 101",
        ),
        (
            "circuit_breaker: { failures: 0 }",
            "circuit_breaker.failures: expected a whole number from 1 to 1000000, found the number 0",
        ),
        (
            "circuit_breaker: { share: 0.5 }",
            "circuit_breaker.share: `0.5` is not a percentage from 0% to 100% (write it as 50%)",
        ),
        (
            "circuit_breaker: { share: 101% }",
            "circuit_breaker.share: `101%` is not a percentage from 0% to 100% (write it as 50%)",
        ),
        ("sticky: { ttl: 1h }", "sticky: `cookie` is missing (add cookie: gogate_sid)"),
        ("sticky: { cookie: 'a b' }", "sticky.cookie: `a b` is not the name of a cookie"),
    ] {
        check_service(keys, &format!("f:1: services.a.{problem}"));
    }
}

#[test]
fn retry_settings_are_parsed_and_validated() {
    let retries = |keys: &str| {
        let text =
            format!("services: {{ a: {{}} }}\nroutes: [{{ name: r, service: a, retries: {{ {keys} }} }}]");
        valid(&text).routes[0].retries.clone()
    };
    assert_eq!(retries(""), Some(Retries::default()));
    let all = RetryOn {
        connect: true,
        reset: true,
        timeout: true,
        grpc: 1 << 14 | 1 << 8,
        ..RetryOn::default().with_status(502).with_status(503).with_status(504)
    };
    let written = Retries { attempts: 3, on: all, backoff: Duration::from_millis(5), budget_percent: 50 };
    let keys = "attempts: 3, on: [connect, reset, timeout, '502', \"503\", 504, grpc:unavailable, grpc:resource_exhausted], backoff: 5ms, budget_percent: 50";
    assert_eq!(retries(keys), Some(written));
    let words = "expected `connect`, `reset`, `timeout`, `grpc:aborted`, `grpc:cancelled`, `grpc:deadline_exceeded`, `grpc:internal`, `grpc:resource_exhausted` or `grpc:unavailable`";
    for (keys, problem) in [
        ("on: [resets]", format!("on[0]: {words}, found `resets` (did you mean `reset`?)")),
        ("on: [400, 599, 600]", "on[2]: expected a single status from 400 to 599".to_owned()),
        (
            "on: [grpc:unavailible]",
            format!("on[0]: {words}, found `grpc:unavailible` (did you mean `grpc:unavailable`?)"),
        ),
        ("on: ['503', 503]", "on[1]: `503` is in the list already (remove it)".to_owned()),
        ("on: []", "on: the list is empty, so nothing would be sent again (remove `retries`)".to_owned()),
        ("attempts: 11", "attempts: expected a whole number from 1 to 10, found the number 11".to_owned()),
    ] {
        check_route(
            &format!("- {{ name: r, service: api, retries: {{ {keys} }} }}"),
            &format!("f:4: routes[0].retries.{problem}"),
        );
    }
}

#[test]
fn an_ejection_limit_that_prevents_a_full_failover_causes_a_warning() {
    let suggestions = |percent: u32, priority: u16| {
        let endpoints = format!("[a:1, b:1, {{ address: c:1, priority: {priority} }}]");
        let text = format!(
            "services: {{ a: {{ outlier: {{ max_ejected_percent: {percent} }}, endpoints: {endpoints} }} }}"
        );
        let (_, warnings) = document_and_warnings(&text).unwrap();
        warnings.into_iter().filter_map(|warning| warning.suggestion).collect::<Vec<_>>()
    };
    assert_eq!(suggestions(66, 1), ["write max_ejected_percent: 67 if the backups can take all requests"]);
    assert!(suggestions(67, 1).is_empty() && suggestions(50, 0).is_empty());
}

#[test]
fn failure_statuses_and_sticky_backups_are_refused_where_they_cannot_work() {
    let service = parse_valid_service("outlier: {}, failure_statuses: [500, 520-530]");
    assert_eq!(service.failure_statuses, [500..=500, 520..=530]);
    for (keys, expected) in [
        ("outlier: {}, failure_statuses: [429]", "only a status from 500 to 599 can count as a failure"),
        ("failure_statuses: [500]", "only `outlier` and `circuit_breaker` count failures"),
        ("sticky_backups: true", "`sticky_backups` requires `sticky`"),
    ] {
        let problems = document_and_warnings(&format!("services: {{ a: {{ {keys} }} }}")).unwrap_err();
        assert_eq!(Vec::from_iter(problems.iter().map(|own| &*own.problem)), [expected], "{keys}");
    }
}
