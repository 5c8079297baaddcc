//! This process's part in the group: propose, read, watch, status.
//!
//! Job: the whole public interface of the crate beside the state's own types. Invariants: every call is
//! bounded by its deadline; what may have happened is `Unknown`, what cannot have happened is `NotDone`.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use gogate_proto::v1;
use tokio::{
    sync::{broadcast, mpsc, watch},
    task::JoinHandle,
    time::Instant,
};

use crate::{
    budgets::owners::Spent,
    bugs,
    config::ClusterConfig,
    consensus::election::Suspension,
    error::{ManageError, NO_LEADER, ProposeError, ReadError, StartError},
    membership::{
        bootstrap::{self, NodeIdentity},
        manage,
    },
    metrics::ClusterMetrics,
    node::{
        Node, activation,
        backup::{self, Backup},
        heartbeats,
        leases::Leases,
        readiness::DryRun,
        status::{self, BudgetReport, Member, MemberReport, Status},
    },
    participation::{self, Session, Shown},
    parts::{Settings, Stores, Tasks, open_node},
    peers,
    platform::{self, Listener},
    profile::{NodeSettings, role_name},
    raft::Links,
    state::{Change, ChangeKind, Command, Fate, Heartbeat, NodeId, Outcome, PART_BYTES, State},
    storage::{DataDir, Owner},
};

/// Before a write whose outcome is unknown is proposed again.
const REPEAT_PAUSE: Duration = Duration::from_millis(20);

/// This process's part in the group. Cheap to clone.
#[derive(Clone)]
pub struct Cluster {
    inner: Arc<Inner>,
}

struct Inner {
    id: NodeId,
    shown: Arc<Shown>,
    node_identity: Arc<NodeIdentity>,
    stop: watch::Sender<bool>,
    /// The peers' server, and this node's part in the group. Taken by the first shutdown.
    running: tokio::sync::Mutex<Option<(Tasks, JoinHandle<()>)>>,
}

/// Changes as they are applied here, from the moment of subscription.
pub struct Changes {
    inner: broadcast::Receiver<Arc<[Change]>>,
    node: watch::Receiver<Arc<Node>>,
    stop: watch::Receiver<bool>,
}

/// Tells when the secrets may have changed here, from the moment of subscription.
pub struct SealedChanges {
    inner: watch::Receiver<()>,
    node: watch::Receiver<Arc<Node>>,
}

// === impl Cluster ===

