//! Tests of the log's durability rules, using a store whose syncs the test completes one at a time.

use std::{ops::Range, path::Path, time::Duration};

use bytes::Bytes;
use futures_util::poll;
use openraft::{Membership, raft::AppendEntriesRequest, storage::RaftLogStorageExt};

use super::{super::Proposal, *};
use crate::storage::{MemoryLog, Meta};

fn log_id(term: u64, index: u64) -> LogId {
    convert::log_id_from_position(codec::LogPosition { term, node: 1, index })
}

fn blank_entries(term: u64, range: Range<u64>) -> Vec<Entry> {
    let entry = |index| Entry { log_id: log_id(term, index), payload: EntryPayload::Blank };
    range.map(entry).collect()
}

fn command_entry(index: u64) -> Entry {
    let payload = EntryPayload::Normal(Proposal(codec::encode(&0_u8)));
    Entry { log_id: log_id(1, index), payload }
}

/// Returns a data format tracker without a directory. None is needed, because entries in the oldest format do
/// not create a version file.
fn in_memory_format_tracker() -> Arc<Formats> {
    Arc::new(Formats::open(Path::new(""), codec::FORMAT).unwrap())
}

fn open(store: &Arc<MemoryLog>, covered: &watch::Sender<Option<u64>>) -> RaftLog {
    let log = RaftLog::open(
        store.clone(),
        in_memory_format_tracker(),
        Arc::default(),
        Arc::default(),
        covered.subscribe(),
        LogSpace::default(),
        watch::channel(false).1,
    );
    log.unwrap().0
}

/// A log store whose syncs block until the test sends their result.
struct ManualSyncLogStore {
    log: MemoryLog,
    barriers: Mutex<std::sync::mpsc::Receiver<bool>>,
    /// If this is set, the next read blocks until the sender is dropped.
    read_gate: Arc<Mutex<Option<std::sync::mpsc::Receiver<()>>>>,
}

impl ManualSyncLogStore {
    fn open() -> (RaftLog, std::sync::mpsc::Sender<bool>) {
        Self::open_with_gate(Arc::default())
    }

    fn open_with_gate(
        read_gate: Arc<Mutex<Option<std::sync::mpsc::Receiver<()>>>>,
    ) -> (RaftLog, std::sync::mpsc::Sender<bool>) {
        let (end, barriers) = std::sync::mpsc::channel();
        let disk = Self { log: MemoryLog::default(), barriers: Mutex::new(barriers), read_gate };
        let covered = watch::channel(Some(u64::MAX)).1;
        let log = RaftLog::open(
            Arc::new(disk),
            in_memory_format_tracker(),
            Arc::default(),
            Arc::default(),
            covered,
            LogSpace::default(),
            watch::channel(false).1,
        );
        (log.unwrap().0, end)
    }
}

impl LogStore for ManualSyncLogStore {
    fn indexes(&self) -> Range<u64> {
        self.log.indexes()
    }
    fn append(&self, first: u64, records: &[Bytes]) -> Result<(), StorageError> {
        self.log.append(first, records)
    }
    fn truncate(&self, index: u64) -> Result<(), StorageError> {
        self.log.truncate(index)
    }
    fn purge(&self, index: u64) -> Result<(), StorageError> {
        self.log.purge(index)
    }
    fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>, StorageError> {
        let gate = self.read_gate.lock().take();
        assert!(gate.is_none_or(|gate| gate.recv().is_err()));
        self.log.read(range)
    }
    fn put(&self, meta: Meta, value: Option<&[u8]>) -> Result<(), StorageError> {
        self.log.put(meta, value)
    }
    fn get(&self, meta: Meta) -> Result<Option<Bytes>, StorageError> {
        self.log.get(meta)
    }
    fn barrier(&self) -> Result<(), StorageError> {
        match self.barriers.lock().recv() {
            Ok(true) => Ok(()),
            Ok(false) | Err(_) => {
                Err(StorageError::Io { path: "disk".into(), source: io::Error::other("full") })
            }
        }
    }
}

