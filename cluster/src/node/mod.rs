//! A node that is part of a cluster: what it is made of, once it has an identity.
//!
//! Neighbours: `parts` makes it and starts its tasks, `handle` is the callers' side of it, `peers` the peers'.

pub(super) mod activation;
pub(super) mod backup;
pub(super) mod comparison;
pub(super) mod heartbeats;
pub(super) mod inbox;
pub(super) mod leader;
pub(super) mod leases;
pub(super) mod live_members;
pub(super) mod readiness;
pub(super) mod set_aside;
pub(super) mod status;

use std::{
    path::PathBuf,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use gogate_proto::v1;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::{
    budgets::{asks::Asks, owners::Owners},
    consensus::{admission::Admission, batch::Proposer, election::Election, group::Group, reads::Reader},
    metrics::Durations,
    node::{
        inbox::{Inbox, UnloggedHeartbeats},
        readiness::Readiness,
    },
    profile::Profile,
    raft::{CommittedKeeper, Membership, Replica},
    state::NodeId,
    storage::Formats,
};

/// The parts of a running node.
pub(crate) struct Node {
    pub(crate) id: NodeId,
    pub(crate) profile: Arc<Profile>,
    pub(crate) build: String,
    pub(crate) group: Group,
    pub(crate) replica: Arc<Replica>,
    pub(crate) election: Arc<Election>,
    pub(crate) proposer: Proposer,
    pub(crate) reader: Reader,
    pub(crate) inbox: Arc<Inbox>,
    pub(crate) unlogged: UnloggedHeartbeats,
    pub(crate) asks: Arc<Asks>,
    pub(crate) owners: Arc<Owners>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) commit: Arc<Durations>,
    pub(crate) fsync: Arc<Durations>,
    pub(crate) report: Arc<Mutex<Report>>,
    /// Set once, by the proxy's side.
    pub(crate) certificates: Arc<OnceLock<ReportCertificate>>,
    /// As `certificates`.
    pub(crate) observe: Arc<OnceLock<Observe>>,
    /// As `certificates`.
    pub(crate) budgets: Arc<OnceLock<ReportBudgets>>,
    pub(crate) readiness: Arc<Readiness>,
    pub(crate) committed: CommittedKeeper,
    pub(crate) formats: Arc<Formats>,
    /// Whether this node is no member any more.
    pub(crate) removed: watch::Sender<bool>,
    /// Why this node is taken for a copy of a member that runs elsewhere; none: it is not.
    pub(crate) copied: watch::Sender<Option<String>>,
    pub(crate) differences: Arc<Differences>,
    /// Set once a majority has confirmed another history than this node's.
    pub(crate) diverged: watch::Sender<Option<Divergence>>,
    /// The voters that a peer reported, if they include all voters that this node knows and more.
    pub(crate) grown_cluster: Mutex<Option<Arc<Membership>>>,
    /// The id of the leader that this node's calls do not reach, or 0.
    pub(crate) unreachable_leader: AtomicU64,
    pub(crate) data_dir: PathBuf,
    /// Held while uncommitted entries are saved to a file.
    pub(crate) saving: tokio::sync::Mutex<()>,
}

/// The finding that a majority of the voters has another history than this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Divergence {
    /// The log index at which the histories were compared.
    pub(crate) index: u64,
    /// The index that the majority had reached.
    pub(crate) majority_index: u64,
}

/// How this node's state differed from the majority's since the start.
#[derive(Debug, Default)]
pub(crate) struct Differences {
    count: AtomicU64,
    last: Mutex<String>,
}

/// Returns the state of the certificate of this name on this node.
pub(crate) type ReportCertificate = Box<dyn Fn(&str) -> v1::CertificateReport + Send + Sync>;

/// Returns what this node has and spends of each cluster-wide budget.
pub(crate) type ReportBudgets = Box<dyn Fn() -> Vec<v1::BudgetReport> + Send + Sync>;

/// Returns what this node sees, as JSON; empty: it has no such view.
pub(crate) type Observe = Box<dyn Fn(String) -> BoxFuture<'static, Bytes> + Send + Sync>;

/// What this node says that it runs.
#[derive(Debug, Clone, Default)]
pub(crate) struct Report {
    pub(crate) config_version: u64,
    pub(crate) config_error: String,
    pub(crate) file_error: String,
}

// === impl Differences ===

impl Differences {
    pub(crate) fn count(&self) {
        self.count.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn total(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    /// Notes what became of the state that differed.
    pub(crate) fn note(&self, what: String) {
        *self.last.lock() = what;
    }

    fn last(&self) -> String {
        self.last.lock().clone()
    }
}

// === impl Node ===

impl Node {
    /// What this node says of itself when it is asked.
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
            draining: self.election.holds_back(),
            format: self.format().into(),
            budgets: budgets.map_or_else(Vec::new, |report| report()),
            difference: self.differences.last(),
            holds_format: self.profile.identity().holds_format,
            unresponsive: live_members::known_unresponsive(&self.group).into_iter().collect(),
        }
    }

    /// The state of the certificates of these names on this node, in their order.
    pub(crate) fn certificates(&self, names: &[String]) -> Vec<v1::CertificateReport> {
        self.certificates
            .get()
            .map_or_else(Vec::new, |report| names.iter().map(|name| report(name)).collect())
    }

    /// What this node sees, as JSON.
    pub(crate) async fn observe(&self, view: &str) -> Bytes {
        match self.observe.get() {
            Some(observe) => observe(view.to_owned()).await,
            None => Bytes::new(),
        }
    }

    /// The newest format that this node understands.
    pub(crate) fn format(&self) -> u8 {
        self.formats.understood()
    }

    /// This node runs with a copy of a member's data, or does so no more.
    pub(crate) fn note_copied(&self, copied: Option<String>) {
        if let Some(reason) = copied.as_ref().filter(|_| self.copied.borrow().is_none()) {
            tracing::error!(%reason, "this node takes no part in the cluster");
        }
        self.copied.send_if_modified(|noted| {
            let is_news = *noted != copied;
            *noted = copied;
            is_news
        });
    }

    /// This node is no member any more: it goes on showing what it last knew, and takes part in nothing.
    pub(crate) fn note_removed(&self) {
        self.election.leave();
        if !self.removed.send_replace(true) {
            tracing::error!(
                node = self.id,
                "this node was removed from its cluster: it is no longer ready and serves its last known state; stop it. \
                 To add it again as a new node, move its data folder away before you start it"
            );
        }
    }
}
