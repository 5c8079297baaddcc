//! Decides whether a node with a fault should leave its traffic to another node.
//!
//! Nodes must never defer to each other, so that the best node stays ready. They are ordered first by the changes
//! that they know, and then by whether they run their whole document and by the entries that they have applied.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use gogate_cluster::{Cluster, MemberReport, state::NodeId};
use gogate_control::change_priority;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::peer_capacity;
use crate::context::{Context, SharedStartupState};

const TOPIC: &str = "served state";
const QUERY_TIMEOUT: Duration = Duration::from_millis(500);
/// The queries in the background can wait for distant peers, which a readiness probe cannot.
const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(4);
const BACKGROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Readiness probes cache the comparison of this node with its peers for this long.
const RESULT_TTL: Duration = Duration::from_millis(250);

/// A summary of the state from which a node serves requests. The node sends this summary to its peers even while it has left the consensus.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct ServedState {
    /// Whether the node has left the consensus.
    pub(crate) is_absent: bool,
    /// Whether the node can take over the traffic of another one.
    accepts_traffic: bool,
    /// If this is false, a lower revision is only a brief lag.
    may_miss_changes: bool,
    /// A number that grows with each change of the document, the registry or the secrets, and with each revocation. The index of the
    /// log does not suit, because it also grows with each tick, so that nodes whose disks fail together would all defer to one of them.
    revision: u64,
    /// Whether the node has the current version of every published site.
    #[serde(default)]
    has_all_sites: bool,
}

/// This node's position among its reachable peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Standing {
    /// No peer would serve the traffic better, even if this node has a fault.
    Best,
    /// A peer has a newer state. The text explains why changes do not reach this node.
    Behind(String),
    /// A peer runs the components of the document that fail on this node, or has a site that this node cannot fetch.
    Degraded,
}

impl Standing {
    pub(crate) async fn of(context: &Context) -> Self {
        let reason = context.cluster.behind();
        if has_missed_change(context) {
            return Self::Behind(
                reason.unwrap_or_else(|| "another node serves changes that have not reached it".to_owned()),
            );
        }
        let has_fault = reason.is_some()
            || !context.published.failed_parts().is_empty()
            || context.sites.lacks_current_version();
        if has_fault && has_better_peer(context).await {
            reason.map_or(Self::Degraded, Self::Behind)
        } else {
            Self::Best
        }
    }
}

/// This node's side of a comparison.
#[derive(Debug, Clone, Copy)]
struct LocalNode {
    is_behind: bool,
    has_failed_parts: bool,
    lacks_sites: bool,
    revision: u64,
    config_version: u64,
    applied: u64,
}

impl ServedState {
    fn of(context: &Context) -> Self {
        let Context { cluster, published, .. } = context;
        let is_draining = context.proxy.is_draining() || context.drain.has_begun();
        let is_member = !cluster.is_removed() && cluster.copied().is_none() && !cluster.is_outdated();
        let has_state = context.catch_up.reason_to_wait().is_none() && !context.sites.is_loading();
        let revisions = cluster.read(|state| {
            state.index() + state.consumers().restriction_revision() + state.sealed().revision()
        });
        let runs_document =
            published.version() > 0 || cluster.read(|state| state.documents().current_version() == 0);
        Self {
            is_absent: cluster.absence().is_some(),
            may_miss_changes: may_miss_changes(cluster),
            accepts_traffic: is_member && has_state && runs_document && !is_draining,
            revision: published.version() + revisions,
            has_all_sites: !context.sites.lacks_current_version(),
        }
    }
}

impl LocalNode {
    /// `served` is `None` for a peer of an earlier release, and `report` for a peer that has left the consensus.
    fn defers_to(self, served: Option<ServedState>, report: Option<&MemberReport>) -> bool {
        match served {
            Some(peer)
                if !peer.accepts_traffic || (peer.may_miss_changes && peer.revision < self.revision) =>
            {
                false
            }
            Some(peer) if self.is_behind && peer.revision > self.revision => true,
            _ => report.filter(|peer| !peer.draining && peer.config_error.is_empty()).is_some_and(|peer| {
                (self.is_behind && peer.applied > self.applied)
                    || (self.has_failed_parts && peer.config_version >= self.config_version)
                    || (self.lacks_sites
                        && served.is_some_and(|peer| peer.has_all_sites && !peer.may_miss_changes))
            }),
        }
    }
}

/// Lets the other nodes compare themselves with this one, and follows their states and their free memory.
pub async fn run(start: SharedStartupState) {
    let (context, weak_start) = (start.context.wait().await, Arc::downgrade(&start));
    let cluster = &context.cluster;
    cluster.serve_calls_while_absent(TOPIC);
    cluster.serve_calls(TOPIC, move |_| {
        let served = weak_start.upgrade().and_then(|start| start.context.get().map(ServedState::of));
        std::future::ready(Bytes::from(serde_json::to_vec(&served).unwrap_or_default()))
    });
    let weak_start = Arc::downgrade(&start);
    cluster.serve_calls(peer_capacity::TOPIC, move |_| {
        let report =
            weak_start.upgrade().and_then(|start| Some(peer_capacity::report(&start.context.get()?.cluster)));
        std::future::ready(report.unwrap_or_default())
    });
    let weak_start = Arc::downgrade(&start);
    cluster.serve_calls(change_priority::TOPIC, move |body| {
        if let Some(context) = weak_start.upgrade().as_ref().and_then(|start| start.context.get()) {
            context.views.change_priority.delay_changes(&body);
        }
        std::future::ready(Bytes::new())
    });
    tokio::join!(follow_peers_revision(context), context.views.peer_capacity.run(cluster));
}

