//! The secrets that operators store for `${secret:NAME}`. Each is encrypted together with its description.

use gogate_cluster::state::STORED_SECRET_PREFIX as NAME_PREFIX;
use gogate_config::{
    Problem, check,
    document::{Document, Secret},
    problem::shown,
};
use serde::{Deserialize, Serialize};

use super::store::{SecretError, Secrets};

/// The topic under which a node reports the revision of the secrets that its routing table uses.
pub const ENFORCEMENT_TOPIC: &str = "secrets";

/// The first storage format in which every node resolves references.
pub const STORED_SECRETS_SINCE: u8 = 7;

/// A decrypted secret.
pub struct StoredSecret {
    /// The revision in the encrypted store, or 0 for a secret that is not stored yet.
    pub revision: u64,
    /// The details that callers may see.
    pub description: SecretDescription,
    /// The decrypted value.
    pub value: Secret,
}

/// Stored as one line of JSON in front of the value.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SecretDescription {
    /// The number of the value, which increases with each change.
    pub version: u64,
    /// The Unix time at which the secret was first stored.
    pub created_at_ms: u64,
    /// The Unix time of the latest change.
    pub updated_at_ms: u64,
    /// The author of the latest change.
    pub by: String,
    /// The part of the gateway document whose tokens may use the secret.
    pub part: Option<String>,
}

/// A view of the encrypted store that is limited to the operators' secrets, so that no reference can reach an ACME
/// key.
#[derive(Clone)]
pub struct StoredSecrets(pub Secrets);

/// Returns whether an entry of the encrypted store is an operator's secret.
pub fn is_stored_secret(entry_name: &str) -> bool {
    entry_name.starts_with(NAME_PREFIX)
}

/// Returns the error message for a secret that does not exist.
pub fn missing_secret_message(name: &str) -> String {
    let name = shown(name);
    format!("there is no secret `{name}`: store it with `gogate secret set {name}`")
}

impl StoredSecrets {
    /// Returns the reason if the secret does not exist or this node cannot decrypt it.
    pub fn get(&self, name: &str) -> Result<StoredSecret, String> {
        let key = format!("{NAME_PREFIX}{name}");
        let decoded = self.0.get(&key).and_then(|(revision, bytes)| {
            let (description, value) = std::str::from_utf8(&bytes).ok()?.split_once('\n')?;
            let description = serde_json::from_str(description).ok()?;
            Some(StoredSecret { revision, description, value: Secret(value.to_owned()) })
        });
        decoded.ok_or_else(|| match self.0.revision(&key) {
            None => missing_secret_message(name),
            Some(_) => {
                let reason = self.0.problem().unwrap_or_else(|| "it is damaged".into());
                format!("cannot decrypt the secret `{name}`: {reason}")
            }
        })
    }

    /// Returns the decrypted value, or an error message for the operator.
    pub fn value(&self, name: &str) -> Result<Secret, String> {
        self.get(name).map(|secret| secret.value)
    }

    /// Returns the names of all stored secrets.
    pub fn names(&self) -> Vec<String> {
        self.0.names(NAME_PREFIX).into_iter().map(|(mut key, _)| key.split_off(NAME_PREFIX.len())).collect()
    }

    /// Stores `secret` unless it has changed since its `revision`, and returns the new revision.
    pub async fn put(&self, name: &str, secret: &StoredSecret) -> Result<u64, SecretError> {
        let clear = format!("{}\n{}", serde_json::json!(secret.description), secret.value.0);
        self.0.put(&format!("{NAME_PREFIX}{name}"), clear.as_bytes(), Some(secret.revision)).await
    }

    /// Deletes a secret on all nodes.
    pub async fn remove(&self, name: &str) -> Result<(), SecretError> {
        self.0.remove(&format!("{NAME_PREFIX}{name}"), None).await
    }

    /// Parses a document and fills in the secrets that this node can decrypt. Call it on a blocking thread.
    pub fn resolve(&self, content: &str) -> Result<(Document, Vec<Problem>), Vec<Problem>> {
        check::resolved_document(content, &|name| self.value(name))
    }
}
