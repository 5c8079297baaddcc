//! Creates the components of the control plane, connects them and starts their tasks.

use std::{io, sync::Arc, time::Duration};

use gogate_admin::{
    auth::login::AdminLogin,
    consul,
    context::{
        Context, part_versions::PartVersions, redacted::RedactedConfigCache, reload_problems::ReloadProblems,
        views::Views,
    },
    credentials::{self, WatchedCredentialFiles},
};
use gogate_cluster::{BUILD, Changes, Cluster, Metering, state::State};
use gogate_config::node::NodeConfig;
use gogate_control::{
    billing_calendar, cache_purges,
    catch_up::CatchUp,
    certificates::{Certificates, leader::Leader},
    drain::Drain,
    heartbeats,
    limits::{
        leases::{FirstLeases, LeaseKeeper},
        owners,
    },
    observation::Observer,
    publish::Publisher,
    published::ActiveConfigStatus,
    rollouts,
    secrets::{self, KeyFiles, Secrets, tickets},
    sessions,
    sites::{self, Sites},
    sources::{Sources, docker::derived::DerivedRoutes},
    watch::Watches,
};
use gogate_http::takeover::{Predecessor, Sockets};
use gogate_proxy::Proxy;
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::{Notify, mpsc, watch},
};
use tracing::{info, warn};

use super::{admin_api::AdminApi, components::Components};

/// Interval and timeout of the quorum check.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Retry interval of the quorum check until it first succeeds.
const QUORUM_CHECK_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The dependencies that the control plane's components share.
pub(super) struct ControlPlane {
    pub(super) config: NodeConfig,
    pub(super) cluster_name: String,
    pub(super) cluster: Cluster,
    pub(super) proxy: Arc<Proxy>,
    pub(super) metering: Arc<Metering>,
    pub(super) published: Arc<ActiveConfigStatus>,
    pub(super) drain: Arc<Drain>,
    pub(super) keys: Arc<KeyFiles>,
    pub(super) login: Option<Arc<AdminLogin>>,
    /// Whether the peer port is open.
    pub(super) serves_peers: bool,
    /// The sockets of the DNS server for `NAME.service.consul`.
    pub(super) dns: Option<consul::dns::Sockets>,
    /// Notified on SIGHUP.
    pub(super) hangup: Arc<Notify>,
}

