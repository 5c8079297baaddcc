//! The state that the handlers of the admin API share.

pub mod part_versions;
pub(crate) mod peer_capacity;
pub mod peer_comparison;
pub mod redacted;
mod registrants;
pub mod reload_problems;
pub mod views;

use std::{path::PathBuf, sync::Arc, time::Duration};

use gogate_cluster::Cluster;
use gogate_control::{
    catch_up::CatchUp,
    certificates::Certificates,
    drain::Drain,
    heartbeats::Heartbeats,
    published::ActiveConfigStatus,
    secrets::{Secrets, stored::StoredSecrets},
    sites::Sites,
    sources::dns::Discovery,
    watch::Watches,
};
use gogate_proxy::Proxy;
use gogate_telemetry::metrics;
use prometheus::{IntCounterVec, Opts};
use tokio::{
    sync::{
        Mutex, SetOnce,
        watch::{Receiver, Sender},
    },
    time::Instant,
};

use self::{
    part_versions::PartVersions, redacted::RedactedConfigCache, reload_problems::ReloadProblems, views::Views,
};
use crate::auth::login::AdminLogin;

/// The node's components and caches that the admin API's handlers use.
pub struct Context {
    /// The cluster's name.
    pub cluster_name: String,
    /// This node's name.
    pub node: String,
    /// The directory of this node's store.
    pub data_dir: PathBuf,
    /// The directories that callers without the role `admin` may serve.
    pub file_roots: Vec<PathBuf>,
    /// This node's copy of the published sites.
    pub sites: Sites,
    /// The handle for reading and changing the replicated state.
    pub cluster: Cluster,
    /// The data plane.
    pub proxy: Arc<Proxy>,
    /// The configuration that is active on this node.
    pub published: Arc<ActiveConfigStatus>,
    /// The discovery of endpoints through DNS.
    pub discovery: Discovery,
    /// The cluster's secrets.
    pub secrets: Secrets,
    /// The certificates that the cluster orders through ACME.
    pub certificates: Certificates,
    /// Single sign-on, if the node file has `admin.oidc`.
    pub login: Option<Arc<AdminLogin>>,
    /// Forwards the heartbeats of instances to the leader.
    pub heartbeats: Heartbeats,
    /// Distributes change events to this node's watchers.
    pub watches: Arc<Watches>,
    /// Controls the draining of this node before shutdown.
    pub drain: Arc<Drain>,
    /// Becomes true once this node has applied all writes that were committed before it started.
    pub caught_up: Receiver<bool>,
    /// Decides whether this node may serve its replicated state.
    pub catch_up: Arc<CatchUp>,
    /// The time and result of the latest check whether another node runs the whole document. Health checks share
    /// it, because their callers need no token and must not cause a call to every node each.
    pub peer_comparison: Mutex<Option<(Instant, bool)>>,
    /// The reason why this node's gateway file is rejected, or an empty string if the file is accepted.
    /// `None` if the node has no gateway file.
    pub file_error: Option<Receiver<String>>,
    /// The files and JWKS URLs that this node could not reload.
    pub reload_problems: Arc<ReloadProblems>,
    /// The cache of documents with their secrets redacted.
    pub redacted: RedactedConfigCache,
    /// Caches the change history of each named part of the gateway configuration.
    pub part_versions: PartVersions,
    /// Makes partial configuration updates run one at a time, in arrival order. Concurrent updates would
    /// conflict on the configuration version and have to be retried.
    pub merging: Mutex<()>,
    /// Cached statistics and endpoint states from all nodes.
    pub views: Views,
    /// Whether this node has a peer port, which other nodes need in order to join.
    pub serves_peers: bool,
    /// The version of this node's binary.
    pub build: &'static str,
    /// Counts the responses of this API.
    pub responses: IntCounterVec,
}

/// The startup state of this node. The admin API accepts connections before startup is complete.
#[derive(Default)]
pub struct Start {
    /// The handlers' context, which is set once this node has joined its cluster.
    pub context: SetOnce<Context>,
    /// During a takeover from another process, calls wait for readiness until this deadline.
    waits_until: Option<Instant>,
    /// Describes what startup is waiting for. The text is empty while the node opens its store.
    pub waits_for: Sender<String>,
}

/// The startup state, shared by all admin connections.
pub type SharedStartupState = Arc<Start>;

/// Maximum time that calls wait while one process takes over from another.
const TAKEOVER_WAIT_MAX: Duration = Duration::from_secs(10);

impl Start {
    /// Creates the startup state. If this process `takes_over` from a running process, calls wait for
    /// readiness instead of failing, so that clients do not notice the restart.
    #[must_use]
    pub fn new(takes_over: bool) -> SharedStartupState {
        let waits_until = takes_over.then(|| Instant::now() + TAKEOVER_WAIT_MAX);
        Arc::new(Self { waits_until, ..Self::default() })
    }

    /// Returns the handlers' context, or `None` if this node has not joined its cluster yet.
    pub(crate) async fn context(&self) -> Option<&Context> {
        if let Some(waits_until) = self.waits_until {
            let is_ready = async {
                let context = self.context.wait().await;
                context.published.first().await;
                // Ignore the error, because the sender is dropped only when the node shuts down.
                let _ = context.caught_up.clone().wait_for(|caught_up| *caught_up).await;
            };
            let _ = tokio::time::timeout_at(waits_until, is_ready).await;
        }
        self.context.get()
    }
}

impl Context {
    pub(crate) fn stored_secrets(&self) -> StoredSecrets {
        StoredSecrets(self.secrets.clone())
    }

    /// Creates the counter for [`Context::responses`].
    #[must_use]
    pub fn count_responses() -> IntCounterVec {
        let opts = Opts::new(metrics::ADMIN_REQUESTS_TOTAL, "Calls of the admin API.");
        IntCounterVec::new(opts, &["method", "code"]).expect("the names are valid")
    }
}
