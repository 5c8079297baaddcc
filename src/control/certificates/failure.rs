//! Why an attempt failed, what an operator can do about it, and when the next one is made.
//!
//! Invariants: what a CA says is text of bounded length without control characters; attempts that a CA counts stay within
//! the five an hour that Let's Encrypt allows.

use std::fmt::Display;

use instant_acme::{Error, Problem};

use super::record::{Record, WAIT_MAX};
use crate::{
    config::document::{Challenge, Directory},
    control::secrets::SecretError,
};

/// Seconds after the first, the second… attempt in a row that a CA counts.
const AFTER_REFUSAL: [i64; 8] = [5, 30, 180, 900, 3600, 7200, 14_400, 21_600];
/// After others the wait doubles from a second up to this.
const AFTER_OTHERS_MAX: i64 = 600;
/// For a rate limit whose end the CA does not tell.
const LIMITED_FOR: i64 = 3600;
/// Attempts after which an order is left to a CA that does not respond, if there is a second one.
const STALLED_MAX: u32 = 3;
/// Characters of what a CA says.
const WORDS_MAX: usize = 600;

/// Why an attempt failed.
#[derive(Debug)]
pub(super) struct OrderFailure {
    pub(super) kind: FailureKind,
    pub(super) reason: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FailureKind {
    /// No usable response: the order may go on.
    Interrupted,
    /// A node, or DNS, does not have the answer to a challenge: no other order would do better.
    NoAnswer,
    /// The request may be sent again at once.
    BadNonce,
    RateLimited,
    /// The CA has forgotten the account, and so its orders.
    NoAccount,
    /// The order is over.
    Refused,
    /// The record cannot be written: whoever leads goes on from what it has.
    NotSaved,
}

/// Seconds to wait after `count` attempts in a row that a CA counts.
pub(super) fn pause_after(count: u32) -> i64 {
    AFTER_REFUSAL[(count.saturating_sub(1) as usize).min(AFTER_REFUSAL.len() - 1)]
}

// === impl OrderFailure ===

impl OrderFailure {
    pub(super) fn new(kind: FailureKind, reason: impl Display) -> Self {
        let reason = reason.to_string();
        let reason = reason.chars().take(2 * WORDS_MAX).map(|c| if c.is_control() { ' ' } else { c });
        Self { kind, reason: reason.collect() }
    }

    pub(super) fn unreachable(reason: impl Display) -> Self {
        let remedy = match reason.to_string() {
            said if said.contains("UnknownIssuer") => "set `ca_file` to the CA of its own certificate",
            said if said.starts_with("cannot read") => "correct `ca_file`, which every node needs",
            said if said.contains("invalid peer certificate") => "check `ca_file` and this machine's clock",
            _ => "check `directory`, and that the leader can reach it",
        };
        Self::new(FailureKind::Interrupted, format!("the CA cannot be used: {reason}; {remedy}"))
    }

    pub(super) fn refused(reason: impl Display) -> Self {
        Self::new(FailureKind::Refused, reason)
    }

