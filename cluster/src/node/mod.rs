//! Defines [`Node`], which holds the shared components of a running cluster member. The submodules implement
//! the features built on Raft, such as configuration activation, backups, instance heartbeats, rate-limit
//! leases and status reports.

pub(super) mod activation;
pub(super) mod backup;
pub(super) mod comparison;
pub(super) mod heartbeats;
pub(super) mod inbox;
pub(super) mod leader;
pub(super) mod leases;
pub(super) mod live_members;
pub(crate) mod member_watch;
pub(super) mod portable_backup;
pub(super) mod readiness;
pub(super) mod restore;
pub(super) mod set_aside;
pub(super) mod status;
pub(super) mod topics;

use std::{
    path::PathBuf,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use gogate_proto::v1;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::{
    admission::NodeAdmission,
    budgets::{asks::LeaseDemands, owners::RateLimitOwners},
    consensus::{batch::Proposer, election::Election, group::RaftGroup, reads::LinearizableReader},
    metrics::DurationHistogram,
    node::{
        inbox::{HeartbeatInbox, UncommittedHeartbeats},
        readiness::ConfigReadiness,
        topics::Topics,
    },
    profile::NodeProfile,
    raft::{CommitIndexWriter, Membership, Replica},
    state::{NodeId, State},
    storage::Formats,
};

/// The components of a running node, shared by its tasks, the public handle and the peer service.
pub(crate) struct Node {
    pub(crate) id: NodeId,
    pub(crate) profile: Arc<NodeProfile>,
    pub(crate) build: String,
    pub(crate) group: RaftGroup<State>,
    pub(crate) replica: Arc<Replica<State>>,
    pub(crate) election: Arc<Election<State>>,
    pub(crate) proposer: Proposer<State>,
    pub(crate) reader: LinearizableReader<State>,
    pub(crate) inbox: Arc<HeartbeatInbox>,
    pub(crate) unlogged: UncommittedHeartbeats,
    pub(crate) asks: Arc<LeaseDemands>,
    pub(crate) owners: Arc<RateLimitOwners>,
    pub(crate) admission: Arc<NodeAdmission>,
    pub(crate) commit: Arc<DurationHistogram>,
    pub(crate) fsync: Arc<DurationHistogram>,
    pub(crate) report: Arc<Mutex<ConfigReport>>,
    pub(crate) certificates: Arc<OnceLock<CertificateStatusCallback>>,
    pub(crate) observe: Arc<OnceLock<DiagnosticsCallback>>,
    pub(crate) topics: Arc<Topics>,
    pub(crate) budgets: Arc<OnceLock<RateLimitUsageCallback>>,
    pub(crate) readiness: Arc<ConfigReadiness>,
    pub(crate) committed: CommitIndexWriter,
    pub(crate) formats: Arc<Formats>,
    /// Whether this node was removed from the cluster.
    pub(crate) removed: watch::Sender<bool>,
    /// Holds the reason while this node is considered a clone of a member that runs elsewhere.
    pub(crate) copied: watch::Sender<Option<String>>,
    pub(crate) differences: Arc<DivergenceStats>,
    pub(crate) member_events: Arc<member_watch::MemberEvents>,
    /// Whether another voter had applied more entries when this node last checked, because it received none.
    pub(crate) is_overtaken: AtomicBool,
    /// Whether a majority of the voters refused this node when it last checked, because it received no entries.
    pub(crate) is_refused: AtomicBool,
    /// Set once this node's log is known to have diverged from that of a majority.
    pub(crate) diverged: watch::Sender<Option<Divergence>>,
    /// A larger set of voters that a peer has reported, which suggests that this node runs on an outdated
    /// copy of its disk.
    pub(crate) grown_cluster: Mutex<Option<Arc<Membership>>>,
    /// The id of the leader that this node's calls do not reach, or 0.
    pub(crate) unreachable_leader: AtomicU64,
    pub(crate) data_dir: PathBuf,
    /// Held while uncommitted entries are saved to a file.
    pub(crate) saving: tokio::sync::Mutex<()>,
}

/// Describes where this node's log was found to differ from the log of a majority.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Divergence {
    /// The log index at which this node's log was compared with the majority's.
    pub(crate) index: u64,
    /// The highest log index that a node of the majority reported.
    pub(crate) majority_index: u64,
}

