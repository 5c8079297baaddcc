//! One gogate process, wired: what runs, what feeds it, when it ends.
//!
//! | task | inputs | outputs | ends |
//! |---|---|---|---|
//! | proxy workers (threads of their own) | client connections, the routing table | upstream requests | after the drain, or with the process |
//! | refresher (a thread of its own, once a policy needs it) | files and URLs of keys and users | what policies know | with the proxy |
//! | passwords (threads of their own, once a password comes) | passwords and hashes | whether they fit | with the proxy |
//! | health (a thread of its own) | the routing table | what each endpoint's health check says | with the proxy |
//! | access log (a thread of its own) | the workers' lines | a file or stdout | after the drain, when all lines are written; given 2 s |
//! | traces (a thread of its own) | the workers' spans | a collector | as the access log |
//! | reopen | SIGHUP, SIGUSR1 | the access log's file, opened again | aborted after the drain |
//! | cluster (its own tasks, on a thread of their own) | peers, proposals | the replicated state, its changes | `Cluster::shutdown`; when its disk fails it leaves the consensus, and returns |
//! | publish | `Cluster::changes` | the proxy's table, this node's report | aborted after the drain; if it ends before, as do those below, the process ends |
//! | certificates | the cluster's secrets | what listeners show, and answer to CAs | aborted after the drain |
//! | orders (and a task for each) | on the leader: certificates that are due | orders with CAs, the cluster's secrets | aborted after the drain |
//! | discovery | names of endpoints | their addresses, as DNS has them | aborted after the drain |
//! | containers | with `discovery.docker`: the engine's events | instances, labels among the cluster's secrets | aborted after the drain |
//! | labels | on the leader: those labels, the document | its part `docker` | aborted after the drain |
//! | orphans | on the leader: which engines the nodes report | the end of the other engines' instances | aborted after the drain |
//! | heartbeats | heartbeats that callers of the admin API wait for | the leader's inbox, its responses | aborted after the drain |
//! | leases | what requests spend of cluster-wide budgets | this node's share of them, in the proxy's limiters | aborted after the drain |
//! | keys | what clients spend of budgets that each has for itself | the same at the nodes that count them for all | aborted after the drain |
//! | owners | requests of budgets too small for leases | what the nodes say that have them | aborted after the drain |
//! | watches | `Cluster::changes` | the watchers at this node | aborted after the drain; open watches are closed |
//! | history | the workers' totals, every 5 s | the traffic of the last minutes | aborted after the drain |
//! | credentials | SIGHUP, the files of tokens, secrets and certificates | who may call | aborted after the drain |
//! | secrets | the files of keys, the cluster's secrets | their key, wrapped for this node | aborted after the drain |
//! | tickets | the cluster's secrets, the clock | the proxy's keys of session tickets; on the leader, new ones | aborted after the drain |
//! | reload | SIGHUP, the gateway file | proposals | aborted after the drain |
//! | drain | SIGTERM, `POST /v1/node/drain` | the leadership to another node, the proxy's end | aborted after the drain |
//! | quorum | a linearizable read now and then | `caught_up`, log lines | aborted after the drain |
//! | admin | its listener | calls of all of the above | stopped after the drain; open calls get 2 s |
//! | consul | `admin.consul_listen` | as admin | as admin |
//! | checks (and a task for each) | on the leader: the HTTP, TCP and gRPC checks of instances | probes, changes of their status | aborted after the drain |
//! | dns | `dns.listen` | the addresses of instances | aborted after the drain |
//! | succession | the first publication, a state that is caught up | the process before this one ends | aborted after the drain |
//! | ready | the first publication | a message to systemd | aborted after the drain |
//! | signals | SIGTERM, SIGINT, SIGHUP | drain, stop at once, reload, or a new process that takes over | with the process |
//!
//! All others share the thread `control`. Invariants: the data plane has its own threads, so nothing here can delay
//! a request, and the group has its own, so that no call can delay its heartbeats; [`Components`] are stopped in the opposite order
//! of their start. Neighbours: `cli::serve` reads the node file and calls [`run`].

