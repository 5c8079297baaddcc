//! Tests that purges of the response cache reach all nodes.

use gogate_proto::v1::{PurgeCacheRequest, cache_client::CacheClient};
use rustix::process::Signal;
use serde_json::json;

use super::cache::{FRESH, ScriptedService, cache_document, send};
use crate::harness::{TestCluster, json, upstream::eventually};

struct CachingCluster {
    cluster: TestCluster,
    service: ScriptedService,
}

impl CachingCluster {
    fn start(nodes: usize) -> Self {
        let (cluster, service) = (TestCluster::start(nodes), ScriptedService::start());
        cluster.apply(0, &cache_document(service.address, "cache: {}").replace(":0'", ":8080'"));
        Self { cluster, service }
    }

    /// Requests a page, and returns whether it was cached. Afterwards, it is cached with its path as a tag.
    fn is_hit(&self, node: usize, path: &str, headers: &str) -> bool {
        let client = send(self.cluster.web(node), &format!("GET {path}"), headers);
        let headers = format!("{FRESH}\r\nVary: Accept\r\nCache-Tag: all, {path}");
        self.service.complete(client, &headers, "").field("cache-status") == Some("gogate; hit")
    }

    fn purge(&self, node: usize, flag: &str, value: &str) -> String {
        let (code, output, errors) = self.cluster.cli(Some(node), &["cache", "purge", flag, value]);
        assert_eq!(code, Some(0), "{errors}");
        output
    }
}

#[test]
fn a_purge_reaches_all_variants_on_all_nodes_and_a_node_that_returns() {
    let site = CachingCluster::start(3);
    let assert_hits = |expected: [bool; 3]| {
        for (node, variant) in (0..3).flat_map(|node| [(node, "Accept: a"), (node, "Accept: b")]) {
            assert_eq!(["/a", "/a?b", "/%C3%A4"].map(|path| site.is_hit(node, path, variant)), expected);
        }
    };
    assert_hits([false; 3]);
    for (node, flag, value, expected) in [
        (0, "--url", "https://SHOP.test:443/a", [false, true, true]),
        (0, "--url", "http://shop.test/ä", [true, true, false]),
        (1, "--prefix", "http://shop.test/a", [false, false, true]),
        (1, "--prefix", "http://shop.te", [true; 3]),
        (2, "--tag", "/a", [false, true, true]),
    ] {
        site.purge(node, flag, value);
        assert_hits(expected);
    }
    assert_eq!(site.cluster.cli(Some(2), &["cache", "purge", "--all"]).1, "purged on all nodes\n");
    assert_hits([false; 3]);
    let leader = site.cluster.leader();
    let paused = (leader + 1) % 3;
    site.cluster.signal(paused, Signal::STOP);
    assert_eq!(site.purge(leader, "--tag", "/a"), "purged on all reachable nodes\n");
    site.cluster.signal(paused, Signal::CONT);
    eventually("the node applies the purge", || {
        if site.is_hit(paused, "/a", "Accept: a") { Err("still cached".into()) } else { Ok(()) }
    });
    assert!(site.is_hit(paused, "/a?b", "Accept: a"));
}

#[test]
fn spellings_of_percent_escapes_are_stored_apart_and_purged_together() {
    let site = CachingCluster::start(1);
    let hits = || ["/%C3%A4", "/%c3%a4"].map(|path| site.is_hit(0, path, ""));
    assert_eq!([hits(), hits()], [[false; 2], [true; 2]]);
    for (flag, value) in [("--url", "http://shop.test/ä"), ("--prefix", "http://shop.test/%c3")] {
        site.purge(0, flag, value);
        assert_eq!(hits(), [false; 2], "{flag}");
    }
}

#[test]
fn a_response_that_was_requested_before_a_purge_is_not_stored() {
    let site = CachingCluster::start(1);
    for (path, flag, value, is_stored) in [
        ("/a", "--url", "http://shop.test/a", false),
        ("/b", "--prefix", "http://shop.test", false),
        ("/c", "--tag", "sale", false),
        ("/d", "--tag", "other", true),
    ] {
        let mut client = send(site.cluster.web(0), &format!("GET {path}"), "");
        let pending = site.service.next_request();
        site.purge(0, flag, value);
        pending.reply(200, &format!("{FRESH}\r\nSurrogate-Key: shoes sale"), "old");
        assert_eq!(client.response().text(), "old");
        assert_eq!(site.is_hit(0, path, ""), is_stored, "{flag} {value}");
    }
    let (_, stats) = json(site.cluster.admin(0), "GET", "/v1/stats", "");
    assert_eq!(stats["routes"][0]["cache"], json!({ "hit": 1, "miss": 7 }));
}

#[tokio::test]
async fn only_a_purge_with_one_valid_selector_is_accepted() {
    let site = CachingCluster::start(1);
    let admin = site.cluster.admin(0);
    assert!(!site.is_hit(0, "/a", ""));
    for body in [
        json!({}),
        json!({ "url": "/a" }),
        json!({ "url": format!("http://shop.test/{}", "a".repeat(5000)) }),
        json!({ "prefix": "http://shop.test/*" }),
        json!({ "tag": "all, /a" }),
        json!({ "tag": "all", "url": "http://shop.test/a" }),
        json!({ "all": false }),
        json!({ "all": true, "tag": "all" }),
    ] {
        assert_eq!(json(admin, "POST", "/v1/cache/purge", &body.to_string()).0, 422, "{body}");
    }
    assert!(site.is_hit(0, "/a", ""));
    let mut client = CacheClient::connect(format!("http://{admin}")).await.unwrap();
    client.purge(PurgeCacheRequest { tag: "all".into(), ..PurgeCacheRequest::default() }).await.unwrap();
    assert!(!site.is_hit(0, "/a", ""));
}
