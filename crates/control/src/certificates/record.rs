//! The replicated record of a managed certificate: the issued certificate, the pending order and recent
//! failures.
//!
//! The record is a single secret, so that certificate, key and order change atomically. An operator's renewal
//! request is a separate secret, so that it cannot conflict with the writes of an order. Release 0.3.0 reads
//! and writes the same records during an upgrade, so every newer field must have a usable default.

use std::{collections::BTreeMap, path::Path, time::Duration};

use gogate_config::{
    certificates::ValidatedCertificate,
    document::{Acme, DnsProvider, ExternalAccount},
    sha256_hex,
};
use serde::{Deserialize, Serialize};

use super::{dns01::TxtRecord, environment::Environment, keys};
use crate::{
    records::{RecordValue, Stored, Unreadable},
    secrets::{SecretError, Secrets, decode_secret},
};

/// Prefix of the secrets that hold certificate records. The certificate's name follows.
pub(super) const CERTIFICATE_RECORD_PREFIX: &str = "certificates/";
/// Prefix of the secrets that hold renewal requests. Each contains the fingerprint of the certificate to
/// replace.
pub(super) const RENEWAL_REQUEST_PREFIX: &str = "renewals/";

/// Maximum delay until a certificate is next ordered or checked for renewal. A stored time that is much
/// further in the future was written by a node with a wrong clock.
pub(super) const ATTEMPT_DELAY_SECONDS_MAX: i64 = 24 * 3600;

const SAVE_ATTEMPTS_MAX: usize = 5;
const SAVE_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The stored state of a managed certificate. Times are Unix seconds.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    pub(super) issued: Option<IssuedCertificate>,
    pub(super) order: Option<Order>,
    /// The fingerprint of the ACME settings that this record was written for.
    pub(super) settings: String,
    /// Whether an operator has requested a renewal.
    pub(super) is_requested: bool,
    /// The number of consecutive failed attempts.
    pub(super) failures: u32,
    /// The number of consecutive failures that count against the CA's rate limits.
    pub(super) refusals: u32,
    /// The error of the latest attempt, with advice for the operator.
    pub(super) error: Option<String>,
    /// The time at which each CA's rate limit ends, by directory URL.
    pub(super) limited: BTreeMap<String, i64>,
    /// The Unix time at which the leader next retries the order or checks whether the certificate needs
    /// renewal.
    pub(super) next_step: i64,
    /// The planned renewal time, as of the latest check.
    pub(super) renew_at: Option<i64>,
    /// The CA of the latest failed attempt.
    pub(super) failed_directory: Option<String>,
    /// After a failure, the earliest time at which a retry exceeds no rate limit.
    pub(super) earliest_retry: Option<i64>,
    /// The times at which the latest orders were abandoned, newest first.
    pub(super) abandoned_at: Vec<i64>,
    /// The number of abandoned orders for which the CA may have signed a certificate.
    pub(super) uncollected: u32,
    /// The number of consecutive failed requests for renewal information.
    pub(super) advice_failures: u32,
    /// The TXT records that may exist in DNS and must be removed when the order has ended.
    pub(super) txt_records: Vec<TxtRecord>,
    /// The number of consecutive failed attempts to remove `txt_records`.
    pub(super) cleanup_failures: u32,
    /// The time at which the removal of `txt_records` is retried.
    pub(super) cleanup_at: i64,
    /// The time at which the `ask` URL approved this name for an on-demand certificate.
    pub(super) approved_at: Option<i64>,
}

/// A certificate with its key, both in PEM.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct IssuedCertificate {
    pub(super) chain: String,
    pub(super) key: String,
    /// The directory of the issuing CA, or `None` for an imported certificate.
    pub(super) directory: Option<String>,
    /// The domains that were ordered. The CA may have added others to the certificate.
    #[serde(default)]
    pub(super) domains: Vec<String>,
    /// The Unix time at which the cluster obtained the certificate.
    pub(super) at: i64,
    /// The last revision of the record before this certificate was stored.
    pub(super) after_revision: u64,
    /// The number of consecutive earlier certificates that were due for renewal soon after issuance.
    pub(super) short_lived: u32,
    /// The `profile` setting that the certificate was ordered with.
    pub(super) profile: Option<String>,
    /// The `preferred_chain` setting that the certificate was ordered with.
    pub(super) preferred_chain: Option<String>,
}

