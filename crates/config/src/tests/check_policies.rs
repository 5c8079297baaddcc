//! Validation tests for policies and budgets.

use std::time::Duration;

use super::{
    super::{super::address::Origin, BudgetKey, BudgetScope, Coding, OnPartition},
    *,
};
use crate::check::tests::{check, valid};

/// Asserts the problems of a policy, declared as `p` on line 1 and used by one route.
fn check_policy(policy: &str, expected: &str) {
    let rest = "services: { api: {} }\nroutes: [{ name: a, service: api, policies: [p] }]";
    check(&format!("policies: {{ p: {policy} }}\n{rest}"), expected);
}

#[test]
fn route_policies_must_be_declared_and_unique() {
    let head = "services: { api: {} }\npolicies: { office: { ip_allow: [10.0.0.0/8] } }\nroutes:\n";
    let route = |policies: &str| format!("{head}  - {{ name: a, service: api, policies: {policies} }}");
    assert_eq!(valid(&route("[office]")).routes[0].policies, ["office"]);
    assert!(valid(&route("[]")).routes[0].policies.is_empty());
    check(
        &route("[ofice]"),
        "f:4: routes[0].policies[0]: there is no policy `ofice` (did you mean `office`?)",
    );
    check(
        &route("[zzz]"),
        "f:4: routes[0].policies[0]: there is no policy `zzz` (declare it under `policies`)",
    );
    check(
        &route("[office, office]"),
        "f:4: routes[0].policies[1]: `office` is in the list already (remove it)",
    );
    check(
        &route("office"),
        "f:4: routes[0].policies: expected a list of names of policies, found `office` (write [office])",
    );
}

#[test]
fn empty_and_unknown_policies_are_rejected() {
    check_policy("{}", "f:1: policies.p: the policy does nothing (give it a kind, or remove it)");
    check_policy(
        "{ ip_alow: [::1] }",
        "f:1: policies.p.ip_alow: unknown key `ip_alow` (did you mean `ip_allow`?)",
    );
}

#[test]
fn ip_lists_must_be_non_empty_and_valid() {
    check_policy("{ ip_allow: [10.0.0.0/8, '::1'], ip_deny: [10.0.0.7] }", "");
    check_policy(
        "{ ip_deny: [] }",
        "f:1: policies.p.ip_deny: the list is empty (name an address or a range such as 10.0.0.0/8)",
    );
    check_policy(
        "{ ip_deny: [localhost] }",
        "f:1: policies.p.ip_deny[0]: `localhost` is not an IP address or a range such as 10.0.0.0/8",
    );
}

#[test]
fn header_edits_reject_reserved_and_invalid_headers() {
    check_policy(
        "{ request_headers: { set: { X-A: b, Host: internal }, add: { X-B: c }, remove: [Cookie] } }",
        "",
    );
    check_policy(
        "{ response_headers: {} }",
        "f:1: policies.p.response_headers: it changes nothing (add set, add or remove)",
    );
    check_policy(
        "{ request_headers: { set: { Content-Length: '7' } } }",
        "f:1: policies.p.request_headers.set.Content-Length: `content-length` is a reserved header that only the gateway may set (remove it)",
    );
    check_policy(
        "{ request_headers: { remove: [host] } }",
        "f:1: policies.p.request_headers.remove[0]: `host` is a reserved header that only the gateway may set (remove it)",
    );
    check_policy(
        "{ response_headers: { add: { 'a b': c } } }",
        "f:1: policies.p.response_headers.add.a b: `a b` cannot be the name of a header field",
    );
    check_policy(
        "{ response_headers: { add: { X-A: \"b\\nc\" } } }",
        "f:1: policies.p.response_headers.add.X-A: cannot be the value of a header field (use visible ASCII characters, spaces and tabs)",
    );
}

