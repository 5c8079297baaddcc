//! Exports request spans to an OTLP collector, over gRPC or HTTP.
//!
//! Each worker collects spans ([`Spans`]) and sends whole batches to one exporter thread ([`Traces`]).
//! Requests never wait for the collector. If the queue is full or an export fails, spans are dropped and
//! counted, and export failures are logged once a minute. The exporter reads headers, timeout and resource
//! attributes from the standard `OTEL_` variables. It repeats an export that the collector throttles.

mod rejections;

use std::{
    cell::RefCell,
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use gogate_config::node::{SampleRatio, TracesConfig};
use gogate_tls::http_client;
use http::Uri;
use opentelemetry::{Key, KeyValue, Value};
use opentelemetry_http::hyper::HyperClient;
use opentelemetry_otlp::{SpanExporter, WithExportConfig, WithHttpConfig, WithTonicConfig};
use opentelemetry_sdk::{
    Resource,
    resource::{EnvResourceDetector, ResourceDetector},
    trace::{SpanData, SpanExporter as _},
};
use percent_encoding::percent_decode_str;
use tokio::sync::{mpsc, oneshot};
use tonic::transport::Endpoint;
use tracing::{info, instrument::WithSubscriber, warn};

use self::rejections::{Rejection, RejectionRecorder};
use super::loss_reports::LossWarningLimiter;

/// A batch is sent to the exporter when it has this many spans, or after `BATCH_AGE_MAX`.
const SPANS_PER_BATCH: usize = 256;
const BATCH_AGE_MAX: Duration = Duration::from_secs(1);
/// Capacity of the exporter's queue. When it is full, a worker fills its current batch and then drops spans.
const QUEUED_BATCHES_MAX: usize = 32;
/// Queued batches are merged into one export until it has at least this many spans.
const SPANS_PER_EXPORT: usize = 512;
/// Overall timeout for one export. The timeout from the `OTEL_` variables applies to each try within it.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for the final export, so that an unreachable collector cannot delay the exit.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The standard OTLP/HTTP path, used if the collector's URL has none.
const OTLP_HTTP_PATH: &str = "/v1/traces";

/// The span exporter thread. Queued spans may be lost if this is dropped without [`Traces::close`].
#[derive(Debug)]
pub struct Traces {
    handle: Handle,
    close: oneshot::Sender<()>,
    ended: oneshot::Receiver<()>,
}

/// A cloneable handle to the exporter thread.
#[derive(Debug, Clone)]
pub struct Handle {
    queue: mpsc::Sender<Vec<SpanData>>,
    dropped: Arc<AtomicU64>,
    sample_ratio: SampleRatio,
}

/// One worker's buffer of spans.
#[derive(Debug)]
pub struct Spans {
    handle: Handle,
    batch: RefCell<Vec<SpanData>>,
    last_sent: RefCell<Instant>,
}

/// Sends batches to the collector.
struct Sender {
    exporter: SpanExporter,
    collector: Uri,
    dropped: Arc<AtomicU64>,
    losses: LossWarningLimiter,
    rejections: RejectionRecorder,
}

impl Traces {
    /// Starts the exporter thread. `node` and `build` become resource attributes.
    ///
    /// # Errors
    /// Fails if the settings are unusable or the thread cannot be started.
    pub fn open(config: &TracesConfig, node: &str, build: &str) -> io::Result<Traces> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let exporter = {
            // Enter the runtime, because the gRPC channel spawns a task on it.
            let _inside = runtime.enter();
            build_exporter(config)
        };
        let mut exporter = match exporter {
            Ok(exporter) => exporter,
            Err(error) => {
                // Dropping the runtime would block, which panics inside the caller's runtime.
                runtime.shutdown_background();
                return Err(io::Error::other(error));
            }
        };
        exporter.set_resource(&decode_environment_attributes(&node_resource_attributes(node, build)));
        let (queue, batches) = mpsc::channel(QUEUED_BATCHES_MAX);
        let (close, closing) = oneshot::channel();
        let (end, ended) = oneshot::channel();
        let dropped = Arc::new(AtomicU64::new(0));
        let collector = config.endpoint.clone();
        let sender = Sender {
            exporter,
            collector,
            dropped: Arc::clone(&dropped),
            losses: LossWarningLimiter::default(),
            rejections: RejectionRecorder::new(),
        };
        thread::Builder::new().name("traces".to_owned()).spawn(move || {
            runtime.block_on(sender.run(batches, closing));
            // Notify `close` that the exporter has finished. Sending fails harmlessly if `close` timed out or
            // was never called.
            let _ = end.send(());
        })?;
        let handle = Handle { queue, dropped, sample_ratio: config.sample_ratio };
        Ok(Traces { handle, close, ended })
    }

    /// Returns a handle for the workers.
    #[must_use]
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Exports the queued spans and stops the thread. Call this after the workers have stopped.
    pub async fn close(self) {
        // Sending fails only if the thread has already stopped.
        let _ = self.close.send(());
        if tokio::time::timeout(CLOSE_TIMEOUT, self.ended).await.is_err() {
            warn!("timed out exporting the remaining trace spans at shutdown");
        }
    }
}

