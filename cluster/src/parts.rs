//! Makes the parts of a node over an opened data folder, and starts their tasks.
//!
//! Job: the batcher, the rounds of reads, the campaigns, the leader's duties, the decisions on documents, the raises of
//! the format, the news for new leaders (`heartbeats`), the first start's end (`bootstrap`), the way to a vote and out
//! of the group (`join`). Invariant: each ends when `stop` turns true, and none panics unseen (`participation`).

use std::{
    path::PathBuf,
    sync::{Arc, atomic::AtomicU64},
};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    task::JoinSet,
};

use crate::{
    budgets::asks::Asks,
    config::Timers,
    consensus::{
        admission::Admission, batch::Batcher, election::Election, group::Group, leadership::Leadership,
        reads::Rounds,
    },
    error::StartError,
    membership::{
        bootstrap::{self, NodeIdentity},
        join, manage, moves,
        upgrade::Upgrade,
    },
    metrics::Durations,
    node::{
        Node,
        activation::Activation,
        comparison::Comparison,
        heartbeats,
        inbox::{Inbox, UnloggedHeartbeats},
        leader::Duties,
        readiness::Readiness,
    },
    platform::ThreadEnd,
    raft::{Core, RaftLog, Replica, StateMachine},
    storage::{DataDir, Formats, LogStore, Snapshots},
};

/// What stays the same however often the data folder is opened.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub(crate) data_dir: PathBuf,
    pub(crate) build: String,
    pub(crate) timers: Timers,
}

pub(crate) type Tasks = JoinSet<()>;

/// A node whose parts are made and whose tasks do not run yet.
pub(crate) struct Parts {
    node: Arc<Node>,
    batcher: Batcher,
    rounds: Rounds,
    duties: Duties,
    leadership: Leadership,
    /// What the log has taken, and how much of it is to be between two snapshots.
    log_bytes: (watch::Receiver<u64>, Option<u64>),
}

/// What of a data folder its parts use.
pub(crate) struct Stores {
    pub(crate) formats: Arc<Formats>,
    pub(crate) log: Arc<dyn LogStore>,
    pub(crate) snapshots: Arc<Snapshots>,
}

/// Builds the node's components on an opened data directory, which makes the last known state readable.
///
/// The returned [`ThreadEnd`] belongs to the log writer's thread, which exits when nothing uses the log any more. When a node
/// is reopened, `before` is its previous instance, and the new node takes over its callbacks, metrics and readiness.
pub(crate) async fn open_node(
    node_identity: &Arc<NodeIdentity>,
    settings: &Settings,
    stores: Stores,
    before: Option<&Node>,
) -> Result<(Parts, ThreadEnd), StartError> {
    let (profile, links, timers) = (&node_identity.profile, node_identity.links.clone(), &settings.timers);
    let (id, votes_from) = (profile.identity().node, profile.identity().votes_from);
    let configured = &profile.configured;
    let commit = before.map_or_else(Arc::default, |before| before.commit.clone());
    let fsync: Arc<Durations> = before.map_or_else(Arc::default, |before| before.fsync.clone());
    let replica = Arc::new(Replica::new());
    let Stores { formats, log, snapshots } = stores;
    let machine = StateMachine::open(replica.clone(), snapshots, formats.clone())?;
    let (log, writer) =
        RaftLog::open(log, formats.clone(), fsync.clone(), links.latency().clone(), machine.covered())?;
    let committed = log.committed_keeper();
    let log_bytes = (log.taken(), timers.snapshot_bytes);
    let core = Core::start(id, &configured.cluster_name, timers, links.clone(), log, machine)
        .await
        .map_err(|problem| StartError::Bootstrap { cluster: configured.cluster_name.clone(), problem })?;
    let group = Group { core: core.clone(), links };
    let election = Arc::new(Election::new(
        group.clone(),
        replica.clone(),
        timers.clone(),
        configured.advertise.clone(),
        votes_from,
    ));
    if before.is_some_and(|before| before.election.holds_back()) {
        election.hold_back();
    }
    let (proposer, batcher) = Batcher::new(group.clone(), replica.clone(), commit.clone());
    let (reader, rounds) = Rounds::new(group.clone(), replica.clone());
    let inbox = Arc::new(Inbox::new(core.roles()));
    let asks = Arc::new(Asks::default());
    let leadership = Leadership {
        group: group.clone(),
        replica: replica.clone(),
        election: election.clone(),
        timers: timers.clone(),
        unreachable: Arc::<Notify>::default(),
    };
    let admission =
        Admission::new(profile.clone(), group.clone(), replica.clone(), proposer.clone(), timers.replacement);
    let admission = Arc::new(admission);
    let duties = Duties::new(
        group.clone(),
        replica.clone(),
        proposer.clone(),
        inbox.clone(),
        asks.clone(),
        admission.clone(),
        timers.silence,
    );
    let node = Node {
        id,
        profile: profile.clone(),
        build: settings.build.clone(),
        group,
        replica,
        election,
        proposer,
        reader,
        inbox,
        unlogged: UnloggedHeartbeats::default(),
        asks,
        owners: before.map_or_else(Arc::default, |before| before.owners.clone()),
        admission,
        commit,
        fsync,
        report: before.map_or_else(Arc::default, |before| before.report.clone()),
        certificates: before.map_or_else(Arc::default, |before| before.certificates.clone()),
        observe: before.map_or_else(Arc::default, |before| before.observe.clone()),
        budgets: before.map_or_else(Arc::default, |before| before.budgets.clone()),
        readiness: before.map_or_else(|| Arc::new(Readiness::new()), |before| before.readiness.clone()),
        committed,
        formats,
        removed: before.map_or_else(|| watch::Sender::new(false), |before| before.removed.clone()),
        copied: watch::Sender::new(None),
        differences: before.map_or_else(Arc::default, |before| before.differences.clone()),
        diverged: watch::Sender::new(None),
        grown_cluster: Mutex::default(),
        unreachable_leader: AtomicU64::new(0),
        data_dir: settings.data_dir.clone(),
        saving: tokio::sync::Mutex::default(),
    };
    Ok((Parts { node: Arc::new(node), batcher, rounds, duties, leadership, log_bytes }, writer))
}

