//! The one path by which a call of the admin API changes the gateway document.
//!
//! Each attempt checks the precondition, validates and authorises the new text, describes it, and stages it. An attempt that another
//! change has overtaken is repeated, so no change is lost. An invalid document causes no write in the cluster.

mod content;
mod dry_run;
mod file_access;
mod impact;
mod indexed;
mod permissions;
mod precondition;
mod returning_credentials;
mod socket_access;
mod whole_document;

use std::sync::Arc;

use gogate_api as api;
use gogate_cluster::state::{Command, NewDocument, Outcome, Refusal, VersionSource};
use gogate_config::named_parts::DEFAULT_PART;
use gogate_control::{
    change::{AuthorisedChange, DescribedChange, MergeBase},
    change_priority::PriorityRequest,
    named_parts::{CONTENTION_TIMEOUT_MESSAGE, ReplaceError, read_base},
    rollouts::past_canaries::extend_rollback,
};
use tokio::time::{Instant, timeout_at};

pub(super) use self::content::{Content, OldPart, PartSource, WholeSource, part_not_found_error};
use super::{activation::wait_for_activation, openings};
use crate::{
    call::{invocation::Invocation, once::IdempotencyKey, query::time_left},
    error::ApiError,
    resources::rollouts::trials,
    work::{check_validation_deadline, run_with_memory},
};

/// A version that never exists. A write with this precondition cannot change anything, so it can be used to look up the result that
/// is stored for an idempotency key.
const NONEXISTENT_VERSION: u64 = u64::MAX;

/// A request to replace, patch or roll back the document or one of its parts, or to remove a part.
pub(super) struct Change {
    pub(super) content: Content,
    pub(super) once: Option<IdempotencyKey>,
    pub(super) is_dry_run: bool,
}

/// The result of all checks of one attempt.
struct Prepared {
    change: DescribedChange,
    /// The fields of the response that describe the change.
    report: api::Applied,
    /// For a rollback, the restored version and at least those of its entries that change.
    restored: Option<(u64, Arc<str>)>,
}

impl Change {
    /// Applies the change, and waits for the nodes to run it.
    pub(super) async fn apply(self, call: Invocation<'_>) -> Result<api::Applied, ApiError> {
        call.expected_version()?;
        if self.is_dry_run {
            let Prepared { mut change, report, .. } = self.prepare(call, self.read_base(call).await?).await?;
            // The nodes need this memory for their own checks.
            drop(change.take_parsed());
            return dry_run::dry_run(call, change.new_text(), report).await;
        }
        let mut priority = PriorityRequest::new(&call.context.cluster);
        let staged = self.stage_with_retries(call, &mut priority).await;
        priority.release().await;
        let (outcome, api::Applied { impact, opens, credentials_warning, .. }) = staged?;
        let applied = wait_for_activation(call.context, outcome, call.deadline).await?;
        let credentials_warning = returning_credentials::trial_warning(call.context, applied.version)
            .await
            .unwrap_or(credentials_warning);
        Ok(api::Applied { impact, opens, credentials_warning, ..applied })
    }

    /// Each attempt uses its own idempotency key, derived from the caller's key, because the cluster would replay the stored conflict
    /// for a reused key. If the client repeats the request, it derives the same keys and so receives the original result.
    async fn stage_with_retries(
        &self,
        call: Invocation<'_>,
        priority: &mut PriorityRequest<'_>,
    ) -> Result<(Outcome, api::Applied), ApiError> {
        let turn = async {
            let guard = call.context.merging.lock().await;
            call.context.views.change_priority.wait_for_others().await;
            guard
        };
        let _guard = timeout_at(call.deadline, turn)
            .await
            .map_err(|_| ApiError::Unavailable(CONTENTION_TIMEOUT_MESSAGE.into()))?;
        let mut attempt = 0;
        loop {
            let (base, begun) = (self.read_base(call).await?, Instant::now());
            let once = self.once.as_ref().map(|once| once.for_attempt(attempt));
            let (prepared, took) = (self.prepare(call, base).await, begun.elapsed());
            let ((outcome, report), refusal) = match prepared {
                Ok(prepared) => (self.stage(call, prepared, once).await?, None),
                // This request may be the retry of a successful write, which has itself changed or removed the part.
                Err(error @ (ApiError::Stale { .. } | ApiError::NotFound(_))) if once.is_some() => {
                    ((stored_outcome(call, once).await?, api::Applied::default()), Some(error))
                }
                Err(error) => return Err(error),
            };
            match outcome {
                Outcome::Refused(Refusal::StaleDocument { current, expected: NONEXISTENT_VERSION }) => {
                    let expected = call.expected_version()?.unwrap_or_default();
                    return Err(refusal
                        .unwrap_or_else(|| precondition::error(self.content.part(), current, expected)));
                }
                Outcome::Refused(Refusal::StaleDocument { .. }) => attempt += 1,
                outcome => return Ok((outcome, report)),
            }
            priority.request(took, call.deadline).await;
        }
    }

