//! Status reports of this node, and queries that collect reports from all members.

use std::{sync::atomic::Ordering, time::Duration};

use bytes::Bytes;
use futures_util::future::{BoxFuture, Either};
use gogate_proto::v1;

use crate::{
    compatibility,
    consensus::election::VotingSuspension,
    metrics::ClusterMetrics,
    node::{Node, live_members::collect_replies_from_live_members},
    raft::{PeerLink, is_fenced, unfenced},
    state::{NodeId, State},
    storage::codec::NodeRecord,
};

/// A status request that omits rate-limit usage, because a node may have thousands of rate limits.
pub(crate) const REQUEST_WITHOUT_RATE_LIMITS: v1::StatusRequest = v1::StatusRequest { without_budgets: true };

/// A node that applies no entry for this long reports that it cannot write, because a healthy leader commits
/// an entry every second.
const COMMIT_STALL_THRESHOLD: Duration = Duration::from_secs(5);

/// One node's view of the cluster.
#[derive(Debug, Clone, Default)]
pub struct Status {
    /// The cluster's uuid.
    pub cluster_uuid: String,
    /// The id of this node.
    pub node: NodeId,
    /// The current leader, or `None` if this node has no recent contact with a leader.
    pub leader: Option<NodeId>,
    /// The current term.
    pub term: u64,
    /// The index of the last applied log entry.
    pub applied: u64,
    /// The data format version that the cluster uses.
    pub format: u8,
    /// The members as of the last membership entry.
    pub members: Vec<Member>,
}

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The member's node id, which is never reused.
    pub id: NodeId,
    /// The member's configured node name.
    pub name: String,
    /// The `host:port` of the member's peer gRPC service. During a move, it is the old address until the new one
    /// is committed.
    pub peer: String,
    /// The `host:port` of the member's admin API.
    pub admin: String,
    /// Whether the member is a voter. During a promotion, this is false until the promotion is committed.
    pub voter: bool,
    /// The number of entries by which the member lags behind the leader. Only the leader knows it.
    pub lag: Option<u64>,
}

/// The status that a member reports about itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberReport {
    /// The member's build version.
    pub build: String,
    /// The version of the gateway document that the member runs, or 0 if it runs none.
    pub config_version: u64,
    /// The error that prevents the member from running the current document, or an empty string.
    pub config_error: String,
    /// The error in the member's local gateway file, or an empty string.
    pub file_error: String,
    /// The index of the last log entry that the member has applied.
    pub applied: u64,
    /// The member's Raft role: `leader`, `follower`, `candidate`, `learner` or `stopped`.
    pub state: String,
    /// Whether the member is draining before a shutdown.
    pub draining: bool,
    /// The newest data format that the member supports.
    pub format: u8,
    /// The member's share and usage of each cluster-wide rate limit, sorted by name. The list is empty unless
    /// it was requested.
    pub budgets: Vec<BudgetReport>,
    /// Describes the member's latest divergence from the majority, with the path of the backup file. Empty if
    /// there was none since the member started.
    pub difference: String,
}

/// A member's share and usage of one cluster-wide rate limit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BudgetReport {
    /// The rate limit's name. A per-route limit has `@` and the route's name appended.
    pub name: String,
    /// The member's share of the rate limit, where [`WHOLE`](crate::state::WHOLE) is 100 %.
    pub part: u32,
    /// The share of the rate limit that the member requests, where [`WHOLE`](crate::state::WHOLE) is 100 %.
    pub wanted: u32,
    /// The number of requests that the member admitted.
    pub admitted: u64,
    /// The number of requests that the member refused.
    pub refused: u64,
    /// How long the member has been without a rate-limit lease from the leader, in milliseconds, or `None` if
    /// it has a lease.
    pub floor_ms: Option<u64>,
}

/// Returns this node's view of the cluster.
pub(crate) fn local_status(node: &Node, cluster_uuid: &str) -> Status {
    let progress = node.group.core.progress();
    let roles = node.group.core.state_watcher();
    let membership = roles.membership();
    let leads = roles.term_if_leader_with_quorum().is_some();
    // Take the leader and the term from the same metrics snapshot, so that they belong together.
    let leader = responsive_leader(node, progress.leader);
    let members = membership
        .nodes
        .iter()
        .map(|(id, record)| {
            let matched =
                if *id == node.id { Some(progress.last_log) } else { progress.matched.get(id).copied() };
            Member {
                id: *id,
                name: record.name.clone(),
                peer: node
                    .replica
                    .address_before_move(*id)
                    .unwrap_or_else(|| unfenced(&record.peer).to_owned()),
                admin: record.admin.clone(),
                voter: membership.is_voter(*id) && !node.replica.is_learner(*id),
                lag: matched.filter(|_| leads).map(|matched| progress.last_log.saturating_sub(matched)),
            }
        })
        .collect();
    Status {
        cluster_uuid: cluster_uuid.to_owned(),
        node: node.id,
        leader,
        term: progress.term,
        applied: *node.replica.applied().borrow(),
        format: node.replica.read(State::format),
        members,
    }
}

