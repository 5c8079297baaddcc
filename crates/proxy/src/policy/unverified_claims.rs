//! Recognizes email addresses and phone numbers that their issuer marks as unverified.
//!
//! Many providers let users enter any address, so an unverified one may belong to another person (OpenID
//! Connect Core, section 5.1). The `jwt` and `oidc` policies and the admin API ignore such a claim.

use serde_json::{Map, Value};

/// A claim whose verification the issuer reports in a second claim.
#[derive(Clone, Copy)]
pub(super) struct VerifiableClaim {
    pub(super) name: &'static str,
    /// The name of the claim that states whether the value is verified.
    pub(super) flag: &'static str,
}

pub(super) const VERIFIABLE_CLAIMS: [VerifiableClaim; 2] = [
    VerifiableClaim { name: "email", flag: "email_verified" },
    VerifiableClaim { name: "phone_number", flag: "phone_number_verified" },
];

impl VerifiableClaim {
    /// Returns `None` if the flag is missing. A flag with an unknown value means that the claim is unverified.
    pub(super) fn is_verified(self, claims: &Map<String, Value>) -> Option<bool> {
        match claims.get(self.flag)? {
            Value::Null => None,
            Value::Bool(is_verified) => Some(*is_verified),
            // Some providers, such as Amazon Cognito, send the flag as a string.
            Value::String(text) => Some(text.eq_ignore_ascii_case("true") || text == "1"),
            other => Some(other.as_u64() == Some(1)),
        }
    }

    /// Returns whether `claims` has this claim, but does not state whether it is verified.
    pub(super) fn lacks_flag(self, claims: &Map<String, Value>) -> bool {
        claims.contains_key(self.name) && self.is_verified(claims).is_none()
    }

    pub(super) fn mark_unverified(self, claims: &mut Map<String, Value>) {
        claims.insert(self.flag.to_owned(), Value::Bool(false));
    }
}

/// Removes the claims that are marked as unverified. A claim without a flag stays, because some providers,
/// such as Entra ID, never send one.
pub(super) fn remove_unverified(claims: &mut Map<String, Value>) {
    for claim in VERIFIABLE_CLAIMS {
        if claim.is_verified(claims) == Some(false) {
            claims.remove(claim.name);
        }
    }
}
