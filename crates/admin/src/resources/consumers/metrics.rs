//! The metrics of consumers and bans. None has a label for each consumer, because there may be a million.

use gogate_consumers::{Contact, EnforcerView};
use gogate_telemetry::metrics::{self, gauge};
use prometheus::proto::MetricFamily;

pub(crate) fn families(view: &EnforcerView) -> [MetricFamily; 5] {
    let catalog = &view.catalog;
    [
        (metrics::CONSUMERS, "Consumers that the cluster stores.", catalog.directory.count() as f64),
        (metrics::CONSUMER_KEYS, "API keys of consumers.", catalog.directory.key_count() as f64),
        (metrics::BANS, "Bans of clients.", catalog.bans.count() as f64),
        (
            metrics::USAGE_UNREPORTED,
            "Admitted requests that the cluster has not recorded yet.",
            view.unreported_requests() as f64,
        ),
        (
            metrics::QUOTA_PARTITIONED,
            "Whether quotas follow on_partition on this node.",
            f64::from(view.contact == Contact::Partitioned),
        ),
    ]
    .map(|(name, help, value)| gauge(name, help, [(vec![], value)]))
}