/// Returns `leader` if this node has recent contact with it, or if this node is that leader and has a quorum.
pub(crate) fn responsive_leader(node: &Node, leader: Option<NodeId>) -> Option<NodeId> {
    let roles = node.group.core.state_watcher();
    leader.filter(|leader| {
        roles.is_running()
            && if *leader == node.id {
                roles.term_if_leader_with_quorum().is_some()
            } else {
                node.election.has_leader_contact()
            }
    })
}

/// Returns why a write at this node cannot succeed now, if there is a reason.
pub(crate) fn write_unavailable_reason(node: &Node) -> Option<String> {
    let Some(leader) = responsive_leader(node, node.group.core.state_watcher().leader()) else {
        let membership = node.group.core.state_watcher().membership();
        return Some(match membership.nodes.values().find(|record| is_fenced(&record.peer)) {
            Some(NodeRecord { name, .. }) => format!(
                "this node has no leader, and the move of node `{name}` is unfinished; confirm the address at which that node runs now with `gogate cluster add ADDRESS`"
            ),
            None => "this node has no leader".to_owned(),
        });
    };
    if node.unreachable_leader.load(Ordering::Acquire) == leader {
        return Some(format!("this node cannot connect to the peer port of the leader, node {leader}"));
    }
    commit_stall(node).map(|idle| format!("no write was committed for {} s", idle.as_secs()))
}

/// Returns for how long this node has applied no entry, if that is longer than a working cluster explains.
pub(crate) fn commit_stall(node: &Node) -> Option<Duration> {
    Some(node.replica.time_since_last_apply())
        .filter(|idle| *idle > node.group.latency().extend_timeout(COMMIT_STALL_THRESHOLD))
}

/// Returns a message with the cause and the remedy if this node cannot vote and may need an operator's help.
pub(crate) fn voting_blocked_reason(node: &Node) -> Option<String> {
    let address = &node.profile.configured.advertise;
    match node.election.voting_suspension()? {
        VotingSuspension::CatchingUp => None,
        VotingSuspension::UnconfirmedMove if node.copied.borrow().is_some() => None,
        VotingSuspension::UnconfirmedMove => Some(format!(
            "this node does not vote at its new address until all other voters confirm it; if it has moved and is not a copy of a node that still runs, confirm that with `gogate cluster add {address}`"
        )),
        VotingSuspension::Outdated => Some(
            "this node's data directory is older than the cluster; start the other voters, or run `gogate cluster recover` on the newest one".to_owned(),
        ),
    }
}

pub(crate) fn metrics(node: &Node) -> ClusterMetrics {
    let roles = node.group.core.state_watcher();
    ClusterMetrics {
        term: roles.term(),
        is_leader: roles.term_if_leader_with_quorum().is_some(),
        applied: *node.replica.applied().borrow(),
        commit: node.commit.totals(),
        fsync: node.fsync.totals(),
        differences: node.differences.total(),
    }
}

/// Queries every member's status. The report is `None` for a member that does not respond within `timeout`.
pub(crate) fn member_reports(
    node: &Node,
    request: v1::StatusRequest,
    timeout: Duration,
) -> BoxFuture<'_, Vec<(Member, Option<MemberReport>)>> {
    Box::pin(async move {
        let local = async { Some(to_member_report(node.status_reply(request))) };
        query_members(node, timeout, local, |link| async move {
            // The first call can fail with the error of a connection attempt that began while the member was down.
            let reply = match query_status(&link, request).await {
                None => query_status(&link, request).await,
                reply => reply,
            };
            reply.map(to_member_report)
        })
        .await
    })
}

/// Makes every member write a snapshot and compact its log. Returns each snapshot's index, or `None` for a member
/// that did not finish within `timeout`.
pub(crate) fn take_snapshot_on_all_members(
    node: &Node,
    timeout: Duration,
) -> BoxFuture<'_, Vec<(Member, Option<u64>)>> {
    Box::pin(async move {
        let local = async { node.group.core.compact_log().await.ok() };
        query_members(node, timeout, local, |link| async move {
            let request = link.request(v1::TakeSnapshotRequest {}, None);
            Some(link.client().take_snapshot(request).await.ok()?.into_inner().index)
        })
        .await
    })
}

