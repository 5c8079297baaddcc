//! Traces: what a collector gets of real requests, and what endpoints are told.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use gogate::{
    config::{
        document::{Document, IpNetwork},
        node::{SampleRatio, TracesConfig},
    },
    telemetry::traces::Traces,
};
use opentelemetry_proto::tonic::{
    collector::trace::v1::ExportTraceServiceRequest, common::v1::any_value::Value, trace::v1::Span,
};
use prost::Message as _;

use crate::{
    harness::free_address,
    upstream::{Gateway, Upstream, document, yaml},
};

const CLIENTS: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

/// Takes traces over HTTP, and keeps them.
struct Collector {
    address: SocketAddr,
    spans: Arc<Mutex<Vec<Seen>>>,
}

/// A span, with ids as a `traceparent` has them.
#[derive(Debug, Clone)]
struct Seen {
    trace: String,
    id: String,
    parent: String,
    name: String,
    /// As OTLP numbers them: 1 is internal, 2 a server's, 3 a client's.
    kind: i32,
    attributes: BTreeMap<String, String>,
    nanoseconds: u64,
}

/// A gateway whose requests are traced.
struct Traced {
    gateway: Gateway,
    traces: Traces,
}

// === impl Collector ===

impl Collector {
    fn start() -> Collector {
        let spans = Arc::new(Mutex::new(Vec::new()));
        let kept = Arc::clone(&spans);
        let server = Upstream::start(move |mut peer| {
            while let Some(request) = peer.request() {
                assert_eq!(request.start, "POST /v1/traces HTTP/1.1");
                let export = ExportTraceServiceRequest::decode(&*request.body).unwrap();
                let scopes = export.resource_spans.into_iter().flat_map(|resource| resource.scope_spans);
                kept.lock().unwrap().extend(scopes.flat_map(|scope| scope.spans).map(Seen::new));
                peer.send("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
            }
        });
        Collector { address: server.address, spans }
    }

    fn config(&self, sample_ratio: f64) -> TracesConfig {
        TracesConfig {
            endpoint: format!("http://{}", self.address).parse().unwrap(),
            is_grpc: false,
            ca_file: None,
            sample_ratio: SampleRatio::new(sample_ratio).unwrap(),
            is_optional: false,
        }
    }

    fn trace(&self, document: &Document) -> Traced {
        let (gateway, traces) = Gateway::start_tracing(&self.config(1.0), document);
        Traced { gateway, traces }
    }

    fn spans(&self) -> Vec<Seen> {
        self.spans.lock().unwrap().clone()
    }
}

// === impl Seen ===

impl Seen {
    fn new(span: Span) -> Seen {
        let hex = |id: &[u8]| id.iter().map(|byte| format!("{byte:02x}")).collect();
        let attributes = span.attributes.into_iter().map(|attribute| {
            let value = match attribute.value.and_then(|value| value.value) {
                Some(Value::StringValue(text)) => text,
                Some(Value::IntValue(number)) => number.to_string(),
                other => panic!("{other:?}"),
            };
            (attribute.key, value)
        });
        Seen {
            trace: hex(&span.trace_id),
            id: hex(&span.span_id),
            parent: hex(&span.parent_span_id),
            name: span.name,
            kind: span.kind,
            attributes: attributes.collect(),
            nanoseconds: span.end_time_unix_nano - span.start_time_unix_nano,
        }
    }

    fn traceparent(&self) -> String {
        format!("00-{}-{}-01", self.trace, self.id)
    }

