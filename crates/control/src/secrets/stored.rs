//! The secrets that operators store for `${secret:NAME}`. Each is encrypted together with its description.

use std::time::Duration;

use gogate_cluster::state::STORED_SECRET_PREFIX as NAME_PREFIX;
use gogate_config::{
    Problem, check,
    document::{Document, Secret},
    problem::shown,
};
use gogate_telemetry::clock::wall_clock_ms;
use serde::{Deserialize, Serialize};

use super::store::{SecretError, Secrets};
use crate::records::{RecordValue, Stored};

/// The topic under which a node reports the revision of the secrets that its routing table uses.
pub const ENFORCEMENT_TOPIC: &str = "secrets";

/// The first storage format in which every node resolves references.
pub const STORED_SECRETS_SINCE: u8 = 7;

/// Begins the name under which the encrypted store retains the value that a rotation has replaced.
const REPLACED_PREFIX: &str = "replaced-secret/";

/// How long a rotation can be undone. A replaced value may have leaked, so it is not retained for long.
pub const UNDO_PERIOD: Duration = Duration::from_secs(25 * 3600);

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

impl RecordValue for StoredSecret {
    fn encode(&self) -> Vec<u8> {
        format!("{}\n{}", serde_json::json!(self.description), self.value.0).into_bytes()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (description, value) = std::str::from_utf8(bytes).ok()?.split_once('\n')?;
        let description = serde_json::from_str(description).ok()?;
        Some(Self { revision: 0, description, value: Secret(value.to_owned()) })
    }
}

impl StoredSecret {
    fn has_expired(&self) -> bool {
        Duration::from_millis(wall_clock_ms().saturating_sub(self.description.updated_at_ms)) > UNDO_PERIOD
    }
}

impl StoredSecrets {
    /// Returns the reason if the secret does not exist or this node cannot decrypt it.
    pub fn get(&self, name: &str) -> Result<StoredSecret, String> {
        let key = format!("{NAME_PREFIX}{name}");
        self.decrypt(&key).ok_or_else(|| match self.0.revision(&key) {
            None => missing_secret_message(name),
            Some(_) => {
                let reason = self.0.problem().unwrap_or_else(|| "it is damaged".into());
                format!("cannot decrypt the secret `{name}`: {reason}")
            }
        })
    }

    fn decrypt(&self, key: &str) -> Option<StoredSecret> {
        let Stored { revision, value } = self.0.read::<StoredSecret>(key).ok().flatten()?;
        Some(StoredSecret { revision, ..value })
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
        self.0.put(&format!("{NAME_PREFIX}{name}"), &secret.encode(), Some(secret.revision)).await
    }

    /// Retains `current` for [`UNDO_PERIOD`], because `next` is about to replace it. Backups do not include the copy.
    pub async fn retain_for_undo(
        &self,
        name: &str,
        mut current: StoredSecret,
        next: &Secret,
    ) -> Result<(), SecretError> {
        // A repeated rotation must not lose the value that the first one has replaced.
        if current.value == *next {
            let Some(replaced) = self.undone(name) else { return Ok(()) };
            current.value = replaced.value;
        }
        current.description.updated_at_ms = wall_clock_ms();
        self.0.put_transient(&format!("{REPLACED_PREFIX}{name}"), &current.encode(), None).await.map(drop)
    }

    /// Returns the next version of a secret, with the value that its last rotation has replaced. Returns `None` if that value
    /// is not retained.
    pub fn undone(&self, name: &str) -> Option<StoredSecret> {
        let (current, replaced) = (self.get(name).ok()?, self.decrypt(&format!("{REPLACED_PREFIX}{name}"))?);
        let SecretDescription { version, created_at_ms, .. } = current.description;
        let is_predecessor = (replaced.description.version + 1, replaced.description.created_at_ms)
            == (version, created_at_ms);
        let description =
            SecretDescription { version: version + 1, updated_at_ms: wall_clock_ms(), ..current.description };
        (is_predecessor && !replaced.has_expired()).then_some(StoredSecret {
            revision: current.revision,
            description,
            value: replaced.value,
        })
    }

    /// Removes the replaced values that can no longer be restored.
    pub(crate) async fn remove_expired_values(&self) {
        for (key, revision) in self.0.names(REPLACED_PREFIX) {
            if self.decrypt(&key).is_some_and(|replaced| replaced.has_expired()) {
                // After a failure, the next call tries again.
                let _ = self.0.remove(&key, Some(revision)).await;
            }
        }
    }

    /// Deletes a secret on all nodes.
    pub async fn remove(&self, name: &str) -> Result<(), SecretError> {
        let replaced = format!("{REPLACED_PREFIX}{name}");
        if self.0.revision(&replaced).is_some() {
            self.0.remove(&replaced, None).await?;
        }
        self.0.remove(&format!("{NAME_PREFIX}{name}"), None).await
    }

    /// Parses a document and fills in the secrets that this node can decrypt. Call it on a blocking thread.
    pub fn resolve(&self, content: &str) -> Result<(Document, Vec<Problem>), Vec<Problem>> {
        check::resolved_document(content, &|name| self.value(name))
    }
}
