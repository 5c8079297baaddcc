//! Tests the responses of a collector other than a plain success, and the resource attributes.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
    mpsc,
};

use opentelemetry_proto::tonic::{
    collector::trace::v1::{
        ExportTracePartialSuccess, ExportTraceServiceRequest, ExportTraceServiceResponse,
    },
    common::v1::any_value::Value,
};
use prost::Message as _;

use super::{Collector, transport::start_traced_node};
use crate::harness::upstream::{TIMEOUT, Upstream, document};

#[test]
fn a_throttled_export_is_repeated_and_only_its_rejected_spans_are_counted() {
    let partial_success =
        Some(ExportTracePartialSuccess { rejected_spans: 1, error_message: "too old".into() });
    let body = String::from_utf8(ExportTraceServiceResponse { partial_success }.encode_to_vec()).unwrap();
    let has_throttled = AtomicBool::new(false);
    let server = Upstream::start(move |mut peer| {
        while peer.request().is_some() {
            if has_throttled.swap(true, Ordering::SeqCst) {
                peer.send(&format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len()));
            } else {
                peer.send("HTTP/1.1 429 Too Many Requests\r\nRetry-After: 1\r\nContent-Length: 0\r\n\r\n");
            }
        }
    });
    let (upstream, collector) =
        (Upstream::echo(), Collector { address: server.address, spans: Arc::default() });
    let traced = collector.start_traced_gateway(&document(&[upstream.address]));
    // The request has two spans, of which the collector rejects one.
    assert_eq!(traced.gateway.client().get("/").status(), 200);
    traced.gateway.await_metric("gogate_spans_dropped_total 1");
    assert_eq!(traced.flush_and_count_dropped_spans(), 1);
}

#[test]
fn resource_attributes_from_the_environment_are_percent_decoded() {
    let (exports, received) = mpsc::channel();
    let collector = Upstream::start(move |mut peer| {
        while let Some(request) = peer.request() {
            let _ = exports.send(ExportTraceServiceRequest::decode(&*request.body).unwrap());
            peer.send("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
        }
    });
    let _cluster = start_traced_node(&[
        ("OTEL_EXPORTER_OTLP_ENDPOINT", &format!("http://{}", collector.address)),
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf"),
        ("OTEL_RESOURCE_ATTRIBUTES", "team=shop%2C%20B%C3%BCcher,share=100%"),
        ("OTEL_SERVICE_NAME", "a%20b"),
    ]);
    let resource = received.recv_timeout(TIMEOUT).unwrap().resource_spans.remove(0).resource.unwrap();
    for (key, expected) in [("team", "shop, Bücher"), ("share", "100%"), ("service.name", "a%20b")] {
        let attribute = resource.attributes.iter().find(|attribute| attribute.key == key).unwrap();
        assert_eq!(attribute.value.clone().unwrap().value, Some(Value::StringValue(expected.into())));
    }
}
