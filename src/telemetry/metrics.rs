//! Every metric's name, and how the data plane's counts become Prometheus families.
//!
//! Job: the only file that spells a metric's name (docs/metrics.md has them for users); label sets are closed.
//! The data plane counts in plain integers per worker; [`Traffic`] is one worker's copy of them at a scrape,
//! added up over the workers and rendered here. Neighbours: `proxy::worker` fills it, `control::admin`
//! appends its own families and encodes all of them.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use prometheus::proto::{
    Bucket, Counter, Gauge, Histogram as HistogramProto, LabelPair, Metric, MetricFamily, MetricType,
};
use serde::{Deserialize, Serialize};

use super::log_writer;

/// The value of a label for all that is not in its closed set.
pub const OTHER: &str = "_OTHER";

/// Client connections accepted; by listener.
pub const CONNECTIONS_TOTAL: &str = "gogate_connections_total";
/// Client connections open; by listener.
pub const CONNECTIONS_ACTIVE: &str = "gogate_connections_active";
/// Streams of HTTP/2 open; by listener.
pub const HTTP2_STREAMS_ACTIVE: &str = "gogate_http2_streams_active";
/// Requests that took the last stream of their HTTP/2 connection, so that its client must wait with the next; by listener.
pub const HTTP2_STREAMS_FULL_TOTAL: &str = "gogate_http2_streams_full_total";
/// gRPC calls that ended with a status; by route, service and `grpc-status`.
pub const GRPC_CALLS_TOTAL: &str = "gogate_grpc_calls_total";
/// TLS handshakes of clients; by listener, version (empty: none was agreed on) and result.
pub const TLS_HANDSHAKES_TOTAL: &str = "gogate_tls_handshakes_total";
/// Seconds until a certificate ends; by certificate.
pub const CERTIFICATE_NOT_AFTER_SECONDS: &str = "gogate_certificate_not_after_seconds";
/// Attempts of this node to get a certificate; by certificate and result.
pub const ACME_ORDERS_TOTAL: &str = "gogate_acme_orders_total";
/// Attempts in a row that got no certificate; by certificate.
pub const ACME_FAILURES: &str = "gogate_acme_failures";
/// The share of its life that an ordered certificate has left; by certificate.
pub const ACME_LIFE_LEFT_RATIO: &str = "gogate_acme_life_left_ratio";
/// Responses; by route, service, method and code.
pub const REQUESTS_TOTAL: &str = "gogate_requests_total";
/// From a request's head to the end of its response, or to the beginning of a stream; by route and service.
pub const REQUEST_DURATION_SECONDS: &str = "gogate_request_duration_seconds";
/// How long upgraded connections and streams of server-sent events lasted; by route and service.
pub const STREAM_DURATION_SECONDS: &str = "gogate_stream_duration_seconds";
/// Bytes of request bodies.
pub const REQUEST_BYTES_TOTAL: &str = "gogate_request_bytes_total";
/// Bytes of response bodies.
pub const RESPONSE_BYTES_TOTAL: &str = "gogate_response_bytes_total";
/// Bytes of TCP streams and of upgraded connections; by listener and direction (`in`: from clients, `out`: to them).
pub const STREAM_BYTES_TOTAL: &str = "gogate_stream_bytes_total";
/// Connections to endpoints; by service and state (`active`, `idle`).
pub const UPSTREAM_CONNECTIONS: &str = "gogate_upstream_connections";
/// Requests that an endpoint was sent; by service, endpoint and code.
pub const ENDPOINT_REQUESTS_TOTAL: &str = "gogate_endpoint_requests_total";
/// From a request's head to the end of its endpoint's response; by service and endpoint.
pub const ENDPOINT_REQUEST_DURATION_SECONDS: &str = "gogate_endpoint_request_duration_seconds";
/// Endpoints that may have requests; by service, of those that a route or a listener leads to.
pub const ENDPOINTS_AVAILABLE: &str = "gogate_endpoints_available";
/// Whether an endpoint is healthy; by service and endpoint.
pub const BACKEND_HEALTH: &str = "gogate_backend_health";
/// 0 closed, 1 half-open, 2 open; by service and endpoint.
pub const CIRCUIT_BREAKER_STATE: &str = "gogate_circuit_breaker_state";
/// Decisions about rate limits; by budget and decision.
pub const RATE_LIMIT_DECISIONS_TOTAL: &str = "gogate_rate_limit_decisions_total";
/// Requests sent again; by service and reason.
pub const RETRIES_TOTAL: &str = "gogate_retries_total";
/// Copies of requests to another service; by service and result (`sent`, or why not).
pub const MIRRORS_TOTAL: &str = "gogate_mirrors_total";
/// Requests refused or failed by the gateway; by reason.
pub const REJECTIONS_TOTAL: &str = "gogate_rejections_total";
/// Calls of the admin API; by method and code.
pub const ADMIN_REQUESTS_TOTAL: &str = "gogate_admin_requests_total";
/// Lines of the access log that were not written.
pub const ACCESS_LOG_DROPPED_TOTAL: &str = "gogate_access_log_dropped_total";
/// Its counterpart for the log.
pub const LOG_DROPPED_TOTAL: &str = "gogate_log_dropped_total";
/// Its counterpart for traces.
pub const SPANS_DROPPED_TOTAL: &str = "gogate_spans_dropped_total";
/// The gateway document's version; by state (`active`: it runs here; `current` in the cluster).
pub const CONFIG_VERSION: &str = "gogate_config_version";
/// 1 for each part of the current document that cannot run on this node; by part.
pub const DOCUMENT_PARTS_FAILED: &str = "gogate_document_parts_failed";
/// 1 while the node's own gateway file is refused.
pub const GATEWAY_FILE_REFUSED: &str = "gogate_gateway_file_refused";
/// Registered instances; by service.
pub const REGISTRY_INSTANCES: &str = "gogate_registry_instances";
/// Instances that expired.
pub const REGISTRY_EXPIRATIONS_TOTAL: &str = "gogate_registry_expirations_total";
/// Failed lookups of the names of endpoints; by service.
pub const DISCOVERY_ERRORS_TOTAL: &str = "gogate_discovery_errors_total";
/// Watchers at this node.
pub const WATCHERS: &str = "gogate_watchers";
/// Watchers that were cut because they were too slow.
pub const WATCHERS_CUT_TOTAL: &str = "gogate_watchers_cut_total";
/// What this node may spend of a budget, per second; by budget.
pub const BUDGET_LEASE_RATE: &str = "gogate_budget_lease_rate";
/// 1 while this node has no lease of a budget, because it cannot reach the leader; by budget.
pub const BUDGET_ON_FLOOR: &str = "gogate_budget_on_floor";
/// The Raft term.
pub const RAFT_TERM: &str = "gogate_raft_term";
/// 1 on the leader.
pub const RAFT_IS_LEADER: &str = "gogate_raft_is_leader";
/// The last applied log index.
pub const RAFT_APPLIED_INDEX: &str = "gogate_raft_applied_index";
/// 1 while a failed disk keeps this node out of the consensus.
pub const RAFT_ABSENT: &str = "gogate_raft_absent";
/// How often this node's state differed from that of the others.
pub const REPLICA_DIFFERENCES_TOTAL: &str = "gogate_replica_differences_total";
/// From a proposal to its commit.
pub const RAFT_COMMIT_SECONDS: &str = "gogate_raft_commit_seconds";
/// One barrier of the log.
pub const RAFT_FSYNC_SECONDS: &str = "gogate_raft_fsync_seconds";
/// Bytes of the files in the data folder.
pub const STORE_BYTES: &str = "gogate_store_bytes";
/// Log entries that a peer is behind; by peer.
pub const RAFT_PEER_LAG: &str = "gogate_raft_peer_lag";
/// Asynchronous tasks; by the part of the process.
pub const TASKS: &str = "gogate_tasks";
/// Always 1; the label says which build runs.
pub const BUILD_INFO: &str = "gogate_build_info";

