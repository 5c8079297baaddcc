//! The state of the published sites on this node.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
};

use gogate_cluster::{Cluster, SITES_DIRECTORY};
use gogate_site::manifest::Content;
use gogate_telemetry::metrics;
use parking_lot::Mutex;
use prometheus::proto::MetricFamily;

use super::{record::SiteRecord, store::ContentStore};

/// A handle to this node's copy of the published sites. Cloning is cheap.
#[derive(Clone)]
pub struct Sites {
    pub(super) cluster: Cluster,
    /// The files of all sites on this node's disk.
    pub store: ContentStore,
    pub(super) status: Arc<Mutex<SyncStatus>>,
}

/// The result of the latest synchronization of the store with the replicated records.
#[derive(Default)]
pub(super) struct SyncStatus {
    pub(super) revision: u64,
    /// The manifests whose files are all on this node's disk.
    pub(super) complete: BTreeSet<Content>,
    pub(super) served_versions: BTreeMap<Arc<str>, u64>,
    /// The bytes fetched for each missing manifest, by which a publisher sees that this node makes progress.
    pub(super) fetched_bytes: BTreeMap<Content, u64>,
    /// Whether this node has tried to fetch the current version of each site since it caught up with its cluster.
    pub(super) has_caught_up: bool,
    /// Whether the fetch of some site's current version has failed.
    pub(super) lacks_current_version: bool,
}

impl Sites {
    /// Creates the handle for the sites in `data_dir`.
    #[must_use]
    pub fn new(cluster: Cluster, data_dir: &Path) -> Self {
        Self { cluster, store: ContentStore::new(data_dir.join(SITES_DIRECTORY)), status: Arc::default() }
    }

    /// Returns whether this node has just started and cannot serve some site yet. This ends after the first
    /// attempt to fetch the sites, so that one lost site does not take the other routes out of service.
    pub fn is_loading(&self) -> bool {
        if self.status.lock().has_caught_up || self.cluster.leader().is_none() {
            return false;
        }
        let records = self.cluster.read(SiteRecord::read_all).readable;
        let status = self.status.lock();
        records.iter().any(|(name, record)| record.current.as_ref() != status.served_versions.get(name))
    }

    /// Returns whether this node has failed to fetch the current version of a site, for example because its disk is nearly full.
    pub fn lacks_current_version(&self) -> bool {
        self.status.lock().lacks_current_version
    }

    /// Returns the metrics of sites, or nothing if this node serves no site.
    pub fn metric_families(&self) -> Vec<MetricFamily> {
        let served = self.status.lock().served_versions.clone();
        if served.is_empty() {
            return Vec::new();
        }
        let versions = served.iter().map(|(name, version)| (vec![("site", &**name)], *version as f64));
        let damage = self.store.damage.borrow();
        vec![
            metrics::gauge(
                metrics::SITE_VERSION,
                "The version of a published site that this node serves.",
                versions,
            ),
            metrics::gauge(
                metrics::SITE_FILES_DAMAGED,
                "Damaged files of published sites that this node has not replaced yet.",
                [(vec![], damage.files.len() as f64)],
            ),
            metrics::counter(
                metrics::SITE_FILES_REPAIRED,
                "Damaged files of published sites that this node has replaced.",
                [(vec![], damage.repaired)],
            ),
        ]
    }
}
