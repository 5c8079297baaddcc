//! Replaces one named part of the gateway configuration, such as one team's routes, without changing the
//! other parts.
//!
//! The new text is merged into the current configuration version. If another change commits first, the merge
//! is repeated, so no update is lost or partially applied. A replacement that changes nothing creates no
//! version.

use std::{sync::Arc, time::Duration};

use gogate_cluster::{
    Cluster,
    state::{
        ActivationStatus, Command, EDITS_SINCE, NewDocument, Outcome, Refusal, SharedText, State,
        StoredVersion,
    },
};
use gogate_config::{
    Problem,
    document::Document,
    named_parts::{DEFAULT_PART, Rights, has_named_parts, replace_part_with_secrets},
    references::SecretLookup,
};
use gogate_http::memory::Ceiling;
use gogate_proxy::RoutingTable;
use gogate_telemetry::clock::wall_clock_ms;
use tokio::time::Instant;

use crate::{compile, published::ActiveConfigStatus};

/// The first version of the cluster's storage format that supports dividing the configuration into named
/// parts.
const NAMED_PARTS_MIN_FORMAT: u8 = 6;

const FORMAT_UPGRADE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The error message for a configuration update that timed out because other updates kept committing first.
pub const CONTENTION_TIMEOUT_MESSAGE: &str =
    "other changes of the document came first; nothing was changed: try again";

/// The whole document after one part has been replaced.
#[derive(Debug)]
pub struct MergedDocument {
    /// The text of the document.
    pub content: Arc<str>,
    /// The parsed document.
    pub document: Document,
}

/// The result of successfully replacing a named part of the gateway configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PartReplacementOutcome {
    /// The active configuration version, which contains the submitted text.
    pub version: u64,
    /// Whether the replacement created a new version.
    pub changed: bool,
}

/// An error from replacing a named part of the gateway configuration.
#[derive(Debug, thiserror::Error)]
pub enum ReplaceError {
    /// The submitted text is invalid, on its own or in combination with the rest of the configuration.
    #[error("{}", .0.iter().map(Problem::message).collect::<Vec<_>>().join("; "))]
    Invalid(Vec<Problem>),
    /// A node cannot run the resulting document.
    #[error("{0}")]
    Refused(String),
    /// A temporary failure. The outcome may be unknown, and the call can be retried.
    #[error("{0}")]
    Unavailable(String),
}

/// The version of the gateway configuration into which a partial update is merged.
pub struct MergeBase {
    /// The active version, or `None` if the cluster has no document yet.
    pub current: Option<Arc<StoredVersion>>,
    /// The storage format of the cluster.
    pub format: u8,
}

/// Returns the document `current` with `part` replaced by `text`, or `None` if nothing changes. Call it on a
/// blocking thread, because a large document is slow to validate.
///
/// # Errors
/// Returns all validation problems and violations of `rights`.
pub fn merged(
    current: &str,
    part: &str,
    text: &str,
    rights: &Rights,
) -> Result<Option<MergedDocument>, Vec<Problem>> {
    merged_on_node(current, part, text, rights, &RoutingTable::default(), None)
}

/// Like [`merged`], but reuses the unchanged components of the `running` table, and tries to fill in stored secrets.
pub fn merged_on_node(
    current: &str,
    part: &str,
    text: &str,
    rights: &Rights,
    running: &RoutingTable,
    lookup: Option<SecretLookup<'_>>,
) -> Result<Option<MergedDocument>, Vec<Problem>> {
    // If the configuration is not divided into named parts, the submitted text replaces all of it and is
    // stored verbatim.
    if part == DEFAULT_PART
        && matches!(rights, Rights::All)
        && !has_named_parts(current)
        && !has_named_parts(text)
    {
        let document = compile::check(text)?;
        return Ok((text != current).then(|| MergedDocument { content: text.into(), document }));
    }
    let Some((content, document)) = replace_part_with_secrets(current, part, text, rights, lookup)? else {
        return Ok(None);
    };
    Ok(Some(MergedDocument {
        content: content.into(),
        document: compile::ensure_changes_compile(document, running)?,
    }))
}

