//! Starts, supervises and stops the components of one gogate process.
//!
//! | thread | work |
//! |---|---|
//! | proxy workers | client connections and requests |
//! | proxy helpers | health checks, password hashing, and refreshing the files and URLs that policies use |
//! | access log, traces | writing log lines and exporting spans; each gets 2 s to flush at shutdown |
//! | `consensus` | Raft and the replicated state |
//! | `control` | the admin API, signals, and the tasks that `node/control_plane.rs` and [`gogate_control::sources`] list |
//!
//! The threads are separate so that the control plane can delay neither a request nor a Raft heartbeat. If a
//! control plane task returns or panics, the process exits.
//!
//! SIGTERM or SIGINT drains the node, and a second signal stops it immediately. After the drain, components
//! stop in the reverse order of their start: watches are closed, open admin calls get 2 s, and the other
//! tasks are aborted. SIGHUP reloads the gateway file and the credentials, reopens the access log (as does
//! SIGUSR1), and starts a [takeover](gogate_http::takeover) if the binary was replaced.

mod admin_api;
mod components;
mod control_plane;
mod credentials;
mod error;
mod health_file;
mod listeners;
mod signals;
mod startup_memory;
mod systemd;
pub(crate) mod workers;

use std::{
    fs::File,
    io,
    net::{SocketAddr, TcpListener},
    path::{Path, PathBuf},
    pin::pin,
    sync::Arc,
    thread,
    time::Duration,
};

use futures_util::FutureExt;
use gogate_cluster::{Cluster, ClusterConfig, Metering, Timers};
use sd_notify::NotifyState;
use tokio::{
    runtime::{Builder, Handle},
    signal::unix::{SignalKind, signal},
    sync::{oneshot, watch},
};
use tracing::{error, info, warn};

use self::{
    admin_api::AdminApi,
    components::Components,
    control_plane::ControlPlane,
    credentials::Credentials,
    health_file::HealthFile,
    listeners::{
        advertised_address, bind_address, listen, listen_for_dns, listen_for_peers, own_address,
        write_admin_url,
    },
    signals::Signals,
    systemd::{notify_systemd, notify_when_ready},
};
pub use self::{
    error::NodeError,
    listeners::{admin_url, own_ip},
};
use gogate_admin::credentials::warn_of_open_folder;
use gogate_config::node::{NodeConfig, Role};
/// Operations on backups and data directories that need no running node.
pub use gogate_control::backup as offline;
use gogate_control::{
    drain::{self, Drain},
    published::ActiveConfigStatus,
    usage_spool::UsageSpool,
};
use gogate_http::{
    memory::memory_max,
    takeover::{Binary, Handover, Predecessor, Successor},
    worker::descriptors::Descriptors,
};
use gogate_proxy::{Proxy, ProxyConfig};
use gogate_telemetry::{
    access_log::{self, AccessLog},
    traces::{self, Traces},
};

/// The version string of this build.
pub const BUILD: &str = gogate_cluster::BUILD;

/// How long blocking tasks, such as an fsync or a validation, may delay the exit.
const BLOCKING_TASKS_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for a temporary node to leave the cluster at shutdown.
const LEAVE_CLUSTER_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for stopping the control plane, including closing the store.
const STOP_DEADLINE: Duration = Duration::from_secs(10);

struct Node {
    cluster: Cluster,
    proxy: Arc<Proxy>,
    drain: Arc<Drain>,
    /// Duplicates of the node's own listening sockets, to pass to a new process during an upgrade.
    sockets: Vec<TcpListener>,
    health_file: HealthFile,
    /// Components that must stop before a new process can take over, such as the store.
    control: Components,
    /// Components that must run until the last request has finished, such as the access log.
    data: Components,
}

