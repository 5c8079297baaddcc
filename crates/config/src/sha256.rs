//! SHA-256 helpers, used to identify keys, tokens and documents.

use aws_lc_rs::digest::{SHA256, digest};

/// The hash of `content`.
#[must_use]
pub fn sha256(content: impl AsRef<[u8]>) -> [u8; 32] {
    let hash = digest(&SHA256, content.as_ref());
    hash.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// Returns the SHA-256 hash of `content` in lower-case hexadecimal.
#[must_use]
pub fn sha256_hex(content: impl AsRef<[u8]>) -> String {
    sha256(content).iter().map(|byte| format!("{byte:02x}")).collect()
}
