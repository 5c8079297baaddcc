//! Tests `any_of`, tokens in cookies and queries, and identity headers, including attempts to bypass each of
//! them.

use std::sync::{Arc, Mutex};

use serde_json::json;

use super::{
    jwt::{SECRET, bearer_header, good_claims, hs256_token, unix_time_after},
    keys_and_passwords::{BCRYPT_HASH, auth_service, basic_auth_header, get_with_headers, sha256},
};
use crate::harness::upstream::{Gateway, Message, Upstream, yaml};

const OFFICE_IP_HEADER: &str = "X-Forwarded-For: 10.0.0.7\r\n";
const SPOOFED_IDENTITY: &str =
    "X-User: boss\r\nX_User: boss\r\nX-Subject: boss\r\nX-Consumer: boss\r\nX-Email: boss\r\n";
const OTHER_SECRET: &str = "another secret of 32 bytes, no!!";

/// A gateway with an echo endpoint and a forward-auth service that accepts the cookie `sid=1`.
struct AuthFixture {
    gateway: Gateway,
    /// The requests that the forward-auth service has received.
    auth_requests: Arc<Mutex<Vec<Message>>>,
    _servers: [Upstream; 2],
}

impl AuthFixture {
    /// Starts a gateway with `routes`, adding `policies` to the predefined authentication policies.
    fn new(policies: &str, routes: &str) -> Self {
        let auth_requests = Arc::new(Mutex::new(Vec::new()));
        let recorder = Arc::clone(&auth_requests);
        let sso = auth_service(move |auth_request| {
            recorder.lock().unwrap().push(auth_request.clone());
            match auth_request.field("cookie") {
                Some("sid=1") => {
                    "HTTP/1.1 204 Yes\r\nX-Email: ada@example.com\r\nAuthorization: Inner ada\r\n\r\n"
                }
                _ => "HTTP/1.1 302 Found\r\nLocation: /login\r\nContent-Length: 5\r\n\r\nlogin",
            }
            .to_owned()
        });
        let echo = Upstream::echo();
        let jwt = format!("algorithms: [HS256], secret: '{SECRET}', forward_claims: {{ sub: X-Subject }}");
        let keys = format!("keys: [{{ name: shop, sha256: {} }}]", sha256("k-shop"));
        let document = yaml(&format!(
            "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services:
  api: {{ endpoints: ['{echo}'] }}
  other: {{ endpoints: ['{echo}'] }}
  sso: {{ endpoints: ['{sso}'] }}
  gone: {{}}
trusted_proxies: [127.0.0.1]
budgets:
  by-key: {{ rate: 1, per: 1h, key: 'header:X-API-Key', scope: node }}
  by-token: {{ rate: 1, per: 1h, key: 'header:Authorization', scope: node }}
routes: [{routes}]
policies:
  office: {{ ip_allow: [10.0.0.0/8] }}
  login: {{ basic_auth: {{ users: {{ ada: '{BCRYPT_HASH}' }} }} }}
  token: {{ jwt: {{ {jwt} }} }}
  theirs: {{ jwt: {{ algorithms: [HS256], secret: '{OTHER_SECRET}' }} }}
  browser: {{ jwt: {{ {jwt}, cookie: session, query: access_token }} }}
  hidden: {{ jwt: {{ {jwt}, cookie: session, query: access_token, forward_credential: false }} }}
  maybe: {{ jwt: {{ {jwt}, cookie: session, query: access_token, optional: true, skip_paths: [/open] }} }}
  key: {{ api_key: {{ {keys}, query: key }} }}
  openai: {{ api_key: {{ {keys}, header: Authorization }} }}
  sso: {{ forward_auth: {{ service: sso, response_headers: [X-Email, Authorization] }} }}
  down: {{ forward_auth: {{ service: gone }} }}
  {policies}",
            echo = echo.address,
            sso = sso.address
        ));
        Self { gateway: Gateway::start(&document), auth_requests, _servers: [echo, sso] }
    }

    /// Starts a gateway whose only route has an `any_of` policy that combines the policies in `members`.
    fn any_of(members: &str) -> Self {
        Self::new(&format!("p: {{ any_of: [{members}] }}"), "{ name: a, service: api, policies: [p] }")
    }

