//! Spreads logouts to all nodes.
//!
//! A logout is sent directly to the reachable nodes, which needs no quorum. In addition, every node keeps
//! merging its list of ended sessions with the replicated list in both directions. A logout therefore becomes
//! durable when a quorum returns, provided that one of the nodes that received it is still running.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use gogate_cluster::{
    Cluster,
    state::{Record, RecordWrite, Records, Table},
};
use gogate_proxy::oidc::{EndedSessions, SessionId, Sessions};
use gogate_telemetry::clock::wall_clock_ms;
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::records::{RecordTable, RecordValue, Unreadable};

/// The ids of the ended sessions, and the cutoff up to which all sessions have ended.
const ENDED: RecordTable<EndedId> = RecordTable::new(Table::Sessions);

const TOPIC: &str = "session-logout";
const ENDED_KEY_PREFIX: &str = "ended/";
const CUTOFF_KEY: &str = "cutoff";
const TIMEOUT: Duration = Duration::from_secs(2);
/// Every refresh changes the table, so the lists are compared at most this often.
const MERGE_PAUSE: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const WRITES_PER_COMMAND_MAX: usize = 1000;

/// A session id, which is stored as JSON with sorted keys.
struct EndedId(SessionId);

impl RecordValue for EndedId {
    fn encode(&self) -> Vec<u8> {
        json!(self.0).to_string().into_bytes()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        SessionId::decode(bytes).map(Self)
    }
}

/// This node's copy of the replicated list.
#[derive(Default)]
struct StoredList {
    ended: EndedSessions,
    table_revision: u64,
    cutoff_revision: u64,
    /// The number of records of ended sessions and their highest revision. Every change alters one of them.
    summary: (usize, u64),
    /// The highest revision of an unreadable record for which this node has ended all sessions.
    unreadable_revision: u64,
    is_cutoff_unreadable: bool,
}

/// Loads the replicated list, and returns the task that keeps merging it with this node's list.
pub(super) fn start(cluster: Cluster, sessions: Arc<Sessions>) -> impl Future<Output = ()> {
    let receiver = Arc::clone(&sessions);
    cluster.serve_calls(TOPIC, move |request| {
        if let Ok(id) = serde_json::from_slice(&request) {
            receiver.end_locally(id);
        }
        std::future::ready(Bytes::new())
    });
    let mut stored = StoredList::default();
    stored.load(&cluster, &sessions);
    async move {
        loop {
            let mut revisions = cluster.record_revisions();
            stored.load_and_persist(&cluster, &sessions).await;
            let writes = stored.writes_to_reach(&sessions.ended());
            if !writes.is_empty()
                && let Err(error) = cluster.write_records(writes, TIMEOUT).await
            {
                tracing::debug!(%error, "cannot replicate the ended sessions; retrying");
            }
            if timeout(RETRY_INTERVAL, revisions.changed()).await.is_ok() {
                stored.load_and_persist(&cluster, &sessions).await;
                sleep(MERGE_PAUSE).await;
            }
        }
    }
}

/// Adds the replicated list of ended sessions to this node's list now.
pub(crate) fn load_ended(cluster: &Cluster, sessions: &Sessions) {
    StoredList::default().load(cluster, sessions);
}

/// Ends a session on all reachable nodes, and tries to make that durable. The merge repeats a failed write.
pub(super) async fn announce(cluster: &Cluster, id: SessionId) {
    let persist = async {
        let Ok(revision) = cluster.write_records(vec![record(&id)], TIMEOUT).await else { return };
        let mut revisions = cluster.record_revisions();
        let _ = timeout(TIMEOUT, revisions.wait_for(|applied| *applied >= revision)).await;
        cluster.keep_applied().await;
    };
    tokio::join!(cluster.call_live_members(TOPIC, EndedId(id).encode().into(), TIMEOUT), persist);
}

impl StoredList {
    /// Like [`Self::load`], but also syncs the commit index after a change. A node that restarts without its peers
    /// would otherwise accept the ended sessions again.
    async fn load_and_persist(&mut self, cluster: &Cluster, sessions: &Sessions) {
        let before = self.summary;
        self.load(cluster, sessions);
        if self.summary != before {
            cluster.keep_applied().await;
        }
    }

    /// Reads the replicated list if it has changed, and adds it to this node's list.
    fn load(&mut self, cluster: &Cluster, sessions: &Sessions) {
        if let Some(changed) = cluster.read(|state| self.copy_if_changed(state.records())) {
            let has_new_unreadable = self.replace(changed);
            sessions.add_ended(&self.ended);
            if has_new_unreadable {
                // An unreadable record could have ended any of the existing sessions.
                sessions.add_ended(&EndedSessions::all_before(wall_clock_ms()));
            }
        }
    }

