//! Tests of the `cache` policy on one node. A response is made stale by its `Age`, so that no test waits for
//! expiry.

mod keys;
mod outcomes;
mod ranges;
mod stale;
mod sticky;
mod users;

use std::{net::SocketAddr, sync::mpsc, time::Duration};

use crate::harness::upstream::{Gateway, Message, Peer, TIMEOUT, Upstream, eventually, yaml};

pub const FRESH: &str = "Cache-Control: max-age=3600";
const STALE: &str = "Cache-Control: max-age=60\r\nAge: 100\r\nETag: \"old\"";
const LOGIN: &str = "basic_auth: { users: { ada: '{SHA}GpHWL3ymc5liWkNopqtdSjuqYHM=' } }";
const PASSWORD: &str = "Authorization: Basic YWRhOnB3";

/// A service whose responses the test sends itself.
pub struct ScriptedService {
    pub address: SocketAddr,
    requests: mpsc::Receiver<PendingRequest>,
}

pub struct PendingRequest {
    request: Message,
    peer: Peer,
}

impl ScriptedService {
    pub fn start() -> Self {
        let (sender, requests) = mpsc::channel();
        let upstream = Upstream::start(move |mut peer| {
            if let Some(request) = peer.request() {
                let _ = sender.send(PendingRequest { request, peer });
            }
        });
        Self { address: upstream.address, requests }
    }

    #[track_caller]
    pub fn next_request(&self) -> PendingRequest {
        self.requests.recv_timeout(TIMEOUT).expect("the request reaches the service")
    }

    /// Returns the client's response. If the request reaches the service, the service responds with `body`.
    pub fn complete(&self, mut client: Peer, headers: &str, body: &str) -> Message {
        let response = std::thread::spawn(move || client.response());
        while !response.is_finished() {
            if let Ok(request) = self.requests.recv_timeout(Duration::from_millis(1)) {
                request.reply(200, headers, body);
            }
        }
        response.join().unwrap()
    }
}

impl PendingRequest {
    pub fn reply(mut self, status: u16, headers: &str, body: &str) {
        let (headers, length) = (header_lines(headers), body.len());
        self.peer.send(&format!(
            "HTTP/1.1 {status} OK\r\nConnection: close\r\n{headers}Content-Length: {length}\r\n\r\n{body}"
        ));
    }

    fn begin_chunked_reply(mut self) -> Peer {
        self.peer.send(&format!(
            "HTTP/1.1 200 OK\r\nConnection: close\r\n{FRESH}\r\nTransfer-Encoding: chunked\r\n\r\n"
        ));
        self.peer
    }
}

fn header_lines(headers: &str) -> String {
    if headers.is_empty() { String::new() } else { format!("{headers}\r\n") }
}

/// Sends a request such as `GET /a` for the host `shop.test`.
pub fn send(gateway: SocketAddr, request: &str, headers: &str) -> Peer {
    let mut client = Peer::connect(gateway);
    client.send(&format!("{request} HTTP/1.1\r\nHost: shop.test\r\n{}\r\n", header_lines(headers)));
    client
}

pub fn cache_document(service: SocketAddr, policy: &str) -> String {
    format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}\n\
         services: {{ app: {{ endpoints: ['{service}'] }}, other: {{ endpoints: ['{service}'] }} }}\n\
         policies: {{ pages: {{ {policy} }} }}\n\
         routes: [{{ name: app, service: app, policies: [pages] }}]\n"
    )
}

struct CachedSite {
    gateway: Gateway,
    service: ScriptedService,
}

impl CachedSite {
    fn start(policy: &str) -> Self {
        let service = ScriptedService::start();
        Self { gateway: Gateway::start(&yaml(&cache_document(service.address, policy))), service }
    }

    fn send(&self, request: &str, headers: &str) -> Peer {
        send(self.gateway.address(), request, headers)
    }

    /// Requests `path`, and lets the service respond with the body `old`.
    fn prime(&self, path: &str, request_headers: &str, response_headers: &str) {
        let response = self.service.complete(
            self.send(&format!("GET {path}"), request_headers),
            response_headers,
            "old",
        );
        assert_eq!(response.text(), "old", "{response:?}");
    }