fn parse_policy_kinds(policy: &str) -> Vec<PolicyKind> {
    let document =
        valid(&format!("policies: {{ p: {policy} }}\nbudgets: {{ b: {{ rate: 1, scope: node }} }}"));
    document.policies["p"].kinds.clone()
}

#[test]
fn a_non_repeatable_policy_kind_is_rejected_twice_on_a_route() {
    check(
        "services: { api: {} }
policies: { a: { strip_prefix: /v1, ip_deny: [::1] }, b: { strip_prefix: /v2, ip_deny: [::1] } }
routes: [{ name: r, service: api, policies: [a, b] }]",
        "f:3: routes[0].policies[1]: `b` has `strip_prefix`, which the route has of `a` already (a route has it once: keep one of them)",
    );
}

#[test]
fn every_key_of_a_budget_is_read() {
    let budget = |text: &str| valid(&format!("budgets: {{ b: {text} }}")).budgets["b"].clone();
    let key = BudgetKey::Header(HeaderName::from_static("x-key"));
    let (per, scope) = (Duration::from_secs(60), BudgetScope::Node);
    assert_eq!(
        budget("{ rate: 100, per: 1m, burst: 10, key: 'header:X-Key', scope: node }"),
        Budget { per, burst: 10, scope, ..Budget::new(100, key) },
    );
    assert_eq!(budget("{ rate: 5 }"), Budget::new(5, BudgetKey::Global), "the default scope is the cluster");
    assert_eq!(budget("{ rate: 5, key: 'claim:sub', scope: node }").key, BudgetKey::Claim("sub".into()));
    let denied = budget("{ rate: 5, scope: cluster, key: route, on_partition: deny, enforce: false }");
    assert_eq!((denied.on_partition, denied.enforce), (OnPartition::Deny, false));
    assert_eq!(budget("{ rate: 5, on_partition: allow }").on_partition, OnPartition::Allow);
}

#[test]
fn invalid_budgets_are_rejected() {
    let budget = |text: &str| format!("budgets: {{ b: {text} }}");
    for (text, expected) in [
        ("{ scope: node }", "budgets.b: `rate` is missing (add rate: 100)"),
        (
            "{ rate: 2000, per: 1ms, scope: node }",
            "budgets.b: 2000 in 1ms is more than a million a second (so many need no limit: leave it out)",
        ),
        (
            "{ rate: 1, scope: node, key: clientip }",
            "budgets.b.key: `clientip` is not a key of a budget (did you mean `client_ip`?)",
        ),
        (
            "{ rate: 1, scope: node, key: 'claim:' }",
            "budgets.b.key: `claim:` is not a key of a budget (write global, client_ip, header:NAME, claim:NAME or route)",
        ),
        (
            "{ rate: 1, scope: node, on_partition: deny }",
            "budgets.b.on_partition: `on_partition` has no effect with `scope: node` (remove it, or write scope: cluster)",
        ),
    ] {
        check(&budget(text), &format!("f:1: {expected}"));
    }
    check(
        "policies: { p: { rate_limit: { budget: fre } } }\nbudgets: { free: { rate: 1, scope: node } }",
        "f:1: policies.p.rate_limit.budget: there is no budget `fre` (did you mean `free`?)",
    );
    check_policy(
        "{ rate_limit: {} }",
        "f:1: policies.p.rate_limit: `rate` or `budget` is missing (add rate: 100, or budget: with the name of one under `budgets`)",
    );
}

