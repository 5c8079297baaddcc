//! Tests that requests for ranges fill the cache.

use super::{CachedSite, FRESH};

const VIDEO: &str = "0123456789";

/// Requests a range, and lets the service respond with the bytes up to `last`.
fn request_range(site: &CachedSite, path: &str, range: &str, last: usize, headers: &str) {
    let mut client = site.send(&format!("GET {path}"), &format!("Range: {range}"));
    let pending = site.service.next_request();
    assert_eq!(pending.request.field("range"), Some(range), "{path}");
    pending.reply(206, &format!("{headers}\r\nContent-Range: bytes 0-{last}/10"), &VIDEO[..=last]);
    let response = client.response();
    assert_eq!((response.status(), &*response.text()), (206, &VIDEO[..=last]));
}

#[test]
fn a_range_of_everything_is_stored_as_the_complete_response() {
    let site = CachedSite::start("cache: {}");
    request_range(&site, "/", "bytes=0-", 9, FRESH);
    let whole = site.get("/", "");
    assert_eq!((whole.status(), &*whole.text(), whole.field("content-range")), (200, VIDEO, None));
    assert_eq!(site.get("/", "Range: bytes=4-5").text(), "45");
}

#[test]
fn a_partial_response_starts_one_fetch_of_the_complete_response() {
    let site = CachedSite::start("cache: {}");
    // Safari begins with two bytes, and some services limit the size of a range.
    for (path, range) in [("/safari", "bytes=0-1"), ("/limited", "bytes=0-")] {
        request_range(&site, path, range, 1, FRESH);
        let completion = site.service.next_request();
        assert_eq!(completion.request.field("range"), None);
        request_range(&site, path, "bytes=0-2", 2, FRESH);
        completion.reply(200, FRESH, VIDEO);
        assert_eq!(site.get(path, "").text(), VIDEO);
    }
}

#[test]
fn a_response_that_could_not_be_stored_is_not_completed() {
    for (policy, headers) in
        [("cache: { max_object: 9 }", FRESH), ("cache: {}", "Cache-Control: private, max-age=60")]
    {
        let site = CachedSite::start(policy);
        // A fetch of the complete response would arrive before the next range, and it has no `Range` header.
        for _ in 0..3 {
            request_range(&site, "/", "bytes=0-1", 1, headers);
        }
    }
}

#[test]
fn a_failed_fetch_of_the_complete_response_is_not_repeated_for_every_range() {
    let site = CachedSite::start("cache: {}");
    request_range(&site, "/", "bytes=0-1", 1, FRESH);
    site.service.next_request().reply(500, "", "");
    site.gateway.await_metric(r#"code="500"} 1"#);
    for _ in 0..3 {
        request_range(&site, "/", "bytes=0-1", 1, FRESH);
    }
}