/// Upper bounds of the duration histograms, in seconds.
pub const DURATION_BUCKETS: [f64; 14] =
    [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// [`DURATION_BUCKETS`] in microseconds, for counting without floats.
const DURATION_BUCKETS_US: [u64; 14] = [
    500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000,
    5_000_000, 10_000_000,
];

/// Upper bounds of [`STREAM_DURATION_SECONDS`].
const STREAM_BUCKETS: [f64; 7] = [1.0, 10.0, 60.0, 600.0, 3600.0, 21_600.0, 86_400.0];

/// What the data plane counted, at one moment. Workers' copies are added up with [`Traffic::add`].
#[derive(Debug, Clone, Default)]
pub struct Traffic {
    /// By listener.
    pub connections: BTreeMap<Arc<str>, Connections>,
    /// By route, service, method and status code.
    pub requests: BTreeMap<RequestLabels, u64>,
    /// By route and service.
    pub durations: BTreeMap<(Arc<str>, Arc<str>), Histogram>,
    /// By route and service.
    pub streams: BTreeMap<(Arc<str>, Arc<str>), StreamDurations>,
    /// Of all bodies.
    pub bytes: Bytes,
    /// By service: of the bodies that its routes carried.
    pub services: BTreeMap<Arc<str>, Bytes>,
    /// By service: connections in use and idle ones.
    pub upstream_connections: BTreeMap<Arc<str>, UpstreamConnections>,
    /// By service and endpoint; the first ones of the document.
    pub endpoints: BTreeMap<(Arc<str>, Arc<str>), RequestTotals>,
    /// By service and reason.
    pub retries: BTreeMap<(Arc<str>, &'static str), u64>,
    /// By budget and decision (`allowed`, `refused`, `tolerated`).
    pub decisions: BTreeMap<(Arc<str>, &'static str), u64>,
    /// By service and result.
    pub mirrors: BTreeMap<(Arc<str>, &'static str), u64>,
    /// gRPC calls by route, service and `grpc-status`.
    pub grpc: BTreeMap<(Arc<str>, Arc<str>, u8), u64>,
    /// TLS handshakes by listener, version and result.
    pub handshakes: BTreeMap<(Arc<str>, &'static str, &'static str), u64>,
    /// Those that the workers have now.
    pub tasks: usize,
    /// By reason.
    pub rejections: BTreeMap<&'static str, u64>,
    /// Lines of the access log that were not written; none where there is no access log. Of the process, not a
    /// worker's.
    pub access_log_dropped: Option<u64>,
    /// Spans that no collector got; none without one.
    pub spans_dropped: Option<u64>,
}

/// The labels of [`REQUESTS_TOTAL`]. A request that matched no route has empty `route` and `service`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestLabels {
    /// The route's name.
    pub route: Arc<str>,
    /// The service's name.
    pub service: Arc<str>,
    /// A known method's name or `_OTHER`.
    pub method: &'static str,
    /// The status code.
    pub code: u16,
}

/// Client connections of one listener.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Connections {
    /// Accepted so far.
    pub total: u64,
    /// Open now.
    pub active: u64,
    /// Streams of HTTP/2 that are open on them.
    pub streams: u64,
    /// How often a request took the last stream of its connection.
    pub filled: u64,
    /// Bytes of streams, from clients.
    pub stream_bytes_in: u64,
    /// Bytes of streams, to clients.
    pub stream_bytes_out: u64,
}

/// Bytes of bodies that went between clients and endpoints.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Bytes {
    /// From clients.
    pub request: u64,
    /// To clients.
    pub response: u64,
}

/// The requests of one endpoint, or of many.
#[derive(Debug, Clone, Default)]
pub struct RequestTotals {
    /// By status code.
    pub codes: BTreeMap<u16, u64>,
    /// How long they took.
    pub durations: Histogram,
    /// Of their bodies.
    pub bytes: Bytes,
    /// To the endpoints, now.
    pub connections: UpstreamConnections,
}

/// Connections to one service's endpoints.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UpstreamConnections {
    /// Carrying a request.
    pub active: u64,
    /// Waiting for one.
    pub idle: u64,
}

