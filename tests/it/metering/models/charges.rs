//! Compares the recorded tokens with a provider's bill, for every kind of request and for every point at which a request can end.
//!
//! The provider bills one token for every four bytes of text, and some hidden reasoning. The manual allows the record to lack that
//! reasoning, but only if the usage was never reported.

use std::{collections::BTreeMap, io::BufRead, sync::mpsc};

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use serde_json::{Value, json};

use super::{CHAT, TIMEOUT, start_cluster, usage};
use crate::{
    harness::{
        TestCluster, eventually,
        upstream::{Peer, Upstream},
    },
    metering::consumers::new_key,
};

const RESPONSES: &str = "/v1/responses";
const MESSAGES: &str = "/v1/messages";
const OLLAMA: &str = "/api/chat";
const EMBEDDINGS: &str = "/v1/embeddings";
const COUNT: &str = "/v1/messages/count_tokens";
const PATHS: [&str; 7] = [CHAT, "/v1/completions", RESPONSES, MESSAGES, OLLAMA, EMBEDDINGS, COUNT];

const OUTPUT_LIMIT: u64 = 300;
/// More than the tokens of a request's JSON without its prompt.
const ENVELOPE_TOKENS: u64 = 50;
const ERROR: &str = r#"{"type":"error","error":{"type":"overloaded_error"}}"#;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FirstTarget {
    Status(u16),
    ErrorInBody,
    TimesOut,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    ClientLeaves,
    ProviderCloses,
    ProviderReportsError,
}

#[derive(Debug)]
struct Case {
    path: &'static str,
    is_stream: bool,
    first: FirstTarget,
    /// The number of parts that the second target sends: the head, a preamble, the text and the usage.
    parts: usize,
    end: End,
    input: u64,
    text: u64,
    hidden: u64,
}

impl Case {
    fn frame(&self, object: &str) -> String {
        if self.is_stream && self.path != OLLAMA {
            format!("data: {object}\n\n")
        } else {
            format!("{object}\n")
        }
    }

    fn head(&self, status: u16) -> String {
        let kind =
            if self.is_stream && self.path != OLLAMA { "text/event-stream" } else { "application/json" };
        format!(
            "HTTP/1.1 {status} Any\r\ncontent-type: {kind}\r\ntransfer-encoding: chunked\r\nconnection: close\r\n\r\n"
        )
    }

