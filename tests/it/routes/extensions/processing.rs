//! Tests `ext_proc`.

use std::{net::SocketAddr, sync::mpsc, time::Duration};

use gogate_proto::extensions::ext_proc::{
    CommonResponse, ProcessingRequest, body_mutation::Mutation, common_response::ResponseStatus,
};

use super::{
    Application, send,
    server::{
        Answer, chunk_of, header_of, immediately, proceed, setting, start_processor, with_body, with_chunk,
        with_mutation,
    },
    start_gateway,
};
use crate::harness::{
    free_address,
    upstream::{Gateway, Upstream, yaml},
};

const MODES: [&str; 3] = ["buffered", "streamed", "full_duplex"];

fn unchanged(request: &ProcessingRequest) -> Vec<Answer> {
    vec![proceed(request, CommonResponse::default())]
}

/// Starts a processor that doubles each `a` of a body.
fn start_doubler(mode: &'static str) -> SocketAddr {
    start_processor(move |request| {
        let Some((chunk, is_last)) = chunk_of(&request) else {
            return vec![proceed(&request, setting(&[("x-seen", "1")]))];
        };
        let doubled = String::from_utf8_lossy(chunk).replace('a', "aa");
        vec![proceed(
            &request,
            if mode == "full_duplex" { with_chunk(doubled, is_last) } else { with_body(doubled) },
        )]
    })
}

fn in_both_directions(mode: &str, more: &str) -> String {
    format!("{{ ext_proc: {{ service: ext, request_body: {mode}, response_body: {mode}, {more} }} }}")
}

#[test]
fn two_processors_change_both_bodies_in_every_mode() {
    for mode in MODES {
        let (application, policy) = (Application::start(), in_both_directions(mode, "max_body: 2MiB"));
        let gateway = start_gateway(
            application.address,
            start_doubler(mode),
            &format!("p: {policy}, q: {policy}"),
            "policies: [p, q]",
        );
        let mut client = gateway.client();
        for filler in [0, 700_000] {
            let text = |count: usize| format!("{0}{1}{0}", "a".repeat(count), "b".repeat(filler));
            assert!(send(&mut client, "POST /", "", &text(1)).text() == text(16), "{mode} {filler}");
            let request = application.received().unwrap();
            assert!(request.text() == text(4), "{mode} {filler}");
            assert_eq!(request.field("content-length").is_some(), mode == "buffered");
        }
        assert_eq!(client.get("/").text(), "");
    }
}

#[test]
fn two_processors_in_one_limited_service_do_not_block_each_other() {
    let (application, extension) = (Application::start(), start_processor(|request| unchanged(&request)));
    let gateway = Gateway::start(&yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services:
  app: {{ endpoints: ['{}'] }}
  ext: {{ endpoints: ['{extension}'], protocol: h2c, pool: {{ max_requests: 1 }} }}
policies: {{ p: {{ ext_proc: {{ service: ext, timeout: 10s }} }}, q: {{ ext_proc: {{ service: ext, timeout: 10s }} }} }}
routes: [{{ name: r, service: app, policies: [p, q] }}]",
        application.address
    )));
    assert_eq!(gateway.client().get("/").status(), 200);
}

#[test]
fn a_mirror_and_the_buffer_policy_receive_the_processed_body() {
    for mode in MODES {
        let (application, mirror, extension) =
            (Application::start(), Application::start(), start_doubler(mode));
        let gateway = Gateway::start(&yaml(&format!(
            "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ app: {{ endpoints: ['{}'] }}, copy: {{ endpoints: ['{}'] }}, ext: {{ endpoints: ['{extension}'], protocol: h2c }} }}
policies: {{ p: {{ ext_proc: {{ service: ext, request_body: {mode}, response_headers: false }}, buffer: {{ request: 1KiB }} }} }}
routes: [{{ name: r, service: app, mirror: {{ service: copy }}, policies: [p] }}]",
            application.address, mirror.address
        )));
        let response = send(&mut gateway.client(), "POST /", "", "ab");
        assert_eq!((response.text(), response.field("x-seen")), ("aab".into(), None), "{mode}");
        assert_eq!(application.received().unwrap().field("content-length"), Some("3"), "{mode}");
        assert_eq!(mirror.requests.recv_timeout(Duration::from_secs(30)).unwrap().text(), "aab", "{mode}");
    }
}