/// Runs a node until it is stopped or a new process takes over.
///
/// With `takes_over`, the node inherits the sockets of an old process. `binary` is the executable to check
/// for an upgrade on SIGHUP.
///
/// # Errors
/// Fails if the node cannot start, or if one of its tasks ends unexpectedly.
pub fn run(config: NodeConfig, takes_over: bool, binary: Option<Binary>) -> Result<(), NodeError> {
    Descriptors::take_all();
    workers::log_choice(config.workers);
    // The control plane and consensus get one thread each, so that an expensive admin call cannot delay Raft
    // heartbeats. More threads would cost more in wake-ups than they gain.
    let control =
        Builder::new_multi_thread().worker_threads(1).thread_name("control").enable_all().build()?;
    // Run consensus on a single-threaded runtime. tokio's multi-threaded scheduler would poll the main Raft
    // task after each learner's replication task, and every such poll iterates over all members.
    let consensus = Builder::new_current_thread().thread_name("consensus").enable_all().build()?;
    let (runs, ended) = oneshot::channel::<()>();
    let result = thread::scope(|scope| {
        // Dropping this sender stops the consensus thread.
        let _runs = runs;
        thread::Builder::new()
            .name("consensus".to_owned())
            .spawn_scoped(scope, || consensus.block_on(ended))?;
        let result = control.block_on(run_lifecycle(config, takes_over, binary, consensus.handle()));
        control.shutdown_timeout(BLOCKING_TASKS_TIMEOUT);
        result
    });
    consensus.shutdown_timeout(BLOCKING_TASKS_TIMEOUT);
    result
}

/// Starts the node, waits for a reason to stop, then drains and stops it.
async fn run_lifecycle(
    config: NodeConfig,
    takes_over: bool,
    binary: Option<Binary>,
    consensus: &Handle,
) -> Result<(), NodeError> {
    let mut signals = Signals::new()?;
    let mut hangup = signal(SignalKind::hangup())?;
    let is_temporary = config.cluster.as_ref().is_some_and(|cluster| cluster.is_temporary);
    let (wait, deadline, workers) = (config.drain_wait, config.drain_deadline, config.workers);
    let Some(mut node) = Node::start(config, takes_over, consensus, &mut signals).await? else {
        info!("node stopped by a signal before the cluster was formed");
        return Ok(());
    };
    let needed_bytes = || startup_memory::estimate(&node.cluster, workers);
    let result = tokio::select! {
        () = signals.stop() => Ok(None),
        successor = Successor::replaces_if_it_fits(&mut hangup, binary.as_ref(), needed_bytes) => Ok(Some(successor)),
        name = node.control.wait_for_task_exit() => Err(NodeError::TaskEnded(name)),
        () = node.cluster.removed(), if is_temporary => Err(NodeError::Removed),
    };
    match &result {
        Ok(Some(successor)) => {
            info!(pid = successor.id(), "the binary was replaced: a new process takes over");
            notify_systemd(&[NotifyState::Reloading]);
        }
        Ok(None) | Err(NodeError::Removed) => {
            // Close the duplicate sockets, so that connections are refused instead of queued once the
            // listeners stop.
            node.sockets.clear();
            notify_systemd(&[NotifyState::Stopping]);
            info!(?wait, ?deadline, "draining; a second signal stops the node at once");
            node.drain.begin();
            if !signals.run_until_stop(node.drain.done()).await {
                warn!("stopping at once; open requests are aborted");
            }
        }
        Err(_) => {}
    }
    let stop = node.control.stop();
    let stop = tokio::time::timeout(STOP_DEADLINE, stop).map(|stopped| {
        if stopped.is_err() {
            error!("timed out closing the store at shutdown; acknowledged writes are on disk");
        }
    });
    let is_uninterrupted = signals.run_until_stop(stop).await;
    let result = match (result, &binary) {
        (Ok(Some(successor)), Some(binary)) => {
            // Collect the proxy's listening sockets for the new process. They can no longer change, because
            // the task that activates configurations has stopped.
            node.sockets.extend(node.proxy.sockets().await);
            let udp_sockets = node.proxy.udp_sockets().await;
            node.health_file.save(&node.proxy);
            let handover =
                is_uninterrupted.then(|| Handover::new(successor, binary).with_udp_sockets(udp_sockets));
            hand_over_sockets_and_drain(handover, node.sockets, &node.proxy, &mut signals).await;
            Ok(())
        }
        (result, _) => result.map(drop),
    };
    node.data.stop().await;
    result
}