#[tokio::test]
async fn a_read_returns_the_entries_that_leave_the_cache_while_it_reads_the_disk() {
    let (gate, gated) = std::sync::mpsc::channel();
    let (mut log, barrier) = ManualSyncLogStore::open_with_gate(Arc::new(Mutex::new(Some(gated))));
    (0..10).for_each(|_| barrier.send(true).unwrap());
    log.blocking_append(blank_entries(1, 0..5_000)).await.unwrap();
    let shared = log.shared.clone();
    let mut read = std::pin::pin!(shared.read(0..5_000, usize::MAX));
    assert!(poll!(&mut read).is_pending());
    log.blocking_append(blank_entries(1, 5_000..6_000)).await.unwrap();
    drop(gate);
    assert!(read.await.unwrap().iter().map(|entry| entry.log_id.index).eq(0..5_000));
}

#[tokio::test]
async fn a_failed_sync_is_reported_without_another_write() {
    let (mut log, barrier) = ManualSyncLogStore::open();
    let view = log.view();
    log.append([command_entry(0)], IOFlushed::noop()).await.unwrap();
    let mut failed = std::pin::pin!(view.wait_for_write_error());
    assert!(poll!(&mut failed).is_pending());
    barrier.send(false).unwrap();
    assert!(failed.await.contains("full"));
}

#[tokio::test]
async fn an_entry_is_readable_immediately_and_durable_after_the_sync() {
    let (mut log, barrier) = ManualSyncLogStore::open();
    let (mut first, mut second) = (log.watch_durable_index(), log.watch_durable_index());
    log.append([command_entry(0)], IOFlushed::noop()).await.unwrap();
    log.append([command_entry(1)], IOFlushed::noop()).await.unwrap();
    assert_eq!(
        log.shared.read(0..2, usize::MAX).await.unwrap().len(),
        2,
        "replication must see unsynced entries"
    );
    let (mut first, mut second) =
        (std::pin::pin!(first.wait_until_durable(0)), std::pin::pin!(second.wait_until_durable(1)));
    assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending());
    barrier.send(true).unwrap();
    first.await.unwrap();
    // Allow a second sync, in case the two appends did not share the first.
    barrier.send(true).unwrap();
    second.await.unwrap();
}

#[tokio::test]
async fn an_append_is_reported_as_flushed_only_after_its_sync() {
    let membership = EntryPayload::Membership(Membership::default());
    for entry in [Entry { log_id: log_id(1, 0), payload: membership }, command_entry(0)] {
        let (mut log, barrier) = ManualSyncLogStore::open();
        let mut durable = log.watch_durable_index();
        let mut append = std::pin::pin!(log.blocking_append([entry]));
        assert!(poll!(&mut append).is_pending());
        barrier.send(true).unwrap();
        append.await.unwrap();
        assert!(poll!(std::pin::pin!(durable.wait_until_durable(0))).is_ready());
    }
}

#[tokio::test]
async fn an_entry_is_never_durable_after_a_failed_sync() {
    let (mut log, barrier) = ManualSyncLogStore::open();
    let mut durable = log.watch_durable_index();
    log.append([command_entry(0)], IOFlushed::noop()).await.unwrap();
    barrier.send(false).unwrap();
    durable.wait_until_durable(0).await.unwrap_err();
    log.save_vote(&Vote::new(2, 2)).await.unwrap_err();
}

#[tokio::test]
async fn an_entry_appended_after_truncation_needs_its_own_sync() {
    let (mut log, barrier) = ManualSyncLogStore::open();
    barrier.send(true).unwrap();
    log.blocking_append([command_entry(0), command_entry(1), command_entry(2)]).await.unwrap();
    log.truncate_after(Some(log_id(1, 0))).await.unwrap();
    let mut durable = log.watch_durable_index();
    durable.wait_until_durable(0).await.unwrap();
    log.append([command_entry(1)], IOFlushed::noop()).await.unwrap();
    let mut again = std::pin::pin!(durable.wait_until_durable(1));
    assert!(poll!(&mut again).is_pending());
    barrier.send(true).unwrap();
    again.await.unwrap();
}

