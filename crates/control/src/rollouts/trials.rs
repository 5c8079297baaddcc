//! Relates the versions on trial to the active document, judges them, and builds their reverts.
//!
//! A trial covers the parts that its version changed, for as long as no later version changes them again.
//! Changes of other parts neither end the trial nor are undone by its revert.

use std::{cell::LazyCell, collections::BTreeSet, sync::Arc, time::Duration};

use gogate_cluster::{
    Cluster,
    state::{
        Cause, Command, Decision, RecordWrite, RolloutStep, SharedText, Trial, Verdict, Version,
        VersionSource,
    },
};
use gogate_config::{
    Problem,
    access::{Opening, Subject, summarize, withdrawn_credentials},
    check,
    document::generated::GeneratedPart,
    format_duration,
    named_parts::{Rights, replace_part, text_of_part},
};
use gogate_telemetry::clock::wall_clock_ms;

use super::{
    change_analysis::{ChangeScope, TrafficCounts},
    hangs::BACKLOG_DELAY_MAX,
    login_analysis::LoginVerdict,
    measurements::Measurements,
    outline::{Outline, OutlineCache},
    past_canaries::{restored_progress, with_restored_progress},
};
use crate::change::{AccessChange, MergeBase, Scope, ValidChange, Versions, foreign::ForeignProtections};

/// Begins the author of a version that a revert has created.
pub(super) const REVERT_AUTHOR_PREFIX: &str = "automatic revert of version ";

/// Returns the reverted version and the restored version if `author` is that of an automatic revert.
pub fn parse_revert_author(author: &str) -> Option<(u64, u64)> {
    let (reverted, restored) =
        author.strip_prefix(REVERT_AUTHOR_PREFIX)?.split_once(':')?.0.split_once(" to ")?;
    reverted.parse().ok().zip(restored.parse().ok())
}

/// Returns the withdrawn keys and passwords that a `revert` would accept again. Their holders cause the very errors that a watch looks for.
pub fn returning_secrets(revert: &Versions, access: &AccessChange) -> Vec<Opening> {
    let withdrawn = LazyCell::new(|| {
        let documents = revert.after().zip(revert.before());
        documents.map(|(previous, on_trial)| withdrawn_credentials(previous, on_trial)).unwrap_or_default()
    });
    // A route that was deleted by mistake together with its policy must come back with its keys.
    let remains =
        |policy: &String| revert.before().is_none_or(|on_trial| on_trial.policies.contains_key(policy));
    let of_remaining_entries = access.openings.iter().filter(|own| {
        !matches!(own.subject, Subject::NewRoute(_) | Subject::Policy(_)) || remains(&own.protection)
    });
    let is_withdrawn = |own: &&Opening| {
        own.credential().is_some_and(|own| own.is_secret && withdrawn.contains(&own.fingerprint))
    };
    of_remaining_entries.filter(is_withdrawn).cloned().collect()
}

/// A trial together with the version that is active now.
pub struct ActiveTrial {
    /// The trial as the cluster stores it.
    pub trial: Trial,
    /// The parts that still have the content of the version on trial.
    pub parts: BTreeSet<String>,
    /// The time on the replicated clock.
    pub now_ms: u64,
    current: Arc<Version>,
    base: MergeBase,
    /// The text of the version on trial, unless that version has left the history.
    text: Option<SharedText>,
    outline: Arc<Outline>,
    previous_outline: Arc<Outline>,
    /// The results of the canaries that a revert brings back.
    canary_progress: Vec<RecordWrite>,
}

#[derive(PartialEq, Eq)]
enum WatchState {
    Running,
    Passed,
    Failed(String),
}

