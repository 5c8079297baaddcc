//! Decides which routes of a host are denied when a protection for the whole host cannot be enforced.

use super::{
    hosts::Host,
    model::{Ingress, Reason},
};

/// ingress-nginx responds with the same status if it cannot configure a location.
pub(super) const DENIED_STATUS: u16 = 503;
pub(super) const DENIED: &str = "requests receive 503";

struct Failure<'a> {
    cause: &'a Ingress<'a>,
    /// The setting that cannot be enforced.
    subject: &'static str,
    reason: Reason,
    /// Whether the Ingresses of other namespaces may rely on the setting.
    protects_others: bool,
}

/// A failure denies the routes of its own namespace. If that namespace owns the host, the failure also denies the newer Ingresses of
/// other namespaces, because those were never served without the protection.
pub(super) struct HostFailures<'a> {
    owner: Option<&'a str>,
    failures: Vec<Failure<'a>>,
}

impl<'a> HostFailures<'a> {
    pub fn new(host: &Host<'a>) -> Self {
        let mut failures = Self { owner: host.owner(), failures: Vec::new() };
        for ingress in host.ingresses() {
            let snippets = &ingress.snippets;
            if snippets.has_host_failure || (ingress.is_left_out && !snippets.locations.is_empty()) {
                failures.record(ingress, "`server-snippet`", Reason::Denied);
            } else if ingress.is_left_out {
                failures.record_for_namespace(ingress, "the access restriction");
            }
        }
        failures
    }

    pub fn record(&mut self, cause: &'a Ingress<'a>, subject: &'static str, reason: Reason) {
        self.failures.push(Failure {
            cause,
            subject,
            reason,
            protects_others: self.owner == Some(cause.namespace()),
        });
    }

    /// Records a failure that never denies the routes of another namespace.
    pub fn record_for_namespace(&mut self, cause: &'a Ingress<'a>, subject: &'static str) {
        self.failures.push(Failure { cause, subject, reason: Reason::Denied, protects_others: false });
    }

    /// Returns whether the routes of `ingress` are denied, and warns it about a failure of another Ingress.
    pub fn denies(&self, ingress: &Ingress<'_>) -> bool {
        let own = self.failures.iter().find(|failure| failure.cause.namespace() == ingress.namespace());
        let denying = own.or_else(|| {
            self.failures.iter().find(|failure| failure.protects_others && failure.cause.may_affect(ingress))
        });
        if let Some(Failure { cause, subject, reason, .. }) = denying.or(self.failures.first())
            && cause.name() != ingress.name()
        {
            let problem = format!(
                "{subject} of Ingress {} concerns the whole host, and cannot be applied; see the events of that Ingress",
                cause.name()
            );
            match denying {
                Some(_) => ingress.warn(*reason, format!("{DENIED}: {problem}")),
                None => ingress.warn(Reason::Differs, format!("requests are still served, but {problem}")),
            }
        }
        denying.is_some()
    }
}
