//! Shares the number of requests in flight between a service and its subsets, which are balanced separately but can have the same
//! endpoints. Workers look up these counters once, and only for a service that counts its requests.

use std::{
    collections::HashMap,
    sync::{Arc, Weak, atomic::AtomicU32},
};

use gogate_config::document::declared_name;
use parking_lot::Mutex;
use tokio::sync::Notify;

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
