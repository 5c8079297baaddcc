//! The names of all metrics, and helpers that build Prometheus metric families.
//!
//! No other source file spells a metric name. docs/operations/metrics.md documents the metrics. Every label has a
//! bounded set of values.

use prometheus::proto::{
    Counter, Gauge, Histogram as HistogramProto, LabelPair, Metric, MetricFamily, MetricType,
};

/// The label value that replaces any value outside the label's fixed set.
pub const OTHER: &str = "_OTHER";

/// Client connections accepted; by listener.
pub const CONNECTIONS_TOTAL: &str = "gogate_connections_total";
/// Client connections open; by listener.
pub const CONNECTIONS_ACTIVE: &str = "gogate_connections_active";
/// Open HTTP/2 streams; by listener.
pub const HTTP2_STREAMS_ACTIVE: &str = "gogate_http2_streams_active";
/// Requests that reached their HTTP/2 connection's limit of concurrent streams; by listener.
pub const HTTP2_STREAMS_FULL_TOTAL: &str = "gogate_http2_streams_full_total";
/// gRPC calls that ended with a status; by route, service and `grpc-status`.
pub const GRPC_CALLS_TOTAL: &str = "gogate_grpc_calls_total";
/// TLS handshakes of clients; by listener, result and version, which is empty if negotiation failed.
pub const TLS_HANDSHAKES_TOTAL: &str = "gogate_tls_handshakes_total";
/// Datagrams that a `udp` listener did not deliver, in either direction; by listener and reason.
pub const UDP_DROPPED_DATAGRAMS_TOTAL: &str = "gogate_udp_dropped_datagrams_total";
/// Seconds until a certificate expires; by certificate.
pub const CERTIFICATE_NOT_AFTER_SECONDS: &str = "gogate_certificate_not_after_seconds";
/// Attempts of this node to get a certificate; by certificate and result.
pub const ACME_ORDERS_TOTAL: &str = "gogate_acme_orders_total";
/// Consecutive failed attempts to obtain a certificate; by certificate.
pub const ACME_FAILURES: &str = "gogate_acme_failures";
/// The remaining fraction of a managed certificate's lifetime; by certificate.
pub const ACME_LIFE_LEFT_RATIO: &str = "gogate_acme_life_left_ratio";
/// The number of on-demand certificates, by state.
pub const ACME_ON_DEMAND_CERTIFICATES: &str = "gogate_acme_on_demand_certificates";
/// The decisions about new on-demand hosts, by result.
pub const ACME_ON_DEMAND_REQUESTS_TOTAL: &str = "gogate_acme_on_demand_requests_total";
/// The version of a published site that this node serves; by site.
pub const SITE_VERSION: &str = "gogate_site_version";
/// The disk space of spooled request and response bodies.
pub const SPOOL_BYTES: &str = "gogate_spool_bytes";
/// Damaged files of published sites that have not been replaced.
pub const SITE_FILES_DAMAGED: &str = "gogate_site_files_damaged";
/// Damaged files of published sites that were replaced.
pub const SITE_FILES_REPAIRED: &str = "gogate_site_files_repaired_total";
/// Responses; by route, service, method and code.
pub const REQUESTS_TOTAL: &str = "gogate_requests_total";
/// Time from the request head to the end of the response, or to the start of a stream; by route and service.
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
/// Requests sent to an endpoint; by service, endpoint and code.
pub const ENDPOINT_REQUESTS_TOTAL: &str = "gogate_endpoint_requests_total";
/// Time from the request head to the end of the endpoint's response; by service and endpoint.
pub const ENDPOINT_REQUEST_DURATION_SECONDS: &str = "gogate_endpoint_request_duration_seconds";
/// Endpoints that can receive requests; by service, for services that a route or listener uses.
pub const ENDPOINTS_AVAILABLE: &str = "gogate_endpoints_available";
/// Whether an endpoint is healthy; by service and endpoint.
pub const BACKEND_HEALTH: &str = "gogate_backend_health";
/// Circuit breaker state (0 closed, 1 half-open, 2 open); by service and endpoint.
pub const CIRCUIT_BREAKER_STATE: &str = "gogate_circuit_breaker_state";
/// Requests checked against a rate limit; by the limit's name (`budget`) and the decision.
pub const RATE_LIMIT_DECISIONS_TOTAL: &str = "gogate_rate_limit_decisions_total";
/// Retried requests; by service and reason.
pub const RETRIES_TOTAL: &str = "gogate_retries_total";
/// Requests that wait for an endpoint, by service.
pub const HELD_REQUESTS: &str = "gogate_held_requests";
/// Requests that wait because the endpoints have reached `pool.max_requests`; by service.
pub const QUEUED_REQUESTS: &str = "gogate_queued_requests";
/// Requests and streams that were sent to an endpoint in another zone, by service.
pub const CROSS_ZONE_REQUESTS_TOTAL: &str = "gogate_cross_zone_requests_total";
/// Requests on routes with `cache`; by route, service and result.
pub const CACHE_REQUESTS_TOTAL: &str = "gogate_cache_requests_total";
/// The tokens of language models; by route, service, model and type (`input` or `output`).
pub const MODEL_TOKENS_TOTAL: &str = "gogate_model_tokens_total";
/// Requests to language models that were charged; by route, service, model and usage (`reported` or `estimated`).
pub const MODEL_REQUESTS_TOTAL: &str = "gogate_model_requests_total";
/// The memory that the response cache uses.
pub const CACHE_BYTES: &str = "gogate_cache_bytes";
/// The memory that the response cache may use.
pub const CACHE_LIMIT_BYTES: &str = "gogate_cache_limit_bytes";
/// The memory that the buffers of connections and requests have reserved; by kind.
pub const RESERVED_BYTES: &str = "gogate_reserved_bytes";
/// The memory that counts against the node's limit.
pub const MEMORY_USED_BYTES: &str = "gogate_memory_used_bytes";
/// The memory limit of the node's machine, container or service.
pub const MEMORY_LIMIT_BYTES: &str = "gogate_memory_limit_bytes";
/// Calls of `ext_authz` and `ext_proc` policies; by service and result.
pub const EXTENSION_CALLS_TOTAL: &str = "gogate_extension_calls_total";
/// Mirrored requests; by service and result (`sent`, or the reason for skipping).
pub const MIRRORS_TOTAL: &str = "gogate_mirrors_total";
/// Requests refused or failed by the gateway; by reason.
pub const REJECTIONS_TOTAL: &str = "gogate_rejections_total";
/// Calls of the admin API; by method and code.
pub const ADMIN_REQUESTS_TOTAL: &str = "gogate_admin_requests_total";
/// Lines of the access log that were not written.
pub const ACCESS_LOG_DROPPED_TOTAL: &str = "gogate_access_log_dropped_total";
/// Lines of the diagnostic log that were dropped.
pub const LOG_DROPPED_TOTAL: &str = "gogate_log_dropped_total";
/// Trace spans that were not delivered to the collector.
pub const SPANS_DROPPED_TOTAL: &str = "gogate_spans_dropped_total";
/// The gateway document's version; by state (`active` on this node, `current` in the cluster).
pub const CONFIG_VERSION: &str = "gogate_config_version";
/// 1 for each named part of the gateway document that this node cannot activate; by part name.
pub const DOCUMENT_PARTS_FAILED: &str = "gogate_document_parts_failed";
/// 1 while the configuration in this node's `gateway.file` is rejected.
pub const GATEWAY_FILE_REFUSED: &str = "gogate_gateway_file_refused";
/// 1 for each file or JWKS URL whose latest reload failed or skipped unusable entries; by source.
pub const RELOAD_FAILED: &str = "gogate_reload_failed";
/// Registered instances; by service.
pub const REGISTRY_INSTANCES: &str = "gogate_registry_instances";
/// Instances that expired.
pub const REGISTRY_EXPIRATIONS_TOTAL: &str = "gogate_registry_expirations_total";
/// Failed lookups of the names of endpoints; by service.
pub const DISCOVERY_ERRORS_TOTAL: &str = "gogate_discovery_errors_total";
/// Watch subscriptions on this node.
pub const WATCHERS: &str = "gogate_watchers";
/// Watchers that were disconnected because they were too slow.
pub const WATCHERS_CUT_TOTAL: &str = "gogate_watchers_cut_total";
/// This node's share of a rate limit, per second; by budget.
pub const BUDGET_LEASE_RATE: &str = "gogate_budget_lease_rate";
/// 1 while this node cannot reach the leader to obtain its share of a cluster-wide rate limit; by the limit's
/// name (`budget`).
pub const BUDGET_ON_FLOOR: &str = "gogate_budget_on_floor";
/// The number of consumers.
pub const CONSUMERS: &str = "gogate_consumers";
/// The number of API keys of consumers.
pub const CONSUMER_KEYS: &str = "gogate_consumer_keys";
/// The number of bans.
pub const BANS: &str = "gogate_bans";
/// The requests of consumers that this node has admitted and the cluster has not recorded yet.
pub const USAGE_UNREPORTED: &str = "gogate_usage_unreported_requests";
/// 1 while this node cannot exchange usage with the cluster, so that quotas follow `on_partition`.
pub const QUOTA_PARTITIONED: &str = "gogate_quota_partitioned";
/// The Raft term.
pub const RAFT_TERM: &str = "gogate_raft_term";
/// 1 if this node is the Raft leader.
pub const RAFT_IS_LEADER: &str = "gogate_raft_is_leader";
/// The last applied log index.
pub const RAFT_APPLIED_INDEX: &str = "gogate_raft_applied_index";
/// 1 while a failed disk keeps this node out of the consensus.
pub const RAFT_ABSENT: &str = "gogate_raft_absent";
/// Whether this node can reach a leader that commits writes.
pub const RAFT_WRITABLE: &str = "gogate_raft_writable";
/// How often this node's state differed from that of the others.
pub const REPLICA_DIFFERENCES_TOTAL: &str = "gogate_replica_differences_total";
/// Time from a Raft proposal to its commit.
pub const RAFT_COMMIT_SECONDS: &str = "gogate_raft_commit_seconds";
/// Duration of one fsync of the Raft log.
pub const RAFT_FSYNC_SECONDS: &str = "gogate_raft_fsync_seconds";
/// Total size of the files in the data directory.
pub const STORE_BYTES: &str = "gogate_store_bytes";
/// Decisions about versions on trial and canaries; by verdict and cause.
pub const ROLLOUT_DECISIONS_TOTAL: &str = "gogate_rollout_decisions_total";
/// Versions that await a confirmation or whose errors are watched.
pub const CONFIG_TRIALS: &str = "gogate_config_trials";
/// The percentage of a route's requests that its canary receives; by route.
pub const CANARY_PERCENT: &str = "gogate_canary_percent";
/// 1 if the cluster has given up a route's canary; by route.
pub const CANARY_FAILED: &str = "gogate_canary_failed";
/// The time by which the current step of a route's canary exceeds its interval; by route.
pub const CANARY_OVERDUE_SECONDS: &str = "gogate_canary_overdue_seconds";
/// The Unix time of the latest automatic revert, or 0 if there was none recently.
pub const LAST_REVERT_TIMESTAMP_SECONDS: &str = "gogate_last_revert_timestamp_seconds";
/// Log entries that a peer is behind; by peer.
pub const RAFT_PEER_LAG: &str = "gogate_raft_peer_lag";
/// Logins, refreshes and logouts with OpenID Connect; by event.
pub const OIDC_EVENTS_TOTAL: &str = "gogate_oidc_events_total";
/// Entries in this node's list of ended sessions.
pub const OIDC_ENDED_SESSIONS: &str = "gogate_oidc_ended_sessions";
/// Running asynchronous tasks; by component.
pub const TASKS: &str = "gogate_tasks";
/// Always 1, with a label that identifies the build.
pub const BUILD_INFO: &str = "gogate_build_info";

/// Builds a counter family from the labels and value of each sample.
pub fn counter<'a>(
    name: &str,
    help: &str,
    samples: impl IntoIterator<Item = (Vec<(&'a str, &'a str)>, u64)>,
) -> MetricFamily {
    let metrics = samples.into_iter().map(|(pairs, value)| counter_metric(&pairs, value));
    family(name, help, MetricType::COUNTER, metrics)
}

/// Builds a gauge family from the labels and value of each sample.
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

pub(super) fn histograms<'a>(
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

pub(super) fn counter_metric(pairs: &[(&str, &str)], value: u64) -> Metric {
    let mut counter = Counter::default();
    counter.set_value(value as f64);
    let mut metric = Metric::from_label(labels(pairs));
    metric.set_counter(counter);
    metric
}

pub(super) fn family(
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
