//! `GET /metrics`: the metrics of this node in the text format of Prometheus.

use std::{
    collections::BTreeMap,
    io::{BufWriter, IntoInnerError},
    time::{Duration, Instant},
};

use flate2::{Compression, write::GzEncoder};
use gogate_cluster::{BUCKETS, DurationTotals};
use gogate_http::memory::reserve_chunk;
use gogate_telemetry::metrics;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use prometheus::{
    Encoder, GaugeVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry, TextEncoder,
    proto::{Bucket, Histogram, Metric, MetricFamily, MetricType},
};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::{scrape_size::ScrapeSize, store_size::store_size};
use crate::{
    call::Request,
    context::Context,
    error::ApiError,
    resources::consumers,
    response::{Response, text},
    work::{claim_memory, run_on_blocking_thread},
};

/// Timeout for collecting the counters of the proxy's workers.
const WORKER_METRICS_TIMEOUT: Duration = Duration::from_secs(5);

/// Collects data from the proxy's workers, for one caller at a time. The next caller proceeds when the
/// returned permit is dropped.
pub(crate) async fn gather_from_workers<T>(
    gather: impl Future<Output = T>,
) -> Result<(T, SemaphorePermit<'static>), ApiError> {
    /// Allows one metrics scrape at a time. The semaphore is separate from the one for listing instances, so
    /// that a slow proxy worker does not delay those calls.
    static CONCURRENCY_LIMIT: Semaphore = Semaphore::const_new(1);
    let permit = CONCURRENCY_LIMIT.acquire().await.expect("the semaphore is never closed");
    match tokio::time::timeout(WORKER_METRICS_TIMEOUT, gather).await {
        Ok(counts) => Ok((counts, permit)),
        // Fail the whole scrape, because a partial result would look as if counters had disappeared.
        Err(_) => {
            let seconds = WORKER_METRICS_TIMEOUT.as_secs();
            let problem = format!("the proxy's workers did not report their metrics within {seconds} s");
            Err(ApiError::Unavailable(problem))
        }
    }
}

