//! `Idempotency-Key`: a write that may be repeated, at any node and across fail-overs, and is done once.
//!
//! As the IETF's draft has it (draft-ietf-httpapi-idempotency-key-header): the same key for another request is 422.
//! Invariants: what identifies a request is its method, path, precondition and body, and nothing of the node that
//! takes it; what the cluster keeps of it is bounded (`gogate_cluster`'s `state::once`). Neighbours: the
//! handlers of writes.

use std::sync::Arc;

use aws_lc_rs::digest::{Context, SHA256};
use gogate_cluster::state::Command;
use http::{header, request::Parts};

use super::error::ApiError;

/// Bytes of a key.
const KEY_MAX: usize = 255;

/// A request that has a key.
pub(crate) struct Once {
    key: Arc<str>,
    fingerprint: [u8; 16],
}

// === impl Once ===

impl Once {
    /// Returns the key of a request with this head and body, or `None` if the request has no key.
    pub(crate) fn of(head: &Parts, body: &[u8]) -> Result<Option<Self>, ApiError> {
        let precondition = head.headers.get(header::IF_MATCH).map_or(&b""[..], |value| value.as_bytes());
        Self::with_precondition(head, precondition, body)
    }

    /// Like [`Once::of`], but with a precondition that replaces the `If-Match` header.
    pub(crate) fn with_precondition(
        head: &Parts,
        precondition: &[u8],
        body: &[u8],
    ) -> Result<Option<Self>, ApiError> {
        let mut values = head.headers.get_all("idempotency-key").iter();
        let Some(value) = values.next() else { return Ok(None) };
        let key = value.to_str().unwrap_or_default().trim();
        if key.is_empty() || key.len() > KEY_MAX || values.next().is_some() {
            return Err(ApiError::Malformed(format!(
                "`Idempotency-Key` must be 1 to {KEY_MAX} printable characters, such as a UUID"
            )));
        }

        let mut digest = Context::new(&SHA256);
        for part in [head.method.as_str().as_bytes(), head.uri.path().as_bytes(), precondition, body] {
            digest.update(&(part.len() as u64).to_le_bytes());
            digest.update(part);
        }
        let fingerprint = digest.finish().as_ref()[..16].try_into().expect("16 of 32 bytes");
        Ok(Some(Self { key: key.into(), fingerprint }))
    }

    /// `command`, done once if the request has a key.
    pub(crate) fn command(once: Option<Self>, command: Command) -> Command {
        match once {
            None => command,
            Some(Self { key, fingerprint }) => Command::Once { key, fingerprint, command: Box::new(command) },
        }
    }

    /// The same for one of several attempts, each of which has an outcome of its own. No caller's key has a line break.
    pub(crate) fn for_attempt(&self, attempt: u32) -> Self {
        let key = if attempt == 0 { self.key.clone() } else { format!("{}\n{attempt}", self.key).into() };
        Self { key, fingerprint: self.fingerprint }
    }

    /// A number that only this key and request have, for what is made by chance otherwise.
    pub(crate) fn number(&self) -> u64 {
        let mut digest = Context::new(&SHA256);
        digest.update(&self.fingerprint);
        digest.update(self.key.as_bytes());
        u64::from_le_bytes(digest.finish().as_ref()[..8].try_into().expect("8 of 32 bytes"))
    }
}
