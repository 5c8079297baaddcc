//! Adds and removes the TXT records of dns-01 challenges (RFC 8555, section 8.4).
//!
//! Any node may repeat either operation. A record is added to the existing records of its name, because a
//! domain and its wildcard use the same name. A command from the document runs only if this node's own
//! configuration allows it.

mod cloudflare;
mod command;
mod lookup;
mod provider_api;
mod punycode;
mod route53;
mod txt_record;
mod update;
mod zones;

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
};

use gogate_config::{
    document::{DnsProvider, DnsSolver},
    sha256,
};

pub(super) use self::txt_record::TxtRecord;
use self::{
    cloudflare::Cloudflare,
    provider_api::{ProviderAccounts, ProviderApi},
    route53::Route53,
    zones::Zone,
};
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
    /// The request pacing and the cached zones, which all clones share.
    accounts: Arc<ProviderAccounts>,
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
        solver: &DnsSolver,
        domain: &str,
        key_authorization: &str,
    ) -> Result<TxtRecord, String> {
        let provider = &solver.provider;
        let primary = if let DnsProvider::Server(server) = provider { Some(server) } else { None };
        let names = lookup::challenge_names(
            &Resolver::new(&self.resolvers),
            primary,
            domain.trim_start_matches("*."),
        )
        .await?;
        let location = provider_location(provider);
        for name in &names {
            if let Some(zone) = self.find_zone(solver, name).await? {
                return Ok(TxtRecord {
                    name: name.clone(),
                    text: base64url(sha256(key_authorization)),
                    zone,
                    provider: location,
                });
            }
        }
        // The operator may create the zone before the next attempt.
        let account = self.accounts.get(provider);
        account.zones.clear().await;
        if let Some(zone) = &solver.zone {
            return Err(format!(
                "{location} has no public zone `{zone}` that contains {}: correct or remove `dns.zone`",
                names.join(" or ")
            ));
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
        self.change(&solver.provider, records, Change::Add { waits: solver.checks_propagation }).await?;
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
        while let Some(first) = records.first() {
            let batch = self.removal_batch(first, records);
            if let Err(reason) = self.remove(&first.provider, &batch).await {
                tracing::warn!(
                    record = first.name,
                    reason,
                    "cannot remove the TXT record of a dns-01 challenge"
                );
                // Stop, because each further failure could cost a timeout. The retry begins with another
                // record.
                return records.rotate_left(1);
            }
            records.retain(|record| !batch.contains(record));
        }
    }

    /// Returns `first` and the other records that one request can remove with it.
    fn removal_batch(&self, first: &TxtRecord, records: &[TxtRecord]) -> Vec<TxtRecord> {
        let has_batches = self.recent_providers.iter().any(
            |provider| matches!(provider, DnsProvider::Route53 { endpoint, .. } if *endpoint == first.provider),
        );
        if !has_batches {
            return vec![first.clone()];
        }
        let is_in_zone = |record: &&TxtRecord| record.provider == first.provider && record.zone == first.zone;
        records.iter().filter(is_in_zone).cloned().collect()
    }

    async fn remove(&self, location: &str, records: &[TxtRecord]) -> Result<(), String> {
        let mut first_error = None;
        for provider in &self.recent_providers {
            if provider_location(provider) == location {
                let Err(error) = self.change(provider, records, Change::Remove).await else { return Ok(()) };
                first_error = first_error.or(Some(error));
            }
        }
        Err(first_error
            .unwrap_or_else(|| format!("the gateway document no longer has `dns` settings for {location}")))
    }

    /// Returns the provider's identifier of the zone that contains `name`, or `None` if it has no such zone.
    async fn find_zone(&self, solver: &DnsSolver, name: &str) -> Result<Option<String>, String> {
        let provider = &solver.provider;
        let is_allowed =
            |zone: &Zone| solver.zone.as_ref().is_none_or(|configured| zone.is_named(configured));
        let candidates = match provider {
            DnsProvider::Server(server) => return update::find_zone(server, name).await,
            DnsProvider::Command(program) => {
                return self.check_allowed(program).map(|()| Some(String::new()));
            }
            DnsProvider::Cloudflare { endpoint, token } => {
                let cloudflare = Cloudflare::new(self.api(provider, endpoint).await?, &token.0);
                let mut candidates = cloudflare.zones_containing(name).await?;
                candidates.retain(is_allowed);
                candidates
            }
            DnsProvider::Route53 { endpoint, access_key_id, secret_access_key } => {
                let api = self.api(provider, endpoint).await?;
                let route53 = Route53::new(api, &access_key_id.0, &secret_access_key.0);
                let mut candidates = route53.zones_containing(name).await?;
                candidates.retain(is_allowed);
                if candidates.len() > 1 {
                    route53.add_name_servers(&mut candidates).await;
                }
                candidates
            }
        };
        let delegation = if candidates.len() > 1 {
            lookup::delegation(&Resolver::new(&self.resolvers), name).await
        } else {
            None
        };
        Ok(zones::choose(name, &candidates, delegation.as_ref()))
    }

    async fn change(
        &self,
        provider: &DnsProvider,
        records: &[TxtRecord],
        change: Change,
    ) -> Result<(), String> {
        let adds = change != Change::Remove;
        match provider {
            DnsProvider::Server(server) => {
                for TxtRecord { name, text, zone, .. } in records {
                    update::update_txt_record(server, zone, name, text, adds).await?;
                }
            }
            DnsProvider::Command(program) => {
                self.check_allowed(program)?;
                let action = if adds { "present" } else { "cleanup" };
                for TxtRecord { name, text, .. } in records {
                    command::run(program, [action, &format!("{name}."), text]).await?;
                }
            }
            DnsProvider::Cloudflare { endpoint, token } => {
                let cloudflare = Cloudflare::new(self.api(provider, endpoint).await?, &token.0);
                for TxtRecord { name, text, zone, .. } in records {
                    cloudflare.update_txt_record(zone, name, text, adds).await?;
                }
            }
            DnsProvider::Route53 { endpoint, access_key_id, secret_access_key } => {
                let api = self.api(provider, endpoint).await?;
                let route53 = Route53::new(api, &access_key_id.0, &secret_access_key.0);
                let ids = route53.update_txt_records(records, adds).await?;
                if change == (Change::Add { waits: true }) {
                    for id in &ids {
                        route53.wait_until_in_sync(id).await;
                    }
                }
            }
        }
        Ok(())
    }

    async fn api<'a>(&self, provider: &DnsProvider, endpoint: &'a str) -> Result<ProviderApi<'a>, String> {
        ProviderApi::new(endpoint, self.accounts.get(provider)).await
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
        let records =
            [TxtRecord { name: "a".into(), text: "b".into(), zone: String::new(), provider: String::new() }];
        let allowing = |program: &str| Dns01 { allowed_commands: vec![program.into()], ..Dns01::default() };
        let add = Change::Add { waits: false };
        let refused = allowing("/bin/false").change(&provider, &records, add).await.unwrap_err();
        assert!(refused.contains("acme.dns_commands"), "{refused}");
        assert_eq!(allowing("/bin/true").change(&provider, &records, add).await, Ok(()));
    }
}