#[tokio::test]
async fn nothing_is_purged_before_its_snapshot_is_on_the_disk() {
    let (snapshots, _) = watch::channel(None);
    let store = Arc::new(MemoryLog::default());
    let mut log = open(&store, &snapshots);
    let mut other = log.clone();
    log.blocking_append(blank_entries(1, 0..6)).await.unwrap();
    {
        let mut purge = std::pin::pin!(log.purge(log_id(1, 3)));
        assert!(poll!(&mut purge).is_pending());
        // Save a vote only to wait until the writer thread has processed all earlier requests.
        other.save_vote(&Vote::new(1, 1)).await.unwrap();
        assert_eq!((store.indexes(), store.get(Meta::Purged).unwrap()), (0..6, None));
        snapshots.send_replace(Some(3));
        purge.await.unwrap();
    }
    // The writer deletes purged entries in the background, so poll for the result.
    let removed = async {
        while store.indexes() != (4..6) {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), removed).await.unwrap();
    drop(snapshots);
    log.purge(log_id(1, 4)).await.unwrap_err();
    assert_eq!(store.indexes(), 4..6);
}

#[tokio::test]
async fn an_entry_in_an_unsupported_format_is_not_written() {
    let folder = tempfile::tempdir().unwrap();
    let formats = Arc::new(Formats::open(folder.path(), 5).unwrap());
    let store = Arc::new(MemoryLog::default());
    let (covered, _) = watch::channel(None);
    let log = RaftLog::open(
        store.clone(),
        formats,
        Arc::default(),
        Arc::default(),
        covered.subscribe(),
        LogSpace::default(),
        watch::channel(false).1,
    );
    let (mut log, _) = log.unwrap();
    let entry = |index, format| {
        let batch = codec::encode_in(format, &0_u8);
        let payload = EntryPayload::Normal(Proposal(batch));
        [Entry { log_id: log_id(1, index), payload }]
    };
    log.blocking_append(entry(0, 5)).await.unwrap();
    // The append recorded format 5 in the directory, so a build that supports only format 4 must refuse to
    // open it.
    Formats::open(folder.path(), 4).unwrap_err();
    log.blocking_append(entry(1, 6)).await.unwrap_err();
    log.blocking_append(entry(1, 5)).await.unwrap_err();
    assert_eq!(store.indexes(), 0..1);
    Formats::open(folder.path(), 5).unwrap();
}

#[tokio::test]
async fn entries_replaced_by_a_snapshot_are_deleted_even_after_a_crash() {
    let (snapshots, _) = watch::channel(Some(9));
    let store = Arc::new(MemoryLog::default());
    let mut log = open(&store, &snapshots);
    log.blocking_append(blank_entries(1, 0..20)).await.unwrap();
    // A snapshot of a later term ends in the middle of this node's uncommitted entries.
    log.purge(log_id(2, 9)).await.unwrap();
    assert_eq!(store.indexes(), 0..0);
    log.blocking_append(blank_entries(2, 10..12)).await.unwrap();
    assert_eq!(store.indexes(), 10..12);

    // Repeat the case with a crash after the purge was recorded but before the entries were deleted.
    let store = Arc::new(MemoryLog::default());
    let mut log = open(&store, &snapshots);
    log.blocking_append(blank_entries(1, 0..20)).await.unwrap();
    store.put(Meta::Purged, Some(&codec::encode(&convert::position_from_log_id(log_id(2, 9))))).unwrap();
    let mut log = open(&store, &snapshots);
    assert_eq!(store.indexes(), 0..0);
    log.blocking_append(blank_entries(2, 10..12)).await.unwrap();
    assert_eq!(log.get_log_state().await.unwrap().last_log_id, Some(log_id(2, 11)));
}