    fn with_route_policies(policies: &str, more: &str) -> Self {
        Self::new(more, &format!("{{ name: a, service: api, policies: [{policies}] }}"))
    }

    /// Sends a request. `start` is the method and target, such as `GET /`.
    fn send(&self, start: &str, lines: &str) -> Message {
        let mut client = self.gateway.client();
        client.send(&format!("{start} HTTP/1.1\r\nHost: gate.example\r\n{lines}\r\n"));
        client.response()
    }

    fn status(&self, lines: &str) -> u16 {
        self.send("GET /", lines).status()
    }

    /// Sends a request that must succeed, and returns it as the endpoint received it.
    #[track_caller]
    fn forwarded_request(&self, start: &str, lines: &str) -> String {
        let response = self.send(start, lines);
        assert_eq!(response.status(), 200, "{start} {lines}: {response:?}");
        response.text()
    }
}

fn auth_challenges(response: &Message) -> Vec<&str> {
    let all = response.fields.iter().filter(|(name, _)| name == "www-authenticate");
    all.map(|(_, value)| value.split(' ').next().unwrap()).collect()
}

// === any_of ===

#[test]
fn any_of_forwards_only_the_identity_from_the_first_accepting_member() {
    let token = bearer_header(&hs256_token(&good_claims()));
    for members in ["office, login, token, key, sso", "sso, key, token, login, office"] {
        let site = AuthFixture::any_of(members);
        for (lines, identity) in [
            (OFFICE_IP_HEADER, None),
            (&basic_auth_header("ada", "secret"), Some("x-user: ada")),
            (&token, Some("x-subject: ada")),
            ("X-API-Key: k-shop\r\n", Some("x-consumer: shop")),
            ("Cookie: sid=1\r\n", Some("x-email: ada@example.com")),
        ] {
            let seen = site.forwarded_request("GET /", &format!("{SPOOFED_IDENTITY}{lines}"));
            let is_identity = |line: &&str| {
                ["x-user", "x-subject", "x-consumer", "x-email"].iter().any(|name| line.starts_with(name))
            };
            assert_eq!(
                seen.lines().filter(is_identity).collect::<Vec<_>>(),
                Vec::from_iter(identity),
                "{members}"
            );
            assert!(!seen.contains("boss"), "{seen}");
        }
        assert!(!format!("{:?}", site.auth_requests.lock().unwrap()).contains("boss"));
    }
}

#[test]
fn any_of_rejects_a_request_that_no_member_accepts() {
    let site = AuthFixture::any_of("office, login, token, key");
    let forged = format!("{}x", hs256_token(&good_claims()));
    for lines in [
        String::new(),
        SPOOFED_IDENTITY.to_owned(),
        "X-Forwarded-For: 10.0.0.7, 192.0.2.1\r\nX-Real-IP: 10.0.0.7\r\n".to_owned(),
        basic_auth_header("ada", "wrong"),
        basic_auth_header("eve", "secret"),
        bearer_header(&forged),
        // The API key is not accepted as a bearer token, because the JWT policy owns `Authorization`.
        bearer_header("k-shop"),
        "X-API-Key: wrong\r\n".to_owned(),
    ] {
        let response = site.send("GET /", &lines);
        let mut schemes = auth_challenges(&response);
        schemes.sort_unstable();
        assert_eq!((response.status(), schemes), (401, vec!["ApiKey", "Basic", "Bearer"]), "{lines}");
    }
    assert_eq!(AuthFixture::any_of("office").status(""), 403);
}

