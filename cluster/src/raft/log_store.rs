//! The log as the library wants it, over a [`LogStore`].
//!
//! Job: one thread writes, in the order of the calls; everything queued when it wakes shares one barrier
//! (group commit). Invariants, each of which loses data when broken:
//!
//! - An append is reported as flushed only after the barrier that covers it, and callbacks run in log order;
//!   but for a leader's own batches of commands, see below.
//! - A vote is on the disk before anything that follows it is handed to the store, so no entry of a term
//!   survives that the node could deny having voted for.
//! - What is not written yet is always in the tail, so a reader never misses an entry between `append` and
//!   the disk: the tail only sheds entries that the store has taken.
//! - What is committed is never removed from the end, whatever a leader has in its place.
//! - Entries are removed from the beginning only once a snapshot that holds them is on the disk: when one is
//!   installed, the library asks for both at once, and a crash in between would leave a log without a beginning.
//! - A format that the node does not understand stops it before anything of it is written, and one that is new to
//!   the disk is noted there first (`storage::formats`).
//! - After the first error nothing more is written: every later call fails, and the core stops (`participation` opens
//!   all of it anew).
//!
//! # A leader replicates while its own disk writes
//!
//! The library replicates an entry once the leader's append is reported as flushed: two disks, one after the
//! other. So what this node proposes as the leader of its term is reported at once, and counts for a majority
//! before it is on this disk (Ongaro's thesis, 10.2.1, lets the leader's write run beside the others', and counts
//! it when it is done). What makes up for it is that nobody learns of such a commit before [`Durable`] says that
//! the entry is on this disk as well: the state machine applies it only then (so does every response and every
//! read, which wait for what is applied), and `network` holds a message back that tells a follower of it. So a
//! crash takes only what nobody was told of, and while this node lives it is a member whose log holds the entry:
//! it votes for none that lacks it, and a vote it gives is on the disk after the entry. What else the library does
//! on a commit is to go on with a change of the members, whose second step must not be proposed before the first
//! is safe: those entries, and the first one of a term, are reported when they are on the disk, as ever.
//!
//! Which index is committed is kept without a barrier of its own: it is a hint that lets a restarted node
//! show its last known state (P1), and one that is too old only makes it show less until a leader is heard.

mod tail;
#[cfg(test)]
mod tests;
mod view;
mod writer;

use std::{
    fmt::Debug,
    io,
    ops::{Bound, RangeBounds},
    sync::{Arc, atomic::Ordering},
};

use openraft::{
    Entry, EntryPayload, LogId, LogState, OptionalSend, RaftLogReader, Vote,
    storage::{LogFlushed, RaftLogStorage},
};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};

pub(super) use self::view::{Fit, LogView};
use self::{
    tail::{Shared, Tail},
    writer::{Done, Write, Writer, purge},
};
use super::{
    convert::{self, Failure},
    latency::Latency,
    types::TypeConfig,
};
use crate::{
    metrics::Durations,
    platform::{self, ThreadEnd},
    state::NodeId,
    storage::{Formats, LogStore, StorageError, codec},
};

/// Writes that wait for the writer. One batch of commands is on its way at a time, so this is hardly ever reached;
/// when it is, the core waits.
const WRITER_QUEUE: usize = 256;

/// One AppendEntries carries at most this, or one entry.
const READ_BYTES_MAX: usize = 1 << 20;

/// The log, its votes and its hints. Clones share everything: the library reads through them.
#[derive(Clone)]
pub(crate) struct RaftLog {
    shared: Arc<Shared>,
    writer: mpsc::Sender<Write>,
    /// The last index that is in a snapshot on the disk.
    covered: watch::Receiver<Option<u64>>,
    durable: Durable,
    taken: watch::Receiver<u64>,
}

/// How far the log is on this node's disk. Clones look at the same log.
#[derive(Clone)]
pub(crate) struct Durable {
    /// The index after the last entry that is on the disk; none: the disk has failed.
    end: watch::Receiver<Option<u64>>,
}

/// Has it kept how far the log is committed, without keeping the log open.
#[derive(Clone)]
pub(crate) struct CommittedKeeper {
    writer: mpsc::WeakSender<Write>,
}

// === impl CommittedKeeper ===

