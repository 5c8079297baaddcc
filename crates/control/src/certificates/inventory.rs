//! This node's parsed copy of all certificate records, including those whose names have left the gateway
//! document.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use gogate_config::{
    certificates::ValidatedCertificate,
    document::{Acme, Directory},
};
use gogate_proxy::{CertificateStore, RoutingTable};

use super::record::{CERTIFICATE_RECORD_PREFIX, IssuedCertificate, Record, StoredRecord};
use crate::secrets::Secrets;

const SCAN_PAUSE_PER_RECORD: Duration = Duration::from_micros(20);

/// The records by certificate name.
#[derive(Default)]
pub(super) struct Inventory(pub(super) BTreeMap<String, CachedRecord>);

#[derive(Clone, Default)]
pub(super) struct CachedRecord {
    pub(super) revision: u64,
    pub(super) record: Arc<Record>,
    pub(super) certified: Option<Arc<ValidatedCertificate>>,
}

impl CachedRecord {
    /// Reads the record again unless this copy has the stored `revision`. If the record is unreadable, this copy stays in use.
    pub(super) fn reload(self, secrets: &Secrets, name: &str, revision: u64) -> Self {
        let stored = (revision != self.revision).then(|| StoredRecord::read(secrets, name));
        let Some(Ok(StoredRecord { revision, record, .. })) = stored else { return self };
        // Keep the cached certificate if restoring a backup has removed the stored one. The alternative is a
        // self-signed certificate.
        let changed = record.issued.as_ref().filter(|_| record.issued != self.record.issued);
        let certified = changed.and_then(IssuedCertificate::parse).map(Arc::new).or(self.certified);
        Self { revision, record: Arc::new(record), certified }
    }

    pub(super) fn is_valid_at(&self, now: i64) -> bool {
        self.certified.as_ref().is_some_and(|certified| certified.is_valid_at(now))
    }

    /// Returns the issued certificate if it satisfies `acme` and has not expired.
    fn fitting(&self, acme: &Acme, now: i64) -> Option<&IssuedCertificate> {
        let certified = self.certified.as_ref().filter(|certified| certified.not_after() > now)?;
        self.record.issued.as_ref().filter(|issued| issued.fits(certified, acme))
    }
}

impl Inventory {
    /// Returns an up-to-date copy, which has an entry for every ACME certificate of `table`.
    pub(super) fn reload(&self, secrets: &Secrets, table: &RoutingTable) -> Self {
        let stored = secrets.names(CERTIFICATE_RECORD_PREFIX);
        let mut revisions: BTreeMap<&str, u64> = stored
            .iter()
            .map(|(secret, revision)| (&secret[CERTIFICATE_RECORD_PREFIX.len()..], *revision))
            .collect();
        for (name, _) in table.routing.certificates.managed_or_superseded() {
            revisions.entry(name).or_default();
        }
        Self(
            revisions
                .into_iter()
                .map(|(name, revision)| (name.to_owned(), self.get(name).reload(secrets, name, revision)))
                .collect(),
        )
    }

    /// Returns the record of a certificate, which is empty if none is stored.
    pub(super) fn get(&self, name: &str) -> CachedRecord {
        self.0.get(name).cloned().unwrap_or_default()
    }

    /// Returns the pause after a pass over all records, which lets a burst of changes share the next pass.
    pub(super) fn pause_between_scans(&self) -> Duration {
        SCAN_PAUSE_PER_RECORD * u32::try_from(self.0.len()).unwrap_or(u32::MAX)
    }

    pub(super) fn has_same_revisions(&self, other: &Self) -> bool {
        self.0.values().map(|one| one.revision).eq(other.0.values().map(|one| one.revision))
    }

    /// Returns the records of the approved hosts, or none if `table` does not order on demand.
    pub(super) fn on_demand<'a>(&'a self, table: &RoutingTable) -> Vec<(&'a str, &'a CachedRecord)> {
        let all = self.0.iter().map(|(name, cached)| (name.as_str(), cached));
        all.filter(|(name, cached)| {
            cached.record.approved_at.is_some() && on_demand_template(table, name).is_some()
        })
        .collect()
    }

    /// Returns the settings of a certificate, or `None` if the cluster does not need to order or renew it.
    pub(super) fn settings(&self, table: &RoutingTable, name: &str) -> Option<Acme> {
        let certificates = &table.routing.certificates;
        if let Some(template) = on_demand_template(table, name) {
            return self
                .0
                .get(name)?
                .record
                .approved_at
                .map(|_| Acme { domains: vec![name.to_owned()], ..template.clone() });
        }
        let managed = certificates.get(name)?.as_managed()?;
        (!certificates.is_superseded(name)).then(|| managed.acme.clone())
    }

    /// Returns the newest certificate of another record that satisfies `acme` better than the certificate of
    /// `name`.
    pub(super) fn better_certificate(&self, name: &str, acme: &Acme, now: i64) -> Option<IssuedCertificate> {
        let own_at = self.0.get(name).and_then(|own| own.fitting(acme, now)).map(|own| own.at);
        // An issuance time in the future was written by a node with a wrong clock.
        let is_better = |other: &&IssuedCertificate| {
            own_at.is_none_or(|at| (at + 1..=now).contains(&other.at) && other.directory.is_some())
        };
        self.0
            .values()
            .filter_map(|one| one.fitting(acme, now))
            .filter(is_better)
            .max_by_key(|other| other.at)
            .cloned()
    }

    /// Returns whether [`Self::to_store`] has the same result for both inventories.
    pub(super) fn has_same_store(&self, other: &Self) -> bool {
        let content = |one: &CachedRecord| (one.certified.as_ref().map(Arc::as_ptr), one.record.approved_at);
        self.0.keys().eq(other.0.keys()) && self.0.values().map(content).eq(other.0.values().map(content))
    }

    pub(super) fn to_store(&self) -> CertificateStore {
        let (mut store, internal) = (CertificateStore::default(), Directory::Internal.to_string());
        for (name, CachedRecord { record, certified, .. }) in &self.0 {
            if let (Some(certified), Some(issued)) = (certified, &record.issued) {
                let is_trusted =
                    issued.directory.as_ref().is_none_or(|url| *url != internal && !url.contains("staging"));
                store.insert(certified, is_trusted, issued.after_revision);
            }
            store.approved_hosts.extend(record.approved_at.map(|_| name.clone()));
        }
        store
    }
}

/// Returns the on-demand settings, unless `host` is the name of a certificate of the document, which owns the
/// record of that name.
pub(super) fn on_demand_template<'a>(table: &'a RoutingTable, host: &str) -> Option<&'a Acme> {
    let certificates = &table.routing.certificates;
    certificates.on_demand().filter(|_| certificates.get(host).is_none())
}