impl ControlPlane {
    /// Starts all tasks and opens the admin API. `predecessor` is the old process during an upgrade, and
    /// `credentials` are the files to reload when they change.
    pub(super) fn start(
        self,
        predecessor: Option<Predecessor>,
        credentials: Vec<WatchedCredentialFiles>,
        api: AdminApi,
        components: &mut Components,
    ) -> io::Result<()> {
        let Self {
            config,
            cluster_name,
            cluster,
            proxy,
            metering,
            published,
            drain,
            keys,
            login,
            serves_peers,
            dns,
            hangup,
        } = self;
        components.start("billing", billing_calendar::run(cluster.clone(), proxy.clone(), metering.clone()));
        let catch_up = Arc::new(CatchUp::new(cluster.clone(), proxy.clone(), metering));
        components.start("catch-up", catch_up.clone().run());
        let (caught_up, has_caught_up) = watch::channel(false);
        components.start("quorum", watch_quorum(cluster.clone(), caught_up));
        if let Some(predecessor) = predecessor {
            let (published, proxy, caught_up) = (published.clone(), proxy.clone(), has_caught_up.clone());
            let cluster = cluster.clone();
            components.start("succession", async move {
                wait_until_serving(&cluster, &published, &caught_up).await;
                predecessor.dismiss();
                // Close the inherited sockets that no listener uses.
                proxy.take_over(Sockets::default());
                std::future::pending::<()>().await;
            });
        }
        let secrets = Secrets::new(cluster.clone(), keys);
        components.start("secrets", secrets::keep(secrets.clone(), config.secrets.start_over));
        components.start(
            "response ids",
            secrets::response_ids::keep(cluster.clone(), secrets.clone(), proxy.clone()),
        );
        components.start("tickets", tickets::keep(cluster.clone(), secrets.clone(), proxy.clone()));
        components.start(
            "sessions",
            sessions::start(cluster.clone(), secrets.clone(), proxy.clone(), login.is_some()),
        );
        let certificates = Certificates::new(secrets.clone(), cluster.clone(), proxy.clone());
        components.start("certificates", certificates.clone().run());
        let leader =
            Leader::new(certificates.clone(), cluster.clone(), proxy.clone(), config.dns_commands.clone())
                .with_resolvers(config.dns_servers.clone());
        components.start("orders", leader.run());
        let sites = Sites::new(cluster.clone(), &config.data_dir);
        let synchronize = sites::sync::task(sites.clone(), proxy.files().clone(), has_caught_up.clone());
        components.start("sites", after_catch_up(catch_up.clone(), synchronize));
        let first_leases = Arc::new(FirstLeases::default());
        let Sources { tasks, discovery, status, file_error } =
            Sources::new(&config, cluster.clone(), published.clone(), secrets.clone(), hangup);
        let publisher = Publisher::new(
            cluster.clone(),
            proxy.clone(),
            published.clone(),
            first_leases.clone(),
            discovery.clone(),
            certificates.clone(),
        )
        .with_catch_up(catch_up.subscribe());
        let containers =
            DerivedRoutes::new(config.name.clone(), cluster.clone(), secrets.clone(), status.clone());
        components.start("publish", publisher.with_containers(containers).run(cluster.changes()));
        // Subscribe to state changes before reading the current index, so that watchers miss no change. A
        // change that happens between the two steps is still delivered only once.
        let changes = cluster.changes();
        let watches = Arc::new(Watches::new(cluster.read(last_change_index)));
        components.start("watches", notify_watchers(cluster.clone(), watches.clone(), changes));
        components.start("history", Observer::start(proxy.clone(), status, &cluster).keep_history());
        components.start("cache purges", cache_purges::apply_purges(cluster.clone(), proxy.clone()));
        gogate_control::zones::serve_zone(&cluster, config.zone.clone());
        published.refusals.clone().serve(&cluster);
        rollouts::impact::serve_samples(&cluster, proxy.clone());
        components.start("outcomes", published.recorder.clone().run(cluster.clone(), proxy.clone()));
        components.start(
            "rollouts",
            rollouts::controller::run(cluster.clone(), published.outlines.clone(), published.index.clone()),
        );
        let stored_secrets = secrets::stored::StoredSecrets(secrets.clone());
        components.start(
            "secret watches",
            rollouts::secret_watches::run(cluster.clone(), published.outlines.clone(), stored_secrets),
        );
        components.start("drain", drain.clone().run());
        let weight = u32::try_from(config.workers).unwrap_or(1);
        let (question_sender, questions) = mpsc::channel(owners::OWNER_QUEUE);
        let keeper = LeaseKeeper::new(&cluster, proxy.clone(), first_leases, question_sender, weight);
        let has_budgets = keeper.in_use();
        components.start("leases", keeper.run());
        components.start("owners", owners::ask_owners(cluster.clone(), proxy.clone(), questions));
        components.start("keys", owners::share_keys(cluster.clone(), proxy.clone(), has_budgets));
        gogate_control::endpoint_use::serve(&cluster, proxy.clone());
        let (heartbeats, forwarder) = heartbeats::channel();
        components.start("heartbeats", forwarder.run(cluster.clone()));
        components
            .start("checks", consul::probes::run(cluster.clone(), proxy.clone(), config.dns_servers.clone()));
        if let Some(sockets) = dns {
            let sockets = sockets.with_dns_servers(config.dns_servers.clone());
            components.start("dns", consul::dns::serve(sockets, cluster.clone(), cluster_name.clone()));
        }
        let reload_problems = ReloadProblems::start(&cluster, proxy.clone(), &credentials);
        if !credentials.is_empty() {
            components.start("credentials", credentials::keep(credentials, signal(SignalKind::hangup())?));
        }
        for (name, task) in tasks {
            components.start(name, task);
        }
        info!(id = cluster.node_id(), "cluster member started");
        // A member of a larger cluster may still receive its document from the others.
        if config.cluster.is_none()
            && config.gateway_file.is_none()
            && cluster.read(|state| state.documents().current_version()) == 0
        {
            tracing::warn!(
                "there is no gateway document yet, so this node has no listener for traffic; run `gogate config apply FILE`, or start \
                 the node with `gogate serve FILE`"
            );
        }
        let context = Context {
            cluster_name,
            node: config.name,
            data_dir: config.data_dir,
            file_roots: config.file_roots,
            sites,
            cluster,
            proxy,
            published,
            discovery,
            secrets,
            certificates,
            login,
            heartbeats,
            watches: watches.clone(),
            drain,
            caught_up: has_caught_up,
            catch_up,
            peer_comparison: tokio::sync::Mutex::default(),
            file_error,
            reload_problems,
            redacted: RedactedConfigCache::default(),
            part_versions: PartVersions::default(),
            merging: tokio::sync::Mutex::default(),
            views: Views::default(),
            serves_peers,
            build: BUILD,
            responses: Context::count_responses(),
        };
        api.open(context, watches, components);
        Ok(())
    }
}