/// Durations counted into [`DURATION_BUCKETS`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Histogram {
    /// Per bucket, not cumulative; the last one is beyond every bound.
    buckets: [u64; DURATION_BUCKETS.len() + 1],
    sum_us: u64,
}

/// How long streams lasted.
#[derive(Debug, Clone, Copy, Default)]
pub struct StreamDurations {
    /// As those of a [`Histogram`].
    buckets: [u64; STREAM_BUCKETS.len() + 1],
    sum_seconds: f64,
}

// === impl Traffic ===

impl Traffic {
    /// Adds another worker's counts.
    pub fn add(&mut self, other: &Traffic) {
        for (listener, more) in &other.connections {
            let sum = self.connections.entry(Arc::clone(listener)).or_default();
            sum.total += more.total;
            sum.active += more.active;
            sum.streams += more.streams;
            sum.filled += more.filled;
            sum.stream_bytes_in += more.stream_bytes_in;
            sum.stream_bytes_out += more.stream_bytes_out;
        }
        for (labels, more) in &other.requests {
            *self.requests.entry(labels.clone()).or_default() += more;
        }
        for (labels, more) in &other.durations {
            self.durations.entry(labels.clone()).or_default().add(more);
        }
        for (labels, more) in &other.streams {
            self.streams.entry(labels.clone()).or_default().add(more);
        }
        self.bytes.add(other.bytes);
        self.tasks += other.tasks;
        for (service, more) in &other.services {
            self.services.entry(Arc::clone(service)).or_default().add(*more);
        }
        for (service, more) in &other.upstream_connections {
            self.upstream_connections.entry(Arc::clone(service)).or_default().add(*more);
        }
        for (names, more) in &other.endpoints {
            self.endpoints.entry(names.clone()).or_default().add(more);
        }
        for (labels, more) in &other.retries {
            *self.retries.entry(labels.clone()).or_default() += more;
        }
        for (labels, more) in &other.decisions {
            *self.decisions.entry(labels.clone()).or_default() += more;
        }
        for (labels, more) in &other.mirrors {
            *self.mirrors.entry(labels.clone()).or_default() += more;
        }
        for (labels, more) in &other.grpc {
            *self.grpc.entry(labels.clone()).or_default() += more;
        }
        for (labels, more) in &other.handshakes {
            *self.handshakes.entry(labels.clone()).or_default() += more;
        }
        for (reason, more) in &other.rejections {
            *self.rejections.entry(reason).or_default() += more;
        }
    }