impl Cluster {
    /// Opens the store, serves the peers, forms the group or joins it. Returns once this node has its id and
    /// its last known state is readable; it does not wait for a leader.
    pub async fn start(mut config: ClusterConfig) -> Result<Self, StartError> {
        let listener = config.listener.take().map(platform::listener).transpose().map_err(|error| {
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
        let ClusterConfig {
            name,
            data_dir,
            cluster_name,
            expect,
            peers,
            learner,
            temporary,
            strangers,
            advertise,
            admin,
            format,
            ..
        } = config;
        let secret = config.secret;
        let links = Links::new(secret.clone(), config.tls.clone(), &advertise);
        let settings = Settings { data_dir, build: config.build, timers: config.timers };
        let (dir, copied) = {
            let (path, cluster, name) = (settings.data_dir.clone(), cluster_name.clone(), name.clone());
            let open = move || {
                let owner = Owner { cluster_name: &cluster, name: &name, learner, temporary, format };
                DataDir::open_or_copy(&path, owner)
            };
            participation::blocking(&settings, open).await?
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
        let stores = Stores::of(&dir);
        let configured =
            NodeSettings { name, cluster_name, expect, peers, learner, advertise, admin, secret, format };
        let node_identity = Arc::new(NodeIdentity::new(configured, links, dir));
        // What a peer had a copy keep would be lost with it: peers hear nothing of this node until it takes part.
        let copy = if absence.is_some() { node_identity.close() } else { None };

        let (stop, stopping) = watch::channel(false);
        let mut server = Tasks::new();
        if let Some(listener) = listener {
            let (served, server_stop, tls) = (node_identity.clone(), stopping.clone(), config.tls);
            server.spawn(async move {
                if let Err(error) = peers::serve(listener, strangers, tls, served, server_stop).await {
                    tracing::error!(error, "the peer port is no longer served");
                }
            });
        }
        let started = async {
            if copy.is_some() {
                let (parts, writer) = open_node(&node_identity, &settings, stores, None).await?;
                let node = parts.idle().await;
                participation::close(writer, copy).await;
                return Ok((node, None));
            }
            bootstrap::first_start(&node_identity, config.waits_for).await?;
            let session = Session::begin(&node_identity, &settings, stores, None).await?;
            Ok((session.node().clone(), Some(session)))
        };
        let (node, session) = match started.await {
            Ok(started) => started,
            Err(error) => {
                stop.send_replace(true);
                node_identity.close();
                participation::end(server).await;
                return Err(error);
            }
        };
        let id = node.id;
        let shown = Arc::new(Shown { node: watch::Sender::new(node), absence: watch::Sender::new(absence) });
        let part =
            participation::take_part(settings, node_identity.clone(), shown.clone(), session, stopping);
        let running = tokio::sync::Mutex::new(Some((server, tokio::spawn(part))));
        Ok(Self { inner: Arc::new(Inner { id, shown, node_identity, stop, running }) })
    }

    /// Whether this node takes part, and if not, why.
    fn present(&self) -> Result<(), String> {
        self.absence().map_or(Ok(()), |reason| Err(format!("this node has left the consensus: {reason}")))
    }

    fn node(&self) -> Arc<Node> {
        self.inner.shown.node.borrow().clone()
    }

    /// This node's id.
    pub fn node_id(&self) -> NodeId {
        self.inner.id
    }

    /// Has `command` agreed on: acknowledged once it is on a majority's disks and applied by the leader. A
    /// follower passes it on once, inside `timeout`. A large document goes ahead in parts.
    pub async fn propose(&self, command: Command, timeout: Duration) -> Result<Outcome, ProposeError> {
        self.present().map_err(|reason| ProposeError::NotDone { reason })?;
        let begun = Instant::now();
        let deadline = begun + timeout;
        let command = self.in_parts(command, deadline).await?;
        // A command with a key is applied once, however often it is proposed.
        let again = matches!(command, Command::Once { .. }).then(|| command.clone());
        let proposed = self.propose_until(command, deadline).await;
        let (Err(ProposeError::Unknown { .. }), Some(again)) = (&proposed, again) else {
            return proposed;
        };
        while self.present().is_ok() && Instant::now() + REPEAT_PAUSE < deadline {
            tokio::time::sleep(REPEAT_PAUSE).await;
            if let Ok(outcome) = self.propose_until(again.clone(), deadline).await {
                return Ok(outcome);
            }
        }
        Err(ProposeError::Unknown {
            waited_ms: u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX),
        })
    }

    async fn propose_until(&self, command: Command, deadline: Instant) -> Result<Outcome, ProposeError> {
        self.node().proposer.propose(command, deadline.saturating_duration_since(Instant::now())).await
    }

    /// The same command, or one that uses what was stored of it in parts.
    async fn in_parts(&self, command: Command, deadline: Instant) -> Result<Command, ProposeError> {
        match command {
            Command::PutDocument(mut document) if document.content.len() > PART_BYTES => {
                let content = Bytes::copy_from_slice(document.content.as_bytes());
                document.content = "".into();
                let (upload, parts) = self.store(&content, deadline).await?;
                Ok(Command::PutUploaded { upload, parts, document })
            }
            Command::Once { key, fingerprint, command } => {
                let command = Box::new(Box::pin(self.in_parts(*command, deadline)).await?);
                Ok(Command::Once { key, fingerprint, command })
            }
            other => Ok(other),
        }
    }

    /// Stores `bytes` in parts that nobody sees yet; the upload's number, and how many parts it has.
    async fn store(&self, bytes: &Bytes, deadline: Instant) -> Result<(u64, u32), ProposeError> {
        let upload = platform::random();
        let node = self.node();
        let parts = (0..).zip(bytes.chunks(PART_BYTES)).map(|(part, chunk)| {
            let command = Command::StorePart { upload, part, bytes: bytes.slice_ref(chunk) };
            node.proposer.propose(command, deadline.saturating_duration_since(Instant::now()))
        });
        let stored = join_all(parts).await;
        let count = u32::try_from(stored.len()).unwrap_or(u32::MAX);
        for part in stored {
            part.map_err(|error| ProposeError::NotDone {
                reason: format!("the change is sent in {count} parts, and one was not stored ({error})"),
            })?;
        }
        Ok((upload, count))
    }

    /// Returns once this node's state holds every write that was acknowledged before the call.
    pub async fn linearizable(&self, timeout: Duration) -> Result<(), ReadError> {
        self.present().map_err(|reason| ReadError { reason })?;
        let node = self.node();
        if bugs::is("stale-read") {
            return Ok(());
        }
        let read = async { node.reader.catch_up().await.map_err(|reason| ReadError { reason }) };
        tokio::time::timeout(timeout, read).await.unwrap_or_else(|_| {
            let reason = match self.status().leader {
                None => NO_LEADER.to_owned(),
                Some(leader) => {
                    format!("the leader, node {leader}, did not confirm within {} ms", timeout.as_millis())
                }
            };
            Err(ReadError { reason })
        })
    }

    /// Looks at what this node last knew. `look` runs under a lock: it must be short, and copy what it needs.
    pub fn read<R>(&self, look: impl FnOnce(&State) -> R) -> R {
        self.node().replica.read(look)
    }

    /// Every change that is applied here from now on. A subscriber that falls too far behind gets `Reset`.
    pub fn changes(&self) -> Changes {
        let mut node = self.inner.shown.node.subscribe();
        let inner = node.borrow_and_update().replica.changes();
        Changes { inner, node, stop: self.inner.stop.subscribe() }
    }

    /// Tells of changes of [`State::sealed`], which [`Self::changes`] does not.
    pub fn sealed_changes(&self) -> SealedChanges {
        let mut node = self.inner.shown.node.subscribe();
        let inner = node.borrow_and_update().replica.sealed_changes();
        SealedChanges { inner, node }
    }

    /// Passes on to the leader which instances were heard from; it puts them into its next tick. `age_ms` is
    /// how long ago each was heard. Returns the places of those whose instance is not there, or lives another life; the
    /// others live for a TTL from when they were heard, whoever leads. Tried once; on an error
    /// the caller passes them on again, older, or says what the error says.
    pub async fn forward_heartbeats(&self, heartbeats: Vec<Heartbeat>) -> Result<Vec<usize>, ProposeError> {
        match self.absence() {
            None => heartbeats::pass_on(&self.node(), heartbeats).await,
            Some(_) => heartbeats::pass_on_from_outside(&self.node(), heartbeats).await,
        }
    }

    /// This node's leases of cluster-wide budgets. One holder at a time.
    pub fn leases(&self) -> Leases {
        Leases::new(self.inner.shown.node.subscribe())
    }

    /// Tells the nodes that count these keys of a budget what was admitted here. Returns the keys whose node responded,
    /// with how much all nodes together spent of each; of its own keys this node knows that already.
    pub async fn tell_spent(&self, budget: &str, spent: Vec<Spent>) -> Vec<(u64, u64)> {
        let node = self.node();
        node.owners.tell(&node.group, budget, spent).await
    }

    /// Says what counts here for other nodes: it is told a budget and its keys, and returns how much of each is spent
    /// then. It must be quick, and is asked from several threads.
    pub fn count_with(&self, count: impl Fn(&str, &[Spent]) -> Vec<u64> + Send + Sync + 'static) {
        self.node().owners.count_with(Box::new(count));
    }

    /// Asks the node that has this budget for all for so many requests: how many it admits; none: nobody responds.
    pub async fn ask_owner(&self, budget: &str, requests: u32) -> Option<u32> {
        let node = self.node();
        node.owners.ask(&node.group, budget, requests).await
    }

    /// Says who admits requests of the budgets that this node has for all; none: it cannot say now. As
    /// [`Self::count_with`].
    pub fn admit_with(&self, admit: impl Fn(&str, u32) -> Option<u32> + Send + Sync + 'static) {
        self.node().owners.admit_with(Box::new(admit));
    }

    /// Has another voter lead: `to`, or whichever is best. Returns who leads then. Any node takes this call and
    /// those below.
    pub async fn transfer_leader(
        &self,
        to: Option<NodeId>,
        timeout: Duration,
    ) -> Result<NodeId, ManageError> {
        manage::carry_out(&self.node(), manage::Change::Transfer(to), timeout).await
    }

    /// Lets the node in that waits at `address`, the one of its gRPC service: returns its id once it follows. One
    /// that is to vote does so by itself when it has caught up.
    pub async fn add_member(
        &self,
        address: &str,
        learner: bool,
        timeout: Duration,
    ) -> Result<NodeId, ManageError> {
        let change = manage::Change::Add { address: address.to_owned(), learner };
        manage::carry_out(&self.node(), change, timeout).await
    }

    /// Has a node that follows vote; waits until it has caught up.
    pub async fn promote_member(&self, id: NodeId, timeout: Duration) -> Result<NodeId, ManageError> {
        manage::carry_out(&self.node(), manage::Change::Promote(id), timeout).await
    }

    /// Takes a node out for good, dead or alive; the leader hands over before.
    pub async fn remove_member(&self, id: NodeId, timeout: Duration) -> Result<NodeId, ManageError> {
        manage::carry_out(&self.node(), manage::Change::Remove(id), timeout).await
    }

    /// All instances and documents as this node knows them; `made_at_ms` is the caller's wall clock.
    pub fn backup(&self, made_at_ms: u64) -> Backup {
        let node = self.node();
        node.replica.read(|state| Backup::of(&node.profile, state, made_at_ms))
    }

    /// Puts a backup in the place of what the cluster has, which must be nothing unless `force`. Returns the index
    /// of that one change, which this node has applied then; until it, nothing of the backup can be seen.
    pub async fn restore(&self, backup: Backup, force: bool, timeout: Duration) -> Result<u64, ManageError> {
        let index = backup::restore(&self.node(), backup, force, timeout).await?;
        // The leader has applied it; a caller that asks this node for it must find it.
        let mut applied = self.node().replica.applied();
        let seen = applied.wait_for(|_| self.read(|state| state.index() >= index));
        let _ = tokio::time::timeout(timeout, seen).await;
        Ok(index)
    }

    /// Has every member write its state to its disk, and drop what its log need not keep any more. Returns the last
    /// log index that each has on its disk then; `None` for those that did not do it in time.
    pub async fn snapshot_all(&self, timeout: Duration) -> Vec<(Member, Option<u64>)> {
        status::snapshot_members(&self.node(), timeout).await
    }

    /// Has every member keep the cluster's format where it is after an upgrade, so that older builds can start again, or lets
    /// it rise. One that holds it suffices. Returns who did so; the others are away, or of a build that cannot.
    pub async fn hold_format(&self, hold: bool, timeout: Duration) -> Vec<(Member, bool)> {
        let here = async { self.inner.node_identity.hold_format(hold).ok() };
        let node = self.node();
        let held = status::ask_members(&node, timeout, here, |link| async move {
            let request = link.request(v1::HoldFormatRequest { hold }, None);
            link.client().hold_format(request).await.ok().map(drop)
        });
        held.await.into_iter().map(|(member, held)| (member, held.is_some())).collect()
    }

    /// This node is to stop soon: from now on it leads only if nobody else can.
    pub fn hold_back(&self) {
        self.node().election.hold_back();
    }

    /// Whether this node was taken out of its cluster. It shows what it last knew, and takes part in nothing.
    pub fn is_removed(&self) -> bool {
        *self.node().removed.borrow()
    }

    /// Why this node is taken for a copy of a member that runs elsewhere, while it is. It takes part in nothing.
    pub fn copied(&self) -> Option<String> {
        self.node().copied.borrow().clone()
    }

    /// Returns whether this node's data directory is known to be from before the cluster grew. Its state is not the cluster's.
    pub fn is_outdated(&self) -> bool {
        self.node().election.suspension() == Some(Suspension::Outdated)
    }

    /// Returns why this node does not vote and what the operator can do, if the node may not resolve it by itself.
    pub fn vote_problem(&self) -> Option<String> {
        status::vote_problem(&self.node())
    }

    /// Returns why a write at this node cannot succeed now, if there is a reason.
    pub fn write_problem(&self) -> Option<String> {
        self.present().err().or_else(|| status::write_problem(&self.node()))
    }

    /// Returns once this node was taken out of its cluster, if it ever is.
    pub async fn removed(&self) {
        // The sender lives as long as `self`.
        let _ = self.node().removed.subscribe().wait_for(|removed| *removed).await;
    }

    /// Where this node stands.
    pub fn status(&self) -> Status {
        status::of(&self.node(), &self.inner.node_identity.profile.identity().cluster_uuid)
    }

    /// As [`Status::leader`], at a cost that does not grow with the members.
    pub fn leader(&self) -> Option<NodeId> {
        let node = self.node();
        status::living_leader(&node, node.group.core.roles().leader())
    }

    /// Whether this node leads, and a majority hears it.
    pub fn leads(&self) -> bool {
        self.node().group.core.roles().leading().is_some()
    }

    /// The log index that the state has reached.
    pub fn applied(&self) -> u64 {
        *self.node().replica.applied().borrow()
    }

    /// Metrics of this node, for `/metrics`.
    pub fn metrics(&self) -> ClusterMetrics {
        status::metrics(&self.node())
    }

    /// Tells what this node replies when it is asked which document it runs.
    pub fn report(&self, config_version: u64, config_error: String) {
        let node = self.node();
        let mut report = node.report.lock();
        (report.config_version, report.config_error) = (config_version, config_error);
    }

    /// Tells why this node's own gateway file is refused; empty: it is not.
    pub fn report_file(&self, file_error: String) {
        self.node().report.lock().file_error = file_error;
    }

    /// Says how this node replies when it is asked for its cluster-wide budgets. Only the first call counts.
    pub fn report_budgets_with(&self, report: impl Fn() -> Vec<BudgetReport> + Send + Sync + 'static) {
        let message = |budget| {
            let BudgetReport { name, part, wanted, admitted, refused, floor_ms } = budget;
            v1::BudgetReport { name, part, wanted, admitted, refused, floor_ms }
        };
        let _ = self.node().budgets.set(Box::new(move || report().into_iter().map(message).collect()));
    }

    /// Tells whether this node can run the staged document `version`, or why not; the leader waits for it.
    pub fn ready(&self, version: u64, result: Result<(), String>) {
        self.node().readiness.say(version, result);
    }

    /// Asks every member, this one too, whether it could run a document, which changes nothing; an error says why not,
    /// `None` that it did not respond in time.
    pub async fn dry_run(
        &self,
        content: &Arc<str>,
        timeout: Duration,
    ) -> Vec<(Member, Option<Result<(), String>>)> {
        activation::dry_run(&self.node(), content, timeout).await
    }

    /// The dry runs that this node is asked for. One holder at a time.
    pub fn dry_runs(&self) -> mpsc::Receiver<DryRun> {
        self.node().readiness.dry_runs()
    }

    /// What became of a document that was staged: once it is activated or refused here, or after `timeout`.
    pub async fn fate(&self, version: u64, timeout: Duration) -> Fate {
        let look = || self.read(|state| state.documents().fate(version));
        let mut applied = self.node().replica.applied();
        let decided = async {
            loop {
                // Unknown: this node's state may be behind the leader's, which staged it.
                match look() {
                    Fate::Staged | Fate::Unknown => {}
                    decided => return decided,
                }
                if applied.changed().await.is_err() {
                    // The store was opened anew.
                    applied = self.node().replica.applied();
                }
            }
        };
        tokio::time::timeout(timeout, decided).await.unwrap_or_else(|_| look())
    }

    /// Returns once this node's disk knows how far its state has come: a restart shows no less, even alone.
    pub async fn keep_applied(&self) {
        self.node().committed.keep().await;
    }

    /// Asks every member, this one too, what it runs; `None` for those that do not respond in time.
    pub async fn member_reports(&self, timeout: Duration) -> Vec<(Member, Option<MemberReport>)> {
        status::of_members(&self.node(), status::BRIEF, timeout).await
    }

    /// Like [`Self::member_reports`], with their budgets.
    pub async fn budget_reports(&self, timeout: Duration) -> Vec<(Member, Option<MemberReport>)> {
        status::of_members(&self.node(), v1::StatusRequest { without_budgets: false }, timeout).await
    }

    /// Asks every member, this one too, for the state of the certificates of these names, in their order; `None` for those
    /// that do not respond in time.
    pub async fn member_certificates(
        &self,
        names: &[String],
        timeout: Duration,
    ) -> Vec<(Member, Option<Vec<v1::CertificateReport>>)> {
        status::certificates_of_members(&self.node(), names, timeout).await
    }

    /// Sets the function that reports the state of this node's certificate of a name. As [`Self::count_with`].
    pub fn report_certificates_with(
        &self,
        report: impl Fn(&str) -> v1::CertificateReport + Send + Sync + 'static,
    ) {
        // The first one stays.
        let _ = self.node().certificates.set(Box::new(report));
    }

    /// Asks every member, this one too, for what it sees, as JSON; `None` for those that do not respond in time, or are of a
    /// build without this view.
    pub async fn member_observations(&self, view: &str, timeout: Duration) -> Vec<(Member, Option<Bytes>)> {
        status::observations_of_members(&self.node(), view, timeout).await
    }

    /// Sets the function that says what this node sees; empty: it has no such view. As [`Self::count_with`].
    pub fn observe_with(
        &self,
        observe: impl Fn(String) -> BoxFuture<'static, Bytes> + Send + Sync + 'static,
    ) {
        // The first one stays.
        let _ = self.node().observe.set(Box::new(observe));
    }

    /// Why this node takes no part in the group, while it does not: its disk failed. What it shows is what it last
    /// knew, and it returns by itself.
    pub fn absence(&self) -> Option<String> {
        self.inner.shown.absence.borrow().clone()
    }

    /// Stops taking part: the core, the gRPC service, the log writer; returns when the store is closed.
    pub async fn shutdown(&self) {
        let Some((server, part)) = self.inner.running.lock().await.take() else { return };
        self.inner.stop.send_replace(true);
        if part.await.is_err() {
            tracing::error!("the owner of this node's part in the group panicked");
        }
        participation::end(server).await;
    }
}

// === impl Changes ===

impl Changes {
    /// The next changes, all of one log entry; none: the cluster was shut down.
    pub async fn next(&mut self) -> Option<Arc<[Change]>> {
        let received = tokio::select! {
            received = self.inner.recv() => received.ok(),
            Ok(()) = self.node.changed() => None,
            _ = self.stop.wait_for(|stop| *stop) => return None,
        };
        // It fell behind, or the store was opened anew: what came in between is not told one by one.
        Some(received.unwrap_or_else(|| self.start_over()))
    }

    fn start_over(&mut self) -> Arc<[Change]> {
        let node = self.node.borrow_and_update().clone();
        // Subscribe anew first: what is applied in between is then seen twice, not missed.
        self.inner = node.replica.changes();
        let index = node.replica.read(State::index);
        [Change { index, kind: ChangeKind::Reset }].into()
    }
}

// === impl SealedChanges ===

impl SealedChanges {
    /// Returns after the next change.
    pub async fn next(&mut self) {
        tokio::select! {
            Ok(()) = self.inner.changed() => {}
            // The store was opened anew.
            Ok(()) = self.node.changed() => self.inner = self.node.borrow_and_update().replica.sealed_changes(),
            else => std::future::pending().await,
        }
    }
}
