//! This node's own copy of the gateway document, `gateway.file`, and when it is proposed to the cluster.
//!
//! An empty cluster is given it at once; any other one only after its content changed: on SIGHUP, or by itself
//! (`gateway.watch`). Invariants: a file that nobody touched, or that comes late, never undoes what was applied elsewhere, for which
//! the data folder has what this node last proposed or applied (`ReloadState`); a file with problems changes nothing, and the log,
//! `/readyz?verbose`, `/metrics` and `gogate config status` have them. Neighbours: `config::check` and `compile` judge.

mod action;
mod default_part;
mod reader;
mod state;

use std::{path::PathBuf, sync::Arc, time::Duration};

use gogate_cluster::{
    Cluster,
    state::{Command, Fate, NewDocument, Outcome, Refusal},
};
use tokio::sync::{Notify, watch};
use tracing::{error, info, warn};

use self::{
    action::{FileAction, next_action},
    state::ReloadState,
};
use super::source::{Sink, Source, Task};
use crate::config::{
    named_file::{self, LOST_ITS_NAME, Stamp},
    node::NodeConfig,
    sha256_hex,
};
pub use crate::control::clock::wall_clock_ms;

/// How long one proposal may take.
const TIMEOUT: Duration = Duration::from_secs(5);

/// How long the nodes may take to say whether they can run it: longer than the leader waits for them.
const DECISION_TIMEOUT: Duration = Duration::from_secs(30);

/// Between two tries, while there is no leader.
const RETRY: Duration = Duration::from_millis(500);

/// Between two tries of a file that the nodes refused: what they lacked may be there by then.
const REFUSED_RETRY: Duration = Duration::from_secs(60);

/// Why the file is looked at first.
const START: &str = "start";

/// Proposes a file.
pub struct Reload {
    /// To whom.
    pub cluster: Cluster,
    /// This node's name.
    pub node: String,
    /// `gateway.file`
    pub file: PathBuf,
    /// `gateway.watch`
    pub watch: bool,
    /// Keeps over restarts what became of the file.
    pub memory: PathBuf,
    /// Notified on SIGHUP.
    pub hangup: Arc<Notify>,
    /// Has why the file is refused; empty: it is not.
    pub refused: watch::Sender<String>,
}

/// The source that delivers `gateway.file` as the default part of the document.
pub(super) struct GatewayFile {
    pub(super) hangup: Arc<Notify>,
    pub(super) refused: watch::Sender<String>,
}

impl Source for GatewayFile {
    fn tasks(self, node: &NodeConfig, sink: &Sink) -> Vec<Task> {
        let Some(file) = node.gateway_file.clone() else { return Vec::new() };
        let reload = Reload {
            cluster: sink.cluster.clone(),
            node: node.name.clone(),
            file,
            watch: node.gateway_watch,
            memory: node.data_dir.join("gateway-file.json"),
            hangup: self.hangup,
            refused: self.refused,
        };
        vec![("reload", Box::pin(reload.run()))]
    }
}

// === impl Reload ===

impl Reload {
    /// Proposes the file when it should be; ends by being dropped.
    pub async fn run(self) {
        // Before it is read for the first time, so that no change falls between.
        let first = named_file::stamp(&self.file);
        let mut changed = Box::pin(reader::changed(&self.file, first));
        let mut known = self.recall().await;
        let (mut why, mut is_settled) = (START, true);
        loop {
            let was_settled = is_settled;
            is_settled = if Stamp::lost_its_name(first, reader::stamp(&self.file).await) {
                error!(file = %self.file.display(), why, "{LOST_ITS_NAME}");
                self.say(format!("{}: {LOST_ITS_NAME}", self.file.display()));
                true
            } else {
                self.look(&mut known, why).await
            };
            if was_settled && !is_settled {
                info!(file = %self.file.display(), why, "the gateway file could not be proposed yet; it is tried again");
            }
            why = tokio::select! {
                () = self.hangup.notified() => "SIGHUP",
                seen = &mut changed, if self.watch => {
                    changed.set(reader::changed(&self.file, seen));
                    "the file changed"
                }
                () = tokio::time::sleep(RETRY), if !is_settled => why,
                () = self.applied(&known.sha256), if !known.refused.is_empty() => {
                    known.refused.clear();
                    "it was applied"
                }
                () = tokio::time::sleep(REFUSED_RETRY), if !known.refused.is_empty() => "it was refused before",
            };
        }
    }

    /// What was known before a restart; at first, that the file is there as it is.
    async fn recall(&self) -> ReloadState {
        if let Some(known) = ReloadState::load(&self.memory).await {
            return known;
        }
        let content = tokio::fs::read(&self.file).await.unwrap_or_default();
        let known = ReloadState {
            sha256: sha256_hex(content),
            version: self.current_version(),
            ..ReloadState::default()
        };
        known.save(&self.memory).await;
        known
    }

    fn current_version(&self) -> u64 {
        self.cluster.read(|state| state.documents().current_version())
    }

    /// The last version with this content.
    fn version_of(&self, sha256: &str) -> Option<u64> {
        self.cluster.read(|state| state.documents().last_version_of(sha256))
    }

