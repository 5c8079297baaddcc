//! Decides from the measurements of one step whether a canary fails, passes or needs more time.

use std::time::Duration;

use gogate_cluster::state::Cause;
use gogate_config::{
    document::{Canary, LatencyIncrease},
    format_duration,
};
use gogate_telemetry::outcomes::{ErrorClass, Outcomes};
use serde::{Deserialize, Serialize};

use super::{
    change_analysis::unanswered_share,
    hangs::{BACKLOG_DELAY_MAX, Hang, suspicious_backlog},
    statistics::{is_clearly_worse, share_of_total, tolerance},
};

/// The number of requests that each service needs before a step can pass or latencies are compared.
const STEP_REQUESTS_MIN: u64 = 30;

/// The number of requests that the canary needs in its last step, because no comparison follows a promotion.
const PROMOTION_REQUESTS_MIN: u64 = 100;

/// Early in a step, the stable side's new sessions need only the canary's requests divided by this number.
const NEW_SESSIONS_DIVISOR: u64 = 8;

/// A relative latency limit always allows this many seconds, because smaller differences are often noise.
const LATENCY_ALLOWANCE_MIN: f64 = 0.01;

/// The number of standard errors by which the mean latency must exceed its limit.
const SIGNIFICANT_STANDARD_ERRORS: f64 = 4.0;

/// Latency does not fail a step this early, because the canary may still be filling its caches and pools.
const WARM_UP: Duration = Duration::from_secs(10);

/// The increase of errors on one route that stops a step from passing on the requests of other routes.
const SUSPICIOUS_ERROR_INCREASE: f64 = 0.25;

/// The requests of a canary's current step.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct StepMeasurements {
    /// The requests that the stable service received.
    pub stable: Outcomes,
    /// The requests that the canary received.
    pub canary: Outcomes,
    /// How long the canary has had endpoints during this step.
    pub elapsed: Duration,
    /// Whether the canary has endpoints now.
    pub has_endpoints: bool,
    /// How long the step has lasted.
    #[serde(default)]
    pub age: Duration,
}

/// The result of judging a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepResult {
    /// More time or more requests are needed.
    Pending,
    /// The canary is within its limits.
    Passed,
    /// The canary is significantly beyond a limit.
    Failed(Cause),
}

impl StepMeasurements {
    /// Adds the measurements of another node, or of another route with the same canary.
    pub(super) fn add(&mut self, other: &Self) {
        self.stable.add(&other.stable);
        self.canary.add(&other.canary);
        self.elapsed = self.elapsed.max(other.elapsed);
        self.age = self.age.max(other.age);
        self.has_endpoints |= other.has_endpoints;
    }

    /// Replaces the stable side's requests with those of its `new_sessions`, unless these are too few. A sticky canary receives only
    /// new clients, which often have slower or more failing requests than others, for example because they must log in.
    pub(super) fn compare_with_new_sessions(&mut self, mut new_sessions: Outcomes) {
        if new_sessions.counts.total
            >= (self.canary.counts.total / NEW_SESSIONS_DIVISOR).clamp(1, STEP_REQUESTS_MIN)
        {
            // The ends of streams are counted only for all sessions together, so the higher share of failures applies.
            let (own, all) = (&mut new_sessions.counts, &self.stable.counts);
            let expected_errors = (all.share(ErrorClass::Server) * own.total as f64) as u64;
            own.add_truncated(expected_errors.saturating_sub(own.errors(ErrorClass::Server)));
            if unanswered_share(own) > unanswered_share(all) {
                own.waits.add_open(i32::try_from(all.waits.backlog()).unwrap_or(i32::MAX));
            } else {
                own.waits = all.waits;
            }
            self.stable = new_sessions;
        }
    }

    /// Judges the step with the zero-based number `step`, and returns the result with its reason.
    #[must_use]
    pub fn judge(&self, settings: &Canary, step: usize) -> (StepResult, String) {
        match (self.judge_without_deadline(settings, step), settings.deadline) {
            ((StepResult::Pending, reason), Some(deadline)) if self.age >= deadline => (
                StepResult::Failed(Cause::Deadline),
                format!("no result within {}, {reason}", format_duration(deadline)),
            ),
            (result, _) => result,
        }
    }

    /// Returns whether the canary has more server errors or unanswered requests than `settings` allow, even if they are too few to prove it.
    pub(super) fn has_suspicious_errors(&self, settings: &Canary) -> bool {
        let (stable, canary, class) = (&self.stable.counts, &self.canary.counts, ErrorClass::Server);
        let allowed = SUSPICIOUS_ERROR_INCREASE.max(settings.max_error_increase.fraction());
        (canary.errors(class) > 1 && canary.share(class) > stable.share(class) + allowed)
            || Hang::find(stable, canary, |new, old, _| new.count > 1 && new.exceeds(old, allowed)).is_some()
    }

