//! Spreads logouts to all nodes.
//!
//! A logout is sent directly to the reachable nodes, which needs no quorum. In addition, every node keeps
//! merging its list of ended sessions with the replicated list in both directions. A logout therefore becomes
//! durable when a quorum returns, provided that one of the nodes that received it is still running.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use gogate_cluster::{
    Cluster,
    state::{RecordWrite, Table},
};
use gogate_proxy::oidc::{EndedSessions, SessionId, Sessions};
use gogate_telemetry::clock::wall_clock_ms;
use serde_json::json;
use tokio::time::{sleep, timeout};

const TOPIC: &str = "session-logout";
const ENDED_KEY_PREFIX: &str = "ended/";
const CUTOFF_KEY: &str = "cutoff";
const TIMEOUT: Duration = Duration::from_secs(2);
/// Every refresh changes the table, so the lists are compared at most this often.
const MERGE_PAUSE: Duration = Duration::from_millis(250);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const WRITES_PER_COMMAND_MAX: usize = 1000;

/// This node's copy of the replicated list.
#[derive(Default)]
struct StoredList {
    ended: EndedSessions,
    table_revision: u64,
    cutoff_revision: u64,
    /// The number of records of ended sessions and their highest revision. Every change alters one of them.
    summary: (usize, u64),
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
    tokio::join!(cluster.call_live_members(TOPIC, encode(&id), TIMEOUT), persist);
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
        let changed = cluster.read(|state| {
            let records = state.records();
            let revision = records.table_revision(Table::Sessions);
            if std::mem::replace(&mut self.table_revision, revision) == revision {
                return None;
            }
            let ended = || {
                records
                    .iter_from(Table::Sessions, ENDED_KEY_PREFIX)
                    .take_while(|(key, _)| key.starts_with(ENDED_KEY_PREFIX))
            };
            let cutoff = records.get(Table::Sessions, CUTOFF_KEY);
            self.cutoff_revision = cutoff.map_or(0, |record| record.revision);
            let summary = ended().fold((0, self.cutoff_revision), |(count, highest), (_, record)| {
                (count + 1, record.revision.max(highest))
            });
            let values = || {
                (
                    ended().map(|(_, record)| record.value.clone()).collect::<Vec<_>>(),
                    cutoff.map(|record| record.value.clone()),
                )
            };
            (std::mem::replace(&mut self.summary, summary) != summary).then(values)
        });
        if let Some((ids, cutoff)) = changed {
            let decode = |value: Bytes| serde_json::from_slice::<SessionId>(&value).ok();
            self.ended = EndedSessions {
                ids: ids.into_iter().filter_map(decode).collect(),
                cutoff: cutoff.and_then(decode).unwrap_or_default(),
            };
            sessions.add_ended(&self.ended);
        }
    }

    fn writes_to_reach(&self, local: &EndedSessions) -> Vec<RecordWrite> {
        let cutoff = (local.cutoff > self.ended.cutoff).then(|| {
            RecordWrite::put(Table::Sessions, CUTOFF_KEY, encode(&local.cutoff))
                .if_revision(self.cutoff_revision)
        });
        let covered =
            self.ended.ids.range(..=local.cutoff).map(|id| RecordWrite::remove(Table::Sessions, key(id)));
        let missing =
            local.ids.difference(&self.ended.ids).filter(|id| id.ends_ms > wall_clock_ms()).map(record);
        cutoff.into_iter().chain(covered).chain(missing).take(WRITES_PER_COMMAND_MAX).collect()
    }
}

fn key(id: &SessionId) -> String {
    format!("{ENDED_KEY_PREFIX}{id}")
}

fn encode(id: &SessionId) -> Bytes {
    json!(id).to_string().into()
}

fn record(id: &SessionId) -> RecordWrite {
    RecordWrite::put(Table::Sessions, key(id), encode(id))
        .expiring_in(id.time_left(wall_clock_ms()) + Sessions::RETENTION)
}
