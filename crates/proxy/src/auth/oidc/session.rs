//! The contents of a session. Browsers retain sessions across upgrades, so a new field needs a default.

use std::{fmt, time::Duration};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::claims::ClaimMap;
use crate::auth::unverified_claims::{VERIFIABLE_CLAIMS, remove_unverified};

/// Identifies a session across its refreshes. Ids are ordered by the time of the login.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SessionId {
    #[serde(rename = "l")]
    pub(crate) login_ms: u64,
    /// The Unix time at which the session ends, even if it could be refreshed.
    #[serde(rename = "e")]
    pub ends_ms: u64,
    #[serde(rename = "r")]
    pub(crate) random: u64,
}

/// A user's login. The serialized names are short, because the browser sends them with every request.
#[derive(Clone, Serialize, Deserialize)]
pub struct Session {
    /// The id, which stays the same across refreshes.
    #[serde(rename = "i")]
    pub id: SessionId,
    /// The number of refreshes since the login.
    #[serde(rename = "g")]
    pub generation: u64,
    /// The Unix time at which the provider's tokens expire, or a little earlier if services receive them.
    #[serde(rename = "e")]
    pub(super) tokens_expire_ms: u64,
    #[serde(rename = "r")]
    pub(super) refresh_token: Option<String>,
    /// The scopes that the provider has granted, if they differ from the requested ones.
    #[serde(rename = "o", default, skip_serializing_if = "Option::is_none")]
    pub(super) granted_scope: Option<String>,
    /// The user's claims. They include unverified ones, because policies with different settings share a session.
    #[serde(rename = "c")]
    pub(super) claims: ClaimMap,
    /// If the session has only some of the user's claims, the fingerprint of the claims that were needed.
    #[serde(rename = "s", default, skip_serializing_if = "Option::is_none")]
    pub(super) selected_by: Option<String>,
    /// Whether a selection of claims includes flags such as `email_verified`. Release 0.4.0 omits them.
    #[serde(rename = "f", default)]
    pub(super) retains_flags: bool,
    /// The hash of the login's nonce, which the ID tokens of refreshes may repeat.
    #[serde(rename = "n", default, skip_serializing_if = "Option::is_none")]
    pub(super) nonce_hash: Option<String>,
    /// The hash of the login's parameters. Release 0.5.0 omits it.
    #[serde(rename = "p", default, skip_serializing_if = "Option::is_none")]
    pub(super) parameters_hash: Option<String>,
    /// The access token, if services receive it.
    #[serde(rename = "a", default, skip_serializing_if = "Option::is_none")]
    pub(super) access_token: Option<String>,
    /// The ID token, if services receive it.
    #[serde(rename = "d", default, skip_serializing_if = "Option::is_none")]
    pub(super) id_token: Option<String>,
}

impl SessionId {
    /// Returns the time until the session reaches its maximum lifetime.
    pub fn time_left(&self, now_ms: u64) -> Duration {
        Duration::from_millis(self.ends_ms.saturating_sub(now_ms))
    }
}

impl fmt::Display for SessionId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:x}-{:x}", self.login_ms, self.random)
    }
}

impl Session {
    /// Returns the `sub` claim, or an empty string if there is none.
    pub fn subject(&self) -> &str {
        self.claims.get("sub").and_then(Value::as_str).unwrap_or_default()
    }

    /// Returns the Unix time from which the session needs a refresh.
    pub fn expires_ms(&self) -> u64 {
        if self.may_have_lost_flags() { 0 } else { self.tokens_expire_ms }
    }

    /// Returns the claims that may identify the user or grant access.
    pub fn trusted_claims(&self, trusts_unverified: bool) -> ClaimMap {
        let mut claims = self.claims.clone();
        if !trusts_unverified {
            remove_unverified(&mut claims);
        }
        claims
    }

    /// Returns the next generation of a session whose claims a refresh could not confirm. It admits no request until it is refreshed.
    pub(super) fn expired_successor(&self, refresh_token: Option<String>) -> Self {
        let refresh_token = refresh_token.or_else(|| self.refresh_token.clone());
        Self { generation: self.generation + 1, tokens_expire_ms: 0, refresh_token, ..self.clone() }
    }

    /// Returns whether the session may hold an unverified address without the flag that marks it.
    pub(super) fn may_have_lost_flags(&self) -> bool {
        !self.retains_flags
            && self.selected_by.is_some()
            && VERIFIABLE_CLAIMS.iter().any(|claim| claim.lacks_flag(&self.claims))
    }
}

impl fmt::Debug for Session {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Session").field("id", &self.id).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn session_of_v0_4(claims: &Value, selected_by: Option<&str>) -> Session {
        let id = json!({ "l": 1, "e": 9, "r": 2 });
        let session =
            json!({ "i": id, "g": 0, "e": 5, "r": null, "c": claims, "t": ["team"], "s": selected_by });
        serde_json::from_value(session).unwrap()
    }

    #[test]
    fn a_session_of_v0_4_loses_its_unverified_address_without_a_refresh() {
        let session = session_of_v0_4(&json!({ "email": "ada@example.com", "email_verified": false }), None);
        assert_eq!(session.expires_ms(), 5);
        assert!(!session.trusted_claims(false).contains_key("email"));
    }

    #[test]
    fn a_session_of_v0_4_needs_a_refresh_only_if_its_selection_may_have_dropped_a_flag() {
        let address = json!({ "email": "ada@example.com" });
        assert_eq!(session_of_v0_4(&address, Some("rules")).expires_ms(), 0);
        assert_eq!(session_of_v0_4(&address, None).expires_ms(), 5);
        assert_eq!(session_of_v0_4(&json!({ "sub": "ada" }), Some("rules")).expires_ms(), 5);
    }
}
