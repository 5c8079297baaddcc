//! The errors that prevent a node from starting or make it exit.

use std::{io, net::SocketAddr};

use gogate_cluster::StartError;

/// A fatal error of a node.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// A listening socket cannot be opened.
    #[error("{key} {address}: cannot listen: {error}{}", listen_error_advice(.error))]
    Listen {
        /// The node file setting that specifies the address.
        key: &'static str,
        /// The address that could not be bound.
        address: SocketAddr,
        /// The underlying I/O error.
        error: io::Error,
    },
    /// The node cannot open its store or join the cluster.
    #[error(transparent)]
    Cluster(#[from] StartError),
    /// The access log cannot be opened.
    #[error("log.access: {target} cannot be opened: {error}")]
    AccessLog {
        /// The configured destination of the access log.
        target: String,
        /// The underlying I/O error.
        error: io::Error,
    },
    /// The trace exporter cannot be started.
    #[error("telemetry: {0}")]
    Traces(io::Error),
    /// A credential file is missing or invalid.
    #[error("{key}: {problem}")]
    Credentials {
        /// The node file setting that names the file.
        key: &'static str,
        /// A description of the problem.
        problem: String,
    },
    /// The proxy's worker threads cannot be started.
    #[error("the proxy cannot start: {0}")]
    Proxy(io::Error),
    /// Setting up the process failed, for example its runtime or signal handlers.
    #[error("the process cannot start: {0}")]
    Process(#[from] io::Error),
    /// The cluster removed this temporary node, usually because it was unreachable for too long.
    #[error("this temporary node was removed from the cluster: start it again, and it joins as a new one")]
    Removed,
    /// A task that should run as long as the node returned or panicked.
    #[error("the {0} task ended, which is a bug (a panic's message is above): restart the node")]
    TaskEnded(&'static str),
}

fn listen_error_advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrInUse => "; another process listens there: stop it, or choose another address",
        io::ErrorKind::PermissionDenied => "; ports below 1024 need CAP_NET_BIND_SERVICE",
        io::ErrorKind::AddrNotAvailable => "; this machine has no such address",
        _ => "",
    }
}
