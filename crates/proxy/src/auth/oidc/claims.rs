//! Decides which of a user's claims a session stores.
//!
//! A session normally stores all of them, so that it remains usable when the configuration changes. For a user
//! in hundreds of groups, it stores only the claims and values that the configuration mentions.

use std::collections::{BTreeMap, BTreeSet};

use gogate_config::sha256_hex;
use serde_json::{Map, Value, json};

use crate::auth::{
    claim_values::{find_claim, is_accepted, is_or_contains_accepted},
    unverified_claims::VERIFIABLE_CLAIMS,
};

/// The claims of a token, by name.
pub type ClaimMap = Map<String, Value>;

/// Claims that are larger than this in total are reduced to the needed ones.
const ALL_CLAIMS_BYTES_MAX: usize = 2048;

/// Claims that describe a token instead of the user.
const PROTOCOL_CLAIMS: [&str; 15] = [
    "aio", "at_hash", "aud", "azp", "c_hash", "exp", "iat", "iss", "jti", "nbf", "nonce", "rh", "s_hash",
    "typ", "uti",
];

/// Lists the claims that a provider has left out of its token (OpenID Connect Core, section 5.6.2).
const OMITTED_CLAIMS: &str = "_claim_names";

/// The claims that the configuration reads.
#[derive(Debug, Clone, Default)]
pub struct NeededClaims {
    whole: BTreeSet<String>,
    /// The claims that are only compared, each with the values that it is compared with.
    compared: BTreeMap<String, Vec<String>>,
    /// The claims in `whole` without which a user may be refused.
    required: BTreeSet<String>,
}

impl NeededClaims {
    /// Requires the complete value of `claim`, for example because it is forwarded.
    pub fn add_whole(&mut self, claim: &str) {
        self.whole.insert(claim.to_owned());
    }

    /// Requires the complete value of a claim that decides whether a user is admitted.
    pub(super) fn add_required(&mut self, claim: &str) {
        self.add_whole(claim);
        self.required.insert(claim.to_owned());
    }

    /// Returns whether a user may be refused for the lack of a claim.
    pub(super) fn decides_access(&self, claim: &str) -> bool {
        self.compared.contains_key(claim) || self.required.contains(claim)
    }

    /// Requires `claim` only for a comparison with `values`.
    pub fn add_compared(&mut self, claim: &str, values: &[String]) {
        self.compared.entry(claim.to_owned()).or_default().extend_from_slice(values);
    }

    /// Returns whether a claim is needed. A flag such as `email_verified` is needed if its address is.
    pub(super) fn contains(&self, claim: &str) -> bool {
        let is_read = |name: &str| self.whole.contains(name) || self.compared.contains_key(name);
        claim == "sub"
            || is_read(claim)
            || VERIFIABLE_CLAIMS.iter().any(|verifiable| verifiable.flag == claim && is_read(verifiable.name))
    }

    pub(super) fn are_all_in(&self, claims: &ClaimMap) -> bool {
        // Many providers never send a flag, so only a comparison needs one.
        let whole =
            self.whole.iter().filter(|name| !VERIFIABLE_CLAIMS.iter().any(|claim| claim.flag == *name));
        whole.chain(self.compared.keys()).all(|claim| find_claim(claims, claim).is_some())
    }

    /// Adds each needed nested claim under its path, such as `realm_access.roles`.
    pub(super) fn copy_nested(&self, claims: &mut ClaimMap) {
        for path in self.names().filter(|name| name.contains('.')) {
            if let Some(value) = find_claim(claims, path).cloned() {
                claims.insert(path.clone(), value);
            }
        }
    }

    /// Returns the names of the claims, and the paths of the needed nested claims, that only `previous` has.
    pub(super) fn lost_claims<'a>(&'a self, previous: &'a ClaimMap, current: &ClaimMap) -> Vec<&'a String> {
        let is_lost =
            |name: &&String| find_claim(previous, name).is_some() && find_claim(current, name).is_none();
        previous.keys().chain(self.names()).filter(is_lost).collect()
    }

    fn names(&self) -> impl Iterator<Item = &String> {
        self.whole.iter().chain(self.compared.keys())
    }

    pub(super) fn fingerprint(&self) -> String {
        sha256_hex(json!([self.whole, self.compared]).to_string())[..16].to_owned()
    }

    /// Removes the claims that a session does not store. Returns whether information about the user was lost.
    pub(super) fn select(&self, claims: &mut ClaimMap) -> bool {
        claims.retain(|name, _| self.contains(name) || !PROTOCOL_CLAIMS.contains(&name.as_str()));
        if serde_json::to_vec(claims).is_ok_and(|json| json.len() <= ALL_CLAIMS_BYTES_MAX) {
            return false;
        }
        self.copy_nested(claims);
        claims.retain(|name, _| self.contains(name) || name == OMITTED_CLAIMS);
        for (name, accepted) in self.compared.iter().filter(|(name, _)| !self.whole.contains(*name)) {
            if let Some(Value::Array(values)) = claims.get_mut(name) {
                values.retain(|value| is_accepted(value, accepted));
            }
        }
        true
    }
}

/// Returns whether a claim is one of the `accepted` values, or is a list that contains one.
pub fn has_any_value(claims: &ClaimMap, claim: &str, accepted: &[String]) -> bool {
    claims.get(claim).is_some_and(|value| is_or_contains_accepted(value, accepted))
}

/// Explains for the log why a claim has none of the accepted values. `all` includes the unverified claims that `trusted` lacks.
pub fn describe_mismatch(all: &ClaimMap, trusted: &ClaimMap, claim: &str) -> &'static str {
    let is_omitted = trusted.get(OMITTED_CLAIMS).is_some_and(|names| names.get(claim).is_some())
        || (claim == "groups" && trusted.contains_key("hasgroups"));
    if trusted.contains_key(claim) {
        "has none of the accepted values"
    } else if all.contains_key(claim) {
        "is not verified"
    } else if is_omitted {
        "was left out because it has too many values (group overage): use app roles, or send only the groups that are assigned to the application"
    } else {
        "is missing: check `scopes` and the provider's claim mapping"
    }
}