    /// The counts as Prometheus families; families without a sample are left out.
    #[must_use]
    pub fn families(&self) -> Vec<MetricFamily> {
        let code = |labels: &RequestLabels| labels.code.to_string();
        let listeners = || self.connections.iter();
        let services = || self.upstream_connections.iter();
        let mut families = vec![
            counter(
                CONNECTIONS_TOTAL,
                "client connections accepted",
                listeners().map(|(name, count)| (vec![("listener", &**name)], count.total)),
            ),
            gauge(
                CONNECTIONS_ACTIVE,
                "client connections open",
                listeners().map(|(name, count)| (vec![("listener", &**name)], count.active as f64)),
            ),
            gauge(
                HTTP2_STREAMS_ACTIVE,
                "HTTP/2 requests under way",
                listeners().map(|(name, count)| (vec![("listener", &**name)], count.streams as f64)),
            ),
            counter(
                HTTP2_STREAMS_FULL_TOTAL,
                "HTTP/2 requests that took the last stream of their connection",
                listeners().map(|(name, count)| (vec![("listener", &**name)], count.filled)),
            ),
            family(
                REQUESTS_TOTAL,
                "requests",
                MetricType::COUNTER,
                self.requests.iter().map(|(labels, count)| {
                    let pairs = [
                        ("route", &*labels.route),
                        ("service", &*labels.service),
                        ("method", labels.method),
                        ("code", &*code(labels)),
                    ];
                    counter_metric(&pairs, *count)
                }),
            ),
            histograms(
                REQUEST_DURATION_SECONDS,
                "from a request's head to the end of the response, or to the beginning of a stream",
                self.durations.iter().map(|((route, service), histogram)| {
                    ([("route", &**route), ("service", &**service)], histogram.proto())
                }),
            ),
            histograms(
                STREAM_DURATION_SECONDS,
                "how long upgraded connections and streams of server-sent events lasted",
                self.streams.iter().map(|((route, service), streams)| {
                    let histogram = histogram(&STREAM_BUCKETS, &streams.buckets, streams.sum_seconds);
                    ([("route", &**route), ("service", &**service)], histogram)
                }),
            ),
            family(
                ENDPOINT_REQUESTS_TOTAL,
                "requests that an endpoint was sent",
                MetricType::COUNTER,
                self.endpoints.iter().flat_map(|((service, endpoint), traffic)| {
                    traffic.codes.iter().map(|(code, count)| {
                        let code = code.to_string();
                        counter_metric(
                            &[("service", service), ("endpoint", endpoint), ("code", &code)],
                            *count,
                        )
                    })
                }),
            ),
            histograms(
                ENDPOINT_REQUEST_DURATION_SECONDS,
                "from a request's head, or when it was sent again, to the end of the endpoint's response",
                self.endpoints.iter().filter(|(_, traffic)| !traffic.codes.is_empty()).map(
                    |((service, endpoint), traffic)| {
                        ([("service", &**service), ("endpoint", &**endpoint)], traffic.durations.proto())
                    },
                ),
            ),
            counter(REQUEST_BYTES_TOTAL, "bytes of request bodies", [(vec![], self.bytes.request)]),
            counter(RESPONSE_BYTES_TOTAL, "bytes of response bodies", [(vec![], self.bytes.response)]),
            counter(
                STREAM_BYTES_TOTAL,
                "bytes of TCP streams and upgraded connections",
                // A listener without streams has none.
                listeners()
                    .flat_map(|(name, count)| {
                        [("in", count.stream_bytes_in), ("out", count.stream_bytes_out)].map(
                            |(direction, bytes)| {
                                (vec![("listener", &**name), ("direction", direction)], bytes)
                            },
                        )
                    })
                    .filter(|(_, bytes)| *bytes > 0),
            ),
            gauge(
                UPSTREAM_CONNECTIONS,
                "connections to endpoints",
                services().flat_map(|(service, count)| {
                    [("active", count.active), ("idle", count.idle)]
                        .map(|(state, count)| (vec![("service", &**service), ("state", state)], count as f64))
                }),
            ),
            counter(
                RETRIES_TOTAL,
                "requests sent again",
                self.retries.iter().map(|((service, reason), count)| {
                    (vec![("service", &**service), ("reason", *reason)], *count)
                }),
            ),
            counter(
                RATE_LIMIT_DECISIONS_TOTAL,
                "decisions about rate limits",
                self.decisions.iter().map(|((budget, decision), count)| {
                    (vec![("budget", &**budget), ("decision", *decision)], *count)
                }),
            ),
            counter(
                MIRRORS_TOTAL,
                "copies of requests to another service",
                self.mirrors.iter().map(|((service, result), count)| {
                    (vec![("service", &**service), ("result", *result)], *count)
                }),
            ),
            family(
                GRPC_CALLS_TOTAL,
                "gRPC calls",
                MetricType::COUNTER,
                self.grpc.iter().map(|((route, service, status), count)| {
                    let status = status.to_string();
                    counter_metric(
                        &[("route", route), ("service", service), ("grpc_status", &status)],
                        *count,
                    )
                }),
            ),
            counter(
                TLS_HANDSHAKES_TOTAL,
                "TLS handshakes of clients",
                self.handshakes.iter().map(|((listener, version, result), count)| {
                    (vec![("listener", &**listener), ("version", *version), ("result", *result)], *count)
                }),
            ),
            counter(
                REJECTIONS_TOTAL,
                "requests refused or failed by the gateway",
                self.rejections.iter().map(|(reason, count)| (vec![("reason", *reason)], *count)),
            ),
            counter(
                ACCESS_LOG_DROPPED_TOTAL,
                "lines of the access log that were not written",
                self.access_log_dropped.map(|count| (vec![], count)),
            ),
            counter(
                LOG_DROPPED_TOTAL,
                "lines of the log that were dropped because nobody read it",
                Some((vec![], log_writer::dropped())),
            ),
            counter(
                SPANS_DROPPED_TOTAL,
                "spans that no collector of traces got",
                self.spans_dropped.map(|count| (vec![], count)),
            ),
        ];
        families.retain(|family| !family.get_metric().is_empty());
        families
    }
}