/// `GET /metrics`
pub(crate) async fn metrics(Request { context, head, .. }: Request<'_>) -> Result<Response, ApiError> {
    let (traffic, _permit) = gather_from_workers(context.proxy.scrape()).await?;
    let is_gzip = accepts_gzip(&head.headers);
    let size = ScrapeSize::estimate(&traffic, context.published.services().len(), is_gzip);
    let _memory =
        claim_memory("the metrics could not be gathered", size.family_bytes + size.body_bytes).await?;
    let mut families = context.proxy.metric_families(&traffic);
    drop(traffic);
    match control_plane_metrics(context) {
        Ok(own) => families.extend(own),
        Err(error) => {
            return Err(ApiError::Unavailable(format!("the metrics could not be gathered: {error}")));
        }
    }
    add_node_certificates(context, &mut families);
    families.extend(context.certificates.families());
    families.extend(consumers::metrics::families(&context.proxy.enforcer().view()));
    families.extend(context.sites.metric_families());
    families.extend(context.reload_problems.metric_family());
    families.extend(crate::resources::rollouts::summary::metric_families(context));
    if let Some(bytes) = store_size(&context.data_dir).await {
        let help = "Bytes of the files in this node's data folder.";
        families.push(metrics::gauge(metrics::STORE_BYTES, help, [(vec![], bytes as f64)]));
    }
    families.sort_by(|a, b| a.name().cmp(b.name()));
    let encoded = run_on_blocking_thread("the metrics could not be written", move || {
        encode_metrics(&families, is_gzip, Vec::with_capacity(size.body_bytes))
    })
    .await?;
    let body = encoded
        .map_err(|error| ApiError::Unavailable(format!("the metrics could not be written: {error}")))?;
    let mut response = text(StatusCode::OK, reserve_chunk(body));
    let headers = response.headers_mut();
    let kind = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
    headers.insert(header::CONTENT_TYPE, kind);
    headers.insert(header::VARY, HeaderValue::from_static("accept-encoding"));
    if is_gzip {
        headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    Ok(response)
}

fn accepts_gzip(headers: &HeaderMap) -> bool {
    let lists = headers.get_all(header::ACCEPT_ENCODING).iter().filter_map(|list| list.to_str().ok());
    lists.flat_map(|list| list.split(',')).any(|coding| {
        let (name, quality) = coding.split_once(';').unwrap_or((coding, ""));
        name.trim().eq_ignore_ascii_case("gzip") && quality.trim().trim_end_matches(['0', '.']) != "q="
    })
}

fn encode_metrics(
    families: &[MetricFamily],
    is_gzip: bool,
    mut body: Vec<u8>,
) -> Result<Vec<u8>, prometheus::Error> {
    if !is_gzip {
        TextEncoder::new().encode(families, &mut body)?;
        return Ok(body);
    }
    let mut gzip = BufWriter::new(GzEncoder::new(body, Compression::fast()));
    TextEncoder::new().encode(families, &mut gzip)?;
    Ok(gzip.into_inner().map_err(IntoInnerError::into_error)?.finish()?)
}

/// Adds the certificates of the node file to the gauge of the document's certificates, so that the same alert covers both.
fn add_node_certificates(context: &Context, families: &mut Vec<MetricFamily>) {
    let certificates = &context.reload_problems.certificates;
    let samples = certificates.iter().map(|own| (vec![("certificate", own.key)], own.seconds_left() as f64));
    let mut own =
        metrics::gauge(metrics::CERTIFICATE_NOT_AFTER_SECONDS, "seconds until a certificate ends", samples);
    match families.iter_mut().find(|family| family.name() == own.name()) {
        Some(family) => family.mut_metric().extend(own.take_metric()),
        None => families.extend((!certificates.is_empty()).then_some(own)),
    }
}

/// Builds the control plane's metric families from the current state.
fn control_plane_metrics(context: &Context) -> Result<Vec<MetricFamily>, prometheus::Error> {
    let registry = Registry::new();
    let gauge = |name: &str, help: &str, value: u64| -> Result<(), prometheus::Error> {
        let gauge = IntGauge::new(name, help)?;
        gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
        registry.register(Box::new(gauge))
    };
    let gauges = |name: &str, help: &str, label: &str| -> Result<IntGaugeVec, prometheus::Error> {
        let gauges = IntGaugeVec::new(Opts::new(name, help), &[label])?;
        registry.register(Box::new(gauges.clone()))?;
        Ok(gauges)
    };
    let set = |gauges: &IntGaugeVec, label: &str, value: u64| {
        gauges.with_label_values(&[label]).set(i64::try_from(value).unwrap_or(i64::MAX));
    };

    let status = context.cluster.status();
    gauge(metrics::RAFT_TERM, "The Raft term that this node is in.", status.term)?;
    let leads = status.leader == Some(status.node);
    gauge(metrics::RAFT_IS_LEADER, "1 if this node leads.", u64::from(leads))?;
    gauge(metrics::RAFT_APPLIED_INDEX, "The log index that this node's state has reached.", status.applied)?;
    let absent = u64::from(context.cluster.absence().is_some());
    gauge(
        metrics::RAFT_ABSENT,
        "1 while this node takes no part in the consensus: its disk failed.",
        absent,
    )?;
    let writable = u64::from(context.cluster.write_problem().is_none());
    gauge(metrics::RAFT_WRITABLE, "1 while this node can reach a leader that commits writes.", writable)?;
    let lags =
        gauges(metrics::RAFT_PEER_LAG, "Entries that a peer's log is behind; known on the leader.", "peer")?;
    for member in status.members.iter().filter(|member| member.id != status.node) {
        if let Some(lag) = member.lag {
            set(&lags, &member.name, lag);
        }
    }

    let rates = GaugeVec::new(
        Opts::new(
            metrics::BUDGET_LEASE_RATE,
            "Requests a second that this node may admit of a cluster-wide budget.",
        ),
        &["budget"],
    )?;
    registry.register(Box::new(rates.clone()))?;
    let floors = gauges(
        metrics::BUDGET_ON_FLOOR,
        "1 while this node has no lease of a cluster-wide budget: its on_partition applies.",
        "budget",
    )?;
    let now = Instant::now();
    for budget in context.proxy.table().cluster_budgets().all() {
        rates.with_label_values(&[&*budget.name]).set(budget.rate_of(budget.part(now)));
        set(&floors, &budget.name, u64::from(budget.is_on_floor(now)));
    }

    let declared = context.published.services();
    let (current, instances_of) = context.cluster.read(|state| {
        let mut counts: BTreeMap<&str, usize> = declared.iter().map(|name| (name.as_str(), 0)).collect();
        for (name, count) in state.registry().services() {
            // Count services that the document does not declare under one label, because clients can register
            // arbitrary names.
            let known = declared.get(&**name).map_or(metrics::OTHER, String::as_str);
            *counts.entry(known).or_default() += count;
        }
        (state.documents().current_version(), counts)
    });
    let versions = gauges(
        metrics::CONFIG_VERSION,
        "Versions of the gateway document: running here, and current in the cluster.",
        "state",
    )?;
    set(&versions, "active", context.published.version());
    set(&versions, "current", current);
    let parts = gauges(
        metrics::DOCUMENT_PARTS_FAILED,
        "1 for each part of the current document that cannot run on this node.",
        "part",
    )?;
    for failed in context.published.failed_parts() {
        set(&parts, &failed.part, 1);
    }
    let refused = context.file_error.as_ref().is_some_and(|error| !error.borrow().is_empty());
    let help = "1 while this node's own gateway file is refused.";
    gauge(metrics::GATEWAY_FILE_REFUSED, help, u64::from(refused))?;
    let instances = gauges(metrics::REGISTRY_INSTANCES, "Registered instances.", "service")?;
    for (service, count) in instances_of {
        set(&instances, service, u64::try_from(count).unwrap_or(u64::MAX));
    }
    let expirations = IntCounter::new(
        metrics::REGISTRY_EXPIRATIONS_TOTAL,
        "Instances that expired since this node started.",
    )?;
    expirations.inc_by(context.published.expirations());
    registry.register(Box::new(expirations))?;
    let errors = IntCounterVec::new(
        Opts::new(metrics::DISCOVERY_ERRORS_TOTAL, "Failed lookups of the names of a service's endpoints."),
        &["service"],
    )?;
    for (service, count) in context.discovery.errors() {
        errors.with_label_values(&[&service]).inc_by(count);
    }
    registry.register(Box::new(errors))?;
    let watchers = u64::try_from(context.watches.watchers()).unwrap_or(u64::MAX);
    gauge(metrics::WATCHERS, "Watchers at this node, waiting calls among them.", watchers)?;
    let cut =
        IntCounter::new(metrics::WATCHERS_CUT_TOTAL, "Watchers that were cut because they were too slow.")?;
    cut.inc_by(context.watches.cut());
    registry.register(Box::new(cut))?;
    registry.register(Box::new(context.responses.clone()))?;
    let metrics = context.cluster.metrics();
    let differences = IntCounter::new(
        metrics::REPLICA_DIFFERENCES_TOTAL,
        "How often this node's state differed from that of the other nodes since it started.",
    )?;
    differences.inc_by(metrics.differences);
    registry.register(Box::new(differences))?;
    set(&gauges(metrics::BUILD_INFO, "1; the build is the label.", "version")?, context.build, 1);
    let mut families = registry.gather();
    families.extend(gogate_telemetry::process::metric_families());
    families.push(histogram(
        metrics::RAFT_COMMIT_SECONDS,
        "From a batch's proposal to its commit; on the leader.",
        &metrics.commit,
    ));
    families.push(histogram(
        metrics::RAFT_FSYNC_SECONDS,
        "The barriers that made the log durable.",
        &metrics.fsync,
    ));
    Ok(families)
}

/// Converts duration totals to a Prometheus histogram with cumulative buckets.
fn histogram(name: &str, help: &str, totals: &DurationTotals) -> MetricFamily {
    let mut histogram = Histogram::default();
    let mut below = 0;
    let mut buckets = Vec::new();
    for (count, bound) in totals.buckets.iter().zip(BUCKETS) {
        below += count;
        if bound.is_finite() {
            let mut bucket = Bucket::default();
            bucket.set_upper_bound(bound);
            bucket.set_cumulative_count(below);
            buckets.push(bucket);
        }
    }
    histogram.set_bucket(buckets);
    histogram.set_sample_count(below);
    histogram.set_sample_sum(totals.sum_seconds);
    let mut metric = Metric::default();
    metric.set_histogram(histogram);
    let mut family = MetricFamily::default();
    family.set_name(name.to_owned());
    family.set_help(help.to_owned());
    family.set_field_type(MetricType::HISTOGRAM);
    family.mut_metric().push(metric);
    family
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gzip_is_used_only_if_the_client_accepts_it() {
        for (list, accepted) in [
            ("gzip", true),
            ("br, GZIP;q=0.5", true),
            ("gzip;q=1.0", true),
            ("gzip;q=0", false),
            ("gzip; q=0.000", false),
            ("deflate, x", false),
        ] {
            let headers = HeaderMap::from_iter([(header::ACCEPT_ENCODING, HeaderValue::from_static(list))]);
            assert_eq!(accepts_gzip(&headers), accepted, "{list}");
        }
        assert!(!accepts_gzip(&HeaderMap::new()));
    }
}