fn build_exporter(config: &TracesConfig) -> Result<SpanExporter, String> {
    let is_https = config.endpoint.scheme_str() == Some("https");
    if !is_https && config.ca_file.is_some() {
        warn!(collector = %config.endpoint, "traces are sent in clear text although a CA file is set; write the endpoint with https:// to use TLS");
    }
    let connector = http_client::connector(is_https, config.ca_file.as_deref(), config.is_grpc)
        .map_err(|error| with_tls_advice(&error, &config.endpoint))?;
    let exporter = if config.is_grpc {
        let endpoint = Endpoint::from(config.endpoint.clone());
        let channel = endpoint.connect_with_connector_lazy(connector);
        SpanExporter::builder().with_tonic().with_channel(channel).build()
    } else {
        let client = HyperClient::new(connector, EXPORT_TIMEOUT, None);
        SpanExporter::builder()
            .with_http()
            .with_http_client(client)
            .with_endpoint(collector_http_url(&config.endpoint))
            .build()
    };
    exporter.map_err(|error| error.to_string())
}

/// Adds the remedies for a failed TLS connection to an error, because an endpoint without a scheme uses TLS and the
/// errors of the TLS library do not reveal that the collector expects clear text.
fn with_tls_advice(error: &str, collector: &Uri) -> String {
    match collector.authority().filter(|_| collector.scheme_str() == Some("https")) {
        Some(address) => format!(
            "{error} (the connection uses TLS: if the collector has a private CA, set telemetry.ca_file; if it has no \
             TLS, begin its endpoint with http://{address}, which sends spans and headers in clear text)"
        ),
        None => error.to_owned(),
    }
}

fn collector_http_url(endpoint: &Uri) -> String {
    let url = endpoint.to_string();
    if endpoint.path() == "/" { format!("{}{OTLP_HTTP_PATH}", url.trim_end_matches('/')) } else { url }
}

fn node_resource_attributes(node: &str, build: &str) -> Resource {
    let own = [("service.instance.id", node), ("service.version", build)];
    let own = own.map(|(key, value)| KeyValue::new(key, value.to_owned()));
    let described = || Resource::builder().with_attributes(own.clone());
    let resource = described().build();
    // The SDK uses the name `unknown_service` if no environment variable sets a service name.
    let has_name = |name: &Value| !name.as_str().starts_with("unknown_service");
    if resource.get_ref(&Key::from_static_str("service.name")).is_some_and(has_name) {
        return resource;
    }
    described().with_service_name("gogate").build()
}

/// Percent-decodes the attributes that come from `OTEL_RESOURCE_ATTRIBUTES`, because the SDK does not.
fn decode_environment_attributes(resource: &Resource) -> Resource {
    let from_environment = EnvResourceDetector::new().detect();
    let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let attributes = resource.iter().map(|(key, value)| {
        if from_environment.get_ref(key) == Some(value) {
            KeyValue::new(decode(key.as_str()), decode(&value.as_str()))
        } else {
            KeyValue::new(key.clone(), value.clone())
        }
    });
    Resource::builder_empty().with_attributes(attributes).build()
}

impl Handle {
    /// Creates a span buffer for one worker.
    #[must_use]
    pub fn spans(&self) -> Spans {
        Spans { handle: self.clone(), batch: RefCell::default(), last_sent: RefCell::new(Instant::now()) }
    }

    /// Returns the number of spans that were not delivered to the collector, or that it rejected.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }
}

