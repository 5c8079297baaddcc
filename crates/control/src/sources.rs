//! Sources of endpoints and configuration other than the admin API.
//!
//! | source | delivers |
//! |---|---|
//! | [`dns`] | the addresses of endpoints with host names, to this node only |
//! | [`docker`] | instances, the part `docker` of the gateway document, and notices |
//! | [`mod@file`] | the default part of the gateway document |
//!
//! To add a source, implement `source::Source` in a new module and add it to the list in `Sources::new`.

pub mod dns;
pub mod docker;
pub mod file;
mod source;
pub mod status;

use std::sync::Arc;

use gogate_cluster::Cluster;
use gogate_config::node::NodeConfig;
use tokio::sync::{Notify, watch};

use self::{
    source::{Sink, Source, Task},
    status::Status,
};
use super::secrets::Secrets;
use crate::published::ActiveConfigStatus;

/// The tasks for DNS discovery, Docker discovery and the gateway file, and the handles through which the node
/// reads their results.
pub struct Sources {
    /// The background tasks, which the node runs.
    pub tasks: Vec<Task>,
    /// The handle through which host names are resolved.
    pub discovery: dns::Discovery,
    /// The warnings of the sources, and the Docker engine that this node watches.
    pub status: Arc<Status>,
    /// The reason why the gateway file is rejected, or an empty string. `None` if the node has no gateway file.
    pub file_error: Option<watch::Receiver<String>>,
}

impl Sources {
    /// Creates the sources that the node file enables. `hangup` makes the gateway file be read again.
    pub fn new(
        node: &NodeConfig,
        cluster: Cluster,
        published: Arc<ActiveConfigStatus>,
        secrets: Secrets,
        hangup: Arc<Notify>,
    ) -> Self {
        let has_file = node.gateway_file.is_some();
        let sink = Sink { cluster, published, secrets, status: Arc::new(Status::new(has_file)) };
        let (discovery, lookups) = dns::channel(node.dns_servers.clone());
        let (refused, file_error) = watch::channel(String::new());
        let sources = [
            lookups.tasks(node, &sink),
            docker::Docker.tasks(node, &sink),
            file::GatewayFile { hangup, refused }.tasks(node, &sink),
        ];
        let tasks = sources.into_iter().flatten().collect();
        Self { tasks, discovery, status: sink.status, file_error: has_file.then_some(file_error) }
    }
}
