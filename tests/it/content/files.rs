//! Tests routes that serve a directory.

use std::{
    fs,
    net::SocketAddr,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use rustix::fs::{CWD, FileType, Mode, mknodat};
use serde_json::{Value, json};

use crate::harness::{Connection, Response, TestCluster, call, guarded::SecuredNode};

pub const PAGE: (&str, &str) = ("accept", "text/html");

pub fn write_files(root: &Path, files: &[(&str, &str)]) {
    for (path, content) in files {
        fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
        fs::write(root.join(path), content).unwrap();
    }
}

#[track_caller]
pub fn fetch(web: SocketAddr, path: &str, headers: &[(&str, &str)]) -> Response {
    call(web, "GET", path, headers, "").unwrap()
}

/// Returns a document that serves `files` at `/`, and compressed below `/docs`.
pub fn document(files: &Value) -> String {
    let docs =
        json!({ "name": "docs", "match": { "path_prefix": "/docs" }, "files": files, "policies": ["docs"] });
    json!({
        "listeners": { "web": { "address": "127.0.0.1:8080" } },
        "policies": { "docs": { "strip_prefix": "/docs", "compress": {} } },
        "routes": [{ "name": "all", "files": files }, docs],
    })
    .to_string()
}

/// Starts a node that serves `files` from the subdirectory `www` of its test directory.
fn serve(files: &[(&str, &str)]) -> (TestCluster, SocketAddr) {
    let cluster = TestCluster::start(1);
    let (root, web) = (cluster.dir.path().join("www"), cluster.web(0));
    write_files(&root, files);
    cluster.apply(0, &document(&json!({ "root": root, "fallback": "/index.html", "browse": true })));
    (cluster, web)
}

#[test]
fn errors_do_not_receive_the_lifetime_of_the_files() {
    let (cluster, web) = serve(&[("a.js", "script")]);
    let lifetime = r#""response_headers":{"set":{"Cache-Control":"max-age=31536000"}}"#;
    let document = document(&json!({ "root": cluster.dir.path().join("www") }));
    cluster.apply(0, &document.replace(r#""compress":{}"#, lifetime));
    for (path, range, status, cache_control) in [
        ("/docs/a.js", "bytes=1-", 206, "max-age=31536000"),
        ("/docs/a.js", "bytes=9-", 416, "no-store"),
        ("/docs/b.js", "bytes=1-", 404, "no-store"),
    ] {
        let response = fetch(web, path, &[("range", range)]);
        assert_eq!((response.status, response.header("cache-control")), (status, Some(cache_control)));
    }
}

#[test]
fn error_pages_of_a_site_do_not_receive_the_lifetime_of_the_files() {
    let (cluster, web) =
        serve(&[("a.js", "script"), ("404.html", "missing"), ("_redirects", "/gone /404.html 410")]);
    let lifetime = r#""response_headers":{"set":{"Cache-Control":"max-age=31536000"}}"#;
    let document = document(&json!({ "root": cluster.dir.path().join("www"), "pages": true }));
    cluster.apply(0, &document.replace(r#""compress":{}"#, lifetime));
    for (path, status, body, cache_control) in [
        ("/docs/a.js", 200, "script", "max-age=31536000"),
        ("/docs/b.js", 404, "missing", "no-store"),
        ("/docs/gone", 410, "missing", "no-store"),
    ] {
        let response = fetch(web, path, &[]);
        assert_eq!((response.status, response.header("cache-control")), (status, Some(cache_control)));
        assert_eq!(response.text(), body);
    }
}

#[test]
fn route_list_shows_the_directory_of_a_files_route() {
    let (cluster, _) = serve(&[("index.html", "home")]);
    let table = cluster.cli(None, &["route", "list"]).1;
    assert!(table.contains(&format!("directory {}", cluster.dir.path().join("www").display())), "{table}");
}

#[test]
fn text_in_another_encoding_is_not_declared_as_utf_8() {
    let (cluster, web) = serve(&[("new.html", "Zoë")]);
    fs::write(cluster.dir.path().join("www/old.html"), b"Zo\xeb!").unwrap();
    for (path, expected) in [("/new.html", "text/html; charset=utf-8"), ("/old.html", "text/html")] {
        assert_eq!(fetch(web, path, &[]).header("content-type"), Some(expected));
    }
}

#[test]
fn office_documents_have_their_media_types() {
    let (_cluster, web) = serve(&[("offer.docx", ""), ("prices.ods", "")]);
    for (path, media_type) in [
        ("/docs/offer.docx", "application/vnd.openxmlformats-officedocument.wordprocessingml.document"),
        ("/docs/prices.ods", "application/vnd.oasis.opendocument.spreadsheet"),
    ] {
        assert_eq!(fetch(web, path, &[]).header("content-type"), Some(media_type));
    }
}

#[test]
fn paths_resolve_to_files_indexes_listings_redirects_and_the_fallback() {
    let (_cluster, web) = serve(&[("index.html", "home"), ("a b/<i>#ä.JS", "script"), ("a b/.env", "")]);
    let script = fetch(web, "/docs/a%20b/%3Ci%3E%23%C3%A4.JS", &[]);
    assert_eq!(
        (&*script.text(), script.header("content-type")),
        ("script", Some("text/javascript; charset=utf-8"))
    );
    assert_eq!(fetch(web, "/docs/", &[]).text(), "home");
    assert_eq!(fetch(web, "/orders/1.2", &[PAGE]).text(), "home");
    for path in ["/orders/1.2", "/index.html/", "/index.html/x", "/%FF", &format!("/{}", "x".repeat(300))] {
        assert_eq!(fetch(web, path, &[]).status, 404, "{path}");
    }
    for (path, location) in
        [("/docs?q", "/docs/?q"), ("/docs/a%20b?q", "/docs/a%20b/?q"), ("//a%20b", "/a%20b/")]
    {
        assert_eq!(fetch(web, path, &[]).header("location"), Some(location));
    }
    let listing = fetch(web, "/a%20b/", &[]).text();
    assert!(listing.contains("\"./%3Ci%3E%23%C3%A4.JS\">&lt;i&gt;") && !listing.contains("env"), "{listing}");
    assert_eq!(call(web, "POST", "/", &[PAGE], "").unwrap().status, 405);
}

#[test]
fn the_fallback_replaces_pages_whose_paths_cannot_name_a_file() {
    let (_cluster, web) = serve(&[("index.html", "home"), (".env", "private"), ("a/b", "file")]);
    for path in ["/package/@scope%2Fname", "/tags/.net", "/.env", "/a%2Fb"] {
        assert_eq!(fetch(web, path, &[PAGE]).text(), "home", "{path}");
        assert_eq!(fetch(web, path, &[]).status, 404, "{path}");
    }
}

#[test]
fn conditions_and_ranges_apply_to_files_of_every_size() {
    let large: String = (0..1_500_000).map(|number| number.to_string()).collect();
    let files = [("small.txt", &large[..100]), ("medium.txt", &large[..300_000]), ("large.txt", &large[..])];
    let (_cluster, web) = serve(&files);
    let mut connection = Connection::open(web).unwrap();
    for (name, content) in files {
        let mut get =
            |headers: &[(&str, &str)]| connection.call("GET", &format!("/{name}"), headers, "").unwrap();
        let whole = get(&[]);
        let [etag, date] = ["etag", "last-modified"].map(|name| whole.header(name).unwrap());
        let range = ("range", "bytes=10-19");
        for (headers, status, body) in [
            (&[range, ("if-range", etag)][..], 206, &content[10..20]),
            (&[range, ("if-range", "\"old\"")], 200, content),
            (&[("range", "bytes=-5")], 206, &content[content.len() - 5..]),
            (&[("range", "bytes=99999999999999999999999-")], 416, ""),
            (&[("if-none-match", &format!("\"old\", W/{etag}"))], 304, ""),
            (&[("if-modified-since", date)], 304, ""),
            (&[("if-modified-since", date), ("if-none-match", "\"old\"")], 200, content),
            (&[("if-match", "\"old\"")], 412, ""),
        ] {
            let response = get(headers);
            assert!(
                response.status == status && response.text() == body,
                "{name} {headers:?}: {}",
                response.status
            );
        }
    }
    let compressed = fetch(web, "/docs/medium.txt", &[("accept-encoding", "zstd")]);
    assert!(zstd::decode_all(&compressed.body[..]).unwrap() == large.as_bytes()[..300_000]);
}

#[test]
fn entity_tags_follow_the_content_and_the_coding_when_the_root_is_switched() {
    let (cluster, web) = serve(&[]);
    let base = cluster.dir.path();
    assert_eq!(fetch(web, "/a.js", &[]).status, 503);
    write_files(base, &[("1/a.js", "one"), ("2/a.js", "two"), ("3/a.js", "one"), ("3/a.js.br", "brotli")]);
    let etags = [("1", "one"), ("2", "two"), ("3", "one")].map(|(release, content)| {
        symlink(release, base.join("next")).unwrap();
        fs::rename(base.join("next"), base.join("www")).unwrap();
        // A path that is not cached reveals the switch, after which no file of the old release is served.
        fetch(web, "/missing", &[]);
        let response = fetch(web, "/a.js", &[]);
        assert_eq!(response.text(), content);
        response.header("etag").unwrap().to_owned()
    });
    assert!(etags[0] == etags[2] && etags[0] != etags[1], "{etags:?}");
    let encoded = fetch(web, "/a.js", &[("accept-encoding", "gzip, br"), ("if-none-match", &etags[2])]);
    assert_eq!((&*encoded.text(), encoded.header("content-encoding")), ("brotli", Some("br")));
}

#[test]
fn links_reach_only_visible_regular_files_within_the_root() {
    let (cluster, web) =
        serve(&[(".env", "private"), ("../outside", "private"), (".well-known/a", "public")]);
    let root = cluster.dir.path().join("www");
    for (link, target) in
        [("dot", ".env"), ("up", ".."), ("loop", "loop"), ("in", ".well-known/a"), ("in.gz", "../outside")]
    {
        symlink(target, root.join(link)).unwrap();
    }
    mknodat(CWD, root.join("fifo"), FileType::Fifo, Mode::RWXU, 0).unwrap();
    for path in [
        "/.env",
        "/%2eenv",
        "/dot",
        "/up/outside",
        "/up/",
        "/../outside",
        "/loop",
        "/fifo",
        "/.well-known%2Fa",
    ] {
        assert_eq!(fetch(web, path, &[]).status, 404, "{path}");
    }
    assert_eq!(fetch(web, "/in", &[("accept-encoding", "gzip")]).text(), "public");
}

#[test]
fn links_may_lead_into_link_targets_that_an_admin_has_set() {
    let allowed = tempfile::tempdir().unwrap();
    let node =
        SecuredNode::start_with(|file| format!("{file}files: {{ roots: [{}] }}\n", json!(allowed.path())));
    let (root, outside) = (allowed.path(), tempfile::tempdir().unwrap());
    write_files(
        outside.path(),
        &[("shared/a.js", "public"), ("shared/.env", "private"), ("other", "private")],
    );
    for (link, target) in [("lib", "shared"), ("dot", "shared/.env"), ("other", "other")] {
        symlink(outside.path().join(target), root.join(link)).unwrap();
    }
    let apply = |role, targets: &[PathBuf]| {
        let document = format!(
            "listeners: {{ web: {{ address: '127.0.0.1:8080' }} }}
routes: [{{ name: site, files: {{ root: {}, link_targets: {} }} }}]",
            json!(root),
            json!(targets)
        );
        node.json(role, "PUT", "/v1/config?timeout=30s", &document).0
    };
    let shared = [outside.path().join("shared")];
    assert_eq!([apply("write", &[]), apply("write", &shared), apply("admin", &shared)], [200, 403, 200]);
    let statuses = ["/lib/a.js", "/dot", "/other"].map(|path| fetch(node.cluster.web(0), path, &[]).status);
    assert_eq!(statuses, [200, 404, 404]);
}

#[test]
fn a_root_requires_permission_and_never_exposes_the_secrets_of_the_node() {
    let allowed = tempfile::tempdir().unwrap();
    let node =
        SecuredNode::start_with(|file| format!("{file}files: {{ roots: [{}] }}\n", json!(allowed.path())));
    let base = node.cluster.dir.path();
    let apply = |role, root: &Path| {
        node.json(role, "PUT", "/v1/config?timeout=30s", &document(&json!({ "root": root }))).0
    };
    symlink(base, allowed.path().join("link")).unwrap();
    for root in
        [base.into(), allowed.path().join(".."), allowed.path().join("link/new"), allowed.path().join(".git")]
    {
        assert_eq!(apply("write", &root), 403, "{root:?}");
    }
    assert_eq!([apply("admin", base), apply("write", base)], [200, 200]);
    write_files(base, &[("public", ""), ("n1/private", "")]);
    fs::hard_link(node.tokens_file(), base.join("hard-link")).unwrap();
    let statuses = ["/public", "/n1/private", "/tokens.yaml", "/peer-secret", "/hard-link"]
        .map(|path| fetch(node.cluster.web(0), path, &[]).status);
    assert_eq!(statuses, [200, 404, 404, 404, 404]);
    assert_eq!(apply("write", &allowed.path().join("shop")), 200);
    assert_eq!(node.json("write", "POST", "/v1/config/rollback", r#"{ "version": 1 }"#).0, 403);
}

#[test]
fn no_spelling_of_a_path_bypasses_the_route_of_a_subdirectory() {
    let (cluster, web) = serve(&[("@team/a", "private"), ("logo@2x", "public")]);
    let team = json!({ "name": "team", "match": { "path_prefix": "/@team" }, "respond": { "status": 403 } });
    let routes = json!([team, { "name": "all", "files": { "root": cluster.dir.path().join("www") } }]);
    cluster.apply(
        0,
        &json!({ "listeners": { "web": { "address": "127.0.0.1:8080" } }, "routes": routes }).to_string(),
    );
    for path in ["/@team/a", "/%40team/a", "/@t%65am/a", "//@team/a", "/@team%2Fa", "/x/../@team/a"] {
        assert!(matches!(fetch(web, path, &[]).status, 400 | 403), "{path}");
    }
    assert_eq!(fetch(web, "/logo%402x", &[]).text(), "public");
}

#[test]
fn encoded_punctuation_bypasses_no_guard_in_front_of_other_actions() {
    let (cluster, web) = serve(&[("a", "")]);
    let routes = json!([
        { "name": "team", "match": { "path_prefix": "/@team" }, "respond": { "status": 403 } },
        { "name": "encoded", "match": { "path": "/a%40b" }, "respond": { "status": 201 } },
        { "name": "all", "respond": { "status": 200 } },
    ]);
    cluster.apply(
        0,
        &json!({ "listeners": { "web": { "address": "127.0.0.1:8080" } }, "routes": routes }).to_string(),
    );
    let statuses = ["/@team/a", "/%40team/a", "/%40other", "/a%40b"].map(|path| fetch(web, path, &[]).status);
    assert_eq!(statuses, [403, 400, 200, 201]);
}

#[test]
fn a_precompressed_file_that_is_much_older_than_its_original_is_ignored() {
    let cluster = TestCluster::start(1);
    let root = cluster.dir.path().join("www");
    write_files(&root, &[("a.js", "new"), ("a.js.gz", "copy"), ("b.js", "new"), ("b.js.gz", "copy")]);
    fs::File::open(root.join("a.js.gz")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    cluster.apply(0, &document(&json!({ "root": root })));
    for (path, content) in [("/a.js", "new"), ("/b.js", "copy")] {
        assert_eq!(fetch(cluster.web(0), path, &[("accept-encoding", "gzip")]).text(), content);
    }
}