/// Returns the trials in progress according to this node's state.
pub async fn active_trials(cluster: &Cluster, outlines: &OutlineCache) -> Vec<ActiveTrial> {
    let (trials, current, base, now_ms): (Vec<Trial>, _, _, _) = cluster.read(|state| {
        (
            state.rollouts().trials().cloned().collect(),
            // The text is rendered only while there are trials.
            state.rollouts().trials().next().and_then(|_| state.documents().current().cloned()),
            MergeBase::of(state),
            state.trial_clock_ms(),
        )
    });
    let mut active = Vec::new();
    for trial in trials {
        if let Some(current) = current.clone()
            && let Some(outline) = outlines.get(&current).await
            && let Some(previous_outline) = outlines.get(&trial.previous).await
        {
            let unchanged = trial.terms.parts.iter().filter(|(part, hash)| outline.part_hash(part) == **hash);
            let parts: BTreeSet<String> = unchanged.map(|(part, _)| part.clone()).collect();
            let canary_progress = cluster.read(|state| {
                let is_reverted = |part: &str| parts.contains(part);
                restored_progress(state, &outline, (trial.previous.version, &previous_outline), is_reverted)
            });
            active.push(ActiveTrial {
                base: base.clone(),
                text: cluster.read(|state| Some(state.documents().stored(trial.version)?.text.clone())),
                trial,
                parts,
                now_ms,
                current,
                outline,
                previous_outline,
                canary_progress,
            });
        }
    }
    active
}

impl ActiveTrial {
    /// Returns the decision that ends the trial if later versions have replaced all of its parts.
    pub fn supersession(&self) -> Option<Decision> {
        let reason = || format!("version {} replaced it", self.current.version);
        self.parts.is_empty().then(|| self.decision(Verdict::Superseded, Cause::Operator, reason()))
    }

    /// Returns the decision that is due now, if any.
    pub(super) fn judge(&self, measurements: &Measurements) -> Option<Decision> {
        let trial = &self.trial;
        if trial.is_reverting() {
            let retry = trial.revert_to_retry(self.now_ms)?;
            return self.supersession().or_else(|| Some(retry.clone()));
        }
        self.supersession()
            .or_else(|| self.missed_confirmation())
            .or_else(|| self.result_of_watch(measurements))
    }

    fn missed_confirmation(&self) -> Option<Decision> {
        let limit = format_duration(Duration::from_millis(self.trial.terms.confirm_within_ms?));
        (self.trial.confirmation_left_ms(self.now_ms)? == 0).then(|| {
            self.decision(
                Verdict::Reverted,
                Cause::Unconfirmed,
                format!("it was not confirmed within {limit}"),
            )
        })
    }

    fn result_of_watch(&self, measurements: &Measurements) -> Option<Decision> {
        match self.watch_state(measurements)? {
            WatchState::Failed(reason) => Some(self.decision(Verdict::Reverted, Cause::Errors, reason)),
            WatchState::Passed if self.trial.terms.confirm_within_ms.is_none() => {
                Some(self.decision(Verdict::Accepted, Cause::Healthy, self.comparison(measurements)))
            }
            WatchState::Passed | WatchState::Running => None,
        }
    }

    /// Returns the remaining time of the watch, which is zero only once the watch has passed.
    pub fn watch_left_ms(&self, measurements: &Measurements) -> Option<u64> {
        match self.trial.watch_left_ms(self.now_ms)? {
            0 => Some(u64::from(self.watch_state(measurements)? != WatchState::Passed)),
            left => Some(left),
        }
    }

    fn watch_state(&self, measurements: &Measurements) -> Option<WatchState> {
        let (trial, scope, baseline) = (&self.trial, self.scope(), self.baseline());
        let may_extend =
            trial.watch_left_ms(self.now_ms.saturating_sub(BACKLOG_DELAY_MAX.as_millis() as u64))? > 0;
        let needs_confirmation = trial.terms.confirm_within_ms.is_some();
        if needs_confirmation && !may_extend {
            return Some(WatchState::Passed);
        }
        let mut since = measurements.since_watched(trial.version);
        let logins = self.outline.login_change(&self.previous_outline).judge(&scope, &baseline, &mut since);
        let lacks_evidence = scope.awaits_responses(&since)
            || since.is_too_short(trial.terms.watch_ms?)
            || measurements.lacks_traffic(&baseline, &since);
        let is_running = trial.watch_left_ms(self.now_ms)? > 0
            || logins == LoginVerdict::Pending
            || (may_extend && lacks_evidence);
        Some(match (logins, scope.find_jumps(&baseline, &since).into_iter().next()) {
            (LoginVerdict::Broken(reason), _) => WatchState::Failed(reason),
            // After the watch, errors are left to the operator who must confirm the version.
            (_, Some(jump)) if is_running || !needs_confirmation => WatchState::Failed(jump.reason),
            _ if is_running => WatchState::Running,
            _ => WatchState::Passed,
        })
    }