mod admin_api;
mod components;
mod control_plane;
mod credentials;
mod error;
mod listeners;
mod signals;

use std::{
    fs::File,
    io,
    net::{SocketAddr, TcpListener},
    path::PathBuf,
    pin::pin,
    sync::Arc,
    thread,
    time::Duration,
};

use futures_util::FutureExt;
use gogate_cluster::{Cluster, ClusterConfig, Timers};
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
    listeners::{listen, listen_for_dns, listen_for_peers, own_address, reached_at, write_admin_url},
    signals::Signals,
};
pub use self::{
    error::NodeError,
    listeners::{admin_url, own_ip},
};
/// What can be done with files alone, for the command line.
pub use crate::control::backup as offline;
use crate::{
    config::node::{NodeConfig, Role},
    control::{
        credentials::warn_of_open_folder,
        drain::{self, Drain},
        publish::Published,
    },
    proxy::{Descriptors, Proxy, ProxyConfig},
    takeover::{Binary, Handover, Predecessor, Successor},
    telemetry::{
        access_log::{self, AccessLog},
        traces::{self, Traces},
    },
};

/// What this build calls itself.
pub const BUILD: &str = gogate_cluster::BUILD;

/// How long what was handed to other threads (a folder's fsync, a document's check) may hold up the exit.
const LINGER: Duration = Duration::from_secs(1);

/// How long the others may take to let a temporary node go.
const LEAVE_DEADLINE: Duration = Duration::from_secs(3);

/// How long the components of the control plane may take to stop, the store among them.
const STOP_DEADLINE: Duration = Duration::from_secs(10);

/// A node that runs.
struct Node {
    cluster: Cluster,
    proxy: Arc<Proxy>,
    drain: Arc<Drain>,
    /// Copies of the sockets of the admin API and of the peers, for a process that takes over.
    sockets: Vec<TcpListener>,
    /// What a process that takes over needs for itself, such as the store.
    control: Components,
    /// What requests need to their end.
    data: Components,
}

/// Runs a node until it is stopped, or another process takes over. `takes_over`: as this one does; `binary`: by which one
/// SIGHUP may replace this process.
///
/// # Errors
/// When it cannot start, or one of its tasks ends.
pub fn run(config: NodeConfig, takes_over: bool, binary: Option<Binary>) -> Result<(), NodeError> {
    Descriptors::take_all();
    // A thread each: a call that computes must not hold up the group's heartbeats, and a second thread for either
    // costs more in waking each other than it brings.
    let control =
        Builder::new_multi_thread().worker_threads(1).thread_name("control").enable_all().build()?;
    // The multi-threaded scheduler would run Raft's core after each learner's task, and each of its turns looks at all members.
    let consensus = Builder::new_current_thread().thread_name("consensus").enable_all().build()?;
    let (runs, ended) = oneshot::channel::<()>();
    let result = thread::scope(|scope| {
        // Dropped, it ends the thread.
        let _runs = runs;
        thread::Builder::new()
            .name("consensus".to_owned())
            .spawn_scoped(scope, || consensus.block_on(ended))?;
        let result = control.block_on(live(config, takes_over, binary, consensus.handle()));
        control.shutdown_timeout(LINGER);
        result
    });
    consensus.shutdown_timeout(LINGER);
    result
}

