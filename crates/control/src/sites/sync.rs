//! The task that makes this node's store and proxy follow the replicated records of the sites.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::ErrorKind,
    sync::Arc,
    time::Duration,
};

use gogate_cluster::{
    Cluster, SITE_CONTENTS_TOPIC,
    state::{State, Table},
};
use gogate_proxy::FileSources;
use gogate_site::manifest::Content;
use gogate_telemetry::clock::wall_clock_ms;
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until},
};
use tracing::warn;

use super::{
    fetcher::{Fetcher, Need, WantedVersion},
    integrity,
    node::Sites,
    record::{SiteRecord, SiteRecords},
    serving::{LoadedSite, ServingPlan},
    store::ContentStore,
};

/// The topic under which a node reports the revision of the sites that it serves.
pub(super) const SERVING_TOPIC: &str = "sites";

/// How long after startup a request for an unknown file of a site may wait for this node to catch up.
const CATCH_UP_WAIT_MAX: Duration = Duration::from_secs(5);

/// The pause before a site is loaded again, or a lost version is marked again, after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The interval at which unreferenced files are removed and lost files are detected.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1800);
const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);

struct Synchronizer {
    sites: Sites,
    files: Arc<FileSources>,
    /// The manifests whose files are known to be on disk.
    complete: BTreeSet<Content>,
    served: BTreeMap<Arc<str>, LoadedSite>,
    fetcher: Fetcher,
    /// Whether a step of this round has failed that no fetch will repeat.
    needs_retry: bool,
}

/// Returns the revision of the latest change to any site.
pub fn sites_revision(state: &State) -> u64 {
    state.records().table_revision(Table::Sites)
}

/// Returns the task, which runs until it is dropped.
pub fn task(
    sites: Sites,
    files: Arc<FileSources>,
    caught_up: watch::Receiver<bool>,
) -> impl Future<Output = ()> {
    sites.serve_peers();
    files.is_catching_up.send_replace(true);
    let store = sites.store.clone();
    let synchronizer = Synchronizer {
        fetcher: Fetcher::new(sites.clone()),
        sites,
        files: files.clone(),
        complete: BTreeSet::new(),
        served: BTreeMap::new(),
        needs_retry: false,
    };
    async move {
        let end_catch_up = async {
            sleep(CATCH_UP_WAIT_MAX).await;
            files.is_catching_up.send_replace(false);
        };
        tokio::join!(
            synchronizer.run(caught_up),
            end_catch_up,
            integrity::verify_suspects(&store, &files),
            integrity::verify_all(&store)
        );
    }
}

/// Returns the versions that every node stores, the most urgent first.
fn wanted_versions(records: &SiteRecords) -> Vec<WantedVersion> {
    let mut wanted = Vec::new();
    for (name, record) in &records.readable {
        for (rank, (number, version)) in record.stored_versions(wall_clock_ms()).into_iter().enumerate() {
            let need = match (Some(number) == record.current, version.was_current, version.is_lost) {
                (true, ..) => Need::Current,
                (false, false, _) => Need::Announced,
                (false, true, false) => Need::Old,
                (false, true, true) => Need::Lost,
            };
            wanted.push((
                rank,
                WantedVersion { site: name.clone(), manifest: version.publication.manifest, need },
            ));
        }
    }
    wanted.sort_by_key(|(rank, version)| (version.need, *rank));
    wanted.into_iter().map(|(_, version)| version).collect()
}

impl Synchronizer {
    async fn run(mut self, mut caught_up: watch::Receiver<bool>) {
        let (mut maintain_at, mut damage) =
            (Instant::now() + MAINTENANCE_INTERVAL, self.sites.store.damage.subscribe());
        let (mut persisted_revision, cluster) = (0, self.sites.cluster.clone());
        loop {
            let has_caught_up = *caught_up.borrow_and_update();
            let (revision, records) =
                cluster.read(|state| (sites_revision(state), SiteRecord::read_all(state)));
            if std::mem::replace(&mut persisted_revision, revision) != revision {
                // A node that restarts without its peers must not return to a version that it has replaced.
                cluster.keep_applied().await;
            }
            self.needs_retry = false;
            let missing = self.synchronize(revision, &records).await;
            let is_untried = |version: &WantedVersion| {
                version.need == Need::Current && !self.fetcher.has_failed(version.manifest)
            };
            self.sites.status.lock().lacks_current_version =
                missing.iter().any(|version| version.need == Need::Current && !is_untried(version));
            if has_caught_up && !missing.iter().any(is_untried) {
                self.sites.status.lock().has_caught_up = true;
                if missing.iter().all(|version| version.need != Need::Announced) {
                    self.files.is_catching_up.send_replace(false);
                }
            }
            self.update_lost_marks(&records).await;
            tokio::select! {
                () = wait_for_change(&cluster, revision) => self.fetcher.reset_delays(),
                Ok(()) = caught_up.changed() => self.fetcher.reset_delays(),
                () = self.fetcher.wait() => self.files.repairs.send_modify(|()| {}),
                Ok(()) = damage.changed() => self.complete.clear(),
                () = sleep(RETRY_DELAY), if self.needs_retry => {}
                () = sleep_until(maintain_at) => {
                    self.remove_unreferenced().await;
                    self.complete.clear();
                    maintain_at = Instant::now() + MAINTENANCE_INTERVAL;
                }
            }
        }
    }

    /// Serves what is on disk, and starts to fetch the rest. Returns the versions that are missing.
    async fn synchronize(&mut self, revision: u64, records: &SiteRecords) -> Vec<WantedVersion> {
        let mut wanted = wanted_versions(records);
        self.complete =
            &self.complete & &wanted.iter().map(|version| version.manifest).collect::<BTreeSet<_>>();
        for version in &wanted {
            self.check_complete(version.manifest).await;
        }
        wanted.retain(|version| !self.complete.contains(&version.manifest));
        self.fetcher.schedule(&wanted);
        self.serve(revision, records).await;
        wanted
    }

