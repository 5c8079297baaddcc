//! Where a node and its cluster stand, for people and for `/metrics`.

use std::{sync::atomic::Ordering, time::Duration};

use bytes::Bytes;
use futures_util::future::Either;
use gogate_proto::v1;

use crate::{
    compatibility,
    consensus::election::Suspension,
    metrics::ClusterMetrics,
    node::{Node, live_members::wait_for_live},
    raft::Link,
    state::{NodeId, State},
};

/// Asks a node for all but its budgets, of which it may have thousands.
pub(crate) const BRIEF: v1::StatusRequest = v1::StatusRequest { without_budgets: true };

/// The leader commits a tick every second. A node that applies nothing for this long reports that it cannot write.
const COMMIT_STALL: Duration = Duration::from_secs(5);

/// Where a node stands, for people and for `/metrics`.
#[derive(Debug, Clone, Default)]
pub struct Status {
    /// The cluster's uuid.
    pub cluster_uuid: String,
    /// This node.
    pub node: NodeId,
    /// Who leads; none while this node hears no leader, who may be dead.
    pub leader: Option<NodeId>,
    /// The current term.
    pub term: u64,
    /// The log index that the state has reached.
    pub applied: u64,
    /// The format in which the cluster writes.
    pub format: u8,
    /// The members as of the last membership entry.
    pub members: Vec<Member>,
}

/// One member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Its id.
    pub id: NodeId,
    /// Its name.
    pub name: String,
    /// `host:port` of its gRPC service.
    pub peer: String,
    /// `host:port` of its admin API.
    pub admin: String,
    /// Whether it votes; of one that is being promoted, not before that is committed.
    pub voter: bool,
    /// Entries behind the leader; known on the leader only.
    pub lag: Option<u64>,
}

/// What a member says of itself when asked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberReport {
    /// Its build.
    pub build: String,
    /// The version of the document that it runs; 0: none.
    pub config_version: u64,
    /// Why it does not run the current one, if it cannot; empty otherwise.
    pub config_error: String,
    /// Why its own gateway file is refused; empty: it is not, or it has none.
    pub file_error: String,
    /// The log index that its state has reached.
    pub applied: u64,
    /// `leader`, `follower`, `candidate`, `learner`.
    pub state: String,
    /// Whether it is to stop soon.
    pub draining: bool,
    /// The newest format that it understands.
    pub format: u8,
    /// What it has and spends of each cluster-wide budget, by name; empty unless that was requested.
    pub budgets: Vec<BudgetReport>,
    /// How its state differed from the majority's, and where it is kept; empty: it did not since its start.
    pub difference: String,
}

/// What a member has and spends of one cluster-wide budget.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BudgetReport {
    /// Its name, and the route's behind an `@` where each has its own.
    pub name: String,
    /// What the member may spend, of [`WHOLE`](crate::state::WHOLE).
    pub part: u32,
    /// What it has use for.
    pub wanted: u32,
    /// Requests that it admitted.
    pub admitted: u64,
    /// Requests that it refused.
    pub refused: u64,
    /// For how long it has had no lease; none: it has one.
    pub floor_ms: Option<u64>,
}

