//! Containers with labels → instances of the registry, and the part `docker` of the document.
//!
//! 1. [`reporter`], on each node with `discovery.docker`, follows its `engine`. `labels` reads each `container`, and `address`
//!    says where it is reached. A container that may get requests is an instance without a TTL.
//! 2. What labels say about routes is a record of the `catalog`: one for each engine and content, however many containers have
//!    it. Labels hold passwords, and only nodes may make routes of them, so records are among the cluster's secrets.
//! 3. [`writer`], on the leader, makes the part of all records: `routers` decides what each router may do in its
//!    `surroundings`, `translation` has `import` translate it, and `part` puts the routes together.
//! 4. [`orphans`], on the leader, removes what belongs to engines that no node reports any more.
//!
//! Invariants: labels are untrusted: they name no file, take no host of another part and go round no login; whatever is wrong
//! with one container concerns its own routers, and is a notice in [`status`]. A container that starts or stops with known
//! labels makes no version of the document.

mod address;
mod catalog;
mod container;
mod engine;
mod known;
mod labels;
mod names;
pub mod orphans;
mod part;
mod records;
pub mod reporter;
mod routers;
mod surroundings;
mod translation;
pub mod writer;

use futures_util::FutureExt;

use self::{reporter::Reporter, writer::PartWriter};
use super::source::{Sink, Source, Task};
pub use super::status;
use crate::config::node::NodeConfig;

pub(super) struct Docker;

impl Source for Docker {
    /// The leader's tasks also run on nodes without an engine, because any node may become the leader.
    fn tasks(self, node: &NodeConfig, sink: &Sink) -> Vec<Task> {
        let reporter = Reporter::with_sink(node, sink.clone());
        let mut tasks = Vec::from_iter(reporter.map(|reporter| ("containers", reporter.run().boxed())));
        tasks.push(("labels", PartWriter { sink: sink.clone() }.run().boxed()));
        tasks.push(("orphans", orphans::run(sink.cluster.clone(), sink.secrets.clone()).boxed()));
        tasks
    }
}
