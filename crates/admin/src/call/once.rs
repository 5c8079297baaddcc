//! `Idempotency-Key`: a write can be retried on any node, even across leader changes, and is applied only
//! once.
//!
//! As in draft-ietf-httpapi-idempotency-key-header, reusing a key for a different request returns 422. A
//! request is identified by its method, path, precondition and body, and by nothing specific to the receiving
//! node. The cluster stores a bounded number of keys.

use std::sync::Arc;

use aws_lc_rs::digest::{Context, SHA256};
use gogate_cluster::state::Command;
use http::{header, request::Parts};

use crate::error::ApiError;

/// Maximum length of an idempotency key in bytes.
const KEY_BYTES_MAX: usize = 255;

/// An idempotency key, and the fingerprint of its request.
#[derive(Clone)]
pub(crate) struct IdempotencyKey {
    key: Arc<str>,
    fingerprint: [u8; 16],
}

impl IdempotencyKey {
    /// Returns the key of a request with this head and body, or `None` if the request has no key.
    pub(crate) fn from_request(head: &Parts, body: &[u8]) -> Result<Option<Self>, ApiError> {
        let precondition = head.headers.get(header::IF_MATCH).map_or(&b""[..], |value| value.as_bytes());
        Self::with_precondition(head, precondition, body)
    }

    /// Like [`IdempotencyKey::from_request`], but the request's fingerprint includes the given version
    /// precondition instead of the `If-Match` header.
    pub(crate) fn with_precondition(
        head: &Parts,
        precondition: &[u8],
        body: &[u8],
    ) -> Result<Option<Self>, ApiError> {
        let mut values = head.headers.get_all("idempotency-key").iter();
        let Some(value) = values.next() else { return Ok(None) };
        let key = value.to_str().unwrap_or_default().trim();
        if key.is_empty() || key.len() > KEY_BYTES_MAX || values.next().is_some() {
            return Err(ApiError::Malformed(format!(
                "`Idempotency-Key` must be 1 to {KEY_BYTES_MAX} printable characters, such as a UUID"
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

    /// Wraps `command` so that it is applied only once, if the request has an idempotency key.
    pub(crate) fn wrap_command(once: Option<Self>, command: Command) -> Command {
        match once {
            None => command,
            Some(Self { key, fingerprint }) => Command::Once { key, fingerprint, command: Box::new(command) },
        }
    }

    /// Derives a separate key for one attempt of a call. A derived key cannot collide with a caller's key,
    /// which never contains a line break.
    pub(crate) fn for_attempt(&self, attempt: u32) -> Self {
        let key = if attempt == 0 { self.key.clone() } else { format!("{}\n{attempt}", self.key).into() };
        Self { key, fingerprint: self.fingerprint }
    }

    /// Hashes the idempotency key and the request into a number. Generated ids use it instead of a random
    /// number, so that a retry gets the same id.
    pub(crate) fn number(&self) -> u64 {
        let mut digest = Context::new(&SHA256);
        digest.update(&self.fingerprint);
        digest.update(self.key.as_bytes());
        u64::from_le_bytes(digest.finish().as_ref()[..8].try_into().expect("8 of 32 bytes"))
    }
}
