//! Detects the restart of an endpoint whose circuit breaker opened because its process stopped.
//!
//! Such an endpoint receives no requests, so without a health check nothing else shows its return. A restart of a few seconds would then
//! keep the endpoint out of use for all of `open_for`.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::upstream::{
    clock::instant_to_ms,
    forbidden::ForbiddenAddresses,
    health::handshake::{covers_handshake, try_connect},
    outage::Outage,
    plan::{PlannedEndpoint, Upstream},
};

const CONNECT_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of endpoints of one service that are watched. The others return after `open_for`.
const WATCHED_ENDPOINTS_MAX: usize = 32;

/// The tasks that wait for restarts, by service name.
pub(super) struct RestartWatches {
    services: HashMap<Arc<str>, JoinSet<()>>,
    forbidden: Arc<ForbiddenAddresses>,
}

impl RestartWatches {
    pub(super) fn new(forbidden: Arc<ForbiddenAddresses>) -> Self {
        Self { services: HashMap::new(), forbidden }
    }

    /// Stops connecting to the endpoints of a service.
    pub(super) fn remove(&mut self, service: &str) {
        self.services.remove(service);
    }

    /// Replaces the tasks of a service whose settings or health have changed.
    pub(super) fn update(&mut self, upstream: &Arc<Upstream>, now_ms: u64) {
        self.remove(&upstream.name);
        let service = &upstream.service;
        if service.circuit_breaker.is_none() {
            return;
        }
        let may_have_stopped = |endpoint: &&PlannedEndpoint| {
            is_open(endpoint, now_ms)
                && match endpoint.state.outage.latest_kind() {
                    // A health check knows better when a new process is ready.
                    Some(Outage::Refusing) => service
                        .health_check
                        .as_ref()
                        .is_none_or(|check| !covers_handshake(check, &upstream.transport)),
                    // The resets of a crash can open the breaker before any connection is refused.
                    Some(Outage::Dropping) => true,
                    Some(Outage::Hanging) | None => false,
                }
        };
        for endpoint in upstream.endpoints.iter().filter(may_have_stopped).take(WATCHED_ENDPOINTS_MAX) {
            let watch = await_restart(endpoint.clone(), Arc::clone(upstream), Arc::clone(&self.forbidden));
            self.services.entry(Arc::clone(&upstream.name)).or_default().spawn(watch);
        }
    }
}

fn is_open(endpoint: &PlannedEndpoint, now_ms: u64) -> bool {
    endpoint.state.breaker.open_since_ms(now_ms).is_some()
}

async fn await_restart(
    endpoint: PlannedEndpoint,
    upstream: Arc<Upstream>,
    forbidden: Arc<ForbiddenAddresses>,
) {
    while is_open(&endpoint, instant_to_ms(Instant::now())) {
        let connected =
            timeout(upstream.service.timeouts.connect, try_connect(&endpoint, &upstream, &forbidden)).await;
        match connected {
            Ok(Some(true)) => return endpoint.state.record_successful_probe(),
            Ok(Some(false)) | Err(_) if endpoint.state.outage.latest_kind() == Some(Outage::Dropping) => {
                let now_ms = instant_to_ms(Instant::now());
                endpoint.state.record_connect_failure("it no longer accepts connections", true, now_ms);
            }
            _ => {}
        }
        sleep(CONNECT_INTERVAL).await;
    }
}