    async fn check_complete(&mut self, manifest: Content) {
        if !self.complete.contains(&manifest)
            && !self.fetcher.is_fetching(manifest)
            && self.sites.missing_contents(manifest).await.is_ok_and(|missing| missing.is_empty())
            && self.sites.store.run(ContentStore::sync_names).await.is_ok()
        {
            self.complete.insert(manifest);
        }
    }

    /// Marks the old versions that no node has, so that backups and changes of voters do not wait for them. A node that
    /// has such a version after all removes the mark.
    async fn update_lost_marks(&mut self, records: &SiteRecords) {
        for (name, record) in &records.readable {
            let mut updated = record.clone();
            for (number, version) in updated.versions.iter_mut().filter(|(_, version)| version.was_current) {
                let manifest = version.publication.manifest;
                if self.complete.contains(&manifest) {
                    version.is_lost = false;
                } else if Some(*number) != record.current
                    && self.sites.cluster.leads()
                    && self.fetcher.is_lost(manifest)
                {
                    warn!(site = %name, version = number, "no node has the files of an old version of a site; marking it as lost");
                    version.is_lost = true;
                }
            }
            if updated != *record {
                self.needs_retry |= self
                    .sites
                    .cluster
                    .write_records(vec![updated.to_write(name)], QUORUM_TIMEOUT)
                    .await
                    .is_err();
            }
        }
    }

    /// Passes the complete versions to the proxy, and reports them to the cluster.
    async fn serve(&mut self, revision: u64, records: &SiteRecords) {
        self.served
            .retain(|name, _| records.readable.get(name).is_some_and(|record| record.current.is_some()));
        for (name, record) in &records.readable {
            let previous = self.served.get(name).cloned();
            let served = previous.as_ref().map(|previous| &previous.plan);
            let Some(plan) = self.plan(record, served).filter(|plan| served != Some(plan)) else { continue };
            let manifest = plan.current.1;
            match self.sites.store.run(move |store| plan.load(store, previous.as_ref())).await {
                Ok(loaded) => drop(self.served.insert(name.clone(), loaded)),
                Err(error) => {
                    warn!(site = %name, %error, "cannot read the manifest of a published site; retrying");
                    self.complete.remove(&manifest);
                    self.needs_retry = true;
                }
            }
        }
        let sites = self.served.iter().map(|(name, loaded)| (name.clone(), loaded.site.clone()));
        self.files.sites.store(Arc::new(sites.collect()));
        self.report(revision, records);
    }

    /// Selects the current version or, while its files are missing, the latest earlier version. A version that is already
    /// `served` stays available although one of its files is damaged.
    fn plan(&self, record: &SiteRecord, served: Option<&ServingPlan>) -> Option<ServingPlan> {
        let now_ms = wall_clock_ms();
        let is_available = |manifest: Content| {
            self.complete.contains(&manifest) || served.is_some_and(|plan| plan.includes(manifest))
        };
        let mut versions = record.stored_versions(now_ms);
        versions.retain(|(_, version)| is_available(version.publication.manifest));
        let (number, current) =
            versions.remove(versions.iter().position(|(_, version)| version.was_current)?);
        versions.retain(|(_, version)| {
            version.is_recent(now_ms) && !self.sites.store.is_damaged(version.publication.manifest.hash)
        });
        let others =
            versions.iter().map(|(number, version)| (*number, version.publication.manifest)).collect();
        Some(ServingPlan { current: (number, current.publication.manifest), others })
    }

    fn report(&self, revision: u64, SiteRecords { readable, unreadable }: &SiteRecords) {
        let mut status = self.sites.status.lock();
        status.revision = revision;
        status.complete.clone_from(&self.complete);
        status.served_versions =
            self.served.iter().map(|(name, loaded)| (name.clone(), loaded.plan.current.0)).collect();
        if unreadable.is_empty()
            && readable
                .iter()
                .all(|(name, record)| record.current.as_ref() == status.served_versions.get(name))
        {
            self.sites.cluster.mark_enforced(SERVING_TOPIC, revision);
        }
        let has_all = unreadable.is_empty()
            && readable
                .values()
                .flat_map(SiteRecord::published_manifests)
                .all(|manifest| self.complete.contains(&manifest));
        self.sites.cluster.mark_enforced(SITE_CONTENTS_TOPIC, if has_all { revision } else { 0 });
    }

    async fn remove_unreferenced(&self) {
        // An outdated state could lack a version for which this node counts towards the majority.
        if self.sites.cluster.linearizable(QUORUM_TIMEOUT).await.is_err() {
            return;
        }
        let records = self.sites.cluster.read(SiteRecord::read_all);
        // An unreadable record could refer to any file.
        if !records.unreadable.is_empty() {
            return;
        }
        let mut manifests: BTreeSet<_> =
            wanted_versions(&records).into_iter().map(|version| version.manifest).collect();
        manifests.extend(self.served.values().map(|loaded| loaded.plan.current.1));
        let removed = self.sites.store.run(move |store| {
            manifests.retain(|manifest| store.has_file(*manifest));
            store.remove_unreferenced(manifests)
        });
        if let Some(error) = removed.await.err().filter(|error| error.kind() != ErrorKind::NotFound) {
            warn!(%error, "cannot remove the files of old site versions");
        }
    }
}

async fn wait_for_change(cluster: &Cluster, revision: u64) {
    let mut revisions = cluster.record_revisions();
    while cluster.read(sites_revision) == revision {
        if revisions.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}
