//! Classifies failed certificate attempts, adds advice for the operator, and schedules the retry.
//!
//! Text from a CA is truncated and stripped of control characters. The backoff keeps refused orders within
//! Let's Encrypt's limit of five per hour.

use std::fmt::Display;

use instant_acme::{Error, Problem};

use super::record::{ATTEMPT_DELAY_SECONDS_MAX, Record};
use crate::{
    config::document::{Challenge, Directory},
    control::secrets::SecretError,
};

/// Backoff in seconds after each consecutive failure that counts against the CA's rate limits.
const REFUSAL_BACKOFF_SECONDS: [i64; 8] = [5, 30, 180, 900, 3600, 7200, 14_400, 21_600];
/// Maximum backoff in seconds after failures that do not count against the CA's rate limits. This backoff
/// doubles from one second.
const TRANSIENT_BACKOFF_SECONDS_MAX: i64 = 600;
/// Seconds to wait after a rate limit error without `Retry-After`.
const RATE_LIMIT_WAIT_SECONDS_DEFAULT: i64 = 3600;
/// Number of failed attempts after which an order is abandoned in favour of the fallback CA.
const FAILURES_BEFORE_FALLBACK_CA: u32 = 3;
/// Maximum number of characters quoted from a CA's error.
const CA_ERROR_CHARS_MAX: usize = 600;

/// The cause of a failed attempt to obtain a certificate.
#[derive(Debug)]
pub(super) struct OrderFailure {
    pub(super) kind: FailureKind,
    pub(super) reason: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FailureKind {
    /// The CA gave no usable response. The order can be resumed.
    Interrupted,
    /// The challenge response could not be published on a node or in DNS. A new order would fail in the same
    /// way.
    ChallengeNotPublished,
    /// The CA rejected the nonce. The request can be retried immediately.
    BadNonce,
    RateLimited,
    /// The CA no longer recognizes the account, so its orders are lost too.
    NoAccount,
    /// The order has failed permanently.
    Refused,
    /// The certificate's state could not be saved in the cluster. The retry starts from the last saved state.
    NotSaved,
}

/// Returns the backoff in seconds after `count` consecutive refused orders.
pub(super) fn refused_order_backoff_seconds(count: u32) -> i64 {
    REFUSAL_BACKOFF_SECONDS[(count.saturating_sub(1) as usize).min(REFUSAL_BACKOFF_SECONDS.len() - 1)]
}

impl OrderFailure {
    pub(super) fn new(kind: FailureKind, reason: impl Display) -> Self {
        let reason = reason.to_string();
        let reason =
            reason.chars().take(2 * CA_ERROR_CHARS_MAX).map(|c| if c.is_control() { ' ' } else { c });
        Self { kind, reason: reason.collect() }
    }

    pub(super) fn unreachable(reason: impl Display) -> Self {
        let remedy = match reason.to_string() {
            message if message.contains("UnknownIssuer") => "set `ca_file` to the CA of its own certificate",
            message if message.starts_with("cannot read") => "correct `ca_file`, which every node needs",
            message if message.contains("invalid peer certificate") => {
                "check `ca_file` and this machine's clock"
            }
            _ => "check `directory`, and that the leader can reach it",
        };
        Self::new(FailureKind::Interrupted, format!("the CA cannot be used: {reason}; {remedy}"))
    }

    pub(super) fn refused(reason: impl Display) -> Self {
        Self::new(FailureKind::Refused, reason)
    }