/// Start, run, drain, stop.
async fn live(
    config: NodeConfig,
    takes_over: bool,
    binary: Option<Binary>,
    consensus: &Handle,
) -> Result<(), NodeError> {
    let mut signals = Signals::new()?;
    let mut hangup = signal(SignalKind::hangup())?;
    let is_temporary = config.cluster.as_ref().is_some_and(|cluster| cluster.is_temporary);
    let (wait, deadline) = (config.drain_wait, config.drain_deadline);
    let Some(mut node) = Node::start(config, takes_over, consensus, &mut signals).await? else {
        info!("stopped before the cluster was formed");
        return Ok(());
    };
    let result = tokio::select! {
        () = signals.stop() => Ok(None),
        successor = Successor::replaces(&mut hangup, binary.as_ref()) => Ok(Some(successor)),
        name = node.control.ended() => Err(NodeError::TaskEnded(name)),
        () = node.cluster.removed(), if is_temporary => Err(NodeError::Removed),
    };
    match &result {
        Ok(Some(successor)) => {
            info!(pid = successor.id(), "the binary was replaced: a new process takes over");
            notify_systemd(&[NotifyState::Reloading]);
        }
        Ok(None) | Err(NodeError::Removed) => {
            // Who connects from now on is to be refused, not to wait.
            node.sockets.clear();
            notify_systemd(&[NotifyState::Stopping]);
            info!(?wait, ?deadline, "draining; a second signal stops the node at once");
            node.drain.begin();
            if !signals.allow(node.drain.done()).await {
                warn!("stopping at once; open requests are aborted");
            }
        }
        Err(_) => {}
    }
    let stop = node.control.stop();
    let stop = tokio::time::timeout(STOP_DEADLINE, stop).map(|stopped| {
        if stopped.is_err() {
            error!("the store took too long to close; acknowledged writes are on disk");
        }
    });
    let is_uninterrupted = signals.allow(stop).await;
    let result = match (result, &binary) {
        (Ok(Some(successor)), Some(binary)) => {
            // No document is put into force from here on: these are all.
            node.sockets.extend(node.proxy.sockets().await);
            let handover = is_uninterrupted.then(|| Handover::new(successor, binary));
            hand_over(handover, node.sockets, &node.proxy, &mut signals).await;
            Ok(())
        }
        (result, _) => result.map(drop),
    };
    node.data.stop().await;
    result
}

/// Has another process serve by these sockets, if one is to, and finishes this one's requests.
async fn hand_over(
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
                info!(pid, "a new process serves; this one finishes its requests");
            }
            None => handover.stop().await,
        }
    }
    drop(sockets);
    let mut drained = pin!(proxy.drain_after(Duration::ZERO));
    // Systemd sends the signal to stop to both processes: the first one is for the new one.
    for _ in 0..=usize::from(successor.is_some()) {
        if signals.allow(drained.as_mut()).await {
            return;
        }
    }
}

/// Does nothing if systemd did not start this process.
fn notify_systemd(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        warn!(%error, "cannot notify systemd of this node's state");
    }
}

// === impl Node ===

