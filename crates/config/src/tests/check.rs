//! Tests of document validation and its exact error messages.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use super::{
    super::{
        document::{Action, HostPattern, Limits, Match, PathPattern, Pool, Timeouts, default_listeners},
        key::{Key, NestedKeys},
        node_file::NodeFile,
    },
    *,
};

#[path = "schema.rs"]
mod schema;

/// Asserts the problems of a document, one per line as `gogate check` prints them. An empty `expected` means
/// that it is valid.
pub(crate) fn check(text: &str, expected: &str) {
    let problems = match document(text) {
        Ok(_) => {
            assert_eq!(schema::first_schema_violation(text), None, "for the document:\n{text}");
            String::new()
        }
        Err(problems) => problems.iter().map(|p| p.in_file("f") + "\n").collect(),
    };
    let expected: String = expected.lines().map(|line| line.trim_start().to_owned() + "\n").collect();
    assert_eq!(problems, expected, "for the document:\n{text}");
}

/// Asserts the problems of routes in a document with the listeners `web` and `secure` and the services `api`
/// and `cart`.
fn check_route(route: &str, expected: &str) {
    let head = "listeners: { web: { address: '0.0.0.0:80' }, secure: { address: '0.0.0.0:81' } }\n\
                services: { api: {}, cart: {} }\nroutes:\n";
    check(&format!("{head}{route}"), expected);
}

/// Parses a document and asserts that both the validator and the JSON Schema accept it.
pub(crate) fn valid(text: &str) -> Document {
    let document = document(text).unwrap_or_else(|problems| panic!("{problems:#?}"));
    assert_eq!(schema::first_schema_violation(text), None, "for the document:\n{text}");
    document
}

#[test]
fn listeners_services_routes_and_limits_are_parsed() {
    let document = valid(
        "listeners:
  web: { address: '0.0.0.0:8080' }
  v6: { address: '[::1]:0' }
services:
  api:
    balance: round_robin
    endpoints: [{ address: '10.0.0.1:9000', weight: 5 }, { address: 'Api.Internal:80' }, { address: '[::1]:80' }]
    timeouts: { connect: 250ms, request: 5s, idle: 1m }
    pool: { max_idle: 0, idle_timeout: 10s, max_connections: 7 }
  cart: {}
  late:
routes:
  - name: one
    listeners: [web]
    match: { host: API.example.com, path_prefix: /v1, methods: [GET, POST] }
    service: api
    timeout: 15s
  - { name: two, match: { host: '*.Example.com', path: /a%20b/ }, service: cart }
  - { name: three, match: { path_prefix: / }, service: late }
trusted_proxies: [10.0.0.0/8, '::1', 192.168.1.1]
limits: { header_bytes: 64KiB, headers: 50, uri_bytes: 1024, body_bytes: 10MB, header_timeout: 1s, keep_alive: 2s, body_rate_min: 1KiB, body_rate_grace: 3s, connections: 9 }
forwarded: true
",
    );
    assert_eq!(document.listeners["web"].address, "0.0.0.0:8080".parse().unwrap());
    assert_eq!(document.listeners["v6"].address, "[::1]:0".parse().unwrap());
    let api = &document.services["api"];
    let endpoints: Vec<_> = api.endpoints.iter().map(|e| (e.address.as_str(), e.weight)).collect();
    assert_eq!(endpoints, [("10.0.0.1:9000", 5), ("api.internal:80", 1), ("[::1]:80", 1)]);
    let [connect, request, idle] = [250, 5_000, 60_000].map(Duration::from_millis);
    assert_eq!(
        api.timeouts,
        Timeouts { connect, request, idle, hold: None, queue: Duration::from_secs(10), stream: idle }
    );
    let idle_timeout = Duration::from_secs(10);
    assert_eq!(
        api.pool,
        Pool {
            max_idle: 0,
            idle_timeout,
            max_connections: 7,
            max_requests: None,
            min_retries: 100,
            max_streams: 7
        }
    );
    assert_eq!(document.services["late"].timeouts, Timeouts::default());
    let one = &document.routes[0];
    assert_eq!(
        (one.name.as_str(), &one.action, &one.listeners[..]),
        ("one", &Action::Service("api".into()), &["web".into()][..])
    );
    assert_eq!(one.timeout, Some(Duration::from_secs(15)));
    assert_eq!(one.matches.host, HostPattern::Exact("api.example.com".into()));
    assert_eq!(one.matches.path, PathPattern::Prefix("/v1".into()));
    assert_eq!(one.matches.methods, ["GET", "POST"]);
    assert_eq!(document.routes[1].matches.host, HostPattern::Wildcard("example.com".into()));
    assert_eq!(document.routes[1].matches.path, PathPattern::Exact("/a%20b/".into()));
    let every = Match { path: PathPattern::Prefix("/".into()), ..Match::default() };
    assert_eq!(document.routes[2].matches, every);
    assert_eq!(document.trusted_proxies.len(), 3);
    assert_eq!(document.trusted_proxies[1].address.prefix, 128);
    let limits = &document.limits;
    assert_eq!((limits.header_bytes, limits.headers, limits.uri_bytes), (64 << 10, 50, 1024));
    assert_eq!((limits.body_bytes, limits.connections), (Some(10_000_000), 9));
    assert_eq!((limits.keep_alive, limits.body_rate_grace), (Duration::from_secs(2), Duration::from_secs(3)));
    assert_eq!((limits.body_rate_min, document.forwarded), (1024, true));
}

