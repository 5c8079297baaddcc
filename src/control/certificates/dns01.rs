//! The TXT records of dns-01 challenges (RFC 8555, section 8.4): put into DNS, and taken out again.
//!
//! Invariants: both may be repeated, by any node; a record is added to those of its name, because a domain and its wildcard
//! share one; the document names a command, but only this node's own file can allow it.

mod command;
mod update;

use std::path::PathBuf;

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use tokio::sync::Mutex;

use crate::config::{
    document::{DnsProvider, DnsSolver},
    sha256,
};

/// Changes the records of one attempt.
pub(super) struct Dns01 {
    /// `acme.dns_commands`
    allowed: Vec<PathBuf>,
    /// An order is taken up again for each nonce that the CA rejects; its records are waited for once.
    presented: Mutex<Vec<TxtRecord>>,
}

/// The record that proves a domain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TxtRecord {
    /// Without a dot at its end.
    name: String,
    text: String,
}

// === impl Dns01, TxtRecord ===

impl Dns01 {
    /// `allowed`: the commands that this node may run.
    pub(super) fn new(allowed: Vec<PathBuf>) -> Self {
        Self { allowed, presented: Mutex::default() }
    }

    /// Returns once the CA can be expected to see them. An error says why one is not there, and what to do.
    pub(super) async fn present(&self, solver: &DnsSolver, records: &[TxtRecord]) -> Result<(), String> {
        let mut presented = self.presented.lock().await;
        if *presented != records {
            for record in records {
                self.change(&solver.provider, record, true).await?;
            }
            tokio::time::sleep(solver.wait).await;
            *presented = records.to_vec();
        }
        Ok(())
    }

    /// A record that stays does no harm: that is logged, and no error.
    pub(super) async fn clean_up(&self, solver: &DnsSolver, records: &[TxtRecord]) {
        for record in records {
            if let Err(reason) = self.change(&solver.provider, record, false).await {
                return tracing::warn!(
                    record = record.name,
                    reason,
                    "a challenge's record may be left in DNS"
                );
            }
        }
    }

    async fn change(&self, provider: &DnsProvider, record: &TxtRecord, adds: bool) -> Result<(), String> {
        let TxtRecord { name, text } = record;
        match provider {
            DnsProvider::Server(server) => update::change(server, name, text, adds).await,
            DnsProvider::Command(program) if self.allowed.contains(program) => {
                command::run(program, [if adds { "present" } else { "cleanup" }, &format!("{name}."), text])
                    .await
            }
            DnsProvider::Command(program) => Err(format!(
                "this node may not run {}: list it under `acme.dns_commands` in the file of every node, and restart them",
                program.display()
            )),
        }
    }
}

impl TxtRecord {
    /// `domain` may be a wildcard.
    pub(super) fn new(domain: &str, key_authorization: &str) -> Self {
        Self {
            name: format!("_acme-challenge.{}", domain.strip_prefix("*.").unwrap_or(domain)),
            text: BASE64_URL_SAFE_NO_PAD.encode(sha256(key_authorization)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn a_command_runs_only_if_the_node_allows_it() {
        let solver = DnsSolver { provider: DnsProvider::Command("/bin/true".into()), wait: Duration::ZERO };
        let records = [TxtRecord::new("*.example.com", "token.thumbprint")];
        let refused = Dns01::new(vec!["/bin/false".into()]).present(&solver, &records).await.unwrap_err();
        assert!(refused.contains("acme.dns_commands"), "{refused}");
        assert_eq!(Dns01::new(vec!["/bin/true".into()]).present(&solver, &records).await, Ok(()));
    }
}
