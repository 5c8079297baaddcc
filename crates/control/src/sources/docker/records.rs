//! Stores container labels in the cluster, as one secret `docker/ENGINE/DIGEST` per engine and distinct set
//! of labels.

use std::sync::Arc;

use gogate_config::sha256_hex;
use serde::{Deserialize, Serialize};

use super::labels::Labels;
use crate::{
    records::{RecordValue, Unreadable},
    secrets::Secrets,
};

pub(super) const SECRET_NAME_PREFIX: &str = "docker/";

/// The name of the secret that stores the revision of the container labels from which the active routes were
/// built.
const APPLIED_LABEL_REVISION_SECRET_NAME: &str = "docker-routed";

/// The topic under which each node confirms the revision of the labels from which its active routes were derived.
pub(super) const ENFORCEMENT_TOPIC: &str = "docker labels";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) labels: Arc<Labels>,
    /// The name of a container that has these labels, or that had them last.
    pub(super) container: String,
    /// The wall-clock time at which a node first saw these labels. If two containers define the same router
    /// or service, the older labels take precedence.
    pub(super) since_ms: u64,
    /// Whether a container with these labels is running.
    pub(super) is_present: bool,
    /// Whether all running containers with these labels are starting, unhealthy or not registered yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_waiting: bool,
    /// Whether a stopped container with these labels may start again, and therefore keeps its names.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) may_restart: bool,
}

impl Record {
    pub(super) fn is_serving(&self) -> bool {
        self.is_present && !self.is_waiting
    }
}

/// Returns the digest of the labels and their serialized size in bytes.
pub(super) fn digest_and_size(labels: &Labels) -> (String, usize) {
    let json = serde_json::to_vec(labels).expect("labels serialize to JSON because all map keys are strings");
    (sha256_hex(&json)[..32].to_owned(), json.len())
}

pub(super) fn label_secret_name(engine: &str, digest: &str) -> String {
    format!("{SECRET_NAME_PREFIX}{engine}/{digest}")
}

/// Splits the secret name `docker/ENGINE/DIGEST` into the Docker engine id and the digest of the labels.
pub(super) fn split_record_name(name: &str) -> Option<(&str, &str)> {
    name.strip_prefix(SECRET_NAME_PREFIX)?.split_once('/')
}

/// Loads a stored set of container labels with its revision. Returns `None` if it is missing.
pub(super) fn load_label_set(secrets: &Secrets, name: &str) -> Result<Option<(u64, Record)>, Unreadable> {
    Ok(secrets.read::<Record>(name)?.map(|stored| (stored.revision, stored.value)))
}

/// Stores a set of container labels by compare-and-swap on `revision`, where 0 means that the set must not be
/// stored yet.
pub(super) async fn store_label_set(
    secrets: &Secrets,
    name: &str,
    record: &Record,
    revision: u64,
) -> Result<(), String> {
    secrets
        .put_transient(name, &record.encode(), Some(revision))
        .await
        .map(drop)
        .map_err(|error| error.to_string())
}

/// Returns the latest revision of the stored container labels for which the leader has confirmed that their
/// routes are active. An unreadable value confirms nothing, and the leader's next confirmation replaces it.
pub(super) fn load_label_revision_of_active_routes(secrets: &Secrets) -> u64 {
    secrets.read::<u64>(APPLIED_LABEL_REVISION_SECRET_NAME).ok().flatten().map_or(0, |stored| stored.value)
}

/// Confirms to all nodes that the active routes reflect the container labels up to `revision`. Returns
/// `false` if the write failed or its outcome is unknown.
pub(super) async fn store_label_revision_of_active_routes(secrets: &Secrets, revision: u64) -> bool {
    secrets.put_transient(APPLIED_LABEL_REVISION_SECRET_NAME, &revision.encode(), None).await.is_ok()
}
