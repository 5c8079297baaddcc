//! An index from an address to the instances that have it.

use std::{collections::BTreeSet, sync::Arc};

use crate::state::types::Instance;

/// Address, service name and instance id.
type Key = (Arc<str>, Arc<str>, Arc<str>);

/// Instances ordered by address and then by service. The order lets a registration skip its own service, which may have
/// thousands of instances at one address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Addresses(BTreeSet<Key>);

fn key(instance: &Instance) -> Key {
    (instance.address.as_str().into(), instance.name.clone(), instance.id.clone())
}

impl Addresses {
    pub(super) fn insert(&mut self, instance: &Instance) {
        self.0.insert(key(instance));
    }

    pub(super) fn remove(&mut self, instance: &Instance) {
        self.0.remove(&key(instance));
    }

    /// Returns the ids at `address` that belong to other services than `name`, without visiting those of `name`.
    pub(super) fn of_other_services(&self, address: &str, name: &str) -> impl Iterator<Item = &Arc<str>> {
        let address: Arc<str> = address.into();
        let start_of = |name: &str| -> Key { (address.clone(), name.into(), Arc::default()) };
        let before = self.0.range(start_of("")..start_of(name));
        // No text sorts between `name` and `name` followed by NUL.
        let after = self.0.range(start_of(&format!("{name}\0"))..);
        before.chain(after.take_while(move |(other, ..)| *other == address)).map(|(.., id)| id)
    }
}
