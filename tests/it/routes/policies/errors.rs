//! Tests `error_pages`, `error_service` and the gateway's own error responses.

use super::{gateway_with_policy, get_with_headers};
use crate::harness::{
    gogate, run,
    upstream::{Gateway, Upstream, yaml},
};

#[test]
fn error_pages_rejects_invalid_files_ranges_and_content_types() {
    for (pages, problem) in [
        ("'500-599': { file: /etc/gogate/peer.secret }", "not the name of an HTML file"),
        ("'599-500': { file: /a.html }", "not the status code of an error"),
        ("'500': { file: /a.html, content_type: html }", "no media type"),
    ] {
        let document = format!("policies: {{ pages: {{ error_pages: {{ {pages} }} }} }}\nroutes: []\n");
        let (code, stdout, _) = run_check_command(&document);
        assert!(code == Some(1) && stdout.contains(problem), "{stdout}");
    }
}

#[test]
fn error_service_replaces_the_body_of_listed_statuses_only() {
    let api = Upstream::replying("HTTP/1.1 404 Not Found\r\nContent-Length: 8\r\n\r\noriginal");
    let pages = Upstream::echo();
    for (statuses, expected) in [("404", "GET /404.html HTTP/1.1"), ("500-599", "original")] {
        let gateway = Gateway::start(&yaml(&format!(
            "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ api: {{ endpoints: ['{}'] }}, pages: {{ endpoints: ['{}'] }} }}
policies: {{ p: {{ error_service: {{ service: pages, path: '/{{status}}.html', statuses: [{statuses}] }} }} }}
routes: [{{ name: a, service: api, policies: [p] }}]",
            api.address, pages.address
        )));
        let response = gateway.client().get("/");
        assert_eq!((response.status(), response.text().lines().next()), (404, Some(expected)));
    }
}

/// Runs `gogate check` on `document` and returns the exit code, stdout and stderr.
fn run_check_command(document: &str) -> (Option<i32>, String, String) {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("gateway.yaml");
    std::fs::write(&file, document).unwrap();
    run(gogate().arg("check").arg(file))
}

#[test]
fn errors_are_html_for_browsers_and_json_for_other_clients() {
    let folder = tempfile::tempdir().unwrap();
    let page = folder.path().join("sorry.html");
    std::fs::write(&page, "<h1>{{status}}: {{detail}}</h1>{{request_id}}").unwrap();
    let pages = format!("error_pages: {{ '403': {{ file: '{}' }} }}", page.display());
    for (policy, expected) in [
        ("{ ip_deny: [127.0.0.1] }".to_owned(), "<title>403 Forbidden</title>"),
        (format!("{{ ip_deny: [127.0.0.1], {pages} }}"), "<h1>403: "),
    ] {
        let (gateway, _upstream) = gateway_with_policy(&policy, "");
        let mut client = gateway.client();
        let response =
            get_with_headers(&mut client, "/", "Accept: text/html,*/*;q=0.8\r\nX-Request-ID: seven\r\n");
        assert_eq!(
            (response.status(), response.field("content-type")),
            (403, Some("text/html; charset=utf-8"))
        );
        assert!(
            response.text().contains(expected) && response.text().contains("seven"),
            "{}",
            response.text()
        );
        let response = get_with_headers(&mut client, "/", "Accept: */*\r\n");
        assert_eq!(response.field("content-type"), Some("application/problem+json"));
    }
}

#[test]
fn a_large_error_page_is_streamed_completely_over_both_protocols() {
    let directory = tempfile::tempdir().unwrap();
    let page = directory.path().join("large.html");
    // The error page is streamed in chunks. Make the first placeholder span a chunk boundary, and the
    // trailing text longer than a chunk.
    let template =
        ["a".repeat(16_380), "{{{status}}é{{x}}{{title}}".repeat(1_000), "b".repeat(20_000)].concat();
    std::fs::write(&page, &template).unwrap();
    let expected = template.replace("{{status}}", "403").replace("{{title}}", "Forbidden");
    let pages = format!("{{ '403': {{ file: '{}' }} }}", page.display());
    let (gateway, _upstream) =
        gateway_with_policy(&format!("{{ ip_deny: [127.0.0.1], error_pages: {pages} }}"), "");
    let mut client = gateway.client();
    for _ in 0..2 {
        let response = get_with_headers(&mut client, "/", "Accept: text/html\r\n");
        assert_eq!(response.field("content-length"), Some(&*expected.len().to_string()));
        assert_eq!(response.text(), expected);
    }
    let mut client = crate::traffic::http2::Client::connect(gateway.address());
    for (method, expected_body) in [("GET", &*expected), ("HEAD", "")] {
        let request = http::Request::builder().method(method).uri("http://gate.example/");
        let response = client.send(request.header("accept", "text/html"), "");
        let (head, body, _) = client.read(response).unwrap();
        assert_eq!(head.headers()["content-length"], expected.len().to_string());
        assert_eq!(body, expected_body);
    }
}
