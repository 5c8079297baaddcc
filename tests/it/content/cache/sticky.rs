//! Tests the cache in front of services with sticky sessions.

use std::collections::BTreeSet;

use super::{CachedSite, FRESH, cache_document};
use crate::harness::{
    free_address,
    upstream::{Message, yaml},
};

fn cookie(response: &Message) -> String {
    format!("Cookie: {}", response.field("set-cookie").unwrap().split(';').next().unwrap())
}

#[test]
fn hits_spread_new_sessions_over_the_endpoints() {
    let site = CachedSite::start("cache: {}");
    let document = cache_document(site.service.address, "cache: {}");
    site.prime("/", "", FRESH);
    let sticky = format!("app: {{ sticky: {{ cookie: pin }}, endpoints: ['{}', ", free_address());
    site.gateway.publish(&yaml(&document.replace("app: { endpoints: [", &sticky)));
    let cookies: BTreeSet<_> = (0..4).map(|_| cookie(&site.send("GET /", "").response())).collect();
    assert_eq!(cookies.len(), 2, "{cookies:?}");
}

#[test]
fn only_a_cookie_that_the_gateway_has_set_leaves_ttl_in_effect() {
    let site = CachedSite::start("cache: {}");
    let document = cache_document(site.service.address, "cache: { ttl: 1h }")
        .replace("other: {", "other: { sticky: { cookie: pin },")
        .replace("routes: [", "routes: [{ name: api, match: { path: /api }, service: other }, ");
    site.gateway.publish(&yaml(&document));
    let own = cookie(&site.get("/api", ""));
    site.prime("/", "", "");
    let mixed = format!("{own}; session=ada");
    for (cookies, expected) in
        [(&*own, "old"), (&mixed, "new"), ("Cookie: pin=0123456789abcdef", "new"), ("Cookie: pin=ada", "new")]
    {
        assert_eq!(site.get("/", cookies).text(), expected, "{cookies}");
    }
}

#[test]
fn a_client_stays_with_its_service_if_the_route_removes_cookies() {
    let site = CachedSite::start("cache: {}");
    let document = cache_document(site.service.address, "cache: { ttl: 1h }")
        .replace("{ endpoints:", "{ sticky: { cookie: pin }, endpoints:")
        .replace("policies: { pages:", "policies: { bare: { request_headers: { remove: [Cookie] } }, pages:")
        .replace(
            "service: app, policies: [pages]",
            "split: [{ service: app, weight: 1 }, { service: other, weight: 1 }], policies: [bare, pages]",
        );
    site.gateway.publish(&yaml(&document));
    let own = cookie(&site.service.complete(site.send("GET /", ""), "", "old"));
    for _ in 0..4 {
        let response = site.get("/", &own);
        assert_eq!(response.text(), "old");
        assert!(response.field("set-cookie").is_none(), "{response:?}");
    }
}
