//! How a node hands out the web console. What its pages do is tested in a browser, by `.ci/console`.

use std::{net::SocketAddr, time::Duration};

use crate::harness::{Response, TestCluster, call, eventually, get};

/// What browsers send when somebody types an address.
const BROWSER: (&str, &str) = ("accept", "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8");

fn open(admin: SocketAddr, path: &str) -> Response {
    call(admin, "GET", path, &[BROWSER], "").unwrap()
}

#[test]
fn a_browser_is_given_the_console_and_everybody_else_the_list_of_calls() {
    let cluster = TestCluster::start(1);
    let admin = cluster.admin(0);
    let page = open(admin, "/");
    assert_eq!((page.status, page.header("content-type")), (200, Some("text/html; charset=utf-8")));
    let policy = page.header("content-security-policy").unwrap();
    assert!(policy.starts_with("default-src 'none'; script-src 'self';"), "{policy}");
    assert_eq!(page.header("x-content-type-options"), Some("nosniff"));
    let list = call(admin, "GET", "/", &[("accept", "*/*")], "").unwrap();
    assert!(list.text().contains("GET    /v1/cluster"), "{}", list.text());

    // Everything that the page names, and what that names, is there.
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
    assert_eq!(get(admin, "/console/mod.rs").unwrap().status, 404);
}

#[test]
fn a_file_that_a_browser_has_is_not_sent_again() {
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
fn the_page_names_its_files_relative_to_where_it_is() {
    let cluster = TestCluster::start(1);
    assert!(open(cluster.admin(0), "/").text().contains(r#"src="console/app.js""#));
    assert!(open(cluster.admin(0), "/console/index.html").text().contains(r#"src="app.js""#));
}

#[test]
fn without_tokens_another_origin_gets_the_files_and_no_data_whatever_token_it_shows() {
    let cluster = TestCluster::start(1);
    let headers = [("origin", "https://front.example"), ("x-gogate-token", "any")];
    let status = |path| call(cluster.admin(0), "GET", path, &headers, "").unwrap().status;
    assert_eq!((status("/console/app.js"), status("/v1/caller")), (200, 403));
}

#[test]
fn the_console_is_there_while_the_node_starts() {
    let mut cluster = TestCluster::prepare(3);
    cluster.start_node(0);
    let admin = cluster.admin(0);
    eventually(Duration::from_secs(15), "the admin address responds", || {
        get(admin, "/livez").map_err(|error| error.to_string())
    });
    assert_eq!(open(admin, "/").status, 200);
    assert_eq!(get(admin, "/v1/caller").unwrap().status, 503);
}
