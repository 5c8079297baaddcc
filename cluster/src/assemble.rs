//! Assembles a node on an open data directory, and starts its background tasks.
//!
//! Every task ends when `stop` turns true. `participation` supervises the tasks, so that no panic goes
//! unnoticed.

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
    admission::{NodeAdmission, contents::ContentsCheck},
    budgets::asks::LeaseDemands,
    config::Timers,
    consensus::{
        batch::Batcher, election::Election, group::RaftGroup, leadership::LeaderHeartbeatTask,
        reads::ReadBatcher,
    },
    error::StartError,
    membership::{
        bootstrap::{self, NodeIdentity},
        catch_up, join, moves, transfer,
        upgrade::DataFormatUpgrader,
    },
    metrics::DurationHistogram,
    node::{
        Node,
        activation::ConfigActivator,
        comparison::DivergenceDetector,
        heartbeats,
        inbox::{HeartbeatInbox, UncommittedHeartbeats},
        leader::LeaderDuties,
        member_watch,
        readiness::ConfigReadiness,
    },
    platform::ThreadExitReceiver,
    raft::{LogGrowth, LogLimits, LogSpace, RaftHandle, RaftLog, Replica, StateMachineAdapter},
    replicated_state::Subscriptions,
    state::State,
    storage::{DataDir, Formats, RenewableLog, Snapshots, marker::Marker},
};

/// The settings that stay the same when the data directory is reopened.
#[derive(Debug, Clone)]
pub(crate) struct StartupSettings {
    pub(crate) data_dir: PathBuf,
    pub(crate) build: String,
    pub(crate) timers: Timers,
}

pub(crate) type Tasks = JoinSet<()>;

/// An assembled node whose tasks have not been started.
pub(crate) struct AssembledNode {
    node: Arc<Node>,
    batcher: Batcher<State>,
    read_batcher: ReadBatcher<State>,
    duties: LeaderDuties,
    leadership: LeaderHeartbeatTask<State>,
    log_growth: LogGrowth,
}

/// The stores of an open data directory.
pub(crate) struct RaftStores {
    pub(crate) formats: Arc<Formats>,
    pub(crate) log: Arc<RenewableLog>,
    pub(crate) snapshots: Arc<Snapshots>,
}

/// Builds the node's components on an opened data directory, which makes the last known state readable.
///
/// The returned [`ThreadExitReceiver`] belongs to the log writer's thread, which exits when nothing uses the
/// log any more. When a node is reopened, `before` is its previous instance, and the new node takes over its
/// callbacks, metrics and readiness.
pub(crate) async fn open_node(
    node_identity: &Arc<NodeIdentity>,
    settings: &StartupSettings,
    stores: RaftStores,
    before: Option<&Node>,
) -> Result<(AssembledNode, ThreadExitReceiver), StartError> {
    let (profile, links, timers) = (&node_identity.profile, node_identity.links.clone(), &settings.timers);
    let (id, votes_from) = (profile.identity().node, profile.identity().votes_from);
    let configured = &profile.configured;
    let commit = before.map_or_else(Arc::default, |before| before.commit.clone());
    let fsync: Arc<DurationHistogram> = before.map_or_else(Arc::default, |before| before.fsync.clone());
    let record_revision =
        before.map(|before| before.replica.subscriptions.record_revision.clone()).unwrap_or_default();
    let replica = Arc::new(Replica::new(Subscriptions::new(record_revision)));
    let RaftStores { formats, log: store, snapshots } = stores;
    let limits = LogLimits::new(timers);
    let (identity, is_behind) = (Arc::downgrade(node_identity), replica.watch_is_behind());
    let mark_replayed =
        Box::new(move || identity.upgrade().map_or(Ok(()), |identity| identity.mark_replayed(&is_behind)));
    let machine = StateMachineAdapter::open(replica.clone(), snapshots, formats.clone(), mark_replayed)?;
    let (log, writer) = RaftLog::open(
        store.clone(),
        formats.clone(),
        fsync.clone(),
        links.latency().clone(),
        machine.watch_snapshot_index(),
        LogSpace { limits, renewable: Some(store.clone()) },
        replica.watch_is_behind(),
    )?;
    let committed = log.commit_index_writer();
    let log_growth = LogGrowth { bytes: log.appended_bytes(), log: store, limits };
    let core = RaftHandle::start(id, &configured.cluster_name, timers, links.clone(), log, machine)
        .await
        .map_err(|problem| StartError::Bootstrap { cluster: configured.cluster_name.clone(), problem })?;
    let group = RaftGroup { core: core.clone(), links };
    let election = Arc::new(Election::new(
        group.clone(),
        replica.clone(),
        timers.clone(),
        configured.advertise.clone(),
        votes_from,
    ));
    if before.is_some_and(|before| before.election.is_draining()) {
        election.mark_draining();
    }
    let (proposer, batcher) = Batcher::new(group.clone(), replica.clone(), commit.clone());
    let (reader, read_batcher) = ReadBatcher::new(group.clone(), replica.clone());
    let inbox = Arc::new(HeartbeatInbox::new(core.state_watcher()));
    let asks = Arc::new(LeaseDemands::default());
    let leadership = LeaderHeartbeatTask {
        group: group.clone(),
        replica: replica.clone(),
        election: election.clone(),
        timers: timers.clone(),
        unreachable: Arc::<Notify>::default(),
    };
    let topics = node_identity.topics.clone();
    let local_topics = topics.clone();
    let local_revision = Box::new(move |topic: &str| local_topics.enforced_revision(topic));
    let admission = NodeAdmission::new(
        profile.clone(),
        group.clone(),
        replica.clone(),
        proposer.clone(),
        timers.replacement,
        ContentsCheck { group: group.clone(), replica: replica.clone(), local_revision },
    );
    let admission = Arc::new(admission);
    let duties = LeaderDuties::new(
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
        unlogged: UncommittedHeartbeats::default(),
        asks,
        owners: before.map_or_else(Arc::default, |before| before.owners.clone()),
        admission,
        commit,
        fsync,
        report: before.map_or_else(Arc::default, |before| before.report.clone()),
        certificates: before.map_or_else(Arc::default, |before| before.certificates.clone()),
        observe: before.map_or_else(Arc::default, |before| before.observe.clone()),
        topics,
        budgets: before.map_or_else(Arc::default, |before| before.budgets.clone()),
        readiness: before.map_or_else(|| Arc::new(ConfigReadiness::new()), |before| before.readiness.clone()),
        committed,
        formats,
        removed: before.map_or_else(|| watch::Sender::new(false), |before| before.removed.clone()),
        copied: watch::Sender::new(Marker::Clone.read(&settings.data_dir)),
        differences: before.map_or_else(Arc::default, |before| before.differences.clone()),
        member_events: before.map_or_else(Arc::default, |before| before.member_events.clone()),
        is_overtaken: false.into(),
        is_refused: false.into(),
        diverged: watch::Sender::new(None),
        grown_cluster: Mutex::default(),
        unreachable_leader: AtomicU64::new(0),
        data_dir: settings.data_dir.clone(),
        saving: tokio::sync::Mutex::default(),
    };
    Ok((
        AssembledNode { node: Arc::new(node), batcher, read_batcher, duties, leadership, log_growth },
        writer,
    ))
}