/// The number of divergences from other replicas since the process started, and a description of the latest.
#[derive(Debug, Default)]
pub(crate) struct DivergenceStats {
    count: AtomicU64,
    last: Mutex<String>,
}

/// A callback that returns the status of this node's certificate for a name.
pub(crate) type CertificateStatusCallback = Box<dyn Fn(&str) -> v1::CertificateReport + Send + Sync>;

/// A callback that returns this node's share and usage of each cluster-wide rate limit.
pub(crate) type RateLimitUsageCallback = Box<dyn Fn() -> Vec<v1::BudgetReport> + Send + Sync>;

/// A callback that renders a named diagnostic report as JSON, or returns no bytes for an unknown name.
pub(crate) type DiagnosticsCallback = Box<dyn Fn(String) -> BoxFuture<'static, Bytes> + Send + Sync>;

/// The configuration version and errors that this node reports in its status.
#[derive(Debug, Clone, Default)]
pub(crate) struct ConfigReport {
    pub(crate) config_version: u64,
    pub(crate) config_error: String,
    pub(crate) file_error: String,
}

impl DivergenceStats {
    pub(crate) fn increment(&self) {
        self.count.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn total(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    /// Stores the description of the latest divergence for the status report.
    pub(crate) fn set_latest_description(&self, what: String) {
        *self.last.lock() = what;
    }

    fn latest_description(&self) -> String {
        self.last.lock().clone()
    }
}

impl Node {
    pub(crate) fn status_reply(&self, request: v1::StatusRequest) -> v1::StatusReply {
        let budgets = self.budgets.get().filter(|_| !request.without_budgets);
        let report = self.report.lock().clone();
        v1::StatusReply {
            node: self.id,
            name: self.profile.configured.name.clone(),
            build: self.build.clone(),
            config_version: report.config_version,
            applied: *self.replica.applied().borrow(),
            state: self.group.core.progress().role.to_owned(),
            config_error: report.config_error,
            file_error: report.file_error,
            draining: self.election.is_draining(),
            format: self.newest_supported_format().into(),
            budgets: budgets.map_or_else(Vec::new, |report| report()),
            difference: self.differences.latest_description(),
            holds_format: self.profile.identity().holds_format,
            unresponsive: live_members::known_unresponsive_members(&self.group).into_iter().collect(),
        }
    }

    /// Returns the status of this node's certificates for `names`, in that order.
    pub(crate) fn certificate_reports(&self, names: &[String]) -> Vec<v1::CertificateReport> {
        self.certificates
            .get()
            .map_or_else(Vec::new, |report| names.iter().map(|name| report(name)).collect())
    }

    /// Renders the diagnostic report named `view` as JSON. The result is empty if the name is unknown.
    pub(crate) async fn render_diagnostics(&self, view: &str) -> Bytes {
        match self.observe.get() {
            Some(observe) => observe(view.to_owned()).await,
            None => Bytes::new(),
        }
    }

    /// Returns the newest data format that this node supports.
    pub(crate) fn newest_supported_format(&self) -> u8 {
        self.formats.understood()
    }

    /// Marks this node as removed from the cluster. It stops campaigning and keeps serving its last known
    /// state.
    pub(crate) fn mark_removed(&self) {
        self.election.stop_campaigning();
        if !self.removed.send_replace(true) {
            tracing::error!(
                node = self.id,
                "this node was removed from its cluster: it is no longer ready and serves its last known state; stop it. \
                 To add it again as a new node, move its data directory away before you start it"
            );
        }
    }
}