#[path = "check_services.rs"]
mod services_tests;

#[test]
fn json_is_read_like_yaml() {
    let json = r#"{"services": {"api": {"endpoints": [{"address": "10.0.0.1:80", "weight": 2}]}},
	"routes": [{"name": "a", "match": {"path": "\/x", "methods": ["GET"]}, "service": "api"}], "limits": null}"#;
    let document = valid(json);
    assert_eq!(document.routes[0].matches.path, PathPattern::Exact("/x".into()));
    assert_eq!(document.limits, Limits::default());
    check(
        "{\n\"services\": {\n\"api\": {\"endpoint\": []}}}",
        "f:3: services.api.endpoint: unknown key `endpoint` (did you mean `endpoints`?)",
    );
}

#[test]
fn omitted_sections_get_their_defaults() {
    let document = valid("services: { api: {} }");
    assert_eq!(document.listeners, default_listeners());
    assert!(document.routes.is_empty());
    assert_eq!(valid("listeners: {}").listeners.len(), 0);
    assert_eq!(document.limits, Limits::default());
}

#[test]
fn the_examples_are_valid() {
    assert_eq!(valid(EXAMPLE).routes.len(), 1);
    let document = valid(include_str!("../../../../docs/examples/gateway.yaml"));
    assert!(document.routes.len() >= 3);
}

/// Lists all keys recursively, each with a path such as `services.timeouts.connect`.
fn all_keys(above: &str, keys: &'static [Key]) -> Vec<(String, &'static Key)> {
    let mut all = Vec::new();
    for key in keys {
        let path = format!("{above}{}", key.name);
        if let Some(NestedKeys::Section(keys) | NestedKeys::Named(keys)) = key.inside {
            all.extend(all_keys(&format!("{path}."), keys));
        }
        all.push((path, key));
    }
    all
}

/// Returns whether `text` contains `key:` as a whole word.
fn mentions_key(text: &str, key: &str) -> bool {
    let is_word = |before: char| before.is_ascii_alphanumeric() || before == '_';
    text.match_indices(&format!("{key}:")).any(|(at, _)| !text[..at].ends_with(is_word))
}

#[test]
fn every_key_is_in_the_documentation_with_its_default() {
    let reference = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference"));
    let mut pages = Vec::new();
    schema::collect_files(reference, &mut pages);
    // Exclude the documentation pages about other files, so that a key of the same name there does not count
    // as documenting a gateway document key.
    pages.retain(|page| {
        !["commands.md", "configuration.md", "node-file.md", "tokens.md"]
            .iter()
            .any(|name| page.ends_with(name))
    });
    let text: String = pages.iter().map(|page| std::fs::read_to_string(page).unwrap()).collect();
    assert_documented(Document::keys(), &text);
    assert_documented(NodeFile::keys(), include_str!("../../../../docs/reference/node-file.md"));

    let overview = include_str!("../../../../docs/reference/configuration.md");
    assert!(overview.contains(EXAMPLE), "docs/reference/configuration.md has another smallest document");
}

