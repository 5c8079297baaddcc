//! Tests which URLs and endpoints share a cached response.

use gogate_proxy::Purge;

use super::{CachedSite, FRESH, LOGIN, PASSWORD, ScriptedService, cache_document, send};
use crate::harness::upstream::{Gateway, yaml};

#[test]
fn ignored_parameters_reach_the_service_but_do_not_separate_responses() {
    let site = CachedSite::start("cache: { ignore_query: [fbclid, 'utm_*'] }");
    let mut client = site.send("GET /a?utm_source=mail&page=2", "");
    let pending = site.service.next_request();
    assert_eq!(pending.request.start, "GET /a?utm_source=mail&page=2 HTTP/1.1");
    pending.reply(200, FRESH, "old");
    assert_eq!(client.response().text(), "old");
    for (query, expected) in [
        ("page=2", "old"),
        ("page=2&fbclid=1&utm_medium", "old"),
        ("page=3&utm_source=mail", "new"),
        ("page=2&fbclid2=1", "new"),
        ("page=2&utm_source=mail;callback=evil", "new"),
    ] {
        assert_eq!(site.get(&format!("/a?{query}"), "").text(), expected, "{query}");
    }
}

#[test]
fn a_purge_finds_a_url_as_clients_request_it() {
    let rewrite = "replace_path: { regex: '^/(.*)$', with: /index.php, query: 'id=$1' }";
    let site = CachedSite::start(&format!("cache: {{ ignore_query: ['utm_*'] }}, {rewrite}"));
    for (requested, purged) in
        [("/7", "/7"), ("/8?utm_a=1", "/8"), ("/9?size=2", "/9?utm_b=1&size=2"), ("/6?q=\"a\"", "/6?q=\"a\"")]
    {
        site.prime(requested, "", FRESH);
        assert_eq!(site.get(requested, "").text(), "old");
        site.gateway.proxy.purge_cache(&[Purge::url(&format!("http://shop.test{purged}")).unwrap()]);
        assert_eq!(site.get(requested, "").text(), "new", "{requested}");
    }
}

#[test]
fn ignoring_all_parameters_still_separates_keys_in_the_query() {
    let keys = ["ada", "bob"]
        .map(|name| format!("{{ name: {name}, sha256: '{}' }}", gogate::config::sha256_hex(name)));
    let site = CachedSite::start(&format!(
        "cache: {{ ignore_query: ['*'] }}, api_key: {{ query: key, keys: [{}] }}",
        keys.join(", ")
    ));
    site.prime("/?key=ada&a=1", "", "Cache-Control: public, max-age=3600");
    assert_eq!(["/?key=ada&a=2", "/?key=bob&a=1"].map(|target| site.get(target, "").text()), ["old", "new"]);
}

#[test]
fn a_write_through_another_route_discards_a_response_that_is_still_being_fetched() {
    let site = CachedSite::start("cache: {}");
    let writes = "routes: [{ name: writes, match: { methods: [PUT] }, service: app }, ";
    site.gateway
        .publish(&yaml(&cache_document(site.service.address, "cache: {}").replace("routes: [", writes)));
    let mut reader = site.send("GET /", "");
    let pending = site.service.next_request();
    site.service.complete(site.send("PUT /", ""), "", "");
    pending.reply(200, FRESH, "old");
    assert_eq!(reader.response().text(), "old");
    assert_eq!(site.get("/", "").text(), "new");
}

#[test]
fn a_response_expires_when_its_endpoint_leaves_the_document() {
    let (site, good) = (CachedSite::start("cache: { stale_if_error: 1h }"), ScriptedService::start());
    let bad = site.service.address;
    for path in ["/a", "/b"] {
        site.prime(path, "", &format!("{FRESH}\r\nLast-Modified: Thu, 01 Jan 2026 00:00:00 GMT"));
    }
    let publish = |endpoints: &str| {
        let document = cache_document(bad, "cache: { stale_if_error: 1h }");
        site.gateway.publish(&yaml(&document.replace(&format!("['{bad}']"), endpoints)));
    };
    publish(&format!("['{bad}', '{}']", good.address));
    assert_eq!(site.send("GET /a", "").response().text(), "old", "a further endpoint changes nothing");

    publish(&format!("['{}']", good.address));
    for (path, status, expected) in [("/a", 200, "rolled back"), ("/b", 503, "old")] {
        let mut client = send(site.gateway.address(), &format!("GET {path}"), "");
        let pending = good.next_request();
        // An older release would confirm the newer date.
        assert_eq!(pending.request.field("if-modified-since"), None);
        pending.reply(status, if status == 200 { FRESH } else { "" }, "rolled back");
        assert_eq!(client.response().text(), expected);
    }
    assert_eq!(site.send("GET /a", "").response().text(), "rolled back");
}