#[test]
fn unverified_credentials_are_not_forwarded() {
    let site = AuthFixture::any_of("office, login, browser, key");
    for way_in in [OFFICE_IP_HEADER, "X-API-Key: k-shop\r\n"] {
        for forged in [
            "Authorization: Bearer forged\r\n",
            "Authorization: Token forged\r\n",
            "Authorization: Bearer\tforged\r\n",
            "Authorization: Basic forged\r\n",
            "Cookie: a=1; session=forged\r\n",
        ] {
            let seen = site.forwarded_request("GET /?access_token=forged", &format!("{way_in}{forged}"));
            assert!(!seen.contains("forged"), "{seen}");
        }
    }
    let seen =
        site.forwarded_request("GET /?key=forged", &format!("{OFFICE_IP_HEADER}X_API_Key: forged\r\n"));
    assert!(!seen.contains("forged"), "{seen}");
    // A client header that `forward_auth` would overwrite is removed even if another policy in `any_of`
    // accepts the request.
    let site = AuthFixture::any_of("office, sso");
    assert!(
        !site
            .forwarded_request("GET /", &format!("{OFFICE_IP_HEADER}Authorization: Inner boss\r\n"))
            .contains("boss")
    );
    let seen = site.forwarded_request("GET /", "Cookie: sid=1\r\nAuthorization: Inner boss\r\n");
    assert!(seen.contains("authorization: Inner ada\n") && !seen.contains("boss"), "{seen}");
    // A credential that no policy in `any_of` reads is forwarded unchanged.
    let seen = AuthFixture::any_of("office, login")
        .forwarded_request("GET /", &format!("{OFFICE_IP_HEADER}{}", bearer_header("its-own")));
    assert!(seen.contains("authorization: Bearer its-own\n"), "{seen}");
}

#[test]
fn verified_token_is_forwarded_even_if_forward_auth_lists_its_header() {
    let site = AuthFixture::with_route_policies(
        "p",
        "p: { any_of: [browser, swap] }
  swap: { forward_auth: { service: sso, response_headers: [Authorization, Cookie] } }",
    );
    let token = hs256_token(&good_claims());
    let seen = site.forwarded_request("GET /", &bearer_header(&token));
    assert!(seen.contains(&format!("authorization: Bearer {token}\n")), "{seen}");
    let seen = site.forwarded_request("GET /", &format!("Cookie: user=boss; session={token}\r\n"));
    assert!(seen.contains(&format!("cookie: session={token}\n")), "{seen}");
}

#[test]
fn credentials_of_later_policies_do_not_leak_to_services() {
    let site = AuthFixture::any_of("office, key");
    assert!(
        !site
            .forwarded_request("GET /", &format!("{OFFICE_IP_HEADER}{}", bearer_header("k-shop")))
            .contains("k-shop")
    );
    assert!(
        site.forwarded_request("GET /", &format!("{OFFICE_IP_HEADER}{}", bearer_header("its-own")))
            .contains("its-own")
    );
    let site = AuthFixture::with_route_policies(
        "p, browser",
        "p: { any_of: [office, ask] }\n  ask: { forward_auth: { service: sso } }",
    );
    site.forwarded_request(
        &format!("GET /?a&access_token={}", hs256_token(&good_claims())),
        "Cookie: sid=1\r\n",
    );
    assert_eq!(site.auth_requests.lock().unwrap()[0].field("x-forwarded-uri"), Some("/?a"));
}

#[test]
fn any_of_reports_the_error_of_the_member_whose_credential_was_sent() {
    let expired = hs256_token(&json!({ "sub": "ada", "exp": unix_time_after(-600) }));
    for members in ["theirs, token, login", "login, token, theirs"] {
        let site = AuthFixture::any_of(members);
        site.forwarded_request("GET /", &bearer_header(&hs256_token(&good_claims())));
        let response = site.send("GET /", &bearer_header(&expired));
        assert!(
            response.text().contains("has expired") && auth_challenges(&response) == ["Bearer", "Basic"],
            "{response:?}"
        );
        assert!(site.send("GET /", &basic_auth_header("ada", "x")).text().contains("the password is wrong"));
    }
    // A browser with a stale cookie is still asked for a password.
    let response = AuthFixture::any_of("office, login, browser").send("GET /", "Cookie: session=old\r\n");
    assert_eq!(auth_challenges(&response), ["Bearer", "Basic"]);
    for members in ["browser, key, sso", "sso, key, browser"] {
        let site = AuthFixture::any_of(members);
        for lines in [String::new(), format!("Cookie: session={expired}\r\n")] {
            let response = site.send("GET /?access_token=", &lines);
            assert_eq!((response.status(), response.text().as_str()), (302, "login"), "{members}");
        }
        assert_eq!(site.status("X-API-Key: wrong\r\n"), 401);
        site.send("GET /?access_token=private", "");
        assert!(!format!("{:?}", site.auth_requests.lock().unwrap()).contains("private"));
    }
}

