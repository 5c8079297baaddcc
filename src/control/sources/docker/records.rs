//! What the cluster keeps of labels: a secret `docker/ENGINE/DIGEST` for each engine and content.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::labels::Labels;
use crate::{config::sha256_hex, control::secrets::Secrets};

pub(super) const PREFIX: &str = "docker/";

/// The secret with the revision of the records that the routes in force were made of.
const ROUTED: &str = "docker-routed";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) labels: Arc<Labels>,
    /// One that has them, or had them last.
    pub(super) container: String,
    /// When they first came, by the wall clock of some node: of rivals, the older one stays.
    pub(super) since_ms: u64,
    /// Whether a container with them runs.
    pub(super) is_present: bool,
}

/// The digest of labels, and their bytes.
pub(super) fn digest(labels: &Labels) -> (String, usize) {
    let json = serde_json::to_vec(labels).expect("its keys are text");
    (sha256_hex(&json)[..32].to_owned(), json.len())
}

pub(super) fn name(engine: &str, digest: &str) -> String {
    format!("{PREFIX}{engine}/{digest}")
}

/// The engine and the digest.
pub(super) fn split(name: &str) -> Option<(&str, &str)> {
    name.strip_prefix(PREFIX)?.split_once('/')
}

/// With its revision; none: it is absent, or this node cannot read it.
pub(super) fn load(secrets: &Secrets, name: &str) -> Option<(u64, Record)> {
    let (revision, json) = secrets.get(name)?;
    Some((revision, serde_json::from_slice(&json).ok()?))
}

/// `revision`: the one that it replaces; 0: none.
pub(super) async fn store(
    secrets: &Secrets,
    name: &str,
    record: &Record,
    revision: u64,
) -> Result<(), String> {
    let json = serde_json::to_vec(record).expect("its keys are text");
    secrets.put_transient(name, &json, Some(revision)).await.map(drop).map_err(|error| error.to_string())
}

/// Up to which revision the document has what the records say, as far as they share services.
pub(super) fn routed(secrets: &Secrets) -> u64 {
    secrets.get(ROUTED).and_then(|(_, json)| serde_json::from_slice(&json).ok()).unwrap_or(0)
}

/// False: it may not be stored.
pub(super) async fn set_routed(secrets: &Secrets, revision: u64) -> bool {
    secrets.put_transient(ROUTED, revision.to_string().as_bytes(), None).await.is_ok()
}
