//! Stops the growth of the part while the nodes can still compile the whole document beside the one that they run.
//!
//! New routes need little memory, because a node compiles only the change. A renewed certificate or a new server name needs the whole
//! document. A node that has accepted routes until it was full could therefore apply no renewal, nor any change that follows it.

use std::collections::{BTreeMap, HashMap};

use serde::Deserialize;
use serde_json::Value;

use super::{
    limits::{SMALL_NAMESPACE_MAX, Size, sizes_by_owner},
    output::Part,
    rejections::Rejections,
    served::{Growth, ServedEntries},
};
use crate::resources::object::Owner;

// These estimates include both running an entry and compiling it again. They decide only about one change, because the memory is
// measured again afterwards.
const MEMORY_PER_BYTE: usize = 110;
const MEMORY_PER_EXPRESSION: usize = 32 << 10;
const MEMORY_PER_SECRET: usize = 24 << 10;
const MEMORY_PER_SECRET_BYTE: usize = 12;

/// The assumed size of a deferred secret. An RSA key with a chain of three certificates has this size.
const DEFERRED_SECRET_BYTES: usize = 5 << 10;

/// Large namespaces leave the memory limit divided by this number to the small ones.
const RESERVE_DIVISOR: i64 = 12;

/// Small namespaces may exceed the budget by the memory limit divided by this number, because a node's memory varies by that much between
/// measurements. The budget ends at 80 % of the limit, whereas a node refuses to compile a document only above 91 %.
const OVERDRAFT_DIVISOR: i64 = 16;

/// The objects that were left out are tried again when the memory limit divided by this number has become free.
const RETRY_DIVISOR: i64 = 32;

/// The memory of the fullest node, as the gateway reports it.
#[derive(Clone, Copy, Deserialize)]
pub(crate) struct MemoryBudget {
    limit_bytes: i64,
    free_bytes: i64,
    compile_bytes: i64,
}

impl MemoryBudget {
    /// Returns the memory that is free while the whole document is compiled. It is negative if the document is already too large.
    fn spare_bytes(self) -> i64 {
        self.free_bytes - self.compile_bytes
    }

    /// Returns the spare memory at which a namespace must stop growing.
    fn spare_bytes_min(self, is_small_namespace: bool) -> i64 {
        if is_small_namespace {
            -self.limit_bytes / OVERDRAFT_DIVISOR
        } else {
            self.limit_bytes / RESERVE_DIVISOR
        }
    }

    /// Returns whether any namespace may add entries that need `bytes`, with a margin for what else has grown since the measurement.
    pub fn easily_covers(self, bytes: usize) -> bool {
        2 * bytes as i64 <= self.spare_bytes() - self.spare_bytes_min(false)
    }

    /// Returns whether much more memory is available than in an `earlier` budget.
    pub fn has_grown_since(self, earlier: Self) -> bool {
        self.spare_bytes()
            > earlier.spare_bytes().max(self.spare_bytes_min(true)) + self.limit_bytes / RETRY_DIVISOR
    }

    /// Returns by how many bytes the part must shrink to be within the budget.
    pub fn excess_part_bytes(self) -> usize {
        usize::try_from(-self.spare_bytes()).unwrap_or_default() / MEMORY_PER_BYTE
    }

    /// Takes `bytes` from the budget if they fit.
    fn take(&mut self, bytes: usize, is_small_namespace: bool) -> bool {
        let fits = bytes as i64 <= self.spare_bytes() - self.spare_bytes_min(is_small_namespace);
        self.free_bytes -= if fits { bytes as i64 } else { 0 };
        fits
    }
}

/// Something that the active part lacks, and without which everything that is served keeps working.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Addition<'a> {
    /// A new or much larger object, with its new secrets.
    Object,
    /// The stored secret with a further certificate of a served object.
    Certificate(&'a str),
}

fn memory_of_entries(size: Size) -> usize {
    size.bytes * MEMORY_PER_BYTE + size.expressions * MEMORY_PER_EXPRESSION
}

fn memory_of_secret(part: &Part, name: &str) -> usize {
    MEMORY_PER_SECRET
        + part.secrets.get(name).map_or(DEFERRED_SECRET_BYTES, String::len) * MEMORY_PER_SECRET_BYTE
}

impl Rejections {
    /// Returns an upper bound of the memory that `part` needs in addition to the active part. `changed` is the size of its new and
    /// changed entries.
    pub(crate) fn memory_of_change(&self, part: &Part, changed: Size) -> usize {
        memory_of_entries(changed)
            + self.new_secrets(part).map(|(name, _)| memory_of_secret(part, name)).sum::<usize>()
    }