#[test]
fn trailers_pass_the_processor_in_both_directions() {
    for (mode, key) in MODES.into_iter().flat_map(|mode| [(mode, "trailers: true"), (mode, "")]) {
        let (sender, trailers) = mpsc::channel();
        let extension =
            start_processor(move |request| match (chunk_of(&request), header_of(&request, "x-sum")) {
                (Some((chunk, is_last)), _) if mode == "full_duplex" => {
                    vec![proceed(&request, with_chunk(chunk.clone(), is_last))]
                }
                (_, Some(sum)) => {
                    sender.send(sum.clone()).unwrap();
                    vec![proceed(&request, setting(&[("x-sum", &format!("{sum}+"))]))]
                }
                _ => unchanged(&request),
            });
        let service = Upstream::start(|mut peer| {
            let sum = peer.request().unwrap().field("x-sum").unwrap().to_owned();
            peer.send(&format!("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTrailer: x-sum\r\n\r\n1\r\nb\r\n0\r\nx-sum: {sum}\r\n\r\n"));
        });
        let gateway = start_gateway(
            service.address,
            extension,
            &format!("p: {}", in_both_directions(mode, key)),
            "policies: [p]",
        );
        let mut client = gateway.client();
        client.send("POST / HTTP/1.1\r\nHost: a\r\nTE: trailers\r\nTrailer: x-sum\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\nx-sum: 1\r\n\r\n");
        let response = client.response();
        let are_sent = mode == "full_duplex" || !key.is_empty();
        let (sum, seen): (_, &[&str]) = if are_sent { ("1++", &["1", "1+"]) } else { ("1", &[]) };
        assert_eq!((response.text(), response.field("x-sum")), ("b".into(), Some(sum)), "{mode}{key}");
        assert_eq!(trailers.try_iter().collect::<Vec<_>>(), seen, "{mode}{key}");
    }
}

#[test]
fn an_answer_to_the_head_can_replace_the_status_and_the_body() {
    let application = Application::start();
    let extension = start_processor(|request| {
        let (body, status) = if header_of(&request, ":path").is_some() {
            ("new request", "200")
        } else {
            ("new response", "418")
        };
        let header_mutation = setting(&[(":status", status), ("content-length", "1")]).header_mutation;
        vec![proceed(
            &request,
            CommonResponse {
                status: ResponseStatus::ContinueAndReplace.into(),
                header_mutation,
                ..with_body(body)
            },
        )]
    });
    let gateway =
        start_gateway(application.address, extension, "p: { ext_proc: { service: ext } }", "policies: [p]");
    let response = send(&mut gateway.client(), "POST /", "", "old");
    assert_eq!((response.status(), response.text()), (418, "new response".into()));
    assert_eq!(application.received().unwrap().text(), "new request");
}

#[test]
fn a_processor_that_fails_on_a_chunk_fails_open_only_if_no_data_is_lost() {
    let extension = start_processor(|request| {
        if chunk_of(&request).is_some() { vec![Answer::End(13)] } else { unchanged(&request) }
    });
    for (mode, fails_open, status) in [
        ("buffered", true, 200),
        ("streamed", true, 200),
        ("full_duplex", true, 503),
        ("streamed", false, 503),
    ] {
        let (application, policy) =
            (Application::start(), in_both_directions(mode, &format!("fail_open: {fails_open}")));
        let gateway = start_gateway(application.address, extension, &format!("p: {policy}"), "policies: [p]");
        let response = send(&mut gateway.client(), "POST /", "", "order");
        assert_eq!((response.status(), response.text() == "order"), (status, status == 200), "{mode}");
    }
    let (application, policy) = (Application::start(), in_both_directions("full_duplex", "fail_open: true"));
    let gateway =
        start_gateway(application.address, free_address(), &format!("p: {policy}"), "policies: [p]");
    assert_eq!(send(&mut gateway.client(), "POST /", "", "order").text(), "order");
}

