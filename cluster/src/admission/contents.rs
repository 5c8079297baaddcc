//! Delays a change of voters until the new majority has the contents that records refer to.
//!
//! The contents are not in the log, so a node that has caught up with the log may still lack them.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::join_all;
use gogate_proto::v1;

use crate::{
    consensus::group::RaftGroup,
    raft::Replica,
    state::{EXTERNAL_CONTENTS, ExternalContents, NodeId, State, Table},
};

const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct ContentsCheck {
    pub(crate) group: RaftGroup<State>,
    pub(crate) replica: Arc<Replica<State>>,
    /// Returns the revision that this node has reported for a topic.
    pub(crate) local_revision: Box<dyn Fn(&str) -> u64 + Send + Sync>,
}

impl ContentsCheck {
    /// Returns an error unless a majority of `voters` has all contents.
    pub(crate) async fn require_majority(&self, voters: &BTreeSet<NodeId>) -> Result<(), String> {
        for ExternalContents { table, topic, description, remedy } in EXTERNAL_CONTENTS {
            let Some(revision) = self.revision_unless_empty(*table) else { continue };
            let queries: Vec<_> = voters.iter().map(|id| self.has_contents(*id, topic, revision)).collect();
            let holders = join_all(queries).await.into_iter().filter(|has_contents| *has_contents).count();
            if self.revision_unless_empty(*table) != Some(revision) {
                return Err(format!("{description} are changing"));
            }
            if holders * 2 <= voters.len() {
                return Err(format!(
                    "only {holders} of the {} future voters have {description}: wait until the others have fetched \
                     them, or {remedy}",
                    voters.len()
                ));
            }
        }
        Ok(())
    }

    fn revision_unless_empty(&self, table: Table) -> Option<u64> {
        self.replica.read(|state| {
            let records = state.records();
            (records.count(table) > 0).then(|| records.table_revision(table))
        })
    }

    async fn has_contents(&self, id: NodeId, topic: &str, revision: u64) -> bool {
        if id == self.group.id() {
            return (self.local_revision)(topic) >= revision;
        }
        let Some(link) = self.group.link_to_member(id) else { return false };
        let request = link.request(v1::EnforcementRequest { topic: topic.to_owned(), revision }, None);
        let timeout = self.group.latency().extend_timeout(REPLY_TIMEOUT);
        let reply = tokio::time::timeout(timeout, link.client().enforcement(request)).await;
        matches!(reply, Ok(Ok(reply)) if reply.get_ref().enforced)
    }
}
