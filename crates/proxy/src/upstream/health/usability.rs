//! Decides whether a service as a whole can take a request, for routes that can choose another service.

use std::{sync::Arc, time::Instant};

use futures_util::future::join_all;
use tokio::time::timeout;

use crate::upstream::{
    clock::instant_to_ms,
    endpoint::{Availability, Health},
    forbidden::ForbiddenAddresses,
    health::handshake::try_connect,
    outage::Outage,
    plan::{PlannedEndpoint, Upstream},
};

/// Maximum number of endpoints to which one check connects.
const CHECKED_ENDPOINTS_MAX: usize = 32;
const REFUSED_ERROR: &str = "it does not accept connections";

fn refuses_connections(endpoint: &PlannedEndpoint) -> bool {
    endpoint.state.outage.latest_kind() == Some(Outage::Refusing)
}

/// Returns whether an endpoint accepts connections and does not fail its health check. One client's failing requests cannot change
/// that, so it decides whether requests go to a release that has been replaced or rejected.
pub(crate) fn is_running(upstream: &Upstream) -> bool {
    upstream
        .endpoints
        .iter()
        .any(|endpoint| !refuses_connections(endpoint) && endpoint.state.health() != Health::Unhealthy)
}

/// Returns whether an endpoint is likely to serve a request. An endpoint that refuses connections is unusable until
/// [`look_for_recovery`] or a health check has reached it, so that no client's request has to serve as its trial.
pub(crate) fn has_usable_endpoint(upstream: &Upstream) -> bool {
    upstream.endpoints.iter().filter(|endpoint| !refuses_connections(endpoint)).any(|endpoint| {
        let now_ms = instant_to_ms(Instant::now());
        match endpoint.state.availability(&upstream.service, now_ms) {
            Availability::Unhealthy | Availability::Open(_) => false,
            // Only a trial request can end the outage.
            Availability::Down(outage) => outage.next_trial_ms <= now_ms,
            _ => true,
        }
    })
}

/// Connects in the background to the endpoints that refuse connections and whose next trial is due. Call it on a worker.
pub(crate) fn look_for_recovery(upstream: &Arc<Upstream>, forbidden: &Arc<ForbiddenAddresses>) {
    // The endpoints of a large service take turns, so that a request does not scan all of them.
    let (now_ms, mut groups) =
        (instant_to_ms(Instant::now()), upstream.endpoints.chunks(CHECKED_ENDPOINTS_MAX));
    let group = groups.nth(now_ms as usize % groups.len().max(1)).unwrap_or_default();
    for endpoint in group.iter().filter(|own| refuses_connections(own)) {
        if endpoint.state.outage.claim_trial(now_ms) {
            // Renewing the outage bounds these tasks to one per second, even if the outage had expired.
            endpoint.state.record_connect_failure(REFUSED_ERROR, true, now_ms);
            let (endpoint, upstream, forbidden) =
                (endpoint.clone(), Arc::clone(upstream), Arc::clone(forbidden));
            tokio::task::spawn_local(async move { check_endpoint(&endpoint, &upstream, &forbidden).await });
        }
    }
}

/// Finds out now which endpoints accept connections, because nothing is known about a service without requests or a health check.
pub(crate) async fn check_connections(upstream: &Upstream, forbidden: &ForbiddenAddresses) {
    join_all(
        upstream
            .endpoints
            .iter()
            .take(CHECKED_ENDPOINTS_MAX)
            .map(|own| check_endpoint(own, upstream, forbidden)),
    )
    .await;
}

async fn check_endpoint(endpoint: &PlannedEndpoint, upstream: &Upstream, forbidden: &ForbiddenAddresses) {
    match timeout(upstream.service.timeouts.connect, try_connect(endpoint, upstream, forbidden)).await {
        Ok(Some(true)) => endpoint.state.record_successful_probe(),
        Ok(None) => {}
        Ok(Some(false)) | Err(_) => {
            endpoint.state.record_connect_failure(REFUSED_ERROR, true, instant_to_ms(Instant::now()));
        }
    }
}
