//! Tests the responses that a provider stores: their owners, their targets and their charges.

use std::{
    net::SocketAddr,
    sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst},
};

use serde_json::{Value, json};

use super::{KEY, Provider, TIMEOUT, start, start_cluster, tokens_metric, usage};
use crate::{
    harness::{
        Response, TestCluster, call, eventually,
        upstream::{Peer, Upstream},
    },
    metering::consumers::new_key,
};

const STORED: &str =
    r#"{"id":"resp_1","status":"completed","usage":{"input_tokens":5000,"output_tokens":30}}"#;

fn send(web: SocketAddr, key: &str, method: &str, path: &str, body: &Value) -> Response {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    call(web, method, &format!("/v1/responses{path}"), &[("x-api-key", key)], &body).unwrap()
}

/// Waits until every node seals ids, which begins after the new cluster has switched to the current storage format.
fn await_sealing(cluster: &TestCluster, nodes: usize) {
    let key = new_key(cluster, "probe", "open");
    for node in 0..nodes {
        eventually(TIMEOUT, "ids are sealed", || {
            let text = send(cluster.web(node), &key, "POST", "", &json!({ "model": "fast" })).text();
            text.contains("resp_gogate").then_some(()).ok_or(text)
        });
    }
}

#[test]
fn an_id_works_at_every_node_but_only_for_its_consumer_and_at_its_target() {
    let (first, second) = (Provider::start(503, "", ""), Provider::start(200, "", STORED));
    let services = [("first", first.address), ("second", second.address)];
    let cluster = start_cluster(
        2,
        &services,
        "fast: [{ service: first }, { service: second }]",
        "tight: { token_quota: 8000 }",
    );
    await_sealing(&cluster, 2);
    let [legal, sales, agent] = [("legal", "open"), ("sales", "open"), ("agent", "tight")]
        .map(|(name, plan)| new_key(&cluster, name, plan));
    let ask = |key, previous: &Value| {
        send(cluster.web(0), key, "POST", "", &json!({ "model": "fast", "previous_response_id": previous }))
    };
    let id = ask(&legal, &Value::Null).json()["id"].clone();
    let path = format!("/{}", id.as_str().unwrap());
    first.take_requests();
    for (method, path, body) in [
        ("POST", "", json!({ "model": "fast", "previous_response_id": id })),
        ("GET", &path, Value::Null),
        ("POST", &format!("{path}/cancel"), Value::Null),
        ("DELETE", &path, Value::Null),
    ] {
        second.take_requests();
        assert_eq!(
            send(cluster.web(1), &sales, method, path, &body).json()["error"]["code"],
            "unknown_response"
        );
        assert_eq!(send(cluster.web(1), &legal, method, path, &body).json()["id"], id);
        let received: Vec<_> = second.take_requests().iter().map(|own| own.text() + &own.start).collect();
        assert!(received.len() == 1 && received[0].contains("resp_1"), "{received:?}");
    }
    assert!(first.take_requests().is_empty());
    assert_eq!(send(cluster.web(0), &sales, "GET", "/resp_1", &Value::Null).status, 404);
    assert_eq!(ask(&sales, &json!("resp_from_an_earlier_release")).status, 200);

    let id = ask(&agent, &Value::Null).json()["id"].clone();
    assert_eq!(
        [&id, &Value::Null].map(|previous| ask(&agent, previous).status),
        [429, 200],
        "a follow-up reserves its conversation"
    );
}