    fn body_parts(&self) -> [String; 3] {
        let (input, output, text) =
            (self.input, self.text + self.hidden, "word".repeat(self.text.try_into().unwrap()));
        let usage = json!({ "usage": { "input_tokens": input, "output_tokens": output } });
        let objects = match self.path {
            RESPONSES if self.is_stream => [
                json!({ "type": "response.created" }),
                json!({ "delta": text }),
                json!({ "response": usage }),
            ],
            RESPONSES | MESSAGES => [json!({ "type": "ping" }), json!({ "delta": { "text": text } }), usage],
            OLLAMA => [
                json!({}),
                json!({ "message": { "content": text } }),
                json!({ "prompt_eval_count": input, "eval_count": output }),
            ],
            COUNT => [json!({}), json!({}), json!({ "input_tokens": input })],
            _ => [
                json!({ "choices": [] }),
                json!({ "choices": [{ "text": text }] }),
                json!({ "usage": { "prompt_tokens": input, "completion_tokens": output } }),
            ],
        };
        match self.is_stream {
            true => objects.map(|object| self.frame(&object.to_string())),
            false => [" ".into(), format!(r#"{{"content":"{text}","#), objects[2].to_string()[1..].into()],
        }
    }

    /// Returns the lowest and the highest number of tokens that may be recorded for each of the two targets.
    fn allowed(&self) -> [(u64, u64); 2] {
        let estimated = |billed| (billed, self.input + ENVELOPE_TOKENS + OUTPUT_LIMIT);
        let all = self.input + self.text + self.hidden;
        let second = match (self.parts, self.end) {
            (4, _) => (all, all),
            (3, _) => estimated(all - self.hidden),
            (_, End::ClientLeaves) => estimated(self.input),
            // A provider does not bill a request that it has failed before any output.
            (_, End::ProviderReportsError) => (0, 0),
            (_, End::ProviderCloses) => estimated(0),
        };
        let first = if self.first == FirstTarget::TimesOut { estimated(self.input) } else { (0, 0) };
        if self.path == COUNT { [(0, 0); 2] } else { [first, second] }
    }

    fn run(&self, cluster: &TestCluster, key: &str, accepted: &mpsc::Receiver<Peer>) {
        let chunk = |text: &str| format!("{:x}\r\n{text}\r\n", text.len());
        let body = json!({
            "model": if self.first == FirstTarget::TimesOut { "hasty" } else { "fast" }, "stream": self.is_stream, "store": false,
            "stream_options": { "include_usage": true }, "max_tokens": OUTPUT_LIMIT, "input": "word".repeat(self.input.try_into().unwrap()),
        }).to_string();
        let mut client = Peer::connect(cluster.web(0));
        client.send(&format!(
            "POST {} HTTP/1.1\r\nhost: a\r\nx-api-key: {key}\r\ncontent-length: {}\r\n\r\n{body}",
            self.path,
            body.len()
        ));
        let next_request = || accepted.recv_timeout(TIMEOUT).unwrap();
        let error = chunk(&self.frame(ERROR)) + &chunk("");
        match self.first {
            FirstTarget::Status(status) => next_request().send(&(self.head(status) + &error)),
            FirstTarget::ErrorInBody if self.is_stream && self.path == MESSAGES => {
                let start = r#"{"type":"message_start","message":{"usage":{"input_tokens":50000,"output_tokens":1}}}"#;
                next_request().send(&(self.head(200) + &chunk(&self.frame(start)) + &error));
            }
            FirstTarget::ErrorInBody => next_request().send(&(self.head(200) + &error)),
            FirstTarget::TimesOut => {}
        }
        let (mut provider, parts) = (next_request(), self.body_parts());
        let sent = parts[..self.parts.saturating_sub(1)].concat();
        let head = if self.parts > 0 { self.head(200) } else { String::new() };
        provider.send(&if sent.is_empty() { head } else { head + &chunk(&sent) });
        // The client waits for all that it can receive, so that the gateway has certainly read those parts.
        let has_head = self.parts == 4 || (self.is_stream && self.parts > 1);
        if has_head {
            client.head();
            let mut received = 0;
            while received < sent.len() {
                received += client.chunk().len();
            }
        }
        if self.end == End::ClientLeaves {
            drop(client);
            return assert!(provider.is_closed());
        }
        if self.end == End::ProviderReportsError {
            provider.send(&if self.parts == 4 { chunk("") } else { error });
        }
        drop(provider);
        // The response ends with its last chunk, with a closed connection, or with an error of the gateway.
        client.0.lines().map_while(Result::ok).find(|line| line == "0" || line.starts_with("HTTP/1.1 5"));
    }
}

fn cases() -> Vec<Case> {
    let (rng, mut cases) = (&mut StdRng::seed_from_u64(1), Vec::new());
    let failures = [
        FirstTarget::Status(401),
        FirstTarget::Status(429),
        FirstTarget::Status(529),
        FirstTarget::ErrorInBody,
    ];
    for (path, is_stream) in PATHS.into_iter().flat_map(|path| [(path, false), (path, true)]) {
        let ends = [End::ClientLeaves, End::ProviderCloses, End::ProviderReportsError];
        for (parts, end) in (0..=4).flat_map(|parts| ends.map(|end| (parts, end))) {
            let generates = ![EMBEDDINGS, COUNT].contains(&path);
            let [text, hidden] = [(); 2].map(|()| if generates { rng.random_range(1..100) } else { 0 });
            // An error needs a head, and cannot begin inside a whole response. A client cannot see when half of such a response has arrived.
            let is_impossible = (is_stream && !generates)
                || (parts == 0 && end == End::ProviderReportsError)
                || (parts == 3 && !is_stream && end != End::ProviderCloses);
            if !is_impossible {
                cases.push(Case {
                    path,
                    is_stream,
                    first: *failures.choose(rng).unwrap(),
                    parts,
                    end,
                    input: rng.random_range(1..2000),
                    text,
                    hidden,
                });
            }
        }
    }
    // After three timeouts, the target would be passed over.
    for index in rand::seq::index::sample(rng, cases.len(), 3) {
        cases[index].first = FirstTarget::TimesOut;
    }
    cases
}

#[test]
fn recorded_tokens_are_exact_if_reported_and_otherwise_lack_at_most_hidden_output() {
    let (peers, accepted) = mpsc::channel();
    let provider = Upstream::start(move |mut peer| {
        if peer.request().is_some() {
            peers.send(peer).unwrap();
        }
    });
    let silent = Upstream::start(|mut peer| while peer.request().is_some() {});
    let services = [("first", provider.address), ("second", provider.address), ("silent", silent.address)];
    let models =
        "fast: [{ service: first }, { service: second }], hasty: [{ service: silent }, { service: second }]";
    let cluster = start_cluster(1, &services, models, "");
    eventually(TIMEOUT, "the storage format records targets", || {
        cluster.status(0).ok().filter(|status| status["format"].as_u64() >= Some(9)).ok_or_else(String::new)
    });
    let cases = cases();
    for (number, case) in cases.iter().enumerate() {
        case.run(&cluster, &new_key(&cluster, &format!("c{number}"), "open"), &accepted);
    }
    // The last case that costs tokens is checked first, so that all earlier charges have arrived too.
    let last = cases.iter().rposition(|case| case.allowed()[1].0 > 0).unwrap();
    for number in [last].into_iter().chain(0..cases.len()) {
        eventually(TIMEOUT, "the recorded tokens match the bill", || {
            let usage = usage(&cluster, &format!("c{number}"));
            let total = |row: &Value| {
                row["tokens"]["input"].as_u64().unwrap() + row["tokens"]["output"].as_u64().unwrap()
            };
            let rows: BTreeMap<_, _> = usage["targets"]
                .as_array()
                .into_iter()
                .flatten()
                .map(|row| (row["service"] == "second", total(row)))
                .collect();
            let recorded = [false, true].map(|is_second| rows.get(&is_second).copied().unwrap_or(0));
            let is_right = recorded
                .iter()
                .zip(cases[number].allowed())
                .all(|(own, (min, max))| (min..=max).contains(own));
            is_right.then_some(()).ok_or(format!("{recorded:?} for {:?}", cases[number]))
        });
    }
}
