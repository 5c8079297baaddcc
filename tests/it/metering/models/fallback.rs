//! Tests the choice among the targets of a model, and among the endpoints of a target.

use super::{CHAT, COMPLETION, Provider, STREAM_HEAD, TEXT_EVENT, chat, document, start, tokens_metric};
use crate::{
    harness::{
        call,
        upstream::{Gateway, Upstream, yaml},
    },
    routes::extensions::server::{proceed, setting, start_processor},
};

const EVENTS: &str = "content-type: text/event-stream\r\n";
const TWO_TARGETS: &str = "models: { fast: [{ service: first }, { service: spare }] }";

fn stream(gateway: &Gateway) -> String {
    call(gateway.address(), "POST", CHAT, &[], r#"{"model":"fast","stream":true}"#).unwrap().text()
}

/// Returns a document whose service `pair` has two endpoints and these further keys.
fn with_replicas([one, other]: &[Provider; 2], keys: &str) -> String {
    document(&[("pair", one.address)], "models: { fast: [{ service: pair }] }", "")
        .replace("'], ", &format!("', '{}'], {keys}", other.address))
}

#[test]
fn an_error_leads_to_the_next_target_unless_it_follows_output_or_is_the_clients_fault() {
    let error = |kind| format!("data: {{\"type\":\"error\",\"error\":{{\"type\":\"{kind}\"}}}}\n\n");
    let created = ": ping\n\ndata: {\"type\":\"response.created\"}\n\n".to_owned();
    for (status, body, falls_back) in [
        (200, created.clone() + &error("overloaded_error"), true),
        (200, created, true),
        (200, error("invalid_request_error"), false),
        (200, TEXT_EVENT.to_owned() + &error("overloaded_error"), false),
        (401, String::new(), true),
        (402, String::new(), true),
        (400, error("billing_hard_limit_reached"), true),
        (404, error("model_not_found"), true),
        (403, error("moderation"), false),
    ] {
        let (first, spare) =
            (Provider::start(status, EVENTS, &body), Provider::start(200, EVENTS, TEXT_EVENT));
        let gateway = start(&[("first", first.address), ("spare", spare.address)], TWO_TARGETS, "");
        assert_eq!(stream(&gateway), if falls_back { TEXT_EVENT } else { &body }, "{status} {body}");
    }
}

#[test]
fn refusals_of_gemini_openrouter_and_groq_lead_to_the_next_target_unless_the_request_is_invalid() {
    for (status, body, falls_back) in [
        (400, r#"[{"error":{"code":400,"message":"API key not valid.","status":"INVALID_ARGUMENT"}}]"#, true),
        (403, r#"[{"error":{"code":403,"status":"PERMISSION_DENIED"}}]"#, true),
        (404, r#"[{"error":{"code":404,"status":"NOT_FOUND"}}]"#, true),
        (400, r#"[{"error":{"code":400,"status":"INVALID_ARGUMENT"}}]"#, false),
        (403, r#"{"error":{"message":"Key limit exceeded","code":403}}"#, true),
        (404, r#"{"error":{"message":"No endpoints found for a/b.","code":404}}"#, true),
        (413, r#"{"error":{"type":"tokens","code":"rate_limit_exceeded"}}"#, true),
        (413, r#"{"error":{"code":"request_too_large"}}"#, false),
    ] {
        let (first, spare) = (Provider::start(status, "", body), Provider::start(200, EVENTS, TEXT_EVENT));
        let gateway = start(&[("first", first.address), ("spare", spare.address)], TWO_TARGETS, "");
        assert_eq!(stream(&gateway), if falls_back { TEXT_EVENT } else { body }, "{status} {body}");
    }
}

#[test]
fn a_target_that_sends_only_headers_is_tried_last_after_three_timeouts_and_a_trial() {
    let silent = Upstream::start(|mut peer| {
        peer.request();
        peer.send(STREAM_HEAD);
        peer.is_closed();
    });
    let spare = Provider::start(200, EVENTS, TEXT_EVENT);
    let gateway = start(
        &[("silent", silent.address), ("spare", spare.address)],
        &TWO_TARGETS.replace("first", "silent"),
        "",
    );
    assert_eq!([(); 6].map(|()| stream(&gateway)), [TEXT_EVENT; 6]);
    gateway.await_metric(r#"gogate_retries_total{service="silent",reason="fallback"} 4"#);
}

#[test]
fn a_failing_replica_costs_no_request_and_is_ejected() {
    for (status, body) in [(500, ""), (429, ""), (200, r#"{"error":{"code":529}}"#)] {
        let pair = [Provider::start(status, "", body), Provider::start(200, "", COMPLETION)];
        let gateway = Gateway::start(&yaml(&with_replicas(&pair, "outlier: {}, ")));
        assert!((0..30).all(|_| chat(gateway.address(), "fast", &[]).text() == COMPLETION), "{status}");
        assert_eq!(pair[0].take_requests().len(), 5, "{status}");
    }
}

#[test]
fn a_sticky_cookie_keeps_its_replica_and_does_not_reach_it() {
    let pair = [(); 2].map(|()| Provider::start(200, "", COMPLETION));
    let gateway = Gateway::start(&yaml(&with_replicas(&pair, "sticky: { cookie: replica }, ")));
    let first = chat(gateway.address(), "fast", &[]);
    let cookie = first.header("set-cookie").unwrap().split(';').next().unwrap();
    assert!((0..5).all(|_| chat(gateway.address(), "fast", &[("cookie", cookie)]).status == 200));
    let requests = pair.iter().map(Provider::take_requests).find(|all| !all.is_empty()).unwrap();
    assert_eq!(requests.iter().filter(|own| own.field("cookie").is_none()).count(), 6);
}

#[test]
fn a_processor_picks_the_replica() {
    let pair = [(); 2].map(|()| Provider::start(200, "", COMPLETION));
    let picked = pair[1].address.to_string();
    let processor = start_processor(move |request| {
        vec![proceed(&request, setting(&[("x-gateway-destination-endpoint", &picked)]))]
    });
    let text = with_replicas(&pair, "").replace(
        "routes: [{",
        &format!("  ext: {{ protocol: h2c, endpoints: ['{processor}'] }}\nroutes: [{{ policies: [pick],"),
    );
    let gateway = Gateway::start(&yaml(
        &(text + "policies: { pick: { ext_proc: { service: ext, picks_endpoint: true, timeout: 60s } } }"),
    ));
    assert!((0..4).all(|_| chat(gateway.address(), "fast", &[]).status == 200));
    assert_eq!(pair.map(|own| own.take_requests().len()), [0, 4]);
}

#[test]
fn a_request_that_every_replica_fails_with_500_opens_no_breaker() {
    let pair = [(); 2].map(|()| Provider::start(500, "", r#"{"error":{"code":500,"type":"server_error"}}"#));
    let gateway = Gateway::start(&yaml(&with_replicas(&pair, "circuit_breaker: {}, ")));
    assert!((0..30).all(|_| chat(gateway.address(), "fast", &[]).status == 500));
}

#[test]
fn a_target_that_fails_with_500_cools_down_without_opening_the_breaker_of_its_service() {
    let [first, spare] = [500, 200].map(|status| Provider::start(status, "", COMPLETION));
    let route = TWO_TARGETS.replace("fast:", "only: [{ service: first }], fast:");
    let text = document(&[("first", first.address), ("spare", spare.address)], &route, "");
    let gateway = Gateway::start(&yaml(&text.replace("provider:", "circuit_breaker: {}, provider:")));
    assert!((0..30).all(|_| chat(gateway.address(), "fast", &[]).status == 200));
    assert_eq!((first.take_requests().len(), chat(gateway.address(), "only", &[]).status), (4, 500));
}

#[test]
fn consistent_hash_reads_a_cookie_that_the_provider_does_not_receive() {
    let pair = [(); 2].map(|()| Provider::start(200, "", COMPLETION));
    let gateway =
        Gateway::start(&yaml(&with_replicas(&pair, "balance: consistent_hash, hash_on: 'cookie:user', ")));
    assert!((0..6).all(|_| chat(gateway.address(), "fast", &[("cookie", "user=ann")]).status == 200));
    assert!(pair.iter().any(|own| own.take_requests().len() == 6));
}

#[test]
fn a_whole_response_with_only_whitespace_falls_back_and_does_not_cost_the_output_limit() {
    // The response breaks off if it is longer than its two line feeds.
    for length in [2, 100] {
        let first = Upstream::start(move |mut peer| {
            peer.request().unwrap();
            peer.send(&format!(
                "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n\n\n"
            ));
        });
        let spare = Provider::start(200, "", COMPLETION);
        let gateway = start(&[("first", first.address), ("spare", spare.address)], TWO_TARGETS, "");
        let response =
            call(gateway.address(), "POST", CHAT, &[], r#"{"model":"fast","max_tokens":32000}"#).unwrap();
        assert_eq!(response.text(), COMPLETION, "{length}");
        gateway.await_metric(&tokens_metric("spare", "output", 30));
        assert!(!gateway.metrics().contains(&tokens_metric("first", "output", 32000)), "{length}");
    }
}

#[test]
fn a_rate_limit_opens_no_breaker_for_the_other_models_of_its_service() {
    let limited = r#"{"error":{"type":"tokens","code":"rate_limit_exceeded"}}"#;
    for (status, body) in [(429, ""), (429, limited), (413, limited), (200, limited)] {
        let first = Provider::start(status, "", body);
        let route = "models: { large: [{ service: first }], small: [{ service: first }] }";
        let text = document(&[("first", first.address)], route, "");
        let gateway = Gateway::start(&yaml(&text.replace("provider:", "circuit_breaker: {}, provider:")));
        assert!((0..30).all(|_| chat(gateway.address(), "large", &[]).status == status), "{status}");
        assert_eq!(chat(gateway.address(), "small", &[]).status, status);
    }
}

#[test]
fn a_403_or_404_leads_to_the_next_target_unless_its_error_blames_the_request() {
    for (status, body, falls_back) in [
        (403, r#"{"error":{"code":"403","message":"Access denied due to firewall rules."}}"#, true),
        (403, r#"{"error":{"code":"unsupported_country_region_territory"}}"#, true),
        (403, "<html>blocked</html>", true),
        (404, "", true),
        (404, r#"{"detail":"Not Found"}"#, true),
        (403, r#"{"error":{"code":403,"message":"Your input was flagged"}}"#, false),
        (404, r#"{"error":{"type":"invalid_request_error"}}"#, false),
        (400, "<html>invalid</html>", false),
    ] {
        let (first, spare) = (Provider::start(status, "", body), Provider::start(200, EVENTS, TEXT_EVENT));
        let gateway = start(&[("first", first.address), ("spare", spare.address)], TWO_TARGETS, "");
        assert_eq!(stream(&gateway), if falls_back { TEXT_EVENT } else { body }, "{status} {body}");
    }
}

#[test]
fn a_web_page_or_a_stream_without_output_falls_back_and_does_not_cost_the_output_limit() {
    for (headers, body) in [("", "\n<!DOCTYPE html><html></html>"), (EVENTS, "data: [DONE]\n\n")] {
        let (first, spare) = (
            Provider::start(200, headers, body),
            Provider::start(200, "content-type: application/json\r\n", COMPLETION),
        );
        let gateway = start(&[("first", first.address), ("spare", spare.address)], TWO_TARGETS, "");
        let request = format!(r#"{{"model":"fast","stream":{}}}"#, headers == EVENTS);
        assert_eq!(
            call(gateway.address(), "POST", CHAT, &[], &request).unwrap().text(),
            COMPLETION,
            "{body}"
        );
        gateway.await_metric(&tokens_metric("spare", "output", 30));
        assert!(!gateway.metrics().contains(&tokens_metric("first", "output", 1024)), "{body}");
    }
}

#[test]
fn a_target_whose_connections_time_out_is_tried_last_after_three_timeouts_and_a_trial() {
    // The listener accepts no connection, so the TLS handshake never ends.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let spare = Provider::start(200, EVENTS, TEXT_EVENT);
    let text =
        document(&[("first", listener.local_addr().unwrap()), ("spare", spare.address)], TWO_TARGETS, "");
    let gateway =
        Gateway::start(&yaml(&text.replace("provider:", "tls: {}, timeouts: { connect: 50ms }, provider:")));
    assert_eq!([(); 6].map(|()| stream(&gateway)), [TEXT_EVENT; 6]);
    gateway.await_metric(r#"gogate_retries_total{service="first",reason="fallback"} 4"#);
}

#[test]
fn a_json_response_without_an_answer_or_usage_falls_back_and_is_free() {
    let json = "content-type: application/json\r\n";
    for (body, falls_back) in [
        (r#"{"code":500,"msg":"404 NOT_FOUND","success":false}"#, true),
        (r#"{"id":"a","choices":null,"base_resp":{"status_code":1008}}"#, true),
        ("{}", true),
        (r#"{"choices":[{"message":{"content":null},"finish_reason":"stop"}]}"#, false),
        (r#"{"usage":{"prompt_tokens":70}}"#, false),
        (r#"{"content":[]}"#, false),
    ] {
        let (first, spare) = (Provider::start(200, json, body), Provider::start(200, json, COMPLETION));
        let gateway = start(&[("first", first.address), ("spare", spare.address)], TWO_TARGETS, "");
        let expected = if falls_back { COMPLETION } else { body };
        assert_eq!(chat(gateway.address(), "fast", &[]).text(), expected, "{body}");
        assert_eq!(stream(&gateway), expected, "{body}");
        if falls_back {
            gateway.await_metric(&tokens_metric("spare", "output", 60));
            assert!(!gateway.metrics().contains(r#"service="first",model="#), "{body}");
        }
    }
}

#[test]
fn an_unusable_last_target_does_not_hide_a_failure_that_the_client_can_retry() {
    for (statuses, expected) in [
        ([429, 401], 0),
        ([503, 404], 0),
        ([402, 401], 1),
        ([429, 503], 1),
        ([503, 400], 0),
        ([401, 400], 1),
        ([503, 409], 1),
    ] {
        let bodies = ["first", "spare"];
        let [first, spare] = [0, 1].map(|index: usize| Provider::start(statuses[index], "", bodies[index]));
        let gateway = start(&[("first", first.address), ("spare", spare.address)], TWO_TARGETS, "");
        let response = chat(gateway.address(), "fast", &[]);
        assert_eq!((response.status, &*response.text()), (statuses[expected], bodies[expected]));
    }
}

#[test]
fn a_400_about_the_targets_model_or_the_account_leads_to_the_next_target() {
    for (body, falls_back) in [
        (r#"{"error":{"message":"a/b is not a valid model ID","code":400}}"#, true),
        (r#"{"object":"error","message":"Invalid model: a","type":"invalid_model","code":"1500"}"#, true),
        (r#"{"error":{"type":"invalid_request_error","code":"model_not_available"}}"#, true),
        (r#"{"error":{"type":"invalid_request_error","code":"dedicated_endpoint_not_running"}}"#, true),
        (r#"{"error":{"message":"Model Not Exist","type":"invalid_request_error"}}"#, true),
        (
            r#"{"error":{"type":"invalid_request_error","message":"This organization has been disabled."}}"#,
            true,
        ),
        (r#"{"code":"Client specified an invalid argument","error":"Incorrect API key provided."}"#, true),
        (r#"{"code":"Client specified an invalid argument","error":"The prompt is empty."}"#, false),
    ] {
        let (first, spare) = (Provider::start(400, "", body), Provider::start(200, EVENTS, TEXT_EVENT));
        let gateway = start(&[("first", first.address), ("spare", spare.address)], TWO_TARGETS, "");
        assert_eq!(stream(&gateway), if falls_back { TEXT_EVENT } else { body }, "{body}");
    }
}

#[test]
fn refusals_for_a_region_a_retired_model_or_a_foreign_item_lead_to_the_next_target() {
    for (status, error) in [
        (400, r#"{"code":400,"status":"FAILED_PRECONDITION"}"#),
        (400, r#"{"code":400,"message":"Please pass a valid API key"}"#),
        (400, r#"{"message":"Your organization must be verified to stream.","code":"unsupported_value"}"#),
        (400, r#"{"type":"invalid_request_error","code":"invalid_encrypted_content"}"#),
        (400, r#"{"message":"messages.1.content.0: Invalid `signature` in `thinking` block"}"#),
        (400, r#"{"message":"item['content'] is not an array","type":"invalid_request_error"}"#),
        (400, r#"{"message":"Invalid 'input[2].content': array too long.","code":"array_above_max_length"}"#),
        (400, r#"{"message":"Item 'rs_1' of type 'reasoning' was provided without its following item."}"#),
        (403, r#"{"message":"This model is not available in your region.","code":403}"#),
        (404, r#"{"type":"invalid_request_error","message":"Item with id 'rs_1' not found."}"#),
        (404, r#"{"message":"File Not Found","type":"not_found_error","code":404}"#),
        (410, r#"{"message":"The model is retired."}"#),
        (498, r#"{"code":"capacity_exceeded"}"#),
    ] {
        let first = Provider::start(status, "", format!(r#"{{"error":{error}}}"#));
        let spare = Provider::start(200, EVENTS, TEXT_EVENT);
        let gateway = start(&[("first", first.address), ("spare", spare.address)], TWO_TARGETS, "");
        assert_eq!(stream(&gateway), TEXT_EVENT, "{status} {error}");
    }
}

#[test]
fn context_fallback_passes_on_only_a_prompt_that_is_too_long() {
    let with_key = TWO_TARGETS.replace("first }", "first, context_fallback: true }");
    for (status, error, is_too_long) in [
        (400, r#"{"type":"invalid_request_error","code":"context_length_exceeded"}"#, true),
        (400, r#"{"code":400,"type":"exceed_context_size_error"}"#, true),
        (400, r#"{"type":"invalid_request_error","message":"prompt is too long: 9 tokens > 8"}"#, true),
        (400, r#"{"code":400,"message":"This model's maximum context length is 8 tokens."}"#, true),
        (400, r#"{"code":400,"message":"The input token count (9) exceeds the maximum (8)."}"#, true),
        (200, r#"{"code":"context_length_exceeded"}"#, true),
        (400, r#"{"type":"invalid_request_error","message":"messages: field required"}"#, false),
    ] {
        let body = format!(r#"{{"error":{error}}}"#);
        let (first, spare) = (Provider::start(status, "", &body), Provider::start(200, "", COMPLETION));
        for (route, falls_back) in [(with_key.as_str(), is_too_long), (TWO_TARGETS, false)] {
            let gateway = start(&[("first", first.address), ("spare", spare.address)], route, "");
            let expected = if falls_back { COMPLETION } else { &body };
            assert_eq!(chat(gateway.address(), "fast", &[]).text(), expected, "{route}");
        }
    }
}

#[test]
fn a_prompt_that_is_too_long_for_a_fallback_does_not_hide_a_rate_limit() {
    let busy = Provider::start(429, "retry-after: 60\r\n", "");
    let small = Provider::start(400, "", r#"{"error":{"code":400,"type":"exceed_context_size_error"}}"#);
    let route = "models: { fast: [{ service: busy }, { service: small }], local: [{ service: small }, { service: busy }] }";
    let gateway = start(&[("busy", busy.address), ("small", small.address)], route, "");
    // The second request tries the paused target last.
    let statuses = ["fast", "fast", "local"].map(|model| chat(gateway.address(), model, &[]).status);
    assert_eq!((statuses, busy.take_requests().len()), ([429, 429, 400], 2));
}

#[test]
fn only_a_failure_without_a_providers_error_opens_the_breaker_for_the_other_models() {
    let overloaded = r#"{"error":{"type":"overloaded_error"}}"#;
    let broken_stream = format!("{TEXT_EVENT}data: {{\"error\":{{\"type\":\"server_error\"}}}}\n\n");
    for (status, headers, body, opens) in [
        (501, "", "", false),
        (529, "", overloaded, false),
        (503, "", r#"{"error":{"message":"try again"}}"#, false),
        (401, "", r#"{"error":{"code":"missing_scope"}}"#, false),
        (402, "", r#"{"error":{"code":402,"message":"This request requires more credits"}}"#, false),
        (200, "", overloaded, false),
        (200, EVENTS, &broken_stream, false),
        (502, "", "<html>Bad Gateway</html>", true),
    ] {
        let first = Provider::start(status, headers, body);
        let route = "models: { large: [{ service: first }], small: [{ service: first }] }";
        let text = document(&[("first", first.address)], route, "");
        let gateway = Gateway::start(&yaml(&text.replace("provider:", "circuit_breaker: {}, provider:")));
        (0..30).for_each(|_| drop(chat(gateway.address(), "large", &[])));
        assert_eq!(chat(gateway.address(), "small", &[]).text() != body, opens, "{status} {body}");
    }
}

#[test]
fn a_replica_that_ends_every_stream_with_an_error_is_ejected() {
    let broken = format!("{TEXT_EVENT}data: {{\"error\":{{\"type\":\"server_error\"}}}}\n\n");
    let pair = [&*broken, TEXT_EVENT].map(|body| Provider::start(200, EVENTS, body));
    let keys = "balance: round_robin, outlier: { consecutive_errors: 3, eject_for: 10m }, ";
    let gateway = Gateway::start(&yaml(&with_replicas(&pair, keys)));
    assert_eq!((0..30).filter(|_| stream(&gateway) == broken).count(), 3);
}

#[test]
fn sdks_repeat_a_stream_that_has_timed_out_but_not_a_whole_response() {
    let silent = Upstream::start(|mut peer| while peer.request().is_some() {});
    let gateway = start(&[("silent", silent.address)], "models: { fast: [{ service: silent }] }", "");
    for (is_stream, header) in [(false, Some("false")), (true, None)] {
        let body = format!(r#"{{"model":"fast","stream":{is_stream}}}"#);
        let response = call(gateway.address(), "POST", CHAT, &[], &body).unwrap();
        assert_eq!((response.status, response.header("x-should-retry")), (504, header));
    }
}

#[test]
fn a_refusal_by_the_moderation_of_a_fallback_is_final() {
    let (first, spare) =
        (Provider::start(429, "", ""), Provider::start(400, "", r#"{"error":{"code":"content_filter"}}"#));
    let gateway = start(&[("first", first.address), ("spare", spare.address)], TWO_TARGETS, "");
    assert_eq!(chat(gateway.address(), "fast", &[]).status, 400);
}

#[test]
fn only_a_failure_that_sdks_can_overcome_replaces_the_failure_of_a_later_target() {
    let (busy, used_up) = ((429, "", "busy"), (429, "", r#"{"error":{"code":"insufficient_quota"}}"#));
    for (responses, expected) in [
        ([busy, (413, "", r#"{"error":{"code":"rate_limit_exceeded"}}"#)], 0),
        ([busy, (413, "", "")], 0),
        ([busy, (498, "", "")], 0),
        ([busy, (429, "retry-after: 578\r\n", "daily limit")], 0),
        ([used_up, (400, "", "too long")], 1),
    ] {
        let [first, spare] = responses.map(|(status, headers, body)| Provider::start(status, headers, body));
        let gateway = start(&[("first", first.address), ("spare", spare.address)], TWO_TARGETS, "");
        assert_eq!(chat(gateway.address(), "fast", &[]).text(), responses[expected].2, "{responses:?}");
    }
}
