//! Saves what a node is about to lose as a backup file in its data directory (docs/design/consensus.md).

use std::{io, time::UNIX_EPOCH};

use bytes::Bytes;
use tonic::Status;

use crate::{
    node::{Node, backup::Backup},
    platform,
    state::State,
    storage::DataDir,
};

/// Returns the contents of a backup file for `state`.
pub(crate) fn backup_file(node: &Node, state: &State) -> Bytes {
    let made_at = platform::wall_clock().duration_since(UNIX_EPOCH).unwrap_or_default();
    Backup::of(&node.profile, state, u64::try_from(made_at.as_millis()).unwrap_or(u64::MAX)).encode()
}

/// Saves the state of the whole log, before a leader replaces writes at its end.
///
/// Normally no client was told that these writes succeeded. If a node voted with a restored disk, one was, and this node
/// cannot distinguish the two cases.
pub(crate) async fn save_uncommitted(node: &Node) -> Result<(), Status> {
    let _one_at_a_time = node.saving.lock().await;
    let saved = async {
        let backup = backup_file(node, &node.group.core.state_of_whole_log().await?);
        let path = node.data_dir.clone();
        platform::spawn_blocking(move || DataDir::save_uncommitted(&path, &backup))
            .await?
            .map_err(io::Error::other)
    };
    let file = saved.await.map_err(|error| {
        Status::unavailable(format!("cannot save the uncommitted entries that the leader replaces: {error}"))
    })?;
    let file = file.display();
    tracing::warn!(%file, "the leader replaces uncommitted writes; they were acknowledged only if a disk was restored");
    node.differences.note(format!(
        "had uncommitted writes, which were acknowledged only if a disk was restored: kept in {file}"
    ));
    Ok(())
}
