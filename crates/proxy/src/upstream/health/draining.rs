//! Continues the health check of a disabled instance for as long as UDP sessions use it.
//!
//! A disabled instance is not an endpoint, so the health check thread does not probe it. Unlike a TCP stream, a session would not
//! notice that the instance has died.

use std::sync::Arc;

use super::{ProbePermits, run_checks};
use crate::upstream::{
    SelectedEndpoint,
    endpoint::{DrainingCheck, EndpointState, Health},
    forbidden::ForbiddenAddresses,
    plan::Upstream,
};

/// Returns the running check of `endpoint`, or starts it. Returns `None` if the service has no health check.
pub(crate) fn get_or_start(
    upstream: &Upstream,
    endpoint: &SelectedEndpoint,
    forbidden: &Arc<ForbiddenAddresses>,
) -> Option<Arc<DrainingCheck>> {
    let settings = upstream.service.health_check.as_ref()?;
    let mut running = endpoint.endpoint().state.draining_check.lock();
    if let Some(check) = running.upgrade() {
        return Some(check);
    }
    let results = Arc::new(EndpointState::new(Arc::default()));
    results.set_health(Health::Healthy);
    let task = tokio::spawn(run_checks(
        Arc::clone(&upstream.name),
        endpoint.pool().target.clone(),
        (settings.clone(), upstream.service.send_proxy_protocol, upstream.transport.clone()),
        None,
        Arc::clone(&results),
        ProbePermits::new(&ProbePermits::new_permit_pools()),
        Arc::clone(forbidden),
    ));
    let check = Arc::new(DrainingCheck { results, task: task.abort_handle() });
    *running = Arc::downgrade(&check);
    Some(check)
}