/// Asserts that `page` documents `keys` and all nested keys, with their defaults.
#[track_caller]
fn assert_documented(keys: &'static [Key], page: &str) {
    // Index each table row by the key names in its first cell.
    let names =
        |cells: &[&str]| cells[1].replace("[]", "").split(", ").map(str::to_owned).collect::<Vec<_>>();
    let mut rows: Vec<(String, Vec<&str>)> = Vec::new();
    for line in page.lines().filter(|line| line.starts_with("| `")) {
        let cells: Vec<&str> = line.split('|').map(|cell| cell.trim().trim_matches('`')).collect();
        rows.extend(names(&cells).into_iter().map(|name| (name.replace('`', ""), cells.clone())));
    }
    let mut missing = Vec::new();
    for (path, key) in all_keys("", keys) {
        // Skip list defaults, because they can be formatted in several ways.
        let default = key.default.filter(|text| !text.starts_with('['));
        let is_of_key = |name: &str| path == name || path.ends_with(&format!(".{name}"));
        let mut of_key = rows.iter().filter(|(name, _)| is_of_key(name)).peekable();
        let is_documented = match of_key.peek() {
            Some(_) => of_key.any(|(_, cells)| default.is_none_or(|text| cells.contains(&text))),
            None => page.contains(&format!("`{}`", key.name)) || mentions_key(page, key.name),
        };
        if !is_documented && key.inside.is_none() {
            missing.push(format!("{path}, default {default:?}"));
        }
    }
    assert!(missing.is_empty(), "docs/reference has no row for:\n{}", missing.join("\n"));
}

#[test]
fn the_example_has_every_section() {
    let example = include_str!("../../../../docs/examples/gateway.yaml");
    for (path, _) in all_keys("", Document::keys()).iter().filter(|(_, key)| key.inside.is_some()) {
        let name = path.rsplit('.').next().unwrap();
        assert!(mentions_key(example, name), "docs/examples/gateway.yaml does not have `{path}`");
    }
}

#[test]
fn every_key_appears_in_an_integration_test() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/it");
    let entries = |path: PathBuf| -> Vec<_> {
        match std::fs::read_dir(&path) {
            Ok(directory) => directory.map(|entry| entry.unwrap().path()).collect(),
            Err(_) => vec![path],
        }
    };
    // Skip the harness, because its struct fields would be mistaken for configuration keys.
    let tests = entries(folder.into())
        .into_iter()
        .filter(|path| !path.ends_with("harness"))
        .flat_map(entries)
        .flat_map(entries)
        .filter(|path| path.extension().is_some_and(|rs| rs == "rs"));
    // A test may write its document as JSON, with a quote before each colon.
    let mut texts: Vec<_> =
        tests.map(|path| std::fs::read_to_string(path).unwrap().replace("\":", ":")).collect();
    // Some ACME settings need a real CA, so only a system test uses them, as keyword arguments in Python.
    texts.push(include_str!("../../../../tests/e2e/test_acme.py").replace('=', ":"));
    for (path, key) in all_keys("", Document::keys()) {
        let is_tested = texts.iter().any(|text| mentions_key(text, key.name));
        assert!(is_tested, "no test in tests/it uses `{path}`");
    }
}

#[test]
fn an_empty_document_is_refused_with_an_example() {
    assert!(document("routes: []").is_ok() && stored_document("{}").is_ok());
    for text in ["", "\n\n", "# nothing\n", "null", "~", "---\n", "\u{feff}", "{}"] {
        let problems = document(text).unwrap_err();
        assert_eq!(problems.len(), 1, "for {text:?}");
        assert_eq!(problems[0].problem, "the document is empty");
        assert!(problems[0].suggestion.as_ref().unwrap().ends_with(EXAMPLE.trim_end()));
    }
    check(
        "[]",
        "f:1: expected a mapping with the keys `listeners`, `certificates`, `services`, `routes`, `policies`, `budgets`, `plans`, `trusted_proxies`, `forwarded` and `limits`, found a list",
    );
    check(
        "hello",
        "f:1: expected a mapping with the keys `listeners`, `certificates`, `services`, `routes`, `policies`, `budgets`, `plans`, `trusted_proxies`, `forwarded` and `limits`, found a single value",
    );
}

