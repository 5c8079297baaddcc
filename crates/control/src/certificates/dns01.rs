//! Adds and removes the TXT records of dns-01 challenges (RFC 8555, section 8.4).
//!
//! Any node may repeat either operation. A record is added to the existing records of its name, because a
//! domain and its wildcard use the same name. A command from the document runs only if this node's own
//! configuration allows it.

mod cloudflare;
mod command;
mod lookup;
mod provider_api;
mod route53;
mod update;

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
};

use gogate_config::{
    document::{DnsProvider, DnsSolver},
    sha256,
};
use serde::{Deserialize, Serialize};

use self::{cloudflare::Cloudflare, route53::Route53};
use super::protocol::account_key::base64url;
use crate::resolver::Resolver;

/// Maximum number of TXT records that are tracked for one certificate.
pub(super) const TXT_RECORDS_MAX: usize = 120;
const RECENT_PROVIDERS_MAX: usize = 32;

/// Publishes and removes TXT records with the settings of this node.
#[derive(Clone, Default)]
pub(super) struct Dns01 {
    /// The programs that `acme.dns_commands` allows this node to run.
    pub(super) allowed_commands: Vec<PathBuf>,
    /// The resolvers from `dns.servers`. If there are none, the system's resolvers are used.
    pub(super) resolvers: Vec<SocketAddr>,
    /// Recently used providers, newest first. They can remove the records of a certificate whose settings
    /// have left the document.
    recent_providers: Vec<DnsProvider>,
}

/// The TXT record that proves control of a domain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TxtRecord {
    /// The record's name after following CNAMEs, without a trailing dot.
    name: String,
    text: String,
    /// The provider's identifier of the zone. It is empty for a command.
    zone: String,
    /// The address or path of the provider. Credentials are not stored.
    provider: String,
}

fn provider_location(provider: &DnsProvider) -> String {
    match provider {
        DnsProvider::Server(server) => server.address.clone(),
        DnsProvider::Command(program) => program.display().to_string(),
        DnsProvider::Cloudflare { endpoint, .. } | DnsProvider::Route53 { endpoint, .. } => endpoint.clone(),
    }
}

impl Dns01 {
    /// Makes a provider available to [`Self::clean_up`].
    pub(super) fn remember(&mut self, solver: Option<&DnsSolver>) {
        let Some(DnsSolver { provider, .. }) = solver else { return };
        self.recent_providers.retain(|recent| recent != provider);
        self.recent_providers.insert(0, provider.clone());
        self.recent_providers.truncate(RECENT_PROVIDERS_MAX);
    }

    /// Determines the challenge record for `domain`, which may be a wildcard. An error includes advice for
    /// the operator.
    pub(super) async fn locate(
        &self,
        provider: &DnsProvider,
        domain: &str,
        key_authorization: &str,
    ) -> Result<TxtRecord, String> {
        let primary = if let DnsProvider::Server(server) = provider { Some(server) } else { None };
        let names = lookup::challenge_names(
            &Resolver::new(&self.resolvers),
            primary,
            domain.trim_start_matches("*."),
        )
        .await?;
        let location = provider_location(provider);
        for name in &names {
            if let Some(zone) = self.find_zone(provider, name).await? {
                return Ok(TxtRecord {
                    name: name.clone(),
                    text: base64url(sha256(key_authorization)),
                    zone,
                    provider: location,
                });
            }
        }
        Err(format!(
            "{location} has no zone for {}: set `dns` to the primary server or the provider account of that zone",
            names.join(" or ")
        ))
    }

    /// Publishes the records and waits for DNS propagation. The wait grows with the number of `refusals` by
    /// the CA.
    pub(super) async fn publish(
        &self,
        solver: &DnsSolver,
        records: &[TxtRecord],
        refusals: u32,
    ) -> Result<(), String> {
        for (index, record) in records.iter().enumerate() {
            let waits = solver.checks_propagation && index + 1 == records.len();
            self.change(&solver.provider, record, Change::Add { waits }).await?;
        }
        if solver.checks_propagation {
            let expected: Vec<_> =
                records.iter().map(|record| (record.name.as_str(), record.text.as_str())).collect();
            lookup::wait_for_propagation(&Resolver::new(&self.resolvers), &expected, solver.wait, refusals)
                .await;
        } else {
            tokio::time::sleep(solver.wait).await;
        }
        Ok(())
    }