    #[track_caller]
    fn says(&self, attributes: &[(&str, &str)]) {
        for (key, value) in attributes {
            assert_eq!(self.attributes.get(*key).map(String::as_str), Some(*value), "{key} of {self:#?}");
        }
    }
}

// === impl Traced ===

impl Traced {
    /// Ends, when all spans have left. Returns how many have not.
    fn end(self) -> u64 {
        let handle = self.traces.handle();
        self.gateway.runtime.block_on(async {
            self.gateway.proxy.drain().await;
            self.traces.close().await;
        });
        handle.dropped()
    }
}

/// What an echoing endpoint was told.
fn told(echoed: &str) -> String {
    echoed.lines().find_map(|line| line.strip_prefix("traceparent: ")).unwrap().to_owned()
}

#[test]
fn a_request_through_two_gateways_is_one_trace() {
    let (collector, upstream) = (Collector::start(), Upstream::echo());
    let inner = collector.trace(&document(&[upstream.address]));
    let outer = collector.trace(&document(&[inner.gateway.address()]));
    let mut client = outer.gateway.client();
    client.send(&format!("GET /a?b=c HTTP/1.1\r\nHost: gate.example\r\nTraceparent: {CLIENTS}\r\n\r\n"));
    let response = client.response();
    assert_eq!(response.status(), 200);
    drop(client);
    assert_eq!((outer.end(), inner.end()), (0, 0));

    let spans = collector.spans();
    assert_eq!(spans.len(), 4, "{spans:#?}");
    // From the endpoint back to the client, each span names the one before.
    let mut expected = told(&response.text());
    for (kind, name) in [(3, "GET"), (2, "GET all"), (3, "GET"), (2, "GET all")] {
        let span = spans.iter().find(|span| span.traceparent() == expected).unwrap_or_else(|| {
            panic!("nobody has {expected}: {spans:#?}");
        });
        assert_eq!((span.kind, &*span.name), (kind, name));
        span.says(&[("http.request.method", "GET"), ("http.response.status_code", "200")]);
        assert!(span.nanoseconds > 0);
        expected = format!("00-{}-{}-01", span.trace, span.parent);
    }
    assert_eq!(expected, CLIENTS);
    let server = spans.iter().find(|span| span.kind == 2).unwrap();
    assert!(!format!("{spans:?}").contains("b=c"), "a query may have tokens in it");
    server.says(&[
        ("url.path", "/a"),
        ("url.scheme", "http"),
        ("server.address", "gate.example"),
        ("client.address", "127.0.0.1"),
        ("network.protocol.version", "1.1"),
        ("gogate.route", "all"),
        ("gogate.service", "service"),
        ("gogate.listener", "web"),
    ]);
}

#[test]
fn each_attempt_and_each_question_is_a_span_that_its_endpoint_is_told() {
    let collector = Collector::start();
    let seen: Arc<Mutex<Vec<String>>> = Arc::default();
    let (asked, has_failed) = (Arc::clone(&seen), AtomicBool::new(false));
    let upstream = Upstream::start(move |mut peer| {
        while let Some(request) = peer.request() {
            asked.lock().unwrap().push(request.field("traceparent").unwrap().to_owned());
            let fails = request.start.starts_with("GET /a") && !has_failed.swap(true, Ordering::SeqCst);
            let status = if fails { "503 Service Unavailable" } else { "200 OK" };
            peer.send(&format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n"));
        }
    });
    let traced = collector.trace(&yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ api: {{ endpoints: ['{0}'] }}, auth: {{ endpoints: ['{0}'] }} }}
policies: {{ asked: {{ forward_auth: {{ service: auth, path: /who }} }} }}
routes: [{{ name: api, service: api, policies: [asked], retries: {{ attempts: 1, on: ['503'] }} }}]",
        upstream.address
    )));
    assert_eq!(traced.gateway.client().get("/a").status(), 200);
    assert_eq!(traced.end(), 0);

    let spans = collector.spans();
    let [own, policy, question, first, second] = &spans[..] else { panic!("{spans:#?}") };
    assert_eq!((own.kind, &*own.parent, &*own.name), (2, "", "GET api"));
    assert_eq!((policy.kind, &policy.parent, &*policy.name), (1, &own.id, "forward_auth"));
    assert_eq!((question.kind, &question.parent), (3, &policy.id));
    assert_eq!((&first.parent, &second.parent), (&own.id, &own.id));
    first.says(&[("http.response.status_code", "503")]);
    second.says(&[("http.response.status_code", "200"), ("http.request.resend_count", "1")]);
    assert_eq!(*seen.lock().unwrap(), [question, first, second].map(Seen::traceparent));
}

