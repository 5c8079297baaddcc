//! The replicated record of a managed certificate: the issued certificate, the pending order and recent
//! failures.
//!
//! The record is a single secret, so that certificate, key and order change atomically. An operator's renewal
//! request is a separate secret, so that it cannot conflict with the writes of an order.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

use super::dns01::TxtRecord;
use crate::{
    config::{
        document::{Acme, Challenge, DnsProvider, ExternalAccount},
        sha256_hex,
    },
    control::secrets::{SecretError, Secrets},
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
}

/// A certificate with its key, both in PEM.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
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
}

/// A pending ACME order.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Order {
    pub(super) directory: String,
    /// The order's URL, which is empty until the order has been placed.
    pub(super) url: String,
    pub(super) domains: Vec<String>,
    /// The private key of the ordered certificate, in PEM.
    pub(super) key: String,
    pub(super) answers: Vec<ChallengeAnswer>,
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
    secrets: Secrets,
    name: String,
    /// The secret's revision, or 0 if the record has never been saved.
    pub(super) revision: u64,
    pub(super) record: Record,
}

/// Hashes all ACME settings, including keys, so that any change triggers a new attempt.
pub(super) fn fingerprint(acme: &Acme) -> String {
    let dns_key = acme.dns.as_ref().and_then(|dns| match &dns.provider {
        DnsProvider::Server(server) => Some(server.key()),
        DnsProvider::Command(_) => None,
    });
    sha256_hex(format!("{acme:?} {dns_key:?} {:?}", acme.account.as_ref().map(ExternalAccount::key)))
}

impl Record {
    /// Returns whether the certificate must be ordered or checked for renewal now. `settings` is the hash of
    /// its current ACME settings.
    pub(super) fn is_due(&self, settings: &str, now: i64) -> bool {
        self.settings != settings
            || !(now + 1..=now + 2 * ATTEMPT_DELAY_SECONDS_MAX).contains(&self.next_step)
    }

    /// Returns the hash of the issued chain, or an empty string if there is no certificate.
    pub(super) fn issued_fingerprint(&self) -> String {
        self.issued.as_ref().map(|issued| sha256_hex(&issued.chain)).unwrap_or_default()
    }

    pub(super) fn reset_failures(&mut self) {
        (self.failures, self.refusals, self.error) = (0, 0, None);
        self.limited.clear();
    }
}

impl Order {
    /// Returns the TXT records for this order's dns-01 challenges.
    pub(super) fn txt_records(&self) -> Vec<TxtRecord> {
        let answers = self.answers.iter().filter(|answer| answer.challenge == Challenge::Dns01.name());
        answers.map(|answer| TxtRecord::new(&answer.domain, &answer.key_authorization)).collect()
    }
}

impl StoredRecord {
    /// Reads a record from this node's replica. Returns `None` if the record exists but cannot be decrypted
    /// or parsed.
    pub(super) fn read(secrets: &Secrets, certificate: &str) -> Option<Self> {
        let name = format!("{CERTIFICATE_RECORD_PREFIX}{certificate}");
        let (revision, record) = match secrets.get(&name) {
            Some((revision, bytes)) => (revision, serde_json::from_slice(&bytes).ok()?),
            None if secrets.revision(&name).is_some() => return None,
            None => (0, Record::default()),
        };
        Some(Self { secrets: secrets.clone(), name, revision, record })
    }

    /// Writes the record. Fails with a conflict if another writer has changed it since it was read.
    pub(super) async fn save(&mut self) -> Result<(), SecretError> {
        let bytes =
            serde_json::to_vec(&self.record).expect("JSON serialization cannot fail with string keys");
        let mut tries = 0;
        loop {
            tries += 1;
            let put = self.secrets.put(&self.name, &bytes, Some(self.revision)).await;
            // Check whether the record is already stored, because an earlier write with an unknown outcome
            // may have succeeded.
            let is_there = || self.secrets.get(&self.name).filter(|(_, stored)| *stored == bytes);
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
    fn a_record_is_due_on_schedule_after_a_settings_change_or_with_an_implausible_time() {
        let record = |next_step| Record { settings: "a".into(), next_step, ..Record::default() };
        assert!(!record(1001).is_due("a", 1000));
        assert!(!record(1000 + ATTEMPT_DELAY_SECONDS_MAX).is_due("a", 1000));
        assert!(record(1000).is_due("a", 1000));
        assert!(record(1001).is_due("b", 1000));
        assert!(record(1000 + 365 * ATTEMPT_DELAY_SECONDS_MAX).is_due("a", 1000));
    }
}