/// Passes the sockets to the new process, if there is one, and then drains this process's requests.
async fn hand_over_sockets_and_drain(
    mut handover: Option<Handover<'_>>,
    sockets: Vec<TcpListener>,
    proxy: &Proxy,
    signals: &mut Signals,
) {
    let mut successor = None;
    if let Some(handover) = &mut handover {
        tokio::select! {
            pid = handover.serves(&sockets) => successor = Some(pid),
            () = signals.stop() => {}
        }
        match successor {
            Some(pid) => {
                notify_systemd(&[NotifyState::MainPid(pid), NotifyState::Ready]);
                info!(
                    pid,
                    "a new process serves after the binary upgrade; the old process is draining its requests"
                );
            }
            None => handover.stop().await,
        }
    }
    drop(sockets);
    let mut drained = pin!(proxy.drain_after(Duration::ZERO));
    // Systemd sends its stop signal to both processes, so ignore the first signal, which is meant for the new
    // process.
    for _ in 0..=usize::from(successor.is_some()) {
        if signals.run_until_stop(drained.as_mut()).await {
            return;
        }
    }
}

impl Node {
    /// Starts all components. Returns `None` if a stop signal arrives before the cluster has formed.
    async fn start(
        mut config: NodeConfig,
        takes_over: bool,
        consensus: &Handle,
        signals: &mut Signals,
    ) -> Result<Option<Self>, NodeError> {
        if !config.is_named
            && let Some(name) = gogate_cluster::owner_of(&config.data_dir)?
        {
            config.name = name;
        }
        let advertised = config.peer_advertise.parse::<SocketAddr>();
        if config.cluster.is_some() && advertised.is_ok_and(|address| address.ip().is_unspecified()) {
            config.peer_advertise = tokio::select! {
                address = own_address(&config) => address,
                () = signals.stop() => return Ok(None),
            };
        }
        let cluster_name = config.cluster.as_ref().map_or(&config.name, |cluster| &cluster.name).clone();
        let is_temporary = config.cluster.as_ref().is_some_and(|cluster| cluster.is_temporary);
        if takes_over && !is_temporary {
            // Check that the data directory belongs to this node before taking over from the old process,
            // which keeps serving if the check fails.
            gogate_cluster::check_owner(&config.data_dir, &cluster_name, &config.name)?;
        }
        let (predecessor, sockets) = takes_over.then(Predecessor::meet).transpose()?.unzip();
        let sockets = sockets.unwrap_or_default();
        let (mut control, mut data) = (Components::default(), Components::default());
        let (access_log, traces) = start_telemetry(&config, &mut data)?;
        let (data_dir, has_tls) = (config.data_dir.clone(), config.admin_tls.is_some());
        let Credentials { access, admin_tls, peer_secret, peer_tls, keys, files } =
            Credentials::read(&config)?;
        let admin_listener = listen("admin.listen", bind_address(&config, config.admin_listen), &sockets)?;
        // Use the configured IP address, because a machine can bind `[::]` without having the address `[::1]`,
        // which `gogate ready` would then call.
        let mut admin = config.admin_listen;
        admin.set_port(admin_listener.local_addr()?.port());
        let listener = listen_for_peers(&config, &sockets)?;
        let consul =
            config.consul_listen.map(|at| listen("admin.consul_listen", at, &sockets)).transpose()?;
        let dns = config.dns_listen.map(|at| listen("dns.listen", at, &sockets)).transpose()?;
        let own =
            [Some(&admin_listener), listener.as_ref(), consul.as_ref(), dns.as_ref()].into_iter().flatten();
        let own: Vec<_> = own.map(TcpListener::try_clone).collect::<io::Result<_>>()?;
        let dns = dns.map(listen_for_dns).transpose()?;
        let serves_peers = listener.is_some();
        let peer = serves_peers.then(|| tracing::field::display(config.peer_listen));
        info!(node = %config.name, %admin, peer, build = BUILD, "starting the node");

        // Start the admin API early, so that a node waiting for its peers reports alive but not ready.
        let api = AdminApi::start(
            predecessor.is_some(),
            (admin_listener, consul),
            &access,
            admin_tls.as_ref(),
            &mut control,
        )?;
        let start = api.start.clone();
        let published = Arc::new(ActiveConfigStatus::default());
        if predecessor.is_none() {
            control.start("ready", notify_when_ready(published.clone(), start.clone()));
        }
        if is_temporary {
            let in_use = prepare_temporary_data_dir(&mut config.data_dir)?;
            control.on_stop(async move { drop(in_use) });
        }
        let cluster = ClusterConfig {
            listener,
            admin: advertised_address(admin, &config.peer_advertise),
            secret: peer_secret,
            tls: peer_tls,
            waits_for: start.waits_for.clone(),
            ..cluster_config(&config, cluster_name.clone())
        };
        let cluster = tokio::select! {
            started = consensus.spawn(Cluster::start(cluster)) => started.map_err(io::Error::from)??,
            () = signals.stop() => return Ok(None),
        };
        control.on_stop(shut_down_cluster_member(cluster.clone(), is_temporary));
        warn_of_open_folder(&config.data_dir);
        let proxy = Proxy::start(ProxyConfig {
            workers: config.workers,
            bind: config.bind.clone(),
            exposed: config.exposed.clone(),
            drain_wait: config.drain_wait,
            drain_deadline: config.drain_deadline,
            shares_ports: config.shares_ports,
            allows_loopback: config.is_admin_on_loopback(),
            own_ports: [config.admin_listen, config.peer_listen]
                .iter()
                .chain(&config.consul_listen)
                .map(SocketAddr::port)
                .collect(),
            access_log,
            traces,
        });
        let proxy = Arc::new(proxy.map_err(NodeError::Proxy)?);
        if let Some(bytes) = config.cache_memory {
            proxy.set_cache_memory(bytes);
        }
        if config.dual_stack {
            proxy.enable_dual_stack();
        }
        if let Some(zone) = &config.zone {
            proxy.set_zone(zone);
        }
        proxy.files().protected.store(Arc::new(protected_paths(&config, &data_dir)));
        proxy.set_spool_directory(config.data_dir.clone());
        proxy.set_background_directory(config.data_dir.join("background-responses"));
        proxy.take_over(sockets);
        let health_file = HealthFile::in_directory(&data_dir);
        if takes_over {
            health_file.restore(&proxy);
        }
        let metering = Arc::new(Metering::new(cluster.clone(), proxy.enforcer().clone()));
        let usage = UsageSpool::new(metering.clone(), config.data_dir.clone());
        control.start("usage", usage.clone().run());
        control.on_stop(usage.clone().flush());
        data.on_stop(usage.save());
        let drain = Arc::new(Drain::new(cluster.clone(), proxy.clone()));
        if let Err(error) = write_admin_url(&data_dir, admin, has_tls) {
            warn!(%error, "cannot save the admin URL; `gogate ready` may not find this node");
        }
        let plane = ControlPlane {
            login: credentials::enable_admin_login(&config, &access, &proxy)?,
            config,
            cluster_name,
            cluster: cluster.clone(),
            proxy: proxy.clone(),
            metering,
            published,
            drain: drain.clone(),
            keys,
            serves_peers,
            dns,
            hangup: signals.hangup.clone(),
        };
        plane.start(predecessor, files, api, &mut control)?;
        Ok(Some(Self { cluster, proxy, drain, sockets: own, health_file, control, data }))
    }
}