#[tokio::test]
async fn a_log_that_a_snapshot_has_replaced_is_emptied_at_the_next_start() {
    let (snapshots, _) = watch::channel(Some(9));
    let store = Arc::new(MemoryLog::default());
    open(&store, &snapshots).blocking_append(blank_entries(1, 0..20)).await.unwrap();
    for (applied, expected) in [(log_id(1, 9), 0..20), (log_id(2, 9), 0..0)] {
        let mut log = open(&store, &snapshots);
        log.align_with_snapshot(Some(applied)).await.unwrap();
        assert_eq!(store.indexes(), expected);
        assert_eq!(log.read_committed().await.unwrap(), Some(applied));
    }
}

#[tokio::test]
async fn the_view_of_a_closed_log_has_no_last_entry() {
    let (store, covered) = (Arc::new(MemoryLog::default()), watch::Sender::new(None));
    let mut log = open(&store, &covered);
    let view = log.view();
    assert_eq!(view.last_log_id(), None);
    log.blocking_append(blank_entries(1, 0..3)).await.unwrap();
    assert_eq!(view.last_log_id(), Some(log_id(1, 2)));
    drop(log);
    // The writer thread exits asynchronously after the log is dropped.
    let closed = async {
        while view.last_log_id().is_some() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), closed).await.unwrap();
}

#[tokio::test]
async fn a_message_is_compared_with_the_log_by_ids_and_contents() {
    let (store, covered) = (Arc::new(MemoryLog::default()), watch::Sender::new(None));
    let mut log = open(&store, &covered);
    log.blocking_append(blank_entries(1, 0..10)).await.unwrap();
    log.save_committed(Some(log_id(1, 4))).await.unwrap();
    let view = log.view();
    let compare = async |previous, entries, leader_commit| {
        let vote = Vote::new_committed(3, 1);
        view.compare_append(&AppendEntriesRequest {
            vote,
            prev_log_id: Some(previous),
            entries,
            leader_commit,
        })
        .await
        .unwrap()
    };
    assert_eq!(compare(log_id(1, 9), blank_entries(3, 10..12), None).await, LogMatch::Continues);
    assert_eq!(compare(log_id(1, 2), blank_entries(1, 3..12), None).await, LogMatch::Continues);
    assert_eq!(compare(log_id(3, 20), Vec::new(), None).await, LogMatch::Mismatch);
    assert_eq!(compare(log_id(3, 7), blank_entries(3, 8..9), None).await, LogMatch::Mismatch);
    assert_eq!(
        compare(log_id(1, 2), [blank_entries(1, 3..6), blank_entries(3, 6..8)].concat(), None).await,
        LogMatch::Replaces(6)
    );
    assert_eq!(compare(log_id(3, 4), Vec::new(), None).await, LogMatch::Contradicts(4));
    assert_eq!(compare(log_id(1, 2), blank_entries(3, 3..8), None).await, LogMatch::Contradicts(3));
    assert_eq!(compare(log_id(1, 1), Vec::new(), Some(log_id(3, 2))).await, LogMatch::Contradicts(2));
    assert_eq!(
        compare(log_id(1, 6), vec![command_entry(7)], None).await,
        LogMatch::Contradicts(7),
        "same id, other content"
    );
}

#[tokio::test]
async fn purging_a_committed_entry_during_a_log_comparison_is_not_reported_as_divergence() {
    let (store, covered) = (Arc::new(MemoryLog::default()), watch::Sender::new(None));
    open(&store, &covered).blocking_append(blank_entries(1, 0..10)).await.unwrap();
    // Reopen the log to empty its cache, so that `compare_append` has to read from the store.
    let mut log = open(&store, &covered);
    log.save_committed(Some(log_id(1, 9))).await.unwrap();
    store.purge(7).unwrap();
    let delayed = AppendEntriesRequest {
        vote: Vote::new_committed(1, 1),
        prev_log_id: Some(log_id(1, 4)),
        entries: Vec::new(),
        leader_commit: None,
    };
    assert_eq!(log.view().compare_append(&delayed).await.unwrap(), LogMatch::Continues);
}