    /// Requests `path`. On a miss, the service responds with the body `new`, which is not stored.
    fn get(&self, path: &str, headers: &str) -> Message {
        self.service.complete(self.send(&format!("GET {path}"), headers), "Cache-Control: no-store", "new")
    }
}

#[test]
fn a_response_is_reused_only_if_its_headers_and_both_requests_allow_it() {
    let site = CachedSite::start("cache: { ttl: 1h }");
    let cases = [
        ("", "", "", true),
        ("", "", "Cookie: a=1", false),
        ("Cookie: a=1", "", "", false),
        ("Cookie: a=1", "Cache-Control: public", "", false),
        ("Cookie: a=1", FRESH, "Cookie: a=2", true),
        (PASSWORD, FRESH, "", false),
        ("", FRESH, PASSWORD, false),
        ("X-Api-Key: 1", FRESH, "X-Api-Key: 2", false),
        (PASSWORD, "Cache-Control: public, max-age=3600", "", true),
        (PASSWORD, "Cache-Control: s-maxage=3600", PASSWORD, true),
        ("User-Agent: a\r\nSec-Fetch-User: ?1", "", "", true),
        ("Cache-Control: no-store", FRESH, "", false),
        ("X-HTTP-Method-Override: HEAD", FRESH, "", false),
        ("", "Cache-Control: public, max-age=3600\r\nSet-Cookie: a=1", "", false),
        ("", "Cache-Control: max-age=3600; Private", "", false),
        ("", "Cache-Control: a=\"b, private, c\"", "", true),
        ("", "Cache-Control: max-age=soon", "", false),
        ("", "Cache-Control: max-age=99999999999999999999999", "", true),
        ("", "Expires: 0", "", false),
        ("", "X-Accel-Expires: 0", "", false),
        ("", "Pragma: no-cache", "", false),
        ("", "Content-Type: text/event-stream", "", false),
        ("", "Vary: *", "", false),
        ("Accept-Language: de", "Vary: Accept-Language", "Accept-Language: DE", true),
        ("Accept-Language: de", "Vary: Accept-Language", "", false),
        ("Accept-Encoding: br", "Content-Encoding: br", "", false),
        ("", FRESH, "Origin: https://a.test", false),
        ("Origin: https://a.test", "Access-Control-Allow-Origin: *", "Origin: https://b.test", true),
    ];
    for (number, case @ (first, response, second, is_reused)) in cases.into_iter().enumerate() {
        let path = format!("/{number}");
        site.prime(&path, first, response);
        assert_eq!(site.get(&path, second).text(), if is_reused { "old" } else { "new" }, "{case:?}");
    }
}

#[test]
fn authentication_precedes_hits_and_restricts_storing() {
    let site = CachedSite::start(&format!("cache: {{}}, {LOGIN}, request_headers: {{ remove: [X-User] }}"));
    site.prime("/mine", PASSWORD, FRESH);
    assert_eq!(site.get("/mine", PASSWORD).text(), "new");
    site.prime("/logo", PASSWORD, "Cache-Control: public, max-age=3600");
    assert_eq!(site.get("/logo", PASSWORD).text(), "old");
    assert_eq!(site.get("/logo", "").status(), 401);
}

#[test]
fn error_service_does_not_count_as_authentication() {
    let site = CachedSite::start("cache: { ttl: 1h }, error_service: { service: other }");
    site.prime("/", "", "");
    assert_eq!(site.get("/", "").text(), "old");
}