#[test]
fn an_invalid_answer_fails_the_request() {
    let application = Application::start();
    let extension = start_processor(|request| match header_of(&request, ":path").as_deref() {
        Some("/injection") => vec![proceed(&request, setting(&[("x-a", "1\r\nx-b: 2")]))],
        Some("/absolute") => vec![proceed(&request, setting(&[(":path", "http://other.test/")]))],
        Some("/hidden-dots") => vec![proceed(&request, setting(&[(":path", "/a/..%2f..%2fb")]))],
        Some("/status") => vec![immediately(101, "")],
        Some("/huge") => vec![Answer::Bytes("\0\x7f\0\0\0".into())],
        _ => vec![Answer::Bytes("\0\0\0\0\0".into())],
    });
    for path in ["/injection", "/absolute", "/hidden-dots", "/status", "/huge", "/empty"] {
        let gateway = start_gateway(
            application.address,
            extension,
            "p: { ext_proc: { service: ext } }",
            "policies: [p]",
        );
        assert_eq!(gateway.client().get(path).status(), 503, "{path}");
        gateway.await_metric(r#"gogate_rejections_total{reason="extension_invalid"} 1"#);
    }
    assert!(application.received().is_none());
}

#[test]
fn a_silent_processor_times_out_in_every_mode() {
    let extension =
        start_processor(
            |request| if chunk_of(&request).is_some() { Vec::new() } else { unchanged(&request) },
        );
    for mode in MODES {
        let policy = in_both_directions(mode, "timeout: 100ms");
        let gateway =
            start_gateway(Application::start().address, extension, &format!("p: {policy}"), "policies: [p]");
        assert_eq!(send(&mut gateway.client(), "POST /", "", "order").status(), 503, "{mode}");
        gateway.await_metric(r#"gogate_rejections_total{reason="extension_timeout"} 1"#);
    }
}

#[test]
fn a_refusal_of_a_streamed_request_body_reaches_the_client() {
    let extension = start_processor(|request| {
        if chunk_of(&request).is_some() { vec![immediately(403, "no")] } else { unchanged(&request) }
    });
    let policy = in_both_directions("streamed", "fail_open: true");
    let gateway =
        start_gateway(Application::start().address, extension, &format!("p: {policy}"), "policies: [p]");
    let response = send(&mut gateway.client(), "POST /", "", "order");
    assert_eq!((response.status(), response.text()), (403, "no".into()));
    gateway.await_metric(r#"gogate_extension_calls_total{service="ext",result="responded"} 1"#);
}

#[test]
fn the_cache_keeps_the_paths_of_a_processor_apart_and_its_hits_are_processed() {
    let application = Application::start();
    let extension = start_processor(|request| match header_of(&request, "x-tenant") {
        Some(tenant) => vec![proceed(&request, setting(&[(":path", &format!("/{tenant}"))]))],
        None => vec![proceed(&request, setting(&[("x-seen", "1")]))],
    });
    let gateway = start_gateway(
        application.address,
        extension,
        "p: { ext_proc: { service: ext }, cache: {} }",
        "policies: [p]",
    );
    for (tenant, is_forwarded) in [("a", true), ("b", true), ("a", false)] {
        let response = send(&mut gateway.client(), "GET /", &format!("X-Tenant: {tenant}\r\n"), "");
        assert_eq!(response.field("x-seen"), Some("1"));
        let expected = is_forwarded.then(|| format!("GET /{tenant} HTTP/1.1"));
        assert_eq!(application.received().map(|request| request.start), expected);
    }
}

#[test]
fn a_picker_chooses_only_among_the_endpoints_of_the_service() {
    let [first, second, outsider] = [(); 3].map(|()| Application::start());
    let extension = start_processor(|request| {
        let choice = header_of(&request, "x-choice").unwrap_or_default();
        vec![proceed(&request, setting(&[("x-gateway-destination-endpoint", &choice)]))]
    });
    let dead = free_address();
    let gateway = Gateway::start(&yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ app: {{ endpoints: ['{}', '{}', '{dead}'] }}, ext: {{ endpoints: ['{extension}'], protocol: h2c }} }}
policies: {{ p: {{ ext_proc: {{ service: ext, picks_endpoint: true }} }} }}
routes: [{{ name: r, service: app, policies: [p] }}]",
        first.address, second.address
    )));
    let choice = format!("X-Choice: {},{dead},{}\r\n", outsider.address, second.address);
    for _ in 0..4 {
        assert_eq!(send(&mut gateway.client(), "GET /", &choice, "").status(), 200);
    }
    assert_eq!(
        [first, second, outsider].map(|application| application.requests.try_iter().count()),
        [0, 4, 0]
    );
}

