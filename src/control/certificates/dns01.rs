//! Adds and removes the TXT records of dns-01 challenges (RFC 8555, section 8.4).
//!
//! Any node may repeat either operation. A record is added to the existing records of its name, because a
//! domain and its wildcard use the same name. A command from the document runs only if this node's own
//! configuration allows it.

mod command;
mod update;

use std::path::PathBuf;

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use tokio::sync::Mutex;

use crate::config::{
    document::{DnsProvider, DnsSolver},
    sha256,
};

/// Publishes and removes the TXT records for the dns-01 challenges of one certificate.
pub(super) struct Dns01 {
    /// The programs that `acme.dns_commands` allows this node to run.
    allowed_commands: Vec<PathBuf>,
    /// The TXT records that are already in DNS. When an ACME order is retried, it does not wait for these to
    /// propagate again.
    presented: Mutex<Vec<TxtRecord>>,
}

/// The TXT record that proves control of a domain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TxtRecord {
    /// The record's name, without a trailing dot.
    name: String,
    text: String,
}

impl Dns01 {
    pub(super) fn new(allowed_commands: Vec<PathBuf>) -> Self {
        Self { allowed_commands, presented: Mutex::default() }
    }

    /// Publishes the records and waits for DNS propagation. An error includes advice for the operator.
    pub(super) async fn publish_records(
        &self,
        solver: &DnsSolver,
        records: &[TxtRecord],
    ) -> Result<(), String> {
        let mut presented = self.presented.lock().await;
        if *presented != records {
            for record in records {
                self.add_or_remove_record(&solver.provider, record, true).await?;
            }
            tokio::time::sleep(solver.wait).await;
            *presented = records.to_vec();
        }
        Ok(())
    }

    /// Removes the records. A failure is only logged, because a leftover record is harmless.
    pub(super) async fn clean_up(&self, solver: &DnsSolver, records: &[TxtRecord]) {
        for record in records {
            if let Err(reason) = self.add_or_remove_record(&solver.provider, record, false).await {
                return tracing::warn!(
                    record = record.name,
                    reason,
                    "cannot remove the TXT record of a dns-01 challenge"
                );
            }
        }
    }

    async fn add_or_remove_record(
        &self,
        provider: &DnsProvider,
        record: &TxtRecord,
        adds: bool,
    ) -> Result<(), String> {
        let TxtRecord { name, text } = record;
        match provider {
            DnsProvider::Server(server) => update::update_txt_record(server, name, text, adds).await,
            DnsProvider::Command(program) if self.allowed_commands.contains(program) => {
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
    /// Builds the challenge record for `domain`, which may be a wildcard.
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
        let refused =
            Dns01::new(vec!["/bin/false".into()]).publish_records(&solver, &records).await.unwrap_err();
        assert!(refused.contains("acme.dns_commands"), "{refused}");
        assert_eq!(Dns01::new(vec!["/bin/true".into()]).publish_records(&solver, &records).await, Ok(()));
    }
}
