//! Proposes this node's `gateway.file` to the cluster.
//!
//! A cluster without a document receives the file immediately. Otherwise the file is proposed only after its
//! content has changed, on SIGHUP or automatically with `gateway.watch`. An invalid file changes nothing, and
//! is reported in the log, `/readyz?verbose`, `/metrics` and `gogate config status`.

mod action;
mod default_part;
mod proposal;
mod reader;
mod returning_routes;
mod state;

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use gogate_cluster::{
    Cluster,
    state::{ActivationStatus, Outcome, Refusal, VersionSource},
};
use gogate_http::memory::Ceiling;
use tokio::sync::{Notify, watch};
use tracing::{error, info, warn};

use self::{
    action::{FileAction, next_action},
    proposal::Obstacle,
    returning_routes::EarlierVersions,
    state::{AppliedCopy, ReloadState},
};
use super::source::{Sink, Source, Task};
use crate::published::ActiveConfigStatus;
use crate::{
    change::{DescribedChange, MergeBase},
    change_priority::PriorityRequest,
};
use gogate_config::{
    access::summarize,
    named_file::{self, LOST_ITS_NAME, Stamp},
    named_parts::has_named_parts,
    node::NodeConfig,
    sha256_hex,
    variables::Variables,
};
pub use gogate_telemetry::clock::wall_clock_ms;

/// Timeout of one proposal or linearizable read.
const CLUSTER_CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait for the cluster to activate or reject a submitted configuration. It exceeds the time that
/// the leader gives the nodes to compile the configuration.
const ACTIVATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Retry interval while the cluster has no leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Retry interval for a file that the nodes rejected, because the cause, such as a missing certificate, may
/// have been fixed.
const REJECTED_FILE_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The shortest pause between two checks of a waiting file. The pause is also a multiple of the last check's duration, because another
/// part may change all the time.
const WAITING_PAUSE_MIN: Duration = Duration::from_secs(2);
const WAITING_PAUSE_FACTOR: u32 = 20;

/// The reason that is logged for the first reload after startup.
const STARTUP_RELOAD_REASON: &str = "start";

/// The name of the gateway file that `gogate proxy` generates in the data directory.
pub const PROXY_FILE_NAME: &str = "proxy.yaml";

const STATE_FILE_NAME: &str = "gateway-file.json";

/// Makes manual edits of a generated gateway file count as another source's changes. A program that generates the file calls this with
/// the new `content` before it starts the node.
#[doc(hidden)]
pub fn disown_manual_edits(data_dir: &Path, content: &str) -> io::Result<()> {
    AppliedCopy::beside(&data_dir.join(STATE_FILE_NAME)).reset_to_generated(content)
}

/// Makes the gateway file count as changed if the node has never had one, so that the file replaces an applied document. This is not the
/// default, because the outdated file of a node that joins a cluster would undo newer changes.
#[doc(hidden)]
pub fn treat_first_file_as_changed(data_dir: &Path) -> io::Result<()> {
    let state_file = data_dir.join(STATE_FILE_NAME);
    if !data_dir.is_dir() || state_file.try_exists()? {
        return Ok(());
    }
    ReloadState::default().write(&state_file)
}

/// The task that watches the gateway file and proposes its changes.
pub struct Reload {
    /// The cluster to which the file is proposed.
    pub cluster: Cluster,
    /// This node's name.
    pub node: String,
    /// The path of the gateway file (`gateway.file`).
    pub file: PathBuf,
    /// Whether changes are proposed without waiting for SIGHUP (`gateway.watch`).
    pub watch: bool,
    /// The values for `${var:NAME}` in the file (`gateway.vars`).
    pub variables: Variables,
    /// The file in which the reload state is saved across restarts.
    pub memory: PathBuf,
    /// Notified on SIGHUP.
    pub hangup: Arc<Notify>,
    /// Publishes the reason why the file is rejected, or an empty string.
    pub refused: watch::Sender<String>,
}