/// A pending ACME order.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Order {
    pub(super) directory: String,
    /// The order's URL, which is empty until the order has been placed.
    pub(super) url: String,
    pub(super) domains: Vec<String>,
    /// The private key of the ordered certificate, in PEM.
    pub(super) key: String,
    pub(super) answers: Vec<ChallengeAnswer>,
    /// Whether the CA may have received the signing request.
    pub(super) is_finalized: bool,
    /// The time at which the leader began to poll the order at long intervals.
    pub(super) waiting_since: Option<i64>,
    /// The number of consecutive attempts that failed while this order was pending.
    pub(super) errors: u32,
}

/// The response to an ACME challenge, which proves control of a domain.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ChallengeAnswer {
    /// The challenge type, such as `http-01`.
    pub(super) challenge: String,
    pub(super) domain: String,
    pub(super) token: String,
    pub(super) key_authorization: String,
}

/// A certificate record with the revision at which it was read, for compare-and-swap writes.
pub(super) struct StoredRecord {
    name: String,
    /// The secret's revision, or 0 if the record has never been saved.
    pub(super) revision: u64,
    pub(super) record: Record,
}

/// Hashes all ACME settings, including keys, so that any change triggers a new attempt.
///
/// Settings that release 0.3.0 supports must have the hash that it stored. Otherwise an upgrade would discard
/// pending orders and the CAs' rate limits.
pub(super) fn fingerprint(acme: &Acme) -> String {
    let Acme {
        domains,
        email,
        directory,
        fallback,
        challenge,
        dns,
        ca_file,
        account,
        key_type,
        profile,
        preferred_chain,
        on_demand,
    } = acme;
    // All on-demand certificates share one fingerprint, so that the leader need not compute thousands.
    let domains = if on_demand.is_some() { &[][..] } else { &domains[..] };
    // The in-memory path of a stored secret ends in a number that differs between nodes.
    let ca_file = ca_file.as_deref().map(|path| {
        path.to_str().and_then(|path| path.split_once("}#")).map_or(path, |(secret, _)| Path::new(secret))
    });
    let dns_key = dns.as_ref().and_then(|dns| match &dns.provider {
        DnsProvider::Server(server) => Some(server.key()),
        DnsProvider::Cloudflare { token, .. } => Some(token.0.clone().into_bytes()),
        DnsProvider::Route53 { access_key_id, secret_access_key, .. } => {
            Some(format!("{} {}", access_key_id.0, secret_access_key.0).into_bytes())
        }
        DnsProvider::Command(_) => None,
    });
    let zone =
        dns.as_ref().and_then(|dns| dns.zone.as_ref()).map_or(String::new(), |zone| format!(" zone: {zone}"));
    let dns = dns.as_ref().map_or("None".to_owned(), |dns| {
        format!("Some(DnsSolver {{ provider: {:?}, wait: {:?} }})", dns.provider, dns.wait)
    });
    let newer = match (key_type, profile, preferred_chain) {
        (None, None, None) => String::new(),
        settings => format!(" {settings:?}"),
    };
    sha256_hex(format!(
        "Acme {{ domains: {domains:?}, email: {email:?}, directory: {directory:?}, fallback: {fallback:?}, \
         challenge: {challenge:?}, dns: {dns}, ca_file: {ca_file:?}, account: {account:?} }} {dns_key:?} {:?}{newer}{zone}",
        account.as_ref().map(ExternalAccount::key)
    ))
}

impl Record {
    /// Returns whether the certificate must be ordered or checked for renewal now. `settings` is the hash of
    /// its current ACME settings.
    pub(super) fn is_due(&self, settings: &str, now: i64) -> bool {
        self.settings != settings
            || !(now + 1..=now + 2 * ATTEMPT_DELAY_SECONDS_MAX).contains(&self.next_step)
    }

    /// Returns the time by which due certificates are sorted. New on-demand hosts are served in the order of
    /// their approval, because a steady stream of new hosts would otherwise starve those whose names sort last.
    pub(super) fn due_since(&self) -> i64 {
        self.next_step.max(self.approved_at.unwrap_or(0))
    }

    /// Returns the hash of the issued chain, or an empty string if there is no certificate.
    pub(super) fn issued_fingerprint(&self) -> String {
        self.issued.as_ref().map(|issued| sha256_hex(&issued.chain)).unwrap_or_default()
    }

    pub(super) fn reset_failures(&mut self) {
        (self.failures, self.refusals, self.error) = (0, 0, None);
        (self.failed_directory, self.earliest_retry, self.uncollected) = (None, None, 0);
        self.limited.clear();
    }