#[test]
fn an_id_works_only_for_the_user_whom_an_authorization_service_has_named() {
    let provider = Provider::start(200, "", STORED);
    let authorizer = Upstream::start(|mut peer| {
        while let Some(request) = peer.request() {
            let user = request.field("x-api-key").unwrap_or_default();
            peer.send(&format!(
                "HTTP/1.1 200 OK\r\nX-Groups: staff\r\nX-User: {user}\r\nContent-Length: 0\r\n\r\n"
            ));
        }
    });
    let cluster = TestCluster::start(1);
    let policy = "policies: { sso: { forward_auth: { service: sso, request_headers: [X-Api-Key], response_headers: [X-Groups, X-User] } } }";
    let services = [("first", provider.address), ("sso", authorizer.address)];
    cluster.apply(
        0,
        &super::document(&services, "policies: [sso], models: { fast: [{ service: first }] }", policy),
    );
    let id = eventually(TIMEOUT, "ids are sealed", || {
        let id = send(cluster.web(0), "ann", "POST", "", &json!({ "model": "fast" })).json()["id"].clone();
        id.as_str().filter(|id| id.contains("_gogate")).map(str::to_owned).ok_or(id.to_string())
    });
    let read = |user| send(cluster.web(0), user, "GET", &format!("/{id}"), &Value::Null).status;
    assert_eq!(["ann", "bob"].map(read), [200, 404]);
}

#[test]
fn a_stream_has_one_sealed_id_in_all_its_events() {
    let events = format!(
        "data: {{\"type\":\"response.created\",\"response\":{{\"id\":\"resp_1\"}}}}\n\ndata: {{\"response\":{STORED}}}\n\n"
    );
    let provider = Provider::start(200, "content-type: text/event-stream\r\n", &events);
    let cluster = start_cluster(1, &[("cloud", provider.address)], "fast: [{ service: cloud }]", "");
    await_sealing(&cluster, 1);
    let text = send(
        cluster.web(0),
        &new_key(&cluster, "ann", "open"),
        "POST",
        "",
        &json!({ "model": "fast", "stream": true }),
    )
    .text();
    let id = text.split('"').find(|word| word.starts_with("resp_gogate")).unwrap();
    assert_eq!(text, events.replace("resp_1", id));
}

#[test]
fn a_background_response_is_charged_its_final_usage_although_its_client_deletes_it_at_once() {
    let is_deleted = AtomicBool::new(false);
    let provider = Upstream::start(move |mut peer| {
        while let Some(request) = peer.request() {
            if is_deleted.fetch_or(request.start.starts_with("DELETE"), SeqCst) {
                return peer.send("HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n");
            }
            let body = if request.start.starts_with("GET /v1/responses/resp_1 ") {
                STORED
            } else {
                r#"{"id":"resp_1","status":"queued"}"#
            };
            peer.send(&format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len()));
        }
    });
    let cluster = start_cluster(1, &[("cloud", provider.address)], "fast: [{ service: cloud }]", "");
    await_sealing(&cluster, 1);
    let (key, body) = (new_key(&cluster, "ann", "open"), json!({ "model": "fast", "background": true }));
    let path = format!("/{}", send(cluster.web(0), &key, "POST", "", &body).json()["id"].as_str().unwrap());
    assert_eq!(send(cluster.web(0), &key, "DELETE", &path, &Value::Null).status, 200);
    eventually(TIMEOUT, "the final usage is recorded", || {
        let tokens = &usage(&cluster, "ann")["tokens"];
        (tokens["input"] == 5000 && tokens["output"] == 30).then_some(()).ok_or(tokens.to_string())
    });
}

