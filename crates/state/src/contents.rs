//! The hashes of past gateway documents, retained much longer than their text.
//!
//! A node uses them to detect that its local gateway file is stale, because that file was applied once and
//! has been replaced since. Beyond [`DOCUMENT_HASHES_MAX`] hashes, the least recently active ones are evicted.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Maximum number of document hashes, which take about 20 bytes each.
const DOCUMENT_HASHES_MAX: usize = 10_000;

/// Maps the first half of a document's SHA-256 to the last version with that content.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DocumentHashes(BTreeMap<u128, u64>);

/// Parses the first half of a hexadecimal SHA-256. Returns `None` if the text is malformed.
fn parse_hash_prefix(sha256: &str) -> Option<u128> {
    u128::from_str_radix(sha256.get(..32)?, 16).ok()
}

impl DocumentHashes {
    /// Records that the content of `version` has the hexadecimal hash `sha256`.
    pub(super) fn record(&mut self, sha256: &str, version: u64) {
        let Some(key) = parse_hash_prefix(sha256) else { return };
        self.0.insert(key, version);
        if self.0.len() > DOCUMENT_HASHES_MAX {
            let oldest = self.0.iter().min_by_key(|(_, version)| **version).map(|(key, _)| *key);
            if let Some(oldest) = oldest {
                self.0.remove(&oldest);
            }
        }
    }

    pub(super) fn last_version_with_hash(&self, sha256: &str) -> Option<u64> {
        self.0.get(&parse_hash_prefix(sha256)?).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_active_hash_is_evicted() {
        let mut contents = DocumentHashes::default();
        let sha256 = |number: u64| format!("{number:064x}").chars().rev().collect::<String>();
        for version in 1..=DOCUMENT_HASHES_MAX as u64 {
            contents.record(&sha256(version), version);
        }
        contents.record(&sha256(1), 20_000);
        contents.record(&sha256(30_000), 30_000);
        assert_eq!(
            [1, 2, 3].map(|number| contents.last_version_with_hash(&sha256(number))),
            [Some(20_000), None, Some(3)]
        );
    }
}
