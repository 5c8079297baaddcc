//! Replaces one named part of the gateway document, and leaves the others as they are.
//!
//! Invariants: a part is merged with the version that the result is to follow, and again if another came first, so that
//! nothing is lost and no version has half a part; what changes nothing makes no version. Neighbours:
//! `config::named_parts` merges; the admin API proposes by itself, with the same steps.

use std::{sync::Arc, time::Duration};

use gogate_cluster::{
    Cluster,
    state::{Command, Fate, NewDocument, Outcome, Refusal, State, Version},
};
use tokio::time::Instant;

use super::{
    clock::wall_clock_ms,
    publish::{Published, compile},
};
use crate::config::{
    Problem,
    document::Document,
    named_parts::{DEFAULT_PART, Rights, has_named_parts, replace_part},
};

/// The format of the cluster from which on every member can read `part`.
const NAMED_PARTS_SINCE: u8 = 6;

/// Between two looks at the format, which a new cluster raises by itself.
const POLL: Duration = Duration::from_millis(50);

/// Why a call gives up whose time went to the changes of others.
pub(super) const OTHERS_FIRST: &str =
    "other changes of the document came first; nothing was changed: try again";

/// A document with a part replaced.
#[derive(Debug)]
pub struct Merged {
    /// Its text.
    pub content: Arc<str>,
    /// What that says.
    pub document: Document,
}

/// A part is in force.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Replaced {
    /// Of the document that has it.
    pub version: u64,
    /// False: it had it before.
    pub changed: bool,
}

/// Why a part was not replaced, or may not have been.
#[derive(Debug, thiserror::Error)]
pub enum ReplaceError {
    /// The text is not valid beside the other parts.
    #[error("{}", .0.iter().map(Problem::message).collect::<Vec<_>>().join("; "))]
    Invalid(Vec<Problem>),
    /// A node cannot run it.
    #[error("{0}")]
    Refused(String),
    /// It may be tried again.
    #[error("{0}")]
    Unavailable(String),
}

/// What a part is merged with.
pub(super) struct Base {
    /// None: there is no document yet.
    pub(super) current: Option<Arc<Version>>,
}

/// The document `current` with `text` as its `part`; none: that changes nothing. A large document takes long: not on a
/// thread that responds to calls.
///
/// # Errors
/// Everything for which it could not run on any node, or that `rights` do not allow.
pub fn merged(
    current: &str,
    part: &str,
    text: &str,
    rights: &Rights,
) -> Result<Option<Merged>, Vec<Problem>> {
    // The only part is the document, as it was written.
    if part == DEFAULT_PART
        && matches!(rights, Rights::All)
        && !has_named_parts(current)
        && !has_named_parts(text)
    {
        let document = compile::check(text)?;
        return Ok((text != current).then(|| Merged { content: text.into(), document }));
    }
    let Some((content, document)) = replace_part(current, part, text, rights)? else { return Ok(None) };
    Ok(Some(Merged { content: content.into(), document: compile::compiles(document)? }))
}

/// Replaces `part` by what `make` makes of the whole current document, which is empty before the first; returns once
/// that is in force. `by` is for the history.
///
/// # Errors
/// See [`ReplaceError`].
pub async fn replace(
    cluster: &Cluster,
    published: &Published,
    part: &str,
    by: &str,
    deadline: Instant,
    make: impl Fn(&str) -> String + Send + Sync + 'static,
) -> Result<Replaced, ReplaceError> {
    let make = Arc::new(make);
    loop {
        let base = Base::read(cluster, part, deadline).await?;
        let (make, current, name) = (make.clone(), base.current.clone(), part.to_owned());
        let made = tokio::task::spawn_blocking(move || {
            let current = current.as_ref().map_or("", |current| &*current.content);
            merged(current, &name, &make(current), &Rights::All)
        });
        let made = made.await.map_err(unavailable)?.map_err(ReplaceError::Invalid)?;
        let Some(Merged { content, document }) = made else {
            return Ok(Replaced { version: base.version(), changed: false });
        };
        published.will_run(content.clone(), document);
        let document = NewDocument {
            expected: Some(base.version()),
            content,
            by: by.to_owned(),
            at_ms: wall_clock_ms(),
        };
        let outcome = cluster.propose(Command::PutDocument(document), left(deadline)).await;
        let version = match outcome.map_err(unavailable)? {
            Outcome::Staged { version } => version,
            Outcome::Documented { version, .. } => return Ok(Replaced { version, changed: false }),
            Outcome::Refused(Refusal::Staging { .. } | Refusal::StaleDocument { .. }) => continue,
            outcome => return Err(unavailable(format!("the cluster responded with {outcome:?}"))),
        };
        return match cluster.fate(version, left(deadline)).await {
            Fate::Activated => Ok(Replaced { version, changed: true }),
            Fate::Refused { reason } => Err(ReplaceError::Refused(format!("refused by {reason}"))),
            Fate::Staged | Fate::Unknown => {
                Err(unavailable(format!("version {version} is not in force yet")))
            }
        };
    }
}

fn left(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}

#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
fn unavailable(error: impl ToString) -> ReplaceError {
    ReplaceError::Unavailable(error.to_string())
}

// === impl Base ===

impl Base {
    /// Returns once no other document is being put into force.
    pub(super) async fn read(cluster: &Cluster, part: &str, deadline: Instant) -> Result<Self, ReplaceError> {
        if part != DEFAULT_PART {
            await_format(cluster, deadline).await?;
        }
        while Instant::now() < deadline {
            cluster.linearizable(left(deadline)).await.map_err(|error| unavailable(error.reason))?;
            let (current, staged) = cluster.read(|state| {
                let documents = state.documents();
                (documents.current().cloned(), documents.staged().map(|staged| staged.version))
            });
            let Some(staged) = staged else { return Ok(Self { current }) };
            cluster.fate(staged, left(deadline)).await;
        }
        Err(unavailable(OTHERS_FIRST))
    }

    /// Of the document to merge with; 0: there is none.
    pub(super) fn version(&self) -> u64 {
        self.current.as_ref().map_or(0, |current| current.version)
    }
}

/// A node of an older release that is down now could not read the document when it returns.
async fn await_format(cluster: &Cluster, deadline: Instant) -> Result<(), ReplaceError> {
    let until = Instant::now() + left(deadline) / 2;
    while cluster.read(State::format) < NAMED_PARTS_SINCE {
        cluster.linearizable(left(deadline)).await.map_err(|error| unavailable(error.reason))?;
        if Instant::now() >= until {
            return Err(ReplaceError::Refused(format!(
                "named parts require the storage format {NAMED_PARTS_SINCE}: upgrade every node first; nothing was changed"
            )));
        }
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}