    pub(super) fn judge_without_deadline(&self, settings: &Canary, step: usize) -> (StepResult, String) {
        let (stable, canary) = (&self.stable.counts, &self.canary.counts);
        let allowed = |class| tolerance(class, settings.max_error_increase.fraction());
        let classes = || ErrorClass::BY_SEVERITY.into_iter();
        if let Some(class) = classes().find(|class| is_clearly_worse(stable, canary, *class, allowed(*class)))
        {
            return (StepResult::Failed(Cause::Errors), format!("more errors: {}", self.figures(class)));
        }
        let increase = settings.max_error_increase.fraction();
        if let Some(hang) = Hang::find(stable, canary, |new, old, _| new.clearly_exceeds(old, increase)) {
            let reason =
                format!("more errors: {}: canary {} requests; stable {}", hang.name(), hang.new, hang.old);
            return (StepResult::Failed(Cause::Errors), reason);
        }
        let suspect = classes().find(|class| canary.share(*class) > stable.share(*class) + allowed(*class));
        let figures = self.figures(suspect.unwrap_or(ErrorClass::Server));
        let is_comparable = stable.total.min(canary.total) >= STEP_REQUESTS_MIN;
        let (excess, standard_error) = self.excess_latency(settings.max_latency_increase);
        let is_warm = self.elapsed >= WARM_UP.min(settings.interval);
        if is_comparable && is_warm && excess > SIGNIFICANT_STANDARD_ERRORS * standard_error {
            return (StepResult::Failed(Cause::Latency), format!("higher latency: {figures}"));
        }
        let is_last = step + 1 >= settings.steps.len();
        let waiting = if !self.has_endpoints {
            return (
                StepResult::Pending,
                format!("waiting: `{}` has no healthy endpoints", settings.service),
            );
        } else if !is_comparable || (is_last && canary.total < PROMOTION_REQUESTS_MIN) {
            let required = if is_last { PROMOTION_REQUESTS_MIN } else { STEP_REQUESTS_MIN };
            format!(
                "waiting for {required} requests to the canary and {STEP_REQUESTS_MIN} to the stable service"
            )
        } else if self.elapsed < settings.interval {
            format!("{} s left in this step", (settings.interval - self.elapsed).as_secs() + 1)
        } else if let Some(count) = suspicious_backlog(stable, canary, increase)
            && self.elapsed < settings.interval + BACKLOG_DELAY_MAX
        {
            format!("waiting for {count} requests that the canary has not answered yet")
        } else if suspect.is_some()
            || excess > 0.0
            || Hang::find(stable, canary, |new, old, _| new.exceeds(old, increase)).is_some()
        {
            "waiting, because the canary may be worse".to_owned()
        } else {
            return (StepResult::Passed, figures);
        };
        (StepResult::Pending, format!("{waiting}: {figures}"))
    }

    /// Returns by how many seconds the canary's mean latency exceeds its limit, and the standard error of that
    /// difference as in Welch's test.
    fn excess_latency(&self, allowed: LatencyIncrease) -> (f64, f64) {
        let (stable, canary) = (&self.stable.durations, &self.canary.durations);
        let allowance = match allowed {
            LatencyIncrease::Relative(increase) => {
                (stable.mean() * increase.fraction()).max(LATENCY_ALLOWANCE_MIN)
            }
            LatencyIncrease::Absolute(increase) => increase.as_secs_f64(),
        };
        (canary.mean() - stable.mean() - allowance, stable.standard_error().hypot(canary.standard_error()))
    }

    fn figures(&self, class: ErrorClass) -> String {
        let [canary, stable] = [&self.canary, &self.stable].map(|side| {
            let (share, mean_ms) = (share_of_total(&side.counts, class), side.durations.mean() * 1e3);
            format!("{} in {share} requests, mean {mean_ms:.1} ms", class.name())
        });
        format!("canary {canary}; stable {stable}")
    }
}

#[cfg(test)]
mod tests {
    use gogate_telemetry::outcomes::Evidence;

    use super::*;

    #[test]
    fn old_sessions_do_not_dilute_the_abandoned_requests_of_new_ones() {
        let [new_sessions, stable] = [100, 5000].map(|answered| {
            let mut outcomes = Outcomes::default();
            (0..answered).for_each(|_| outcomes.record(Evidence::Response(None), Duration::ZERO));
            (0..50).for_each(|_| outcomes.record(Evidence::Abandonment, Duration::from_secs(2)));
            outcomes
        });
        let mut step = StepMeasurements { stable, canary: new_sessions, ..StepMeasurements::default() };
        step.compare_with_new_sessions(new_sessions);
        assert_eq!(step.stable.counts, step.canary.counts);
    }
}
