//! The memory by which the part may grow, so that the nodes can still compile the whole document beside the one that they run.
//!
//! New routes need little memory, because a node compiles only the change. A renewed certificate or a new server name needs the whole
//! document. A node that has accepted routes until it was full could therefore apply no renewal, nor any change that follows it.

use serde::Deserialize;

use super::{output::Part, size::Size};

// These estimates include both running an entry and compiling it again. They decide only about one change, because the memory is
// measured again afterwards.
const MEMORY_PER_BYTE: usize = 110;
const MEMORY_PER_EXPRESSION: usize = 32 << 10;
const MEMORY_PER_SECRET: usize = 24 << 10;
const MEMORY_PER_SECRET_BYTE: usize = 12;

/// The assumed size of a deferred secret. An RSA key with a chain of three certificates has this size.
const DEFERRED_SECRET_BYTES: usize = 5 << 10;

/// The assumed size of a replaced key pair that the controller has never read. An ECDSA key with one certificate has this size.
const UNKNOWN_KEY_PAIR_BYTES: usize = 1 << 10;

/// A key pair may exceed its predecessor by the predecessor's size divided by this number, because the sizes of signatures and of
/// intermediate certificates vary between ordinary renewals.
const RENEWAL_TOLERANCE_DIVISOR: usize = 8;

/// Large namespaces leave the memory limit divided by this number to the small ones. It exceeds the amount by which a node's memory varies
/// between measurements.
const RESERVE_DIVISOR: i64 = 8;

/// The objects that were left out are tried again when the memory limit divided by this number has become free.
const RETRY_DIVISOR: i64 = 32;

/// The memory of the fullest node, as the gateway reports it.
#[derive(Clone, Copy, Deserialize)]
pub(crate) struct MemoryBudget {
    limit_bytes: i64,
    free_bytes: i64,
    compile_bytes: i64,
    /// The free memory that is held for routes which may return.
    #[serde(skip)]
    held_bytes: i64,
}

impl MemoryBudget {
    /// Returns the memory that is free while the whole document is compiled. It is negative if the document is already too large.
    fn spare_bytes(self) -> i64 {
        self.free_bytes - self.compile_bytes
    }

    /// Returns the spare memory that large namespaces must leave.
    fn reserve_bytes(self) -> i64 {
        self.limit_bytes / RESERVE_DIVISOR
    }

    /// Returns whether any namespace may add entries that need `bytes`, with a margin for what else has grown since the measurement.
    pub fn easily_covers(self, bytes: usize) -> bool {
        2 * bytes as i64 <= self.spare_bytes() - self.reserve_bytes()
    }

    /// Returns whether much more memory is available than in an `earlier` budget.
    pub fn has_grown_since(self, earlier: Self) -> bool {
        self.spare_bytes() > earlier.spare_bytes().max(0) + self.limit_bytes / RETRY_DIVISOR
    }

    /// Returns by how many bytes the part must shrink to be within the budget.
    pub fn excess_part_bytes(self) -> usize {
        usize::try_from(-self.spare_bytes()).unwrap_or_default() / MEMORY_PER_BYTE
    }

    /// Takes `bytes` from the budget, even if they do not fit.
    pub(super) fn charge(&mut self, bytes: usize) {
        self.free_bytes -= bytes as i64;
    }

    /// Makes the large namespaces leave `bytes` in addition to the reserve.
    pub(super) fn hold(&mut self, bytes: usize) {
        self.held_bytes = bytes as i64;
    }

    /// Takes `bytes` from the budget if they fit. Small namespaces leave a quarter of the reserve to the growth that cannot wait.
    pub(super) fn take(&mut self, bytes: usize, is_small_namespace: bool) -> bool {
        self.take_leaving(
            bytes,
            if is_small_namespace {
                self.reserve_bytes() / 4
            } else {
                self.reserve_bytes() + self.held_bytes
            },
        )
    }

    /// Takes `bytes` for a larger secret of a served object if they fit. The object will stop working without that secret, so the
    /// secret may use half of the reserve.
    pub(super) fn take_for_renewal(&mut self, bytes: usize) -> bool {
        self.take_leaving(bytes, self.reserve_bytes() / 2)
    }

    fn take_leaving(&mut self, bytes: usize, left_bytes: i64) -> bool {
        let fits = bytes as i64 <= self.spare_bytes() - left_bytes;
        self.charge(if fits { bytes } else { 0 });
        fits
    }
}

pub(super) fn memory_of_entries(size: Size) -> usize {
    size.bytes * MEMORY_PER_BYTE + size.expressions * MEMORY_PER_EXPRESSION
}

pub(super) fn memory_of_secret(part: &Part, name: &str) -> usize {
    MEMORY_PER_SECRET
        + part.secrets.get(name).map_or(DEFERRED_SECRET_BYTES, String::len) * MEMORY_PER_SECRET_BYTE
}

/// Returns the memory that the secret `name` needs beyond the one that it replaces. A deferred secret is judged once it is stored.
pub(super) fn memory_of_larger_secret(part: &Part, name: &str, previous_bytes: Option<usize>) -> usize {
    let previous_bytes = previous_bytes.unwrap_or(UNKNOWN_KEY_PAIR_BYTES);
    let added_bytes = part.secrets.get(name).map_or(0, String::len).saturating_sub(previous_bytes);
    if added_bytes > previous_bytes / RENEWAL_TOLERANCE_DIVISOR {
        added_bytes * MEMORY_PER_SECRET_BYTE
    } else {
        0
    }
}
