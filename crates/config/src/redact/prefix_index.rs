//! Searches comments for many secrets at once, by hashes of the secrets' prefixes.
//!
//! The search time does not depend on the number of secrets. No secret of six or more bytes is missed, but
//! text that only shares a prefix with a secret also matches. A shorter secret matches only as a whole word.

use std::collections::HashSet;

/// The indexed prefix lengths. Each secret uses the longest that fits. Shorter prefixes would match
/// inside ordinary words.
const PREFIX_LENGTHS: [usize; 6] = [6, 8, 12, 20, 32, 64];

/// The multiplier of the rolling hash, which must be odd.
const ROLLING_HASH_BASE: u64 = 0x9e37_79b9_7f4a_7c15;

/// Hashes of the secrets' prefixes, grouped by prefix length.
#[derive(Default)]
pub(super) struct PrefixIndex {
    hashes: [HashSet<u64>; PREFIX_LENGTHS.len()],
    /// The secrets that are shorter than every prefix length.
    short: HashSet<String>,
}

impl PrefixIndex {
    pub(super) fn add(&mut self, text: &str) {
        if let Some(index) = PREFIX_LENGTHS.iter().rposition(|length| *length <= text.len()) {
            self.hashes[index].insert(text.bytes().take(PREFIX_LENGTHS[index]).fold(0, extend_hash));
        }
    }

    /// Indexes `secret` if it is too short for [`Self::add`].
    pub(super) fn add_short(&mut self, secret: &str) {
        if (1..PREFIX_LENGTHS[0]).contains(&secret.len()) {
            self.short.insert(secret.to_owned());
        }
    }

    /// Returns whether `text` contains a short secret with no letter or digit directly before or after it.
    pub(super) fn matches_short_secret(&self, text: &str) -> bool {
        let is_secret = |start: usize, end: usize| {
            text.get(start..end).is_some_and(|word| self.short.contains(word))
                && !text[end..].starts_with(char::is_alphanumeric)
        };
        let offsets = text.char_indices().map(|(start, _)| start);
        let mut starts = offsets.filter(|start| !text[..*start].ends_with(char::is_alphanumeric));
        !self.short.is_empty()
            && starts.any(|start| (1..PREFIX_LENGTHS[0]).any(|length| is_secret(start, start + length)))
    }

    /// Returns whether `text` contains any indexed prefix.
    pub(super) fn matches_any_prefix(&self, text: &str) -> bool {
        let mut all = PREFIX_LENGTHS.into_iter().zip(&self.hashes);
        all.any(|(length, hashes)| !hashes.is_empty() && contains_hash(text.as_bytes(), length, hashes))
    }
}

/// Checks each window of `length` bytes against `hashes`, with a Rabin-Karp rolling hash.
fn contains_hash(text: &[u8], length: usize, hashes: &HashSet<u64>) -> bool {
    let weight = (0..length).fold(1, |weight: u64, _| weight.wrapping_mul(ROLLING_HASH_BASE));
    let mut hash = 0;
    for (place, byte) in text.iter().enumerate() {
        hash = extend_hash(hash, *byte);
        if let Some(gone) = place.checked_sub(length) {
            hash = hash.wrapping_sub(extend_hash(0, text[gone]).wrapping_mul(weight));
        }
        if place + 1 >= length && hashes.contains(&hash) {
            return true;
        }
    }
    false
}

fn extend_hash(hash: u64, byte: u8) -> u64 {
    hash.wrapping_mul(ROLLING_HASH_BASE).wrapping_add(u64::from(byte) + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn a_secret_is_found_at_any_offset(before in "[a-c]{0,80}", text in "[a-c]{6,80}", after in "[a-c]{0,80}") {
            let mut prefix_index = PrefixIndex::default();
            prefix_index.add(&text);
            let whole = format!("{before}{text}{after}");
            proptest::prop_assert!(prefix_index.matches_any_prefix(&whole));
            proptest::prop_assert!(!prefix_index.matches_any_prefix(&whole.to_uppercase()));
        }
    }
}
