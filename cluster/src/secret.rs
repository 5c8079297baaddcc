//! The shared secrets with which peers authenticate each other.
//!
//! The secrets can be replaced at runtime. A node sends its first secret and accepts any of them, so that
//! nodes stay connected while a new secret is rolled out.

use std::fmt;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use parking_lot::RwLock;
use tonic::metadata::AsciiMetadataValue;

/// Maximum size of a secret file. A larger file is probably the wrong file.
const SECRET_FILE_BYTES_MAX: usize = 4096;

/// The shared secrets that this node accepts from peers.
pub struct PeerSecret {
    /// The accepted secrets. The list is never empty.
    accepted: RwLock<Vec<AsciiMetadataValue>>,
}

impl PeerSecret {
    /// Parses one secret per line.
    ///
    /// # Errors
    /// Returns an error if the text is empty or too long, or if a line is not one word of printable ASCII.
    pub fn new(lines: &str) -> Result<Self, String> {
        parse_secrets(lines).map(|accepted| Self { accepted: RwLock::new(accepted) })
    }

    /// Replaces all secrets.
    ///
    /// # Errors
    /// Fails like [`PeerSecret::new`], and then keeps the current secrets.
    pub fn replace(&self, lines: &str) -> Result<(), String> {
        *self.accepted.write() = parse_secrets(lines)?;
        Ok(())
    }

    /// Returns the secret that this node sends to peers.
    pub(crate) fn primary(&self) -> AsciiMetadataValue {
        self.accepted.read()[0].clone()
    }

    /// Returns the first secret for which `matches` returns true.
    pub(crate) fn find(&self, matches: impl Fn(&[u8]) -> bool) -> Option<AsciiMetadataValue> {
        let accepted = self.accepted.read();
        accepted.iter().find(|accepted| matches(accepted.as_encoded_bytes())).cloned()
    }

    /// Returns whether `given` is one of the accepted secrets.
    pub(crate) fn accepts(&self, given: &[u8]) -> bool {
        let accepted = self.accepted.read();
        // Compare with every secret, so that the timing does not reveal which one matched.
        let matches = |accepted: &AsciiMetadataValue| {
            verify_slices_are_equal(given, accepted.as_encoded_bytes()).is_ok()
        };
        accepted.iter().fold(false, |found, accepted| found | matches(accepted))
    }
}

impl fmt::Debug for PeerSecret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("PeerSecret(…)")
    }
}

fn parse_secrets(lines: &str) -> Result<Vec<AsciiMetadataValue>, String> {
    if lines.len() > SECRET_FILE_BYTES_MAX {
        return Err(format!("has more than {SECRET_FILE_BYTES_MAX} bytes: name the right file"));
    }
    let words = lines.lines().map(str::trim).filter(|word| !word.is_empty());
    if words.clone().count() > 1 && words.clone().any(|word| word.starts_with('#')) {
        tracing::warn!(
            "a line of the peer secret begins with `#`; the file has no comments, so that line is accepted as a secret: remove it"
        );
    }
    let accepted = words.map(|word| {
        let value = AsciiMetadataValue::try_from(word).ok();
        value.filter(|_| word.bytes().all(|byte| byte.is_ascii_graphic()))
    });
    match accepted.collect::<Option<Vec<_>>>() {
        Some(accepted) if accepted.is_empty() => Err("is empty: write the shared secret into it".to_owned()),
        Some(accepted) => Ok(accepted),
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
    fn the_first_secret_is_sent_and_all_are_accepted() {
        let secret = PeerSecret::new("  old\r\n\nnew\n").unwrap();
        assert_eq!(secret.primary(), "old");
        assert!(secret.accepts(b"old") && secret.accepts(b"new"));
        assert!(!secret.accepts(b"") && !secret.accepts(b"ol") && !secret.accepts(b"old\nnew"));
        secret.replace("new").unwrap();
        assert!(secret.primary() == "new" && !secret.accepts(b"old"));
    }

    #[test]
    fn an_invalid_replacement_keeps_the_current_secrets() {
        let secret = PeerSecret::new("old").unwrap();
        for (lines, expected) in [
            ("\n \n", "empty"),
            ("two words", "not one word"),
            ("é", "not one word"),
            (&"x".repeat(4097), "4096"),
        ] {
            let problem = secret.replace(lines).unwrap_err();
            assert!(problem.contains(expected), "{problem}");
        }
        assert!(secret.accepts(b"old"));
    }
}
