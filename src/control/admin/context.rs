//! What the handlers of the admin API work with.

use std::{path::PathBuf, sync::Arc, time::Duration};

use gogate_cluster::Cluster;
use prometheus::{IntCounterVec, Opts};
use tokio::{
    sync::{
        Mutex, SetOnce,
        watch::{Receiver, Sender},
    },
    time::Instant,
};

use super::{part_versions::PartVersions, redacted::Redacted, views::Views};
use crate::{
    control::{
        certificates::Certificates, discovery::Discovery, drain::Drain, heartbeats::Heartbeats,
        publish::Published, secrets::Secrets, watch::Watches,
    },
    proxy::Proxy,
    telemetry::metrics,
};

/// What the handlers work with.
pub struct Context {
    /// The cluster's name.
    pub cluster_name: String,
    /// This node's name.
    pub node: String,
    /// Where this node's store is.
    pub data_dir: PathBuf,
    /// This node's part in the cluster.
    pub cluster: Cluster,
    /// What the data plane does.
    pub proxy: Arc<Proxy>,
    /// What this node runs.
    pub published: Arc<Published>,
    /// What DNS knows of endpoints.
    pub discovery: Discovery,
    /// The cluster's secrets.
    pub secrets: Secrets,
    /// Those that the cluster orders.
    pub certificates: Certificates,
    /// Where heartbeats go.
    pub heartbeats: Heartbeats,
    /// Who watches at this node.
    pub watches: Arc<Watches>,
    /// This node's way out.
    pub drain: Arc<Drain>,
    /// Whether this node has seen every write of the time before it started.
    pub caught_up: Receiver<bool>,
    /// Why this node's own gateway file is refused, empty while it is not; none: it has no such file.
    pub file_error: Option<Receiver<String>>,
    /// Documents as everybody may see them.
    pub redacted: Redacted,
    /// When the named parts of the document changed.
    pub part_versions: PartVersions,
    /// Callers merge their parts one at a time, in the order in which they came: all but one would do so in vain.
    pub merging: Mutex<()>,
    /// What the nodes of the cluster said last of what they see.
    pub views: Views,
    /// Whether other nodes can reach this one, and so join.
    pub serves_peers: bool,
    /// This node's build.
    pub build: &'static str,
    /// Counts the responses of this API.
    pub responses: IntCounterVec,
}

/// The start of this node, as its callers see it.
#[derive(Default)]
pub struct Start {
    /// What the handlers work with, once this node takes part in its cluster.
    pub context: SetOnce<Context>,
    /// Until when calls wait for this process to be ready.
    waits_until: Option<Instant>,
    /// What it waits for until then; empty: it opens its store.
    pub waits_for: Sender<String>,
}

/// Shared by all connections.
pub type Starting = Arc<Start>;

/// How long calls wait at the most while one process takes over from another.
const TAKEOVER_MAX: Duration = Duration::from_secs(10);

// === impl Start ===

impl Start {
    /// `takes_over`: the process before this one was ready, so callers are not to notice that this one is not yet.
    #[must_use]
    pub fn new(takes_over: bool) -> Starting {
        let waits_until = takes_over.then(|| Instant::now() + TAKEOVER_MAX);
        Arc::new(Self { waits_until, ..Self::default() })
    }

    /// What the handlers work with; none: this node does not take part in its cluster yet.
    pub(crate) async fn context(&self) -> Option<&Context> {
        if let Some(waits_until) = self.waits_until {
            let is_ready = async {
                let context = self.context.wait().await;
                context.published.first().await;
                // The other end goes with the node.
                let _ = context.caught_up.clone().wait_for(|caught_up| *caught_up).await;
            };
            let _ = tokio::time::timeout_at(waits_until, is_ready).await;
        }
        self.context.get()
    }
}

// === impl Context ===

impl Context {
    /// For `responses`.
    #[must_use]
    pub fn count_responses() -> IntCounterVec {
        let opts = Opts::new(metrics::ADMIN_REQUESTS_TOTAL, "Calls of the admin API.");
        IntCounterVec::new(opts, &["method", "code"]).expect("the names are valid")
    }
}