impl RaftStores {
    pub(crate) fn from_data_dir(dir: &DataDir) -> Self {
        Self {
            formats: dir.formats.clone(),
            log: dir.renewable_log.clone(),
            snapshots: dir.snapshots.clone(),
        }
    }
}

impl AssembledNode {
    /// Stops Raft, and returns a node that only serves the state that was loaded from disk.
    pub(crate) async fn into_read_only(self) -> Arc<Node> {
        self.node.group.core.shutdown().await;
        self.node
    }

    /// Lets peers reach the node and starts its tasks; each ends when `stop` turns true.
    pub(crate) fn spawn_tasks(
        self,
        node_identity: &Arc<NodeIdentity>,
        tasks: &mut Tasks,
        stop: &watch::Receiver<bool>,
    ) -> Arc<Node> {
        let Self { node, batcher, read_batcher, duties, leadership, log_growth } = self;
        // Register the node with the peer service before starting its tasks. Otherwise peers would still see
        // the disk's state at startup, and could conclude that this node has never voted after it has.
        node_identity.set_running_node(node.clone());
        tasks.spawn(batcher.run(stop.clone()));
        tasks.spawn(run_until_stopped(stop.clone(), read_batcher.run()));
        tasks.spawn(run_until_stopped(stop.clone(), duties.run()));
        tasks.spawn(run_until_stopped(stop.clone(), node.election.clone().run()));
        let unreachable = leadership.unreachable.clone();
        tasks.spawn(run_until_stopped(stop.clone(), leadership.run()));
        tasks.spawn(run_until_stopped(
            stop.clone(),
            transfer::transfer_leadership_when_unreachable(node.clone(), unreachable),
        ));
        tasks.spawn(run_until_stopped(stop.clone(), ConfigActivator::new(node.clone()).run()));
        tasks.spawn(run_until_stopped(stop.clone(), DataFormatUpgrader::new(node.clone()).run()));
        let replica = node.replica.clone();
        let staged_documents = move || replica.subscriptions.staged_documents();
        tasks.spawn(run_until_stopped(
            stop.clone(),
            node.group.core.clone().limit_log_size(log_growth, staged_documents),
        ));
        let identity = node_identity.clone();
        let save_log_index_required_to_vote = move |index| identity.save_log_index_required_to_vote(index);
        tasks.spawn(run_until_stopped(
            stop.clone(),
            DivergenceDetector::new(node.clone(), save_log_index_required_to_vote).run(),
        ));
        tasks.spawn(run_until_stopped(
            stop.clone(),
            catch_up::catch_up_whenever_behind(node_identity.clone(), node.clone()),
        ));
        tasks.spawn(run_until_stopped(stop.clone(), member_watch::run(node.clone())));
        tasks.spawn(run_until_stopped(stop.clone(), {
            let node = node.clone();
            async move { node.owners.measure_slow_owners(&node.group).await }
        }));
        tasks.spawn(run_until_stopped(stop.clone(), heartbeats::resend_to_new_leaders(node.clone())));
        tasks.spawn(run_until_stopped(
            stop.clone(),
            bootstrap::complete_bootstrap(node_identity.clone(), node.clone()),
        ));
        tasks.spawn(run_until_stopped(
            stop.clone(),
            join::watch_for_removal_or_address_change(node_identity.clone(), node.clone()),
        ));
        tasks.spawn(run_until_stopped(
            stop.clone(),
            moves::run_address_change_confirmation(node_identity.clone(), node.clone()),
        ));
        tasks.spawn(run_until_stopped(
            stop.clone(),
            join::request_promotion(node_identity.clone(), node.clone()),
        ));
        node
    }
}

async fn run_until_stopped(mut stop: watch::Receiver<bool>, work: impl Future<Output = ()>) {
    tokio::select! {
        _ = stop.wait_for(|stop| *stop) => {}
        () = work => {}
    }
}
