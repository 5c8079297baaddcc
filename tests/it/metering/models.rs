//! Tests the `models` action: routing, fallback, the provider's key and the usage. `token_quotas` tests the limits.

mod charges;
mod fallback;
mod plans;
mod stored;

use std::{
    io::Write,
    net::SocketAddr,
    sync::{Arc, Mutex, mpsc},
    time::{Duration, Instant},
};

use flate2::{Compression, write::GzEncoder};
use gogate::config::{check, problem::Problem};
use gogate_proto::extensions::ext_proc::CommonResponse;
use serde_json::{Value, json};

use super::consumers::new_key;
use crate::{
    harness::{
        self, Response, TestCluster, call, eventually, free_address, has_metric,
        upstream::{Gateway, Message, Peer, Upstream, yaml},
    },
    routes::extensions::server::{header_of, immediately, proceed, start_processor},
};

const TIMEOUT: Duration = Duration::from_secs(60);
const KEY: &str = "sk-the-key-of-the-provider";
const CHAT: &str = "/v1/chat/completions";
const COMPLETION: &str =
    r#"{"choices":[{"message":{"content":"hello"}}],"usage":{"prompt_tokens":70,"completion_tokens":30}}"#;
const TEXT_EVENT: &str = "data: {\"choices\":[{\"delta\":{\"content\":\"12345678\"}}]}\n\n";
const USAGE_EVENT: &str =
    "data: {\"choices\":[],\"usage\":{\"prompt_tokens\":70,\"completion_tokens\":30}}\n\n";
const STREAM_HEAD: &str = "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\nconnection: close\r\n\r\n";

/// A provider that stores its requests, and always sends the same response.
struct Provider {
    address: SocketAddr,
    requests: Arc<Mutex<Vec<Message>>>,
}

impl Provider {
    fn start(status: u16, headers: &str, body: impl AsRef<[u8]>) -> Self {
        let (body, requests) = (body.as_ref(), Arc::new(Mutex::new(Vec::new())));
        let head = format!("HTTP/1.1 {status} Any\r\n{headers}content-length: {}\r\n\r\n", body.len());
        let (response, stored) = ([head.as_bytes(), body].concat(), Arc::clone(&requests));
        let server = Upstream::start(move |mut peer| {
            while let Some(request) = peer.request() {
                stored.lock().unwrap().push(request);
                peer.0.get_mut().write_all(&response).unwrap();
            }
        });
        Self { address: server.address, requests }
    }

    fn take_requests(&self) -> Vec<Message> {
        std::mem::take(&mut self.requests.lock().unwrap())
    }
}

/// Returns a document with these services, of which the first has a key, and one route with these keys.
fn document(services: &[(&str, SocketAddr)], route: &str, more: &str) -> String {
    let services = services.iter().enumerate().map(|(index, (name, address))| {
        let provider = if index == 0 { format!(", provider: {{ key: {KEY} }}") } else { String::new() };
        let timeouts = if *name == "silent" { ", timeouts: { request: 50ms }" } else { "" };
        format!("  {name}: {{ endpoints: ['{address}']{provider}{timeouts} }}\n")
    });
    format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}\nservices:\n{}routes: [{{ name: ai, {route} }}]\n{more}",
        services.collect::<String>()
    )
}

fn start(services: &[(&str, SocketAddr)], route: &str, more: &str) -> Gateway {
    Gateway::start(&yaml(&document(services, route, more)))
}

/// Starts a cluster whose route has `models` and accepts the keys of consumers. The plan `open` has no limits.
fn start_cluster(nodes: usize, services: &[(&str, SocketAddr)], models: &str, plans: &str) -> TestCluster {
    let cluster = TestCluster::start(nodes);
    let more = format!(
        "policies: {{ keys: {{ api_key: {{ consumers: true }} }} }}\nplans: {{ open: {{}}, {plans} }}"
    );
    cluster.apply(0, &document(services, &format!("policies: [keys], models: {{ {models} }}"), &more));
    cluster
}

