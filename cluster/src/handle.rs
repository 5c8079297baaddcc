//! [`Cluster`], the public handle for proposing, reading, watching and administration.
//!
//! Calls that depend on other nodes have a timeout. A failed change is reported as `NotDone` only if it
//! cannot have happened, and as `Unknown` otherwise.
//!
//! The body of an `async fn` is compiled again in every crate that awaits it, together with everything that the body
//! awaits. Each public method therefore only awaits a `BoxFuture`, so that Raft and the gRPC client are compiled once.

mod backup;
mod coordination;
mod proposals;
mod removed;
mod reports;
pub(super) mod subscriptions;

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::future::BoxFuture;
use gogate_proto::v1;
use tokio::{
    sync::{mpsc, watch},
    task::JoinHandle,
};

use crate::{
    assemble::{RaftStores, StartupSettings, Tasks, open_node},
    budgets::owners::Spent,
    bugs,
    config::ClusterConfig,
    consensus::election::VotingSuspension,
    error::{ManageError, NO_LEADER_MESSAGE, ProposeError, ReadError, StartError},
    membership::{
        bootstrap::{self, NodeIdentity},
        manage,
    },
    metrics::ClusterMetrics,
    node::{
        Node, activation, heartbeats,
        leases::Leases,
        member_watch::MemberEvent,
        readiness::DryRun,
        restore::CurrentRestore,
        status::{self, Member, Status},
    },
    participation::{self, CurrentNode, RaftSession},
    peers,
    platform::{self, Listener},
    profile::{NodeSettings, role_name},
    raft::PeerLinks,
    state::{ActivationStatus, Heartbeat, NodeId, State},
    storage::{DataDir, Owner},
};

/// A shorter replay is not reported, so that a node's readiness does not flap after each short interruption.
const REPLAY_GRACE: Duration = Duration::from_secs(1);

/// A handle to this process's cluster node. Cheap to clone.
#[derive(Clone)]
pub struct Cluster {
    inner: Arc<ClusterInner>,
}

struct ClusterInner {
    id: NodeId,
    published: Arc<CurrentNode>,
    node_identity: Arc<NodeIdentity>,
    stop: watch::Sender<bool>,
    /// The peer server's tasks and the consensus supervisor task. The first call of `shutdown` takes them.
    running: tokio::sync::Mutex<Option<(Tasks, JoinHandle<()>)>>,
    restore: CurrentRestore,
}

impl Cluster {
    /// Opens the store, starts the peer server, and forms or joins the cluster. Returns once this node has
    /// its id and its last known state is readable, without waiting for a leader.
    pub async fn start(mut config: ClusterConfig) -> Result<Self, StartError> {
        let listener =
            config.listener.take().map(platform::listener_from_std).transpose().map_err(|error| {
                let problem = format!("cannot listen on the peer port: {error}");
                StartError::Bootstrap { cluster: config.cluster_name.clone(), problem }
            })?;
        Self::start_with_listener(config, listener).await
    }

    /// Like [`Self::start`], but serves the peers on `listener` and ignores [`ClusterConfig::listener`].
    pub async fn start_with_listener(
        config: ClusterConfig,
        listener: Option<Box<dyn Listener>>,
    ) -> Result<Self, StartError> {
        Self::boxed_start(config, listener).await
    }

