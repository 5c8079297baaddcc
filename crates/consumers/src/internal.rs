//! Items that only gogate's own crates use. They may change in any release.

pub use crate::state::{
    ledger_additions::LedgerAdditions, removals::Deletion, target_usage::BatchWithTargets,
};
use crate::target::Identity;

/// Returns a hash of the client's consumer, or else of its token's subject. Returns `None` if the client has neither.
#[must_use]
pub fn identity_key(identity: Identity) -> Option<u64> {
    identity.party().map(|fingerprint| fingerprint.0.get())
}