#[test]
fn unavailable_any_of_member_neither_grants_access_nor_blocks_other_members() {
    for members in ["down, login", "login, down"] {
        let site = AuthFixture::any_of(members);
        assert_eq!(
            [&*basic_auth_header("ada", "secret"), &*basic_auth_header("ada", "x"), ""]
                .map(|lines| site.status(lines)),
            [200, 401, 503]
        );
    }
}

#[test]
fn other_route_policies_apply_in_addition_to_any_of() {
    let site = AuthFixture::with_route_policies(
        "p, key, not-seven",
        "p: { any_of: [office, login] }\n  not-seven: { ip_deny: [10.0.0.7] }",
    );
    let (key, login) = ("X-API-Key: k-shop\r\n", basic_auth_header("ada", "secret"));
    let all = [key, &login, &format!("{key}{login}"), &format!("{key}{login}{OFFICE_IP_HEADER}")];
    assert_eq!(all.map(|lines| site.status(lines)), [401, 401, 200, 403]);
}

#[test]
fn ambiguous_path_is_rejected_if_any_of_includes_forward_auth() {
    assert_eq!(AuthFixture::any_of("sso, login").send("GET /a%2Fb", "Cookie: sid=1\r\n").status(), 400);
}

// === tokens in cookies and queries ===

#[test]
fn cookie_token_is_rejected_for_cross_origin_writes() {
    let cookie = format!("Cookie: a=1; session={}\r\n", hs256_token(&good_claims()));
    let upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\n";
    let named = "pages: { cors: { allowed_origins: ['https://app.example'], credentials: true } }";
    let (site, for_all) = (
        AuthFixture::with_route_policies("browser, pages", named),
        AuthFixture::with_route_policies("browser, pages", "pages: { cors: { allowed_origins: ['*'] } }"),
    );
    for (lines, status) in [
        ("", 200),
        ("Origin: http://gate.example\r\n", 200),
        ("Origin: https://gate.example\r\nX-Forwarded-Proto: https\r\n", 200),
        ("Origin: https://shop.example\r\nX-Forwarded-Host: shop.example:443\r\n", 200),
        ("Origin: https://app.example\r\nSec-Fetch-Site: cross-site\r\n", 200),
        ("Origin: null\r\nSec-Fetch-Site: same-origin\r\n", 200),
        ("Origin: https://evil.example\r\n", 401),
        ("Origin: http://gate.example:81\r\n", 401),
        ("Origin: http://gate.example.evil.example\r\n", 401),
        ("Origin: http://sub.gate.example\r\n", 401),
        ("Origin: http://gate.example\r\nX-Forwarded-Proto: https\r\n", 401),
        ("Origin: null\r\n", 401),
        ("Sec-Fetch-Site: same-site\r\n", 401),
        (
            "Origin: https://evil.example\r\nX-Forwarded-Host: evil.example\r\nSec-Fetch-Site: cross-site\r\n",
            401,
        ),
    ] {
        for (start, more) in [("POST /", ""), ("DELETE /", ""), ("PROPPATCH /", ""), ("GET /", upgrade)] {
            assert_eq!(
                site.send(start, &format!("{cookie}{lines}{more}")).status(),
                status,
                "{start} {lines}"
            );
        }
        assert_eq!(site.status(&format!("{cookie}{lines}")), 200, "links work: {lines}");
    }
    let evil = format!("{cookie}Origin: https://evil.example\r\n");
    assert_eq!(for_all.send("POST /", &evil).status(), 401);
    let seen = AuthFixture::with_route_policies("maybe", "").forwarded_request("POST /", &evil);
    assert!(seen.contains("cookie: a=1\n") && !seen.contains("x-subject"), "{seen}");
}

