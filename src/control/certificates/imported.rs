//! Certificates that another program has ordered, taken over so that a switch to gogate orders none.
//!
//! Invariants: they wait, sealed, by their domains, because no document may name them yet; one takes the place of a first
//! order, never of a certificate that is served; they are forgotten when they end.

use serde::{Deserialize, Serialize};

use super::record::{REQUESTS, Stored, now};
use crate::{
    config::{certificates::Certified, sha256_hex},
    control::secrets::{SecretError, Secrets},
    proxy::RoutingTable,
};

/// Before a domain, the certificate's last second and its fingerprint.
const IMPORTED: &str = "imported/";

/// Of the chain and the key together: a record has room for an order beside them.
const BYTES_MAX: usize = 32 << 10;

/// What CAs put into one certificate.
const DOMAINS_MAX: usize = 100;

/// A certificate and its key, both in PEM.
#[derive(Serialize, Deserialize)]
pub(super) struct Imported {
    pub(super) chain: String,
    pub(super) key: String,
}

/// Why a certificate was not taken over.
#[derive(Debug)]
pub enum ImportError {
    /// What is wrong with it.
    Unusable(String),
    /// It may not have been stored.
    Store(SecretError),
}

/// Keeps a certificate for whichever document needs it, and has it used at once where `table` waits for one.
///
/// # Errors
/// Why not; the same call again is safe.
pub async fn import(
    secrets: &Secrets,
    table: &RoutingTable,
    chain: String,
    key: String,
) -> Result<Certified, ImportError> {
    let unusable = |problem: &str| Err(ImportError::Unusable(problem.to_owned()));
    if chain.len() + key.len() > BYTES_MAX {
        return unusable("the certificate and its key have more than 32 KiB");
    }
    let certified = Certified::new(&chain, &key).map_err(|(problem, _)| ImportError::Unusable(problem))?;
    let domains = certified.domains();
    if certified.not_after() <= now() {
        return unusable("the certificate has expired");
    } else if !(1..=DOMAINS_MAX).contains(&domains.len()) {
        return unusable("the certificate is for no domain, or for more than 100");
    }
    let end = format!("{}/{:.8}", certified.not_after(), sha256_hex(&chain));
    let bytes = serde_json::to_vec(&Imported { chain, key }).expect("its keys are text");
    for domain in domains {
        let name = format!("{IMPORTED}{}/{end}", domain.to_ascii_lowercase());
        secrets.put(&name, &bytes, None).await.map_err(ImportError::Store)?;
    }
    for name in waiting(secrets, table, &certified) {
        // A wish to replace no certificate ends the wait after failed orders, and is void once there is one.
        secrets.put(&format!("{REQUESTS}{name}"), b"", None).await.map_err(ImportError::Store)?;
    }
    Ok(certified)
}

/// The names in `table` that have no certificate yet, and could have this one.
fn waiting(secrets: &Secrets, table: &RoutingTable, certified: &Certified) -> Vec<String> {
    let has_none =
        |name: &str| Stored::read(secrets, name).is_some_and(|stored| stored.record.issued.is_none());
    let managed = table.routing.certificates.managed();
    let waiting =
        managed.filter(|(name, managed)| covers(certified, &managed.acme.domains) && has_none(name));
    waiting.map(|(name, _)| name.to_owned()).collect()
}

/// The one for all of `domains` that lasts longest.
pub(super) fn find(secrets: &Secrets, domains: &[String]) -> Option<Imported> {
    let first = domains.first()?;
    let wildcard = first.split_once('.').map(|(_, parent)| format!("*.{parent}"));
    let names = [first]
        .into_iter()
        .chain(&wildcard)
        .flat_map(|domain| secrets.names(&format!("{IMPORTED}{domain}/")));
    let mut names: Vec<String> = names.map(|(name, _)| name).filter(|name| not_after(name) > now()).collect();
    names.sort_by_key(|name| not_after(name));
    let mut all =
        names.iter().rev().filter_map(|name| serde_json::from_slice::<Imported>(&secrets.get(name)?.1).ok());
    all.find(|one| Certified::new(&one.chain, &one.key).is_ok_and(|one| covers(&one, domains)))
}

/// Removes those that have ended.
pub(super) async fn sweep(secrets: &Secrets) {
    for (name, revision) in secrets.names(IMPORTED) {
        if not_after(&name) < now() && secrets.remove(&name, Some(revision)).await.is_err() {
            return;
        }
    }
}

fn covers(certified: &Certified, domains: &[String]) -> bool {
    domains.iter().all(|domain| certified.covers(domain))
}

fn not_after(name: &str) -> i64 {
    name.rsplit('/').nth(1).and_then(|seconds| seconds.parse().ok()).unwrap_or(0)
}