impl Spans {
    /// Returns whether a new trace is sampled. `id` is the low 64 bits of the trace id.
    #[must_use]
    pub fn samples(&self, id: u64) -> bool {
        self.handle.sample_ratio.has(id)
    }

    /// Adds a request's spans, or drops them when the collector is behind.
    pub fn add(&self, spans: Vec<SpanData>) {
        let batch = &mut *self.batch.borrow_mut();
        if batch.len() >= SPANS_PER_BATCH && !self.try_send_batch(batch) {
            self.handle.dropped.fetch_add(spans.len() as u64, Ordering::Relaxed);
            return;
        }
        batch.extend(spans);
    }

    /// Sends the buffered spans to the exporter if the batch is old enough. Workers call this periodically.
    pub fn flush(&self) {
        let batch = &mut *self.batch.borrow_mut();
        if !batch.is_empty() && self.last_sent.borrow().elapsed() >= BATCH_AGE_MAX {
            self.try_send_batch(batch);
        }
    }

    /// Sends the batch to the exporter. Returns false, and keeps the batch, if the queue is full or closed.
    fn try_send_batch(&self, batch: &mut Vec<SpanData>) -> bool {
        match self.handle.queue.try_reserve() {
            Ok(permit) => {
                permit.send(std::mem::take(batch));
                *self.last_sent.borrow_mut() = Instant::now();
                true
            }
            Err(_) => false,
        }
    }
}

impl Drop for Spans {
    fn drop(&mut self) {
        let batch = &mut *self.batch.borrow_mut();
        if !batch.is_empty() && !self.try_send_batch(batch) {
            self.handle.dropped.fetch_add(batch.len() as u64, Ordering::Relaxed);
        }
    }
}

impl Sender {
    /// Exports batches until shutdown is requested and the queue is empty.
    async fn run(mut self, mut batches: mpsc::Receiver<Vec<SpanData>>, mut closing: oneshot::Receiver<()>) {
        loop {
            let batch = tokio::select! {
                batch = batches.recv() => batch,
                _ = &mut closing, if !batches.is_closed() => {
                    batches.close();
                    continue;
                }
            };
            let Some(mut spans) = batch else { return };
            while spans.len() < SPANS_PER_EXPORT
                && let Ok(more) = batches.try_recv()
            {
                spans.extend(more);
            }
            let count = spans.len() as u64;
            let export = self.exporter.export(spans).with_subscriber(self.rejections.subscriber());
            let result = tokio::time::timeout(EXPORT_TIMEOUT, export).await;
            let Rejection { spans: rejected, reason } = self.rejections.take();
            match result {
                Ok(Ok(())) if rejected > 0 => self.report_rejected_spans(rejected.min(count), &reason),
                Ok(Ok(())) => self.report_recovery(),
                Ok(Err(error)) => self.report_dropped_spans(count, &error.to_string()),
                Err(_) => self.report_dropped_spans(count, "the export timed out"),
            }
        }
    }

    fn report_dropped_spans(&mut self, spans: u64, error: &str) {
        self.dropped.fetch_add(spans, Ordering::Relaxed);
        if let Some(lost) = self.losses.record_loss(spans) {
            let error = with_tls_advice(error, &self.collector);
            warn!(collector = %self.collector, lost, %error, "traces cannot be sent: dropping spans; requests are not affected");
        }
    }

    fn report_rejected_spans(&mut self, spans: u64, reason: &str) {
        self.dropped.fetch_add(spans, Ordering::Relaxed);
        if let Some(lost) = self.losses.record_loss(spans) {
            warn!(collector = %self.collector, lost, reason, "the trace collector rejects spans; requests are not affected");
        }
    }

    fn report_recovery(&mut self) {
        if let Some(lost) = self.losses.record_success() {
            info!(lost, "traces can be sent again");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_collector_url_without_a_path_gets_the_default_path() {
        for (endpoint, url) in [
            ("http://c:4318", "http://c:4318/v1/traces"),
            ("http://c:4318/", "http://c:4318/v1/traces"),
            ("https://c/custom/", "https://c/custom/"),
            ("https://c/otlp/v1/traces", "https://c/otlp/v1/traces"),
        ] {
            assert_eq!(collector_http_url(&endpoint.parse().unwrap()), url);
        }
    }
}
