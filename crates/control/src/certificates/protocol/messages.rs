//! The JSON objects that a CA sends (RFC 8555, sections 6.7 and 7.1).

use std::{fmt, net::IpAddr};

use serde::Deserialize;
use serde_json::{Map, Value};

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct DirectoryObject {
    pub(crate) new_nonce: String,
    pub(crate) new_account: String,
    pub(crate) new_order: String,
    pub(crate) renewal_info: Option<String>,
    #[serde(default)]
    meta: Value,
}

/// The status of an account, order, authorization or challenge.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Status {
    Pending,
    Ready,
    Processing,
    Valid,
    /// Also stands for `deactivated`, `expired` and `revoked`.
    #[serde(other)]
    Invalid,
}

#[derive(Deserialize)]
pub(crate) struct AccountObject {
    pub(crate) status: Status,
}

#[derive(Deserialize)]
pub(crate) struct OrderObject {
    pub(crate) status: Status,
    pub(crate) authorizations: Vec<String>,
    pub(crate) finalize: String,
    pub(crate) certificate: Option<String>,
    pub(crate) error: Option<Problem>,
}

#[derive(Deserialize)]
pub(crate) struct AuthorizationObject {
    pub(crate) status: Status,
    identifier: Identifier,
    #[serde(default)]
    wildcard: bool,
    #[serde(default)]
    pub(crate) challenges: Vec<ChallengeObject>,
}

#[derive(Deserialize)]
struct Identifier {
    value: String,
}

#[derive(Deserialize)]
pub(crate) struct ChallengeObject {
    pub(crate) r#type: String,
    pub(crate) url: String,
    #[serde(default)]
    pub(crate) token: String,
    pub(crate) status: Status,
    pub(crate) error: Option<Problem>,
}

/// A problem document. Its `Display` output includes every member.
#[derive(Deserialize)]
pub(crate) struct Problem {
    r#type: Option<String>,
    detail: Option<String>,
    subproblems: Option<Vec<Problem>>,
    #[serde(flatten)]
    other_members: Map<String, Value>,
}

impl DirectoryObject {
    pub(crate) fn requires_external_account(&self) -> bool {
        self.meta["externalAccountRequired"] == true
    }

    pub(crate) fn has_profile(&self, name: &str) -> bool {
        self.meta["profiles"].get(name).is_some()
    }
}

impl AuthorizationObject {
    /// Returns the authorized name as the gateway document writes it.
    pub(crate) fn domain(&self) -> String {
        let name = &self.identifier.value;
        match name.parse::<IpAddr>() {
            Ok(address) => address.to_string(),
            Err(_) if self.wildcard => format!("*.{}", name.trim_start_matches("*.")),
            Err(_) => name.clone(),
        }
    }
}

impl Problem {
    /// Returns the problem type without the prefix `urn:ietf:params:acme:error:`.
    pub(crate) fn kind(&self) -> &str {
        self.r#type.as_deref().and_then(|urn| urn.rsplit(':').next()).unwrap_or_default()
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\" ({}", self.detail.as_deref().unwrap_or_default(), self.kind())?;
        for (name, value) in &self.other_members {
            // An identifier is an object whose member `value` is the domain.
            write!(f, ", {name}: {}", value.get("value").unwrap_or(value))?;
        }
        f.write_str(")")?;
        self.subproblems.iter().flatten().try_for_each(|subproblem| write!(f, "; {subproblem}"))
    }
}