#[test]
fn a_body_is_processed_even_if_the_request_asks_for_an_upgrade() {
    let application = Application::start();
    let extension = start_processor(|request| match chunk_of(&request) {
        Some(_) => vec![immediately(403, "refused")],
        None => unchanged(&request),
    });
    let policy = "p: { ext_proc: { service: ext, request_body: buffered } }";
    let gateway = start_gateway(application.address, extension, policy, "policies: [p]");
    let response =
        send(&mut gateway.client(), "POST /", "Connection: Upgrade\r\nUpgrade: other\r\n", "secret");
    assert_eq!((response.status(), application.received().is_none()), (403, true));
}

#[test]
fn a_bypassed_body_keeps_its_length_and_a_new_query_keeps_the_path() {
    let application = Application::start();
    let extension = start_processor(|request| {
        vec![proceed(&request, setting(&[(":path", "/a//b?tenant=1")])), Answer::End(0)]
    });
    let policy = "p: { ext_proc: { service: ext, request_body: buffered } }";
    let gateway = start_gateway(application.address, extension, policy, "policies: [p]");
    assert_eq!(send(&mut gateway.client(), "POST /a//b", "", "order").text(), "order");
    let request = application.received().unwrap();
    assert_eq!(
        (&*request.start, request.field("content-length")),
        ("POST /a//b?tenant=1 HTTP/1.1", Some("5"))
    );
}

#[test]
fn an_error_page_does_not_replace_the_response_of_a_processor() {
    let application = Application::start();
    let extension = start_processor(|_| vec![immediately(403, "refused")]);
    let policies =
        "p: { ext_proc: { service: ext } }, pages: { error_service: { service: app, statuses: [403] } }";
    let gateway = start_gateway(application.address, extension, policies, "policies: [p, pages]");
    assert_eq!(send(&mut gateway.client(), "GET /", "", "").text(), "refused");
}

#[test]
fn a_streamed_body_above_the_limit_gets_413() {
    let application = Application::start();
    let extension = start_processor(|request| unchanged(&request));
    let policies = "p: { ext_proc: { service: ext, request_body: streamed } }, small: { body_limit: 4 }";
    let gateway = start_gateway(application.address, extension, policies, "policies: [p, small]");
    let mut client = gateway.client();
    client.send("POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n5\r\norder\r\n0\r\n\r\n");
    assert_eq!(client.response().status(), 413);
}

#[test]
fn an_answer_to_the_head_keeps_the_body_if_clear_body_is_false() {
    let extension = start_processor(|request| {
        let status = ResponseStatus::ContinueAndReplace.into();
        vec![proceed(&request, CommonResponse { status, ..with_mutation(Mutation::ClearBody(false)) })]
    });
    let gateway = start_gateway(
        Application::start().address,
        extension,
        "p: { ext_proc: { service: ext } }",
        "policies: [p]",
    );
    assert_eq!(send(&mut gateway.client(), "POST /", "", "order").text(), "order");
}
