//! A rolling hash of the applied log, used to detect diverged replicas.
//!
//! [`LogHash`] hashes each log entry together with the state's change index after that entry. Replicas with the
//! same hash at the same log index have applied the same entries with the same results. Once two hashes
//! differ, all later ones differ too.

use aws_lc_rs::digest::SHA256;
use serde::{Deserialize, Serialize};

/// The rolling hash of the log up to an entry, or 0 if no entry has been hashed yet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LogHash(pub(super) u64);

impl LogHash {
    pub(super) fn extend(&mut self, entry: &[u8; 32], changes: u64) {
        let link = [&self.0.to_le_bytes()[..], entry, &changes.to_le_bytes()].concat();
        self.0 = truncate_digest(&digest(&link));
    }
}

/// Returns the SHA-256 digest of `bytes`.
#[must_use]
pub fn digest(bytes: &[u8]) -> [u8; 32] {
    let digest = aws_lc_rs::digest::digest(&SHA256, bytes);
    digest.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// Truncates a digest to a nonzero 64-bit number.
#[must_use]
pub fn truncate_digest(digest: &[u8; 32]) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = *digest;
    u64::from_le_bytes([a, b, c, d, e, f, g, h]).max(1)
}