#[test]
fn only_what_is_sampled_is_recorded_and_the_next_one_is_told() {
    let (collector, upstream) = (Collector::start(), Upstream::echo());
    let mut document = document(&[upstream.address]);
    let (gateway, traces) = Gateway::start_tracing(&collector.config(0.0), &document);
    let traced = Traced { gateway, traces };
    let mut client = traced.gateway.client();
    assert!(told(&client.get("/").text()).ends_with("-00"), "it begins here, and nobody records it");
    for (flags, is_trusted, is_recorded) in [("01", false, false), ("00", true, false), ("01", true, true)] {
        if is_trusted && document.trusted_proxies.is_empty() {
            document.trusted_proxies = vec![IpNetwork { address: [127, 0, 0, 1].into(), prefix: 32 }.into()];
            traced.gateway.publish(&document);
        }
        let theirs = format!("{}{flags}", &CLIENTS[..53]);
        client.send(&format!("GET / HTTP/1.1\r\nHost: a\r\nTraceparent: {theirs}\r\n\r\n"));
        let next = told(&client.response().text());
        assert_eq!(next != theirs, is_recorded, "{next}");
        assert!(next.ends_with(flags));
    }
    drop(client);
    assert_eq!(traced.end(), 0);
    assert_eq!(collector.spans().len(), 2, "of the one that a trusted client has recorded");
}

#[test]
fn what_a_policy_says_of_the_trace_stays_and_so_does_all_behind_it() {
    let (collector, upstream) = (Collector::start(), Upstream::echo());
    let traced = collector.trace(&yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ api: {{ endpoints: ['{}'] }} }}
policies: {{ own: {{ request_headers: {{ set: {{ traceparent: x, X-Gateway: gogate }} }} }} }}
routes: [{{ name: api, service: api, policies: [own] }}]",
        upstream.address
    )));
    let mut client = traced.gateway.client();
    client.send("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\n\r\nhello");
    let seen = client.response().text();
    for line in ["traceparent: x\n", "x-gateway: gogate\n", "content-length: 5\n", "\nhello"] {
        assert!(seen.contains(line), "{line:?} is not in {seen}");
    }
    drop(client);
    traced.end();
}

#[tokio::test]
async fn a_collector_that_nobody_can_verify_is_an_error_and_no_panic() {
    let config = TracesConfig {
        endpoint: "https://127.0.0.1:4317".parse().unwrap(),
        is_grpc: true,
        ca_file: Some("/nowhere/ca.pem".into()),
        sample_ratio: SampleRatio::ALL,
        is_optional: false,
    };
    let refused = Traces::open(&config, "n1", "0.0.0").unwrap_err().to_string();
    assert!(refused.contains("/nowhere/ca.pem"), "{refused}");
}

#[test]
fn requests_do_not_notice_that_the_collector_is_dead() {
    let upstream = Upstream::echo();
    for is_grpc in [false, true] {
        let nobody = free_address();
        let config = TracesConfig {
            endpoint: format!("http://{nobody}").parse().unwrap(),
            is_grpc,
            ca_file: None,
            sample_ratio: SampleRatio::ALL,
            is_optional: false,
        };
        let (gateway, traces) = Gateway::start_tracing(&config, &document(&[upstream.address]));
        let mut client = gateway.client();
        for _ in 0..20 {
            assert_eq!(client.get("/").status(), 200);
        }
        gateway.await_metric("gogate_spans_dropped_total 40");
        drop(client);
        Traced { gateway, traces }.end();
    }
}
