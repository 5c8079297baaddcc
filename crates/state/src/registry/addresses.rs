//! An index from an address to the instances that have it.

use std::{collections::BTreeSet, sync::Arc};

use crate::types::Instance;

/// Address, service name and instance id.
type AddressIndexKey = (Arc<str>, Arc<str>, Arc<str>);

/// An index of instances, sorted by address and then by service. A search for address conflicts can therefore
/// skip one service, which may have thousands of instances at the address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct AddressIndex(BTreeSet<AddressIndexKey>);

fn index_key(instance: &Instance) -> AddressIndexKey {
    (instance.address.as_str().into(), instance.name.clone(), instance.id.clone())
}

impl AddressIndex {
    pub(super) fn insert(&mut self, instance: &Instance) {
        self.0.insert(index_key(instance));
    }

    pub(super) fn remove(&mut self, instance: &Instance) {
        self.0.remove(&index_key(instance));
    }

    /// Returns the ids of the instances at `address`, except those of the service `name`, which are not
    /// scanned.
    pub(super) fn instance_ids_of_other_services(
        &self,
        address: &str,
        name: &str,
    ) -> impl Iterator<Item = &Arc<str>> {
        let address: Arc<str> = address.into();
        let start_of = |name: &str| -> AddressIndexKey { (address.clone(), name.into(), Arc::default()) };
        let before = self.0.range(start_of("")..start_of(name));
        // Continue after the entries of the service `name`. Appending NUL gives the smallest string that
        // sorts after `name`.
        let after = self.0.range(start_of(&format!("{name}\0"))..);
        before.chain(after.take_while(move |(other, ..)| *other == address)).map(|(.., id)| id)
    }
}