/// Returns the paths that no `files` route may serve, because they contain this node's secrets.
fn protected_paths(config: &NodeConfig, data_dir: &Path) -> Vec<PathBuf> {
    let credentials = config.credential_files().into_iter().filter_map(|(_, file)| file);
    credentials.chain(config.gateway_file.clone()).chain([data_dir.to_owned()]).collect()
}

/// Starts the access log and the trace exporter, and returns their handles for the proxy workers.
fn start_telemetry(
    config: &NodeConfig,
    data: &mut Components,
) -> Result<(Option<access_log::Handle>, Option<traces::Handle>), NodeError> {
    let traces = match &config.traces {
        None => None,
        Some(traces) => match Traces::open(traces, &config.name, BUILD) {
            Ok(opened) => Some(opened),
            Err(error) if traces.is_optional => {
                warn!(%error, "cannot start the trace exporter; running without traces");
                None
            }
            Err(error) => return Err(NodeError::Traces(error)),
        },
    };
    let log = AccessLog::open(&config.log)
        .map_err(|error| NodeError::AccessLog { target: config.log.access.to_string(), error })?
        .map(|log| log.with_layout(&config.access_layout));
    let handles = (log.as_ref().map(AccessLog::handle), traces.as_ref().map(Traces::handle));
    if let Some(traces) = traces {
        data.on_stop(traces.close());
    }
    if let Some(log) = log {
        let handle = log.handle();
        data.on_stop(log.close());
        let (mut hangup, mut rotated) = (signal(SignalKind::hangup())?, signal(SignalKind::user_defined1())?);
        data.start("reopen", async move {
            loop {
                tokio::select! {
                    _ = hangup.recv() => {}
                    _ = rotated.recv() => {}
                }
                handle.reopen();
            }
        });
    }
    Ok(handles)
}

