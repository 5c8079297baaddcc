//! Reaches one verdict for a release that several routes use.
//!
//! Routes with the same canary pass each step together, on the sum of their requests. A release that fails on one route fails
//! on all routes that are still testing it, whatever their settings.

use std::collections::BTreeMap;

use gogate_cluster::state::{Cause, Command};
use gogate_telemetry::outcomes::ErrorClass;

use super::{
    canaries::{ActiveCanary, Canaries},
    canary_analysis::{StepMeasurements, StepResult},
    measurements::Measurements,
    progress::Phase,
};

/// The running canaries that are at the same step with the same settings.
pub struct Cohort<'a> {
    /// The canaries. If one of them has caused a failure, it is the first.
    pub members: Vec<&'a ActiveCanary>,
    step: usize,
    result: StepResult,
    /// The reason for the result, with its figures.
    pub reason: String,
}

/// Judges all running canaries.
pub fn judge_cohorts<'a>(canaries: &'a Canaries, measurements: &Measurements) -> Vec<Cohort<'a>> {
    let mut groups: BTreeMap<_, Vec<&ActiveCanary>> = BTreeMap::new();
    for canary in &canaries.active {
        if let Phase::Running(step) = canary.progress.phase {
            let definition = &canary.definition;
            groups
                .entry((step, &canary.part, &definition.fingerprint, definition.settings.deadline))
                .or_default()
                .push(canary);
        }
    }
    groups.into_iter().map(|((step, ..), members)| Cohort::judge(members, step, measurements)).collect()
}

impl<'a> Cohort<'a> {
    fn judge(mut members: Vec<&'a ActiveCanary>, step: usize, measurements: &Measurements) -> Self {
        let (settings, mut sum, mut suspect) =
            (&members[0].definition.settings, StepMeasurements::default(), None);
        for (position, member) in members.iter().enumerate() {
            let own = measurements.current_step(member);
            if let (result @ StepResult::Failed(_), reason) = own.judge_without_deadline(settings, step) {
                members.swap(0, position);
                return Self { members, step, result, reason };
            }
            sum.add(&own);
            suspect = suspect.or(own.has_suspicious_errors(settings).then_some((position, own)));
        }
        let (mut result, mut reason) = sum.judge(settings, step);
        if let Some((position, own)) = suspect.filter(|_| result == StepResult::Passed && members.len() > 1) {
            members.swap(0, position);
            (result, reason) = own.judge(settings, step);
        }
        Self { members, step, result, reason }
    }

    /// Ends the wait of a canary that has nothing to be compared with, because an edit or a rollback has started it again after the
    /// earlier releases were stopped. A release that was never promoted keeps waiting.
    fn decision_without_stable_side(
        &self,
        canaries: &Canaries,
        measurements: &Measurements,
    ) -> Option<Command> {
        let first = self.members.iter().find(|member| measurements.is_stable_side_gone(member))?;
        let (step, settings) = (measurements.current_step(first), &first.definition.settings);
        let is_working = step.elapsed >= settings.interval
            && step.canary.counts.total > 0
            && step.canary.counts.share(ErrorClass::Server) <= settings.max_error_increase.fraction();
        if first.was_promoted && is_working {
            let reason = "it has been promoted before, and the stable side is not running".to_owned();
            return canaries.transition(&self.members, Phase::Promoted, Cause::Healthy, reason);
        }
        canaries.revive_promotions(first)
    }

    fn decision(mut self, canaries: &'a Canaries) -> Option<Command> {
        let first = self.members[0];
        let (settings, step) = (&first.definition.settings, self.step);
        let (next, cause) = match self.result {
            StepResult::Pending => return None,
            StepResult::Failed(cause) => (Phase::Failed, cause),
            StepResult::Passed if step + 1 < settings.steps.len() => {
                (Phase::Running(step + 1), Cause::Healthy)
            }
            StepResult::Passed => (Phase::Promoted, Cause::Healthy),
        };
        // A deadline says nothing about the release on routes that have enough requests.
        if next == Phase::Failed && cause != Cause::Deadline {
            let running =
                canaries.active.iter().filter(|other| matches!(other.progress.phase, Phase::Running(_)));
            self.members.truncate(1);
            self.members
                .extend(running.filter(|other| other.route != first.route && other.has_same_release(first)));
        }
        let reason = format!("at {} %, {}", Phase::Running(step).percent(settings), self.reason);
        canaries.transition(&self.members, next, cause, reason)
    }
}

/// Returns the decisions that are due. Failures come first, so that they prevent the promotion of the same release.
pub(super) fn due_decisions(canaries: &Canaries, measurements: &Measurements) -> Vec<Command> {
    let mut cohorts = judge_cohorts(canaries, measurements);
    cohorts.sort_by_key(|cohort| !matches!(cohort.result, StepResult::Failed(_)));
    let decide = |cohort: Cohort<'_>| match cohort.result {
        StepResult::Pending => cohort.decision_without_stable_side(canaries, measurements),
        StepResult::Passed | StepResult::Failed(_) => cohort.decision(canaries),
    };
    cohorts.into_iter().filter_map(decide).collect()
}
