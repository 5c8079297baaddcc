//! Reports to the leader whether this node can run a new gateway configuration. The control plane determines
//! that by compiling the configuration.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};

/// Capacity of the dry-run queue. Further callers wait until there is space.
const DRY_RUN_QUEUE_CAPACITY: usize = 1;

/// A request to validate a gateway configuration on this node without applying it.
#[derive(Debug)]
pub struct DryRun {
    /// The text of the gateway document.
    pub content: Arc<str>,
    /// Receives the result. An error explains why the document cannot run.
    pub reply: oneshot::Sender<Result<(), String>>,
}

/// This node's validation result for the latest pending configuration, and its queue of dry runs.
#[derive(Debug)]
pub(crate) struct ConfigReadiness {
    verdict: watch::Sender<ConfigValidationResult>,
    /// Sends dry runs to the control plane. It is `None` until the control plane has subscribed.
    dry_runs: Mutex<Option<mpsc::Sender<DryRun>>>,
}

/// The result of checking whether this node can run one version of the gateway configuration.
#[derive(Debug, Clone, Default)]
struct ConfigValidationResult {
    version: u64,
    result: Option<Result<(), String>>,
}

impl ConfigReadiness {
    pub(crate) fn new() -> Self {
        Self { verdict: watch::Sender::new(ConfigValidationResult::default()), dry_runs: Mutex::default() }
    }

    /// Records whether this node can run the gateway configuration `version`.
    pub(crate) fn set_validation_result(&self, version: u64, result: Result<(), String>) {
        self.verdict.send_replace(ConfigValidationResult { version, result: Some(result) });
    }

    /// Waits until this node has validated the configuration `version`, and returns the result. Returns
    /// `None` if that takes longer than `wait`.
    pub(crate) async fn wait_for_validation_result(
        &self,
        version: u64,
        wait: Duration,
    ) -> Option<Result<(), String>> {
        let mut verdict = self.verdict.subscribe();
        let matching = verdict.wait_for(|verdict| verdict.version == version && verdict.result.is_some());
        let verdict = tokio::time::timeout(wait, matching).await.ok()?.ok()?;
        verdict.result.clone()
    }

    /// Returns the receiver of future dry-run requests. Each call replaces the previous receiver.
    pub(crate) fn subscribe_to_dry_runs(&self) -> mpsc::Receiver<DryRun> {
        let (sender, dry_runs) = mpsc::channel(DRY_RUN_QUEUE_CAPACITY);
        *self.dry_runs.lock() = Some(sender);
        dry_runs
    }

    /// Validates a gateway configuration without applying it. Returns `None` if the control plane does not
    /// respond.
    pub(crate) async fn dry_run(&self, content: Arc<str>) -> Option<Result<(), String>> {
        let sender = self.dry_runs.lock().clone()?;
        let (reply, replied) = oneshot::channel();
        sender.send(DryRun { content, reply }).await.ok()?;
        replied.await.ok()
    }
}