    /// Reads the active version. The problems of a whole document are reported even without a quorum.
    async fn read_base(&self, call: Invocation<'_>) -> Result<MergeBase, ApiError> {
        let cluster = &call.context.cluster;
        if cluster.leader().is_none() {
            whole_document::validate_alone(&self.content).await?;
        }
        match read_base(cluster, self.content.part().map_or(DEFAULT_PART, |part| part), call.deadline).await {
            Ok(base) => Ok(base),
            Err(ReplaceError::Invalid(problems)) => Err(ApiError::Invalid(problems)),
            Err(ReplaceError::Refused(detail)) => Err(ApiError::Refused(detail)),
            Err(ReplaceError::Unavailable(detail)) => {
                whole_document::validate_alone(&self.content).await.and(Err(ApiError::Unavailable(detail)))
            }
        }
    }

    async fn prepare(&self, call: Invocation<'_>, base: MergeBase) -> Result<Prepared, ApiError> {
        precondition::check(call, self.content.part(), &base).await?;
        let (begun, replaced) = (Instant::now(), base.version());
        let change = self.validate_and_authorise(call, base).await?;
        let restored =
            self.content.restored_version().map(|old| (old, change.versions().text_after().clone()));
        let (compared, generated) = (change.clone(), call.context.published.generated());
        let comparison =
            run_with_memory("the versions could not be compared", change.comparison_bytes(), move || {
                compared.compare(&generated)
            });
        // An operator must be able to replace a document that fills the node.
        let comparison = comparison.await.unwrap_or_else(|_| change.failed_comparison());
        let change = change.describe(
            if restored.is_some() { VersionSource::Rollback } else { VersionSource::Api },
            comparison,
        );
        check_validation_deadline(begun, call.deadline)?;
        let warning =
            restored.as_ref().and_then(|_| returning_credentials::rollback_warning(replaced, change.opens()));
        let report = api::Applied {
            opens: openings::check(call, change.opens())?,
            credentials_warning: warning.unwrap_or_default(),
            ..api::Applied::default()
        };
        Ok(Prepared { change, report, restored })
    }

    async fn validate_and_authorise(
        &self,
        call: Invocation<'_>,
        base: MergeBase,
    ) -> Result<AuthorisedChange, ApiError> {
        let rights = Arc::new(permissions::write_rights(call.context, call.caller));
        let content = whole_document::with_derived_text(&base, self.content.clone()).await?;
        match indexed::validate(call, &base, &content, &rights).await.transpose()? {
            Some(None) => return self.content.unchanged(call.context, base),
            // An excerpt may lack the entries that make a use permitted, so only the whole document can refuse it.
            Some(Some(change)) => {
                if let Ok(change) = permissions::authorise(call, change).await {
                    return Ok(change);
                }
            }
            None => {}
        }
        match whole_document::validate(call, base.clone(), content, rights).await? {
            Some(change) => permissions::authorise(call, change).await,
            None => self.content.unchanged(call.context, base),
        }
    }

    async fn stage(
        &self,
        call: Invocation<'_>,
        prepared: Prepared,
        once: Option<IdempotencyKey>,
    ) -> Result<(Outcome, api::Applied), ApiError> {
        let (Prepared { mut change, mut report, restored }, published) = (prepared, &call.context.published);
        if let Some((content, document)) = change.take_parsed() {
            published.will_run(content, document);
        }
        report.impact = impact::preview_if_requested(call, change.new_text()).await;
        let (by, part) = (self.content.author(call), self.content.part());
        let mut command =
            trials::with_trial(call, part.cloned(), change.new_text(), change.staging_command(by.clone()))
                .await?;
        if let Some(restored) = restored {
            command = extend_rollback(
                &call.context.cluster,
                &published.outlines,
                &published.index,
                restored,
                part.map(|part| &**part),
                command,
            )
            .await;
        }
        let outcome = propose(call, IdempotencyKey::wrap_command(once, command)).await;
        match &outcome {
            Ok(Outcome::Staged { version }) => change.audit(&by, Some(*version)),
            Err(ApiError::Unknown(_)) => change.audit(&by, None),
            _ => {}
        }
        Ok((outcome?, report))
    }
}

/// Returns the outcome of an earlier call with this key, or else a refusal that names [`NONEXISTENT_VERSION`].
async fn stored_outcome(call: Invocation<'_>, once: Option<IdempotencyKey>) -> Result<Outcome, ApiError> {
    let document =
        NewDocument { expected: Some(NONEXISTENT_VERSION), content: "".into(), by: String::new(), at_ms: 0 };
    propose(call, IdempotencyKey::wrap_command(once, Command::PutDocument(document))).await
}

/// Proposes a document, waiting and retrying while another document is being activated.
async fn propose(
    Invocation { context, deadline, .. }: Invocation<'_>,
    command: Command,
) -> Result<Outcome, ApiError> {
    loop {
        match context.cluster.propose(command.clone(), time_left(deadline)).await? {
            Outcome::Refused(Refusal::Staging { version }) if Instant::now() < deadline => {
                context.cluster.activation_status(version, time_left(deadline)).await;
            }
            outcome => return Ok(outcome),
        }
    }
}
