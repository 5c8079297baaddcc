//! Replicates purges of the response cache, and applies them on this node.
//!
//! The cluster retains the latest purges, and removes the oldest first. A node has therefore missed no purge
//! as long as the last purge that it applied is still retained. Otherwise the node empties its cache.

use std::{sync::Arc, time::Duration};

use gogate_cluster::{
    Cluster, RecordError,
    state::{RecordWrite, Records, Table},
};
use gogate_proxy::{Proxy, Purge};

use crate::records::RecordTable;

const PURGES: RecordTable<Purge> = RecordTable::new(Table::CachePurges);

const ENFORCEMENT_TOPIC: &str = "cache purges";
/// This many purges of the maximum size fit into their table.
const RETAINED_PURGES_MAX: usize = 512;

/// A node's position in the sequence of purges.
#[derive(Debug, Default)]
struct PurgeCursor {
    table_revision: u64,
    /// The key of the last purge that was applied. Keys are random, and never written twice.
    last_key: Option<Arc<str>>,
}

/// Commits a purge and waits until every live node has applied it. Returns the names of the other nodes.
pub async fn purge_all_nodes(
    cluster: &Cluster,
    purge: &Purge,
    timeout: Duration,
) -> Result<Vec<String>, RecordError> {
    let mut writes = cluster.read(|state| remove_oldest_purges(state.records()));
    writes.push(PURGES.put(format!("{:032x}", rand::random::<u128>()), purge));
    let revision = cluster.write_records(writes, timeout).await?;
    Ok(cluster.wait_until_enforced(ENFORCEMENT_TOPIC, revision).await)
}

fn remove_oldest_purges(records: &Records) -> Vec<RecordWrite> {
    let mut purges: Vec<_> = records.iter(Table::CachePurges).collect();
    purges.sort_unstable_by_key(|(_, record)| record.revision);
    purges.truncate((purges.len() + 1).saturating_sub(RETAINED_PURGES_MAX));
    purges.into_iter().map(|(key, _)| PURGES.remove(Arc::clone(key))).collect()
}

/// Applies the cluster's purges to this node's cache for as long as the node runs.
pub async fn apply_purges(cluster: Cluster, proxy: Arc<Proxy>) {
    let (mut revisions, mut cursor) = (cluster.record_revisions(), PurgeCursor::default());
    loop {
        let purges = cluster.read(|state| cursor.advance(state.records()));
        if !purges.is_empty() {
            let proxy = Arc::clone(&proxy);
            if tokio::task::spawn_blocking(move || proxy.purge_cache(&purges)).await.is_err() {
                return;
            }
        }
        cluster.mark_enforced(ENFORCEMENT_TOPIC, cursor.table_revision);
        if revisions.changed().await.is_err() {
            return;
        }
    }
}

impl PurgeCursor {
    /// Returns the purges that this node has not applied yet.
    fn advance(&mut self, records: &Records) -> Vec<Purge> {
        let table_revision = records.table_revision(Table::CachePurges);
        let applied = match &self.last_key {
            Some(key) => records.get(Table::CachePurges, key).map(|record| record.revision),
            None => (records.count(Table::CachePurges) < RETAINED_PURGES_MAX).then_some(0),
        };
        if applied == Some(table_revision) {
            return Vec::new();
        }
        let newest = records.iter(Table::CachePurges).max_by_key(|(_, record)| record.revision);
        *self = Self { table_revision, last_key: newest.map(|(key, _)| Arc::clone(key)) };
        let Some(applied) = applied else { return vec![Purge::Everything] };
        let new = records.iter(Table::CachePurges).filter(|(_, record)| record.revision > applied);
        // An unreadable purge, such as a kind that a later release adds, could select any response.
        new.map(|(key, record)| PURGES.decode(key, record).map_or(Purge::Everything, |purge| purge.value))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::state_with;

    #[test]
    fn an_unreadable_purge_empties_the_cache_once() {
        let state = state_with([
            RecordWrite::put(Table::CachePurges, "1", r#"{"tag":"news"}"#),
            RecordWrite::put(Table::CachePurges, "2", r#"{"future_kind":"news"}"#),
        ]);
        let mut cursor = PurgeCursor::default();
        assert_eq!(cursor.advance(state.records()), [Purge::Tag("news".into()), Purge::Everything]);
        assert!(cursor.advance(state.records()).is_empty());
    }
}
