//! Turns labelled containers into registered instances and routes.
//!
//! 1. On each node with `discovery.docker`, [`reporter`] watches the engine and registers each healthy
//!    container as an instance without a TTL.
//! 2. The routing labels are stored in the `catalog`, as one record per engine and distinct set of labels.
//!    Records are cluster secrets, because labels contain passwords and only nodes may turn them into routes.
//! 3. Each node derives its routes from all records, in `derived` and `generator`. `routers` decides what each
//!    router may do, `translation` converts it, and `part` groups the routes by host.
//! 4. On the leader, [`writer`] expires records, and [`orphans`] cleans up after engines that no node watches any more.
//!
//! Labels are untrusted. They cannot name a file, take a host from another part or bypass authentication. A
//! problem with one container affects only its own routers and is reported in [`status`]. Containers
//! create no document versions.

mod address;
mod assembly;
mod catalog;
mod container;
mod default_rule;
pub mod derived;
mod engine;
mod entry_points;
mod generator;
mod known;
mod labels;
mod names;
mod network_namespace;
pub mod orphans;
mod part;
mod records;
pub mod reporter;
mod routers;
mod service_options;
mod streams;
mod surroundings;
mod translation;
pub mod writer;

use futures_util::FutureExt;

use self::{reporter::Reporter, writer::ContainerRouteWriter};
use super::source::{Sink, Source, Task};
pub use super::status;
use gogate_config::node::NodeConfig;

pub(super) struct Docker;

impl Source for Docker {
    /// Returns the Docker discovery tasks. Those that expire labels and remove orphaned containers start
    /// even on a node without Docker, because any node may become the leader.
    fn tasks(self, node: &NodeConfig, sink: &Sink) -> Vec<Task> {
        let reporter = Reporter::with_sink(node, sink.clone());
        let mut tasks = Vec::from_iter(reporter.map(|reporter| ("containers", reporter.run().boxed())));
        tasks.push(("labels", ContainerRouteWriter { sink: sink.clone() }.run().boxed()));
        tasks.push(("orphans", orphans::run(sink.cluster.clone(), sink.secrets.clone()).boxed()));
        tasks
    }
}
