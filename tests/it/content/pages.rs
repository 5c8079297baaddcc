//! Tests `files.pages` and `files.media_types`, for published sites and for directories.

use std::net::SocketAddr;

use serde_json::json;

use super::{
    files::{PAGE, document, fetch, write_files},
    sites::{publish, start_with_route},
};
use crate::harness::TestCluster;

const SITE: &[(&str, &str)] = &[
    ("index.html", "home"),
    ("about.html", "about"),
    ("blog.html", "all posts"),
    ("blog/first.html", "first post"),
    ("guide/index.html", "guide"),
    ("404.html", "missing"),
    ("de/404.html", "fehlt"),
    ("app/index.html", "application"),
    ("app/main.js", "script"),
    ("model.Gcode", "G28"),
    ("_worker.js/env.mjs", "secret"),
    (
        "_redirects",
        "/old/* /blog/:splat#top 302\n/app/* /app/index.html 200\n/gone /404.html 410\n/rules /_headers 200\n",
    ),
    ("_headers", "/*\n  X-Frame-Options: SAMEORIGIN\n/app/*\n  Cache-Control: max-age=60\n"),
];

/// Returns the status, followed by the location of a redirect or else by the body.
fn result(web: SocketAddr, path: &str) -> String {
    let response = fetch(web, path, &[PAGE]);
    format!(
        "{} {}",
        response.status,
        response.header("location").map_or_else(|| response.text(), str::to_owned)
    )
}

#[test]
fn sites_and_directories_are_served_as_their_generators_expect() {
    let cluster = TestCluster::start(1);
    let (root, web) = (cluster.dir.path().join("www"), cluster.web(0));
    write_files(&root, SITE);
    publish(&cluster, SITE);
    for (source, name) in [("site", json!("shop")), ("root", json!(root))] {
        let files = json!({ source: name, "pages": true, "media_types": { "gcode": "text/x.gcode" } });
        cluster.apply(0, &document(&files));
        for (path, expected) in [
            ("/", "200 home"),
            ("/about", "200 about"),
            ("/about.html", "200 about"),
            ("/about/?a=1", "308 /about?a=1"),
            ("/blog", "200 all posts"),
            ("/guide", "308 /guide/"),
            ("/nothing", "404 missing"),
            ("/de/a/b", "404 fehlt"),
            ("/.env", "404 missing"),
            ("/_worker.js/env.mjs", "404 missing"),
            ("/_redirects", "404 missing"),
            ("/%5Fheaders", "404 missing"),
            ("/rules", "404 missing"),
            ("/old/first?a=1", "302 /blog/first?a=1#top"),
            ("/docs/old/first", "302 /docs/blog/first#top"),
            ("/app/orders/42", "200 application"),
            ("/app/main.js", "200 script"),
            ("/gone", "410 missing"),
        ] {
            assert_eq!(result(web, path), expected, "{path} in {files}");
        }
        let script = fetch(web, "/app/main.js", &[]);
        assert_eq!(
            ["x-frame-options", "cache-control"].map(|name| script.header(name)),
            [Some("SAMEORIGIN"), Some("max-age=60")]
        );
        assert_eq!(
            fetch(web, "/nothing", &[("if-none-match", "*"), ("range", "bytes=0-1")]).text(),
            "missing"
        );
        assert_eq!(fetch(web, "/model.Gcode", &[]).header("content-type"), Some("text/x.gcode"));
    }
}

