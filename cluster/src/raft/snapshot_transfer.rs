//! Sends a snapshot file to a peer in chunks, and assembles the chunks that a leader sends.

use std::{io::SeekFrom, sync::Arc, time::Duration};

use bytes::Bytes;
use gogate_proto::v1;
use tokio::{
    io::{self, AsyncReadExt, AsyncSeekExt, AsyncWriteExt},
    sync::Mutex,
    time::Instant,
};
use tonic::Status;

use super::{
    convert,
    links::PeerLink,
    machine::StateMachine,
    peer::{RaftPeer, require_vote_field, vote_from_peer_response, with_call_timeout},
    types::{Snapshot, Vote},
};
use crate::storage::{OpenFile, Snapshots, codec};

const CHUNK_BYTES: u64 = 1 << 20;

/// A chunk is sent this many times before the transfer starts again, so that a large snapshot survives a
/// broken connection.
const CHUNK_ATTEMPTS_MAX: u32 = 5;

const CHUNK_RETRY_PAUSE: Duration = Duration::from_millis(100);

/// No periodic snapshot is taken for this long after a peer has accepted a chunk. A newer snapshot would purge the
/// entries that the peer needs next, and a busy leader would then send one snapshot after the other forever.
const NEXT_SNAPSHOT_DELAY: Duration = Duration::from_secs(10);

/// Receives one snapshot at a time.
pub(super) struct SnapshotReceiver {
    snapshots: Arc<Snapshots>,
    /// The id of the unfinished transfer, and the file with its chunks.
    unfinished: Mutex<Option<(String, Box<dyn OpenFile>)>>,
}

/// Sends `snapshot` as the leader with `vote`. Returns the peer's vote once the peer has installed the snapshot,
/// or has refused it because of a higher vote.
pub(super) async fn send_snapshot<M: StateMachine>(
    peer: &RaftPeer<M>,
    vote: Vote,
    snapshot: Snapshot,
) -> Result<Vote, Status> {
    let (meta, mut file) =
        (codec::encode(&convert::snapshot_meta_to_record(&snapshot.meta)), snapshot.snapshot);
    let length = file.seek(SeekFrom::End(0)).await?;
    file.rewind().await?;
    let mut offset = 0;
    loop {
        let end = length.min(offset + CHUNK_BYTES);
        let mut data = vec![0; usize::try_from(end - offset).unwrap_or_default()];
        file.read_exact(&mut data).await?;
        let chunk = v1::SnapshotChunk {
            vote: Some(convert::vote_to_message(&vote)),
            meta: meta.clone(),
            offset,
            data: data.into(),
            done: end == length,
            // Send the log hash checkpoints with the first and the last chunk. The receiver checks for
            // divergence twice, because it may apply entries during the transfer.
            lineage: match offset == 0 || end == length {
                true => peer.context.replica.read(|state| codec::encode(state.hash_checkpoints())),
                false => Bytes::new(),
            },
        };
        let peers_vote = vote_from_peer_response(&send_chunk(peer, &vote, &chunk).await?, &vote);
        *peer.context.replica.snapshots_deferred_until.lock() = Some(Instant::now() + NEXT_SNAPSHOT_DELAY);
        if chunk.done || peers_vote > vote {
            return Ok(peers_vote);
        }
        offset = end;
    }
}

async fn send_chunk<M: StateMachine>(
    peer: &RaftPeer<M>,
    vote: &Vote,
    chunk: &v1::SnapshotChunk,
) -> Result<v1::Vote, Status> {
    let mut attempts = 1;
    loop {
        let call = |link: PeerLink| async move {
            link.client().install_snapshot(link.request(chunk.clone(), None)).await
        };
        match with_call_timeout(peer.send_large_message(vote, call)).await {
            Err(_) if chunk.offset > 0 && attempts < CHUNK_ATTEMPTS_MAX => attempts += 1,
            reply => return require_vote_field(reply?.vote),
        }
        tokio::time::sleep(CHUNK_RETRY_PAUSE).await;
    }
}

impl SnapshotReceiver {
    pub(super) fn new(snapshots: Arc<Snapshots>) -> Self {
        Self { snapshots, unfinished: Mutex::default() }
    }

    /// Stores a chunk of the transfer `id`. Returns the complete file after the last chunk.
    pub(super) async fn receive(
        &self,
        id: &str,
        chunk: &v1::SnapshotChunk,
    ) -> io::Result<Option<Box<dyn OpenFile>>> {
        let mut unfinished = self.unfinished.lock().await;
        if chunk.offset == 0 && unfinished.as_ref().is_none_or(|(current, _)| current != id) {
            *unfinished = Some((id.to_owned(), self.snapshots.begin_receiving().map_err(io::Error::other)?));
        }
        let out_of_order = || io::Error::other("the earlier chunks of the snapshot are missing");
        let (_, file) = unfinished.as_mut().filter(|(current, _)| current == id).ok_or_else(out_of_order)?;
        if file.seek(SeekFrom::End(0)).await? < chunk.offset {
            return Err(out_of_order());
        }
        file.seek(SeekFrom::Start(chunk.offset)).await?;
        file.write_all(&chunk.data).await?;
        file.flush().await?;
        Ok(unfinished.take_if(|_| chunk.done).map(|(_, file)| file))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn repeated_chunks_are_accepted_but_gaps_and_chunks_of_another_transfer_are_not() {
        let directory = tempfile::tempdir().unwrap();
        let receiver = SnapshotReceiver::new(Arc::new(Snapshots::open(directory.path()).unwrap()));
        let receive = async |id, offset, data: &'static str, done| {
            receiver
                .receive(id, &v1::SnapshotChunk { offset, data: data.into(), done, ..Default::default() })
                .await
        };
        assert!(receive("aborted", 0, "a longer snapshot", false).await.unwrap().is_none());
        for (offset, data) in [(0, "ab"), (2, "cd"), (0, "ab"), (2, "cd")] {
            assert!(receive("current", offset, data, false).await.unwrap().is_none());
        }
        assert!(receive("aborted", 2, "xx", true).await.is_err());
        assert!(receive("current", 6, "gh", true).await.is_err());
        let mut file = receive("current", 4, "ef", true).await.unwrap().unwrap();
        let mut contents = String::new();
        file.rewind().await.unwrap();
        file.read_to_string(&mut contents).await.unwrap();
        assert_eq!(contents, "abcdef");
    }
}