// === impl Stores ===

impl Stores {
    pub(crate) fn of(dir: &DataDir) -> Self {
        Self { formats: dir.formats.clone(), log: dir.log.clone(), snapshots: dir.snapshots.clone() }
    }
}

// === impl Parts ===

impl Parts {
    /// A node that shows what was read, and does nothing.
    pub(crate) async fn idle(self) -> Arc<Node> {
        self.node.group.core.shutdown().await;
        self.node
    }

    /// Lets peers reach the node and starts its tasks; each ends when `stop` turns true.
    pub(crate) fn run(
        self,
        node_identity: &Arc<NodeIdentity>,
        tasks: &mut Tasks,
        stop: &watch::Receiver<bool>,
    ) -> Arc<Node> {
        let Self { node, batcher, rounds, duties, leadership, log_bytes: (taken, step) } = self;
        // Before anything can be agreed on: without a node, peers are told what the disk held at the start.
        node_identity.open(node.clone());
        tasks.spawn(batcher.run(stop.clone()));
        tasks.spawn(until(stop.clone(), rounds.run()));
        tasks.spawn(until(stop.clone(), duties.run()));
        tasks.spawn(until(stop.clone(), node.election.clone().run()));
        let unreachable = leadership.unreachable.clone();
        tasks.spawn(until(stop.clone(), leadership.run()));
        tasks.spawn(until(stop.clone(), manage::transfer_when_unreachable(node.clone(), unreachable)));
        tasks.spawn(until(stop.clone(), Activation::new(node.clone()).run()));
        tasks.spawn(until(stop.clone(), Upgrade::new(node.clone()).run()));
        tasks.spawn(until(stop.clone(), node.group.core.clone().bound_log(taken, step)));
        let identity = node_identity.clone();
        let keep_votes_from = move |index| identity.keep_votes_from(index);
        tasks.spawn(until(stop.clone(), Comparison::new(node.clone(), keep_votes_from).run()));
        tasks.spawn(until(stop.clone(), heartbeats::tell_new_leaders(node.clone())));
        tasks.spawn(until(stop.clone(), bootstrap::complete_forming(node_identity.clone(), node.clone())));
        tasks.spawn(until(stop.clone(), join::check_membership(node_identity.clone(), node.clone())));
        tasks.spawn(until(stop.clone(), moves::run(node_identity.clone(), node.clone())));
        tasks.spawn(until(stop.clone(), join::seek_vote(node_identity.clone(), node.clone())));
        node
    }
}

async fn until(mut stop: watch::Receiver<bool>, work: impl Future<Output = ()>) {
    tokio::select! {
        _ = stop.wait_for(|stop| *stop) => {}
        () = work => {}
    }
}
