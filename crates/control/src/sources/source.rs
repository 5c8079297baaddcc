//! The interface between a source of configuration or endpoints, such as Docker, and the rest of the node.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::{BoxFuture, join_all};
use gogate_cluster::{
    Cluster,
    state::{Command, Outcome, Refusal},
};
use gogate_config::node::NodeConfig;
use tokio::time::Instant;

use super::status::{Notice, Status};
use crate::{
    named_parts::{self, PartReplacementOutcome, ReplaceError},
    published::ActiveConfigStatus,
    secrets::Secrets,
};

/// Maximum number of concurrent writes of one source to the cluster.
pub(super) const CONCURRENT_WRITES_MAX: usize = 256;
const INSTANCE_WRITE_TIMEOUT: Duration = Duration::from_secs(5);
const DOCUMENT_WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// A task that runs as long as the node. If the task returns or panics, the node exits with an error that contains its name.
pub(crate) type Task = (&'static str, BoxFuture<'static, ()>);

/// An external system, such as Docker or DNS, that provides service instances, gateway configuration, or
/// both.
pub(super) trait Source {
    /// Returns the tasks that watch the external system and deliver to `sink`, or none if `node` does not need them.
    fn tasks(self, node: &NodeConfig, sink: &Sink) -> Vec<Task>;
}

/// The handle through which a discovery source, such as Docker, registers instances, writes configuration and
/// reports warnings.
#[derive(Clone)]
pub(super) struct Sink {
    pub(super) cluster: Cluster,
    pub(super) published: Arc<ActiveConfigStatus>,
    /// Encrypted, replicated storage for data that a source shares between nodes.
    pub(super) secrets: Secrets,
    pub(super) status: Arc<Status>,
}

impl Sink {
    /// Registers and deregisters instances, in no particular order. Deregistering an unknown instance is not an error.
    pub(super) async fn update_instances(&self, commands: Vec<Command>) -> Result<(), String> {
        for batch in commands.chunks(CONCURRENT_WRITES_MAX) {
            let proposals =
                batch.iter().map(|command| self.cluster.propose(command.clone(), INSTANCE_WRITE_TIMEOUT));
            for outcome in join_all(proposals).await {
                match outcome.map_err(|error| error.to_string())? {
                    Outcome::Refused(Refusal::UnknownInstance { .. }) => {}
                    Outcome::Refused(refusal) => return Err(refusal.to_string()),
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// Replaces the named part with the text that `make` derives from the current document, and waits for its activation.
    pub(super) async fn replace_part(
        &self,
        part: &str,
        author: &str,
        make: impl Fn(&str) -> String + Send + Sync + 'static,
    ) -> Result<PartReplacementOutcome, ReplaceError> {
        let deadline = Instant::now() + DOCUMENT_WRITE_TIMEOUT;
        named_parts::replace(&self.cluster, &self.published, part, author, deadline, make).await
    }

    /// Replaces all warnings of the discovery source `source`. They appear in the log, in
    /// `gogate config status` and in the console.
    pub(super) fn report(&self, source: &'static str, notices: BTreeSet<Notice>) {
        self.status.set_notices(source, notices);
    }
}