#[test]
fn the_rules_change_with_the_version_and_cannot_remove_the_headers_of_a_policy() {
    let cluster = TestCluster::start(1);
    cluster.apply(
        0,
        "listeners: { web: { address: '127.0.0.1:8080' } }
policies: { frames: { response_headers: { set: { X-Frame-Options: DENY } } } }
routes: [{ name: shop, files: { site: shop, pages: true }, policies: [frames] }]",
    );
    assert!(!publish(&cluster, SITE).contains("hint"));
    assert_eq!(fetch(cluster.web(0), "/", &[]).header("x-frame-options"), Some("DENY"));
    publish(&cluster, &[("index.html", "2"), ("_headers", "/*\n  ! X-Frame-Options")]);
    assert_eq!(fetch(cluster.web(0), "/", &[]).header("x-frame-options"), Some("DENY"));
    assert_eq!(["/old/first", "/about"].map(|path| fetch(cluster.web(0), path, &[PAGE]).status), [404; 2]);

    publish(&cluster, &[("index.html", "3"), ("feed.xml", "feed"), ("old.js", "script")]);
    publish(&cluster, &[("index.html", "4"), ("_redirects", "/feed.xml /rss\n/* /index.html 200")]);
    assert_eq!(fetch(cluster.web(0), "/feed.xml", &[]).header("location"), Some("/rss"));
    assert_eq!(fetch(cluster.web(0), "/old.js", &[]).text(), "script");
}

#[test]
fn a_publication_names_unsupported_lines_and_hints_at_pages() {
    let cluster = start_with_route(1);
    let redirects = "/api/* https://api.example.com/:splat 200\n/about /team\n";
    let diagnostics = publish(
        &cluster,
        &[("index.html", ""), ("about.html", ""), ("_redirects", redirects), ("_headers", "/*\nnonsense")],
    );
    for expected in [
        "_redirects:1 is ignored: a rule cannot proxy",
        "about.html takes precedence",
        "_headers:2 is ignored",
        "add `pages: true`",
    ] {
        assert!(diagnostics.contains(expected), "{diagnostics}");
    }
    assert_eq!(fetch(cluster.web(0), "/_redirects", &[]).text(), redirects);
}

#[test]
fn a_file_that_its_site_protects_or_hides_is_not_served_under_any_name_or_after_its_removal() {
    let cluster = TestCluster::start(1);
    cluster.apply(0, &document(&json!({ "site": "shop", "pages": true })));
    let status = |path| fetch(cluster.web(0), path, &[]).status;
    let rules = [
        (
            "_headers",
            "https://shop.test/Staff.html\n  Basic-Auth: ada:secret\n/pay\n  Basic-Auth: ada:secret\n",
        ),
        (
            "_redirects",
            "/paid/* 200! Role=member\n/free/* /paid/:splat 200\n/draft.html / 404!\n/data/* / 404!\n",
        ),
    ];
    let files = [
        "index.html",
        "staff.html",
        "pay.html.gz",
        "paid/a.js",
        "draft.html",
        "data/a.json",
        "dump.sql",
        "main.js",
    ];
    publish(&cluster, &[&files.map(|file| (file, "text"))[..], &rules].concat());
    assert_eq!(
        ["/staff", "/paid/a.js", "/free/a.js", "/draft", "/dump.sql"].map(status),
        [403, 403, 403, 404, 200]
    );
    cluster.apply(0, &document(&json!({ "site": "shop" })));
    assert_eq!(["/staff.html", "/paid/a.js", "/_headers", "/main.js"].map(status), [403, 403, 403, 200]);
    assert_eq!(status("/pay.html.gz"), 403);
    publish(&cluster, &[("index.html", "next")]);
    assert_eq!(["/paid/a.js", "/data/a.json", "/dump.sql", "/main.js"].map(status), [404, 404, 404, 200]);
}

#[test]
fn a_page_is_not_cached_as_the_missing_script_and_placeholders_are_escaped_in_a_query() {
    let cluster = TestCluster::start(1);
    cluster.apply(0, &document(&json!({ "site": "shop", "pages": true })));
    let redirects = ("_redirects", "/tags/:tag /search?tag=:tag\n/* /index.html 200\n");
    publish(
        &cluster,
        &[("index.html", "shell"), redirects, ("_headers", "/assets/*\n  Cache-Control: immutable\n")],
    );
    assert_eq!(fetch(cluster.web(0), "/assets/missing.js", &[]).header("cache-control"), Some("no-cache"));
    assert_eq!(result(cluster.web(0), "/tags/R&D+"), "301 /search?tag=R%26D%2B");
}
