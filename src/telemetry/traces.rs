//! Traces: spans of requests, sent to a collector by OTLP.
//!
//! Job: a worker collects the spans of its requests ([`Spans`]) and hands whole batches to one thread ([`Traces`]), which
//! sends them over gRPC or HTTP. Invariants: the request path never waits for a collector: when the queue is full, spans are
//! dropped and counted, and so are those that a collector does not take; that is reported once a minute. What spans say is
//! `exchange::trace`'s business; headers, timeout and the resource's attributes are read from the standard `OTEL_` variables
//! by the exporter itself. Neighbours: `node` opens and closes it.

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

use http::Uri;
use opentelemetry::{Key, KeyValue, Value};
use opentelemetry_http::hyper::HyperClient;
use opentelemetry_otlp::{SpanExporter, WithExportConfig, WithHttpConfig, WithTonicConfig};
use opentelemetry_sdk::{
    Resource,
    trace::{SpanData, SpanExporter as _},
};
use tokio::sync::{mpsc, oneshot};
use tonic::transport::Endpoint;
use tracing::{info, warn};

use super::loss_reports::LossReports;
use crate::{
    config::node::{SampleRatio, TracesConfig},
    tls,
};

/// A batch is handed over when it has so many spans, or is so old.
const BATCH_SPANS: usize = 256;
const BATCH_AGE: Duration = Duration::from_secs(1);
/// Batches that may wait for the collector. When there are more the worker fills the one it has, and drops spans then.
const QUEUE_BATCHES: usize = 32;
/// Spans that are sent at once, and a batch more.
const SENT_AT_ONCE: usize = 512;
/// How long a collector may take for them; the exporter's own time, which a variable may change, is for a try.
const SENDING_MAX: Duration = Duration::from_secs(30);
/// How long the thread may take to end: a dead collector must not hold up the exit.
const CLOSE_WAIT: Duration = Duration::from_secs(2);
/// Where collectors take traces over HTTP, if their URL has no path.
const HTTP_PATH: &str = "/v1/traces";

/// The process's exporter of spans; dropped without [`Traces::close`], what waits may be lost.
#[derive(Debug)]
pub struct Traces {
    handle: Handle,
    close: oneshot::Sender<()>,
    ended: oneshot::Receiver<()>,
}

/// How the workers reach it.
#[derive(Debug, Clone)]
pub struct Handle {
    queue: mpsc::Sender<Vec<SpanData>>,
    dropped: Arc<AtomicU64>,
    sample_ratio: SampleRatio,
}

/// One worker's end of it: not shared between threads.
#[derive(Debug)]
pub struct Spans {
    handle: Handle,
    batch: RefCell<Vec<SpanData>>,
    handed_over: RefCell<Instant>,
}

/// Sends batches to the collector.
struct Sender {
    exporter: SpanExporter,
    collector: String,
    dropped: Arc<AtomicU64>,
    losses: LossReports,
}

// === impl Traces ===

impl Traces {
    /// Starts the thread that sends. `node` and `build` become attributes of the resource.
    ///
    /// # Errors
    /// What of the settings cannot be used, or that no thread could be started.
    pub fn open(config: &TracesConfig, node: &str, build: &str) -> io::Result<Traces> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let exporter = {
            // Its channel belongs to the runtime.
            let _inside = runtime.enter();
            exporter(config)
        };
        let mut exporter = match exporter {
            Ok(exporter) => exporter,
            Err(error) => {
                // The caller runs in another one, where this one may not wait for its end.
                runtime.shutdown_background();
                return Err(io::Error::other(error));
            }
        };
        exporter.set_resource(&resource(node, build));
        let (queue, batches) = mpsc::channel(QUEUE_BATCHES);
        let (close, closing) = oneshot::channel();
        let (end, ended) = oneshot::channel();
        let dropped = Arc::new(AtomicU64::new(0));
        let collector = config.endpoint.to_string();
        let sender =
            Sender { exporter, collector, dropped: Arc::clone(&dropped), losses: LossReports::default() };
        thread::Builder::new().name("traces".to_owned()).spawn(move || {
            runtime.block_on(sender.run(batches, closing));
            // Nobody may be waiting.
            let _ = end.send(());
        })?;
        let handle = Handle { queue, dropped, sample_ratio: config.sample_ratio };
        Ok(Traces { handle, close, ended })
    }

    /// For the workers.
    #[must_use]
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Sends what waits and ends the thread; the workers have ended before.
    pub async fn close(self) {
        // It has ended if nobody hears.
        let _ = self.close.send(());
        if tokio::time::timeout(CLOSE_WAIT, self.ended).await.is_err() {
            warn!("the last traces could not be sent in time");
        }
    }
}

