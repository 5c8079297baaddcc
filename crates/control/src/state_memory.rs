//! Estimates the memory of the replicated state, and keeps that state from exhausting the memory.
//!
//! Every node holds the whole state, so too much of it would get all nodes killed at once, and again at each restart.

use std::time::Duration;

use gogate_cluster::{
    Backup, Cluster,
    state::{Command, Instance, State},
};
use gogate_http::memory::{memory_max, pressure::free_bytes_without_traffic};
use tracing::warn;

use crate::{document_memory, sites::record::SiteRecord};

/// An instance or a consumer, with its indexes and its share of the snapshot.
const BYTES_PER_RECORD: usize = 1 << 10;
/// The entry of a file in its site's manifest.
const BYTES_PER_SITE_FILE: usize = 128;
/// The allocation of one tag, or of one name or value of metadata.
const BYTES_PER_TEXT: usize = 48;
/// The state may always use the limit divided by this number, so that a deployment can register at a node that something else fills.
const GUARANTEED_DIVISOR: usize = 32;
/// The old versions of the document may use the limit divided by this number, both in the state and in a backup.
const HISTORY_DIVISOR: usize = 16;
/// A snapshot or a backup briefly needs this many copies of the encoded state.
const ENCODED_COPIES: usize = 2;
const TRIM_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the memory of all instances, consumers and sites, without metadata.
#[must_use]
pub fn estimate(state: &State) -> usize {
    let sites: usize = SiteRecord::read_all(state).readable.values().map(for_current_version).sum();
    sites + (state.registry().len() + state.consumers().catalog().directory.count()) * BYTES_PER_RECORD
}

fn for_current_version(site: &SiteRecord) -> usize {
    let current = site.current.and_then(|number| site.versions.get(&number));
    current.map_or(0, |version| version.publication.files as usize * BYTES_PER_SITE_FILE)
}

/// Returns how much more memory a site needs with a new version of `files`.
#[must_use]
pub fn for_publishing(site: &SiteRecord, files: usize) -> usize {
    (files * BYTES_PER_SITE_FILE).saturating_sub(for_current_version(site))
}

/// Returns the memory of an instance or a consumer.
pub fn for_record<'a, T: AsRef<str> + 'a>(
    metadata: impl IntoIterator<Item = (&'a T, &'a T)>,
    tags: &'a [T],
) -> usize {
    let texts = metadata.into_iter().flat_map(<[&T; 2]>::from).chain(tags);
    BYTES_PER_RECORD + texts.map(|text| BYTES_PER_TEXT + text.as_ref().len()).sum::<usize>()
}

/// Returns the memory of a registered instance.
#[must_use]
pub fn for_instance(instance: &Instance) -> usize {
    for_record(&instance.metadata, &instance.tags)
}

fn for_encoding(cluster: &Cluster) -> usize {
    // The latest snapshot can lack megabytes of secrets that were stored in quick succession.
    let secrets = cluster.read(|state| state.sealed().values().values().map(|value| value.bytes.len()).sum());
    (cluster.snapshot_bytes() as usize).max(secrets) * ENCODED_COPIES
}

/// Returns by how many bytes the state can grow on this node, and still leave room for snapshots and traffic.
#[must_use]
pub fn free_capacity(cluster: &Cluster) -> usize {
    let (mut free, guaranteed) = (free_bytes_without_traffic(), memory_max() / GUARANTEED_DIVISOR);
    if free < guaranteed {
        free = free.max(guaranteed.saturating_sub(cluster.read(estimate)));
    }
    free.saturating_sub(for_encoding(cluster))
}

/// Checks that `bytes` are within this node's [`free_capacity`].
pub fn check_growth(cluster: &Cluster, bytes: usize) -> Result<(), String> {
    if bytes <= free_capacity(cluster) {
        return Ok(());
    }
    Err(format!(
        "not enough memory: the cluster's instances, consumers, secrets, sites and documents fill the node's {} MiB; remove some, or raise \
         the memory limit of all nodes; nothing was changed",
        memory_max() >> 20
    ))
}

/// Returns how many versions of the document a backup can have, and the memory for making that backup. The state shares the text
/// between versions, but a backup has each version in full.
#[must_use]
pub fn plan_backup(cluster: &Cluster) -> (usize, usize) {
    let sizes: Vec<_> =
        cluster.read(|state| state.documents().stored_recent().rev().map(|own| own.text.len()).collect());
    let bytes_of = |count: usize| sizes.iter().take(count).sum::<usize>();
    let count =
        (1..=sizes.len()).rfind(|count| bytes_of(*count) <= memory_max() / HISTORY_DIVISOR).unwrap_or(1);
    if count < sizes.len() {
        warn!(
            included = count,
            omitted = sizes.len() - count,
            "a backup omits old versions of the document, because they do not fit into this node's memory"
        );
    }
    (count, for_encoding(cluster) + bytes_of(count) * ENCODED_COPIES)
}

/// Returns the memory for restoring a decoded backup whose state had `encoded_bytes`.
#[must_use]
pub fn for_restoring(backup: &Backup, encoded_bytes: usize) -> usize {
    let document =
        backup.versions.last().map_or(0, |current| document_memory::for_compiling(&current.content));
    let instances: usize = backup.instances.iter().map(|instance| for_instance(instance)).sum();
    document
        + encoded_bytes
        + encoded_bytes.max(instances + backup.consumers.directory.count() * BYTES_PER_RECORD)
}

/// Makes the leader drop the old versions of the document that exceed their share of its memory.
pub(crate) async fn trim_history(cluster: &Cluster) {
    let bytes_max = memory_max() / HISTORY_DIVISOR;
    let command = Command::TrimHistory { bytes_max: bytes_max as u64 };
    if cluster.leads()
        && cluster
            .read(|state| state.format() >= command.format() && state.documents().can_trim_history(bytes_max))
        && let Err(error) = cluster.propose(command, TRIM_TIMEOUT).await
    {
        warn!(%error, "cannot drop old versions of the document; the next change tries again");
    }
}
