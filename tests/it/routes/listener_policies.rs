//! Tests that a listener's policies apply to all its routes and to no other listener.

use gogate::config::document::Document;

use crate::{
    authentication::keys_and_passwords::{BCRYPT_HASH, basic_auth_header, get_with_headers, sha256},
    harness::upstream::{Gateway, Message, Peer, Upstream, yaml},
};

fn document(echo: &Upstream) -> Document {
    yaml(&format!(
        "listeners:
  web: {{ address: '127.0.0.1:0' }}
  inner: {{ address: '127.0.0.1:0', policies: [inside, first] }}
services: {{ api: {{ endpoints: ['{}'] }} }}
policies:
  office: {{ ip_allow: [10.0.0.0/8] }}
  login: {{ basic_auth: {{ users: {{ ada: '{BCRYPT_HASH}' }} }} }}
  inside: {{ any_of: [office, login] }}
  first: {{ response_headers: {{ add: {{ X-By: listener }} }} }}
  second: {{ response_headers: {{ add: {{ X-By: route }} }} }}
routes:
  - {{ name: health, match: {{ path_prefix: /health }}, service: api, without: [inside] }}
  - {{ name: own, match: {{ path: /own }}, respond: {{ body: private }} }}
  - {{ name: both, match: {{ path: /both }}, service: api, policies: [second, first] }}
  - {{ name: rest, service: api }}",
        echo.address
    ))
}

fn get(gateway: &Gateway, listener: &str, path: &str, lines: &str) -> Message {
    get_with_headers(&mut Peer::connect(gateway.proxy.addresses()[listener]), path, lines)
}

fn route_statuses(gateway: &Gateway, listener: &str, lines: &str) -> [u16; 4] {
    ["/health", "/own", "/both", "/"].map(|path| get(gateway, listener, path, lines).status())
}

#[test]
fn listener_policies_apply_unless_a_route_opts_out() {
    let echo = Upstream::echo();
    let gateway = Gateway::start(&document(&echo));
    assert_eq!(route_statuses(&gateway, "inner", ""), [200, 401, 401, 401]);
    assert_eq!(route_statuses(&gateway, "inner", &basic_auth_header("ada", "secret")), [200; 4]);
    assert_eq!(route_statuses(&gateway, "web", ""), [200; 4]);
    let by = |listener, path| -> Vec<String> {
        let fields = get(&gateway, listener, path, "").fields.into_iter();
        fields.filter(|(name, _)| name == "x-by").map(|(_, value)| value).collect()
    };
    assert_eq!(by("inner", "/both"), ["listener", "route"]);
    assert_eq!(by("web", "/both"), ["route", "listener"]);
    assert_eq!(by("inner", "/health"), ["listener"]);
}

#[test]
fn exempt_route_does_not_bypass_authentication_of_other_routes() {
    let echo = Upstream::echo();
    let gateway = Gateway::start(&document(&echo));
    for path in
        ["/health/../admin", "/health/..%2Fadmin", "/health/%2e%2e/admin", "/health;/../admin", "/healthy"]
    {
        let status = get(&gateway, "inner", path, "").status();
        assert!(matches!(status, 400 | 401), "{path}: {status}");
    }
    for (listener, path) in [("inner", "/health"), ("web", "/")] {
        let seen = get(&gateway, listener, path, "X-User: boss\r\n").text();
        assert!(seen.starts_with("GET ") && !seen.contains("boss"), "{seen}");
    }
}

#[test]
fn listener_policy_changes_apply_to_open_connections() {
    let echo = Upstream::echo();
    let mut document = document(&echo);
    let gateway = Gateway::start(&document);
    let mut clients = ["web", "inner"].map(|listener| Peer::connect(gateway.proxy.addresses()[listener]));
    for expected in [[200, 401], [401, 200], [200, 401]] {
        assert_eq!(clients.each_mut().map(|client| get_with_headers(client, "/", "").status()), expected);
        let mut lists = document.listeners.values_mut().map(|listener| &mut listener.policies);
        std::mem::swap(lists.next().unwrap(), lists.next().unwrap());
        gateway.publish(&document);
    }
}

#[test]
fn listener_api_key_header_may_also_be_set_by_another_route() {
    let echo = Upstream::echo();
    let gateway = Gateway::start(&yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0', policies: [key] }} }}
services: {{ api: {{ endpoints: ['{}'] }}, sso: {{}} }}
policies:
  key: {{ api_key: {{ keys: [{{ name: shop, sha256: {} }}] }} }}
  sso: {{ forward_auth: {{ service: sso, response_headers: [X-API-Key] }} }}
routes:
  - {{ name: people, match: {{ path: /people }}, service: api, without: [key], policies: [sso] }}
  - {{ name: open, match: {{ path: /open }}, service: api, without: [key] }}
  - {{ name: rest, service: api }}",
        echo.address,
        sha256("k-shop")
    )));
    assert_eq!(get(&gateway, "web", "/", "X-API-Key: k-shop\r\n").status(), 200);
    assert!(!get(&gateway, "web", "/open", "X-API-Key: forged\r\n").text().contains("forged"));
}

/// Removing the policy simulates a node that cannot read a file that the policy needs.
#[test]
fn unavailable_listener_policy_fails_closed() {
    let echo = Upstream::echo();
    for missing in ["inside", "login"] {
        let mut document = document(&echo);
        document.policies.remove(missing);
        let gateway = Gateway::start(&document);
        assert_eq!(route_statuses(&gateway, "inner", ""), [200, 503, 503, 503], "{missing}");
        assert_eq!(route_statuses(&gateway, "web", ""), [200; 4]);
        assert!(!get(&gateway, "web", "/", "X-User: boss\r\n").text().contains("boss"));
    }
}
