//! Whether a text has one of many others in it.
//!
//! Job: comments may repeat secrets, and a document may have hundred thousands of both. Invariants: the time does
//! not grow with the number of texts that are looked for; none is missed. What merely begins like one is taken for
//! it. Neighbour: `redact` looks into comments.

use std::collections::HashSet;

/// Bytes of a beginning. Of each text the longest one counts that it has; a shorter text would be found in words.
const LENGTHS: [usize; 6] = [6, 8, 12, 20, 32, 64];

/// An odd number without a pattern.
const BASE: u64 = 0x9e37_79b9_7f4a_7c15;

/// The hashes of how texts begin, by their length.
#[derive(Default)]
pub(super) struct Beginnings([HashSet<u64>; LENGTHS.len()]);

// === impl Beginnings ===

impl Beginnings {
    pub(super) fn add(&mut self, text: &str) {
        if let Some(index) = LENGTHS.iter().rposition(|length| *length <= text.len()) {
            self.0[index].insert(text.bytes().take(LENGTHS[index]).fold(0, with));
        }
    }

    /// Whether one of the texts begins somewhere in `text`.
    pub(super) fn any_in(&self, text: &str) -> bool {
        let mut all = LENGTHS.into_iter().zip(&self.0);
        all.any(|(length, hashes)| !hashes.is_empty() && has_one(text.as_bytes(), length, hashes))
    }
}

/// One look for each byte: the hash of the last `length` bytes follows from the one before (Karp and Rabin, 1987).
fn has_one(text: &[u8], length: usize, hashes: &HashSet<u64>) -> bool {
    let weight = (0..length).fold(1, |weight: u64, _| weight.wrapping_mul(BASE));
    let mut hash = 0;
    for (place, byte) in text.iter().enumerate() {
        hash = with(hash, *byte);
        if let Some(gone) = place.checked_sub(length) {
            hash = hash.wrapping_sub(with(0, text[gone]).wrapping_mul(weight));
        }
        if place + 1 >= length && hashes.contains(&hash) {
            return true;
        }
    }
    false
}

fn with(hash: u64, byte: u8) -> u64 {
    hash.wrapping_mul(BASE).wrapping_add(u64::from(byte) + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn a_text_is_found_wherever_it_stands(before in "[a-c]{0,80}", text in "[a-c]{6,80}", after in "[a-c]{0,80}") {
            let mut beginnings = Beginnings::default();
            beginnings.add(&text);
            let whole = format!("{before}{text}{after}");
            proptest::prop_assert!(beginnings.any_in(&whole));
            proptest::prop_assert!(!beginnings.any_in(&whole.to_uppercase()));
        }
    }
}