    /// Describes the responses before and after the change.
    pub fn comparison(&self, measurements: &Measurements) -> String {
        self.scope().summarize(&self.baseline(), &measurements.since_watched(self.trial.version))
    }

    /// Returns the command that carries out `decision`. Call it on a blocking thread, because a revert may
    /// have to merge and validate a large document.
    pub(super) fn command_for(&self, decision: Decision) -> Command {
        if decision.verdict != Verdict::Reverted {
            return Command::EndTrial(decision);
        }
        let content = match self.reverted_content() {
            Ok(content) => content,
            Err(problem) => return Command::EndTrial(decision.into_failed_revert(&problem.message())),
        };
        let (version, previous) = (self.trial.version, self.trial.previous.version);
        let change = ValidChange::whole(self.base.clone(), Scope::Whole, content, None).authorise_as_node();
        let comparison = change.compare(&GeneratedPart::default());
        let forbidden = self.forbidden_openings(change.versions(), &comparison.access);
        if !forbidden.is_empty() {
            return Command::EndTrial(decision.into_failed_revert(&format!(
                "that would open access ({}); apply a corrected document, or run `gogate config rollback {previous}{}`",
                summarize(&forbidden),
                self.parts.first().filter(|_| self.outline.is_divided()).map(|part| format!(" --part {part}")).unwrap_or_default()
            )));
        }
        let by = format!("{REVERT_AUTHOR_PREFIX}{version} to {previous}: {}", decision.reason);
        let change = change.describe(VersionSource::Revert, comparison);
        change.audit(&by, None);
        Command::Rollout {
            step: RolloutStep::Revert(decision),
            command: Box::new(with_restored_progress(
                change.staging_command(by),
                self.canary_progress.clone(),
            )),
        }
    }

    /// Returns the access that a revert must not open. It may undo the protections that the version on trial has added itself, because
    /// its author has requested the trial in case they lock clients out.
    fn forbidden_openings(&self, revert: &Versions, access: &AccessChange) -> Vec<Opening> {
        let (mut forbidden, previous) = (returning_secrets(revert, access), &self.trial.previous.content);
        if forbidden.is_empty() {
            let is_revoked = |own: &&Opening| own.credential().is_some_and(|key| self.base.is_revoked(key));
            forbidden.extend(access.openings.iter().filter(is_revoked).cloned());
        }
        if forbidden.is_empty() && !access.openings.is_empty() && revert.text_after() != previous {
            let on_trial = self.text.as_ref().and_then(|text| check::stored_document(&text.render()).ok());
            let foreign =
                ForeignProtections::new(revert.before(), on_trial.as_ref().map(|(document, _)| document));
            forbidden.extend(access.openings.iter().filter(|own| foreign.is_undone_by(own)).cloned());
        }
        forbidden
    }

    fn reverted_content(&self) -> Result<Arc<str>, Problem> {
        let previous = &self.trial.previous.content;
        if self.outline.changed_parts(&self.previous_outline).is_subset(&self.parts) {
            return Ok(previous.clone());
        }
        // Parts can refer to each other, so a part that cannot be restored yet is tried again after the others.
        let (mut content, mut pending) = (self.current.content.to_string(), Vec::from_iter(&self.parts));
        loop {
            let (attempted, mut problem) = (pending.len(), None);
            for part in std::mem::take(&mut pending) {
                let text = if self.previous_outline.has_part(part) {
                    text_of_part(previous, part)?
                } else {
                    "".into()
                };
                match replace_part(&content, part, &text, &Rights::All) {
                    Ok(replaced) => content = replaced.map_or(content, |(whole, _)| whole),
                    Err(problems) => {
                        pending.push(part);
                        problem = problems.into_iter().next();
                    }
                }
            }
            match problem {
                None => return Ok(content.into()),
                Some(problem) if pending.len() == attempted => return Err(problem),
                Some(_) => {}
            }
        }
    }

    fn scope(&self) -> ChangeScope {
        self.outline.scope_of_change(&self.previous_outline, &self.parts)
    }

    fn baseline(&self) -> TrafficCounts {
        serde_json::from_slice(&self.trial.terms.baseline).unwrap_or_default()
    }

    fn decision(&self, verdict: Verdict, cause: Cause, reason: String) -> Decision {
        Decision { version: self.trial.version, route: None, verdict, cause, reason, at_ms: wall_clock_ms() }
    }
}