// === impl RequestTotals, Bytes, UpstreamConnections ===

impl RequestTotals {
    fn add(&mut self, more: &RequestTotals) {
        for (code, count) in &more.codes {
            *self.codes.entry(*code).or_default() += count;
        }
        self.durations.add(&more.durations);
        self.bytes.add(more.bytes);
        self.connections.add(more.connections);
    }
}

impl Bytes {
    /// Adds more of them.
    pub fn add(&mut self, more: Bytes) {
        self.request += more.request;
        self.response += more.response;
    }
}

impl UpstreamConnections {
    /// Adds more of them.
    pub fn add(&mut self, more: UpstreamConnections) {
        self.active += more.active;
        self.idle += more.idle;
    }
}

// === impl Histogram ===

impl Histogram {
    /// Counts one duration.
    pub fn observe(&mut self, duration: Duration) {
        let us = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        let bucket = DURATION_BUCKETS_US.iter().position(|bound| us <= *bound);
        self.buckets[bucket.unwrap_or(DURATION_BUCKETS.len())] += 1;
        self.sum_us = self.sum_us.saturating_add(us);
    }

    /// How many durations were counted.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    /// The duration that this share of them did not exceed, in seconds, as Prometheus' `histogram_quantile` estimates
    /// it: evenly within a bucket, and never beyond the last bound. None: nothing was counted.
    #[must_use]
    pub fn quantile(&self, share: f64) -> Option<f64> {
        let wanted = share * self.count() as f64;
        let (mut below, mut lower) = (0.0, 0.0);
        for (bound, count) in DURATION_BUCKETS.into_iter().zip(self.buckets) {
            let count = count as f64;
            if count > 0.0 && below + count >= wanted {
                return Some(lower + (bound - lower) * (wanted - below) / count);
            }
            (below, lower) = (below + count, bound);
        }
        (self.count() > 0).then_some(lower)
    }

