//! Saves state that a node is about to discard as a backup file in its data directory
//! (docs/design/consensus.md).

use std::{io, time::UNIX_EPOCH};

use bytes::Bytes;
use tonic::Status;

use crate::{
    node::{Node, backup::Backup},
    platform,
    state::State,
    storage::DataDir,
};

pub(crate) fn encode_state_as_backup(node: &Node, state: &State) -> Bytes {
    let made_at = platform::wall_clock().duration_since(UNIX_EPOCH).unwrap_or_default();
    Backup::from_state(
        &node.profile,
        state,
        u64::try_from(made_at.as_millis()).unwrap_or(u64::MAX),
        usize::MAX,
    )
    .encode()
}

/// Saves a backup of the state including uncommitted writes, before a leader overwrites those writes.
///
/// Normally the writes were never acknowledged. They may have been if some node voted with a restored disk,
/// and this node cannot distinguish the two cases.
pub(crate) async fn back_up_uncommitted_writes(node: &Node) -> Result<(), Status> {
    let _one_at_a_time = node.saving.lock().await;
    let saved = async {
        let backup = encode_state_as_backup(node, &node.group.core.state_including_uncommitted().await?);
        let path = node.data_dir.clone();
        platform::spawn_blocking(move || DataDir::save_uncommitted(&path, &backup))
            .await?
            .map_err(io::Error::other)
    };
    let file = saved.await.map_err(|error| {
        Status::unavailable(format!("cannot save the uncommitted entries that the leader replaces: {error}"))
    })?;
    let file = file.display();
    tracing::warn!(%file, "the leader replaces uncommitted writes on this node, which were saved to a backup file; no acknowledged write is affected unless a node's disk was restored");
    node.differences.set_latest_description(format!(
        "had uncommitted writes, which were acknowledged only if a disk was restored: kept in {file}"
    ));
    Ok(())
}