fn usage(cluster: &TestCluster, consumer: &str) -> Value {
    harness::json(cluster.admin(0), "GET", &format!("/v1/consumers/{consumer}/usage"), "").1
}

fn chat(web: SocketAddr, model: &str, headers: &[(&str, &str)]) -> Response {
    call(web, "POST", CHAT, headers, &json!({ "model": model }).to_string()).unwrap()
}

fn open_stream(gateway: &Gateway) -> Peer {
    let (mut client, body) = (gateway.client(), r#"{"model":"fast","stream":true,"max_tokens":2}"#);
    client.send(&format!("POST {CHAT} HTTP/1.1\r\nhost: a\r\ncontent-length: {}\r\n\r\n{body}", body.len()));
    client
}

fn tokens_metric(service: &str, kind: &str, count: u64) -> String {
    format!(
        r#"gogate_model_tokens_total{{route="ai",service="{service}",model="fast",type="{kind}"}} {count}"#
    )
}

#[test]
fn each_target_receives_its_own_model_host_and_key_and_a_mirror_receives_no_key() {
    let [cloud, local, mirror] = [500, 200, 200].map(|status| Provider::start(status, "", COMPLETION));
    let gateway = start(
        &[("cloud", cloud.address), ("local", local.address), ("copy", mirror.address)],
        "models: { fast: [{ service: cloud, model: big-1 }, { service: local }] }, mirror: { service: copy }",
        "",
    );
    let body = r#"{"cars": [{"model": "fast"}], "model" : "fast", "seed": 18446744073709551616}"#;
    let headers =
        [("authorization", "Bearer mine"), ("x-api-key", "mine"), ("cookie", "a=mine"), ("x-kept", "1")];
    assert_eq!(call(gateway.address(), "POST", CHAT, &headers, body).unwrap().text(), COMPLETION);
    let bearer = format!("Bearer {KEY}");
    let renamed = body.replace(r#" : "fast""#, r#" : "big-1""#);
    for (provider, body, key) in [(&cloud, &*renamed, Some(&*bearer)), (&local, body, None)] {
        let request = &provider.take_requests()[0];
        assert_eq!((&*request.text(), request.field("authorization")), (body, key));
        assert_eq!(request.field("host"), Some(&*provider.address.to_string()));
        assert!(request.field("x-kept").is_some() && !format!("{:?}", request.fields).contains("mine"));
    }
    let copy = eventually(TIMEOUT, "the copy arrives", || mirror.take_requests().pop().ok_or(String::new()));
    assert_eq!((&*copy.text(), copy.field("authorization")), (body, None));
    gateway.await_metric(&tokens_metric("local", "input", 70));
    assert!(!gateway.metrics().contains(r#"service="cloud",model="#));
}

#[test]
fn a_request_falls_back_after_every_kind_of_failure_and_the_last_failure_reaches_the_client() {
    let silent = Upstream::start(|mut peer| while peer.request().is_some() {});
    let limited = Provider::start(429, "retry-after: 600\r\n", "limited");
    let [broken, refusing, good] = [503, 400, 200].map(|status| Provider::start(status, "", COMPLETION));
    let services = [
        ("dead", free_address()),
        ("silent", silent.address),
        ("limited", limited.address),
        ("broken", broken.address),
        ("refusing", refusing.address),
        ("good", good.address),
    ];
    let route = "timeout: 60s, models: {
        fast: [{ service: dead }, { service: silent }, { service: limited }, { service: broken }, { service: good }],
        failing: [{ service: dead }, { service: broken }],
        unreachable: [{ service: broken }, { service: dead }],
        invalid: [{ service: refusing }, { service: good }],
        only: [{ service: limited, model: fast }] }";
    let gateway = start(&services, route, "");
    let status = |model| chat(gateway.address(), model, &[]).status;
    assert_eq!(["fast", "fast", "failing", "unreachable", "invalid"].map(status), [200, 200, 503, 502, 400]);
    assert_eq!([&limited, &good].map(|provider| provider.take_requests().len()), [1, 2]);
    gateway.await_metric(r#"gogate_retries_total{service="silent",reason="fallback"} 2"#);
    let response = chat(gateway.address(), "only", &[]);
    assert_eq!((&*response.text(), response.header("retry-after")), ("limited", Some("600")));
}

#[test]
fn events_pass_one_by_one_and_a_client_that_leaves_cancels_the_request_and_is_charged() {
    let (peers, accepted) = mpsc::channel();
    let provider = Upstream::start(move |peer| peers.send(peer).unwrap());
    let gateway = start(&[("cloud", provider.address)], "models: { fast: [{ service: cloud }] }", "");
    let begin = || {
        let (mut client, mut provider) = (open_stream(&gateway), accepted.recv_timeout(TIMEOUT).unwrap());
        assert!(provider.request().unwrap().text().ends_with(r#","stream_options":{"include_usage":true}}"#));
        provider.send(&[STREAM_HEAD, TEXT_EVENT].concat());
        client.head();
        assert_eq!(client.chunk(), TEXT_EVENT.as_bytes());
        (client, provider)
    };
    let (mut client, mut provider) = begin();
    provider.send(&[USAGE_EVENT, "data: [DONE]\n\n"].concat());
    drop(provider);
    assert_eq!([client.chunk(), client.chunk()], [&b"data: [DONE]\n\n"[..], b""]);
    gateway.await_metric(&tokens_metric("cloud", "output", 30));

    let (client, mut provider) = begin();
    drop(client);
    assert!(provider.is_closed());
    gateway.await_metric(&tokens_metric("cloud", "output", 32));

    let (client, mut provider) = (open_stream(&gateway), accepted.recv_timeout(TIMEOUT).unwrap());
    provider.request().unwrap();
    drop(client);
    assert!(provider.is_closed());
    gateway.await_metric(&tokens_metric("cloud", "input", 70 + 2 * 12));
    gateway.await_metric(
        r#"gogate_model_requests_total{route="ai",service="cloud",model="fast",usage="estimated"} 2"#,
    );
}

#[test]
fn a_finish_reason_waits_up_to_a_second_for_the_usage_so_that_a_client_can_stop_there() {
    let finish = "data: {\"choices\":[{\"delta\":{},\"finish_reason\":\"stop\"}]}\n\n";
    for (rest, wait_min, output) in [(USAGE_EVENT, Duration::ZERO, 30), ("", Duration::from_secs(1), 2)] {
        let provider = Upstream::start(move |mut peer| {
            peer.request().unwrap();
            peer.send(&[STREAM_HEAD, finish].concat());
            peer.send(rest);
            peer.is_closed();
        });
        let gateway = start(&[("cloud", provider.address)], "models: { fast: [{ service: cloud }] }", "");
        let (started, mut client) = (Instant::now(), open_stream(&gateway));
        client.head();
        assert_eq!(client.chunk(), finish.as_bytes());
        assert!(started.elapsed() >= wait_min);
        drop(client);
        gateway.await_metric(&tokens_metric("cloud", "output", output));
    }
}

#[test]
fn a_client_that_leaves_after_the_output_has_finished_is_charged_the_output_limit() {
    let finish = "data: {\"choices\":[{\"delta\":{},\"finish_reason\":\"stop\"}]}\n\n";
    let lines = ("application/x-ndjson", "{\"response\":\"12345678\",\"eval_count\":2}\n");
    for ((media_type, first_chunk), output) in [(("text/event-stream", finish), 500), (lines, 2)] {
        let provider = Upstream::start(move |mut peer| {
            peer.request().unwrap();
            peer.send(&format!(
                "HTTP/1.1 200 OK\r\ncontent-type: {media_type}\r\nconnection: close\r\n\r\n{first_chunk}"
            ));
            peer.is_closed();
        });
        let gateway = start(&[("cloud", provider.address)], "models: { fast: [{ service: cloud }] }", "");
        let (mut client, body) = (gateway.client(), r#"{"model":"fast","max_tokens":500}"#);
        client.send(&format!(
            "POST {CHAT} HTTP/1.1\r\nhost: a\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        ));
        client.head();
        assert_eq!(client.chunk(), first_chunk.as_bytes());
        drop(client);
        gateway.await_metric(&tokens_metric("cloud", "output", output));
    }
}

#[test]
fn a_response_that_a_processor_refuses_at_its_headers_is_charged_its_usage() {
    let provider = Provider::start(200, "", COMPLETION);
    let processor = start_processor(|request| match header_of(&request, ":status") {
        Some(_) => vec![immediately(403, "refused")],
        None => vec![proceed(&request, CommonResponse::default())],
    });
    let text = document(
        &[("cloud", provider.address), ("ext", processor)],
        "models: { fast: [{ service: cloud }] }, policies: [guard]",
        "policies: { guard: { ext_proc: { service: ext } } }",
    );
    let gateway = Gateway::start(&yaml(&text.replace("ext: { endpoints", "ext: { protocol: h2c, endpoints")));
    assert_eq!(chat(gateway.address(), "fast", &[]).text(), "refused");
    gateway.await_metric(&tokens_metric("cloud", "output", 30));
}

#[test]
fn a_compressed_response_is_counted_and_a_quoted_key_is_masked() {
    let gzip = |text: &str| {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(text.as_bytes()).unwrap();
        encoder.finish().unwrap()
    };
    let headers = format!("content-type: application/json\r\ncontent-encoding: gzip\r\nx-echo: {KEY}\r\n");
    let route = "models: { fast: [{ service: cloud }] }, policies: [extras]";
    let policies = "policies: { extras: { compress: {}, cache: { ttl: 1h } } }";

    let provider = Provider::start(200, &headers, gzip(COMPLETION));
    let gateway = start(&[("cloud", provider.address)], route, policies);
    assert_eq!(chat(gateway.address(), "fast", &[]).text(), COMPLETION);
    let compressed = chat(gateway.address(), "fast", &[("accept-encoding", "gzip")]);
    assert_eq!(std::io::read_to_string(flate2::read::GzDecoder::new(&*compressed.body)).unwrap(), COMPLETION);
    gateway.await_metric(&tokens_metric("cloud", "output", 60));

    let provider = Provider::start(401, &headers, gzip(&format!("wrong key {KEY}")));
    let gateway = start(&[("cloud", provider.address)], route, policies);
    let response = chat(gateway.address(), "fast", &[]);
    assert_eq!(
        (response.text(), response.header("x-echo")),
        (format!("wrong key {}", "*".repeat(KEY.len())), None)
    );
}

#[test]
fn an_http2_endpoint_receives_its_own_authority() {
    let provider = Provider::start(200, "", COMPLETION);
    let inner = Gateway::start(&harness::upstream::document(&[provider.address]));
    let text = document(&[("cloud", inner.address())], "models: { fast: [{ service: cloud }] }", "");
    let document = yaml(&text.replace("provider: {", "protocol: h2c, provider: { header: X-API-Key,"));
    let gateway = Gateway::start(&document);
    assert_eq!(chat(gateway.address(), "fast", &[]).text(), COMPLETION);
    let request = &provider.take_requests()[0];
    assert_eq!(
        [request.field("host"), request.field("x-api-key")],
        [Some(&*inner.address().to_string()), Some(KEY)]
    );
}

#[test]
fn refusals_have_the_shape_that_the_sdks_display() {
    let provider = Provider::start(200, "", COMPLETION);
    let gateway = start(&[("cloud", provider.address)], "models: { fast: [{ service: cloud }] }", "");
    for (method, body, status, code, message) in [
        ("POST", r#"{"model":"a\"b"}"#, 404, "unknown_model", "`a\"b`"),
        ("POST", r#"{"model":"fast","Model":"b"}"#, 400, "invalid_model_request", "repeats"),
        ("POST", r#"{"x":{"model":"fast"}}"#, 400, "invalid_model_request", "needs a `model`"),
        ("POST", "", 400, "invalid_model_request", "JSON"),
        ("DELETE", r#"{"model":"fast"}"#, 405, "method_not_allowed", "method"),
    ] {
        let response = call(gateway.address(), method, CHAT, &[], body).unwrap();
        let error = &response.json()["error"];
        assert_eq!((response.status, &error["code"]), (status, &json!(code)));
        assert!(error["message"].as_str().unwrap().contains(message) && error["type"].is_string(), "{error}");
    }
    let mut client = gateway.client();
    client.send(&format!("POST {CHAT} HTTP/1.1\r\nhost: a\r\ncontent-length: {}\r\n\r\n", (32 << 20) + 1));
    assert_eq!(client.response().status(), 413);
    assert!(provider.take_requests().is_empty());
}

#[test]
fn a_node_applies_plans_and_stored_keys_and_logs_the_usage() {
    let [provider, registered] = [(); 2].map(|()| Provider::start(200, "", COMPLETION));
    let mut cluster = TestCluster::prepare(1);
    let log = cluster.dir.path().join("access.log");
    let settings = format!("log: {{ access: '{}', access_format: json, disk_reserve: 0 }}\n", log.display());
    std::fs::write(cluster.file(0), std::fs::read_to_string(cluster.file(0)).unwrap() + &settings).unwrap();
    cluster.start_node(0);
    cluster.wait_until_ready();
    let (admin, web) = (cluster.admin(0), cluster.web(0));
    let store = |key| assert!(harness::json(admin, "PUT", "/v1/secrets/cloud?timeout=30s", key).0 < 300);
    store("sk-the-first-key");
    let text = document(
        &[("cloud", provider.address)],
        "models: { fast: [{ service: cloud }], org/big: [{ service: cloud }] }, policies: [keys]",
        "policies: { keys: { api_key: { consumers: true } } }\nplans: { small: { models: [fast] } }",
    );
    cluster.apply(0, &text.replace(KEY, "'${secret:cloud}'"));
    cluster.register(0, "intruder", "cloud", registered.address);
    store(KEY);
    let key = new_key(&cluster, "ann", "small");
    let headers = [("x-api-key", &*key)];

    assert_eq!(["fast", "org/big", "fast"].map(|model| chat(web, model, &headers).status), [200, 403, 200]);
    assert_eq!(chat(web, "fast", &[]).json()["error"]["type"], "authentication_error");
    assert_eq!(provider.take_requests()[1].field("authorization"), Some(&*format!("Bearer {KEY}")));
    assert!(registered.take_requests().is_empty());
    eventually(TIMEOUT, "only the admitted requests are usage", || {
        let (_, usage) = harness::json(admin, "GET", "/v1/consumers/ann/usage", "");
        let is_recorded = usage["used"] == 2 && usage["tokens"]["input"] == 140;
        is_recorded.then_some(()).ok_or(usage.to_string())
    });
    let get = |path| call(web, "GET", path, &headers, "").unwrap();
    assert_eq!(get("/v1/models").json()["data"], json!([get("/v1/models/fast").json()]));
    assert_eq!(["/v1/models/org/big", "/v1/models/none"].map(|path| get(path).status), [403, 404]);

    let line: Value = eventually(TIMEOUT, "the request is logged", || {
        let lines = std::fs::read_to_string(&log).unwrap();
        serde_json::from_str(lines.lines().next().unwrap_or_default()).map_err(|error| error.to_string())
    });
    let fields = ["user", "model", "input_tokens", "output_tokens", "usage"].map(|name| &line[name]);
    assert_eq!(json!(fields), json!(["ann", "fast", 70, 30, "reported"]));
    let metrics = harness::get(admin, "/metrics").unwrap().text();
    assert!(has_metric(&metrics, &tokens_metric("cloud", "input", 140)), "{metrics}");
    let routes = harness::json(admin, "GET", "/v1/routes", "").1;
    assert_eq!(routes["routes"][0]["services"], json!(["cloud"]));
    assert!(![metrics, routes.to_string(), cluster.log(0)].concat().contains(KEY));
}

#[test]
fn invalid_models_and_providers_are_rejected_without_quoting_the_key() {
    let text = |route| document(&[("cloud", free_address())], route, "");
    let valid = text("models: { fast: [{ service: cloud }] }");
    assert!(!format!("{:?}", yaml(&valid)).contains(KEY));
    for (document, problem) in [
        (text("models: {}"), "there is no model"),
        (text("models: { fast: [] }"), "the list is empty"),
        (text("models: { fast: [{ service: clout }] }"), "clout"),
        (text("models: { 'a b': [{ service: cloud }] }"), "cannot be the name of a model"),
        (text("models: { a: [{ service: cloud, model: 'b\"' }] }"), "cannot be the name of a model"),
        (text("models: { a: [{ service: cloud }] }, service: cloud"), "cannot both be set"),
        (text("models: { a: [{ service: cloud }] }, canary: { service: cloud }"), "canary"),
        (valid.replace(KEY, &format!("{KEY}ü")), "cannot be sent in a header"),
        (valid.replace("key:", "host: 'https://a.test', key:"), "not a host"),
        (valid.replace("key:", "base_path: v1, key:"), "base_path"),
        (valid.replace("key:", "header: Host, key:"), "reserved header"),
    ] {
        let problems = format!("{:?}", check::document(&document).unwrap_err());
        assert!(problems.contains(problem) && !problems.contains(KEY), "{problems}");
    }
}

#[test]
fn a_plan_with_a_model_that_no_route_has_causes_a_warning() {
    let text =
        |route| document(&[("cloud", free_address())], route, "plans: { team: { models: [fast, smrt] } }");
    let with_timeouts =
        |route| text(route).replace("provider:", "timeouts: { request: 5m, idle: 5m }, provider:");
    let warnings = |route| check::document_and_warnings(&with_timeouts(route)).unwrap().1;
    let route = "models: { fast: [{ service: cloud }], smart: [{ service: cloud }] }";
    let found: Vec<_> = warnings(route).iter().map(Problem::message).collect();
    assert_eq!(
        found,
        ["plans.team.models: no route in this document has the model `smrt` (did you mean `smart`?)"]
    );
    assert!(warnings("service: cloud").is_empty());
    assert!(check::lone_part(&text(route)).unwrap().is_empty());
}

#[test]
fn a_target_that_asked_for_a_pause_is_tried_when_the_others_fail() {
    let (busy, down) = (Provider::start(429, "retry-after: 600\r\n", "{}"), Provider::start(503, "", "{}"));
    let route = "models: { fast: [{ service: busy }, { service: down }] }";
    let gateway = start(&[("busy", busy.address), ("down", down.address)], route, "");
    assert_eq!([(); 2].map(|()| chat(gateway.address(), "fast", &[]).status), [503, 429]);
}

#[test]
fn a_requested_pause_ends_when_the_endpoint_or_the_key_changes() {
    let [first, second] = [(); 2].map(|()| Provider::start(429, "retry-after: 600\r\n", "{}"));
    let spare = Provider::start(200, "", COMPLETION);
    let text = |busy: &Provider| {
        let route = "models: { fast: [{ service: busy }, { service: spare }] }";
        document(&[("busy", busy.address), ("spare", spare.address)], route, "")
    };
    let gateway = Gateway::start(&yaml(&text(&first)));
    for (text, busy, attempts) in [
        (text(&first), &first, 1),
        (text(&first).replace("name: ai", "name: ai, timeout: 50s"), &first, 0),
        (text(&second), &second, 1),
        (text(&second).replace(KEY, "sk-the-key-of-another-account"), &second, 1),
    ] {
        gateway.publish(&yaml(&text));
        assert_eq!([(); 2].map(|()| chat(gateway.address(), "fast", &[]).status), [200; 2]);
        assert_eq!(busy.take_requests().len(), attempts, "{text}");
    }
}

#[test]
fn policies_without_an_effect_on_models_cause_warnings() {
    for (policy, advice) in [
        ("cache: {}", "caches nothing"),
        ("request_headers: { set: { Host: a.test } }", "provider.host"),
        ("request_headers: { set: { Authorization: a } }", "provider.key"),
    ] {
        let route = "models: { fast: [{ service: cloud }] }, policies: [extra]";
        let text =
            document(&[("cloud", free_address())], route, &format!("policies: {{ extra: {{ {policy} }} }}"));
        assert!(format!("{:?}", check::document_and_warnings(&text).unwrap().1).contains(advice), "{policy}");
    }
}

#[test]
fn a_model_with_the_default_timeout_causes_a_warning() {
    for (timeouts, route, warns) in [
        ("", "", true),
        ("request: 5m", "", false),
        ("idle: 5m", "", true),
        ("idle: 5m", "timeout: 5m, ", false),
        ("request: 5m, idle: 5m", "", false),
    ] {
        let text = document(
            &[("cloud", free_address())],
            &format!("{route}models: {{ fast: [{{ service: cloud }}] }}"),
            "",
        );
        let text = text.replace("provider:", &format!("timeouts: {{ {timeouts} }}, provider:"));
        let (_, warnings) = check::document_and_warnings(&text).unwrap();
        assert_eq!(
            format!("{warnings:?}").contains("`cloud` may think for only"),
            warns,
            "{timeouts} {route}"
        );
    }
}

#[test]
fn the_usage_of_the_own_apis_of_gemini_bedrock_and_llama_cpp_is_recorded() {
    let gemini = json!({
        "candidates": [{ "content": { "parts": [{ "text": "hello" }] }, "finishReason": "STOP" }],
        "usageMetadata": { "promptTokenCount": 60, "toolUsePromptTokenCount": 10, "candidatesTokenCount": 2, "totalTokenCount": 3070 },
    });
    let bedrock = json!({ "usage": { "inputTokens": 20, "cacheReadInputTokens": 50, "outputTokens": 3000 } });
    let interaction =
        json!({ "usage": { "total_input_tokens": 70, "total_output_tokens": 2, "total_tokens": 3070 } });
    let llama = |(input, output, stop)| json!({ "content": "a", "tokens_evaluated": input, "tokens_predicted": output, "stop": stop });
    let batch = [(50, 999, false), (20, 1000, true), (50, 2000, true)].map(llama);
    let start_of_stream = json!({ "candidates": [{ "content": { "parts": [{ "text": "a" }] } }] });
    for (path, media_type, body) in [
        ("/v1beta/models/fast:generateContent", "application/json", gemini.to_string()),
        (
            "/v1beta/models/fast:streamGenerateContent",
            "application/json",
            format!("[{start_of_stream}\n,\r\n{gemini}\n]"),
        ),
        (
            "/v1beta/models/fast:streamGenerateContent?alt=sse",
            "text/event-stream",
            format!("data: {start_of_stream}\n\ndata: {gemini}\n\n"),
        ),
        ("/model/fast/converse", "application/json", bedrock.to_string()),
        ("/v1/interactions", "application/json", interaction.to_string()),
        (
            "/v1/interactions",
            "text/event-stream",
            format!("data: {}\n\n", json!({ "interaction": interaction })),
        ),
        ("/completion", "application/json", json!(batch[1..]).to_string()),
        (
            "/completion",
            "text/event-stream",
            batch.iter().flat_map(|event| ["data: ".into(), event.to_string(), "\n\n".into()]).collect(),
        ),
    ] {
        let provider = Provider::start(200, &format!("content-type: {media_type}\r\n"), &body);
        let gateway = start(&[("cloud", provider.address)], "models: { fast: [{ service: cloud }] }", "");
        assert_eq!(call(gateway.address(), "POST", path, &[], r#"{"model":"fast"}"#).unwrap().text(), body);
        gateway.await_metric(&tokens_metric("cloud", "input", 70));
        gateway.await_metric(&tokens_metric("cloud", "output", 3000));
    }
}

#[test]
fn a_large_body_and_geminis_resource_names_reach_each_target_with_its_own_model() {
    let [first, spare] = [503, 200].map(|status| Provider::start(status, "", "{}"));
    let route = "models: { fast: [{ service: first, model: one }, { service: spare, model: other }] }";
    let gateway = start(&[("first", first.address), ("spare", spare.address)], route, "");
    let body = |model: &str| {
        json!({ "requests": [{ "model": format!("models/{model}"), "content": "word".repeat(100_000) }] })
            .to_string()
    };
    let response =
        call(gateway.address(), "POST", "/v1beta/models/fast:batchEmbedContents", &[], &body("fast"));
    assert_eq!(response.unwrap().status, 200);
    for (provider, model) in [(first, "one"), (spare, "other")] {
        let request = &provider.take_requests()[0];
        assert!(request.start.contains(&format!("/{model}:")) && request.text() == body(model), "{model}");
    }
}

#[test]
fn a_consumer_cannot_escape_its_quota_through_geminis_output_limit_or_bedrocks_streams() {
    let provider = Provider::start(200, "", "{}");
    let cluster = start_cluster(
        1,
        &[("cloud", provider.address)],
        "fast: [{ service: cloud }]",
        "tight: { token_quota: 1000 }",
    );
    let key = new_key(&cluster, "ann", "tight");
    let body = r#"{"generationConfig":{"maxOutputTokens":5000}}"#;
    for (path, status) in [
        ("/v1beta/models/fast:generateContent", 429),
        ("/v1beta/models/fast:countTokens", 200),
        ("/v1beta/models/fast:embedContent", 200),
        ("/model/fast/converse-stream", 400),
    ] {
        assert_eq!(
            call(cluster.web(0), "POST", path, &[("x-goog-api-key", &key)], body).unwrap().status,
            status,
            "{path}"
        );
    }
}

#[test]
fn a_provider_has_its_own_base_path_and_host_and_only_the_operator_selects_its_account() {
    let provider =
        Provider::start(200, "openai-organization: ours\r\nx-ratelimit-limit-tokens: 9\r\n", COMPLETION);
    let text = document(
        &[("cloud", provider.address)],
        "models: { fast: [{ service: cloud }] }, policies: [project]",
        "policies: { project: { request_headers: { set: { OpenAI-Project: ours } } } }",
    );
    let gateway = Gateway::start(&yaml(
        &text.replace("key:", "base_path: /v1beta/openai/, host: a.test, stream_options: false, key:"),
    ));
    let (headers, body) =
        ([("openai-organization", "mine"), ("openai-project", "mine")], r#"{"model":"fast","stream":true}"#);
    let response = call(gateway.address(), "POST", CHAT, &headers, body).unwrap();
    assert_eq!(
        ["openai-organization", "x-ratelimit-limit-tokens"].map(|name| response.header(name)),
        [None; 2]
    );
    let request = &provider.take_requests()[0];
    assert_eq!((&*request.start, &*request.text()), ("POST /v1beta/openai/chat/completions HTTP/1.1", body));
    assert_eq!(
        ["host", "openai-organization", "openai-project"].map(|name| request.field(name)),
        [Some("a.test"), None, Some("ours")]
    );
}

#[test]
fn a_request_that_a_drain_cuts_short_is_free() {
    let (peers, accepted) = mpsc::channel();
    let provider = Upstream::start(move |peer| peers.send(peer).unwrap());
    let mut cluster = TestCluster::prepare(1);
    let more = "policies: { keys: { api_key: { consumers: true } } }\nplans: { open: {} }";
    let mut command = harness::gogate();
    command.env("GOGATE_DRAIN_DEADLINE", "100ms");
    cluster.start_node_with_command(0, command);
    cluster.wait_until_ready();
    let route = "policies: [keys], models: { fast: [{ service: cloud }] }";
    cluster.apply(0, &document(&[("cloud", provider.address)], route, more));
    let key = new_key(&cluster, "acme", "open");
    let (mut client, body) = (Peer::connect(cluster.web(0)), r#"{"model":"fast"}"#);
    client.send(&format!(
        "POST {CHAT} HTTP/1.1\r\nhost: a\r\nx-api-key: {key}\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    ));
    let mut waiting = accepted.recv_timeout(TIMEOUT).unwrap();
    waiting.request().unwrap();
    cluster.stop(0);
    cluster.start_node(0);
    cluster.wait_until_ready();
    crate::metering::consumers::await_usage(&cluster, "acme", 1);
    assert_eq!(usage(&cluster, "acme")["tokens"], json!({ "input": 0, "output": 0 }));
}
