//! Shows why gogate cannot use openraft's quorum check, its pre-vote, or the leader's side of its leadership
//! transfer. If a newer openraft fails one of these tests, gogate may be able to drop its own version.
//!
//! Each test runs one unmodified openraft node in memory, on a paused clock, with simulated peers.

use std::{collections::BTreeMap, fmt::Debug, io, ops::RangeBounds, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt};
use openraft::{
    Config, LogState, Raft, RaftLogReader, RaftNetworkFactory, RaftNetworkV2, RaftSnapshotBuilder,
    errors::{ForwardReason, RPCError, ReplicationClosed, StreamingError},
    network::RPCOption,
    raft::{AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse},
    storage::{EntryResponder, IOFlushed, RaftLogStorage, RaftStateMachine},
};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::types::{Entry, LogId, Proposal, Snapshot, SnapshotMeta, StoredMembership, TypeConfig, Vote};
use crate::storage::{OpenFile, codec::NodeRecord};

/// gogate's voters support a new candidate this long after their leader's last message.
const FAIL_OVER_MS: u64 = 400;

const LONG_ROUND_TRIP: Duration = Duration::from_millis(500);

/// A lease that outlasts two long round trips, which is the age that the last acknowledgement can reach.
const LONG_LEASE_MS: u64 = 1500;

#[tokio::test(start_paused = true)]
async fn a_lease_that_allows_a_quick_fail_over_refuses_all_writes_on_a_long_link() {
    for (lease_ms, expected) in [(FAIL_OVER_MS, Err(ForwardReason::LeaseExpired)), (LONG_LEASE_MS, Ok(()))] {
        let raft = start_leader(lease_ms, LONG_ROUND_TRIP).await;
        for _ in 0..20 {
            assert_eq!(write(&raft).await, expected);
            sleep(Duration::from_millis(70)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_lease_that_suits_a_long_link_delays_every_pre_vote() {
    let raft = start_node(LONG_LEASE_MS, Duration::ZERO).await;
    let vote = Vote::new_committed(1, 2);
    let heartbeat =
        AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
    raft.append_entries(heartbeat).await.unwrap().unwrap();
    let is_granted =
        async || raft.pre_vote(VoteRequest::new(Vote::new(2, 3), None)).await.unwrap().vote_granted;
    sleep(Duration::from_millis(3 * FAIL_OVER_MS)).await;
    assert!(!is_granted().await);
    sleep(Duration::from_millis(FAIL_OVER_MS)).await;
    assert!(is_granted().await);
}

#[tokio::test(start_paused = true)]
async fn a_leader_never_resumes_its_term_after_a_failed_transfer() {
    let raft = start_leader(FAIL_OVER_MS, Duration::from_millis(1)).await;
    assert_eq!(write(&raft).await, Ok(()));
    raft.trigger().transfer_leader(2).await.unwrap();
    sleep(Duration::from_secs(60)).await;
    assert_eq!(write(&raft).await, Err(ForwardReason::LeadershipTransfer));
}

type Node = Raft<TypeConfig, MemoryStore>;

async fn start_node(lease_ms: u64, round_trip: Duration) -> Node {
    let config = Config {
        heartbeat_interval: 75,
        election_timeout_min: 300,
        election_timeout_max: lease_ms,
        enable_elect: false,
        ..Config::default()
    };
    let store = MemoryStore::default();
    Raft::new(1, Arc::new(config), AgreeingPeers { round_trip }, store.clone(), store).await.unwrap()
}

async fn start_leader(lease_ms: u64, round_trip: Duration) -> Node {
    let raft = start_node(lease_ms, round_trip).await;
    raft.initialize(BTreeMap::from([1, 2, 3].map(|id| (id, NodeRecord::default())))).await.unwrap();
    raft.wait(None).applied_index_at_least(Some(1), "the first entry is applied").await.unwrap();
    raft
}

async fn write(raft: &Node) -> Result<(), ForwardReason> {
    let written = raft.client_write(Proposal(Bytes::new())).await;
    written.map(drop).map_err(|error| error.into_forward_to_leader().unwrap().reason)
}

/// Peers that grant every vote and accept every append, but never receive a leadership transfer.
#[derive(Clone, Copy)]
struct AgreeingPeers {
    round_trip: Duration,
}

impl RaftNetworkFactory<TypeConfig> for AgreeingPeers {
    type Network = Self;

    async fn new_client(&mut self, _: u64, _: &NodeRecord) -> Self {
        *self
    }
}

impl RaftNetworkV2<TypeConfig> for AgreeingPeers {
    type SnapshotData = Box<dyn OpenFile>;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        sleep(self.round_trip).await;
        Ok(Ok(rpc.last_log_id()))
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        sleep(self.round_trip).await;
        Ok(VoteResponse::new(rpc.vote, None, true))
    }

    async fn full_snapshot(
        &mut self,
        _: Vote,
        _: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        Err(cancel.await.into())
    }
}

/// A log that only grows, and a state machine without state.
#[derive(Clone, Default)]
struct MemoryStore(Arc<Mutex<Vec<Entry>>>);

impl RaftLogReader<TypeConfig> for MemoryStore {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        Ok(self.0.lock().iter().filter(|entry| range.contains(&entry.log_id.index)).cloned().collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(None)
    }
}

impl RaftLogStorage<TypeConfig> for MemoryStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        Ok(LogState::default())
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, _: &Vote) -> io::Result<()> {
        Ok(())
    }

    async fn append<I: IntoIterator<Item = Entry> + Send>(
        &mut self,
        entries: I,
        flushed: IOFlushed<TypeConfig>,
    ) -> io::Result<()> {
        self.0.lock().extend(entries);
        flushed.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, _: Option<LogId>) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn purge(&mut self, _: LogId) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

impl RaftStateMachine<TypeConfig> for MemoryStore {
    type SnapshotData = Box<dyn OpenFile>;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok(Default::default())
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + Send,
    {
        while let Some((_, responder)) = entries.try_next().await? {
            if let Some(responder) = responder {
                responder.send(Box::new(()));
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, _: &SnapshotMeta, _: Box<dyn OpenFile>) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(None)
    }
}

impl RaftSnapshotBuilder<TypeConfig> for MemoryStore {
    type SnapshotData = Box<dyn OpenFile>;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
