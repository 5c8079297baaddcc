//! Certificates that another program has ordered, taken over so that a switch to gogate orders none.
//!
//! Invariants: they wait, sealed, by their domains, because no document may name them yet; one takes the place of a first
//! order, never of a valid certificate; they take a bounded share of the secrets, for [`KEPT_DAYS`] at most.

use serde::{Deserialize, Serialize};

use super::record::{REQUESTS, Stored};
use crate::{
    clock::wall_clock_s,
    config::{certificates::Certified, sha256_hex},
    control::secrets::{SecretError, Secrets},
    proxy::RoutingTable,
};

/// Before `DOMAIN/UNTIL/FINGERPRINT`, which is empty, and says that the certificate is for that domain.
const IMPORTED: &str = "imported/";

/// Before `UNTIL/FINGERPRINT`: the certificate itself. No domain is empty.
const CONTENTS: &str = "imported//";

const KEPT_DAYS: i64 = 90;
const DAY: i64 = 24 * 3600;

/// Certificates, and names of both kinds.
const CONTENTS_MAX: usize = 1000;
const NAMES_MAX: usize = 5000;

/// Of the chain and the key together: a record has room for an order beside them.
const BYTES_MAX: usize = 16 << 10;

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
        return unusable("the certificate and its key have more than 16 KiB");
    }
    let certified = Certified::new(&chain, &key).map_err(|(problem, _)| ImportError::Unusable(problem))?;
    let domains = certified.domains();
    if certified.not_after() <= wall_clock_s() {
        return unusable("the certificate has expired");
    } else if !(1..=DOMAINS_MAX).contains(&domains.len()) {
        return unusable("the certificate is for no domain, or for more than 100");
    }
    let until = certified.not_after().min((wall_clock_s() / DAY + KEPT_DAYS) * DAY);
    let end = format!("{until}/{:.16}", sha256_hex(&chain));
    let content = format!("{CONTENTS}{end}");
    let is_full = secrets.names(CONTENTS).len() >= CONTENTS_MAX || secrets.names(IMPORTED).len() >= NAMES_MAX;
    if is_full && secrets.revision(&content).is_none() {
        return unusable(
            "the cluster keeps 1000 imported certificates with 4000 domains, for 90 days: let it order this one",
        );
    }
    let bytes = serde_json::to_vec(&Imported { chain, key }).expect("its keys are text");
    secrets.put(&content, &bytes, None).await.map_err(ImportError::Store)?;
    for domain in domains {
        let name = format!("{IMPORTED}{}/{end}", domain.to_ascii_lowercase());
        secrets.put(&name, b"", None).await.map_err(ImportError::Store)?;
    }
    for (name, replaced) in waiting(secrets, table, &certified) {
        // A wish to renew ends the wait after failed orders.
        secrets
            .put(&format!("{REQUESTS}{name}"), replaced.as_bytes(), None)
            .await
            .map_err(ImportError::Store)?;
    }
    Ok(certified)
}

/// The names in `table` that lack a certificate and could have this one, each with the fingerprint of what it has instead.
fn waiting(secrets: &Secrets, table: &RoutingTable, certified: &Certified) -> Vec<(String, String)> {
    let mut waiting = Vec::new();
    for (name, managed) in table.routing.certificates.managed() {
        let domains = &managed.acme.domains;
        if serves(certified, domains)
            && let Some(Stored { record, .. }) = Stored::read(secrets, name)
            && !record.issued.as_ref().is_some_and(|issued| pair_serves(&issued.chain, &issued.key, domains))
        {
            waiting.push((name.to_owned(), record.issued_fingerprint()));
        }
    }
    waiting
}

/// The one for all of `domains` that lasts longest.
pub(super) fn find(secrets: &Secrets, domains: &[String]) -> Option<Imported> {
    let first = domains.first()?;
    let wildcard = first.split_once('.').map(|(_, parent)| format!("*.{parent}"));
    let names = [first]
        .into_iter()
        .chain(&wildcard)
        .flat_map(|domain| secrets.names(&format!("{IMPORTED}{domain}/")));
    let mut names: Vec<String> = names.map(|(name, _)| name).collect();
    names.sort_by_key(|name| until(name));
    let read = |name: &String| {
        let (_, bytes) = secrets.get(&format!("{CONTENTS}{}/{}", until(name), name.rsplit('/').next()?))?;
        serde_json::from_slice::<Imported>(&bytes).ok()
    };
    names.iter().rev().filter_map(read).find(|one| pair_serves(&one.chain, &one.key, domains))
}

/// Removes those whose time is over.
pub(super) async fn sweep(secrets: &Secrets) {
    for (name, revision) in secrets.names(IMPORTED) {
        if until(&name) < wall_clock_s() && secrets.remove(&name, Some(revision)).await.is_err() {
            return;
        }
    }
}

/// Whether it is for all of `domains`, and has not expired.
pub(super) fn serves(certified: &Certified, domains: &[String]) -> bool {
    certified.not_after() > wall_clock_s() && domains.iter().all(|domain| certified.covers(domain))
}

fn pair_serves(chain: &str, key: &str, domains: &[String]) -> bool {
    Certified::new(chain, key).is_ok_and(|certified| serves(&certified, domains))
}

fn until(name: &str) -> i64 {
    name.rsplit('/').nth(1).and_then(|seconds| seconds.parse().ok()).unwrap_or(0)
}