    /// Adds what another one counted.
    pub fn add(&mut self, other: &Histogram) {
        for (sum, more) in self.buckets.iter_mut().zip(other.buckets) {
            *sum += more;
        }
        self.sum_us = self.sum_us.saturating_add(other.sum_us);
    }

    /// What was counted since `before`.
    #[must_use]
    pub fn since(&self, before: &Histogram) -> Histogram {
        let mut since = *self;
        for (count, old) in since.buckets.iter_mut().zip(before.buckets) {
            *count = count.saturating_sub(old);
        }
        since.sum_us = since.sum_us.saturating_sub(before.sum_us);
        since
    }

    fn proto(&self) -> HistogramProto {
        histogram(&DURATION_BUCKETS, &self.buckets, self.sum_us as f64 / 1e6)
    }
}

// === impl StreamDurations ===

impl StreamDurations {
    /// Counts one stream.
    pub fn observe(&mut self, duration: Duration) {
        let seconds = duration.as_secs_f64();
        self.buckets[STREAM_BUCKETS.partition_point(|bound| *bound < seconds)] += 1;
        self.sum_seconds += seconds;
    }

    fn add(&mut self, other: &Self) {
        self.buckets.iter_mut().zip(other.buckets).for_each(|(sum, more)| *sum += more);
        self.sum_seconds += other.sum_seconds;
    }
}

// === families ===

/// A family of counters: each sample's labels and its value.
pub fn counter<'a>(
    name: &str,
    help: &str,
    samples: impl IntoIterator<Item = (Vec<(&'a str, &'a str)>, u64)>,
) -> MetricFamily {
    let metrics = samples.into_iter().map(|(pairs, value)| counter_metric(&pairs, value));
    family(name, help, MetricType::COUNTER, metrics)
}

/// A family of gauges: each sample's labels and its value.
pub fn gauge<'a>(
    name: &str,
    help: &str,
    samples: impl IntoIterator<Item = (Vec<(&'a str, &'a str)>, f64)>,
) -> MetricFamily {
    let metrics = samples.into_iter().map(|(pairs, value)| {
        let mut gauge = Gauge::default();
        gauge.set_value(value);
        let mut metric = Metric::from_label(labels(&pairs));
        metric.set_gauge(gauge);
        metric
    });
    family(name, help, MetricType::GAUGE, metrics)
}

