//! Tests that a plan holds for the requests that the providers' SDKs send.

use std::sync::mpsc;

use serde_json::{Value, json};

use super::{CHAT, COMPLETION, Provider, TIMEOUT, chat, start_cluster};
use crate::{
    harness::{
        call, eventually,
        upstream::{Peer, Upstream},
    },
    metering::consumers::new_key,
};

const MODELS: &str = "small: [{ service: cloud, model: mini-1 }], large: [{ service: cloud, model: big-1 }]";

#[test]
fn every_place_that_names_a_model_is_checked_and_renamed() {
    let provider = Provider::start(200, "", COMPLETION);
    let cluster = start_cluster(1, &[("cloud", provider.address)], MODELS, "intern: { models: [small] }");
    let [intern, ann] =
        [("intern", "intern"), ("ann", "open")].map(|(name, plan)| new_key(&cluster, name, plan));
    for (path, header, mut body) in [
        ("/openai/deployments/NAME/chat/completions", "small", json!({})),
        (CHAT, "NAME", json!({})),
        (CHAT, "small", json!({ "models": ["NAME"] })),
        ("/v1/messages", "small", json!({ "tools": [{ "model": "NAME" }] })),
        ("/v1/messages", "small", json!({ "fallbacks": [{ "model": "NAME" }] })),
    ] {
        body["model"] = Value::from("small");
        let status = |key: &str, name| {
            let [path, header, body] =
                [path, header, &body.to_string()].map(|text| text.replace("NAME", name));
            call(
                cluster.web(0),
                "POST",
                &path,
                &[("api-key", key), ("azureml-model-deployment", &header)],
                &body,
            )
            .unwrap()
            .status
        };
        assert_eq!(
            ["small", "large", "big-1"].map(|name| status(&intern, name)),
            [200, 403, 403],
            "{path} {body}"
        );
        assert_eq!(status(&ann, "large"), 200);
        let last = provider.take_requests().pop().unwrap();
        let received = format!("{} {:?} {}", last.start, last.fields, last.text());
        assert!(
            received.contains("big-1") && !received.contains("large") && !received.contains(&ann),
            "{received}"
        );
    }
}

#[test]
fn only_a_distant_or_hopeless_refusal_stops_the_retries_of_the_sdks() {
    let provider = Provider::start(200, "", COMPLETION);
    let cluster = start_cluster(
        1,
        &[("cloud", provider.address)],
        MODELS,
        "hourly: { rate: 1, per: 1h }, paced: { rate: 1, per: 1m }, tiny: { token_rate: 1 }",
    );
    for (plan, expected) in [("hourly", Some("false")), ("paced", None), ("tiny", Some("false"))] {
        let key = new_key(&cluster, plan, plan);
        let refusal = eventually(TIMEOUT, "the limit is reached", || {
            Some(chat(cluster.web(0), "small", &[("x-api-key", &key)]))
                .filter(|own| own.status == 429)
                .ok_or_else(String::new)
        });
        assert_eq!(refusal.header("x-should-retry"), expected);
    }
}

#[test]
fn reserved_output_lets_requests_with_a_large_max_tokens_run_in_parallel() {
    let (peers, accepted) = mpsc::channel();
    let provider = Upstream::start(move |peer| peers.send(peer).unwrap());
    let plans = "whole: { token_rate: 200000 }, capped: { token_rate: 200000, reserved_output: 20000 }";
    let cluster = start_cluster(1, &[("cloud", provider.address)], MODELS, plans);
    let body = r#"{"model":"small","max_tokens":32000}"#;
    for (plan, parallel) in [("whole", 6), ("capped", 9)] {
        let key = new_key(&cluster, plan, plan);
        let start_request = |_| {
            let mut client = Peer::connect(cluster.web(0));
            let length = body.len();
            client.send(&format!(
                "POST {CHAT} HTTP/1.1\r\nhost: a\r\nx-api-key: {key}\r\ncontent-length: {length}\r\n\r\n{body}"
            ));
            let mut provider = accepted.recv_timeout(TIMEOUT).unwrap();
            assert!(provider.request().unwrap().text().contains("32000"));
            (client, provider)
        };
        let _running: Vec<_> = (0..parallel).map(start_request).collect();
        let refusal = call(cluster.web(0), "POST", CHAT, &[("x-api-key", &key)], body).unwrap();
        assert_eq!(refusal.status, 429, "{plan}");
        assert!(refusal.text().contains("running requests have reserved"), "{}", refusal.text());
    }
}