/// Replaces `part` with the text that `make` derives from the current document, and waits for activation.
/// `make` receives an empty string if there is no document yet. `by` is the author shown in the history.
///
/// # Errors
/// See [`ReplaceError`].
pub async fn replace(
    cluster: &Cluster,
    published: &ActiveConfigStatus,
    part: &str,
    by: &str,
    deadline: Instant,
    make: impl Fn(&str) -> String + Send + Sync + 'static,
) -> Result<PartReplacementOutcome, ReplaceError> {
    let make = Arc::new(make);
    loop {
        let base = MergeBase::read(cluster, part, deadline).await?;
        let (make, current, name) = (make.clone(), base.text(), part.to_owned());
        let made = Ceiling::Optional.run_blocking(move || {
            let current = &*current.render();
            merged(current, &name, &make(current), &Rights::All)
        });
        let made = made.await.map_err(unavailable)?.map_err(ReplaceError::Invalid)?;
        let Some(MergedDocument { content, document }) = made else {
            return Ok(PartReplacementOutcome { version: base.version(), changed: false });
        };
        let text = SharedText::new(&content, &base.text());
        published.will_run(content, document);
        let command = base.staging_command(&text, Some(part.into()), base.version(), by.to_owned());
        let outcome = cluster.propose(command, time_until(deadline)).await;
        let version = match outcome.map_err(unavailable)? {
            Outcome::Staged { version } => version,
            Outcome::Documented { version, .. } => {
                return Ok(PartReplacementOutcome { version, changed: false });
            }
            Outcome::Refused(Refusal::Staging { .. } | Refusal::StaleDocument { .. }) => continue,
            outcome => return Err(unavailable(format!("the cluster responded with {outcome:?}"))),
        };
        return match cluster.activation_status(version, time_until(deadline)).await {
            ActivationStatus::Activated => Ok(PartReplacementOutcome { version, changed: true }),
            ActivationStatus::Refused { reason } => {
                Err(ReplaceError::Refused(format!("refused by {reason}")))
            }
            ActivationStatus::Staged | ActivationStatus::Unknown => {
                Err(unavailable(format!("version {version} is not active yet")))
            }
        };
    }
}

fn time_until(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}

#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
fn unavailable(error: impl ToString) -> ReplaceError {
    ReplaceError::Unavailable(error.to_string())
}

impl MergeBase {
    /// Reads the active configuration version, after waiting for any pending version to be activated or
    /// rejected.
    pub async fn read(cluster: &Cluster, part: &str, deadline: Instant) -> Result<Self, ReplaceError> {
        if part != DEFAULT_PART {
            wait_for_format_upgrade(cluster, deadline).await?;
        }
        while Instant::now() < deadline {
            cluster.linearizable(time_until(deadline)).await.map_err(|error| unavailable(error.reason))?;
            let (base, staged) = cluster.read(|state| (Self::of(state), state.documents().staged_version()));
            let Some(staged) = staged else { return Ok(base) };
            cluster.activation_status(staged, time_until(deadline)).await;
        }
        Err(unavailable(CONTENTION_TIMEOUT_MESSAGE))
    }

    /// Returns the active version of `state`, even if another version awaits activation.
    pub fn of(state: &State) -> Self {
        Self { current: state.documents().stored_current().cloned(), format: state.format() }
    }

    /// Returns the text of the base version, which is empty if there is no document.
    pub fn text(&self) -> SharedText {
        self.current.as_ref().map(|current| current.text.clone()).unwrap_or_default()
    }

    /// Returns the command that stages `text` if the version `expected` is active. `part` names the only part in which `text`
    /// differs from the base version.
    pub fn staging_command(
        &self,
        text: &SharedText,
        part: Option<Arc<str>>,
        expected: u64,
        by: String,
    ) -> Command {
        let document =
            NewDocument { expected: Some(expected), content: "".into(), by, at_ms: wall_clock_ms() };
        if self.format < EDITS_SINCE {
            return Command::PutDocument(NewDocument { content: text.render(), ..document });
        }
        let base = self.text();
        Command::edit_document(&base, &text.splices_from(&base), part, document)
    }

    /// Returns the number of the base version, or 0 if there is no document.
    pub fn version(&self) -> u64 {
        self.current.as_ref().map_or(0, |current| current.version)
    }
}

/// Waits until the cluster's storage format supports dividing the configuration into named parts. Until then,
/// the cluster may have a member of an older release that could not parse such a configuration.
async fn wait_for_format_upgrade(cluster: &Cluster, deadline: Instant) -> Result<(), ReplaceError> {
    let until = Instant::now() + time_until(deadline) / 2;
    while cluster.read(State::format) < NAMED_PARTS_MIN_FORMAT {
        cluster.linearizable(time_until(deadline)).await.map_err(|error| unavailable(error.reason))?;
        if Instant::now() >= until {
            return Err(ReplaceError::Refused(format!(
                "named parts require the storage format {NAMED_PARTS_MIN_FORMAT}: upgrade every node first; nothing was changed"
            )));
        }
        tokio::time::sleep(FORMAT_UPGRADE_POLL_INTERVAL).await;
    }
    Ok(())
}