/// Watches the file named by `gateway.file` and submits its content to the cluster as configuration.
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
            variables: node.gateway_vars.clone(),
            memory: node.data_dir.join(STATE_FILE_NAME),
            hangup: self.hangup,
            refused: self.refused,
        };
        vec![("reload", Box::pin(reload.run_with(Some(Arc::clone(&sink.published)))))]
    }
}

/// Decides when the gateway file is read again without having changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReloadOutcome {
    Settled,
    /// The cluster could not be reached.
    Unsubmitted,
    OutOfMemory,
    /// The file and this version of the document disagree about a protection, which an operator must resolve.
    Waiting(u64),
}

impl Reload {
    /// Proposes the file at startup and after changes, until the task is dropped.
    pub async fn run(self) {
        self.run_with(None).await;
    }

    /// `published` provides the version that the proxy runs, and the routes of containers, whose protections the file must not bypass.
    async fn run_with(self, published: Option<Arc<ActiveConfigStatus>>) {
        // Record the file's metadata before the first read, so that no change is missed.
        let first = named_file::stamp(&self.file);
        let mut changed = Box::pin(reader::wait_for_file_change(&self.file, first));
        let mut saved = self.load_state().await;
        let mut secret_changes = self.cluster.sealed_changes();
        let (mut why, mut outcome) = (STARTUP_RELOAD_REASON, ReloadOutcome::Settled);
        let mut priority = PriorityRequest::new(&self.cluster);
        let version = || self.cluster.read(|state| state.documents().current_version());
        loop {
            let (previous, begun, base) = (outcome, tokio::time::Instant::now(), version());
            outcome = if Stamp::lost_its_name(first, reader::read_file_metadata(&self.file).await) {
                error!(file = %self.file.display(), why, "cannot reload the gateway file: {LOST_ITS_NAME}");
                self.report_error(format!("{}: {LOST_ITS_NAME}", self.file.display()));
                ReloadOutcome::Settled
            } else {
                self.reload(&mut saved, published.as_deref(), why).await
            };
            let was_overtaken = outcome == ReloadOutcome::Unsubmitted && version() != base;
            priority.after_attempt(was_overtaken, begun.elapsed() + RETRY_INTERVAL).await;
            if outcome == ReloadOutcome::Unsubmitted && previous != outcome {
                info!(file = %self.file.display(), why, "cannot submit the gateway file to the cluster yet; retrying");
            }
            why = tokio::select! {
                () = self.hangup.notified() => "SIGHUP",
                seen = &mut changed, if self.watch => {
                    changed.set(reader::wait_for_file_change(&self.file, seen));
                    "the file changed"
                }
                () = tokio::time::sleep(RETRY_INTERVAL), if outcome == ReloadOutcome::Unsubmitted => why,
                () = tokio::time::sleep(REJECTED_FILE_RETRY_INTERVAL), if outcome == ReloadOutcome::OutOfMemory => why,
                () = self.wait_for_next_version(outcome, begun.elapsed()) => "the document changed",
                () = self.wait_for_step_back(), if self.watch && outcome == ReloadOutcome::Settled => "a version was reverted or restored",
                () = self.wait_until_active(&saved.sha256), if !saved.refused.is_empty() => {
                    saved.refused.clear();
                    "the file was applied elsewhere"
                }
                () = secret_changes.next(), if saved.refused.contains("secret") => "a stored secret changed",
                () = tokio::time::sleep(REJECTED_FILE_RETRY_INTERVAL), if !saved.refused.is_empty() => "retry after rejection",
            };
        }
    }

    /// Loads the saved result of the last reload of the gateway file. If none was saved, the file's current
    /// content is treated as already processed.
    async fn load_state(&self) -> ReloadState {
        if let Some(saved) = ReloadState::load(&self.memory).await {
            return saved;
        }
        let saved = ReloadState {
            sha256: self.file_hash().await,
            version: self.current_version(),
            ..ReloadState::default()
        };
        saved.save(&self.memory).await;
        saved
    }

