//! What the cluster keeps of one certificate: the current one, the order under way, and how the last attempts went.
//!
//! Invariants: it is one secret, so that a certificate and its key, or a certificate and the end of its order, change
//! together; an operator's wish to renew is a secret beside it, so that it cannot get in the way of an order.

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

/// Before the name of a certificate: its record.
pub(super) const RECORDS: &str = "certificates/";
/// Before the name of a certificate: the fingerprint of one that an operator wants replaced.
pub(super) const REQUESTS: &str = "renewals/";

/// The longest wait, in seconds. A time that is further away was written by a wrong clock.
pub(super) const WAIT_MAX: i64 = 24 * 3600;

/// Tries of a write whose outcome is unknown, and the pause between them.
const SAVE_TRIES: usize = 5;
const SAVE_PAUSE: Duration = Duration::from_millis(200);

/// Times are in seconds since 1970.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    pub(super) issued: Option<Issued>,
    pub(super) order: Option<Order>,
    /// The fingerprint of the settings that the rest is about.
    pub(super) settings: String,
    /// An operator wants `issued` replaced.
    pub(super) is_requested: bool,
    /// Attempts in a row that failed.
    pub(super) failures: u32,
    /// Those of them that a CA counts against its limits.
    pub(super) refusals: u32,
    /// Why the last one failed, and what to do.
    pub(super) error: Option<String>,
    /// By CA: until when it wants to be left alone.
    pub(super) limited: BTreeMap<String, i64>,
    /// When the leader looks at it again.
    pub(super) next_step: i64,
    /// When `issued` is to be replaced, as of the last look.
    pub(super) renew_at: Option<i64>,
}

/// A certificate with its key, both in PEM.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Issued {
    pub(super) chain: String,
    pub(super) key: String,
    /// The CA; none: it was not ordered by this cluster.
    pub(super) directory: Option<String>,
    /// Those that were ordered: a CA may add others.
    #[serde(default)]
    pub(super) domains: Vec<String>,
    /// When the cluster got it.
    pub(super) at: i64,
    /// The record's last revision without it.
    pub(super) after_revision: u64,
    /// How many in a row before it were due as soon as they were issued.
    pub(super) short_lived: u32,
}

/// An order with a CA.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Order {
    pub(super) directory: String,
    /// Empty: it is about to be placed.
    pub(super) url: String,
    pub(super) domains: Vec<String>,
    /// Of the certificate to come, in PEM.
    pub(super) key: String,
    pub(super) answers: Vec<Answer>,
}

/// What proves that a domain is ours.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Answer {
    /// Its name, such as `http-01`.
    pub(super) challenge: String,
    pub(super) domain: String,
    pub(super) token: String,
    pub(super) key_authorization: String,
}

/// A record as it was read, to be changed and written back.
pub(super) struct Stored {
    secrets: Secrets,
    name: String,
    /// 0: there is none yet.
    pub(super) revision: u64,
    pub(super) record: Record,
}

/// Changes with whatever may make a failed attempt succeed.
pub(super) fn fingerprint(acme: &Acme) -> String {
    let dns_key = acme.dns.as_ref().and_then(|dns| match &dns.provider {
        DnsProvider::Server(server) => Some(server.key()),
        DnsProvider::Command(_) => None,
    });
    sha256_hex(format!("{acme:?} {dns_key:?} {:?}", acme.account.as_ref().map(ExternalAccount::key)))
}

// === impl Record ===

impl Record {
    /// Whether the leader has something to do for it. `settings`: their fingerprint.
    pub(super) fn is_due(&self, settings: &str, now: i64) -> bool {
        self.settings != settings || !(now + 1..=now + 2 * WAIT_MAX).contains(&self.next_step)
    }

    /// Tells one certificate from the next; empty: there is none.
    pub(super) fn issued_fingerprint(&self) -> String {
        self.issued.as_ref().map(|issued| sha256_hex(&issued.chain)).unwrap_or_default()
    }

    pub(super) fn forget_failures(&mut self) {
        (self.failures, self.refusals, self.error) = (0, 0, None);
        self.limited.clear();
    }
}

// === impl Order ===

impl Order {
    /// Its answers that belong into DNS.
    pub(super) fn txt_records(&self) -> Vec<TxtRecord> {
        let answers = self.answers.iter().filter(|answer| answer.challenge == Challenge::Dns01.name());
        answers.map(|answer| TxtRecord::new(&answer.domain, &answer.key_authorization)).collect()
    }
}

// === impl Stored ===

impl Stored {
    /// From this node's memory. None: there is one, which this node cannot read.
    pub(super) fn read(secrets: &Secrets, certificate: &str) -> Option<Self> {
        let name = format!("{RECORDS}{certificate}");
        let (revision, record) = match secrets.get(&name) {
            Some((revision, bytes)) => (revision, serde_json::from_slice(&bytes).ok()?),
            None if secrets.revision(&name).is_some() => return None,
            None => (0, Record::default()),
        };
        Some(Self { secrets: secrets.clone(), name, revision, record })
    }

    /// Writes it, unless somebody else has since it was read.
    pub(super) async fn save(&mut self) -> Result<(), SecretError> {
        let bytes = serde_json::to_vec(&self.record).expect("its keys are text");
        let mut tries = 0;
        loop {
            tries += 1;
            let put = self.secrets.put(&self.name, &bytes, Some(self.revision)).await;
            // An earlier try may have been written after all.
            let is_there = || self.secrets.get(&self.name).filter(|(_, stored)| *stored == bytes);
            match put.or_else(|error| is_there().map(|(revision, _)| revision).ok_or(error)) {
                Ok(revision) => {
                    self.revision = revision;
                    return Ok(());
                }
                Err(error @ SecretError::Conflict { .. }) => return Err(error),
                Err(error) if tries == SAVE_TRIES => return Err(error),
                Err(_) => tokio::time::sleep(SAVE_PAUSE).await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_due_at_its_time_with_other_settings_and_if_a_wrong_clock_wrote_it() {
        let record = |next_step| Record { settings: "a".into(), next_step, ..Record::default() };
        assert!(!record(1001).is_due("a", 1000));
        assert!(!record(1000 + WAIT_MAX).is_due("a", 1000));
        assert!(record(1000).is_due("a", 1000));
        assert!(record(1001).is_due("b", 1000));
        assert!(record(1000 + 365 * WAIT_MAX).is_due("a", 1000));
    }
}