#[test]
fn a_background_response_is_charged_after_a_crash_and_with_a_new_key_and_service_name() {
    let provider = Upstream::start(|mut peer| {
        while let Some(request) = peer.request() {
            if request.start.contains("/refused") {
                return peer
                    .send("HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
            }
            let body = if request.field("authorization") == Some("Bearer new") {
                STORED
            } else {
                r#"{"id":"resp_1","status":"queued"}"#
            };
            peer.send(&format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len()));
        }
    });
    let mut cluster = start_cluster(
        1,
        &[("cloud", provider.address)],
        "fast: [{ service: cloud }]",
        "tight: { token_quota: 9000000 }",
    );
    await_sealing(&cluster, 1);
    let (key, body) = (
        new_key(&cluster, "ann", "tight"),
        json!({ "model": "fast", "background": true, "max_output_tokens": 5_000_000 }),
    );
    let path = format!("/{}", send(cluster.web(0), &key, "POST", "", &body).json()["id"].as_str().unwrap());
    let directory = cluster.data_dir(0).join("background-responses");
    let saved = || {
        std::fs::read_dir(&directory)
            .ok()?
            .flatten()
            .find(|file| file.metadata().is_ok_and(|own| own.len() > 0))
    };
    eventually(TIMEOUT, "the response is saved", || saved().ok_or_else(String::new));
    cluster.kill(0);
    cluster.start_node(0);
    cluster.wait_until_ready();
    eventually(TIMEOUT, "the tokens are reserved again", || {
        let response = send(
            cluster.web(0),
            &key,
            "POST",
            "/refused",
            &json!({ "model": "fast", "max_output_tokens": 5_000_000 }),
        );
        (response.status == 429).then_some(()).ok_or(response.text())
    });
    cluster.apply(
        0,
        &cluster.cli(None, &["config", "get", "--secrets"]).1.replace(KEY, "new").replace("cloud", "renamed"),
    );
    assert_eq!(send(cluster.web(0), &key, "GET", &path, &Value::Null).json()["status"], "completed");
    eventually(TIMEOUT, "the final usage is recorded", || {
        let tokens = &usage(&cluster, "ann")["tokens"];
        (tokens["input"] == 5000).then_some(()).ok_or(tokens.to_string())
    });
    assert!(saved().is_none());
}

#[test]
fn a_background_stream_costs_what_has_passed_if_its_final_state_has_no_usage() {
    let provider = Upstream::start(|mut peer| {
        while let Some(request) = peer.request() {
            let created =
                |id| format!("data: {{\"type\":\"response.created\",\"response\":{{\"id\":\"{id}\"}}}}\n\n");
            let body = match (request.start.split(' ').nth(1).unwrap(), request.text()) {
                ("/v1/responses/failed", _) => {
                    r#"{"status":"failed","error":{"code":"rate_limit_exceeded"}}"#.to_owned()
                }
                ("/v1/responses/cancelled", _) => r#"{"status":"cancelled"}"#.to_owned(),
                (_, text) if text.contains("stream") => {
                    created("cancelled") + &format!("data: {}\n\n", json!({ "delta": "word".repeat(200) }))
                }
                _ => r#"{"id":"failed","status":"queued"}"#.to_owned(),
            };
            peer.send(&format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len()));
        }
    });
    let cluster = start_cluster(1, &[("cloud", provider.address)], "fast: [{ service: cloud }]", "");
    let key = new_key(&cluster, "ann", "open");
    for body in [
        json!({ "model": "fast", "background": true, "input": "word".repeat(9000) }),
        json!({ "model": "fast", "background": true, "stream": true, "max_output_tokens": 200 }),
    ] {
        assert_eq!(send(cluster.web(0), &key, "POST", "", &body).status, 200);
    }
    eventually(TIMEOUT, "only the stream is charged", || {
        let tokens = &usage(&cluster, "ann")["tokens"];
        (tokens["input"].as_u64() < Some(100) && tokens["output"] == 200)
            .then_some(())
            .ok_or(tokens.to_string())
    });
}

#[test]
fn polls_carry_the_routes_headers_and_outlast_occasional_misses() {
    let polls = AtomicU32::new(0);
    let provider = Upstream::start(move |mut peer| {
        while let Some(request) = peer.request() {
            let (status, body) = match polls.fetch_add(1, SeqCst) {
                _ if request.field("x-access") != Some("granted") => (403, ""),
                1 | 3..=6 => (404, ""),
                ..8 => (200, r#"{"id":"resp_1","status":"in_progress"}"#),
                _ => (200, STORED),
            };
            peer.send(&format!("HTTP/1.1 {status} Any\r\ncontent-length: {}\r\n\r\n{body}", body.len()));
        }
    });
    let gateway = start(
        &[("cloud", provider.address)],
        "models: { fast: [{ service: cloud }] }, policies: [access]",
        "policies: { access: { request_headers: { set: { X-Access: granted } } } }",
    );
    let body = json!({ "model": "fast", "background": true });
    assert_eq!(send(gateway.address(), "", "POST", "", &body).status, 200);
    eventually(TIMEOUT, "the reported usage is recorded", || {
        let metrics = gateway.metrics();
        metrics.contains(&tokens_metric("cloud", "input", 5000)).then_some(()).ok_or(metrics)
    });
}

#[test]
fn a_cancelled_background_response_is_free_only_if_it_has_never_run() {
    let provider = Upstream::start(|mut peer| {
        while let Some(request) = peer.request() {
            let status = match request.text() {
                text if text.is_empty() => "cancelled",
                text if text.contains("waits") => "queued",
                _ => "in_progress",
            };
            let body = json!({ "id": "resp_1", "status": status }).to_string();
            peer.send(&format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len()));
        }
    });
    let cluster = start_cluster(1, &[("cloud", provider.address)], "fast: [{ service: cloud }]", "");
    let key = new_key(&cluster, "ann", "open");
    for input in ["waits".repeat(9000), "runs".to_owned()] {
        let body = json!({ "model": "fast", "background": true, "input": input });
        assert_eq!(send(cluster.web(0), &key, "POST", "", &body).status, 200);
    }
    eventually(TIMEOUT, "only the second response is charged", || {
        let tokens = &usage(&cluster, "ann")["tokens"];
        matches!(tokens["input"].as_u64(), Some(1..100)).then_some(()).ok_or(tokens.to_string())
    });
}

