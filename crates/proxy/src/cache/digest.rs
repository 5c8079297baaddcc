//! Hashes the parts of a request that select a stored response, so that the cache need not retain credentials.

use std::sync::LazyLock;

use aws_lc_rs::digest::{Context, SHA256};

/// The salt prevents precomputed guesses of a password, and guesses against a digest that leaves the process.
static SALT: LazyLock<[u8; 16]> = LazyLock::new(rand::random);

/// A hash of a sequence of optional values. It is cryptographic, because a client that could construct a
/// collision would receive another user's response.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct Digest([u8; 32]);

impl Digest {
    pub(crate) fn of(values: impl IntoIterator<Item = Option<impl AsRef<[u8]>>>) -> Self {
        let mut context = Context::new(&SHA256);
        context.update(&*SALT);
        for value in values {
            let value = value.as_ref().map(AsRef::as_ref);
            // The length separates adjacent values, and distinguishes a missing value from an empty value.
            context.update(&value.map_or(usize::MAX, <[u8]>::len).to_le_bytes());
            context.update(value.unwrap_or_default());
        }
        let mut digest = Self::default();
        digest.0.copy_from_slice(context.finish().as_ref());
        digest
    }
}
