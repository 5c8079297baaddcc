//! Decides when a session needs a refresh, so that no service receives a token that has expired.

use std::time::Duration;

use super::token_response::TokenResponse;
use crate::auth::jwt::token::unverified_expiry;

/// A forwarded token is replaced this long before it expires, because a request takes time to reach its service.
const MARGIN_MAX_MS: u64 = 10_000;
/// The margin takes at most this fraction of a short lifetime.
const MARGIN_DIVISOR: u64 = 4;

/// The Unix times at which the tokens of one response cease to be useful.
pub(super) struct TokenExpiry {
    pub(super) refresh_ms: u64,
    pub(super) expires_ms: u64,
}

impl TokenExpiry {
    /// `claims_lifetime` is the lifetime of the ID token, and `forwarded` yields the tokens that services receive.
    pub(super) fn new<'a>(
        tokens: &TokenResponse,
        claims_lifetime: Duration,
        forwarded: impl Iterator<Item = &'a String>,
    ) -> Self {
        let lifetime = tokens.lifetime().unwrap_or(Duration::MAX).min(claims_lifetime);
        let (mut expires_ms, mut margin_ms) = (add_duration(tokens.requested_ms, lifetime), 0);
        for token in forwarded {
            // A service reads the token's own `exp`, which is earlier if the provider has returned a token that it issued before.
            expires_ms = unverified_expiry(token)
                .map_or(expires_ms, |seconds| expires_ms.min((seconds * 1000.0) as u64));
            margin_ms = (expires_ms.saturating_sub(tokens.requested_ms) / MARGIN_DIVISOR).min(MARGIN_MAX_MS);
        }
        Self { refresh_ms: expires_ms - margin_ms, expires_ms }
    }
}

pub(super) fn add_duration(time_ms: u64, duration: Duration) -> u64 {
    time_ms.saturating_add(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}