#[test]
fn unknown_keys_are_rejected_with_a_suggestion() {
    check("route: []", "f:1: route: unknown key `route` (did you mean `routes`?)");
    check(
        "zzz: 1",
        "f:1: zzz: unknown key `zzz` (the keys here are `listeners`, `certificates`, `services`, `routes`, `policies`, `budgets`, `plans`, `trusted_proxies`, `forwarded` and `limits`)",
    );
    check(
        "services: { a: { time-outs: {} } }",
        "f:1: services.a.time-outs: unknown key `time-outs` (did you mean `timeouts`?)",
    );
    check(
        "certificates:\n  shop:\n    cert_file: a\n    key_file: b\n    acme: { domains: [x] }\npolicies:\n",
        "f:5: certificates.shop.acme: a certificate is ordered or given, not both (keep `acme`, or the certificate and its key)",
    );
    check(
        "listeners: { a: { address: '127.0.0.1:1', tls: { x: y } } }",
        "f:1: listeners.a.tls: `certificates` is missing (add certificates: with names of some under `certificates`, the default first; or acme: {})
         f:1: listeners.a.tls.x: unknown key `x` (the keys here are `certificates`, `acme`, `min_version`, `client_auth` and `client_ca_file`)",
    );
}

#[test]
fn type_errors_report_the_expected_and_actual_type() {
    check("services: []", "f:1: services: expected a mapping from names, found a list");
    check(
        "services: { a: 5, b: { pool: true } }",
        "f:1: services.a: expected a mapping with the keys `balance`, `hash_on`, `endpoints`, `discover`, `min_healthy_percent`, `prefer_zone`, `timeouts`, `pool`, `health_check`, `outlier`, `circuit_breaker`, `failure_statuses`, `slow_start`, `sticky`, `sticky_backups`, `protocol`, `fastcgi`, `tls`, `provider`, `send_proxy_protocol`, `allow_loopback`, `subset`, `part` and `shared`, found a single value
         f:1: services.b.pool: expected a mapping with the keys `max_idle`, `idle_timeout`, `max_connections`, `max_requests` and `min_retries`, found a single value",
    );
    check("routes: { a: b }", "f:1: routes: expected a list of routes, found a mapping");
    check(
        "trusted_proxies: 10.0.0.0/8",
        "f:1: trusted_proxies: expected a list of addresses and ranges, found `10.0.0.0/8` (write [10.0.0.0/8])",
    );
    check(
        "services: { a: { endpoints: [{ address: 'h:1', weight: '5' }, { address: 'h:2', weight: many }] } }",
        "f:1: services.a.endpoints[0].weight: expected a whole number from 1 to 65535, found the text \"5\" (remove the quotes)
         f:1: services.a.endpoints[1].weight: expected a whole number from 1 to 65535, found `many`",
    );
    check_route(
        "- { name: 123, service: true }",
        "f:4: routes[0].name: expected a name, found the number 123 (put it in quotes: \"123\")
         f:4: routes[0].service: expected a name, found `true` (put it in quotes: \"true\")",
    );
    check(
        "services: { [a]: {}, ? {b: c} : {} }",
        "f:1: services: a key must be text, found a list\nf:1: services: a key must be text, found a mapping",
    );
    check("services: { 'a b': {}, '': {} }",
        "f:1: services: `a b` cannot be a name (names have 1 to 128 letters, digits, `-`, `_` or `.` and begin with a letter or digit)
         f:1: services: `` cannot be a name (names have 1 to 128 letters, digits, `-`, `_` or `.` and begin with a letter or digit)");
}

#[test]
fn duplicate_keys_are_reported_with_both_lines() {
    check(
        "services:\n  a: {}\n  b: {}\n  a: {}\n",
        "f:4: services.a: `a` is here on line 2 and on line 4 (keep one of them)",
    );
    check(
        "routes: []\nroutes: []",
        "f:2: routes: `routes` is here on line 1 and on line 2 (keep one of them)",
    );
}

#[test]
fn aliases_are_followed_and_merge_keys_are_not() {
    let document = valid("services:\n  a: { timeouts: &slow { request: 60s } }\n  b: { timeouts: *slow }\n");
    assert_eq!(document.services["b"].timeouts.request, Duration::from_secs(60));
    check(
        "services:\n  a: &a { timeouts: {} }\n  b: { <<: *a }\n",
        "f:3: services.b: merge keys are not supported (write the keys out)",
    );
    check(
        "services: !!map { }",
        "f:1: tags are not supported (remove the `!…`, or quote a value that begins with `!`)",
    );
    check(
        "routes: []\n---\nroutes: []",
        "f:2: a second document begins here (keep one document in a file: remove the `---`)",
    );
}

#[test]
fn listener_addresses_must_be_valid_and_unique() {
    check(
        "listeners: { a: }",
        "f:1: listeners.a: expected a mapping with the keys `address`, `protocol`, `tls`, `http3`, `service`, `split`, `server_names`, `sni`, `proxy_protocol`, `responses`, `requests`, `connections`, `connection_rate`, `budget`, `idle_timeout`, `policies` and `part`, found nothing",
    );
    check("listeners: { a: {} }", "f:1: listeners.a: `address` is missing (add address: \"0.0.0.0:8080\")");
    check(
        "listeners:\n  a: { address: '0.0.0.0:80' }\n  b: { address: '0.0.0.0:80' }\n  c: { address: '0.0.0.0:0' }\n  d: { address: '0.0.0.0:0' }\n",
        "f:3: listeners.b: 0.0.0.0:80 is the address of listener `a` on line 2 already (give it an address of its own)",
    );
    for (address, expected) in [
        ("8080", "`8080` is a port without an address (write \"127.0.0.1:8080\")"),
        ("localhost", "`localhost` has no port (write an IP address and a port: \"127.0.0.1:8080\")"),
        ("0.0.0.0", "`0.0.0.0` has no port (add a port: \"0.0.0.0:8080\")"),
        (":8080", "the IP address is missing (write \"0.0.0.0:8080\" for every interface)"),
        ("localhost:80", "`localhost` is not an IP address (write \"127.0.0.1:80\")"),
        (
            "web.example.com:80",
            "`web.example.com` is not an IP address (a listener needs an IP address: \"0.0.0.0:80\" or \"127.0.0.1:80\")",
        ),
        ("::1:80", "`::1:80` is not host:port (write \"[::1]:80\")"),
        ("::", "`::` is not host:port (write an IPv6 address in brackets: \"[::1]:8080\")"),
        ("1.2.3.4:65536", "`65536` is not a port (ports are numbers from 0 to 65535)"),
        ("1.2.3.4:+80", "`+80` is not a port (ports are numbers from 0 to 65535)"),
    ] {
        let text = format!("listeners: {{ a: {{ address: '{address}' }} }}");
        check(&text, &format!("f:1: listeners.a.address: {expected}"));
    }
}

#[test]
fn endpoints_are_hosts_with_a_port() {
    for (address, expected) in [
        ("10.0.0.1", "`10.0.0.1` has no port (add a port: \"10.0.0.1:8080\")"),
        ("http://api:9000/x", "`http://api:9000/x` is a URL, not host:port (write \"api:9000\")"),
        (
            "https://api",
            "`https://api` is a URL, not host:port (write \"api:443\", as an endpoint of a service that has tls: {})",
        ),
        ("api:0", "`0` is not a port (ports are numbers from 1 to 65535)"),
        ("api:", "`` is not a port (ports are numbers from 1 to 65535)"),
        (":80", "the host is missing (write \"127.0.0.1:80\")"),
        ("10.0.0.256:80", "`10.0.0.256` is not an IPv4 address"),
        ("a b:80", "`a b` is not a host name"),
        ("-a:80", "`-a` is not a host name"),
        ("[::g]:80", "`[::g]` is not an IPv6 address"),
        ("fe80::1:80", "`fe80::1:80` is not host:port (write \"[fe80::1]:80\")"),
        ("a:b:80", "`a:b:80` is not host:port (write an IPv6 address in brackets: \"[::1]:8080\")"),
    ] {
        let text = format!("services: {{ s: {{ endpoints: [{{ address: '{address}' }}] }} }}");
        check(&text, &format!("f:1: services.s.endpoints[0].address: {expected}"));
    }
    check(
        "services:\n  s:\n    endpoints:\n    - address: h:1\n    - {}\n    - address: H:1\n    - { address: h:2, weight: 0 }\n",
        "f:5: services.s.endpoints[1]: `address` is missing (add address: \"10.0.0.1:9000\")
         f:6: services.s.endpoints[2].address: `h:1` is an endpoint already, on line 4 (keep one of them; `weight` gives it a larger share)
         f:7: services.s.endpoints[3].weight: expected a whole number from 1 to 65535, found the number 0",
    );
}

#[test]
fn an_endpoint_can_be_a_bare_address() {
    let document = valid("services: { a: { endpoints: ['127.0.0.1:9001', { address: 'h:1', weight: 2 }] } }");
    let endpoints = document.services["a"].endpoints.iter().map(|one| (&*one.address, one.weight));
    assert_eq!(endpoints.collect::<Vec<_>>(), [("127.0.0.1:9001", 1), ("h:1", 2)]);
    check(
        "services:\n  a:\n    endpoints: ['h:1', 9001, 'h:1', ~]\n",
        "f:3: services.a.endpoints[1]: `9001` is a port without an address (write \"127.0.0.1:9001\")
         f:3: services.a.endpoints[2]: `h:1` is an endpoint already, on line 3 (keep one of them; `weight` gives it a larger share)
         f:3: services.a.endpoints[3]: expected an address such as 10.0.0.1:9000, found nothing",
    );
}

#[test]
fn durations_have_units_and_are_never_zero() {
    for (value, expected) in [
        ("5", "expected a duration such as 250ms, 5s, 1m or 24h, found the number 5 (add a unit: 5s or 5ms)"),
        ("0s", "`0s` is not from 1ms to 24h"),
        ("25h", "`25h` is not from 1ms to 24h"),
        ("2d", "expected a duration such as 250ms, 5s, 1m or 24h, found `2d` (write 48h)"),
        (
            "5 sec",
            "expected a duration such as 250ms, 5s, 1m or 24h, found `5 sec` (units are ms, s, m and h)",
        ),
        ("1m30", "expected a duration such as 250ms, 5s, 1m or 24h, found `1m30` (add a unit: 30s or 30ms)"),
        ("1.2.3s", "expected a duration such as 250ms, 5s, 1m or 24h, found `1.2.3s`"),
        ("24h0m0.0001s", "`24h0m0.0001s` is not from 1ms to 24h"),
        ("-1s", "expected a duration such as 250ms, 5s, 1m or 24h, found `-1s`"),
        (
            "99999999999999999999s",
            "expected a duration such as 250ms, 5s, 1m or 24h, found `99999999999999999999s`",
        ),
        ("[]", "expected a duration such as 250ms, 5s, 1m or 24h, found a list"),
    ] {
        let text = format!("services: {{ s: {{ timeouts: {{ connect: {value} }} }} }}");
        check(&text, &format!("f:1: services.s.timeouts.connect: {expected}"));
    }
}

#[test]
fn durations_accept_go_syntax() {
    for (text, ms) in [
        ("1m30s", 90_000),
        ("1h0m0s", 3_600_000),
        ("1.5s", 1500),
        ("1m0.05s", 60_050),
        ("0.000000001s", 1),
        ("0s", 0),
    ] {
        assert_eq!(crate::parse_duration(text).map(|duration| duration.as_millis()), Ok(ms), "{text}");
    }
}

#[test]
fn out_of_range_limits_are_rejected() {
    check(
        "limits:\n  header_bytes: 4KiB\n  headers: 0\n  uri_bytes: 1MB\n  body_bytes: 10 mb\n  header_timeout: 0ms\n  connections: -1\n",
        "f:2: limits.header_bytes: `4KiB` is not from 8192 to 1048576 bytes
         f:3: limits.headers: expected a whole number from 1 to 10000, found the number 0
         f:4: limits.uri_bytes: `1MB` is not from 64 to 65534 bytes
         f:5: limits.body_bytes: expected a size such as 512, 32KiB or 10MB, found `10 mb` (units are B, kB, MB, GB and KiB, MiB, GiB)
         f:6: limits.header_timeout: `0ms` is not from 1ms to 24h
         f:7: limits.connections: expected a whole number from 1 to 10000000, found the number -1",
    );
    check(
        "limits: { header_bytes: 8KiB, uri_bytes: 16KiB }",
        "f:1: limits.uri_bytes: 16384 bytes are more than `header_bytes` allows for the whole head, 8192 (raise `header_bytes` or lower `uri_bytes`)",
    );
}

#[test]
fn routes_need_unique_names_and_declared_references() {
    check_route(
        "- {}\n- { name: r, service: crat, listeners: [wbe, web, web, x1] }\n- { name: r, service: api, listeners: [] }\n- { name: s, service: payments }\n- 7\n",
        "f:4: routes[0]: `name` is missing (add name: with a name of its own)
         f:4: routes[0]: `service` is missing (add service: with the name of one under `services`)
         f:5: routes[1].service: there is no service `crat` (did you mean `cart`?)
         f:5: routes[1].listeners[0]: there is no listener `wbe` (did you mean `web`?)
         f:5: routes[1].listeners[2]: `web` is in the list already (remove it)
         f:5: routes[1].listeners[3]: there is no listener `x1` (declare it under `listeners`)
         f:6: routes[2].name: another route has this name, on line 5 (give each route a name of its own)
         f:6: routes[2].listeners: the list is empty, so the route could not be reached (leave `listeners` out for every HTTP listener, or name one)
         f:7: routes[3].service: there is no service `payments` (declare it under `services`: `payments: {}` is enough, instances registered under that name join it)
         f:8: routes[4]: expected a mapping with the keys `name`, `listeners`, `match`, `service`, `subset`, `split`, `redirect`, `respond`, `files`, `models`, `mirror`, `mirrors`, `canary`, `policies`, `without`, `allow_encoded_slash`, `internal`, `accel_redirect`, `follow_redirect`, `timeout`, `retries` and `part`, found a single value",
    );
    check(
        "listeners: {}\nservices: { a: {} }\nroutes: [{ name: r, service: a }, { name: s }]",
        "f:3: routes: no listener is declared, so no route can be reached (add listeners: { web: { address: \"0.0.0.0:8080\" } })
         f:3: routes[1]: `service` is missing (add service: a)",
    );
}

#[test]
fn routes_with_identical_matches_are_rejected() {
    check_route(
        "- { name: a, service: api, listeners: [web, secure], match: { host: A.com, path: /x, methods: [GET, PUT] } }
- { name: b, service: cart, listeners: [secure, web], match: { host: a.com, path: /x, methods: [PUT, GET] } }
- { name: c, service: api, match: { host: a.com, path: /x, methods: [PUT, GET] } }
- { name: d, service: api, match: { host: a.com, path_prefix: /x }, listeners: [web] }
- { name: e, service: api, match: { path_prefix: / } }
- { name: f, service: api }
",
        "f:5: routes[1]: route `b` matches exactly what route `a` on line 4 matches (remove one, or change its match)
         f:6: routes[2]: route `c` matches exactly what route `a` on line 4 matches (remove one, or change its match)
         f:9: routes[5]: route `f` matches exactly what route `e` on line 8 matches (remove one, or change its match)",
    );
}

#[test]
fn hosts_are_exact_or_begin_with_a_wildcard() {
    for (host, expected) in [
        ("*", "`*` is every host (leave `host` out)"),
        ("a.com:80", "`a.com:80` has a port (write \"a.com\": a route matches its host on every port)"),
        (
            "https://a.com/x",
            "`https://a.com/x` is not a host (write \"a.com\"; paths go to `path` or `path_prefix`)",
        ),
        (
            "a.*.com",
            "`a.*.com` is not a host (a wildcard stands for whole labels at the start: \"*.example.com\")",
        ),
        ("a.com.", "`a.com.` ends with a dot (write \"a.com\")"),
        ("::1", "`::1` has no brackets (write \"[::1]\")"),
        ("a..com", "`a..com` is not a host name"),
        ("1.2.3", "`1.2.3` is not an IPv4 address"),
    ] {
        let route = format!("- {{ name: r, service: api, match: {{ host: '{host}' }} }}\n");
        check_route(&route, &format!("f:4: routes[0].match.host: {expected}"));
    }
    check_route("- { name: r, service: api, match: { host: '[::1]' } }\n", "");
    check_route("- { name: r, service: api, match: { host: '*.co' } }\n", "");
}

#[test]
fn route_paths_must_be_normalized() {
    let normal = "is not in normal form, so that no request would match it";
    for (path, expected) in [
        ("v1", "`v1` does not begin with `/` (write \"/v1\")".to_owned()),
        ("/a//b", format!("`/a//b` {normal} (write \"/a/b\")")),
        ("/a/./b/../c", format!("`/a/./b/../c` {normal} (write \"/a/c\")")),
        ("/a/..", format!("`/a/..` {normal} (write \"/\")")),
        ("/../a/.", format!("`/../a/.` {normal} (write \"/a/\")")),
        ("/%61%2e", format!("`/%61%2e` {normal} (write \"/a.\")")),
        ("/%e4", format!("`/%e4` {normal} (write \"/%E4\")")),
        ("/a?b=c", "`/a?b=c` has more than a path (write \"/a\")".to_owned()),
        (
            "/a b",
            "`/a b` has the character ` `, which no request's path has (write %20 in its place)".to_owned(),
        ),
        (
            "/ä",
            "`/ä` has the character `ä`, which no request's path has (write %C3%A4 in its place)".to_owned(),
        ),
        (
            "/a%2Fb",
            "`/a%2Fb` has an encoded slash, which is refused unless `allow_encoded_slash` is true".to_owned(),
        ),
        ("/a%00", "`/a%00` has an encoded NUL, which is refused in requests".to_owned()),
        ("/a%4", "`/a%4` has a `%` without two hexadecimal digits".to_owned()),
        ("/a%+1", "`/a%+1` has a `%` without two hexadecimal digits".to_owned()),
    ] {
        let route = format!("- {{ name: r, service: api, match: {{ path: '{path}' }} }}\n");
        check_route(&route, &format!("f:4: routes[0].match.path: {expected}"));
    }
    check_route(
        "- { name: r, service: api, match: { path: /a, path_prefix: /a } }\n- { name: s, service: api, match: { path_prefix: /a/ } }",
        "f:4: routes[0].match: `path` and `path_prefix` cannot both be set (keep one of them)
         f:5: routes[1].match.path_prefix: the prefix `/a/` ends with `/` (write \"/a\": it matches /a and all below it)",
    );
}

#[test]
fn methods_must_be_upper_case_tokens() {
    check_route(
        "- { name: r, service: api, match: { methods: [get, GET, GET, 'G T', PURGE, 5] } }",
        "f:4: routes[0].match.methods[0]: `get` is not in capitals, and methods are case-sensitive (write GET)
         f:4: routes[0].match.methods[2]: `GET` is in the list already (remove it)
         f:4: routes[0].match.methods[3]: `G T` is not a method
         f:4: routes[0].match.methods[5]: expected a method such as GET, found the number 5 (put it in quotes: \"5\")",
    );
}

#[test]
fn trusted_proxies_are_addresses_and_ranges() {
    check(
        "trusted_proxies:\n- 10.0.0.0/33\n- 10.0.0.1/8\n- ten\n- '::/0'\n- 0.0.0.0/0\n- 10.0.0.0/+8\n",
        "f:2: trusted_proxies[0]: `/33` is not from /0 to /32
         f:3: trusted_proxies[1]: `10.0.0.1/8` has bits beyond its prefix (write 10.0.0.0/8, or 10.0.0.1 for the one address)
         f:4: trusted_proxies[2]: `ten` is not an IP address or a range such as 10.0.0.0/8
         f:7: trusted_proxies[5]: `/+8` is not from /0 to /32",
    );
}

#[test]
fn problems_serialize_to_the_admin_api_format() {
    let problems = document("routes: []\nroute: []\n").unwrap_err();
    let json = serde_json::to_value(&problems).unwrap();
    let expected = serde_json::json!([{
        "line": 2, "column": 1, "path": "route",
        "problem": "unknown key `route`", "suggestion": "did you mean `routes`?",
    }]);
    assert_eq!(json, expected);
}

#[path = "check_hostile.rs"]
mod hostile;

#[path = "check_routes.rs"]
mod routes_section;
