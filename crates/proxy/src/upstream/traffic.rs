//! The state of a service's traffic that all workers share. It survives reloads for as long as the service exists.

use std::{
    collections::HashSet,
    sync::{Arc, OnceLock, atomic::AtomicU64},
};

use arc_swap::ArcSwap;

use crate::upstream::{family::ServiceFamily, queue::WaitQueue, retry::Budget, stall::ServiceResponses};

#[derive(Debug, Default)]
pub(crate) struct ServiceTraffic {
    pub(super) turns: BalancerTurns,
    pub(super) responses: ServiceResponses,
    pub(crate) queue: WaitQueue,
    /// The registered addresses of the disabled instances, which are no endpoints but keep their UDP sessions.
    pub(crate) disabled: ArcSwap<HashSet<String>>,
    /// The family is set when a worker begins to count the service's requests in flight.
    pub(crate) family: OnceLock<Arc<ServiceFamily>>,
    /// The budget is allocated by the first request of a route with `retries`.
    retry_budget: OnceLock<Box<Budget>>,
}

/// The positions of the load balancers. Each request to a service with several endpoints writes one, so they have a cache line of
/// their own.
#[derive(Debug, Default)]
#[repr(align(64))]
pub(super) struct BalancerTurns {
    /// The position in the round-robin cycle, as a fraction of 2^64.
    pub(super) rotation: AtomicU64,
    /// The virtual time with which `least_connections` breaks ties.
    pub(super) virtual_time: AtomicU64,
}

impl ServiceTraffic {
    pub(crate) fn retry_budget(&self) -> &Budget {
        self.retry_budget.get_or_init(Box::default)
    }
}
