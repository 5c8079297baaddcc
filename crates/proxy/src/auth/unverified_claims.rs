//! Recognizes email addresses and phone numbers that their issuer marks as unverified.
//!
//! Many providers let users enter any address, so an unverified one may belong to another person (OpenID
//! Connect Core, section 5.1). The `jwt` and `oidc` policies and the admin API ignore such a claim.

use std::sync::atomic::{AtomicU64, Ordering};

use gogate_telemetry::clock::wall_clock;
use serde_json::{Map, Value};

const LOG_INTERVAL_S: u64 = 60;

/// A claim whose verification the issuer reports in a second claim.
#[derive(Clone, Copy)]
pub(crate) struct VerifiableClaim {
    pub(crate) name: &'static str,
    /// The name of the claim that states whether the value is verified.
    pub(crate) flag: &'static str,
}

pub(crate) const VERIFIABLE_CLAIMS: [VerifiableClaim; 2] = [
    VerifiableClaim { name: "email", flag: "email_verified" },
    VerifiableClaim { name: "phone_number", flag: "phone_number_verified" },
];

impl VerifiableClaim {
    /// Returns `None` if the flag is missing. A flag with an unknown value means that the claim is unverified.
    pub(crate) fn is_verified(self, claims: &Map<String, Value>) -> Option<bool> {
        match claims.get(self.flag)? {
            Value::Null => None,
            Value::Bool(is_verified) => Some(*is_verified),
            // Some providers, such as Amazon Cognito, send the flag as a string.
            Value::String(text) => Some(text.eq_ignore_ascii_case("true") || text == "1"),
            other => Some(other.as_u64() == Some(1)),
        }
    }

    /// Returns whether `claims` has this claim, but does not state whether it is verified.
    pub(crate) fn lacks_flag(self, claims: &Map<String, Value>) -> bool {
        claims.contains_key(self.name) && self.is_verified(claims).is_none()
    }

    pub(crate) fn mark_unverified(self, claims: &mut Map<String, Value>) {
        claims.insert(self.flag.to_owned(), Value::Bool(false));
    }
}

/// Removes the claims that are marked as unverified. A claim without a flag stays, because some providers,
/// such as Entra ID, never send one.
pub(crate) fn remove_unverified(claims: &mut Map<String, Value>) {
    for claim in VERIFIABLE_CLAIMS {
        if claim.is_verified(claims) == Some(false) {
            claims.remove(claim.name);
        }
    }
}

/// Warns that a policy ignores an unverified claim. Some providers mark every address so, and services then never receive one.
#[derive(Debug)]
pub(crate) struct WithheldClaimLog {
    policy: String,
    /// The number of the interval in which the latest line was logged.
    logged_interval: AtomicU64,
}

impl WithheldClaimLog {
    pub(crate) fn new(policy: &str) -> Self {
        Self { policy: policy.to_owned(), logged_interval: AtomicU64::new(0) }
    }

    /// Logs a line if `claims` has an unverified claim that the policy reads, at most once in each interval.
    pub(crate) fn report(&self, claims: &Map<String, Value>, is_read: impl Fn(&str) -> bool) {
        let is_withheld = |claim: &VerifiableClaim| {
            claim.is_verified(claims) == Some(false) && claims.contains_key(claim.name) && is_read(claim.name)
        };
        let Some(claim) = VERIFIABLE_CLAIMS.into_iter().find(is_withheld) else { return };
        let interval = wall_clock().as_secs() / LOG_INTERVAL_S;
        if self.logged_interval.swap(interval, Ordering::Relaxed) != interval {
            let subject = claims.get("sub").and_then(Value::as_str);
            tracing::warn!(
                policy = self.policy,
                claim = claim.name,
                subject,
                "an unverified address is withheld, because `{}` is not true; verify addresses at the provider, or set `trust_unverified_email`",
                claim.flag
            );
        }
    }
}
