//! Delays a change of voters until the new majority has the contents of all published sites.
//!
//! The contents are not in the log, so a node that has caught up with the log may still lack them.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::join_all;
use gogate_proto::v1;

use crate::{
    consensus::group::RaftGroup,
    raft::Replica,
    state::{NodeId, Table},
};

/// The topic under which a node reports the revision of the sites whose contents are all on its disk.
pub const SITE_CONTENTS_TOPIC: &str = "site-contents";

const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct SiteContentsCheck {
    pub(crate) group: RaftGroup,
    pub(crate) replica: Arc<Replica>,
    /// Returns the revision that this node has reported for [`SITE_CONTENTS_TOPIC`].
    pub(crate) local_revision: Box<dyn Fn() -> u64 + Send + Sync>,
}

impl SiteContentsCheck {
    /// Returns an error unless a majority of `voters` has all contents.
    pub(crate) async fn require_majority(&self, voters: &BTreeSet<NodeId>) -> Result<(), String> {
        let Some(revision) = self.sites_revision() else { return Ok(()) };
        let queries: Vec<_> = voters.iter().map(|id| self.has_contents(*id, revision)).collect();
        let holders = join_all(queries).await.into_iter().filter(|has_contents| *has_contents).count();
        if self.sites_revision() != Some(revision) {
            return Err("a site is being published".to_owned());
        }
        if holders * 2 > voters.len() {
            return Ok(());
        }
        Err(format!(
            "only {holders} of the {} future voters have the files of all published sites: wait until the others \
             have fetched them, or run `gogate site delete` for a site whose files are lost",
            voters.len()
        ))
    }

    /// Returns `None` if there are no sites.
    fn sites_revision(&self) -> Option<u64> {
        self.replica.read(|state| {
            let records = state.records();
            (records.count(Table::Sites) > 0).then(|| records.table_revision(Table::Sites))
        })
    }

    async fn has_contents(&self, id: NodeId, revision: u64) -> bool {
        if id == self.group.id() {
            return (self.local_revision)() >= revision;
        }
        let Some(link) = self.group.link_to_member(id) else { return false };
        let request =
            link.request(v1::EnforcementRequest { topic: SITE_CONTENTS_TOPIC.into(), revision }, None);
        let timeout = self.group.latency().extend_timeout(REPLY_TIMEOUT);
        let reply = tokio::time::timeout(timeout, link.client().enforcement(request)).await;
        matches!(reply, Ok(Ok(reply)) if reply.get_ref().enforced)
    }
}
