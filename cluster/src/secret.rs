//! What peers prove to each other by a word that all of them know.
//!
//! Job: holds this node's secrets, which may be replaced while it runs. Invariant: a node shows the first and accepts
//! whoever shows any of them, so that nodes which hear of a new one at different times go on speaking. Neighbours:
//! `raft::proof` proves it before it is shown, `raft::network` shows, `peers` compares; who reads the file is
//! not this crate's business.

use std::fmt;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use parking_lot::RwLock;
use tonic::metadata::AsciiMetadataValue;

/// More than these are no secrets of a cluster.
const BYTES_MAX: usize = 4096;

/// The secrets that this node knows.
pub struct PeerSecret {
    /// At least one.
    known: RwLock<Vec<AsciiMetadataValue>>,
}

// === impl PeerSecret ===

impl PeerSecret {
    /// One secret a line.
    ///
    /// # Errors
    /// What is wrong with them, and what to do.
    pub fn new(lines: &str) -> Result<Self, String> {
        parse(lines).map(|known| Self { known: RwLock::new(known) })
    }

    /// From now on these are known, and no others.
    ///
    /// # Errors
    /// As of [`PeerSecret::new`]; nothing has changed then.
    pub fn replace(&self, lines: &str) -> Result<(), String> {
        *self.known.write() = parse(lines)?;
        Ok(())
    }

    /// What is shown to others.
    pub(crate) fn shown(&self) -> AsciiMetadataValue {
        self.known.read()[0].clone()
    }

    /// The first of which `is_it` says yes.
    pub(crate) fn find(&self, is_it: impl Fn(&[u8]) -> bool) -> Option<AsciiMetadataValue> {
        let known = self.known.read();
        known.iter().find(|known| is_it(known.as_encoded_bytes())).cloned()
    }

    /// Whether `given` is one of them.
    pub(crate) fn knows(&self, given: &[u8]) -> bool {
        let known = self.known.read();
        // All are compared, whichever it is.
        let is_it =
            |known: &AsciiMetadataValue| verify_slices_are_equal(given, known.as_encoded_bytes()).is_ok();
        known.iter().fold(false, |found, known| found | is_it(known))
    }
}

impl fmt::Debug for PeerSecret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("PeerSecret(…)")
    }
}

fn parse(lines: &str) -> Result<Vec<AsciiMetadataValue>, String> {
    if lines.len() > BYTES_MAX {
        return Err(format!("has more than {BYTES_MAX} bytes: name the right file"));
    }
    let words = lines.lines().map(str::trim).filter(|word| !word.is_empty());
    let known = words.map(|word| {
        let value = AsciiMetadataValue::try_from(word).ok();
        value.filter(|_| word.bytes().all(|byte| byte.is_ascii_graphic()))
    });
    match known.collect::<Option<Vec<_>>>() {
        Some(known) if known.is_empty() => Err("is empty: write the shared secret into it".to_owned()),
        Some(known) => Ok(known),
        None => Err(
            "has a line that is not one word of printable ASCII: make a secret with `openssl rand -hex 32`"
                .to_owned(),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_is_shown_and_any_is_known() {
        let secret = PeerSecret::new("  old\r\n\nnew\n").unwrap();
        assert_eq!(secret.shown(), "old");
        assert!(secret.knows(b"old") && secret.knows(b"new"));
        assert!(!secret.knows(b"") && !secret.knows(b"ol") && !secret.knows(b"old\nnew"));
        secret.replace("new").unwrap();
        assert!(secret.shown() == "new" && !secret.knows(b"old"));
    }

    #[test]
    fn what_is_no_secret_changes_nothing() {
        let secret = PeerSecret::new("old").unwrap();
        for (lines, says) in [
            ("\n \n", "empty"),
            ("two words", "not one word"),
            ("é", "not one word"),
            (&"x".repeat(4097), "4096"),
        ] {
            let problem = secret.replace(lines).unwrap_err();
            assert!(problem.contains(says), "{problem}");
        }
        assert!(secret.knows(b"old"));
    }
}
