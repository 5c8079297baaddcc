//! Assigns an id to each setting that selects a service's endpoints: every declared address, `discover` and `subset`.
//!
//! A cached response stores the id of the setting that selected its endpoint, and expires when that setting is removed from
//! the document. A setting that is added again gets a new id, because its address may then run another release.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use gogate_config::document::Service;

use crate::upstream::balance::ring::stable_hash;

static NEXT_ID: AtomicU64 = AtomicU64::new(0);

#[derive(Debug, Clone)]
pub(crate) struct Origins {
    /// The hash of each declared address with its id, sorted.
    declared: Arc<[(u64, u64)]>,
    pub(super) discovered: u64,
    pub(super) registered: u64,
    /// All ids, sorted.
    pub(crate) ids: Arc<[u64]>,
}

impl Origins {
    /// Assigns ids to the settings of `service`. Settings that the previous version `before` also had keep their ids.
    pub(super) fn new(service: &Service, before: Option<(&Service, &Self)>) -> Self {
        let id = |previous: Option<u64>| previous.unwrap_or_else(|| NEXT_ID.fetch_add(1, Ordering::Relaxed));
        let with_id = |address: &str| {
            (stable_hash(address.as_bytes()), id(before.and_then(|(_, origins)| origins.of_address(address))))
        };
        let mut declared: Vec<_> =
            service.endpoints.iter().map(|endpoint| with_id(&endpoint.address)).collect();
        declared.sort_unstable();
        declared.dedup_by_key(|(hash, _)| *hash);
        let discovered =
            id(before.filter(|(old, _)| old.discover == service.discover).map(|(_, old)| old.discovered));
        let registered =
            id(before.filter(|(old, _)| old.subset == service.subset).map(|(_, old)| old.registered));
        let mut ids: Vec<u64> = declared.iter().map(|(_, id)| *id).chain([discovered, registered]).collect();
        ids.sort_unstable();
        Self { declared: declared.into(), discovered, registered, ids: ids.into() }
    }

    /// Returns the id of a declared address.
    pub(super) fn of_address(&self, address: &str) -> Option<u64> {
        let hash = stable_hash(address.as_bytes());
        let index = self.declared.binary_search_by_key(&hash, |(hash, _)| *hash).ok()?;
        Some(self.declared[index].1)
    }
}
