//! Waits for the replies of all live members to a cluster-wide call.
//!
//! A machine that has lost power sends no TCP reset, so a call to it ends only by its timeout. The leader
//! knows which members have stopped responding, and no caller waits for those.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::{
    FutureExt,
    stream::{self, FuturesUnordered, StreamExt},
};
use gogate_proto::v1;

use crate::{
    consensus::group::{Leader, RaftGroup},
    state::{NodeId, State},
};

/// Cluster-wide queries do not wait for a member that has not responded to the leader for this long. The
/// value is well above one second, the interval at which a healthy learner responds.
const MEMBER_UNRESPONSIVE_THRESHOLD: Duration = Duration::from_secs(5);

/// The delay before the leader is first queried for unresponsive members. Usually all replies arrive earlier,
/// which saves that query.
const FIRST_LIVENESS_QUERY_DELAY: Duration = Duration::from_millis(20);

/// The interval at which the leader is queried for unresponsive members while replies are still missing.
const LIVENESS_QUERY_INTERVAL: Duration = Duration::from_millis(500);

/// Runs one call per member concurrently, and returns the results once all responsive members have replied.
/// Returns early if `is_final` is true for a result.
///
/// Unresponsive members are called too, because they may have just recovered. Each call must have a timeout
/// of its own.
pub(crate) async fn collect_replies_from_live_members<T>(
    group: &RaftGroup<State>,
    calls: impl IntoIterator<Item = (NodeId, impl Future<Output = T>)>,
    is_final: impl Fn(&T) -> bool,
) -> BTreeMap<NodeId, T> {
    let (mut outstanding, mut running) = (BTreeSet::new(), FuturesUnordered::new());
    for (id, call) in calls {
        outstanding.insert(id);
        running.push(call.map(move |result| (id, result)));
    }
    let mut checks = std::pin::pin!(stream::unfold(FIRST_LIVENESS_QUERY_DELAY, |pause| async move {
        tokio::time::sleep(pause).await;
        Some((query_unresponsive_members(group).await, LIVENESS_QUERY_INTERVAL))
    }));
    let (mut results, mut left_out) = (BTreeMap::new(), BTreeSet::new());
    while !outstanding.is_subset(&left_out) {
        tokio::select! {
            Some((id, result)) = running.next() => {
                outstanding.remove(&id);
                if is_final(&result) {
                    outstanding.clear();
                }
                results.insert(id, result);
            }
            Some(unresponsive) = checks.next() => {
                left_out = unresponsive;
                left_out.remove(&group.id());
            }
        }
    }
    results
}

/// Returns the members that this node, as the leader, knows to be unresponsive. The set is empty on every
/// other node.
pub(crate) fn known_unresponsive_members(group: &RaftGroup<State>) -> BTreeSet<NodeId> {
    group.core.liveness().members_unresponsive_for(MEMBER_UNRESPONSIVE_THRESHOLD)
}

/// Returns the members that the leader knows to be unresponsive, or none if there is no leader to consult.
pub(super) async fn query_unresponsive_members(group: &RaftGroup<State>) -> BTreeSet<NodeId> {
    let Leader::There(link) = group.leader() else { return known_unresponsive_members(group) };
    let request = link.request(v1::StatusRequest { without_budgets: true }, None);
    link.call_and_measure_round_trip(link.client().status(request))
        .await
        .map(|reply| reply.unresponsive.into_iter().collect())
        .unwrap_or_default()
}
