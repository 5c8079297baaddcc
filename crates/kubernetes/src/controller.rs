//! Runs the controller. The leader election has its own thread, and all other tasks share one thread.
//!
//! Every replica watches Kubernetes. The holder of the Lease also runs four loops: one applies the document, one
//! replaces instances, one writes to Kubernetes, and one saves the objects of watched namespaces. The loops are separate so that a changed endpoint never waits
//! for the activation of a document, and neither waits for thousands of status updates.

mod active_document;
mod admin;
mod document;
mod instances;
mod lease;
mod memory;
mod metrics;
mod referenced;
mod saved_objects;
mod secrets;
mod store;
mod watches;
mod writer;

use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    rc::Rc,
};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::{
    net::TcpListener,
    signal::unix::{SignalKind, signal},
    sync::watch,
    task::{JoinSet, LocalSet},
};
use tracing::{info, warn};

use self::{
    admin::{AdminApi, AdminOptions},
    document::DocumentSync,
    instances::InstanceSync,
    lease::Candidacy,
    metrics::Metrics,
    referenced::ReferencedObjects,
    saved_objects::SavedObjects,
    store::Store,
    watches::{READ_TIMEOUT, WatchContext},
    writer::FeedbackWriter,
};
use crate::settings::Settings;

/// Configures a gogate cluster from Kubernetes' Gateway API and Ingress resources.
#[derive(clap::Args)]
pub struct ControllerOptions {
    #[command(flatten)]
    admin: AdminOptions,
    #[command(flatten)]
    settings: Settings,
    /// Read only these namespaces instead of all
    #[arg(long, value_name = "NAMESPACE", value_delimiter = ',')]
    watch_namespaces: Vec<String>,
    /// This replica's unique name in the Lease
    #[arg(long, value_name = "NAME", env = "POD_NAME")]
    identity: Option<String>,
    /// Serve /healthz, /readyz and /metrics at this address
    #[arg(long, value_name = "ADDRESS")]
    status_listen: Option<SocketAddr>,
}

/// Runs until the process receives SIGTERM or SIGINT.
///
/// # Errors
/// Fails if the options or the Kubernetes configuration are invalid. An unreachable server is retried instead.
pub async fn run(options: ControllerOptions) -> Result<(), String> {
    LocalSet::new().run_until(run_locally(options)).await
}

async fn run_locally(options: ControllerOptions) -> Result<(), String> {
    let ControllerOptions { admin, settings, watch_namespaces, identity, status_listen } = options;
    let admin = AdminApi::new(admin)?;
    raise_open_file_limit();
    let (config, client) = connect().await.map_err(|error| {
        format!("cannot configure the Kubernetes client; set KUBECONFIG or run in a pod: {error}")
    })?;
    let metrics = Rc::new(Metrics::new().map_err(|error| format!("cannot register metrics: {error}"))?);
    let mut terminate =
        signal(SignalKind::terminate()).map_err(|error| format!("cannot handle SIGTERM: {error}"))?;

    let mut tasks = JoinSet::new();
    if let Some(address) = status_listen {
        let listener = bind(address).await.map_err(|error| format!("cannot listen on {address}: {error}"))?;
        info!(address = %listener.local_addr().unwrap_or(address), "serving health checks and metrics");
        tasks.spawn_local(Rc::clone(&metrics).serve(listener));
    }
    let context = Rc::new(WatchContext {
        store: Store::new(SavedObjects::new(client.clone(), &settings, &watch_namespaces)),
        client,
        metrics,
        namespaces: watch_namespaces,
        own_namespace: settings.namespace.clone(),
    });
    context.watch_all_kinds(&mut tasks);

    let mut candidacy = None;
    let participate = async {
        context.store.wait_for_lists().await;
        context.metrics.is_ready.set(true);
        let started = Candidacy::start(config, settings.clone(), identity);
        let candidacy = candidacy.insert(started.map_err(|error| format!("cannot start a thread: {error}"))?);
        loop {
            info!("waiting for the Lease");
            let term = candidacy.wait_for_term().await.ok_or("the election stopped unexpectedly")?;
            info!("this replica is the leader");
            context.metrics.leader.set(1);
            tokio::select! {
                biased;
                () = candidacy.wait_for_end(term) => {}
                () = lead(&context, &admin, &settings) => {}
            }
            context.metrics.leader.set(0);
        }
    };
    let result = tokio::select! {
        result = participate => result,
        _ = terminate.recv() => Ok(()),
        _ = tokio::signal::ctrl_c() => Ok(()),
        _ = tasks.join_next() => Err("a background task stopped unexpectedly".to_owned()),
    };
    if let Some(candidacy) = candidacy {
        candidacy.resign().await;
    }
    result
}

/// Each watch holds a connection, and container runtimes start processes with a soft limit of 1,024 open files.
fn raise_open_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        warn!(%error, "cannot raise the limit of open files");
    }
}

/// Listens on IPv4 instead of `[::]` if the kernel has no IPv6.
async fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    match TcpListener::bind(address).await {
        Err(_) if address.ip() == Ipv6Addr::UNSPECIFIED => {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port())).await
        }
        result => result,
    }
}

async fn connect() -> Result<(kube::Config, kube::Client), Box<dyn std::error::Error>> {
    let mut config = kube::Config::infer().await?;
    config.read_timeout = Some(READ_TIMEOUT);
    Ok((config.clone(), config.try_into()?))
}

/// Keeps both systems up to date. Nothing is remembered from an earlier term, because another replica may have
/// been the leader in between.
async fn lead(context: &Rc<WatchContext>, admin: &AdminApi, settings: &Settings) {
    let instances = InstanceSync::new(context, admin);
    let (sender, receiver) = watch::channel(Rc::default());
    tokio::join!(
        instances.run(),
        DocumentSync::new(context, admin, settings, &instances, ReferencedObjects::new(context)).run(sender),
        FeedbackWriter::new(context, settings).run(receiver),
        context.store.saved.run(|namespace| context.store.coverage_of(namespace)),
    );
}
