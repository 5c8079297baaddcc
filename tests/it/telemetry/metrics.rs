//! Tests that metrics reflect the traffic and match docs/operations/metrics.md.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{Read, Write},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use regex::Regex;

use crate::harness::{
    free_address,
    upstream::{Gateway, Peer, Upstream, yaml},
};

const METRICS_DOC: &str = include_str!("../../../docs/operations/metrics.md");

/// Returns the labels and type of each metric in docs/operations/metrics.md.
fn documented_metrics() -> BTreeMap<&'static str, (BTreeSet<&'static str>, &'static str)> {
    let row =
        Regex::new(r"(?m)^\| `((?:gogate|process)_\w+)(?:\{([\w,]+)\})?` \| (counter|gauge|histogram) \| .")
            .unwrap();
    let rows = row.captures_iter(METRICS_DOC).map(|row| {
        let labels = row.get(2).map_or("", |labels| labels.as_str()).split(',');
        let labels = labels.filter(|label| !label.is_empty()).collect();
        (row.get(1).unwrap().as_str(), (labels, row.get(3).unwrap().as_str()))
    });
    rows.collect()
}

/// Panics unless the metrics in `scrape` have their documented types and labels.
#[track_caller]
pub fn assert_metrics_match_docs(scrape: &str) {
    let rows = documented_metrics();
    let metric = Regex::new(r"(?m)^# TYPE (\w+) (\w+)$").unwrap();
    let label = Regex::new(r#"(\w+)="(?:[^"\\]|\\.)*""#).unwrap();
    for [name, kind] in metric.captures_iter(scrape).map(|metric| metric.extract().1) {
        let (labels, documented) =
            rows.get(name).unwrap_or_else(|| panic!("docs/operations/metrics.md has no row for {name}"));
        assert_eq!(kind, *documented, "the type of {name} in docs/operations/metrics.md");
        let is_sample = |line: &&str| line.strip_prefix(name).is_some_and(|rest| !rest.starts_with("_total"));
        for sample in scrape.lines().filter(is_sample) {
            let seen = label.captures_iter(sample).map(|label| label.extract::<1>().1[0]);
            assert_eq!(seen.filter(|label| *label != "le").collect::<BTreeSet<_>>(), *labels, "{sample}");
        }
    }
}

#[test]
fn documented_metrics_and_reasons_match_the_source() {
    let found = |pattern: &str, text: &'static str| -> BTreeSet<&str> {
        Regex::new(pattern).unwrap().captures_iter(text).map(|found| found.extract::<1>().1[0]).collect()
    };
    let mut names = found(r#""(gogate_\w+)""#, include_str!("../../../crates/telemetry/src/metrics.rs"));
    names.extend(found(r#""(process_\w+)""#, include_str!("../../../crates/telemetry/src/process.rs")));
    assert!(names.len() > 30, "{names:?}");
    let documented = documented_metrics().into_keys().collect();
    let missing: Vec<_> = names.difference(&documented).collect();
    let gone: Vec<_> = documented.difference(&names).collect();
    assert!(
        missing.is_empty() && gone.is_empty(),
        "docs/operations/metrics.md lacks {missing:?}: add rows `| `name{{labels}}` | type | meaning |`; \
         crates/telemetry/src/metrics.rs lacks {gone:?}: remove their rows"
    );
    // Example queries may use the `_bucket`, `_sum` and `_count` series of a histogram.
    for name in found(r"(gogate_\w+)", METRICS_DOC) {
        let family = ["_bucket", "_sum", "_count"].iter().find_map(|end| name.strip_suffix(end));
        assert!(names.contains(family.unwrap_or(name)), "there is no {name}");
    }

    let mut reasons =
        found(r#"row\(\s*\d+,\s*"(\w+)""#, include_str!("../../../crates/http/src/worker/error.rs"));
    assert!(reasons.len() > 30, "{reasons:?}");
    // Also collect the rejection reason codes of connections that are closed without a response.
    for text in [
        include_str!("../../../crates/http/src/memory/worker.rs"),
        include_str!("../../../crates/proxy/src/downstream/permit.rs"),
        include_str!("../../../crates/proxy/src/downstream/http2.rs"),
        include_str!("../../../crates/proxy/src/downstream/http3/connection.rs"),
    ] {
        reasons.extend(found(r#"const \w+_REASON: &str = "(\w+)""#, text));
    }
    let documented = found(r"(?m)^\| `(\w+)` \| (?:\d{3}|none) \|", METRICS_DOC);
    let different: Vec<_> = reasons.symmetric_difference(&documented).collect();
    assert!(
        different.is_empty(),
        "docs/operations/metrics.md and the source disagree about the reasons {different:?}"
    );
}

#[test]
fn metric_values_match_the_traffic() {
    let alive = Upstream::echo();
    let dead = free_address();
    let echo = Upstream::start(|mut peer| {
        let mut bytes = [0; 5];
        while peer.0.read_exact(&mut bytes).is_ok() {
            peer.0.get_mut().write_all(&bytes).unwrap();
        }
    });
    let document = yaml(&format!(
        "listeners:
  web: {{ address: '127.0.0.1:0' }}
  raw: {{ address: '127.0.0.1:0', protocol: tcp, service: echo }}
services:
  api: {{ endpoints: [{{ address: '{dead}' }}, {{ address: '{alive}' }}] }}
  echo: {{ endpoints: [{{ address: '{echo}' }}] }}
routes:
  - {{ name: api, match: {{ path_prefix: /api }}, service: api }}
  - {{ name: few, match: {{ path_prefix: /few }}, service: api, policies: [few] }}
policies: {{ few: {{ rate_limit: {{ budget: few }} }} }}
budgets: {{ few: {{ rate: 1, per: 1h, scope: node }} }}
",
        alive = alive.address,
        echo = echo.address
    ));
    let gateway = Gateway::start_with(1, std::time::Duration::ZERO, &document);

    let mut client = gateway.client();
    let mut answered = client.get("/api").body.len();
    client.send("POST /api HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\n\r\nhello");
    answered += client.response().body.len();
    client.send("BREW /api HTTP/1.1\r\nHost: a\r\n\r\n");
    answered += client.response().body.len();
    assert_eq!(client.get("/nowhere").status(), 404);
    let few = client.get("/few");
    assert_eq!(few.status(), 200);
    answered += few.body.len();
    assert_eq!(client.get("/few").status(), 429);

    let mut stream = Peer::connect(gateway.proxy.addresses()["raw"]);
    stream.send("hello");
    stream.0.read_exact(&mut [0; 5]).unwrap();

    for line in [
        "gogate_connections_total{listener=\"web\"} 1",
        "gogate_connections_active{listener=\"web\"} 1",
        "gogate_connections_active{listener=\"raw\"} 1",
        "gogate_requests_total{route=\"api\",service=\"api\",method=\"GET\",code=\"200\"} 1",
        "gogate_requests_total{route=\"api\",service=\"api\",method=\"POST\",code=\"200\"} 1",
        "gogate_requests_total{route=\"api\",service=\"api\",method=\"_OTHER\",code=\"200\"} 1",
        "gogate_requests_total{route=\"\",service=\"\",method=\"GET\",code=\"404\"} 1",
        "gogate_requests_total{route=\"few\",service=\"api\",method=\"GET\",code=\"429\"} 1",
        "gogate_request_duration_seconds_count{route=\"api\",service=\"api\"} 3",
        "gogate_request_duration_seconds_bucket{route=\"api\",service=\"api\",le=\"+Inf\"} 3",
        &format!(
            "gogate_endpoint_requests_total{{service=\"api\",endpoint=\"{}\",code=\"200\"}} 4",
            alive.address
        ),
        &format!("gogate_endpoint_requests_total{{service=\"api\",endpoint=\"{dead}\",code=\"502\"}}"),
        &format!(
            "gogate_endpoint_request_duration_seconds_count{{service=\"api\",endpoint=\"{}\"}} 4",
            alive.address
        ),
        "gogate_request_bytes_total 5",
        &format!("gogate_response_bytes_total {answered}"),
        "gogate_stream_bytes_total{listener=\"raw\",direction=\"in\"} 5",
        "gogate_stream_bytes_total{listener=\"raw\",direction=\"out\"} 5",
        "gogate_upstream_connections{service=\"api\",state=\"idle\"} 1",
        "gogate_upstream_connections{service=\"api\",state=\"active\"} 0",
        "gogate_upstream_connections{service=\"echo\",state=\"active\"} 1",
        "gogate_retries_total{service=\"api\",reason=\"connect\"}",
        "gogate_rejections_total{reason=\"no_route\"} 1",
        "gogate_rejections_total{reason=\"rate_limited\"} 1",
        "gogate_rate_limit_decisions_total{budget=\"few\",decision=\"allowed\"} 1",
        "gogate_rate_limit_decisions_total{budget=\"few\",decision=\"refused\"} 1",
    ] {
        gateway.await_metric(line);
    }

    let text = gateway.metrics();
    assert_metrics_match_docs(&text);
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let name = line.split(['{', ' ']).next().unwrap();
        let family =
            ["_bucket", "_sum", "_count"].iter().find_map(|end| name.strip_suffix(end)).unwrap_or(name);
        assert!(
            text.contains(&format!("# TYPE {family} ")) && text.contains(&format!("# HELP {family} ")),
            "{line}"
        );
        let counts = text.contains(&format!("# TYPE {family} counter"));
        assert_eq!(family.ends_with("_total"), counts, "{family}");
    }
}

#[test]
fn health_and_breaker_gauges_follow_failure_and_recovery() {
    let healthy = Arc::new(AtomicBool::new(true));
    let is_healthy = Arc::clone(&healthy);
    let shaky = Upstream::start(move |mut peer| {
        while peer.request().is_some() {
            let status = if is_healthy.load(Ordering::SeqCst) { "200 OK" } else { "503 Service Unavailable" };
            peer.send(&format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n"));
        }
    });
    let steady = Upstream::echo();
    // Once tripped, the circuit breaker of the service named `open` stays open, while that of the service
    // named `half` becomes half-open immediately.
    let gateway = Gateway::start(&yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services:
  checked:
    health_check: {{ path: /healthz, interval: 10ms, unhealthy_after: 2, healthy_after: 2 }}
    endpoints: [{{ address: '{shaky}' }}, {{ address: '{steady}' }}]
  open: {{ circuit_breaker: {{ failures: 2, open_for: 1h }}, endpoints: [{{ address: '{shaky}' }}] }}
  half: {{ circuit_breaker: {{ failures: 2, open_for: 1ms }}, endpoints: [{{ address: '{shaky}' }}] }}
routes:
  - {{ name: open, match: {{ path: /open }}, service: open }}
  - {{ name: half, match: {{ path: /half }}, service: half }}
",
        shaky = shaky.address,
        steady = steady.address
    )));
    let health = |endpoint: &Upstream, value: u8| {
        let address = endpoint.address;
        gateway.await_metric(&format!(
            "gogate_backend_health{{service=\"checked\",endpoint=\"{address}\"}} {value}"
        ));
    };
    let breaker = |service: &str, state: u8| {
        let address = shaky.address;
        gateway.await_metric(&format!(
            "gogate_circuit_breaker_state{{service=\"{service}\",endpoint=\"{address}\"}} {state}"
        ));
    };
    let mut client = gateway.client();
    for path in ["/open", "/half"] {
        assert_eq!(client.get(path).status(), 200);
    }
    health(&shaky, 1);
    health(&steady, 1);
    breaker("open", 0);
    breaker("half", 0);

    healthy.store(false, Ordering::SeqCst);
    health(&shaky, 0);
    health(&steady, 1);
    for path in ["/open", "/open", "/half", "/half"] {
        assert_eq!(client.get(path).status(), 503);
    }
    breaker("open", 2);
    breaker("half", 1);

    healthy.store(true, Ordering::SeqCst);
    health(&shaky, 1);
    assert_eq!(client.get("/half").status(), 200);
    breaker("half", 0);
    breaker("open", 2);
    assert!(!gateway.metrics().contains("gogate_circuit_breaker_state{service=\"checked\""), "it has none");
}
