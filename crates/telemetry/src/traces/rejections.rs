//! Finds out how many spans a collector has rejected in an OTLP partial success.
//!
//! The exporter returns `Ok` for a partial success, and reports the details only as a log event. An export
//! therefore runs with a subscriber of its own, which works with any `log.level`.

use std::{fmt::Debug, mem, sync::Arc};

use parking_lot::Mutex;
use tracing::{
    Dispatch, Event, Subscriber,
    field::{Field, Visit},
    level_filters::LevelFilter,
};
use tracing_subscriber::{
    Layer,
    layer::{Context, SubscriberExt},
};

const REASON_CHARS_MAX: usize = 500;

/// The content of a partial success.
#[derive(Default)]
pub(super) struct Rejection {
    pub(super) spans: u64,
    pub(super) reason: String,
}

/// Records the partial success of the exports that run with [`Self::subscriber`].
pub(super) struct RejectionRecorder {
    subscriber: Dispatch,
    latest: Arc<Mutex<Rejection>>,
}

struct RejectionLayer(Arc<Mutex<Rejection>>);

impl RejectionRecorder {
    pub(super) fn new() -> Self {
        let latest = Arc::new(Mutex::new(Rejection::default()));
        let layer = RejectionLayer(Arc::clone(&latest));
        Self {
            subscriber: Dispatch::new(tracing_subscriber::registry().with(layer).with(LevelFilter::WARN)),
            latest,
        }
    }

    pub(super) fn subscriber(&self) -> Dispatch {
        self.subscriber.clone()
    }

    /// Returns and forgets the rejection of the last export. It has no spans if the collector accepted all.
    pub(super) fn take(&self) -> Rejection {
        mem::take(&mut *self.latest.lock())
    }
}

impl<S: Subscriber> Layer<S> for RejectionLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if event.metadata().name().ends_with(".PartialSuccess") {
            event.record(&mut *self.0.lock());
        }
    }
}

impl Visit for Rejection {
    fn record_i64(&mut self, field: &Field, value: i64) {
        if field.name() == "rejected_spans" {
            self.spans = value.try_into().unwrap_or(0);
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "error_message" {
            self.reason = value.chars().take(REASON_CHARS_MAX).collect();
        }
    }

    fn record_debug(&mut self, _: &Field, _: &dyn Debug) {}
}
