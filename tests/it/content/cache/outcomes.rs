//! Tests that the analysis of changes and canaries sees what the service did behind the cache.

use std::collections::BTreeMap;

use gogate::telemetry::outcomes::ErrorClass;

use super::{CachedSite, FRESH, STALE, cache_document};
use crate::harness::{
    free_address,
    upstream::{eventually, yaml},
};

/// Waits until the responses and server errors since the last call are as expected, by service.
fn await_outcomes(site: &CachedSite, expected: &[(&str, [u64; 2])]) {
    let mut sums: BTreeMap<String, [u64; 2]> = BTreeMap::new();
    eventually("the outcomes are counted", || {
        for row in site.gateway.runtime.block_on(site.gateway.proxy.take_outcomes()) {
            let [total, errors] = sums.entry(row.service.to_string()).or_default();
            *total += row.outcomes.counts.total;
            *errors += row.outcomes.counts.errors(ErrorClass::Server);
        }
        let found = sums.iter().map(|(service, counts)| (service.as_str(), *counts));
        if found.eq(expected.iter().copied()) { Ok(()) } else { Err(format!("{sums:?}")) }
    });
}

#[test]
fn hits_are_not_attributed_to_the_service() {
    let site = CachedSite::start("cache: {}");
    site.prime("/", "", FRESH);
    for _ in 0..3 {
        assert_eq!(site.get("/", "").text(), "old");
    }
    await_outcomes(&site, &[("", [3, 0]), ("app", [1, 0])]);
}

#[test]
fn a_stale_response_does_not_hide_the_failure_of_the_service() {
    for (key, expected) in [
        ("stale_if_error", &[("app", [2, 1])][..]),
        ("stale_while_revalidate", &[("", [1, 0]), ("app", [2, 1])]),
    ] {
        let site = CachedSite::start(&format!("cache: {{ {key}: 1h }}"));
        site.prime("/", "", STALE);
        let mut client = site.send("GET /", "");
        site.service.next_request().reply(500, "", "");
        assert_eq!(client.response().status(), 200);
        await_outcomes(&site, expected);
        let endpoint = site.service.address;
        site.gateway.await_metric(&format!(r#"endpoint="{endpoint}",code="500"}} 1"#));
    }
}

#[test]
fn a_background_request_is_held_in_place_of_the_clients_who_receive_a_stale_response() {
    let site = CachedSite::start("cache: { ttl: 1h }");
    let publish = |endpoint| {
        // The shorter `ttl` expires the response. Requests would not share the fetch of a response that was stale on arrival.
        let policy = "cache: { ttl: 1m, stale_if_error: 1h }";
        let document = cache_document(endpoint, policy).replace("app: {", "app: { timeouts: { hold: 5m },");
        site.gateway.publish(&yaml(&document));
    };
    site.prime("/", "", "Age: 100");
    await_outcomes(&site, &[("app", [1, 0])]);
    publish(free_address());
    for _ in 0..3 {
        assert_eq!(site.send("GET /", "").response().text(), "old");
    }
    site.gateway.await_metric("gogate_held_requests{service=\"app\"} 1");
    await_outcomes(&site, &[("", [3, 0])]);
    publish(site.service.address);
    let refresh = site.service.next_request();
    // The client does not wait for the background request.
    assert_eq!(site.send("GET /", "").response().text(), "old");
    refresh.reply(200, FRESH, "new");
}

#[test]
fn a_truncated_refresh_counts_as_a_failure() {
    let site = CachedSite::start("cache: { stale_while_revalidate: 1h }");
    site.prime("/", "", STALE);
    assert_eq!(site.send("GET /", "").response().text(), "old");
    site.service.next_request().begin_chunked_reply().send("4\r\nabcd\r\n");
    await_outcomes(&site, &[("", [1, 0]), ("app", [2, 1])]);
}

#[test]
fn a_cached_error_stays_a_hit_when_an_error_page_replaces_it() {
    let site = CachedSite::start("cache: { ttl: 1h }, error_service: { service: other, statuses: [404] }");
    let mut client = site.send("GET /", "");
    site.service.next_request().reply(404, "", "missing");
    site.service.next_request().reply(200, "", "sorry");
    assert_eq!(client.response().text(), "sorry");
    assert_eq!(site.get("/", "").status(), 404);
    await_outcomes(&site, &[("", [1, 0]), ("app", [1, 0])]);
}
