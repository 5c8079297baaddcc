//! Reports in the log of each voter when another member becomes unreachable, and when it returns. Also finds out whether a node
//! that receives no entries has fallen behind other voters, or is refused by them.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{Arc, atomic::Ordering},
    time::{Duration, SystemTime},
};

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tonic::Code;

use crate::{
    node::{Node, live_members::query_unresponsive_members, status},
    platform,
    state::NodeId,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const EVENTS_MAX: usize = 100;

/// Nodes that lose their leader together can differ by this many entries, which does not make one of them outdated.
const HARMLESS_LAG_ENTRIES: u64 = 3;

/// A member has become unreachable, has left the consensus, or has returned.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberEvent {
    /// When this node noticed the change.
    pub at: SystemTime,
    /// The member's name.
    pub name: String,
    /// Whether the member has returned.
    pub is_reachable: bool,
    /// Whether the member still runs, but has left the consensus, usually because its disk is full or fails.
    pub has_left_consensus: bool,
}

pub(crate) type MemberEvents = Mutex<VecDeque<MemberEvent>>;

/// The reason why a member has not reported its status.
#[derive(PartialEq, Eq)]
enum QueryError {
    NoResponse,
    /// The member does not accept this node's credentials, or belongs to another cluster.
    Refused,
    /// The member runs, but has left the consensus for this reason.
    Absent(String),
}

/// Follows the leader's list of unresponsive members, or queries the voters while this node receives no entries. Learners log
/// nothing, because a cluster may have hundreds of them.
pub(crate) async fn run(node: Arc<Node>) {
    let mut unreachable = BTreeSet::new();
    loop {
        sleep(CHECK_INTERVAL).await;
        let membership = node.group.core.state_watcher().membership();
        let is_stalled = status::commit_stall(&node).is_some();
        let is_queried = |id: &NodeId| is_stalled && *id != node.id && membership.is_voter(*id);
        let queried = membership.nodes.keys().copied().filter(is_queried).collect();
        let applied = query_applied_indexes(&node, queried).await;
        let own = *node.replica.applied().borrow();
        let is_overtaken = applied.values().flatten().any(|index| *index > own + HARMLESS_LAG_ENTRIES);
        node.is_overtaken.store(is_overtaken, Ordering::Relaxed);
        let refusing: BTreeSet<NodeId> = applied
            .iter()
            .filter(|(_, result)| **result == Err(QueryError::Refused))
            .map(|(id, _)| *id)
            .collect();
        node.is_refused.store(membership.is_majority(&refusing), Ordering::Relaxed);
        if !membership.is_voter(node.id) {
            continue;
        }
        let listed: BTreeSet<NodeId> = if is_stalled {
            applied.iter().filter(|(_, index)| index.is_err()).map(|(id, _)| *id).collect()
        } else if let Ok(listed) = timeout(QUERY_TIMEOUT, query_unresponsive_members(&node.group)).await {
            listed
        } else {
            continue;
        };
        unreachable.retain(|id| membership.nodes.contains_key(id));
        // A new leader's list begins empty, so only a response shows that a member has returned.
        // A newly listed member is queried too, because it may only have left the consensus.
        let changed: Vec<NodeId> =
            listed.symmetric_difference(&unreachable).copied().filter(|id| *id != node.id).collect();
        let probed = query_applied_indexes(&node, changed).await;
        for (id, record) in membership.nodes.iter().filter(|(id, _)| **id != node.id) {
            let (name, peer, voter) = (&record.name, &record.peer, membership.is_voter(*id));
            let is_reachable = !listed.contains(id) && probed.get(id).is_some_and(Result::is_ok);
            let absence = match probed.get(id) {
                Some(Err(QueryError::Absent(reason))) => Some(reason),
                _ => None,
            };
            if is_reachable {
                unreachable.remove(id);
                tracing::info!(%name, %peer, voter, "a cluster member is reachable again");
            } else if listed.contains(id) && unreachable.insert(*id) {
                if let Some(reason) = absence {
                    tracing::warn!(%name, %peer, voter, %reason, "a cluster member has left the consensus, usually because its disk is full or fails");
                } else {
                    let whom = if is_stalled { "this node" } else { "the leader" };
                    tracing::warn!(%name, %peer, voter, "a cluster member is unreachable: it does not respond to {whom}; check its process, network and disk");
                }
            } else {
                continue;
            }
            let mut events = node.member_events.lock();
            if events.len() == EVENTS_MAX {
                events.pop_front();
            }
            events.push_back(MemberEvent {
                at: platform::wall_clock(),
                name: name.clone(),
                is_reachable,
                has_left_consensus: absence.is_some(),
            });
        }
    }
}

/// Returns the index of the last entry that each of these members has applied.
async fn query_applied_indexes(
    node: &Node,
    members: Vec<NodeId>,
) -> BTreeMap<NodeId, Result<u64, QueryError>> {
    let indexes = join_all(members.iter().map(|id| query_applied_index(node, *id))).await;
    members.into_iter().zip(indexes).collect()
}

async fn query_applied_index(node: &Node, member: NodeId) -> Result<u64, QueryError> {
    let link = node.group.link_to_member(member).ok_or(QueryError::NoResponse)?;
    let (mut client, request) = (link.client(), link.request(status::REQUEST_WITHOUT_RATE_LIMITS, None));
    let reply = timeout(QUERY_TIMEOUT, client.status(request)).await.map_err(|_| QueryError::NoResponse)?;
    reply.map(|reply| reply.into_inner().applied).map_err(|error| {
        link.log_refusal(&error);
        match error.code() {
            // `NotFound` is no refusal, because all nodes receive it for a while when they exchange their addresses.
            Code::Unauthenticated | Code::PermissionDenied => QueryError::Refused,
            Code::FailedPrecondition => QueryError::Absent(error.message().to_owned()),
            _ => QueryError::NoResponse,
        }
    })
}
