//! Reports in the log of each voter when another member becomes unreachable, and when it returns.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
    time::{Duration, SystemTime},
};

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::{
    node::{Node, live_members::query_unresponsive_members, status},
    platform,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const EVENTS_MAX: usize = 100;

/// A member has become unreachable, or has returned.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberEvent {
    /// When this node noticed the change.
    pub at: SystemTime,
    /// The member's name.
    pub name: String,
    /// Whether the member has returned.
    pub is_reachable: bool,
}

pub(crate) type MemberEvents = Mutex<VecDeque<MemberEvent>>;

/// Follows the leader's list of unresponsive members. Learners do not, because a cluster may have hundreds of them.
pub(crate) async fn run(node: Arc<Node>) {
    let mut unreachable = BTreeSet::new();
    loop {
        sleep(CHECK_INTERVAL).await;
        let membership = node.group.core.state_watcher().membership();
        if !membership.is_voter(node.id) {
            continue;
        }
        let Ok(listed) = timeout(QUERY_TIMEOUT, query_unresponsive_members(&node.group)).await else {
            continue;
        };
        unreachable.retain(|id| membership.nodes.contains_key(id));
        // A new leader's list begins empty, so only a response shows that a member has returned.
        let probes = unreachable.difference(&listed).map(|id| {
            let (id, link) = (*id, node.group.link_to_member(*id));
            async move {
                let link = link?;
                let query = status::query_status(&link, status::REQUEST_WITHOUT_RATE_LIMITS);
                timeout(QUERY_TIMEOUT, query).await.ok()?.map(|_| id)
            }
        });
        let returned: BTreeSet<_> = join_all(probes).await.into_iter().flatten().collect();
        for (id, record) in membership.nodes.iter().filter(|(id, _)| **id != node.id) {
            let (name, peer, voter) = (&record.name, &record.peer, membership.is_voter(*id));
            let is_reachable = returned.contains(id);
            if is_reachable {
                unreachable.remove(id);
                tracing::info!(%name, %peer, voter, "a cluster member is reachable again");
            } else if listed.contains(id) && unreachable.insert(*id) {
                tracing::warn!(%name, %peer, voter, "a cluster member is unreachable: it does not respond to the leader");
            } else {
                continue;
            }
            let mut events = node.member_events.lock();
            if events.len() == EVENTS_MAX {
                events.pop_front();
            }
            events.push_back(MemberEvent { at: platform::wall_clock(), name: name.clone(), is_reachable });
        }
    }
}