#[test]
fn the_service_gets_the_verified_token_and_no_other() {
    let token = hs256_token(&good_claims());
    let site = AuthFixture::with_route_policies("browser", "");
    let seen = site.forwarded_request(
        &format!("GET /a?b=1&access%5Ftoken={token}&access_token=forged"),
        "Cookie: session=forged\r\n",
    );
    assert!(
        seen.starts_with("GET /a?b=1 ") && seen.contains(&format!("authorization: Bearer {token}\n")),
        "{seen}"
    );
    assert!(!seen.contains("forged") && !seen.contains("cookie"), "{seen}");
    for forged in
        ["session=forged", "SESSION=forged", "session =forged", "b=2 session=forged", "b=2,session=forged"]
    {
        let lines =
            format!("Cookie: a=session; session={token}; {forged}\r\nAuthorization: Token forged\r\n");
        let seen = site.forwarded_request("GET /", &lines);
        assert!(
            seen.contains(&format!("cookie: a=session; session={token}\n")) && !seen.contains("forged"),
            "{seen}"
        );
    }
    // An invalid token in `Authorization` is rejected even if the cookie has a valid token.
    assert_eq!(site.status(&format!("{}Cookie: session={token}\r\n", bearer_header("x"))), 401);
    let lines = format!("{}Cookie: session={token}\r\n", bearer_header(&token));
    let hidden = AuthFixture::with_route_policies("hidden", "");
    for (start, lines) in [("GET /".to_owned(), &*lines), (format!("GET /?access_token={token}"), "")] {
        let seen = hidden.forwarded_request(&start, lines);
        assert!(seen.contains("x-subject: ada\n") && !seen.contains(&token), "{seen}");
    }
    assert!(
        AuthFixture::with_route_policies("maybe", "")
            .forwarded_request("GET /open?access_token=x", "")
            .starts_with("GET /open ")
    );
}

#[test]
fn a_token_in_a_query_is_in_no_log_and_no_redirect() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("access.log");
    let document = yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
policies: {{ p: {{ jwt: {{ algorithms: [HS256], secret: '{SECRET}', query: t }} }} }}
routes: [{{ name: a, match: {{ path: /a }}, redirect: {{ to: '/new{{uri}}' }}, policies: [p] }}]"
    ));
    let (gateway, log) =
        Gateway::start_with_access_log(&gogate::config::node::AccessTarget::File(file.clone()), &document);
    let token = hs256_token(&good_claims());
    let response = get_with_headers(&mut gateway.client(), &format!("/a?x=1&t={token}"), "");
    assert_eq!(response.field("location"), Some("/new/a?x=1"));
    assert_eq!(get_with_headers(&mut gateway.client(), &format!("/a?x=1&t={token}x"), "").status(), 401);
    assert_eq!(get_with_headers(&mut gateway.client(), &format!("/b?x=1&t={token}"), "").status(), 404);
    gateway.runtime.block_on(async {
        gateway.proxy.drain().await;
        log.close().await;
    });
    let text = std::fs::read_to_string(&file).unwrap();
    assert_eq!((text.matches("?x=1").count(), text.matches(&token).count()), (3, 0), "{text}");
}

// === API keys as bearer tokens ===

#[test]
fn an_api_key_may_be_a_bearer_token() {
    for site in [
        AuthFixture::with_route_policies("key", ""),
        AuthFixture::with_route_policies("openai", ""),
        AuthFixture::any_of("token, openai"),
    ] {
        let seen = site.forwarded_request("GET /", &bearer_header("k-shop"));
        assert!(seen.contains("x-consumer: shop\n") && !seen.contains("k-shop"), "{seen}");
        assert_eq!(
            [bearer_header("k-sho"), "Authorization: k-shop\r\n".into()].map(|lines| site.status(&lines)),
            [401; 2]
        );
    }
    assert_eq!(
        auth_challenges(&AuthFixture::with_route_policies("openai", "").send("GET /", "")),
        ["Bearer"]
    );
    let seen = AuthFixture::with_route_policies("key", "")
        .forwarded_request("GET /", &format!("X-API-Key: k-shop\r\n{}", bearer_header("its-own")));
    assert!(seen.contains("authorization: Bearer its-own\n"), "{seen}");
}

