//! Whether this node can run a document, as whoever compiles says.
//!
//! Neighbours: `activation` has every node asked, `peers` passes the question on, the control plane replies.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};

/// Dry runs that wait at a node; further ones wait at who asks for them.
const DRY_RUNS_MAX: usize = 1;

/// The question whether this node could run a document that nobody proposed.
#[derive(Debug)]
pub struct DryRun {
    /// The document.
    pub content: Arc<str>,
    /// Where the response goes; an error says why not.
    pub reply: oneshot::Sender<Result<(), String>>,
}

/// Whether this node can run a staged document: the last that it said.
#[derive(Debug)]
pub(crate) struct Readiness {
    said: watch::Sender<Said>,
    /// To whoever compiles; none: nobody does yet.
    dry_runs: Mutex<Option<mpsc::Sender<DryRun>>>,
}

/// Of which version, and why not.
#[derive(Debug, Clone, Default)]
struct Said {
    version: u64,
    result: Option<Result<(), String>>,
}

// === impl Readiness ===

impl Readiness {
    pub(crate) fn new() -> Self {
        Self { said: watch::Sender::new(Said::default()), dry_runs: Mutex::default() }
    }

    /// Says that this node can run `version`, or why not.
    pub(crate) fn say(&self, version: u64, result: Result<(), String>) {
        self.said.send_replace(Said { version, result: Some(result) });
    }

    /// What this node says of `version`, as soon as it does; none: not within `wait`.
    pub(crate) async fn of(&self, version: u64, wait: Duration) -> Option<Result<(), String>> {
        let mut said = self.said.subscribe();
        let of_it = said.wait_for(|said| said.version == version && said.result.is_some());
        let said = tokio::time::timeout(wait, of_it).await.ok()?.ok()?;
        said.result.clone()
    }

    /// The dry runs that this node is asked for from now on. One holder at a time.
    pub(crate) fn dry_runs(&self) -> mpsc::Receiver<DryRun> {
        let (sender, dry_runs) = mpsc::channel(DRY_RUNS_MAX);
        *self.dry_runs.lock() = Some(sender);
        dry_runs
    }

    /// Whether this node could run a document; none: it cannot say.
    pub(crate) async fn dry_run(&self, content: Arc<str>) -> Option<Result<(), String>> {
        let sender = self.dry_runs.lock().clone()?;
        let (reply, replied) = oneshot::channel();
        sender.send(DryRun { content, reply }).await.ok()?;
        replied.await.ok()
    }
}