    /// Returns once the current document has this content.
    async fn applied(&self, sha256: &str) {
        let is_current = || {
            let current = self.cluster.read(|state| state.documents().current().cloned());
            current.is_some_and(|current| current.sha256 == sha256)
        };
        while !is_current() {
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Reads the file, and proposes it if it is to be; false: that is to be tried again.
    async fn look(&self, known: &mut ReloadState, why: &str) -> bool {
        let file = self.file.display();
        let content = match reader::read(&self.file, why).await {
            Ok(content) => content,
            Err(refused) => {
                self.say(refused);
                return true;
            }
        };
        let sha256 = sha256_hex(content.as_bytes());
        let mut step = next_action(&self.cluster, known, &content, &sha256).await;
        if matches!(step, FileAction::Propose(_)) {
            // What was wrong with the content before is not with this one.
            self.say(String::new());
            // What this node last knew may be old.
            if self.cluster.linearizable(TIMEOUT).await.is_err() {
                return false;
            }
            step = next_action(&self.cluster, known, &content, &sha256).await;
        }
        let refused = match step {
            FileAction::Propose(current)
                if current > 0 && why == START && !self.watch && known.sha256 != sha256 =>
            {
                info!(%file, "the gateway file changed while this node was away; SIGHUP proposes it");
                return true;
            }
            FileAction::Propose(current) => match self.propose(content, current, why).await {
                Some(refused) => refused,
                None => return false,
            },
            FileAction::Runs => {
                info!(%file, why, "the gateway file equals what runs: nothing to do");
                String::new()
            }
            FileAction::Unchanged => {
                info!(%file, why, "the gateway file has not changed, so what runs stays; `gogate config apply` applies it all the same");
                String::new()
            }
            FileAction::Replaced(version) => {
                info!(%file, why, version, "the gateway file was applied elsewhere and replaced since; `gogate config apply` applies it again");
                String::new()
            }
        };
        self.say(refused.clone());
        let version = match known.sha256 == sha256 {
            // Whatever came since is newer than the file.
            true if refused.is_empty() => known.version,
            _ => self
                .version_of(&sha256)
                .filter(|_| refused.is_empty())
                .unwrap_or_else(|| self.current_version()),
        };
        let now = ReloadState { sha256, version, refused };
        if now != *known {
            now.save(&self.memory).await;
            *known = now;
        }
        true
    }

    /// Tells why the file is refused, which is empty if it is not.
    fn say(&self, refused: String) {
        self.cluster.report_file(refused.clone());
        self.refused.send_replace(refused);
    }

    /// Proposes `content` to follow version `current`: why it was refused, which is empty if it was not. None: it may
    /// be tried again.
    async fn propose(&self, content: Arc<str>, current: u64, why: &str) -> Option<String> {
        let file = self.file.display();
        let whole = self.cluster.read(|state| {
            state.documents().get(current).map_or_else(|| "".into(), |current| current.content.clone())
        });
        let whole = tokio::task::spawn_blocking(move || default_part::document(&whole, content));
        let content = match whole.await.ok()? {
            Ok(content) => content,
            Err(problems) => {
                problems.iter().for_each(|problem| error!("{}", problem.in_file(&file.to_string())));
                error!(%file, why, "the gateway file does not fit the named parts of the document; what runs stays");
                return Some(format!(
                    "{file} does not fit the named parts of the document: `gogate config apply --dry-run {file}` says why"
                ));
            }
        };
        let by = format!("{file} on {}", self.node);
        let document = NewDocument { expected: Some(current), content, by, at_ms: wall_clock_ms() };
        let version = match self.cluster.propose(Command::PutDocument(document), TIMEOUT).await {
            Ok(Outcome::Staged { version }) => version,
            Ok(Outcome::Documented { .. }) => return Some(String::new()),
            // Another document came first: what is to be done with this one is seen then.
            Ok(Outcome::Refused(Refusal::Staging { version })) => {
                self.cluster.fate(version, DECISION_TIMEOUT).await;
                return None;
            }
            Ok(Outcome::Refused(Refusal::StaleDocument { .. })) => return None,
            Ok(outcome) => {
                error!(%file, why, ?outcome, "the cluster refused the gateway file; what runs stays");
                return Some(format!("{file} was refused by the cluster: the log says why"));
            }
            Err(error) => {
                warn!(%file, why, %error, "the gateway file could not be proposed");
                return None;
            }
        };
        match self.cluster.fate(version, DECISION_TIMEOUT).await {
            Fate::Activated => {
                info!(%file, why, version, "the gateway file is the current document");
                Some(String::new())
            }
            Fate::Refused { reason } => {
                error!(%file, why, version, refused_by = %reason, "the gateway file was refused; what runs stays");
                Some(format!(
                    "{file} was refused by {reason}; it is tried again each minute, and at once by `gogate config apply {file}`"
                ))
            }
            Fate::Staged | Fate::Unknown => {
                warn!(%file, why, version, "the gateway file is written, but not in force yet");
                None
            }
        }
    }
}
