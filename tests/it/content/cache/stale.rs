//! Tests which events remove a stale response.

use super::{CachedSite, STALE, cache_document};
use crate::harness::upstream::yaml;

const VISITOR: &str = "Cookie: session=ada";

/// Lets the service respond to one request with `status` and `headers`, and returns the status that the client receives.
fn respond(site: &CachedSite, path: &str, request_headers: &str, status: u16, headers: &str) -> u16 {
    let mut client = site.send(&format!("GET {path}"), request_headers);
    site.service.next_request().reply(status, headers, "");
    client.response().status()
}

#[test]
fn a_stale_response_stays_only_if_the_unshared_response_may_be_personal() {
    let site = CachedSite::start("cache: { stale_if_error: 1h }");
    let by_cookie = format!("{STALE}\r\nVary: Cookie");
    for (path, stored, visitor, status, expected) in [
        ("/personal", STALE, VISITOR, 200, 200),
        ("/redirected", STALE, VISITOR, 302, 200),
        ("/now-private", STALE, "", 200, 503),
        ("/withdrawn", STALE, VISITOR, 403, 503),
        ("/deleted", STALE, VISITOR, 404, 503),
        ("/own", &by_cookie, VISITOR, 200, 503),
    ] {
        site.prime(path, visitor, stored);
        respond(&site, path, visitor, status, "Cache-Control: private");
        assert_eq!(respond(&site, path, visitor, 503, ""), expected, "{path}");
    }
}

#[test]
fn a_visitor_with_a_personal_page_stops_receiving_the_stale_page_during_refreshes() {
    let site = CachedSite::start("cache: {}");
    site.prime("/", "", STALE);
    assert_eq!(site.get("/", VISITOR).text(), "new");
    site.gateway
        .publish(&yaml(&cache_document(site.service.address, "cache: { stale_while_revalidate: 1h }")));
    assert_eq!(site.get("/", VISITOR).text(), "new");
    assert_eq!(site.send("GET /", "").response().text(), "old");
}

#[test]
fn changed_times_apply_to_the_stored_responses() {
    let site = CachedSite::start("cache: { ttl: 1h }");
    let publish = |keys: &str| {
        site.gateway.publish(&yaml(&cache_document(site.service.address, &format!("cache: {{ {keys} }}"))));
    };
    site.prime("/", "", "Age: 100");
    publish("ttl: 2h, lock_timeout: 1s");
    assert_eq!(site.get("/", "").text(), "old");
    for (keys, expected) in
        [("ttl: 1m", 503), ("ttl: 1m, stale_if_error: 1h", 200), ("ttl: 1m, stale_if_error: 1s", 503)]
    {
        publish(keys);
        assert_eq!(respond(&site, "/", "", 503, ""), expected, "{keys}");
    }
}
