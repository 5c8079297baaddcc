//! Where a node and its cluster stand, for people and for `/metrics`.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use gogate_proto::v1;

use crate::{
    compatibility,
    metrics::ClusterMetrics,
    node::Node,
    raft::Link,
    state::{NodeId, State},
};

/// Asks a node for all but its budgets, of which it may have thousands.
pub(crate) const BRIEF: v1::StatusRequest = v1::StatusRequest { without_budgets: true };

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
    ask_members(node, timeout, here, |link| async move { ask(&link, request, timeout).await.map(report) })
        .await
}

/// Has every member write a snapshot; `None` for those that did not do it in `timeout`.
pub(crate) async fn snapshot_members(node: &Node, timeout: Duration) -> Vec<(Member, Option<u64>)> {
    let here = async { node.group.core.snapshot().await.ok() };
    ask_members(node, timeout, here, |link| async move {
        let request = link.request(v1::TakeSnapshotRequest {}, Some(timeout));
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
        let reply = link.client().certificates(link.request(message, Some(timeout))).await;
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
        let reply = link.client().observe(link.request(message, Some(timeout))).await;
        Some(reply.ok()?.into_inner().json).filter(|json| !json.is_empty())
    })
    .await
}

/// Asks all members at once, this node by `here` and each other one by `there`; `None`: it said nothing in `timeout`.
pub(crate) async fn ask_members<T, F: Future<Output = Option<T>>>(
    node: &Node,
    timeout: Duration,
    here: impl Future<Output = Option<T>>,
    there: impl Fn(Link) -> F,
) -> Vec<(Member, Option<T>)> {
    let members = of(node, "").members;
    let others = join_all(members.iter().map(|member| {
        let link = node.group.member(member.id).filter(|_| member.id != node.id);
        let said = link.map(|link| tokio::time::timeout(timeout, there(link)));
        async { said?.await.ok().flatten() }
    }));
    let (own, others) = tokio::join!(tokio::time::timeout(timeout, here), others);
    let mut own = own.ok().flatten();
    let said = |(member, said): (Member, Option<T>)| {
        let said = if member.id == node.id { own.take() } else { said };
        (member, said)
    };
    members.into_iter().zip(others).map(said).collect()
}

/// What another node says of itself.
pub(crate) async fn ask(
    link: &Link,
    request: v1::StatusRequest,
    timeout: Duration,
) -> Option<v1::StatusReply> {
    let mut client = link.client();
    let reply = client.status(link.request(request, Some(timeout)));
    Some(tokio::time::timeout(timeout, reply).await.ok()?.ok()?.into_inner())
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