#[test]
fn cors_origins_must_match_the_origin_header_format() {
    let cors = "{ cors: { allowed_origins: ['https://A.example', 'https://*.b.example:8443'], credentials: true, max_age: 1h } }";
    let [PolicyKind::Cors(cors)] = &parse_policy_kinds(cors)[..] else { panic!() };
    let below = Origin::Below { scheme: "https://".into(), suffix: ".b.example:8443".into() };
    assert_eq!(cors.allowed_origins, [Origin::Exact("https://a.example".into()), below]);
    assert_eq!((cors.credentials, cors.max_age), (true, Some(Duration::from_secs(3600))));
    let origin = |origin: &str, expected: &str| {
        let expected =
            format!("f:1: policies.p.cors.allowed_origins[0]: `{origin}` is not an origin ({expected})");
        check_policy(&format!("{{ cors: {{ allowed_origins: ['{origin}'] }} }}"), &expected);
    };
    origin("app.example", "write the scheme as well: \"https://app.example\"");
    origin("https://app.example/", "write \"https://app.example\"");
    origin("https://a.example:443", "browsers leave the scheme's own port out: \"https://a.example\"");
    origin("https://*", "write one such as \"https://app.example.com\" or \"https://*.example.com\"");
    check_policy(
        "{ cors: {} }",
        "f:1: policies.p.cors: `allowed_origins` is missing (add allowed_origins: [\"https://app.example.com\"])",
    );
    check_policy(
        "{ cors: { allowed_origins: ['*'], credentials: true } }",
        "f:1: policies.p.cors: `credentials: true` with the origin `*` would let every site act as whoever visits it (name the origins, or leave `credentials` out)",
    );
    check_policy(
        "{ cors: { allowed_origins: ['*', 'https://a.example'] } }",
        "f:1: policies.p.cors.allowed_origins: `*` allows the other origins as well (keep `*` or name the origins)",
    );
}

#[test]
fn path_rewrites_are_validated() {
    check_policy(
        "{ strip_prefix: /v1, add_prefix: /api, replace_path: { regex: '^/a(.*)$', with: '/b${1}' } }",
        "",
    );
    check_policy(
        "{ strip_prefix: /v1/ }",
        "f:1: policies.p.strip_prefix: the prefix `/v1/` ends with `/` (write \"/v1\")",
    );
    check_policy(
        "{ add_prefix: api }",
        "f:1: policies.p.add_prefix: `api` does not begin with `/` (write \"/api\")",
    );
    check_policy(
        "{ replace_path: { regex: '(', with: /b } }",
        "f:1: policies.p.replace_path.regex: `(` is not a regular expression: unclosed group",
    );
    check_policy(
        "{ replace_path: { regex: a, with: '/b?c' } }",
        "f:1: policies.p.replace_path.with: `/b?c` has the character `?`, which no path has",
    );
    check_policy(
        "{ replace_path: { regex: a } }",
        "f:1: policies.p.replace_path: `with` is missing (write { regex: \"^/old/(.*)$\", with: \"/new/$1\" })",
    );
}

#[test]
fn request_id_compression_and_limit_policies_are_validated() {
    let policy = RequestIdPolicy { header: HeaderName::from_static("x-id"), trust: TrustId::Proxies };
    assert_eq!(
        parse_policy_kinds("{ request_id: { header: X-Id, trust: proxies } }"),
        [PolicyKind::RequestId(policy)]
    );
    assert_eq!(parse_policy_kinds("{ compress: {} }"), [PolicyKind::Compress(Compress::default())]);
    let [PolicyKind::Compress(compress)] =
        &parse_policy_kinds("{ compress: { codings: [gzip], min_bytes: 0, types: [Text/*] } }")[..]
    else {
        panic!()
    };
    assert_eq!((&compress.codings[..], compress.min_bytes), (&[Coding::Gzip][..], 0));
    assert_eq!(compress.types, ["text/*"]);
    check_policy(
        "{ compress: { codings: [deflate] } }",
        "f:1: policies.p.compress.codings[0]: expected `zstd`, `br` or `gzip`, found `deflate`",
    );
    check_policy(
        "{ compress: { types: ['a*b'] } }",
        "f:1: policies.p.compress.types[0]: `a*b` is not a media type (write one such as text/html, text/* or *+json)",
    );
    check_policy(
        "{ max_in_flight: 0 }",
        "f:1: policies.p.max_in_flight: expected a whole number from 1 to 10000000, found the number 0",
    );
    check_policy(
        "{ body_limit: big }",
        "f:1: policies.p.body_limit: expected a size such as 512, 32KiB or 10MB, found `big` (units are B, kB, MB, GB and KiB, MiB, GiB)",
    );
}

