//! Tests how a node serves the web console. `.ci/console` tests the pages in a browser.

use std::{net::SocketAddr, time::Duration};

use crate::harness::{Response, TestCluster, call, eventually, get};

/// The `Accept` header that browsers send for a page navigation.
const BROWSER_ACCEPT_HEADER: (&str, &str) =
    ("accept", "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8");

fn get_as_browser(admin: SocketAddr, path: &str) -> Response {
    call(admin, "GET", path, &[BROWSER_ACCEPT_HEADER], "").unwrap()
}

#[test]
fn root_serves_the_console_to_browsers_and_the_api_index_to_other_clients() {
    let cluster = TestCluster::start(1);
    let admin = cluster.admin(0);
    let page = get_as_browser(admin, "/");
    assert_eq!((page.status, page.header("content-type")), (200, Some("text/html; charset=utf-8")));
    let policy = page.header("content-security-policy").unwrap();
    assert!(policy.starts_with("default-src 'none'; script-src 'self';"), "{policy}");
    assert_eq!(page.header("x-content-type-options"), Some("nosniff"));
    let list = call(admin, "GET", "/", &[("accept", "*/*")], "").unwrap();
    assert!(list.text().contains("GET    /v1/cluster"), "{}", list.text());

    // The stylesheet, the main script and all its transitive imports are served.
    let mut files = vec!["/console/style.css".to_owned(), "/console/app.js".to_owned()];
    let mut seen = 0;
    while let Some(path) = files.get(seen).cloned() {
        seen += 1;
        let file = get(admin, &path).unwrap();
        assert_eq!(file.status, 200, "{path}");
        let text = file.text();
        for import in text.split(" from './").skip(1).filter_map(|rest| rest.split('\'').next()) {
            let path = format!("/console/{import}");
            if !files.contains(&path) {
                files.push(path);
            }
        }
    }
    assert!(seen > 10, "{files:?}");
    assert_eq!(get(admin, "/console/diagrams.css").unwrap().status, 200);
    assert_eq!(get(admin, "/console/mod.rs").unwrap().status, 404);
}

#[test]
fn matching_etag_returns_304() {
    let cluster = TestCluster::start(1);
    let admin = cluster.admin(0);
    let file = get(admin, "/console/app.js").unwrap();
    let tag = file.header("etag").unwrap();
    let again = call(admin, "GET", "/console/app.js", &[("if-none-match", tag)], "").unwrap();
    assert_eq!((again.status, again.text().len()), (304, 0));
    let other = call(admin, "GET", "/console/api.js", &[("if-none-match", tag)], "").unwrap();
    assert_eq!(other.status, 200);
}

#[test]
fn console_page_uses_relative_asset_paths() {
    let cluster = TestCluster::start(1);
    assert!(get_as_browser(cluster.admin(0), "/").text().contains(r#"src="console/app.js""#));
    assert!(get_as_browser(cluster.admin(0), "/console/index.html").text().contains(r#"src="app.js""#));
}

#[test]
fn foreign_origin_gets_assets_but_no_data_if_tokens_are_disabled() {
    let cluster = TestCluster::start(1);
    let headers = [("origin", "https://front.example"), ("x-gogate-token", "any")];
    let status = |path| call(cluster.admin(0), "GET", path, &headers, "").unwrap().status;
    assert_eq!((status("/console/app.js"), status("/v1/caller")), (200, 403));
}

#[test]
fn console_is_served_while_the_node_starts() {
    let mut cluster = TestCluster::prepare(3);
    cluster.start_node(0);
    let admin = cluster.admin(0);
    eventually(Duration::from_secs(15), "the admin address responds", || {
        get(admin, "/livez").map_err(|error| error.to_string())
    });
    assert_eq!(get_as_browser(admin, "/").status, 200);
    assert_eq!(get(admin, "/v1/caller").unwrap().status, 503);
}
