//! Stores certificates that another program has ordered, so that migrating to gogate needs no new orders.
//!
//! Imports are encrypted and indexed by domain, because the document may not mention them yet. An import
//! never replaces a valid certificate. Imports are limited in number, and are kept for at most
//! [`RETENTION_DAYS`].

use gogate_config::{certificates::ValidatedCertificate, sha256_hex};
use gogate_proxy::RoutingTable;
use gogate_telemetry::clock::wall_clock_s;
use serde::{Deserialize, Serialize};

use super::record::{RENEWAL_REQUEST_PREFIX, StoredRecord};
use crate::{
    records::RecordValue,
    secrets::{SecretError, Secrets},
};

/// Name prefix of the entries in the secret store that index imported certificates by domain. The entries
/// have no value, and are named `imported/DOMAIN/RETAINED_UNTIL/FINGERPRINT`.
const DOMAIN_INDEX_SECRET_PREFIX: &str = "imported/";

/// Name prefix of the secrets that hold imported certificates, `imported//RETAINED_UNTIL/FINGERPRINT`. These
/// names cannot clash with the index entries `imported/DOMAIN/…`, because no domain is empty.
const CERTIFICATE_SECRET_PREFIX: &str = "imported//";

const RETENTION_DAYS: i64 = 90;
const SECONDS_PER_DAY: i64 = 24 * 3600;

const IMPORTED_CERTIFICATES_MAX: usize = 1000;
const CERTIFICATES_AND_INDEX_ENTRIES_MAX: usize = 5000;

/// Maximum size of an imported chain and its key together. They are later stored in one size-limited secret
/// along with a pending ACME order.
const CHAIN_AND_KEY_BYTES_MAX: usize = 16 << 10;

/// Maximum number of domains in one certificate, which is also the limit of common CAs.
const DOMAINS_PER_CERTIFICATE_MAX: usize = 100;

/// A certificate and its key, both in PEM.
#[derive(Serialize, Deserialize)]
pub(super) struct ImportedCertificate {
    pub(super) chain: String,
    pub(super) key: String,
}

/// The reason why a certificate could not be imported.
#[derive(Debug)]
pub enum ImportError {
    /// The certificate was rejected for the given reason.
    Unusable(String),
    /// A write to the cluster failed or has an unknown outcome.
    Store(SecretError),
}

/// Stores a certificate for later use, and activates it for each managed certificate in `table` that it fits
/// and that has no valid certificate.
///
/// # Errors
/// Fails if the certificate is unusable or cannot be stored. The call is safe to repeat.
pub async fn import(
    secrets: &Secrets,
    table: &RoutingTable,
    chain: String,
    key: String,
) -> Result<ValidatedCertificate, ImportError> {
    let unusable = |problem: &str| Err(ImportError::Unusable(problem.to_owned()));
    if chain.len() + key.len() > CHAIN_AND_KEY_BYTES_MAX {
        return unusable("the certificate and its key have more than 16 KiB");
    }
    let certified =
        ValidatedCertificate::new(&chain, &key).map_err(|(problem, _)| ImportError::Unusable(problem))?;
    let domains = certified.domains();
    if certified.not_after() <= wall_clock_s() {
        return unusable("the certificate has expired");
    } else if !(1..=DOMAINS_PER_CERTIFICATE_MAX).contains(&domains.len()) {
        return unusable("the certificate is for no domain, or for more than 100");
    }
    let retained_until =
        certified.not_after().min((wall_clock_s() / SECONDS_PER_DAY + RETENTION_DAYS) * SECONDS_PER_DAY);
    let end = format!("{retained_until}/{:.16}", sha256_hex(&chain));
    let content = format!("{CERTIFICATE_SECRET_PREFIX}{end}");
    let is_full = secrets.names(CERTIFICATE_SECRET_PREFIX).len() >= IMPORTED_CERTIFICATES_MAX
        || secrets.names(DOMAIN_INDEX_SECRET_PREFIX).len() >= CERTIFICATES_AND_INDEX_ENTRIES_MAX;
    if is_full && secrets.revision(&content).is_none() {
        return unusable(
            "the cluster keeps 1000 imported certificates with 4000 domains, for 90 days: let it order this one",
        );
    }
    let bytes = ImportedCertificate { chain, key }.encode();
    secrets.put(&content, &bytes, None).await.map_err(ImportError::Store)?;
    for domain in domains {
        let name = format!("{DOMAIN_INDEX_SECRET_PREFIX}{}/{end}", domain.to_ascii_lowercase());
        secrets.put(&name, b"", None).await.map_err(ImportError::Store)?;
    }
    for (name, replaced) in replaceable_certificates(secrets, table, &certified) {
        // Request a renewal, so that the leader picks up the imported certificate now instead of waiting out
        // the backoff of earlier failed orders.
        secrets
            .put(&format!("{RENEWAL_REQUEST_PREFIX}{name}"), replaced.as_bytes(), None)
            .await
            .map_err(ImportError::Store)?;
    }
    Ok(certified)
}