fn exporter(config: &TracesConfig) -> Result<SpanExporter, String> {
    let is_https = config.endpoint.scheme_str() == Some("https");
    let connector = tls::connector(is_https, config.ca_file.as_deref(), config.is_grpc)?;
    let exporter = if config.is_grpc {
        let endpoint = Endpoint::from(config.endpoint.clone());
        let channel = endpoint.connect_with_connector_lazy(connector);
        SpanExporter::builder().with_tonic().with_channel(channel).build()
    } else {
        let client = HyperClient::new(connector, SENDING_MAX, None);
        SpanExporter::builder()
            .with_http()
            .with_http_client(client)
            .with_endpoint(http_url(&config.endpoint))
            .build()
    };
    exporter.map_err(|error| error.to_string())
}

fn http_url(endpoint: &Uri) -> String {
    let url = endpoint.to_string();
    if endpoint.path() == "/" { format!("{}{HTTP_PATH}", url.trim_end_matches('/')) } else { url }
}

/// The resource attributes of this node.
fn resource(node: &str, build: &str) -> Resource {
    let own = [("service.instance.id", node), ("service.version", build)];
    let own = own.map(|(key, value)| KeyValue::new(key, value.to_owned()));
    let described = || Resource::builder().with_attributes(own.clone());
    let resource = described().build();
    // As the exporter says it when no variable does.
    let has_name = |name: &Value| !name.as_str().starts_with("unknown_service");
    if resource.get_ref(&Key::from_static_str("service.name")).is_some_and(has_name) {
        return resource;
    }
    described().with_service_name("gogate").build()
}

// === impl Handle ===

impl Handle {
    /// A worker's own end.
    #[must_use]
    pub fn spans(&self) -> Spans {
        Spans { handle: self.clone(), batch: RefCell::default(), handed_over: RefCell::new(Instant::now()) }
    }

    /// Spans that no collector got.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }
}

// === impl Spans ===

impl Spans {
    /// Whether a trace that begins here is recorded; `id`: the last half of its id.
    #[must_use]
    pub fn samples(&self, id: u64) -> bool {
        self.handle.sample_ratio.has(id)
    }

    /// Adds a request's spans, or drops them when the collector is behind.
    pub fn add(&self, spans: Vec<SpanData>) {
        let batch = &mut *self.batch.borrow_mut();
        if batch.len() >= BATCH_SPANS && !self.hand_over(batch) {
            self.handle.dropped.fetch_add(spans.len() as u64, Ordering::Relaxed);
            return;
        }
        batch.extend(spans);
    }

    /// Hands over what there is, if it is old enough: called at every tick.
    pub fn flush(&self) {
        let batch = &mut *self.batch.borrow_mut();
        if !batch.is_empty() && self.handed_over.borrow().elapsed() >= BATCH_AGE {
            self.hand_over(batch);
        }
    }

    /// Whether the queue took the batch.
    fn hand_over(&self, batch: &mut Vec<SpanData>) -> bool {
        match self.handle.queue.try_reserve() {
            Ok(place) => {
                place.send(std::mem::take(batch));
                *self.handed_over.borrow_mut() = Instant::now();
                true
            }
            Err(_) => false,
        }
    }
}

impl Drop for Spans {
    fn drop(&mut self) {
        let batch = &mut *self.batch.borrow_mut();
        if !batch.is_empty() && !self.hand_over(batch) {
            self.handle.dropped.fetch_add(batch.len() as u64, Ordering::Relaxed);
        }
    }
}

// === impl Sender ===

impl Sender {
    /// Ends when it is told to and nothing waits.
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
            while spans.len() < SENT_AT_ONCE
                && let Ok(more) = batches.try_recv()
            {
                spans.extend(more);
            }
            let count = spans.len() as u64;
            match tokio::time::timeout(SENDING_MAX, self.exporter.export(spans)).await {
                Ok(Ok(())) => self.report_recovery(),
                Ok(Err(error)) => self.report_loss(count, &error.to_string()),
                Err(_) => self.report_loss(count, "it does not respond"),
            }
        }
    }

    fn report_loss(&mut self, spans: u64, error: &str) {
        self.dropped.fetch_add(spans, Ordering::Relaxed);
        if let Some(lost) = self.losses.record_loss(spans) {
            warn!(collector = %self.collector, lost, %error, "traces cannot be sent: spans are lost, traffic goes on");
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
    fn a_collector_without_a_path_takes_traces_at_the_usual_one() {
        for (endpoint, url) in [
            ("http://c:4318", "http://c:4318/v1/traces"),
            ("http://c:4318/", "http://c:4318/v1/traces"),
            ("https://c/custom/", "https://c/custom/"),
            ("https://c/otlp/v1/traces", "https://c/otlp/v1/traces"),
        ] {
            assert_eq!(http_url(&endpoint.parse().unwrap()), url);
        }
    }
}
