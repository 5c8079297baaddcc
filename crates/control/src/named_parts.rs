//! Replaces one named part of the gateway configuration, such as one team's routes, without changing the
//! other parts.
//!
//! The new text is merged into the current configuration version. If another change commits first, the merge
//! is repeated, so no update is lost or partially applied. A replacement that changes nothing creates no
//! version.

use std::{sync::Arc, time::Duration};

use gogate_cluster::{
    Cluster,
    state::{ActivationStatus, Outcome, Refusal, State, VersionSource},
};
use gogate_config::{
    Problem,
    document::{Document, generated::GeneratedPart},
    named_parts::{DEFAULT_PART, Rights, has_named_parts, replace_part_with_secrets},
    references::SecretLookup,
};
use gogate_http::memory::Ceiling;
use gogate_proxy::RoutingTable;
use tokio::time::Instant;

use crate::{
    change::{MergeBase, Scope, ValidChange},
    change_priority::PriorityRequest,
    compile,
    published::ActiveConfigStatus,
};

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
    let (make, mut priority) = (Arc::new(make), PriorityRequest::new(cluster));
    loop {
        let (base, begun) = (read_base(cluster, part, deadline).await?, Instant::now());
        let (make, version, name) = (make.clone(), base.version(), Arc::<str>::from(part));
        let made = Ceiling::Optional.run_blocking(move || {
            let current = &*base.text().render();
            Ok(merged(current, &name, &make(current), &Rights::All)?.map(
                |MergedDocument { content, document }| {
                    let change = ValidChange::whole(base, Scope::Part(name), content, Some(document))
                        .authorise_as_node();
                    let comparison = change.compare(&GeneratedPart::default());
                    change.describe(VersionSource::Discovery, comparison)
                },
            ))
        });
        let Some(mut change) = made.await.map_err(unavailable)?.map_err(ReplaceError::Invalid)? else {
            return Ok(PartReplacementOutcome { version, changed: false });
        };
        if let Some((content, document)) = change.take_parsed() {
            published.will_run(content, document);
        }
        let command = change.staging_command(by.to_owned());
        let outcome = cluster.propose(command, time_until(deadline)).await;
        let was_overtaken =
            matches!(outcome, Ok(Outcome::Refused(Refusal::Staging { .. } | Refusal::StaleDocument { .. })));
        priority.after_attempt(was_overtaken, begun.elapsed()).await;
        let version = match outcome.map_err(unavailable)? {
            Outcome::Staged { version } => version,
            Outcome::Documented { version, .. } => {
                return Ok(PartReplacementOutcome { version, changed: false });
            }
            _ if was_overtaken => continue,
            outcome => return Err(unavailable(format!("the cluster responded with {outcome:?}"))),
        };
        change.audit(by, Some(version));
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

/// Reads the version into which a change of `part` is merged, after waiting for any pending version to be activated or rejected.
pub async fn read_base(cluster: &Cluster, part: &str, deadline: Instant) -> Result<MergeBase, ReplaceError> {
    if part != DEFAULT_PART {
        wait_for_format_upgrade(cluster, deadline).await?;
    }
    while Instant::now() < deadline {
        cluster.linearizable(time_until(deadline)).await.map_err(|error| unavailable(error.reason))?;
        let (base, staged) = cluster.read(|state| (MergeBase::of(state), state.documents().staged_version()));
        let Some(staged) = staged else { return Ok(base) };
        cluster.activation_status(staged, time_until(deadline)).await;
    }
    Err(unavailable(CONTENTION_TIMEOUT_MESSAGE))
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
