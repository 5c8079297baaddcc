//! Functions that only gogate's own crates use. They are no methods, because releases promise the methods of their types.

use std::sync::atomic::Ordering;

pub use crate::upstream::health::{monitor::HealthEvent, snapshot::HealthSnapshot};
use crate::{Proxy, ServiceView};

/// Returns the latest changes of the health of this node's endpoints, oldest first.
#[must_use]
pub fn health_events(proxy: &Proxy) -> Vec<HealthEvent> {
    proxy.prober.events.lock().iter().cloned().collect()
}

/// Returns the health of this node's endpoints, for the process that replaces this one.
#[must_use]
pub fn health_snapshot(proxy: &Proxy) -> HealthSnapshot {
    HealthSnapshot::take(proxy.table().upstreams.iter())
}

/// Continues with the health of the previous process. Call this before the first routing table is published.
pub fn inherit_health(proxy: &Proxy, snapshot: HealthSnapshot) {
    *proxy.inherited_health.lock() = snapshot;
}

/// Returns the number of requests on this node that wait for an endpoint of the service.
#[must_use]
pub fn waiting_requests(service: &ServiceView) -> usize {
    let queue = &service.0.traffic.queue;
    // A held request also counts as queued while it waits for the capacity of an endpoint that has recovered.
    queue.queued().max(queue.held.load(Ordering::Relaxed))
}