#[test]
fn a_resumed_stream_seals_the_previous_id_in_its_last_event() {
    let (release, released) = std::sync::mpsc::channel();
    let released = std::sync::Mutex::new(released);
    let provider = Upstream::start(move |mut peer| {
        while let Some(request) = peer.request() {
            if request.start.starts_with("GET") {
                peer.send(&format!("{}data: {{\"delta\":\"a\"}}\n\n", super::STREAM_HEAD));
                released.lock().unwrap().recv().unwrap();
                return peer.send(
                    "data: {\"response\":{\"id\":\"resp_1\",\"previous_response_id\":\"resp_0\"}}\n\n",
                );
            }
            peer.send(&format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{STORED}", STORED.len()));
        }
    });
    let cluster = start_cluster(1, &[("cloud", provider.address)], "fast: [{ service: cloud }]", "");
    await_sealing(&cluster, 1);
    let key = new_key(&cluster, "ann", "open");
    let id = send(cluster.web(0), &key, "POST", "", &json!({ "model": "fast" })).json()["id"].clone();
    let mut client = Peer::connect(cluster.web(0));
    client.send(&format!(
        "GET /v1/responses/{}?stream=true HTTP/1.1\r\nhost: a\r\nx-api-key: {key}\r\n\r\n",
        id.as_str().unwrap()
    ));
    client.head();
    client.chunk();
    release.send(()).unwrap();
    let rest: Vec<u8> =
        std::iter::repeat_with(|| client.chunk()).take_while(|chunk| !chunk.is_empty()).flatten().collect();
    let last: Value = serde_json::from_slice(&rest["data: ".len()..]).unwrap();
    assert_eq!(last["response"]["id"], id);
    assert!(last["response"]["previous_response_id"].as_str().unwrap().starts_with("resp_gogate"), "{last}");
}

#[test]
fn an_interaction_of_gemini_can_be_continued_and_fetched_only_by_its_consumer() {
    let provider = Provider::start(200, "", STORED);
    let cluster = start_cluster(1, &[("cloud", provider.address)], "fast: [{ service: cloud }]", "");
    await_sealing(&cluster, 1);
    let [ann, bob] = ["ann", "bob"].map(|name| new_key(&cluster, name, "open"));
    let send = |key: &str, method, path: &str, body: Value| {
        call(
            cluster.web(0),
            method,
            &format!("/v1/interactions{path}"),
            &[("x-goog-api-key", key)],
            &body.to_string(),
        )
        .unwrap()
    };
    let id = send(&ann, "POST", "", json!({ "model": "fast" })).json()["id"].as_str().unwrap().to_owned();
    for (key, status) in [(&ann, 200), (&bob, 404)] {
        assert_eq!(
            send(key, "POST", "", json!({ "model": "fast", "previous_interaction_id": id })).status,
            status
        );
        assert_eq!(send(key, "GET", &format!("/{id}"), json!({})).status, status);
    }
}