impl CommittedKeeper {
    /// Returns once a restart finds the log committed at least as far as it was applied before the call; or the
    /// disk has failed, which the core notices by itself.
    pub(crate) async fn keep(&self) {
        let Some(writer) = self.writer.upgrade() else { return };
        let (done, kept) = oneshot::channel();
        if writer.send(Write::KeepCommitted { done }).await.is_ok() {
            drop(writer);
            let _ = kept.await;
        }
    }
}

// === impl Durable ===

impl Durable {
    /// Of a log of which everything is on the disk.
    pub(crate) fn all() -> Self {
        Self { end: watch::channel(Some(u64::MAX)).1 }
    }

    /// Returns once the entry of `index` is on the disk.
    pub(crate) async fn reaches(&mut self, index: u64) -> io::Result<()> {
        let end = self.end.wait_for(|end| end.is_none_or(|end| end > index)).await;
        match end.map(|end| *end) {
            Ok(Some(_)) => Ok(()),
            Ok(None) | Err(_) => Err(gone()),
        }
    }
}

// === impl RaftLog ===

impl RaftLog {
    /// Reads what the store holds and starts the writer, whose thread ends when the last clone is dropped.
    /// `covered` is the last index that is in a snapshot on the disk; it ends when there will be no other.
    pub(crate) fn open(
        store: Arc<dyn LogStore>,
        formats: Arc<Formats>,
        fsync: Arc<Durations>,
        latency: Arc<Latency>,
        covered: watch::Receiver<Option<u64>>,
    ) -> Result<(Self, ThreadEnd), StorageError> {
        let tail = Tail::load(store.as_ref())?;
        if let Some(purged) = tail.purged {
            if *covered.borrow() < Some(purged.index) {
                return Err(StorageError::Damaged {
                    path: "log".into(),
                    problem: format!(
                        "it begins after {}, and the snapshot of what came before is missing or older",
                        purged.index
                    ),
                });
            }
            // A crash may have come between noting a purge and carrying it out.
            if store.indexes().start <= purged.index {
                purge(store.as_ref(), purged.index, tail.last == Some(purged))?;
            }
        }
        let (durable, durable_end) = watch::channel(Some(tail.next()));
        let (taken, taken_bytes) = watch::channel(0);
        let saved_vote = watch::Sender::new(Some(tail.vote.unwrap_or_default()));
        let shared =
            Arc::new(Shared { store, tail: Mutex::new(tail), saved_vote, failure: watch::Sender::new(None) });
        let (writer, writes) = mpsc::channel(WRITER_QUEUE);
        let own = Writer::new(shared.clone(), formats, fsync, latency, durable, taken);
        let thread = platform::spawn_thread("raft-log", own.run(writes))
            .map_err(|source| StorageError::Io { path: "the log's writer thread".into(), source })?;
        let durable = Durable { end: durable_end };
        Ok((Self { shared, writer, covered, durable, taken: taken_bytes }, thread))
    }

    pub(crate) fn durable(&self) -> Durable {
        self.durable.clone()
    }

    /// Bytes of entries that the store has taken since the start; told of once a MiB.
    pub(crate) fn taken(&self) -> watch::Receiver<u64> {
        self.taken.clone()
    }

    pub(crate) fn committed_keeper(&self) -> CommittedKeeper {
        CommittedKeeper { writer: self.writer.downgrade() }
    }

    /// What is applied is committed, whatever was noted of it. Called before the library starts.
    pub(super) fn note_applied(&self, applied: Option<LogId<NodeId>>) {
        let mut tail = self.shared.tail();
        tail.committed = tail.committed.max(applied);
    }

    pub(super) fn view(&self) -> LogView {
        LogView::new(&self.shared)
    }

    /// A node that led when it ended starts as a follower, like any (Raft paper, 5.2): it has voted in that term
    /// and no more. The library would let it lead on at once, with the first entry of the term for the one that
    /// a linearizable read has to wait for, and the hint of what is committed is older than what was
    /// acknowledged: such a read misses the newest writes. Only in memory: the next vote is for a higher term.
    pub(crate) fn step_down(&self, id: NodeId) {
        let mut tail = self.shared.tail();
        if let Some(vote) = tail.vote.as_mut().filter(|vote| vote.leader_id.node_id == id) {
            vote.committed = false;
        }
    }

    async fn write(&self, write: Write) -> Result<(), Failure> {
        self.writer.send(write).await.map_err(|_| convert::cannot_write(&gone()))
    }