#[test]
fn response_policies_apply_to_each_hit() {
    let cors = "cors: { allowed_origins: ['https://a.test', 'https://b.test'] }";
    let site = CachedSite::start(&format!("cache: {{ ttl: 1h }}, {cors}, compress: {{ min_bytes: 0 }}"));
    site.prime("/", "Origin: https://a.test", "Content-Type: text/plain\r\nX-Request-Id: first");
    let hit = site.get("/", "Origin: https://b.test\r\nAccept-Encoding: gzip");
    let headers = ["cache-status", "access-control-allow-origin", "content-encoding", "x-request-id"];
    assert_eq!(
        headers.map(|name| hit.field(name)),
        [Some("gogate; hit"), Some("https://b.test"), Some("gzip"), None]
    );
    site.gateway.await_metric(r#"gogate_cache_requests_total{route="app",service="app",result="hit"} 1"#);
}

#[test]
fn a_conditional_miss_fills_the_cache_for_head_and_range_requests() {
    let site = CachedSite::start("cache: { ttl: 1h }");
    let mut client = site.send("GET /", "If-None-Match: W/\"a\"");
    let pending = site.service.next_request();
    assert_eq!(pending.request.field("if-none-match"), None);
    pending.reply(200, "ETag: \"a\"", "0123456789");
    assert_eq!(client.response().status(), 304);
    for (headers, status, body) in [
        ("If-None-Match: \"b\"", 200, "0123456789"),
        ("If-None-Match: \"b\", \"a\"", 304, ""),
        ("Range: bytes=2-3", 206, "23"),
        ("Range: bytes=-2\r\nIf-Range: \"a\"", 206, "89"),
        ("Range: bytes=-2\r\nIf-Range: \"b\"", 200, "0123456789"),
        ("Range: bytes=10-", 416, ""),
    ] {
        let response = site.get("/", headers);
        assert_eq!((response.status(), &*response.text()), (status, body), "{headers}");
    }
    assert_eq!(site.send("HEAD /", "").response_to_head().field("content-length"), Some("10"));
}

#[test]
fn revalidation_renews_a_response_unless_it_sets_a_cookie() {
    let site = CachedSite::start("cache: {}");
    for (path, headers, cookie, afterwards) in
        [("/a", FRESH, None, "old"), ("/b", "Set-Cookie: a=1", Some("a=1"), "new")]
    {
        site.prime(path, "", STALE);
        let mut client = site.send(&format!("GET {path}"), "");
        let pending = site.service.next_request();
        assert_eq!(pending.request.field("if-none-match"), Some("\"old\""));
        pending.reply(304, headers, "");
        let response = client.response();
        assert_eq!((&*response.text(), response.field("set-cookie")), ("old", cookie));
        assert_eq!(site.get(path, "").text(), afterwards);
    }
}

#[test]
fn revalidation_neither_shortens_vary_nor_strengthens_the_etag() {
    let (site, german) = (CachedSite::start("cache: {}"), "Accept-Language: de");
    site.prime("/", german, &STALE.replace("ETag: ", "Vary: Accept, Accept-Language\r\nETag: W/"));
    let mut client = site.send("GET /", german);
    site.service.next_request().reply(304, "Vary: Accept\r\nETag: \"old\"", "");
    assert_eq!(client.response().field("etag"), Some("W/\"old\""));
    assert_eq!(site.get("/", german).text(), "old");
    assert_eq!(site.get("/", "Accept-Language: en").text(), "new");
}

#[test]
fn a_range_of_an_empty_response_is_ignored() {
    let site = CachedSite::start("cache: {}");
    site.service.complete(site.send("GET /", ""), FRESH, "");
    let hit = site.get("/", "Range: bytes=0-");
    assert_eq!((hit.status(), &*hit.text()), (200, ""));
}

#[test]
fn a_stale_response_is_served_during_one_background_refresh() {
    let site = CachedSite::start("cache: { stale_while_revalidate: 1h }");
    site.prime("/", "", STALE);
    for _ in 0..3 {
        assert_eq!(site.send("GET /", "").response().text(), "old");
    }
    site.service.next_request().reply(200, FRESH, "new");
    eventually("the refresh is stored", || {
        let text = site.send("GET /", "").response().text();
        if text == "new" { Ok(()) } else { Err(text) }
    });
    assert!(site.service.requests.try_recv().is_err());
}

#[test]
fn a_stale_response_replaces_only_server_errors_within_its_time() {
    let site = CachedSite::start("cache: { stale_if_error: 1h }");
    for (path, headers, status, expected) in [
        ("/down", STALE, 503, 200),
        ("/deleted", STALE, 404, 404),
        ("/ancient", "Cache-Control: max-age=60\r\nAge: 4000\r\nETag: \"a\"", 503, 503),
        ("/balance", "Cache-Control: max-age=60, must-revalidate\r\nAge: 100\r\nETag: \"a\"", 503, 503),
    ] {
        site.prime(path, "", headers);
        let mut client = site.send(&format!("GET {path}"), "");
        site.service.next_request().reply(status, "", "");
        assert_eq!(client.response().status(), expected, "{path}");
    }
}

#[test]
fn concurrent_misses_share_one_fetch_although_its_client_does_not_read() {
    let site = CachedSite::start("cache: {}");
    let _first = site.send("GET /", "");
    let pending = site.service.next_request();
    let others: Vec<Peer> = (0..6).map(|_| site.send("GET /", "")).collect();
    pending.reply(200, FRESH, &"x".repeat(6 << 20));
    for client in others {
        assert_eq!(site.service.complete(client, FRESH, "second fetch").body.len(), 6 << 20);
    }
}

#[test]
fn requests_for_a_private_response_reach_the_service_together() {
    let site = CachedSite::start("cache: {}");
    let mut clients: Vec<Peer> = (0..4).map(|_| site.send("GET /", "")).collect();
    site.service.next_request().reply(200, "Cache-Control: private", "first");
    let mut pending: Vec<_> = (1..4).map(|_| site.service.next_request()).collect();
    clients.push(site.send("GET /", "If-None-Match: \"mine\""));
    pending.push(site.service.next_request());
    assert_eq!(pending[3].request.field("if-none-match"), Some("\"mine\""));
    pending.into_iter().for_each(|request| request.reply(200, "Cache-Control: private", "own"));
    assert_eq!(clients.iter_mut().map(Peer::response).filter(|response| response.text() == "own").count(), 4);
}

#[test]
fn a_request_stops_waiting_behind_a_long_poll_after_the_lock_timeout() {
    let site = CachedSite::start("cache: { lock_timeout: 10ms }");
    let _first = site.send("GET /events", "Cookie: user=ada");
    let _long_poll = site.service.next_request();
    let mut second = site.send("GET /events", "Cookie: user=bob");
    site.service.next_request().reply(200, "Cache-Control: no-store", "for bob");
    assert_eq!(second.response().text(), "for bob");
}

#[test]
fn a_body_streams_to_its_client_and_is_stored_only_if_complete_and_small() {
    let site = CachedSite::start("cache: { max_object: 8 }");
    for (path, rest, expected, afterwards) in [
        ("/small", "2\r\nef\r\n0\r\n\r\n", "ef", "abcdef"),
        ("/large", "5\r\nefghi\r\n2\r\njk\r\n0\r\n\r\n", "efghijk", "new"),
    ] {
        let mut client = site.send(&format!("GET {path}"), "");
        let mut service = site.service.next_request().begin_chunked_reply();
        service.send("4\r\nabcd\r\n");
        client.head();
        assert_eq!(client.chunk(), b"abcd");
        service.send(rest);
        let chunks = std::iter::repeat_with(|| client.chunk()).take_while(|chunk| !chunk.is_empty());
        assert_eq!(chunks.flatten().collect::<Vec<u8>>(), expected.as_bytes());
        assert_eq!(site.get(path, "").text(), afterwards);
    }
    let mut client = site.send("GET /truncated", "");
    site.service.next_request().begin_chunked_reply().send("4\r\nabcd\r\n");
    assert!(!client.response().whole);
    assert_eq!(site.get("/truncated", "").text(), "new");
}

#[test]
fn a_popular_large_body_stays_intact_and_releases_its_memory_when_invalidated() {
    let site = CachedSite::start("cache: {}");
    let body: String = (0..100_000).map(|number: u32| number.to_string()).collect();
    site.service.complete(site.send("GET /", ""), FRESH, &body);
    for _ in 0..20 {
        assert!(site.get("/", "").body == body.as_bytes());
    }
    assert_eq!(site.get("/", "Range: bytes=2-3").text(), "23");
    site.service.complete(site.send("DELETE /", ""), "", "");
    site.gateway.await_metric("gogate_cache_bytes 0");
}

#[test]
fn popular_large_bodies_stay_intact_while_a_client_does_not_read() {
    let site = CachedSite::start("cache: {}");
    let [first, second] = [0..180_000, 500_000..550_000]
        .map(|numbers| numbers.map(|number: u32| number.to_string()).collect::<String>());
    site.service.complete(site.send("GET /first", ""), FRESH, &first);
    site.service.complete(site.send("GET /second", ""), FRESH, &second);
    let mut stalled = Peer::connect(site.gateway.address());
    for _ in 0..20 {
        assert!(site.get("/first", "").body == first.as_bytes());
    }
    // The unread responses fill the socket's buffer, so that one of them is written only in part.
    for _ in 0..30 {
        stalled.send("GET /first HTTP/1.1\r\nHost: shop.test\r\n\r\n");
        assert!(site.get("/second", "").body == second.as_bytes());
    }
    for _ in 0..30 {
        assert!(stalled.response().body == first.as_bytes());
    }
}

#[test]
fn only_a_successful_unsafe_request_invalidates_its_url() {
    let site = CachedSite::start("cache: {}");
    site.prime("/", "", FRESH);
    for (status, afterwards) in [(403, "old"), (200, "new")] {
        let mut client = site.send("DELETE /", "");
        site.service.next_request().reply(status, "", "");
        assert_eq!(client.response().field("cache-status"), Some("gogate; fwd=method"));
        assert_eq!(site.get("/", "").text(), afterwards);
    }
}

#[test]
fn responses_survive_only_unrelated_changes_of_the_document() {
    let site = CachedSite::start("cache: {}");
    site.prime("/", "", FRESH);
    let original = cache_document(site.service.address, "cache: {}");
    for (from, to, expected) in [
        ("routes: [", "routes: [{ name: b, match: { path: /b }, service: other }, ", "old"),
        ("cache: {}", "cache: {}, compress: {}", "old"),
        ("cache: {}", "cache: {}, add_prefix: /v2", "new"),
        ("cache: {}", "cache: {}, request_headers: { set: { X-Tenant: b } }", "new"),
        ("service: app", "service: other", "new"),
        ("name: app", "name: renamed", "new"),
    ] {
        site.gateway.publish(&yaml(&original.replace(from, to)));
        assert_eq!(site.get("/", "").text(), expected, "{to}");
    }
}

#[test]
fn forwarding_headers_of_a_trusted_proxy_separate_responses() {
    let site = CachedSite::start("cache: {}");
    let proxies = "trusted_proxies: [{ address: 127.0.0.1, sets: [X-Forwarded-Proto, X-Forwarded-Host] }]";
    site.gateway.publish(&yaml(&(cache_document(site.service.address, "cache: {}") + proxies)));
    site.prime("/", "", FRESH);
    for (headers, expected) in [
        ("X-Forwarded-For: 192.0.2.1", "old"),
        ("X-Forwarded-Proto: https", "new"),
        ("X-Forwarded-Host: b.test", "new"),
    ] {
        assert_eq!(site.get("/", headers).text(), expected, "{headers}");
    }
}

#[test]
fn a_scan_neither_exceeds_the_memory_nor_evicts_a_popular_response() {
    const MEMORY_BYTES: u64 = 1 << 20;
    let site = CachedSite::start("cache: {}");
    site.gateway.proxy.set_cache_memory(MEMORY_BYTES);
    site.prime("/popular", "", FRESH);
    assert_eq!(site.get("/popular", "").text(), "old");
    let body = "x".repeat(50 << 10);
    for number in 0..200 {
        site.service.complete(site.send(&format!("GET /{number}"), ""), FRESH, &body);
    }
    assert_eq!(site.get("/popular", "").text(), "old");
    assert_eq!(site.get("/100", "").text(), "new");
    assert_eq!(site.get("/199", "").body.len(), body.len());
    let metrics = site.gateway.metrics();
    let used: u64 =
        metrics.lines().find_map(|line| line.strip_prefix("gogate_cache_bytes ")).unwrap().parse().unwrap();
    assert!((MEMORY_BYTES / 2..=MEMORY_BYTES).contains(&used), "{used}");
}