/// `counts`: of each bucket alone, and of what is beyond the last.
fn histogram(bounds: &[f64], counts: &[u64], sum: f64) -> HistogramProto {
    let mut cumulative = 0;
    let buckets = bounds.iter().zip(counts).map(|(bound, count)| {
        cumulative += count;
        let mut bucket = Bucket::default();
        bucket.set_upper_bound(*bound);
        bucket.set_cumulative_count(cumulative);
        bucket
    });
    let mut histogram = HistogramProto::default();
    histogram.set_bucket(buckets.collect());
    histogram.set_sample_count(counts.iter().sum());
    histogram.set_sample_sum(sum);
    histogram
}

fn histograms<'a>(
    name: &str,
    help: &str,
    samples: impl Iterator<Item = ([(&'a str, &'a str); 2], HistogramProto)>,
) -> MetricFamily {
    let metrics = samples.map(|(pairs, histogram)| {
        let mut metric = Metric::from_label(labels(&pairs));
        metric.set_histogram(histogram);
        metric
    });
    family(name, help, MetricType::HISTOGRAM, metrics)
}

fn counter_metric(pairs: &[(&str, &str)], value: u64) -> Metric {
    let mut counter = Counter::default();
    counter.set_value(value as f64);
    let mut metric = Metric::from_label(labels(pairs));
    metric.set_counter(counter);
    metric
}

fn family(
    name: &str,
    help: &str,
    kind: MetricType,
    metrics: impl IntoIterator<Item = Metric>,
) -> MetricFamily {
    let mut family = MetricFamily::default();
    family.set_name(name.to_owned());
    family.set_help(help.to_owned());
    family.set_field_type(kind);
    family.set_metric(metrics.into_iter().collect());
    family
}

fn labels(pairs: &[(&str, &str)]) -> Vec<LabelPair> {
    let label = |(name, value): &(&str, &str)| {
        let mut label = LabelPair::default();
        label.set_name((*name).to_owned());
        label.set_value((*value).to_owned());
        label
    };
    pairs.iter().map(label).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_on_a_bound_counts_below_it() {
        let mut histogram = Histogram::default();
        for us in [500, 501, 10_000_000, 10_000_001] {
            histogram.observe(Duration::from_micros(us));
        }
        let proto = histogram.proto();
        let cumulative: Vec<u64> = proto.get_bucket().iter().map(Bucket::cumulative_count).collect();
        assert_eq!(cumulative, [1, 2, 2, 2, 2, 2, 2, 2, 2, 2, 2, 2, 2, 3]);
        assert_eq!(proto.get_sample_count(), 4);
    }

    #[test]
    fn a_quantile_lies_within_its_bucket() {
        let mut histogram = Histogram::default();
        assert_eq!(histogram.quantile(0.5), None);
        for ms in [3, 4, 7, 200] {
            histogram.observe(Duration::from_millis(ms));
        }
        // Two of four are at most 5 ms, three at most 10 ms, all at most 250 ms.
        for (share, seconds) in [(0.25, 0.00375), (0.5, 0.005), (0.75, 0.01), (1.0, 0.25)] {
            let estimate = histogram.quantile(share).unwrap();
            assert!((estimate - seconds).abs() < 1e-9, "{share}: {estimate}");
        }
        histogram.observe(Duration::from_secs(60));
        assert_eq!(histogram.quantile(1.0), Some(10.0), "beyond the last bound nothing is known");
    }

    #[test]
    fn workers_add_up_under_the_same_labels() {
        let mut one = Traffic::default();
        one.rejections.insert("no_route", 2);
        one.connections.insert("web".into(), Connections { total: 3, active: 1, ..Connections::default() });
        let mut sum = one.clone();
        sum.add(&one);
        let families = sum.families();
        let names: Vec<&str> = families.iter().map(MetricFamily::name).collect();
        assert!(names.contains(&REJECTIONS_TOTAL) && names.contains(&CONNECTIONS_ACTIVE), "{names:?}");
        let rejections = families.iter().find(|family| family.name() == REJECTIONS_TOTAL).unwrap();
        assert_eq!(rejections.get_metric()[0].get_counter().get_value(), 4.0);
        assert!(!names.contains(&REQUESTS_TOTAL), "a family without samples is left out");
    }
}