/// Prepares an empty data directory for a node that joins as a new member at every start. Returns a lock file
/// that keeps other processes out of the directory, because the store's own lock does not exist yet.
fn prepare_temporary_data_dir(data_dir: &mut PathBuf) -> io::Result<File> {
    std::fs::create_dir_all(&data_dir)?;
    let lock = File::create(data_dir.join("temporary.lock"))?;
    lock.try_lock().map_err(|_| {
        io::Error::other(format!("another node uses {}: choose another node.data_dir", data_dir.display()))
    })?;
    // Delete the data of the previous run, because a temporary node always joins as a new member.
    data_dir.push("temporary");
    match std::fs::remove_dir_all(&data_dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(lock),
    }
}

fn cluster_config(config: &NodeConfig, cluster_name: String) -> ClusterConfig {
    let cluster = config.cluster.as_ref();
    ClusterConfig {
        name: config.name.clone(),
        data_dir: config.data_dir.clone(),
        cluster_name,
        expect: cluster.map_or(1, |cluster| cluster.expect),
        peers: cluster.map_or_else(Vec::new, |cluster| cluster.peers.clone()),
        learner: cluster.is_some_and(|cluster| cluster.role == Role::Learner),
        temporary: cluster.is_some_and(|cluster| cluster.is_temporary),
        listener: None,
        unauthenticated_connections_max: Descriptors::get().strangers,
        advertise: config.peer_advertise.clone(),
        admin: String::new(),
        secret: None,
        tls: None,
        build: BUILD.to_owned(),
        format: gogate_cluster::state::FORMAT,
        timers: Timers { memory_bytes: Some(memory_max() as u64), ..Timers::default() },
        waits_for: watch::Sender::default(),
    }
}

/// Transfers leadership, removes a temporary node from the cluster, and closes the store.
async fn shut_down_cluster_member(cluster: Cluster, is_temporary: bool) {
    drain::hand_over(&cluster).await;
    if is_temporary
        && cluster.removed().now_or_never().is_none()
        && let Err(error) = cluster.remove_member(cluster.node_id(), LEAVE_CLUSTER_TIMEOUT).await
    {
        warn!(%error, "this node could not leave the cluster, which removes it after ten minutes");
    }
    cluster.shutdown().await;
}
