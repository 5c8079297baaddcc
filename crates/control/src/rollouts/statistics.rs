//! The statistical tests that compare two sets of responses.

use gogate_telemetry::{
    outcomes::{ErrorClass, ResponseCounts},
    waits::WAIT_THRESHOLDS,
};

/// The log-likelihood ratio above which a difference is significant. It equals about 3.5 standard deviations,
/// which is stricter than usual because the tests are repeated every second.
pub(super) const SIGNIFICANT_EVIDENCE: f64 = 6.0;

/// Fewer errors than this never cause a decision.
pub(super) const ERRORS_MIN: u64 = 5;

/// The tolerated increase of the share of each class other than server errors. It is large, because clients cause these too.
pub(super) const CLIENT_ERROR_TOLERANCE: f64 = 0.1;

/// Returns the tolerated increase for `class`, given the tolerance for server errors.
pub(super) fn tolerance(class: ErrorClass, server_errors: f64) -> f64 {
    if class == ErrorClass::Server { server_errors } else { CLIENT_ERROR_TOLERANCE.max(server_errors) }
}

/// Returns whether the share of `class` in `new` significantly exceeds its share in `old` plus `tolerance`.
pub(super) fn is_clearly_worse(
    old: &ResponseCounts,
    new: &ResponseCounts,
    class: ErrorClass,
    tolerance: f64,
) -> bool {
    let [old, new] =
        [old, new].map(|counts| Proportion { count: counts.errors(class), total: counts.sample_size(class) });
    new.clearly_exceeds(old, tolerance)
}

/// A number of requests among all requests of a sample.
#[derive(Debug, Clone, Copy)]
pub(super) struct Proportion {
    pub(super) count: u64,
    pub(super) total: u64,
}

impl Proportion {
    pub(super) fn share(self) -> f64 {
        self.count as f64 / self.total.max(1) as f64
    }

    /// Returns whether this share exceeds `old` plus `tolerance`, even if that may be chance.
    pub(super) fn exceeds(self, old: Self, tolerance: f64) -> bool {
        self.share() - tolerance > old.share()
    }

    /// Returns whether this share significantly exceeds `old` plus `tolerance`.
    pub(super) fn clearly_exceeds(self, old: Self, tolerance: f64) -> bool {
        self.count >= ERRORS_MIN
            && self.exceeds(old, tolerance)
            && log_likelihood_ratio([(old.share(), old.total), (self.share() - tolerance, self.total)])
                >= SIGNIFICANT_EVIDENCE
    }
}

/// Formats the share with its sample size, such as `31 % of 420`.
impl std::fmt::Display for Proportion {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{} of {}", percent(self.share()), self.total)
    }
}

/// Returns the evidence that the two sets differ in the share of any class or of abandoned requests, in either direction.
pub(super) fn evidence_of_difference(a: &ResponseCounts, b: &ResponseCounts) -> f64 {
    let evidence = |class| log_likelihood_ratio([a, b].map(|set| (set.share(class), set.sample_size(class))));
    let of_abandonment = log_likelihood_ratio([a, b].map(|set| {
        let abandoned = set.waits.beyond(WAIT_THRESHOLDS[0]);
        (
            Proportion { count: abandoned.unanswered, total: abandoned.sample_size }.share(),
            abandoned.sample_size,
        )
    }));
    ErrorClass::BY_SEVERITY.into_iter().map(evidence).fold(of_abandonment, f64::max)
}

/// Returns half the statistic of a G-test for two groups, each given as a share and a size. Unlike the normal
/// approximation, this test stays usable when errors are rare or the groups differ much in size.
fn log_likelihood_ratio(groups: [(f64, u64); 2]) -> f64 {
    let [(a, a_size), (b, b_size)] = groups.map(|(share, size)| (share, size as f64));
    let pooled = (a * a_size + b * b_size) / (a_size + b_size).max(1.0);
    let term = |share: f64| if share > 0.0 { share * share.ln() } else { 0.0 };
    let log_likelihood = |share: f64| term(share) + term(1.0 - share);
    a_size * log_likelihood(a) + b_size * log_likelihood(b) - (a_size + b_size) * log_likelihood(pooled)
}

/// Formats a fraction as a percentage, such as `0.4 %` or `31 %`.
pub(super) fn percent(share: f64) -> String {
    let decimals = usize::from(share > 0.0 && share < 0.0995);
    format!("{:.decimals$} %", share * 100.0)
}

/// Formats the share of `class` with its sample size, such as `31 % of 420`.
pub(super) fn share_of_total(counts: &ResponseCounts, class: ErrorClass) -> String {
    Proportion { count: counts.errors(class), total: counts.sample_size(class) }.to_string()
}