    /// Rejects the additions that exceed `budget`. Returns the rest of the budget if there were any.
    ///
    /// Small namespaces come first, and then older objects. Renewals and modest edits of served objects are never rejected.
    pub(crate) fn reject_additions(&mut self, part: &Part, mut budget: MemoryBudget) -> Option<MemoryBudget> {
        let document = part.complete_document().to_json();
        let nothing = ServedEntries::default();
        let served = self.active.served_entries.as_ref().unwrap_or(&nothing);
        let sizes = sizes_with_new_gateways(part, &document, served);
        let mut by_namespace = HashMap::<&str, Size>::new();
        for (owner, (size, ..)) in &sizes {
            let sum = by_namespace.entry(&owner.id.name.namespace).or_default();
            *sum = *sum + *size;
        }
        let is_large = |owner: &Owner| {
            by_namespace
                .get(&*owner.id.name.namespace)
                .is_some_and(|size| !size.fits_into(SMALL_NAMESPACE_MAX))
        };

        let mut additions = BTreeMap::new();
        for (&owner, &(size, growth, added_bytes)) in &sizes {
            let added =
                if growth == Growth::New { size } else { Size { bytes: added_bytes, ..Size::default() } };
            if growth.is_served() {
                budget.free_bytes -= memory_of_entries(added) as i64;
            } else {
                additions.insert((is_large(owner), owner, Addition::Object), memory_of_entries(added));
            }
        }
        for (name, owner) in self.new_secrets(part) {
            let bytes = memory_of_secret(part, name);
            if let Some(of_object) = additions.get_mut(&(is_large(owner), owner, Addition::Object)) {
                *of_object += bytes;
            } else if part.key_pairs.contains(name) || self.is_deferred(name) {
                additions.insert((is_large(owner), owner, Addition::Certificate(name)), bytes);
            }
        }

        additions.retain(|(is_large, ..), bytes| !budget.take(*bytes, !is_large));
        let mut has_progress = false;
        for (_, owner, addition) in additions.into_keys() {
            has_progress |= match addition {
                Addition::Object => self.record_oversized(owner),
                Addition::Certificate(name) => self.postpone_secret(name),
            };
        }
        has_progress.then_some(budget)
    }

    /// Rejects the certificates that the active part lacks, so that they hold up no other change. Their hosts keep the previous
    /// certificate. Returns whether there were any.
    pub(super) fn postpone_certificates(&mut self, part: &Part) -> bool {
        let new: Vec<_> =
            part.key_pairs.iter().filter(|name| !self.active.key_pairs.contains(*name)).collect();
        new.into_iter().fold(false, |has_progress, name| self.postpone_secret(name) | has_progress)
    }

    /// Returns `false` if the secret was already rejected.
    fn postpone_secret(&mut self, name: &str) -> bool {
        let is_new = self.check_entry(name).is_ok();
        let reason = "the Secret cannot be used, because the gateway's memory is full; remove unused hosts and paths, or ask the \
                      gateway's operator to raise its memory limit";
        self.record_entry(name, reason.into());
        is_new
    }

    /// Returns the secrets of which the active part uses no version, each with its owner.
    fn new_secrets<'a>(&self, part: &'a Part) -> impl Iterator<Item = (&'a str, &'a Owner)> {
        let active = &self.active;
        let new = part.secret_owners.iter().filter(move |(name, _)| {
            // `other_secrets` also has the deferred secrets, which the gateway does not use yet.
            let is_used = active.has_key_pair_version_of(name)
                || !self.is_deferred(name) && active.uses_version_of(name);
            !is_used
        });
        new.filter_map(|(name, owner)| Some((name.as_str(), owner.as_deref()?)))
    }
}

/// Returns the size of each object, its growth, and the bytes that it has added to the active part.
fn sizes_with_new_gateways<'a>(
    part: &'a Part,
    document: &Value,
    served: &ServedEntries,
) -> BTreeMap<&'a Owner, (Size, Growth, usize)> {
    let growth = served.growth_by_owner(part, document);
    let objects = sizes_by_owner(part, document).into_iter().map(|(owner, size)| {
        let (growth, added_bytes) = growth.get(owner).copied().unwrap_or((Growth::New, size.bytes));
        (owner, (size, growth, added_bytes))
    });
    let gateways = served.new_gateways(part, document).into_iter();
    objects
        .chain(
            gateways.map(|(owner, bytes)| (owner, (Size { bytes, ..Size::default() }, Growth::New, bytes))),
        )
        .collect()
}