/// Returns the name and fingerprint of each ACME-managed certificate that is missing or invalid, and whose
/// domains the imported certificate `certified` covers.
fn replaceable_certificates(
    secrets: &Secrets,
    table: &RoutingTable,
    certified: &ValidatedCertificate,
) -> Vec<(String, String)> {
    let mut replaceable = Vec::new();
    for (name, managed) in table.routing.certificates.managed() {
        let domains = &managed.acme.domains;
        if is_valid_for(certified, domains)
            && let Ok(StoredRecord { record, .. }) = StoredRecord::read(secrets, name)
            && !record
                .issued
                .as_ref()
                .is_some_and(|issued| pem_is_valid_for(&issued.chain, &issued.key, domains))
        {
            replaceable.push((name.to_owned(), record.issued_fingerprint()));
        }
    }
    replaceable
}

/// Finds the imported certificate that covers all `domains` and is retained longest.
pub(super) fn find_certificate_for_domains(
    secrets: &Secrets,
    domains: &[String],
) -> Option<ImportedCertificate> {
    let first = domains.first()?;
    let wildcard = first.split_once('.').map(|(_, parent)| format!("*.{parent}"));
    let names = [first]
        .into_iter()
        .chain(&wildcard)
        .flat_map(|domain| secrets.names(&format!("{DOMAIN_INDEX_SECRET_PREFIX}{domain}/")));
    let mut names: Vec<String> = names.map(|(name, _)| name).collect();
    names.sort_by_key(|name| retention_end_from_secret_name(name));
    let read = |name: &String| {
        let secret = format!(
            "{CERTIFICATE_SECRET_PREFIX}{}/{}",
            retention_end_from_secret_name(name),
            name.rsplit('/').next()?
        );
        Some(secrets.read::<ImportedCertificate>(&secret).ok().flatten()?.value)
    };
    names.iter().rev().filter_map(read).find(|one| pem_is_valid_for(&one.chain, &one.key, domains))
}

/// Removes imported certificates whose retention period has ended.
pub(super) async fn remove_expired(secrets: &Secrets) {
    for (name, revision) in secrets.names(DOMAIN_INDEX_SECRET_PREFIX) {
        if retention_end_from_secret_name(&name) < wall_clock_s()
            && secrets.remove(&name, Some(revision)).await.is_err()
        {
            return;
        }
    }
}

/// Returns whether the certificate covers all `domains` and has not expired.
pub(super) fn is_valid_for(certified: &ValidatedCertificate, domains: &[String]) -> bool {
    certified.not_after() > wall_clock_s() && domains.iter().all(|domain| certified.covers(domain))
}

fn pem_is_valid_for(chain: &str, key: &str, domains: &[String]) -> bool {
    ValidatedCertificate::new(chain, key).is_ok_and(|certified| is_valid_for(&certified, domains))
}

fn retention_end_from_secret_name(name: &str) -> i64 {
    name.rsplit('/').nth(1).and_then(|seconds| seconds.parse().ok()).unwrap_or(0)
}