/// Queries every member for the status of the certificates for `names`, in that order. The result is `None`
/// for a member that does not respond within `timeout` or does not support the call.
pub(crate) fn query_member_certificates<'a>(
    node: &'a Node,
    names: &'a [String],
    timeout: Duration,
) -> BoxFuture<'a, Vec<(Member, Option<Vec<v1::CertificateReport>>)>> {
    Box::pin(async move {
        let local = async { Some(node.certificate_reports(names)) };
        query_members(node, timeout, local, |link| async move {
            let message = v1::CertificatesRequest { names: names.to_vec() };
            let reply = link.client().certificates(link.request(message, None)).await;
            Some(reply.ok()?.into_inner().certificates)
        })
        .await
    })
}

/// Requests the JSON diagnostic report named `view` from every member. The result is `None` for a member that
/// does not respond within `timeout` or does not support the report.
pub(crate) fn query_member_diagnostics<'a>(
    node: &'a Node,
    view: &'a str,
    timeout: Duration,
) -> BoxFuture<'a, Vec<(Member, Option<Bytes>)>> {
    Box::pin(async move {
        let local = async { Some(node.render_diagnostics(view).await).filter(|json| !json.is_empty()) };
        query_members(node, timeout, local, |link| async move {
            let message = v1::ObserveRequest { view: view.to_owned() };
            let reply = link.client().observe(link.request(message, None)).await;
            Some(reply.ok()?.into_inner().json).filter(|json| !json.is_empty())
        })
        .await
    })
}

/// Queries all members at once, this node by `local` and each other one by `remote`. The result is `None` for
/// a member that does not respond within `timeout`, or that the leader knows to be unresponsive.
pub(crate) async fn query_members<T, F: Future<Output = Option<T>>>(
    node: &Node,
    timeout: Duration,
    local: impl Future<Output = Option<T>>,
    remote: impl Fn(PeerLink) -> F,
) -> Vec<(Member, Option<T>)> {
    let members = local_status(node, "").members;
    let others = members.iter().filter(|member| member.id != node.id);
    let others = others
        .filter_map(|member| Some((member.id, Either::Right(remote(node.group.link_to_member(member.id)?)))));
    let timeout = extend_timeout_for_connection_setup(node, timeout);
    let calls: Vec<_> = others
        .chain([(node.id, Either::Left(local))])
        .map(|(id, call)| (id, tokio::time::timeout(timeout, call)))
        .collect();
    let mut results = collect_replies_from_live_members(&node.group, calls, |_| false).await;
    let with_result = |member: Member| {
        let result = results.remove(&member.id).and_then(Result::ok).flatten();
        (member, result)
    };
    members.into_iter().map(with_result).collect()
}

/// Extends the timeout of a call by the round trips of connecting and authenticating. The extension is at
/// most a second, because an operator waits for these calls.
pub(crate) fn extend_timeout_for_connection_setup(node: &Node, timeout: Duration) -> Duration {
    timeout + Duration::from_secs(1).min(3 * node.group.latency().max_round_trip())
}

/// Requests another node's status. The caller sets the timeout.
pub(crate) async fn query_status(link: &PeerLink, request: v1::StatusRequest) -> Option<v1::StatusReply> {
    Some(link.client().status(link.request(request, None)).await.ok()?.into_inner())
}

fn to_member_report(reply: v1::StatusReply) -> MemberReport {
    let v1::StatusReply {
        build,
        config_version,
        config_error,
        file_error,
        applied,
        state,
        draining,
        format,
        budgets,
        difference,
        ..
    } = reply;
    let format = compatibility::format_version_from_message(format);
    let budgets = budgets.into_iter().map(|budget| {
        let v1::BudgetReport { name, part, wanted, admitted, refused, floor_ms } = budget;
        BudgetReport { name, part, wanted, admitted, refused, floor_ms }
    });
    let mut budgets: Vec<_> = budgets.collect();
    budgets.sort_by(|a, b| a.name.cmp(&b.name));
    // If a rate limit appears in both the active and the pending configuration, keep the active one, which is
    // listed first.
    budgets.dedup_by(|a, b| a.name == b.name);
    MemberReport {
        build,
        config_version,
        config_error,
        file_error,
        applied,
        state,
        draining,
        format,
        budgets,
        difference,
    }
}