/// Where this node stands.
pub(crate) fn of(node: &Node, cluster_uuid: &str) -> Status {
    let progress = node.group.core.progress();
    let roles = node.group.core.roles();
    let membership = roles.membership();
    let leads = roles.leading().is_some();
    // Of the same look as the term: nobody is shown to lead in another's.
    let leader = living_leader(node, progress.leader);
    let members = membership
        .nodes
        .iter()
        .map(|(id, record)| {
            let matched =
                if *id == node.id { Some(progress.last_log) } else { progress.matched.get(id).copied() };
            Member {
                id: *id,
                name: record.name.clone(),
                peer: record.peer.clone(),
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

/// `leader`, if this node hears it; or is it, and a majority hears this node.
pub(crate) fn living_leader(node: &Node, leader: Option<NodeId>) -> Option<NodeId> {
    let roles = node.group.core.roles();
    leader.filter(|leader| {
        roles.core_runs()
            && if *leader == node.id { roles.leading().is_some() } else { node.election.hears_leader() }
    })
}

/// Returns why a write at this node cannot succeed now, if there is a reason.
pub(crate) fn write_problem(node: &Node) -> Option<String> {
    let Some(leader) = living_leader(node, node.group.core.roles().leader()) else {
        return Some("this node has no leader".to_owned());
    };
    if node.unreachable_leader.load(Ordering::Acquire) == leader {
        return Some(format!("this node cannot connect to the peer port of the leader, node {leader}"));
    }
    let idle = node.replica.idle_for();
    (idle > node.group.latency().extend(COMMIT_STALL))
        .then(|| format!("no write was committed for {} s", idle.as_secs()))
}

/// Returns why this node does not vote and what the operator can do, if the node may not resolve it by itself.
pub(crate) fn vote_problem(node: &Node) -> Option<String> {
    let address = &node.profile.configured.advertise;
    match node.election.suspension()? {
        Suspension::CatchingUp => None,
        Suspension::UnconfirmedMove if node.copied.borrow().is_some() => None,
        Suspension::UnconfirmedMove => Some(format!(
            "this node does not vote at its new address until all other voters confirm it; if it has moved and is not a copy of a node that still runs, confirm that with `gogate cluster add {address}`"
        )),
        Suspension::Outdated => Some(
            "this node's data directory is older than the cluster; start the other voters, or run `gogate cluster recover` on the newest one".to_owned(),
        ),
    }
}

pub(crate) fn metrics(node: &Node) -> ClusterMetrics {
    let roles = node.group.core.roles();
    ClusterMetrics {
        term: roles.term(),
        is_leader: roles.leading().is_some(),
        applied: *node.replica.applied().borrow(),
        commit: node.commit.totals(),
        fsync: node.fsync.totals(),
        differences: node.differences.total(),
    }
}

/// What every member says of itself; `None` for those that do not respond in `timeout`.
pub(crate) async fn of_members(
    node: &Node,
    request: v1::StatusRequest,
    timeout: Duration,
) -> Vec<(Member, Option<MemberReport>)> {
    let here = async { Some(report(node.status_reply(request))) };
    ask_members(node, timeout, here, |link| async move { ask(&link, request).await.map(report) }).await
}

/// Has every member write a snapshot; `None` for those that did not do it in `timeout`.
pub(crate) async fn snapshot_members(node: &Node, timeout: Duration) -> Vec<(Member, Option<u64>)> {
    let here = async { node.group.core.snapshot().await.ok() };
    ask_members(node, timeout, here, |link| async move {
        let request = link.request(v1::TakeSnapshotRequest {}, None);
        Some(link.client().take_snapshot(request).await.ok()?.into_inner().index)
    })
    .await
}

/// The state of the certificates of these names on every member, in their order; `None` for those that do not respond in
/// `timeout`, or are of a build that cannot be asked.
pub(crate) async fn certificates_of_members(
    node: &Node,
    names: &[String],
    timeout: Duration,
) -> Vec<(Member, Option<Vec<v1::CertificateReport>>)> {
    let here = async { Some(node.certificates(names)) };
    ask_members(node, timeout, here, |link| async move {
        let message = v1::CertificatesRequest { names: names.to_vec() };
        let reply = link.client().certificates(link.request(message, None)).await;
        Some(reply.ok()?.into_inner().certificates)
    })
    .await
}

/// What every member sees, as JSON; `None` for those that do not respond in `timeout`, or have no such view.
pub(crate) async fn observations_of_members(
    node: &Node,
    view: &str,
    timeout: Duration,
) -> Vec<(Member, Option<Bytes>)> {
    let here = async { Some(node.observe(view).await).filter(|json| !json.is_empty()) };
    ask_members(node, timeout, here, |link| async move {
        let message = v1::ObserveRequest { view: view.to_owned() };
        let reply = link.client().observe(link.request(message, None)).await;
        Some(reply.ok()?.into_inner().json).filter(|json| !json.is_empty())
    })
    .await
}

/// Queries all members at once, this node by `here` and each other one by `there`. The result is `None` for a member that does
/// not respond within `timeout`, or that the leader knows to be unresponsive.
pub(crate) async fn ask_members<T, F: Future<Output = Option<T>>>(
    node: &Node,
    timeout: Duration,
    here: impl Future<Output = Option<T>>,
    there: impl Fn(Link) -> F,
) -> Vec<(Member, Option<T>)> {
    let members = of(node, "").members;
    let others = members.iter().filter(|member| member.id != node.id);
    let others =
        others.filter_map(|member| Some((member.id, Either::Right(there(node.group.member(member.id)?)))));
    let timeout = with_connection_setup(node, timeout);
    let calls: Vec<_> = others
        .chain([(node.id, Either::Left(here))])
        .map(|(id, call)| (id, tokio::time::timeout(timeout, call)))
        .collect();
    let mut results = wait_for_live(&node.group, calls, |_| false).await;
    let with_result = |member: Member| {
        let result = results.remove(&member.id).and_then(Result::ok).flatten();
        (member, result)
    };
    members.into_iter().map(with_result).collect()
}

/// Extends the timeout of a call by the round trips of connecting and authenticating. The extension is at most a second,
/// because an operator waits for these calls.
pub(crate) fn with_connection_setup(node: &Node, timeout: Duration) -> Duration {
    timeout + Duration::from_secs(1).min(3 * node.group.latency().round_trip())
}

/// Requests another node's status. The caller sets the timeout.
pub(crate) async fn ask(link: &Link, request: v1::StatusRequest) -> Option<v1::StatusReply> {
    Some(link.client().status(link.request(request, None)).await.ok()?.into_inner())
}

fn report(reply: v1::StatusReply) -> MemberReport {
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
    let format = compatibility::said(format);
    let budgets = budgets.into_iter().map(|budget| {
        let v1::BudgetReport { name, part, wanted, admitted, refused, floor_ms } = budget;
        BudgetReport { name, part, wanted, admitted, refused, floor_ms }
    });
    let mut budgets: Vec<_> = budgets.collect();
    budgets.sort_by(|a, b| a.name.cmp(&b.name));
    // The one in force comes before a staged one of its name.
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
