//! Classifies failed certificate attempts and adds advice for the operator.

use std::fmt::Display;

use aws_lc_rs::error::Unspecified;
use gogate_config::document::Challenge;
use http::StatusCode;

use super::protocol::messages::Problem;
use crate::{records::Unreadable, secrets::SecretError};

/// Maximum size of an error, which must fit into the certificate's record. Let's Encrypt's link for unpausing
/// an account can have several KiB.
const REASON_BYTES_MAX: usize = 12 << 10;
/// Maximum number of characters quoted from a response that is not a problem document.
const OTHER_BODY_CHARS_MAX: usize = 200;

pub(super) const CONNECTION_REMEDY: &str = "check `directory`, and that the leader can reach it";

/// The cause of a failed attempt to obtain a certificate.
#[derive(Debug)]
pub(crate) struct OrderFailure {
    pub(super) kind: FailureKind,
    pub(super) reason: String,
    /// The `Retry-After` of the CA's error response, in seconds.
    pub(super) retry_after: Option<i64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FailureKind {
    /// The CA's directory or a nonce could not be fetched. This reveals nothing about a pending order.
    Unavailable,
    /// A request got no usable response, and may have taken effect.
    NoResponse,
    /// The CA reported a temporary error.
    ServerError,
    /// The challenge response could not be published on a node or in DNS. A new order would fail in the same
    /// way.
    ChallengeNotPublished,
    /// The CA rejected the nonce. The request can be retried immediately.
    BadNonce,
    RateLimited,
    /// The CA does not recognize the account, so its orders are lost too.
    NoAccount,
    /// The CA denied access, possibly because the account is deactivated.
    Unauthorized,
    /// The order has failed permanently.
    Refused,
    /// The certificate's state could not be saved in the cluster. The retry starts from the last saved state.
    NotSaved,
}

impl OrderFailure {
    /// Creates a failure whose reason is one line of bounded length.
    pub(super) fn new(kind: FailureKind, reason: impl Display) -> Self {
        let reason = reason.to_string();
        let chars = reason.char_indices().take_while(|(offset, _)| *offset < REASON_BYTES_MAX);
        Self {
            kind,
            reason: chars.map(|(_, c)| if c.is_control() { ' ' } else { c }).collect(),
            retry_after: None,
        }
    }

    pub(super) fn no_response(reason: impl Display) -> Self {
        Self::with_own_remedy(format!("{reason}; {CONNECTION_REMEDY}"))
    }

    /// Like [`Self::no_response`], for a reason that includes its remedy.
    pub(super) fn with_own_remedy(reason: impl Display) -> Self {
        Self::new(FailureKind::NoResponse, format!("the CA cannot be used: {reason}"))
    }

    pub(super) fn refused(reason: impl Display) -> Self {
        Self::new(FailureKind::Refused, reason)
    }

    /// Reclassifies the failure of a request for the directory or a nonce.
    pub(super) fn before_order(self) -> Self {
        if self.kind == FailureKind::RateLimited {
            self
        } else {
            Self { kind: FailureKind::Unavailable, ..self }
        }
    }

    /// Returns whether repeating the request would fail in the same way.
    pub(super) fn is_permanent(&self) -> bool {
        matches!(self.kind, FailureKind::Refused | FailureKind::Unauthorized | FailureKind::NoAccount)
    }

    /// Describes a challenge that the CA could not validate for `domain`.
    pub(super) fn from_challenge(problem: &Problem, challenge: Challenge, domain: &str) -> Self {
        let port = if challenge == Challenge::Http01 { 80 } else { 443 };
        let remedy = match problem.kind() {
            kind if challenge == Challenge::Dns01 && kind != "caa" => {
                "the CA does not see the record: check that `dns` changes the public zone, or set a longer `dns.wait`".to_owned()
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
        Self::refused(format!("{} failed for {domain}: {}; {remedy}", challenge.name(), quote(problem)))
    }

    /// Describes an error response of the CA.
    pub(super) fn from_response(status: StatusCode, body: &[u8]) -> Self {
        let by_status = match status.as_u16() {
            401 | 403 => FailureKind::Unauthorized,
            408 | 429 | 500.. => FailureKind::ServerError,
            _ => FailureKind::Refused,
        };
        let Ok(problem) = serde_json::from_slice::<Problem>(body) else {
            let body = String::from_utf8_lossy(body);
            let reason = format!(
                "the response status is {status}, with the body \"{:.OTHER_BODY_CHARS_MAX$}\"",
                body.trim()
            );
            return Self { kind: by_status, ..Self::no_response(reason) };
        };
        let (kind, remedy) = match problem.kind() {
            "badNonce" => (FailureKind::BadNonce, ""),
            // Let's Encrypt also uses this type with status 503 when it is briefly overloaded.
            "rateLimited" if !status.is_server_error() => {
                (FailureKind::RateLimited, "; it is tried again when the CA allows it")
            }
            "accountDoesNotExist" => (FailureKind::NoAccount, ""),
            "unauthorized" => (FailureKind::Unauthorized, ""),
            "externalAccountRequired" => (FailureKind::Refused, "; set `account` as the CA gave it to you"),
            "invalidContact" | "unsupportedContact" => (FailureKind::Refused, "; correct `email`"),
            "invalidProfile" => (FailureKind::Refused, "; correct `profile`"),
            "badCSR" | "badPublicKey" => (FailureKind::Refused, "; the CA may require another `key_type`"),
            "rejectedIdentifier" => {
                (FailureKind::Refused, "; for a name that is not public, set directory: internal")
            }
            "serverInternal" | "orderNotReady" => (FailureKind::ServerError, ""),
            _ => (by_status, ""),
        };
        Self::new(kind, format!("{}{remedy}", quote(&problem)))
    }
}

pub(super) fn quote(problem: &Problem) -> String {
    format!("the CA says {problem}")
}

impl From<SecretError> for OrderFailure {
    fn from(error: SecretError) -> Self {
        Self::new(FailureKind::NotSaved, error)
    }
}

/// A node that cannot read an account or the internal CA cannot use that CA, but another node may be able to.
impl From<Unreadable> for OrderFailure {
    fn from(record: Unreadable) -> Self {
        Self::new(FailureKind::Unavailable, record)
    }
}

impl From<rcgen::Error> for OrderFailure {
    fn from(error: rcgen::Error) -> Self {
        Self::refused(format!("cannot make a key or a certificate: {error}"))
    }
}

impl From<Unspecified> for OrderFailure {
    fn from(_: Unspecified) -> Self {
        Self::refused("cannot generate or use the key of the ACME account")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ca_errors_are_reduced_to_one_bounded_line() {
        let body =
            serde_json::json!({ "detail": format!("a\n\u{1b}[2J{}", "é".repeat(100_000)) }).to_string();
        let failure = OrderFailure::from_response(StatusCode::BAD_REQUEST, body.as_bytes());
        assert!(failure.reason.starts_with("the CA says \"a  [2Jé"), "{}", failure.reason);
        assert!(failure.reason.len() <= REASON_BYTES_MAX + 1);
    }
}