    /// The CA could not check `domain`.
    pub(super) fn of_challenge(problem: &Problem, challenge: Challenge, domain: &str) -> Self {
        let port = if challenge == Challenge::Http01 { 80 } else { 443 };
        let remedy = match type_of(problem) {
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
        Self::refused(format!("{} failed for {domain}: {}; {remedy}", challenge.name(), words(problem)))
    }

    /// Notes it in the record, with when to try again. `directory`: the one of `all` that was tried; `retry_after`: seconds, if
    /// it said so.
    pub(super) fn note(
        &self,
        record: &mut Record,
        (directory, all): (&Directory, &[Directory]),
        retry_after: Option<i64>,
        now: i64,
    ) {
        record.failures = record.failures.saturating_add(1);
        record.error = Some(format!("{directory}: {}", self.reason));
        let goes_on = match self.kind {
            FailureKind::Refused | FailureKind::NoAccount => false,
            FailureKind::NoAnswer => true,
            _ => all.len() == 1 || record.failures < STALLED_MAX,
        };
        let is_given_up = record.order.take_if(|_| !goes_on).is_some() && self.kind != FailureKind::NoAccount;
        let pause = if self.kind == FailureKind::Refused || is_given_up {
            record.refusals = record.refusals.saturating_add(1);
            pause_after(record.refusals)
        } else {
            2_i64.saturating_pow(record.failures - 1).min(AFTER_OTHERS_MAX)
        };
        let limited_for = retry_after.or((self.kind == FailureKind::RateLimited).then_some(LIMITED_FOR));
        if let Some(seconds) = limited_for.filter(|_| self.kind != FailureKind::Refused) {
            record.limited.insert(directory.to_string(), now + seconds.clamp(0, WAIT_MAX));
        }
        let free_at =
            |directory: &Directory| record.limited.get(&directory.to_string()).copied().unwrap_or(0);
        let free_at = match record.order {
            Some(_) => free_at(directory),
            None => all.iter().map(free_at).min().unwrap_or(0),
        };
        // Certificates that failed together are not tried together again.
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
        let (kind, remedy) = match type_of(&problem) {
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
        Self::new(kind, format!("{}{remedy}", words(&problem)))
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

/// Whether it says why a domain could not be checked, and not what was wrong with a request.
pub(super) fn is_of_check(problem: &Problem) -> bool {
    matches!(
        type_of(problem),
        "connection" | "dns" | "tls" | "caa" | "incorrectResponse" | "unauthorized" | "rejectedIdentifier"
    )
}

/// Without `urn:ietf:params:acme:error:`.
fn type_of(problem: &Problem) -> &str {
    problem.r#type.as_deref().and_then(|urn| urn.rsplit(':').next()).unwrap_or_default()
}

fn words(problem: &Problem) -> String {
    let details =
        problem.detail.iter().chain(problem.subproblems.iter().filter_map(|sub| sub.detail.as_ref()));
    let details = details.map(String::as_str).collect::<Vec<_>>().join("; ");
    format!("the CA says \"{details:.WORDS_MAX$}\" ({:.40})", type_of(problem))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// When attempts are made that all fail so, from 0 on.
    fn attempts(kind: FailureKind, retry_after: Option<i64>, all: &[Directory]) -> Vec<i64> {
        let mut record = Record::default();
        let attempt = |_| {
            let now = record.next_step;
            OrderFailure::new(kind, "no").note(&mut record, (&all[0], all), retry_after, now);
            now
        };
        (0..100).map(attempt).collect()
    }

    #[test]
    fn refused_orders_stay_within_five_an_hour_and_never_end() {
        let at = attempts(FailureKind::Refused, None, &[Directory::Internal]);
        assert!(at.windows(6).all(|six| six[5] - six[0] > 3600), "{at:?}");
        assert!(at.windows(2).all(|two| two[1] - two[0] < 7 * 3600), "{at:?}");
    }

    #[test]
    fn a_ca_that_is_down_is_tried_soon_and_then_every_ten_minutes() {
        let at = attempts(FailureKind::Interrupted, None, &[Directory::Internal]);
        assert_eq!(at[..4], [0, 1, 3, 7]);
        assert!((600..=660).contains(&(at[99] - at[98])));
    }

    #[test]
    fn a_rate_limit_is_waited_out_unless_there_is_another_ca() {
        let both = [Directory::Url("a".into()), Directory::Url("b".into())];
        assert_eq!(attempts(FailureKind::RateLimited, Some(5000), &both[..1])[1], 5000);
        assert_eq!(attempts(FailureKind::RateLimited, None, &both[..1])[1], LIMITED_FOR);
        assert_eq!(attempts(FailureKind::RateLimited, Some(i64::MAX), &both[..1])[1], WAIT_MAX);
        assert_eq!(attempts(FailureKind::RateLimited, Some(5000), &both)[1], 1);
    }

    #[test]
    fn what_a_ca_says_is_one_line_of_bounded_length() {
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