/// Returns the index of the latest change, or 0 if there was none. A new cluster moves to index 1 without a change,
/// and a watch from index 0 must work whether that happens before or after this node starts.
fn last_change_index(state: &State) -> u64 {
    let is_empty = state.registry().is_empty()
        && state.documents().staged_version().is_none()
        && state.documents().current_version() == 0;
    if state.index() == 1 && is_empty { 0 } else { state.index() }
}

/// Starts `task` when this node has caught up, so that the task never acts on the cluster's history.
async fn after_catch_up(catch_up: Arc<CatchUp>, task: impl Future<Output = ()>) {
    catch_up.wait_until_complete().await;
    task.await;
}

/// Forwards changes of the replicated state to this node's watchers.
async fn notify_watchers(cluster: Cluster, watches: Arc<Watches>, changes: Changes) {
    let close = async {
        cluster.removed().await;
        // A removed node receives no more changes, so its watchers must reconnect to another node.
        watches.close();
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = watches.run(changes) => {}
        () = watches.follow_leader(|| cluster.leader().is_some()) => {}
        () = close => {}
    }
}

/// During a binary upgrade, waits until this process has activated the gateway document, or knows that the
/// cluster has none. A node that starts with an empty store must catch up first. If this takes too long, the
/// old process kills this one.
async fn wait_until_serving(
    cluster: &Cluster,
    published: &ActiveConfigStatus,
    caught_up: &watch::Receiver<bool>,
) {
    loop {
        let is_empty = || cluster.read(|state| state.documents().current_version() == 0);
        if published.has_cluster_state(*caught_up.borrow()) && (published.version() > 0 || is_empty()) {
            return;
        }
        tokio::time::sleep(QUORUM_CHECK_RETRY_DELAY).await;
    }
}

/// Signals when this node has first caught up with the cluster, and then logs each loss and recovery of the
/// quorum.
async fn watch_quorum(cluster: Cluster, caught_up: watch::Sender<bool>) {
    while cluster.linearizable(QUORUM_CHECK_INTERVAL).await.is_err() {
        tokio::time::sleep(QUORUM_CHECK_RETRY_DELAY).await;
    }
    caught_up.send_replace(true);
    let mut reachable = true;
    loop {
        let before = cluster.applied();
        tokio::time::sleep(QUORUM_CHECK_INTERVAL).await;
        // Newly committed entries prove that there is a quorum, without a call to the leader.
        let has_progressed = reachable && cluster.applied() > before && cluster.leader().is_some();
        match if has_progressed { Ok(()) } else { cluster.linearizable(QUORUM_CHECK_INTERVAL).await } {
            Ok(()) if !reachable => info!("quorum restored"),
            Err(error) if reachable => {
                warn!(reason = %error.reason, "no quorum: this node serves its last known state");
            }
            Ok(()) | Err(_) => continue,
        }
        reachable = !reachable;
    }
}
