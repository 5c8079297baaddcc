//! Continues the health check of a disabled instance for as long as UDP sessions use it.
//!
//! A disabled instance is not an endpoint, so the health check thread does not probe it. Unlike a TCP stream, a session would not
//! notice that the instance has died.

use std::sync::Arc;

use tokio::task::AbortHandle;

use super::{ProbePermits, run_checks};
use crate::upstream::{
    SelectedEndpoint,
    endpoint::{EndpointState, Health},
    forbidden::ForbiddenAddresses,
    plan::Upstream,
};

/// The health check of one disabled instance, which the sessions of all workers share. It stops when it is dropped.
#[derive(Debug)]
pub(crate) struct DrainingCheck {
    /// The results are separate from the endpoint's state, because the regular check resumes if the instance is enabled.
    results: Arc<EndpointState>,
    task: AbortHandle,
}

impl DrainingCheck {
    /// Returns the running check of `endpoint`, or starts it. Returns `None` if the service has no health check.
    pub(crate) fn get_or_start(
        upstream: &Upstream,
        endpoint: &SelectedEndpoint,
        forbidden: &Arc<ForbiddenAddresses>,
    ) -> Option<Arc<Self>> {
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
        let check = Arc::new(Self { results, task: task.abort_handle() });
        *running = Arc::downgrade(&check);
        Some(check)
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.results.health() == Health::Unhealthy
    }
}

impl Drop for DrainingCheck {
    fn drop(&mut self) {
        self.task.abort();
    }
}
