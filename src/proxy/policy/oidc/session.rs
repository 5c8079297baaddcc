//! The contents of a session. Browsers retain sessions across upgrades, so a new field needs a default.

use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::claims::ClaimMap;

/// Identifies a session across its refreshes. Ids are ordered by the time of the login.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct SessionId {
    #[serde(rename = "l")]
    pub(crate) login_ms: u64,
    /// The Unix time at which the session ends, even if it could be refreshed.
    #[serde(rename = "e")]
    pub(crate) ends_ms: u64,
    #[serde(rename = "r")]
    pub(crate) random: u64,
}

/// A user's login. The serialized names are short, because the browser sends them with every request.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Session {
    #[serde(rename = "i")]
    pub(crate) id: SessionId,
    /// The number of refreshes since the login.
    #[serde(rename = "g")]
    pub(crate) generation: u64,
    /// The Unix time at which the provider's tokens expire.
    #[serde(rename = "e")]
    pub(crate) expires_ms: u64,
    #[serde(rename = "r")]
    pub(super) refresh_token: Option<String>,
    #[serde(rename = "c")]
    pub(crate) claims: ClaimMap,
    /// The names of the claims that were in the ID token but not in the userinfo response.
    #[serde(rename = "t", default, skip_serializing_if = "Vec::is_empty")]
    pub(super) token_claims: Vec<String>,
    /// If the user has too many claims to store, the fingerprint of the rules that selected among them.
    #[serde(rename = "s", default, skip_serializing_if = "Option::is_none")]
    pub(super) selected_by: Option<String>,
}

impl SessionId {
    pub(crate) fn time_left(&self, now_ms: u64) -> Duration {
        Duration::from_millis(self.ends_ms.saturating_sub(now_ms))
    }
}

impl fmt::Display for SessionId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:x}-{:x}", self.login_ms, self.random)
    }
}

impl Session {
    pub(crate) fn subject(&self) -> &str {
        self.claims.get("sub").and_then(Value::as_str).unwrap_or_default()
    }
}

impl fmt::Debug for Session {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Session").field("id", &self.id).finish_non_exhaustive()
    }
}