    /// Copies the records of the list, so that they can be decoded without blocking the state. Returns `None` if the list has
    /// not changed.
    fn copy_if_changed(&mut self, records: &Records) -> Option<Vec<(Arc<str>, Record)>> {
        let revision = records.table_revision(Table::Sessions);
        if std::mem::replace(&mut self.table_revision, revision) == revision {
            return None;
        }
        let ended = || ENDED.undecoded(records, ENDED_KEY_PREFIX);
        let cutoff = records.get(Table::Sessions, CUTOFF_KEY);
        self.cutoff_revision = cutoff.map_or(0, |record| record.revision);
        let summary = ended().fold((0, self.cutoff_revision), |(count, highest), (_, record)| {
            (count + 1, record.revision.max(highest))
        });
        (std::mem::replace(&mut self.summary, summary) != summary).then(|| {
            let cutoff = cutoff.map(|record| (Arc::from(CUTOFF_KEY), record.clone()));
            ended().map(|(key, record)| (Arc::clone(key), record.clone())).chain(cutoff).collect()
        })
    }

    /// Replaces this copy of the list. Returns whether one of the `records` is unreadable and has not been seen before.
    fn replace(&mut self, records: Vec<(Arc<str>, Record)>) -> bool {
        let seen_revision = self.unreadable_revision;
        (self.ended, self.is_cutoff_unreadable) = (EndedSessions::default(), false);
        for (key, record) in records {
            let is_cutoff = &*key == CUTOFF_KEY;
            match ENDED.decode(&key, &record) {
                Ok(stored) if is_cutoff => self.ended.cutoff = stored.value.0,
                Ok(stored) => {
                    self.ended.ids.insert(stored.value.0);
                }
                Err(Unreadable { revision, .. }) => {
                    self.unreadable_revision = self.unreadable_revision.max(revision);
                    self.is_cutoff_unreadable |= is_cutoff;
                }
            }
        }
        self.unreadable_revision > seen_revision
    }

    fn writes_to_reach(&self, local: &EndedSessions) -> Vec<RecordWrite> {
        let missing =
            local.ids.difference(&self.ended.ids).filter(|id| id.ends_ms > wall_clock_ms()).map(record);
        // An unreadable cutoff is not replaced, so the ids below this node's cutoff must stay too.
        if self.is_cutoff_unreadable {
            return missing.take(WRITES_PER_COMMAND_MAX).collect();
        }
        let cutoff = (local.cutoff > self.ended.cutoff)
            .then(|| ENDED.put(CUTOFF_KEY, &EndedId(local.cutoff)).if_revision(self.cutoff_revision));
        let covered = self.ended.ids.range(..=local.cutoff).map(|id| ENDED.remove(key(id)));
        cutoff.into_iter().chain(covered).chain(missing).take(WRITES_PER_COMMAND_MAX).collect()
    }
}

fn key(id: &SessionId) -> String {
    format!("{ENDED_KEY_PREFIX}{id}")
}

fn record(id: &SessionId) -> RecordWrite {
    ENDED.put(key(id), &EndedId(*id)).expiring_in(id.time_left(wall_clock_ms()) + Sessions::RETENTION)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::state_with;

    const ID: &str = r#"{"e":2,"l":1,"r":3}"#;

    /// Loads a list with the given keys and values, and returns whether all sessions must end.
    fn load(list: &mut StoredList, values: &[(&'static str, &'static str)]) -> bool {
        let writes = values.iter().map(|&(key, value)| RecordWrite::put(Table::Sessions, key, value));
        let changed = list.copy_if_changed(state_with(writes).records()).unwrap();
        list.replace(changed)
    }

    #[test]
    fn an_id_keeps_its_released_encoding() {
        assert_eq!(EndedId::decode(ID.as_bytes()).unwrap().encode(), ID.as_bytes());
    }

    #[test]
    fn an_unreadable_logout_ends_all_sessions_once() {
        let values = [("owner/1-3", "?"), ("ended/1-3", ID), ("ended/4-5", "?"), (CUTOFF_KEY, ID)];
        let mut list = StoredList::default();
        assert_eq!([2, 3, 4].map(|count| load(&mut list, &values[..count])), [false, true, false]);
        assert_eq!(list.ended.ids.first(), Some(&list.ended.cutoff));
    }

    #[test]
    fn an_unreadable_cutoff_is_not_replaced() {
        let (mut list, local) = (StoredList::default(), EndedSessions::all_before(10));
        assert!(!load(&mut list, &[("ended/1-3", ID)]));
        assert_eq!(list.writes_to_reach(&local).len(), 2);
        assert!(load(&mut list, &[("ended/1-3", ID), (CUTOFF_KEY, "?")]));
        assert!(list.writes_to_reach(&local).is_empty());
    }
}