    async fn file_hash(&self) -> String {
        let content = tokio::fs::read(&self.file).await.unwrap_or_default();
        reader::fill_in(&content, &self.variables)
            .map_or_else(|_| sha256_hex(&content), |text| sha256_hex(text.as_bytes()))
    }

    fn current_version(&self) -> u64 {
        self.cluster.read(|state| state.documents().current_version())
    }

    /// Returns the latest document version with this content hash.
    fn latest_version_with_hash(&self, sha256: &str) -> Option<u64> {
        self.cluster.read(|state| state.documents().last_version_of(sha256))
    }

    /// Waits until the active document has this content hash.
    async fn wait_until_active(&self, sha256: &str) {
        let is_current = || {
            let current = self.cluster.read(|state| state.documents().stored_current().cloned());
            current.is_some_and(|current| current.sha256() == sha256)
        };
        while !is_current() {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns the active version with its source if an automatic revert or a restore has created it.
    fn active_step_back(&self) -> Option<(u64, VersionSource)> {
        self.cluster.read(|state| {
            let (active, note) = state.documents().history_with_notes().next_back()?;
            let source = note
                .source
                .filter(|source| matches!(source, VersionSource::Revert | VersionSource::Restore))?;
            Some((active.version, source))
        })
    }

    async fn wait_for_step_back(&self) {
        let known = self.current_version();
        while self.active_step_back().is_none_or(|(version, _)| version == known) {
            tokio::time::sleep(WAITING_PAUSE_MIN).await;
        }
    }

    /// Returns when a waiting file is to be checked again, and never for another outcome.
    async fn wait_for_next_version(&self, outcome: ReloadOutcome, check_time: Duration) {
        let ReloadOutcome::Waiting(version) = outcome else { return std::future::pending().await };
        tokio::time::sleep(WAITING_PAUSE_MIN.max(check_time * WAITING_PAUSE_FACTOR)).await;
        while self.current_version() == version {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Reads the file and proposes it if necessary.
    async fn reload(
        &self,
        saved: &mut ReloadState,
        published: Option<&ActiveConfigStatus>,
        why: &str,
    ) -> ReloadOutcome {
        let file = self.file.display();
        let memory = match reader::claim_memory(&self.file).await {
            Ok(memory) => memory,
            // A node may have room for its document, but not for checking a second copy after a restart.
            Err(_)
                if self.latest_version_with_hash(&self.file_hash().await) == Some(self.current_version()) =>
            {
                self.report_error(String::new());
                return ReloadOutcome::Settled;
            }
            Err(error) => {
                error!(%file, why, %error, "the gateway file cannot be checked; keeping the current configuration and retrying");
                self.report_error(format!("{file} cannot be checked: {error}"));
                return ReloadOutcome::OutOfMemory;
            }
        };
        let content = match reader::read_and_validate(&self.file, self.variables.clone(), why, memory).await {
            Ok(content) => content,
            Err(refused) => {
                self.report_error(refused);
                return ReloadOutcome::Settled;
            }
        };
        let sha256 = sha256_hex(content.as_bytes());
        let mut step = next_action(&self.cluster, saved, &content, &sha256).await;
        if matches!(step, FileAction::Propose(_)) {
            // Catch up with the leader and then check again whether the file must be submitted, because the
            // local replica may be stale.
            if self.cluster.linearizable(CLUSTER_CALL_TIMEOUT).await.is_err() {
                // The gateway file is valid, so clear any error that was reported for its previous content.
                self.report_error(String::new());
                return ReloadOutcome::Unsubmitted;
            }
            step = next_action(&self.cluster, saved, &content, &sha256).await;
        }
        let refused = match step {
            FileAction::Propose(current)
                if current > 0 && why == STARTUP_RELOAD_REASON && !self.watch && saved.sha256 != sha256 =>
            {
                info!(%file, "the gateway file changed while this node was stopped, and is not applied because the file is not watched; send SIGHUP to apply it");
                self.report_error(String::new());
                return ReloadOutcome::Settled;
            }
            FileAction::Propose(current) => {
                match self.propose(content.clone(), published, current, saved, why).await {
                    Ok(refused) => refused,
                    Err(outcome) => return outcome,
                }
            }
            FileAction::AlreadyActive => {
                info!(%file, why, "the gateway file matches the active configuration; nothing to do");
                String::new()
            }
            FileAction::Unchanged => {
                info!(%file, why, "the gateway file has not changed since this node first read or last applied it, so it is not applied; use `gogate config apply` to apply it anyway");
                let waiting = match self.active_step_back() {
                    Some((_, VersionSource::Restore)) => {
                        self.report_protections_lost_by_restore(&content, why).await
                    }
                    Some(_) => self.report_skipped_protections(&content, saved, saved.version, why).await,
                    None => None,
                };
                if let Some(waiting) = waiting {
                    return waiting;
                }
                String::new()
            }
            FileAction::Replaced(version) => {
                warn!(%file, why, version, "skipping the changed gateway file, because it equals an earlier configuration version and would undo newer changes; use `gogate config apply` to apply it anyway");
                if let Some(waiting) = self.report_skipped_protections(&content, saved, version, why).await {
                    return waiting;
                }
                String::new()
            }
        };
        let copy = AppliedCopy::beside(&self.memory);
        if refused.is_empty() && (step != FileAction::Unchanged || copy.load().await.is_none()) {
            copy.save(content).await;
        }
        self.report_error(refused.clone());
        let version = match saved.sha256 == sha256 {
            // The gateway file is unchanged, so keep the configuration version that was saved for it.
            // Advancing that version would hide that other configurations were applied after the file.
            // A successful retry is the exception, because the file is then newer than those configurations.
            true if refused.is_empty() && (saved.refused.is_empty() || step == FileAction::Unchanged) => {
                saved.version
            }
            _ => self
                .latest_version_with_hash(&sha256)
                .filter(|_| refused.is_empty())
                .unwrap_or_else(|| self.current_version()),
        };
        let now = ReloadState { sha256, version, refused, waiting_sha256: String::new() };
        if now != *saved {
            now.save(&self.memory).await;
            *saved = now;
        }
        ReloadOutcome::Settled
    }

    /// Reports why the file is rejected. An empty string clears the error.
    fn report_error(&self, refused: String) {
        self.cluster.report_file(refused.clone());
        self.refused.send_replace(refused);
    }

    /// Returns the content that the file had when it was last applied, or an empty text. Releases before 0.6.0 saved no copy.
    async fn last_applied(&self, saved: &ReloadState) -> Arc<str> {
        let copy = AppliedCopy::beside(&self.memory).load().await;
        let in_history = || {
            let version = self.latest_version_with_hash(&saved.sha256)?;
            self.cluster.read(|state| Some(state.documents().stored(version)?.text.render()))
        };
        copy.or_else(in_history).unwrap_or_default()
    }

    /// Proposes `content` as the successor of version `current`. Returns an empty string on success, the reason if the content was
    /// rejected, or an error if the attempt must be repeated.
    async fn propose(
        &self,
        content: Arc<str>,
        published: Option<&ActiveConfigStatus>,
        current: u64,
        saved: &mut ReloadState,
        why: &str,
    ) -> Result<String, ReloadOutcome> {
        let (file, last_applied) = (self.file.display(), self.last_applied(saved).await);
        let (base, history) =
            Some(self.cluster.read(|state| (MergeBase::of(state), EarlierVersions::of(state))))
                .filter(|(base, _)| base.version() == current)
                .ok_or(ReloadOutcome::Unsubmitted)?;
        let (sha256, proposed, last_version) =
            (sha256_hex(content.as_bytes()), content.clone(), saved.version);
        let generated = published.map(ActiveConfigStatus::generated).unwrap_or_default();
        let prepared = Ceiling::Required.run_blocking(move || {
            proposal::prepare(&base, &history, &generated, proposed, (&last_applied, last_version))
        });
        match prepared.await.map_err(|_| ReloadOutcome::Unsubmitted)? {
            // The change that has removed the obstacle is newer than the file.
            Ok(_) if saved.waiting_sha256 == sha256 => {
                let apply = self.apply_command(&content).await;
                let reason = format!(
                    "{file} waits, because it would overwrite newer changes; edit it again, or run {apply}"
                );
                Err(self.wait_for_operator(reason, current, why))
            }
            Ok((change, removals)) => {
                removals.iter().for_each(|removal| warn!(%file, why, "check the gateway file: {removal}"));
                self.report_error(String::new());
                self.stage(&change, published, why).await.ok_or(ReloadOutcome::Unsubmitted)
            }
            Err(Obstacle::Truncated(problem)) => {
                error!(%file, why, %problem, "incomplete gateway file; keeping the current configuration");
                Ok(problem.in_file(&file.to_string()))
            }
            Err(Obstacle::Conflict(problems)) => {
                problems.iter().for_each(|problem| error!("{}", problem.in_file(&file.to_string())));
                error!(%file, why, "cannot merge the configuration file with configuration from other sources (such as teams or Docker labels): the gateway file conflicts with other named parts of the gateway document; keeping the current configuration");
                Ok(format!(
                    "{file} conflicts with other named parts of the gateway document: `gogate config apply --dry-run {file}` says why"
                ))
            }
            Err(Obstacle::ForeignProtections(openings)) => {
                if saved.waiting_sha256 != sha256 {
                    saved.waiting_sha256 = sha256;
                    saved.save(&self.memory).await;
                }
                let apply = self.apply_command(&content).await;
                let delayed = self
                    .missing_protections(content, saved)
                    .await
                    .map(|missing| format!("; until then, {missing}"));
                // `gogate proxy` writes this file again at each start.
                let remedy = if self.file == self.memory.with_file_name(PROXY_FILE_NAME) {
                    "restart with the earlier flags and use `gogate config edit`"
                } else {
                    "first make an edit that only adds the protection to the file"
                };
                let reason = format!(
                    "{file} waits, because it would undo a protection that was applied in another way: {}; {remedy}, or remove the protection with {apply}{}",
                    summarize(&openings),
                    delayed.unwrap_or_default()
                );
                Err(self.wait_for_operator(reason, current, why))
            }
        }
    }

    /// Reports a file that is skipped because it equals the earlier `version`, if the active document lacks one of its protections.
    async fn report_skipped_protections(
        &self,
        content: &Arc<str>,
        saved: &ReloadState,
        version: u64,
        why: &str,
    ) -> Option<ReloadOutcome> {
        let (current, file) = (self.current_version(), self.file.display());
        let missing = self.missing_protections(content.clone(), saved).await?;
        let apply = self.apply_command(content).await;
        let reason = format!(
            "{file} is not applied, because it equals the earlier version {version}, and so {missing}; to apply it, run {apply}"
        );
        Some(self.wait_for_operator(reason, current, why))
    }

    /// Reports a file that has protections which a restored document lacks. Only the operator knows which of the two is newer.
    async fn report_protections_lost_by_restore(
        &self,
        content: &Arc<str>,
        why: &str,
    ) -> Option<ReloadOutcome> {
        let (base, own) = (self.cluster.read(MergeBase::of), content.clone());
        let current = base.version();
        let compare = move || proposal::openings_without_file(base.text().render(), own);
        let missing =
            Ceiling::Optional.run_blocking(compare).await.ok().filter(|missing| !missing.is_empty())?;
        let reason = format!(
            "{} is not applied, because a restore has replaced it, and so {}; if the file is newer than the backup, run {}",
            self.file.display(),
            summarize(&missing),
            self.apply_command(content).await
        );
        Some(self.wait_for_operator(reason, current, why))
    }

    /// Returns the command with which an operator applies `content`. Unlike a reload, that command replaces the whole document if the
    /// file has named parts, so the text then includes a warning.
    async fn apply_command(&self, content: &Arc<str>) -> String {
        let content = Arc::clone(content);
        let has_parts = tokio::task::spawn_blocking(move || has_named_parts(&content)).await.unwrap_or(true);
        let warning = if has_parts {
            " (which deletes the parts that the file lacks; to keep them, make the same change with `gogate config edit`)"
        } else {
            ""
        };
        format!("`gogate config apply {}`{warning}", self.file.display())
    }

    /// Describes the access that stays open as long as `content` is not applied. Returns `None` if there is none.
    async fn missing_protections(&self, content: Arc<str>, saved: &ReloadState) -> Option<String> {
        let (base, last_applied) = (self.cluster.read(MergeBase::of), self.last_applied(saved).await);
        let compare = move || proposal::missing_protections(base.text().render(), content, last_applied);
        let missing = Ceiling::Optional.run_blocking(compare).await.ok()?;
        (!missing.is_empty()).then(|| summarize(&missing))
    }

    fn wait_for_operator(&self, reason: String, current: u64, why: &str) -> ReloadOutcome {
        if *self.refused.borrow() != reason {
            error!(why, "keeping the current configuration: {reason}");
        }
        self.report_error(reason);
        ReloadOutcome::Waiting(current)
    }

    /// Returns an empty string once the change is active, the reason if it was rejected, or `None` if it must be prepared again.
    async fn stage(
        &self,
        change: &DescribedChange,
        published: Option<&ActiveConfigStatus>,
        why: &str,
    ) -> Option<String> {
        let file = self.file.display();
        let by = format!("{file} on {}", self.node);
        let version = match self
            .cluster
            .propose(change.staging_command(by.clone()), CLUSTER_CALL_TIMEOUT)
            .await
        {
            Ok(Outcome::Staged { version }) => version,
            Ok(Outcome::Documented { .. }) => return Some(String::new()),
            // Another configuration awaits activation. Wait until it is activated or rejected, and then check
            // again whether the file must be submitted.
            Ok(Outcome::Refused(Refusal::Staging { version })) => {
                self.cluster.activation_status(version, ACTIVATION_TIMEOUT).await;
                return None;
            }
            Ok(Outcome::Refused(Refusal::StaleDocument { .. })) => return None,
            Ok(outcome) => {
                error!(%file, why, ?outcome, "the cluster refused the gateway file; keeping the current configuration");
                return Some(format!("{file} was refused by the cluster: the log says why"));
            }
            Err(error) => {
                warn!(%file, why, %error, "failed to submit the gateway file to the cluster");
                return None;
            }
        };
        change.audit(&by, Some(version));
        match self.cluster.activation_status(version, ACTIVATION_TIMEOUT).await {
            ActivationStatus::Activated => {
                // The proxy loads a version shortly after the cluster has activated it. A script that waits for the following log
                // line expects this node to serve the file by then.
                if let Some(published) = published {
                    let _ =
                        tokio::time::timeout(ACTIVATION_TIMEOUT, published.wait_until_loaded(version)).await;
                }
                info!(%file, why, version, "gateway file activated");
                Some(String::new())
            }
            ActivationStatus::Refused { reason } => {
                error!(%file, why, version, refused_by = %reason, "the gateway file was refused; keeping the current configuration");
                Some(format!(
                    "{file} was refused by {reason}; it is tried again each minute, and at once after SIGHUP"
                ))
            }
            ActivationStatus::Staged | ActivationStatus::Unknown => {
                warn!(%file, why, version, "gateway file submitted, activation pending");
                None
            }
        }
    }
}
