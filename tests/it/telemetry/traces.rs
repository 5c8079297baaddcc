//! Tests the spans that a collector receives and the trace context that endpoints receive.

mod collectors;
mod transport;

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

use crate::harness::{
    free_address,
    upstream::{Gateway, Upstream, document, yaml},
};

const CLIENT_TRACEPARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

/// A mock OTLP/HTTP collector that stores the spans it receives.
struct Collector {
    address: SocketAddr,
    spans: Arc<Mutex<Vec<ExportedSpan>>>,
}

/// An exported span, with IDs in hexadecimal as in `traceparent`.
#[derive(Debug, Clone)]
struct ExportedSpan {
    trace: String,
    id: String,
    parent: String,
    name: String,
    /// The OTLP span kind: 1 is internal, 2 is server and 3 is client.
    kind: i32,
    attributes: BTreeMap<String, String>,
    nanoseconds: u64,
}

/// A gateway whose requests are traced.
struct TracedGateway {
    gateway: Gateway,
    traces: Traces,
}

impl Collector {
    fn start() -> Collector {
        let spans = Arc::new(Mutex::new(Vec::new()));
        let stored = Arc::clone(&spans);
        let server = Upstream::start(move |mut peer| {
            while let Some(request) = peer.request() {
                assert_eq!(request.start, "POST /v1/traces HTTP/1.1");
                let export = ExportTraceServiceRequest::decode(&*request.body).unwrap();
                let scopes = export.resource_spans.into_iter().flat_map(|resource| resource.scope_spans);
                stored.lock().unwrap().extend(scopes.flat_map(|scope| scope.spans).map(ExportedSpan::new));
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

    fn start_traced_gateway(&self, document: &Document) -> TracedGateway {
        let (gateway, traces) = Gateway::start_tracing(&self.config(1.0), document);
        TracedGateway { gateway, traces }
    }

    fn spans(&self) -> Vec<ExportedSpan> {
        self.spans.lock().unwrap().clone()
    }
}

impl ExportedSpan {
    fn new(span: Span) -> ExportedSpan {
        let hex = |id: &[u8]| id.iter().map(|byte| format!("{byte:02x}")).collect();
        let attributes = span.attributes.into_iter().map(|attribute| {
            let value = match attribute.value.and_then(|value| value.value) {
                Some(Value::StringValue(text)) => text,
                Some(Value::IntValue(number)) => number.to_string(),
                Some(Value::BoolValue(flag)) => flag.to_string(),
                other => panic!("{other:?}"),
            };
            (attribute.key, value)
        });
        ExportedSpan {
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
    fn assert_attributes(&self, attributes: &[(&str, &str)]) {
        for (key, value) in attributes {
            assert_eq!(self.attributes.get(*key).map(String::as_str), Some(*value), "{key} of {self:#?}");
        }
    }
}

impl TracedGateway {
    /// Drains the gateway, flushes its spans and returns the number of dropped spans.
    fn flush_and_count_dropped_spans(self) -> u64 {
        let handle = self.traces.handle();
        self.gateway.runtime.block_on(async {
            self.gateway.proxy.drain().await;
            self.traces.close().await;
        });
        handle.dropped()
    }
}

/// Extracts the `traceparent` header from an echoed request.
fn echoed_traceparent(echoed: &str) -> String {
    echoed.lines().find_map(|line| line.strip_prefix("traceparent: ")).unwrap().to_owned()
}

#[test]
fn a_request_through_two_gateways_is_one_trace() {
    let (collector, upstream) = (Collector::start(), Upstream::echo());
    let inner = collector.start_traced_gateway(&document(&[upstream.address]));
    let outer = collector.start_traced_gateway(&document(&[inner.gateway.address()]));
    let mut client = outer.gateway.client();
    client.send(&format!(
        "GET /a?b=c HTTP/1.1\r\nHost: gate.example\r\nTraceparent: {CLIENT_TRACEPARENT}\r\n\r\n"
    ));
    let response = client.response();
    assert_eq!(response.status(), 200);
    drop(client);
    assert_eq!((outer.flush_and_count_dropped_spans(), inner.flush_and_count_dropped_spans()), (0, 0));

    let spans = collector.spans();
    assert_eq!(spans.len(), 4, "{spans:#?}");
    // Follow the parent IDs from the endpoint back to the client.
    let mut expected = echoed_traceparent(&response.text());
    for (kind, name) in [(3, "GET"), (2, "GET all"), (3, "GET"), (2, "GET all")] {
        let span = spans.iter().find(|span| span.traceparent() == expected).unwrap_or_else(|| {
            panic!("nobody has {expected}: {spans:#?}");
        });
        assert_eq!((span.kind, &*span.name), (kind, name));
        span.assert_attributes(&[("http.request.method", "GET"), ("http.response.status_code", "200")]);
        assert!(span.nanoseconds > 0);
        expected = format!("00-{}-{}-01", span.trace, span.parent);
    }
    assert_eq!(expected, CLIENT_TRACEPARENT);
    let server = spans.iter().find(|span| span.kind == 2).unwrap();
    assert!(!format!("{spans:?}").contains("b=c"), "a query may have tokens in it");
    server.assert_attributes(&[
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
fn each_attempt_to_reach_a_language_model_has_a_gen_ai_span() {
    let collector = Collector::start();
    let provider = Upstream::replying(concat!(
        "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n",
        r#"{"id":"m1","model":"poet-4.1","content":[{"text":"private"}],"usage":{"input_tokens":7,"output_tokens":3}}"#
    ));
    let document = yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ dead: {{ endpoints: ['{}'] }}, cloud: {{ endpoints: ['{}'], provider: {{ key: private }} }} }}
routes: [{{ name: ai, models: {{ writer: [{{ service: dead }}, {{ service: cloud, model: poet-4 }}] }} }}]",
        free_address(),
        provider.address
    ));
    let traced = collector.start_traced_gateway(&document);
    let body = r#"{"model":"writer","max_tokens":50,"system":"private"}"#;
    let response = crate::harness::call(traced.gateway.address(), "POST", "/v1/messages", &[], body).unwrap();
    assert_eq!((response.status, traced.flush_and_count_dropped_spans()), (200, 0));

    let spans = collector.spans();
    let named = |name| spans.iter().find(|span| span.name == name).unwrap_or_else(|| panic!("{spans:#?}"));
    named("chat writer").assert_attributes(&[("error.type", "connect_failed")]);
    assert!(!named("chat writer").attributes.contains_key("gen_ai.usage.input_tokens"));
    named("chat poet-4").assert_attributes(&[
        ("gen_ai.operation.name", "chat"),
        ("gen_ai.provider.name", "anthropic"),
        ("gen_ai.request.model", "poet-4"),
        ("gen_ai.request.max_tokens", "50"),
        ("gen_ai.response.id", "m1"),
        ("gen_ai.response.model", "poet-4.1"),
        ("gen_ai.usage.input_tokens", "7"),
        ("gen_ai.usage.output_tokens", "3"),
    ]);
    assert!(!format!("{spans:?}").contains("private"));
}

#[test]
fn each_attempt_and_auth_request_has_a_span_that_is_propagated() {
    let collector = Collector::start();
    let seen: Arc<Mutex<Vec<String>>> = Arc::default();
    let (recorder, has_failed) = (Arc::clone(&seen), AtomicBool::new(false));
    let upstream = Upstream::start(move |mut peer| {
        while let Some(request) = peer.request() {
            recorder.lock().unwrap().push(request.field("traceparent").unwrap().to_owned());
            let fails = request.start.starts_with("GET /a") && !has_failed.swap(true, Ordering::SeqCst);
            let status = if fails { "503 Service Unavailable" } else { "200 OK" };
            peer.send(&format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n"));
        }
    });
    let traced = collector.start_traced_gateway(&yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ api: {{ endpoints: ['{0}'] }}, auth: {{ endpoints: ['{0}'] }} }}
policies: {{ asked: {{ forward_auth: {{ service: auth, path: /who }} }} }}
routes: [{{ name: api, service: api, policies: [asked], retries: {{ attempts: 1, on: ['503'] }} }}]",
        upstream.address
    )));
    assert_eq!(traced.gateway.client().get("/a").status(), 200);
    assert_eq!(traced.flush_and_count_dropped_spans(), 0);

    let spans = collector.spans();
    let [own, policy, auth_request, first, second] = &spans[..] else { panic!("{spans:#?}") };
    assert_eq!((own.kind, &*own.parent, &*own.name), (2, "", "GET api"));
    assert_eq!((policy.kind, &policy.parent, &*policy.name), (1, &own.id, "forward_auth"));
    assert_eq!((auth_request.kind, &auth_request.parent), (3, &policy.id));
    assert_eq!((&first.parent, &second.parent), (&own.id, &own.id));
    first.assert_attributes(&[("http.response.status_code", "503")]);
    second.assert_attributes(&[("http.response.status_code", "200"), ("http.request.resend_count", "1")]);
    assert_eq!(*seen.lock().unwrap(), [auth_request, first, second].map(ExportedSpan::traceparent));
}

#[test]
fn only_sampled_requests_are_recorded_and_the_decision_is_propagated() {
    let (collector, upstream) = (Collector::start(), Upstream::echo());
    let mut document = document(&[upstream.address]);
    let (gateway, traces) = Gateway::start_tracing(&collector.config(0.0), &document);
    let traced = TracedGateway { gateway, traces };
    let mut client = traced.gateway.client();
    assert!(
        echoed_traceparent(&client.get("/").text()).ends_with("-00"),
        "it begins here, and nobody records it"
    );
    for (flags, is_trusted, is_recorded) in [("01", false, false), ("00", true, false), ("01", true, true)] {
        if is_trusted && document.trusted_proxies.is_empty() {
            document.trusted_proxies = vec![IpNetwork { address: [127, 0, 0, 1].into(), prefix: 32 }.into()];
            traced.gateway.publish(&document);
        }
        let theirs = format!("{}{flags}", &CLIENT_TRACEPARENT[..53]);
        client.send(&format!("GET / HTTP/1.1\r\nHost: a\r\nTraceparent: {theirs}\r\n\r\n"));
        let next = echoed_traceparent(&client.response().text());
        assert_eq!(next != theirs, is_recorded, "{next}");
        assert!(next.ends_with(flags));
    }
    drop(client);
    assert_eq!(traced.flush_and_count_dropped_spans(), 0);
    assert_eq!(collector.spans().len(), 2, "of the one that a trusted client has recorded");
}

#[test]
fn traceparent_set_by_a_policy_is_preserved_with_the_other_headers() {
    let (collector, upstream) = (Collector::start(), Upstream::echo());
    let traced = collector.start_traced_gateway(&yaml(&format!(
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
    traced.flush_and_count_dropped_spans();
}

#[tokio::test]
async fn missing_collector_ca_file_is_an_error() {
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
fn unreachable_collector_does_not_affect_requests() {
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
        TracedGateway { gateway, traces }.flush_and_count_dropped_spans();
    }
}