/// Follows the states of the other nodes while changes may not reach this node.
async fn follow_peers_revision(context: &Context) {
    let cluster = &context.cluster;
    loop {
        let members = if may_miss_changes(cluster) { cluster.status().members } else { Vec::new() };
        // Learners do not query each other, because hundreds of them can lose the leader at once.
        let is_voter = members.iter().any(|member| member.id == cluster.node_id() && member.voter);
        let queries = members.iter().filter(|member| is_voter || member.voter).map(|member| async {
            let reply = cluster.call_member(member.id, TOPIC, Bytes::new(), BACKGROUND_TIMEOUT).await?;
            let peer =
                serde_json::from_slice::<ServedState>(&reply).ok().filter(|peer| peer.accepts_traffic)?;
            // A newer state counts at once, although other peers may hang.
            context.views.peers_revision.fetch_max(peer.revision, Relaxed);
            Some(peer.revision)
        });
        let newest = join_all(queries).await.into_iter().flatten().max();
        context.views.peers_revision.store(newest.unwrap_or(0), Relaxed);
        tokio::time::sleep(BACKGROUND_INTERVAL).await;
    }
}

fn may_miss_changes(cluster: &Cluster) -> bool {
    cluster.behind().is_some() || cluster.write_problem().is_some()
}

/// Returns whether a reachable peer serves a change that does not reach this node, however small the lag is.
fn has_missed_change(context: &Context) -> bool {
    let newest = context.views.peers_revision.load(Relaxed);
    newest > 0 && newest > ServedState::of(context).revision && may_miss_changes(&context.cluster)
}

/// Returns the states of the members that respond within `timeout`.
pub(crate) async fn query_served_states(
    cluster: &Cluster,
    timeout: Duration,
) -> BTreeMap<NodeId, ServedState> {
    let replies = cluster.call_live_members(TOPIC, Bytes::new(), timeout).await.into_iter();
    replies.filter_map(|(member, reply)| Some((member.id, serde_json::from_slice(&reply?).ok()?))).collect()
}

/// Returns whether another reachable node should receive the traffic instead of this one.
async fn has_better_peer(context: &Context) -> bool {
    let mut latest = context.peer_comparison.lock().await;
    if let Some((_, result)) = latest.filter(|(at, _)| at.elapsed() < RESULT_TTL) {
        return result;
    }
    let cluster = &context.cluster;
    let (reports, served) =
        tokio::join!(cluster.member_reports(QUERY_TIMEOUT), query_served_states(cluster, QUERY_TIMEOUT));
    let local = LocalNode {
        is_behind: cluster.behind().is_some(),
        has_failed_parts: !context.published.failed_parts().is_empty(),
        lacks_sites: context.sites.lacks_current_version(),
        revision: ServedState::of(context).revision,
        config_version: context.published.version(),
        applied: cluster.status().applied,
    };
    let mut peers = reports.iter().filter(|(member, _)| member.id != cluster.node_id());
    let result =
        peers.any(|(member, report)| local.defers_to(served.get(&member.id).copied(), report.as_ref()));
    *latest = Some((Instant::now(), result));
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a node in every combination of faults and progress.
    fn all_nodes() -> Vec<LocalNode> {
        let node = |bits: u64| LocalNode {
            is_behind: bits & 1 != 0,
            has_failed_parts: bits & 2 != 0,
            revision: bits >> 2 & 1,
            config_version: bits >> 3 & 1,
            applied: bits >> 4 & 1,
            lacks_sites: bits >> 5 != 0,
        };
        (0..64).map(node).collect()
    }

    fn defers(node: LocalNode, peer: LocalNode, draining: bool) -> bool {
        let report = MemberReport {
            config_version: peer.config_version,
            config_error: if peer.has_failed_parts { "a file is missing" } else { "" }.to_owned(),
            applied: peer.applied,
            draining,
            build: String::new(),
            file_error: String::new(),
            state: String::new(),
            format: 0,
            budgets: Vec::new(),
            difference: String::new(),
        };
        node.defers_to(
            Some(ServedState {
                is_absent: false,
                may_miss_changes: peer.is_behind,
                accepts_traffic: !draining,
                revision: peer.revision,
                has_all_sites: !peer.lacks_sites,
            }),
            Some(&report),
        )
    }

    #[test]
    fn nodes_never_defer_to_each_other_in_a_cycle() {
        let mut remaining = all_nodes();
        while !remaining.is_empty() {
            let ready =
                remaining.iter().position(|node| !remaining.iter().any(|peer| defers(*node, *peer, false)));
            remaining.remove(ready.expect("one node stays ready"));
        }
    }

    #[test]
    fn a_node_that_has_missed_a_withdrawal_defers_to_any_peer_that_is_not_draining() {
        for node in all_nodes().into_iter().filter(|node| node.is_behind && node.revision == 0) {
            for peer in all_nodes().into_iter().filter(|peer| peer.revision == 1) {
                assert!(defers(node, peer, false) && !defers(node, peer, true), "{node:?} {peer:?}");
            }
        }
    }
}