    /// Describes a challenge that the CA could not validate for `domain`.
    pub(super) fn from_challenge(problem: &Problem, challenge: Challenge, domain: &str) -> Self {
        let port = if challenge == Challenge::Http01 { 80 } else { 443 };
        let remedy = match problem_type(problem) {
            kind if challenge == Challenge::Dns01 && kind != "caa" => {
                "the CA does not see the record: check that `dns` changes the public zone, or raise `dns.wait`".to_owned()
            }
            "dns" => format!("give {domain} an address in DNS that leads to this cluster"),
            "connection" => {
                format!("port {port} of {domain} cannot be reached: check its DNS records and firewalls")
            }
            "caa" => format!("allow this CA in the CAA record of {domain}"),
            _ => format!(
                "port {port} of {domain} leads to another machine or program: make it lead to this cluster"
            ),
        };
        Self::refused(format!(
            "{} failed for {domain}: {}; {remedy}",
            challenge.name(),
            format_acme_problem(problem)
        ))
    }

    /// Records this failure and schedules the next attempt. `directory` is the CA that was tried, `all` lists
    /// the configured CAs, and `retry_after` is the CA's `Retry-After` in seconds.
    pub(super) fn record_and_reschedule(
        &self,
        record: &mut Record,
        (directory, all): (&Directory, &[Directory]),
        retry_after: Option<i64>,
        now: i64,
    ) {
        record.failures = record.failures.saturating_add(1);
        record.error = Some(format!("{directory}: {}", self.reason));
        let keeps_order = match self.kind {
            FailureKind::Refused | FailureKind::NoAccount => false,
            FailureKind::ChallengeNotPublished => true,
            _ => all.len() == 1 || record.failures < FAILURES_BEFORE_FALLBACK_CA,
        };
        let is_given_up =
            record.order.take_if(|_| !keeps_order).is_some() && self.kind != FailureKind::NoAccount;
        let pause = if self.kind == FailureKind::Refused || is_given_up {
            record.refusals = record.refusals.saturating_add(1);
            refused_order_backoff_seconds(record.refusals)
        } else {
            2_i64.saturating_pow(record.failures - 1).min(TRANSIENT_BACKOFF_SECONDS_MAX)
        };
        let limited_for = retry_after
            .or((self.kind == FailureKind::RateLimited).then_some(RATE_LIMIT_WAIT_SECONDS_DEFAULT));
        if let Some(seconds) = limited_for.filter(|_| self.kind != FailureKind::Refused) {
            record.limited.insert(directory.to_string(), now + seconds.clamp(0, ATTEMPT_DELAY_SECONDS_MAX));
        }
        let free_at =
            |directory: &Directory| record.limited.get(&directory.to_string()).copied().unwrap_or(0);
        let free_at = match record.order {
            Some(_) => free_at(directory),
            None => all.iter().map(free_at).min().unwrap_or(0),
        };
        // Add jitter, so that certificates that failed together are not retried together.
        record.next_step = free_at.max(now + pause + rand::random_range(0..=pause / 10));
    }
}

impl From<Error> for OrderFailure {
    fn from(error: Error) -> Self {
        let problem = match error {
            Error::Api(problem) => problem,
            Error::Json(_) => return Self::unreachable("its response is not one of ACME"),
            other => return Self::unreachable(other),
        };
        let (kind, remedy) = match problem_type(&problem) {
            "badNonce" => (FailureKind::BadNonce, ""),
            "rateLimited" => (FailureKind::RateLimited, "; it is tried again when the CA allows it"),
            "accountDoesNotExist" => (FailureKind::NoAccount, "; a new account is made"),
            "externalAccountRequired" => (FailureKind::Refused, "; set `account` as the CA gave it to you"),
            "invalidContact" | "unsupportedContact" => (FailureKind::Refused, "; correct `email`"),
            "rejectedIdentifier" => {
                (FailureKind::Refused, "; for a name that is not public, set directory: internal")
            }
            "serverInternal" | "orderNotReady" => (FailureKind::Interrupted, ""),
            _ if problem.status.is_some_and(|status| status >= 500) => (FailureKind::Interrupted, ""),
            _ => (FailureKind::Refused, ""),
        };
        Self::new(kind, format!("{}{remedy}", format_acme_problem(&problem)))
    }
}

impl From<SecretError> for OrderFailure {
    fn from(error: SecretError) -> Self {
        Self::new(FailureKind::NotSaved, error)
    }
}

impl From<rcgen::Error> for OrderFailure {
    fn from(error: rcgen::Error) -> Self {
        Self::refused(format!("cannot make a key or a certificate: {error}"))
    }
}

/// Returns whether the problem reports a failed domain validation rather than a bad request.
pub(super) fn is_validation_error(problem: &Problem) -> bool {
    matches!(
        problem_type(problem),
        "connection" | "dns" | "tls" | "caa" | "incorrectResponse" | "unauthorized" | "rejectedIdentifier"
    )
}

/// Returns the problem type without the prefix `urn:ietf:params:acme:error:`.
fn problem_type(problem: &Problem) -> &str {
    problem.r#type.as_deref().and_then(|urn| urn.rsplit(':').next()).unwrap_or_default()
}

fn format_acme_problem(problem: &Problem) -> String {
    let details =
        problem.detail.iter().chain(problem.subproblems.iter().filter_map(|sub| sub.detail.as_ref()));
    let details = details.map(String::as_str).collect::<Vec<_>>().join("; ");
    format!("the CA says \"{details:.CA_ERROR_CHARS_MAX$}\" ({:.40})", problem_type(problem))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates 100 attempts that all fail with `kind`, and returns their times, starting at 0.
    fn simulate_attempt_times(kind: FailureKind, retry_after: Option<i64>, all: &[Directory]) -> Vec<i64> {
        let mut record = Record::default();
        let attempt = |_| {
            let now = record.next_step;
            OrderFailure::new(kind, "no").record_and_reschedule(
                &mut record,
                (&all[0], all),
                retry_after,
                now,
            );
            now
        };
        (0..100).map(attempt).collect()
    }

    #[test]
    fn refused_orders_are_retried_forever_at_most_five_times_per_hour() {
        let at = simulate_attempt_times(FailureKind::Refused, None, &[Directory::Internal]);
        assert!(at.windows(6).all(|six| six[5] - six[0] > 3600), "{at:?}");
        assert!(at.windows(2).all(|two| two[1] - two[0] < 7 * 3600), "{at:?}");
    }

    #[test]
    fn a_ca_that_is_down_is_tried_soon_and_then_every_ten_minutes() {
        let at = simulate_attempt_times(FailureKind::Interrupted, None, &[Directory::Internal]);
        assert_eq!(at[..4], [0, 1, 3, 7]);
        assert!((600..=660).contains(&(at[99] - at[98])));
    }

    #[test]
    fn a_rate_limit_is_waited_out_unless_there_is_another_ca() {
        let both = [Directory::Url("a".into()), Directory::Url("b".into())];
        assert_eq!(simulate_attempt_times(FailureKind::RateLimited, Some(5000), &both[..1])[1], 5000);
        assert_eq!(
            simulate_attempt_times(FailureKind::RateLimited, None, &both[..1])[1],
            RATE_LIMIT_WAIT_SECONDS_DEFAULT
        );
        assert_eq!(
            simulate_attempt_times(FailureKind::RateLimited, Some(i64::MAX), &both[..1])[1],
            ATTEMPT_DELAY_SECONDS_MAX
        );
        assert_eq!(simulate_attempt_times(FailureKind::RateLimited, Some(5000), &both)[1], 1);
    }

    #[test]
    fn ca_errors_are_reduced_to_one_bounded_line() {
        let detail = Some(format!("a\n\u{1b}[2J{}", "é".repeat(100_000)));
        let failure = OrderFailure::from(Error::Api(Problem {
            r#type: None,
            detail,
            status: None,
            subproblems: Vec::new(),
        }));
        assert!(failure.reason.starts_with("the CA says \"a  [2Jé"), "{}", failure.reason);
        assert!(failure.reason.chars().count() < 700);
    }
}