#[test]
fn a_response_stays_expired_when_its_address_returns_and_replaces_no_error() {
    let (site, blue) = (CachedSite::start("cache: {}"), ScriptedService::start());
    site.prime("/", "", FRESH);
    for address in [blue.address, site.service.address] {
        site.gateway.publish(&yaml(&cache_document(address, "cache: {}")));
    }
    let mut client = site.send("GET /", "");
    site.service.next_request().reply(503, "", "");
    assert_eq!(client.response().status(), 503);
}

#[test]
fn a_redirect_that_an_ignored_parameter_may_have_caused_is_not_stored() {
    let site = CachedSite::start("cache: { ttl: 1h, ignore_query: ['utm_*'] }");
    for (target, expected) in [("/news?utm_source=mail", 200), ("/news", 301)] {
        let mut client = site.send(&format!("GET {target}"), "");
        site.service.next_request().reply(301, "Location: /news", "");
        assert_eq!(client.response().status(), 301);
        assert_eq!(site.get("/news", "").status(), expected, "{target}");
    }
}

#[test]
fn a_purge_finds_the_url_that_clients_request_from_a_trusted_proxy() {
    let site = CachedSite::start("cache: {}");
    let document = cache_document(site.service.address, "cache: { ignore_query: [ref] }");
    site.gateway.publish(&yaml(&(document + "trusted_proxies: [127.0.0.1]")));
    let (url, prefix) = (|text| Purge::url(text).unwrap(), |text| Purge::prefix(text).unwrap());
    for (path, headers, purge, expected) in [
        ("/a", "X-Forwarded-Host: WWW.test", url("https://www.test/a?ref=1"), "new"),
        ("/b", "X-Forwarded-Host: www.test", url("http://shop.test/b"), "new"),
        (
            "/c",
            "X-Forwarded-Host: www.test\r\nX-Forwarded-Prefix: /shop",
            prefix("https://www.test/shop/"),
            "new",
        ),
        ("/d", "Forwarded: for=192.0.2.1;host=www.test", url("https://www.test/d"), "new"),
        ("/e", "X-Forwarded-Port: 8443", url("https://shop.test:8443/e"), "new"),
        ("/h", "", url("http://shop.test:8080/h"), "new"),
        ("/i", "", prefix("http://shop.test:8080/i"), "new"),
        ("/f", "X-Forwarded-Host: www.test", url("https://other.test/f"), "old"),
    ] {
        site.prime(path, headers, FRESH);
        assert_eq!(site.get(path, headers).text(), "old");
        site.gateway.proxy.purge_cache(&[purge]);
        assert_eq!(site.get(path, headers).text(), expected, "{path}");
    }
    let mut client = site.send("GET /g", "X-Forwarded-Host: www.test");
    let pending = site.service.next_request();
    site.gateway.proxy.purge_cache(&[url("https://www.test/g")]);
    pending.reply(200, FRESH, "old");
    assert_eq!(client.response().text(), "old");
    assert_eq!(site.get("/g", "X-Forwarded-Host: www.test").text(), "new");
}

#[test]
fn reordering_the_hosts_of_a_route_keeps_its_responses() {
    let site = CachedSite::start("cache: {}");
    let publish = |hosts: &str| {
        let route = format!("name: app, match: {{ host: [{hosts}] }},");
        site.gateway
            .publish(&yaml(&cache_document(site.service.address, "cache: {}").replace("name: app,", &route)));
    };
    publish("shop.test, other.test");
    site.prime("/", "", FRESH);
    publish("other.test, shop.test");
    assert_eq!(site.get("/", "").text(), "old");
}

#[test]
fn a_followed_redirect_is_cached_for_each_target_unless_only_its_first_route_authenticates() {
    let service = ScriptedService::start();
    let gateway = Gateway::start(&yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ app: {{ endpoints: ['{}'] }} }}
policies: {{ pages: {{ cache: {{}} }}, login: {{ {LOGIN} }} }}
routes:
  - {{ name: old, match: {{ path: /old }}, redirect: {{ to: /new }}, follow_redirect: true }}
  - {{ name: beta, match: {{ path: /old, headers: {{ X-Beta: 'on' }} }}, redirect: {{ to: /beta }}, follow_redirect: true }}
  - {{ name: staff, match: {{ path: /staff }}, redirect: {{ to: /new }}, follow_redirect: true, policies: [login] }}
  - {{ name: app, service: app, policies: [pages] }}",
        service.address
    )));
    let site = CachedSite { gateway, service };
    site.prime("/old", "", FRESH);
    assert_eq!(site.get("/old", "").text(), "old");
    assert_eq!(site.get("/old", "X-Beta: on").text(), "new");
    site.prime("/staff", PASSWORD, "Cache-Control: public, max-age=3600");
    assert_eq!(site.get("/staff", PASSWORD).text(), "new");
}