impl Node {
    /// None: it was stopped before its cluster was formed.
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
            // While the process before this one can still go on as if nothing had happened.
            gogate_cluster::check_owner(&config.data_dir, &cluster_name, &config.name)?;
        }
        let (predecessor, sockets) = takes_over.then(Predecessor::meet).transpose()?.unzip();
        let sockets = sockets.unwrap_or_default();
        let (mut control, mut data) = (Components::default(), Components::default());
        let (access_log, traces) = start_telemetry(&config, &mut data)?;
        let (data_dir, has_tls) = (config.data_dir.clone(), config.admin_tls.is_some());
        let Credentials { access, admin_tls, peer_secret, peer_tls, keys, files } =
            Credentials::read(&config)?;
        let admin_listener = listen("admin.listen", config.admin_listen, &sockets)?;
        let admin = admin_listener.local_addr()?;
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
        info!(node = %config.name, %admin, peer, build = BUILD, "starting");

        // Served from here on: a node that waits for its peers is alive, and not ready.
        let api = AdminApi::start(
            predecessor.is_some(),
            (admin_listener, consul),
            &access,
            admin_tls.as_ref(),
            &mut control,
        )?;
        let start = api.start.clone();
        let published = Arc::new(Published::default());
        if predecessor.is_none() {
            control.start("ready", notify_when_ready(published.clone(), start.waits_for.subscribe()));
        }
        if is_temporary {
            let in_use = prepare_temporary(&mut config.data_dir)?;
            control.on_stop(async move { drop(in_use) });
        }
        let cluster = ClusterConfig {
            listener,
            admin: reached_at(admin, &config.peer_advertise),
            secret: peer_secret,
            tls: peer_tls,
            waits_for: start.waits_for.clone(),
            ..cluster_config(&config, cluster_name.clone())
        };
        let cluster = tokio::select! {
            started = consensus.spawn(Cluster::start(cluster)) => started.map_err(io::Error::from)??,
            () = signals.stop() => return Ok(None),
        };
        control.on_stop(leave(cluster.clone(), is_temporary));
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
        proxy.take_over(sockets);
        let drain = Arc::new(Drain::new(cluster.clone(), proxy.clone()));
        if let Err(error) = write_admin_url(&data_dir, admin, has_tls) {
            warn!(%error, "`gogate ready` may not find this node");
        }
        let plane = ControlPlane {
            config,
            cluster_name,
            cluster: cluster.clone(),
            proxy: proxy.clone(),
            published,
            drain: drain.clone(),
            keys,
            serves_peers,
            dns,
            hangup: signals.hangup.clone(),
        };
        plane.start(predecessor, files, api, &mut control)?;
        Ok(Some(Self { cluster, proxy, drain, sockets: own, control, data }))
    }
}

/// The access log and the traces, for the proxy's workers.
fn start_telemetry(
    config: &NodeConfig,
    data: &mut Components,
) -> Result<(Option<access_log::Handle>, Option<traces::Handle>), NodeError> {
    let traces = match &config.traces {
        None => None,
        Some(traces) => match Traces::open(traces, &config.name, BUILD) {
            Ok(opened) => Some(opened),
            Err(error) if traces.is_optional => {
                warn!(%error, "the OTEL_ variables ask for traces, which cannot be sent");
                None
            }
            Err(error) => return Err(NodeError::Traces(error)),
        },
    };
    let log = AccessLog::open(&config.log)
        .map_err(|error| NodeError::AccessLog { target: config.log.access.to_string(), error })?;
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

/// Gives a temporary node a new data folder, and keeps another node from it for as long as the file is open: a store has its
/// own lock, but this one is yet to be made.
fn prepare_temporary(data_dir: &mut PathBuf) -> io::Result<File> {
    std::fs::create_dir_all(&data_dir)?;
    let lock = File::create(data_dir.join("temporary.lock"))?;
    lock.try_lock().map_err(|_| {
        io::Error::other(format!("another node uses {}: choose another node.data_dir", data_dir.display()))
    })?;
    // What an earlier life left there is of a node that is no member any more.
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
        strangers: Descriptors::get().strangers,
        advertise: config.peer_advertise.clone(),
        admin: String::new(),
        secret: None,
        tls: None,
        build: BUILD.to_owned(),
        format: gogate_cluster::state::FORMAT,
        timers: Timers::default(),
        waits_for: watch::Sender::default(),
    }
}

/// Has another node lead, and closes the store.
async fn leave(cluster: Cluster, is_temporary: bool) {
    drain::hand_over(&cluster).await;
    if is_temporary
        && cluster.removed().now_or_never().is_none()
        && let Err(error) = cluster.remove_member(cluster.node_id(), LEAVE_DEADLINE).await
    {
        warn!(%error, "this node could not leave the cluster, which removes it after ten minutes");
    }
    cluster.shutdown().await;
}

/// Notifies systemd once this node serves, or waits for its peers: a node whose cluster is yet to be formed has started.
async fn notify_when_ready(published: Arc<Published>, mut waits: watch::Receiver<String>) {
    tokio::select! {
        () = published.first() => {}
        Ok(_) = waits.wait_for(|waits| !waits.is_empty()) => {}
    }
    notify_systemd(&[NotifyState::Ready]);
    std::future::pending::<()>().await;
}
