//! The state of a service's traffic that all workers share. It survives reloads for as long as the service exists.
//!
//! A service and its subsets form a family. They are balanced separately but can have the same endpoints, so they share the number of
//! requests in flight. Workers look up these counters once, and only for a service that counts its requests.

use std::{
    collections::{HashMap, HashSet},
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicU32, AtomicU64},
    },
};

use arc_swap::ArcSwap;
use gogate_config::document::declared_name;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::upstream::{queue::WaitQueue, retry::Budget, stall::ServiceResponses};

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

/// The families of a node's services.
#[derive(Debug, Default)]
pub(crate) struct ServiceFamilies(WeakMap<ServiceFamily>);

/// The state that a declared service shares with its subsets.
#[derive(Debug, Default)]
pub(crate) struct ServiceFamily {
    in_flight: WeakMap<AtomicU32>,
    /// Signals the end of a request at an endpoint that several members of the family use.
    pub(crate) capacity_freed: Notify,
}

/// A map whose values exist for as long as they are in use.
#[derive(Debug, Default)]
struct WeakMap<T>(Mutex<HashMap<Box<str>, Weak<T>>>);

impl ServiceFamilies {
    pub(super) fn of_service(&self, name: &str) -> Arc<ServiceFamily> {
        self.0.get_or_create(declared_name(name))
    }
}

impl ServiceFamily {
    pub(super) fn in_flight_counter(&self, address: &str) -> Arc<AtomicU32> {
        self.in_flight.get_or_create(address)
    }
}

impl<T: Default> WeakMap<T> {
    fn get_or_create(&self, key: &str) -> Arc<T> {
        let mut entries = self.0.lock();
        if let Some(value) = entries.get(key).and_then(Weak::upgrade) {
            return value;
        }
        if entries.len() == entries.capacity() {
            entries.retain(|_, value| value.strong_count() > 0);
        }
        let value = Arc::default();
        entries.insert(key.into(), Arc::downgrade(&value));
        value
    }
}