#[test]
fn budget_counts_a_credential_the_same_in_header_query_and_cookie() {
    let site = AuthFixture::with_route_policies("key, few", "few: { rate_limit: { budget: by-key } }");
    assert_eq!(site.status("X-API-Key: k-shop\r\n"), 200);
    assert_eq!([site.status(&bearer_header("k-shop")), site.send("GET /?key=k-shop", "").status()], [429; 2]);
    let site = AuthFixture::with_route_policies("browser, few", "few: { rate_limit: { budget: by-token } }");
    let token = hs256_token(&good_claims());
    assert_eq!(site.status(&bearer_header(&token)), 200);
    for lines in [
        bearer_header(&format!(" {token}")),
        format!("Cookie: session={token}\r\nAuthorization: Other 1\r\n"),
    ] {
        assert_eq!(site.status(&lines), 429, "{lines}");
    }
}

// === identity and forwarding headers ===

#[test]
fn identity_headers_cannot_be_spoofed_through_another_route_to_the_service() {
    let site = AuthFixture::new(
        "inside: { any_of: [login, token] }",
        "{ name: a, match: { path: /a }, service: api, policies: [inside] },
         { name: b, match: { path: /b }, split: [{ service: api, weight: 1 }], policies: [key] },
         { name: c, match: { path: /c }, service: api, policies: [sso] },
         { name: other, match: { path: /other }, service: other },
         { name: open, service: api }",
    );
    for (start, lines) in
        [("GET /", ""), ("GET /a", &*basic_auth_header("ada", "secret")), ("GET /b", "X-API-Key: k-shop\r\n")]
    {
        let seen = site.forwarded_request(start, &format!("{SPOOFED_IDENTITY}{lines}"));
        assert!(!seen.contains("boss"), "{seen}");
    }
    let trailers = "Transfer-Encoding: chunked\r\nTrailer: x-user\r\n\r\n1\r\na\r\n0\r\nx-user: boss\r\n";
    assert!(!site.forwarded_request("POST /", trailers).contains("boss"));
    // A client's `Authorization` header is still forwarded on routes that do not set it. Identity headers are
    // not stripped from requests to other services.
    assert!(
        site.forwarded_request("GET /", &bearer_header("its-own"))
            .contains("authorization: Bearer its-own\n")
    );
    assert!(site.forwarded_request("GET /other", SPOOFED_IDENTITY).contains("x-user: boss\n"));
}

#[test]
fn proxy_is_trusted_only_for_the_headers_in_sets() {
    let echo = Upstream::echo();
    let seen = |proxies: &str, lines: &str| {
        let gateway = Gateway::start(&yaml(&format!(
            "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ api: {{ endpoints: ['{}'] }} }}
routes: [{{ name: a, service: api }}]
trusted_proxies: [{proxies}]",
            echo.address
        )));
        get_with_headers(&mut gateway.client(), "/", lines).text()
    };
    let forwarded = "X-Forwarded-For: 192.0.2.7\r\nX-Real-IP: 10.0.0.1\r\nX-Forwarded-Proto: https\r\n\
                X-Forwarded-Host: evil\r\nX-Forwarded-User: evil\r\nForwarded: for=192.0.2.8;host=evil\r\n";
    let listed = "{ address: 127.0.0.1, sets: [X-Forwarded-Proto] }";
    for proxies in [listed.to_owned(), format!("127.0.0.0/8, {listed}"), format!("{listed}, 127.0.0.0/8")] {
        let seen = seen(&proxies, forwarded);
        for line in
            ["x-real-ip: 192.0.2.7\n", "x-forwarded-proto: https\n", "x-forwarded-host: gate.example\n"]
        {
            assert!(seen.contains(line) && !seen.contains("evil"), "{seen}");
        }
    }
    assert!(seen(listed, "Forwarded: for=10.0.0.1\r\n").contains("x-real-ip: 127.0.0.1\n"));
    assert!(seen("{ address: 127.0.0.1, sets: [Forwarded] }", forwarded).contains("x-real-ip: 192.0.2.8\n"));
    let without_list = seen("{ address: 127.0.0.0/8, sets: [] }, 127.0.0.1", forwarded);
    assert!(
        without_list.contains("x-forwarded-host: evil\n") && without_list.contains("x-real-ip: 192.0.2.7\n")
    );
}
