//! Finds the name at which a CA looks for a challenge record, and waits until the authoritative name servers
//! have the record.

use std::{net::SocketAddr, time::Duration};

use futures_util::future::join_all;
use gogate_config::document::DnsServer;
use simple_dns::{Packet, TYPE, rdata::RData};
use tokio::time::{Instant, sleep, timeout};

use super::{
    provider_api::name_and_parents,
    update::{self, NameInfo},
    zones::Delegation,
};
use crate::resolver::{Resolver, query_name_server};

const CNAME_CHAIN_MAX: usize = 8;
const NAME_SERVERS_MAX: usize = 16;
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long to wait for a name server that lacks the record. Each refused order adds the same time again.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(300);
const PROPAGATION_TIMEOUT_MAX: Duration = Duration::from_secs(3600);

/// Returns the names at which a TXT record would validate `domain`, the preferred name first.
pub(super) async fn challenge_names(
    resolver: &Resolver,
    primary: Option<&DnsServer>,
    domain: &str,
) -> Result<Vec<String>, String> {
    let (mut name, mut names) = (format!("_acme-challenge.{domain}"), Vec::new());
    for _ in 0..CNAME_CHAIN_MAX {
        let Some(target) = alias_target(resolver, primary, &name).await? else {
            names.push(name);
            return Ok(names);
        };
        // If an unused sibling has the same target, the CNAME comes from a wildcard. It stops applying as
        // soon as the name has a record of its own (RFC 4592).
        let sibling = format!("_gogate-probe.{}", name.split_once('.').map_or("", |(_, parent)| parent));
        if alias_target(resolver, primary, &sibling).await?.as_ref() == Some(&target) {
            names.push(name);
        }
        // The target becomes part of URLs, XML and command arguments.
        if target.starts_with('-')
            || !target.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b))
        {
            break;
        }
        name = target;
    }
    if names.is_empty() {
        return Err(format!(
            "the CNAME of _acme-challenge.{domain} leads to a loop or an invalid name: correct it"
        ));
    }
    Ok(names)
}

/// Returns the target of a CNAME. The primary server takes precedence, because resolvers may have stale or
/// internal data.
async fn alias_target(
    resolver: &Resolver,
    primary: Option<&DnsServer>,
    name: &str,
) -> Result<Option<String>, String> {
    let info = match primary {
        Some(server) => update::inspect(server, name).await?,
        None => NameInfo::Foreign,
    };
    let target = match info {
        NameInfo::Alias(target) => Some(target),
        NameInfo::InZone(_) => None,
        NameInfo::Foreign => resolve(resolver, name, TYPE::CNAME).await.pop(),
    };
    Ok(target.map(|target| target.to_ascii_lowercase()))
}

/// Returns no values if the lookup fails, because a node behind a proxy may be unable to resolve public
/// names.
async fn resolve(resolver: &Resolver, name: &str, kind: TYPE) -> Vec<String> {
    resolver
        .query_servers(name, kind)
        .await
        .map(|response| record_values(&response, name, kind))
        .unwrap_or_default()
}

/// Returns the values of the records of `name` itself, and ignores the records of a CNAME's target.
fn record_values(response: &[u8], name: &str, kind: TYPE) -> Vec<String> {
    let answers = Packet::parse(response).map(|packet| packet.answers).unwrap_or_default();
    let own = answers.into_iter().filter(|record| record.name.to_string().eq_ignore_ascii_case(name));
    own.filter_map(|record| match (record.rdata, kind) {
        (RData::CNAME(target), TYPE::CNAME) => Some(target.to_string()),
        (RData::NS(server), TYPE::NS) => Some(server.to_string()),
        (RData::TXT(text), TYPE::TXT) => String::try_from(text).ok(),
        _ => None,
    })
    .collect()
}

/// Waits until all authoritative servers have the `records`, which are pairs of name and text. Servers that
/// cannot be found or queried are assumed to have them after `blind_wait`.
pub(super) async fn wait_for_propagation(
    resolver: &Resolver,
    records: &[(&str, &str)],
    blind_wait: Duration,
    refusals: u32,
) {
    let (began, limit) =
        (Instant::now(), (PROPAGATION_TIMEOUT * refusals.saturating_add(1)).min(PROPAGATION_TIMEOUT_MAX));
    for &(name, text) in records {
        let servers = authoritative_servers(resolver, name).await;
        loop {
            let queries: Vec<_> = servers.iter().map(|server| has_record(*server, name, text)).collect();
            let results = join_all(queries).await;
            let is_uncertain = results.is_empty() || results.contains(&None);
            match results.iter().position(|result| *result == Some(false)) {
                None if !is_uncertain || began.elapsed() >= blind_wait => break,
                // Let the CA decide, because with split-horizon DNS it sees other servers than this node.
                Some(index) if began.elapsed() >= limit => {
                    return tracing::warn!(record = name, server = %servers[index], "a name server still lacks the TXT record; requesting validation anyway");
                }
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    }
    // The other locations of an anycast server may receive the record slightly later.
    sleep(POLL_INTERVAL).await;
}

/// Returns the closest zone that contains `name`, or `None` if the resolver cannot find it.
pub(super) async fn delegation(resolver: &Resolver, name: &str) -> Option<Delegation> {
    for zone in name_and_parents(name) {
        let name_servers = match resolver.query_servers(zone, TYPE::NS).await {
            Ok(response) => record_values(&response, zone, TYPE::NS),
            Err(error) if error.is_gone => continue,
            // Do not go on to the parent zone, whose servers would never have the record.
            Err(_) => return None,
        };
        if !name_servers.is_empty() {
            return Some(Delegation { zone: zone.to_owned(), name_servers });
        }
    }
    None
}

async fn authoritative_servers(resolver: &Resolver, name: &str) -> Vec<SocketAddr> {
    let hosts = delegation(resolver, name).await.map(|found| found.name_servers).unwrap_or_default();
    let mut servers = Vec::new();
    for host in hosts.iter().take(NAME_SERVERS_MAX) {
        if let Ok(found) = resolver.addresses(&format!("{host}.")).await {
            servers.extend(found.records.into_iter().map(|address| SocketAddr::new(address, 53)));
        }
    }
    servers.truncate(NAME_SERVERS_MAX);
    servers
}

/// Returns `None` if the server gives no usable response.
async fn has_record(server: SocketAddr, name: &str, text: &str) -> Option<bool> {
    match timeout(QUERY_TIMEOUT, query_name_server(server, name, TYPE::TXT)).await.ok()? {
        Ok(response) => Some(record_values(&response, name, TYPE::TXT).iter().any(|value| value == text)),
        Err(error) => error.is_gone.then_some(false),
    }
}