    fn boxed_start(
        config: ClusterConfig,
        listener: Option<Box<dyn Listener>>,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async move {
            let ClusterConfig {
                name,
                data_dir,
                cluster_name,
                expect,
                peers,
                learner,
                temporary,
                unauthenticated_connections_max,
                advertise,
                admin,
                format,
                ..
            } = config;
            let secret = config.secret;
            let links = PeerLinks::new(secret.clone(), config.tls.clone(), &advertise);
            let settings = StartupSettings { data_dir, build: config.build, timers: config.timers };
            let (dir, copied) = {
                let (path, cluster, name) = (settings.data_dir.clone(), cluster_name.clone(), name.clone());
                let open = move || {
                    let owner = Owner { cluster_name: &cluster, name: &name, learner, temporary, format };
                    DataDir::open_or_copy(&path, owner)
                };
                participation::run_blocking_io(&settings, open).await?
            };
            let absence = copied.map(|error| StartError::from(error).to_string());
            if let Some(reason) = &absence {
                tracing::error!(%reason, "this node takes no part in the consensus and serves its last known state");
            }
            if dir.identity.learner != learner {
                let role = role_name(dir.identity.learner);
                tracing::warn!(role, "`cluster.role` is ignored: a node keeps the role of its first start");
            }
            let learner = dir.identity.learner;
            let is_current = watch::Sender::new(dir.has_caught_up());
            let stores = RaftStores::from_data_dir(&dir);
            let configured =
                NodeSettings { name, cluster_name, expect, peers, learner, advertise, admin, secret, format };
            let node_identity = Arc::new(NodeIdentity::new(configured, links, dir));
            // If the data directory is unwritable, the node has opened a temporary copy. Stop serving peer calls
            // then, because votes and entries that are stored in the copy would be lost.
            let copy = if absence.is_some() { node_identity.close() } else { None };
            let absence = watch::Sender::new(absence);

            let (stop, stopping) = watch::channel(false);
            let mut server = Tasks::new();
            if let Some(listener) = listener {
                let serving = peers::serve(
                    listener,
                    unauthenticated_connections_max,
                    config.tls,
                    node_identity.clone(),
                    is_current.subscribe(),
                    absence.subscribe(),
                    stopping.clone(),
                );
                server.spawn(async move {
                    if let Err(error) = serving.await {
                        tracing::error!(
                            error,
                            "other cluster nodes cannot connect to this node, because the peer server has failed"
                        );
                    }
                });
            }
            let started = async {
                if copy.is_some() {
                    let (assembled, writer) = open_node(&node_identity, &settings, stores, None).await?;
                    let node = assembled.into_read_only().await;
                    participation::close_storage(writer, copy).await;
                    return Ok((node, None));
                }
                bootstrap::bootstrap_or_join(&node_identity, config.waits_for).await?;
                let session = RaftSession::start(&node_identity, &settings, stores, None).await?;
                Ok((session.node().clone(), Some(session)))
            };
            let (node, session) = match started.await {
                Ok(started) => started,
                Err(error) => {
                    stop.send_replace(true);
                    node_identity.close();
                    participation::join_or_abort(server).await;
                    return Err(error);
                }
            };
            let id = node.id;
            let published = Arc::new(CurrentNode { node: watch::Sender::new(node), absence, is_current });
            let part = participation::supervise_raft(
                settings,
                node_identity.clone(),
                published.clone(),
                session,
                stopping,
            );
            let running = tokio::sync::Mutex::new(Some((server, tokio::spawn(part))));
            let restore = CurrentRestore::default();
            Ok(Self {
                inner: Arc::new(ClusterInner { id, published, node_identity, stop, running, restore }),
            })
        })
    }

    /// Returns an error while Raft is unavailable on this node, for example after a disk failure.
    fn check_raft_available(&self) -> Result<(), String> {
        self.absence().map_or(Ok(()), |reason| Err(format!("this node has left the consensus: {reason}")))
    }

    fn node(&self) -> Arc<Node> {
        self.inner.published.node.borrow().clone()
    }

    /// This node's id.
    pub fn node_id(&self) -> NodeId {
        self.inner.id
    }

    /// Returns once this node's state holds every write that was acknowledged before the call.
    pub async fn linearizable(&self, timeout: Duration) -> Result<(), ReadError> {
        self.check_raft_available().map_err(|reason| ReadError { reason })?;
        let node = self.node();
        if bugs::is_enabled("stale-read") {
            return Ok(());
        }
        let read = async { node.reader.wait_for_read_index().await.map_err(|reason| ReadError { reason }) };
        tokio::time::timeout(timeout, read).await.unwrap_or_else(|_| {
            let reason = match self.status().leader {
                None => NO_LEADER_MESSAGE.to_owned(),
                Some(leader) => {
                    format!("the leader, node {leader}, did not confirm within {} ms", timeout.as_millis())
                }
            };
            Err(ReadError { reason })
        })
    }

    /// Reads the local state, which may be stale. `inspect` runs under a lock, so it must return quickly.
    pub fn read<R>(&self, inspect: impl FnOnce(&State) -> R) -> R {
        self.node().replica.read_served(inspect)
    }

    /// Forwards the heartbeats of service instances to the leader, which commits them in a batch about once a
    /// second.
    ///
    /// Returns the indexes of the heartbeats whose instance is not registered, or was registered again with
    /// another epoch. The other instances stay registered for one TTL from their heartbeat, even if the
    /// leader changes. The call is not retried. A caller that retries must increase each `age_ms`.
    pub async fn forward_heartbeats(&self, heartbeats: Vec<Heartbeat>) -> Result<Vec<usize>, ProposeError> {
        match self.absence() {
            None => heartbeats::deliver_to_leader(&self.node(), heartbeats).await,
            Some(_) => heartbeats::deliver_while_raft_stopped(&self.node(), heartbeats).await,
        }
    }

    /// Returns the handle for this node's leases of cluster-wide rate limits. Only one handle may be in use
    /// at a time.
    pub fn leases(&self) -> Leases {
        Leases::new(self.inner.published.node.subscribe())
    }

    /// Reports this node's usage of the per-key rate limit `budget`. Each key is counted by one node, its
    /// owner.
    ///
    /// Returns the cluster-wide usage of each key whose owner responded. Keys that this node owns are left
    /// out.
    pub async fn tell_spent(&self, budget: &str, spent: Vec<Spent>) -> Vec<(u64, u64)> {
        let node = self.node();
        node.owners.report_usage(&node.group, budget, spent).await
    }

    /// Sets the callback that adds other nodes' usage to the per-key rate-limit counters on this node. It
    /// receives the rate limit's name and the usage, and returns each key's total. It is called from several
    /// threads and must return quickly.
    pub fn count_with(&self, count: impl Fn(&str, &[Spent]) -> Vec<u64> + Send + Sync + 'static) {
        self.node().owners.count_with(Box::new(count));
    }

    /// Checks a number of client requests against the cluster-wide rate limit `budget`, by calling the node
    /// that holds its counter. Returns how many are allowed, or `None` if that node does not respond.
    pub async fn ask_owner(&self, budget: &str, requests: u32) -> Option<u32> {
        let node = self.node();
        node.owners.request_admission(&node.group, budget, requests).await
    }

    /// Returns tokens that [`Self::ask_owner`] has granted. The owner's [`Self::count_with`] callback receives them.
    #[doc(hidden)]
    pub async fn refund_to_owner(&self, budget: &str, tokens: u32) {
        let node = self.node();
        node.owners.refund(&node.group, budget, tokens).await;
    }

    /// Sets the callback that checks requests against the cluster-wide rate limits whose counters this node
    /// holds. It returns how many requests are allowed, or `None` if it cannot decide. It is called from
    /// several threads and must return quickly.
    pub fn admit_with(&self, admit: impl Fn(&str, u32) -> Option<u32> + Send + Sync + 'static) {
        self.node().owners.admit_with(Box::new(admit));
    }

    /// Transfers the leadership to `to`, or to the best voter if `to` is `None`, and returns the new leader.
    /// Can be called on any node.
    pub async fn transfer_leader(
        &self,
        to: Option<NodeId>,
        timeout: Duration,
    ) -> Result<NodeId, ManageError> {
        manage::execute_cluster_change(&self.node(), manage::Change::Transfer(to), timeout).await
    }

    /// Adds the node that is waiting at the peer address `address`, and returns its id once it is a learner.
    /// A node that is configured as a voter requests its own promotion when it has caught up.
    pub async fn add_member(
        &self,
        address: &str,
        learner: bool,
        timeout: Duration,
    ) -> Result<NodeId, ManageError> {
        let change = manage::Change::Add { address: address.to_owned(), learner };
        manage::execute_cluster_change(&self.node(), change, timeout).await
    }

    /// Promotes a learner to voter, after waiting for it to catch up.
    pub async fn promote_member(&self, id: NodeId, timeout: Duration) -> Result<NodeId, ManageError> {
        manage::execute_cluster_change(&self.node(), manage::Change::Promote(id), timeout).await
    }

    /// Removes a member permanently, whether or not it is running. A leader first transfers its leadership.
    pub async fn remove_member(&self, id: NodeId, timeout: Duration) -> Result<NodeId, ManageError> {
        manage::execute_cluster_change(&self.node(), manage::Change::Remove(id), timeout).await
    }

    /// Makes every member write a snapshot and compact its log. Returns each member's snapshot index, or
    /// `None` for a member that did not finish in time.
    pub async fn snapshot_all(&self, timeout: Duration) -> Vec<(Member, Option<u64>)> {
        status::take_snapshot_on_all_members(&self.node(), timeout).await
    }

    /// Blocks (`hold` is true) or allows upgrades of the cluster's data format on every member. While any
    /// member blocks the upgrade, a rollback to an older build stays possible.
    ///
    /// Returns for each member whether it stored the setting. Unreachable members and old builds do not.
    pub async fn hold_format(&self, hold: bool, timeout: Duration) -> Vec<(Member, bool)> {
        self.boxed_hold_format(hold, timeout).await
    }

    fn boxed_hold_format(&self, hold: bool, timeout: Duration) -> BoxFuture<'_, Vec<(Member, bool)>> {
        Box::pin(async move {
            let here = async { self.inner.node_identity.set_format_upgrade_blocked(hold).ok() };
            let node = self.node();
            let held = status::query_members(&node, timeout, here, |link| async move {
                let request = link.request(v1::HoldFormatRequest { hold }, None);
                link.client().hold_format(request).await.ok().map(drop)
            });
            held.await.into_iter().map(|(member, held)| (member, held.is_some())).collect()
        })
    }

    /// Marks this node as draining, so that it becomes the leader only if no other voter can.
    pub fn hold_back(&self) {
        self.node().election.mark_draining();
    }

    /// Returns whether this node was removed from the cluster. A removed node only serves its last known
    /// state.
    pub fn is_removed(&self) -> bool {
        *self.node().removed.borrow()
    }

    /// Returns the reason if this node is excluded because its data directory is a copy of a running
    /// member's.
    pub fn copied(&self) -> Option<String> {
        self.node().copied.borrow().clone()
    }

    /// Returns whether this node is known to run on an old copy of its data directory, made before other
    /// voters joined. Its state then differs from the cluster's.
    pub fn is_outdated(&self) -> bool {
        self.node().election.voting_suspension() == Some(VotingSuspension::Outdated)
    }

    /// Returns a message with the cause and the remedy if this node cannot vote and may need an operator's
    /// help.
    pub fn vote_problem(&self) -> Option<String> {
        status::voting_blocked_reason(&self.node())
    }

    /// Returns the reason if a peer has recently refused this node, for example because of another secret.
    #[doc(hidden)]
    #[must_use]
    pub fn peer_refusal(&self) -> Option<String> {
        self.node().group.links.latest_refusal().get()
    }

    /// Returns an explanation if a majority of the voters refuses this node. That majority can commit changes which this node never
    /// receives. Voters that do not respond are not counted, so a partitioned node is not refused.
    #[doc(hidden)]
    #[must_use]
    pub fn majority_refusal(&self) -> Option<String> {
        let node = self.node();
        (node.is_refused.load(Ordering::Relaxed) && status::commit_stall(&node).is_some()).then(|| {
            "a majority of the voters refuses this node, so no change reaches it; the line `peers` has the reason".to_owned()
        })
    }

    /// Returns an explanation if this node has formed a cluster of its own, although another cluster counts it as a member. A recovered
    /// cluster has no initial members, and is exempt.
    #[doc(hidden)]
    #[must_use]
    pub fn stray_cluster_problem(&self) -> Option<String> {
        let other = self.node().group.links.foreign_cluster().get()?;
        let was_formed_alone = self.inner.node_identity.profile.identity().is_sole_founder;
        (was_formed_alone && self.status().members.len() == 1).then(|| {
            format!(
                "this node has formed a new cluster, but the cluster {other} still counts it as a member: stop it, empty its data \
                 directory, and list the other nodes in `cluster.peers`; or stop the other nodes if you mean to start over"
            )
        })
    }

    /// Returns why a write at this node cannot succeed now, if there is a reason.
    pub fn write_problem(&self) -> Option<String> {
        self.check_raft_available().err().or_else(|| status::write_unavailable_reason(&self.node()))
    }

    /// Waits until this node is removed from the cluster.
    pub async fn removed(&self) {
        let _ = self.node().removed.subscribe().wait_for(|removed| *removed).await;
    }

    /// Returns this node's view of the cluster.
    pub fn status(&self) -> Status {
        status::local_status(&self.node(), &self.inner.node_identity.profile.identity().cluster_uuid)
    }

    /// Returns [`Status::leader`] without the cost of building the member list.
    pub fn leader(&self) -> Option<NodeId> {
        let node = self.node();
        status::responsive_leader(&node, node.group.core.state_watcher().leader())
    }

    /// Returns whether this node is the leader and a majority has responded recently.
    pub fn leads(&self) -> bool {
        self.node().group.core.state_watcher().term_if_leader_with_quorum().is_some()
    }

    /// Returns the index of the last log entry in the state that [`Self::read`] shows.
    pub fn applied(&self) -> u64 {
        *self.node().replica.served().borrow()
    }

    /// Watches the index of the last applied log entry, until Raft is restarted on this node.
    pub(crate) fn watch_applied_index(&self) -> watch::Receiver<u64> {
        self.node().replica.served()
    }

    /// Metrics of this node, for `/metrics`.
    pub fn metrics(&self) -> ClusterMetrics {
        status::metrics(&self.node())
    }

    /// Reports whether this node can run the pending configuration `version`. The leader waits for this
    /// result before it activates the configuration.
    pub fn ready(&self, version: u64, result: Result<(), String>) {
        self.node().readiness.set_validation_result(version, result);
    }

    /// Validates a gateway configuration on every member, including this node, without applying it. The
    /// result is `None` for a member that did not respond in time.
    pub async fn dry_run(
        &self,
        content: &Arc<str>,
        timeout: Duration,
    ) -> Vec<(Member, Option<Result<(), String>>)> {
        activation::dry_run_config_on_all_members(&self.node(), content, timeout).await
    }

    /// Returns the receiver of dry-run requests for this node. Each call replaces the previous receiver.
    pub fn dry_runs(&self) -> mpsc::Receiver<DryRun> {
        self.node().readiness.subscribe_to_dry_runs()
    }

    /// Waits until the pending configuration `version` is activated or refused on this node, or until
    /// `timeout`, and returns its status.
    pub async fn activation_status(&self, version: u64, timeout: Duration) -> ActivationStatus {
        let inspect = || self.read(|state| state.documents().activation_status(version));
        let mut applied = self.node().replica.served();
        let decided = async {
            loop {
                // Keep waiting while the configuration version is pending or unknown. It is unknown until
                // this replica has applied the entry that created it.
                match inspect() {
                    ActivationStatus::Staged | ActivationStatus::Unknown => {}
                    decided => return decided,
                }
                if applied.changed().await.is_err() {
                    // The channel closed because Raft was restarted with a new replica. Subscribe to that
                    // replica's applied index.
                    applied = self.node().replica.served();
                }
            }
        };
        tokio::time::timeout(timeout, decided).await.unwrap_or_else(|_| inspect())
    }

    /// Persists the commit index, so that after a restart this node recovers at least its current state, even
    /// without peers.
    pub async fn keep_applied(&self) {
        self.persist_commit_index().await;
    }

    /// Like [`Self::keep_applied`], but returns whether the commit index has reached the disk.
    pub(crate) fn persist_commit_index(&self) -> BoxFuture<'_, bool> {
        Box::pin(async move { self.node().committed.persist().await })
    }

    /// Returns the reason if this node has temporarily left the consensus, for example after a disk failure.
    /// The node serves its last known state meanwhile, and rejoins automatically.
    pub fn absence(&self) -> Option<String> {
        self.inner.published.absence.borrow().clone()
    }

    /// Returns whether this node's state may be served.
    ///
    /// A new node, and a node that has discarded its state, is current once it has applied a commit index that
    /// the leader confirmed. It then stays current across restarts, even without a quorum, so its state may be
    /// stale. Before that, [`Self::read`] may show any earlier state of the cluster.
    pub fn is_current(&self) -> bool {
        *self.inner.published.is_current.borrow()
    }

    /// Returns why this node's state is known to be older than its cluster's. That is the case while the node replays entries
    /// that it has missed, while it has left the consensus, and while other voters receive entries that it does not. [`Self::read`]
    /// then shows the node's own last state.
    pub fn behind(&self) -> Option<String> {
        let node = self.node();
        let reason = if node.replica.time_behind().is_some_and(|time| time >= REPLAY_GRACE) {
            Some("it is applying the changes that it has missed")
        } else if node.is_overtaken.load(Ordering::Relaxed) && status::commit_stall(&node).is_some() {
            Some("the changes that other nodes apply do not reach it")
        } else {
            None
        };
        self.absence().or_else(|| reason.map(str::to_owned))
    }

    /// Returns the latest times at which other members became unreachable or reachable again, oldest first. Only voters
    /// record them.
    pub fn member_events(&self) -> Vec<MemberEvent> {
        self.node().member_events.lock().iter().cloned().collect()
    }

    /// Watches [`Self::is_current`].
    pub fn watch_is_current(&self) -> watch::Receiver<bool> {
        self.inner.published.is_current.subscribe()
    }

    /// Stops Raft, the peer server and the log writer, and returns when the store is closed.
    pub async fn shutdown(&self) {
        let Some((server, part)) = self.inner.running.lock().await.take() else { return };
        self.inner.stop.send_replace(true);
        if part.await.is_err() {
            tracing::error!("consensus supervisor task panicked");
        }
        participation::join_or_abort(server).await;
        self.node().topics.remove_handlers();
    }
}