    /// Returns when the CA `directory` accepts requests again, which is `now` if it has not requested a
    /// pause.
    pub(super) fn available_at(&self, directory: &str, now: i64) -> i64 {
        let until = self.limited.get(directory).copied();
        until.filter(|until| (now..=now + 2 * ATTEMPT_DELAY_SECONDS_MAX).contains(until)).unwrap_or(now)
    }
}

impl IssuedCertificate {
    pub(super) fn parse(&self) -> Option<ValidatedCertificate> {
        ValidatedCertificate::new(&self.chain, &self.key).ok()
    }

    /// Returns whether this certificate, whose parsed form is `parsed`, satisfies the settings until its
    /// renewal time.
    pub(super) fn fits(&self, parsed: &ValidatedCertificate, acme: &Acme) -> bool {
        let was_ordered_alike = |issuer: &String| {
            acme.directories().iter().any(|named| named.to_string() == *issuer)
                && (&self.profile, &self.preferred_chain) == (&acme.profile, &acme.preferred_chain)
        };
        acme.domains.iter().all(|domain| parsed.covers(domain))
            && self.domains.iter().all(|domain| acme.is_for(domain))
            && (acme.key_type.is_none() || acme.key_type == keys::type_of(parsed))
            && self.directory.as_ref().is_none_or(was_ordered_alike)
    }
}

impl Order {
    /// Describes the step that the CA is working on.
    pub(super) fn activity(&self) -> &'static str {
        if self.is_finalized { "signing the certificate" } else { "validating the domains" }
    }
}

impl StoredRecord {
    /// Reads a record from this node's replica. The record is empty if it has never been saved.
    pub(super) fn read(secrets: &Secrets, certificate: &str) -> Result<Self, Unreadable> {
        let name = format!("{CERTIFICATE_RECORD_PREFIX}{certificate}");
        let stored = secrets.read(&name)?;
        Ok(Self::new(name, stored))
    }

    /// Like [`Self::read`], but reads from the environment of an attempt.
    pub(super) fn read_from(environment: &dyn Environment, certificate: &str) -> Result<Self, Unreadable> {
        let name = format!("{CERTIFICATE_RECORD_PREFIX}{certificate}");
        let stored = decode_secret(&name, environment.read(&name))?;
        Ok(Self::new(name, stored))
    }

    fn new(name: String, stored: Option<Stored<Record>>) -> Self {
        let (revision, record) = stored.map(|stored| (stored.revision, stored.value)).unwrap_or_default();
        Self { name, revision, record }
    }

    /// Writes the record. Fails with a conflict if another writer has changed it since it was read.
    pub(super) async fn save(&mut self, environment: &dyn Environment) -> Result<(), SecretError> {
        let bytes = self.record.encode();
        let mut tries = 0;
        loop {
            tries += 1;
            let put = environment.write(&self.name, &bytes, self.revision).await;
            // Check whether the record is already stored, because an earlier write with an unknown outcome
            // may have succeeded.
            let is_there = || environment.read(&self.name).filter(|(_, stored)| *stored == bytes);
            match put.or_else(|error| is_there().map(|(revision, _)| revision).ok_or(error)) {
                Ok(revision) => {
                    self.revision = revision;
                    return Ok(());
                }
                Err(error @ SecretError::Conflict { .. }) => return Err(error),
                Err(error) if tries == SAVE_ATTEMPTS_MAX => return Err(error),
                Err(_) => tokio::time::sleep(SAVE_RETRY_DELAY).await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_on_demand_hosts_are_due_in_the_order_of_their_approval() {
        let approved = |at| Record { approved_at: Some(at), ..Record::default() };
        assert!(approved(1000).due_since() < approved(1001).due_since());
        assert_eq!(Record { next_step: 2000, ..approved(1000) }.due_since(), 2000);
    }

    #[test]
    fn a_record_is_due_on_schedule_after_a_settings_change_or_with_an_implausible_time() {
        let record = |next_step| Record { settings: "a".into(), next_step, ..Record::default() };
        assert!(!record(1001).is_due("a", 1000));
        assert!(!record(1000 + ATTEMPT_DELAY_SECONDS_MAX).is_due("a", 1000));
        assert!(record(1000).is_due("a", 1000));
        assert!(record(1001).is_due("b", 1000));
        assert!(record(1000 + 365 * ATTEMPT_DELAY_SECONDS_MAX).is_due("a", 1000));
    }
}