    async fn write_and_wait(&self, write: impl FnOnce(Done) -> Write) -> Result<(), Failure> {
        let (done, written) = oneshot::channel();
        self.write(write(done)).await?;
        match written.await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => Err(convert::cannot_write(&error)),
            Err(_) => Err(convert::cannot_write(&gone())),
        }
    }
}

impl RaftLogReader<TypeConfig> for RaftLog {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry<TypeConfig>>, Failure> {
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(before) => before + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(last) => last + 1,
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        self.shared.read(start..end, usize::MAX).await
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry<TypeConfig>>, Failure> {
        self.shared.read(start..end, READ_BYTES_MAX).await
    }
}

impl RaftLogStorage<TypeConfig> for RaftLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, Failure> {
        let tail = self.shared.tail();
        Ok(LogState { last_purged_log_id: tail.purged, last_log_id: tail.last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<NodeId>) -> Result<(), Failure> {
        let record = codec::encode(&convert::vote_record(vote));
        self.write_and_wait(|done| Write::Vote { vote: record, done }).await?;
        self.shared.tail().vote = Some(*vote);
        self.shared.saved_vote.send_modify(|saved| *saved = saved.and(Some(*vote)));
        Ok(())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote<NodeId>>, Failure> {
        Ok(self.shared.tail().vote)
    }

    async fn save_committed(&mut self, committed: Option<LogId<NodeId>>) -> Result<(), Failure> {
        self.shared.tail().committed = committed;
        match committed {
            None => Ok(()),
            Some(id) => {
                let position = codec::encode(&convert::position(id));
                self.write(Write::Committed { position }).await
            }
        }
    }

    async fn read_committed(&mut self) -> Result<Option<LogId<NodeId>>, Failure> {
        Ok(self.shared.tail().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<TypeConfig>) -> Result<(), Failure>
    where
        I: IntoIterator<Item = Entry<TypeConfig>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut records = Vec::new();
        let mut first = None;
        let (mut early, mut format) = (true, 0);
        {
            let mut tail = self.shared.tail();
            for mut entry in entries {
                let proposed = match &mut entry.payload {
                    EntryPayload::Normal(proposal) => {
                        format = format.max(codec::format_of(&proposal.batch));
                        proposal.appended.take()
                    }
                    EntryPayload::Blank | EntryPayload::Membership(_) => None,
                };
                // What came over the network or concerns the members has none.
                early &= proposed.is_some();
                if let Some(appended) = proposed {
                    appended.store(true, Ordering::Release);
                }
                let record = codec::encode(&convert::entry_record(&entry));
                first.get_or_insert(entry.log_id.index);
                tail.push(entry, record.len());
                records.push(record);
            }
        }
        let Some(first) = first else {
            callback.log_io_completed(Ok(()));
            return Ok(());
        };
        let (early, flushed) = if early { (Some(callback), None) } else { (None, Some(callback)) };
        self.write(Write::Append { first, format, records, flushed }).await?;
        if let Some(early) = early {
            early.log_io_completed(Ok(()));
        }
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId<NodeId>) -> Result<(), Failure> {
        let from = log_id.index;
        if let Some(committed) = self.shared.tail().committed.filter(|committed| from <= committed.index) {
            let problem =
                format!("entry {from} is committed, as all are up to {}: it stays", committed.index);
            return Err(convert::cannot_write(&io::Error::other(problem)));
        }
        // Read first: the new last entry may lie on the disk only.
        let before = match from.checked_sub(1) {
            Some(last) => self.shared.read(last..from, usize::MAX).await?.pop().map(|entry| entry.log_id),
            None => None,
        };
        {
            let mut tail = self.shared.tail();
            tail.truncate(from);
            tail.last = before.or(tail.purged);
        }
        self.write_and_wait(|done| Write::Truncate { from, done }).await
    }

    async fn purge(&mut self, log_id: LogId<NodeId>) -> Result<(), Failure> {
        // The core waits here, and its state machine, which writes the snapshot, does not wait for the core.
        let mut covered = self.covered.clone();
        let on_disk = covered.wait_for(|covered| *covered >= Some(log_id.index)).await.is_ok();
        if !on_disk {
            return Err(convert::cannot_write(&io::Error::other("the state machine has ended")));
        }
        let all = self.shared.tail().purge(log_id);
        let position = codec::encode(&convert::position(log_id));
        self.write_and_wait(|done| Write::Purge { upto: log_id.index, all, position, done }).await
    }
}

fn gone() -> io::Error {
    io::Error::other("the log's writer has ended")
}