#[test]
fn a_null_ip_allow_list_produces_a_warning() {
    let text = "policies:\n  office:\n    compress: {}\n    ip_allow:\n    # - 127.0.0.1\n";
    let (_, warnings) = crate::check::document_and_warnings(text).unwrap();
    assert_eq!(
        warnings.iter().map(|warning| &warning.path).collect::<Vec<_>>(),
        ["policies.office.ip_allow"]
    );
}

#[test]
fn ignore_query_takes_names_and_prefixes() {
    let hint = "is not the name of a query parameter (write one name per item, as it appears in a URL; only the last character may be `*`)";
    for name in ["*_id", "a=1", "a,b"] {
        let expected = format!("f:1: policies.p.cache.ignore_query[1]: `{name}` {hint}");
        check_policy(&format!("{{ cache: {{ ignore_query: ['utm_*', '{name}'] }} }}"), &expected);
    }
    let many = (0..257).map(|number| format!("p{number}")).collect::<Vec<_>>().join(", ");
    check_policy(
        &format!("{{ cache: {{ ignore_query: [{many}] }} }}"),
        "f:1: policies.p.cache.ignore_query: 257 parameters are more than 256 (use a prefix such as `utm_*`)",
    );
}

#[test]
fn settings_without_effect_get_a_warning() {
    let used = "routes: [{ name: a, service: s, policies: [p] }]";
    for (service, policy, more, expected) in [
        (
            "",
            "compress: {}",
            "budgets: { b: { rate: 99 } }\nlisteners: { web: { address: '127.0.0.1:1', budget: b } }",
            "",
        ),
        (
            "endpoints: [{ address: 'a:1', weight: 9 }, 'b:1']",
            "compress: {}",
            "",
            "the weights have no effect",
        ),
        ("", "error_service: { service: s, statuses: [302] }", "", "codes below 400 have no effect"),
        (
            "",
            "cache: {}, response_headers: { set: { Cache-Control: private } }",
            "",
            "the cache has already stored",
        ),
        ("", "compress: {} }, q: { ip_allow: [10.0.0.1]", "", "no route or listener lists this policy"),
        ("", "compress: {}", "budgets: { b: { rate: 1 } }", "no policy or listener uses this budget"),
        (
            "balance: random, endpoints: [{ address: 'a:1', weight: 9 }, 'b:1']",
            "compress: {} }, q: { compress: {}, shared: true",
            "",
            "",
        ),
    ] {
        let text =
            format!("services: {{ s: {{ {service} }} }}\npolicies: {{ p: {{ {policy} }} }}\n{used}\n{more}");
        let (document, mut warnings) = crate::check::document_and_warnings(&text).unwrap();
        warnings.extend(crate::check::unused_entries(&text, &document));
        assert_eq!(warnings.len(), usize::from(!expected.is_empty()), "{warnings:?}");
        assert!(warnings.iter().all(|warning| warning.problem.contains(expected)), "{warnings:?}");
    }
}

#[test]
fn a_guessed_key_or_value_is_answered_with_the_right_form() {
    for (text, expected) in [
        ("listeners: { web: { address: '127.0.0.1:1', port: 80 } }", "the port belongs in `address`"),
        ("services: { api: { port: 80 } }", "write endpoints: ["),
        ("routes: [{ name: a, respond: {}, path_prefix: /a }]", "put it inside `match`"),
        ("routes: [{ name: a, respond: {}, strip_prefix: /a }]", "put it in the list `policies`"),
        ("policies: { p: { strip_prefix: true } }", "write the prefix itself"),
    ] {
        let problems = crate::check::document(text).unwrap_err();
        assert!(problems.len() == 1 && problems[0].message().contains(expected), "{problems:?}");
    }
}