    /// Removes the records from DNS, and leaves those in `records` that could not be removed.
    pub(super) async fn clean_up(&self, records: &mut Vec<TxtRecord>) {
        for _ in 0..records.len() {
            if let Err(reason) = self.remove(&records[0]).await {
                tracing::warn!(
                    record = records[0].name,
                    reason,
                    "cannot remove the TXT record of a dns-01 challenge"
                );
                // Stop, because each further failure could cost a timeout. The retry begins with another
                // record.
                return records.rotate_left(1);
            }
            records.remove(0);
        }
    }

    async fn remove(&self, record: &TxtRecord) -> Result<(), String> {
        let mut first_error = None;
        for provider in &self.recent_providers {
            if provider_location(provider) == record.provider {
                let Err(error) = self.change(provider, record, Change::Remove).await else { return Ok(()) };
                first_error = first_error.or(Some(error));
            }
        }
        Err(first_error.unwrap_or_else(|| {
            format!("the gateway document no longer has `dns` settings for {}", record.provider)
        }))
    }

    /// Returns the provider's identifier of the zone that contains `name`, or `None` if it has no such zone.
    async fn find_zone(&self, provider: &DnsProvider, name: &str) -> Result<Option<String>, String> {
        match provider {
            DnsProvider::Server(server) => update::find_zone(server, name).await,
            DnsProvider::Command(program) => self.check_allowed(program).map(|()| Some(String::new())),
            DnsProvider::Cloudflare { endpoint, token } => {
                Cloudflare::new(endpoint, &token.0).await?.find_zone(name).await
            }
            DnsProvider::Route53 { endpoint, access_key_id, secret_access_key } => {
                Route53::new(endpoint, &access_key_id.0, &secret_access_key.0).await?.find_zone(name).await
            }
        }
    }

    async fn change(&self, provider: &DnsProvider, record: &TxtRecord, change: Change) -> Result<(), String> {
        let (TxtRecord { name, text, zone, .. }, adds) = (record, change != Change::Remove);
        match provider {
            DnsProvider::Server(server) => update::update_txt_record(server, zone, name, text, adds).await,
            DnsProvider::Command(program) => {
                self.check_allowed(program)?;
                command::run(program, [if adds { "present" } else { "cleanup" }, &format!("{name}."), text])
                    .await
            }
            DnsProvider::Cloudflare { endpoint, token } => {
                Cloudflare::new(endpoint, &token.0).await?.update_txt_record(zone, name, text, adds).await
            }
            DnsProvider::Route53 { endpoint, access_key_id, secret_access_key } => {
                let route53 = Route53::new(endpoint, &access_key_id.0, &secret_access_key.0).await?;
                if let Some(id) = route53.update_txt_record(zone, name, text, adds).await?
                    && change == (Change::Add { waits: true })
                {
                    route53.wait_until_in_sync(&id).await;
                }
                Ok(())
            }
        }
    }

    fn check_allowed(&self, program: &Path) -> Result<(), String> {
        if self.allowed_commands.iter().any(|allowed| allowed == program) {
            return Ok(());
        }
        Err(format!(
            "this node may not run {}: list it under `acme.dns_commands` in the file of every node, and restart them",
            program.display()
        ))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    /// With `waits`, the change also waits until the provider reports that it has reached all locations, if
    /// the provider can.
    Add {
        waits: bool,
    },
    Remove,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_command_runs_only_if_the_node_allows_it() {
        let provider = DnsProvider::Command("/bin/true".into());
        let record =
            TxtRecord { name: "a".into(), text: "b".into(), zone: String::new(), provider: String::new() };
        let allowing = |program: &str| Dns01 { allowed_commands: vec![program.into()], ..Dns01::default() };
        let add = Change::Add { waits: false };
        let refused = allowing("/bin/false").change(&provider, &record, add).await.unwrap_err();
        assert!(refused.contains("acme.dns_commands"), "{refused}");
        assert_eq!(allowing("/bin/true").change(&provider, &record, add).await, Ok(()));
    }
}
