//! The task that makes this node's store and proxy follow the replicated records of the sites.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, ErrorKind},
    sync::Arc,
    time::Duration,
};

use gogate_cluster::{
    SITE_CONTENTS_TOPIC,
    state::{State, Table},
};
use gogate_proxy::{FileSources, ServedSite};
use gogate_site::manifest::Content;
use gogate_telemetry::clock::wall_clock_ms;
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until},
};
use tracing::warn;

use super::{node::Sites, record::SiteRecord, store::ContentStore};

/// The topic under which a node reports the revision of the sites that it serves.
pub(super) const SERVING_TOPIC: &str = "sites";

/// How long after startup a request for an unknown file of a site may wait for this node to catch up.
const CATCH_UP_WAIT_MAX: Duration = Duration::from_secs(5);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);

/// The interval at which unreferenced files are removed and lost files are detected.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1800);
const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);

type Records = BTreeMap<Arc<str>, SiteRecord>;

/// The versions of a site that this node serves, each with its number and manifest.
#[derive(Clone, PartialEq, Eq)]
struct ServingPlan {
    current: (u64, Content),
    others: Vec<(u64, Content)>,
}

struct Synchronizer {
    sites: Sites,
    files: Arc<FileSources>,
    /// The manifests whose files are known to be on disk.
    complete: BTreeSet<Content>,
    served: BTreeMap<Arc<str>, (ServingPlan, Arc<ServedSite>)>,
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
    let synchronizer =
        Synchronizer { sites, files: files.clone(), complete: BTreeSet::new(), served: BTreeMap::new() };
    async move {
        tokio::join!(synchronizer.run(caught_up), async {
            sleep(CATCH_UP_WAIT_MAX).await;
            files.is_catching_up.send_replace(false);
        });
    }
}

fn stored_manifests(records: &Records) -> Vec<(&str, Content)> {
    let mut manifests = Vec::new();
    for (name, record) in records {
        manifests.extend(
            record
                .stored_versions(wall_clock_ms())
                .iter()
                .map(|(_, version)| (&**name, version.publication.manifest)),
        );
    }
    manifests
}

impl Synchronizer {
    async fn run(mut self, mut caught_up: watch::Receiver<bool>) {
        let (mut retry_delay, mut maintain_at) = (RETRY_DELAY_MIN, Instant::now() + MAINTENANCE_INTERVAL);
        let mut persisted_revision = 0;
        loop {
            let has_caught_up = *caught_up.borrow_and_update();
            let (revision, records) =
                self.sites.cluster.read(|state| (sites_revision(state), SiteRecord::read_all(state)));
            if std::mem::replace(&mut persisted_revision, revision) != revision {
                // A node that restarts without its peers must not return to a version that it has replaced.
                self.sites.cluster.keep_applied().await;
            }
            let is_complete = self.synchronize(revision, &records).await;
            if has_caught_up {
                self.sites.status.lock().has_caught_up = true;
                self.files.is_catching_up.send_replace(false);
            }
            tokio::select! {
                () = self.wait_for_change(revision) => retry_delay = RETRY_DELAY_MIN,
                Ok(()) = caught_up.changed() => {}
                () = sleep(retry_delay), if !is_complete => retry_delay = RETRY_DELAY_MAX.min(retry_delay * 2),
                () = sleep_until(maintain_at) => {
                    self.remove_unreferenced().await;
                    self.complete.clear();
                    maintain_at = Instant::now() + MAINTENANCE_INTERVAL;
                }
            }
        }
    }

    async fn wait_for_change(&self, revision: u64) {
        let mut revisions = self.sites.cluster.record_revisions();
        while self.sites.cluster.read(sites_revision) == revision {
            if revisions.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Serves what is on disk, and then fetches and serves the rest. Returns whether nothing is missing.
    async fn synchronize(&mut self, revision: u64, records: &Records) -> bool {
        let wanted = stored_manifests(records);
        self.complete =
            &self.complete & &wanted.iter().map(|(_, manifest)| *manifest).collect::<BTreeSet<_>>();
        for (_, manifest) in &wanted {
            self.check_complete(*manifest).await;
        }
        self.serve(revision, records).await;
        for (site, manifest) in &wanted {
            if self.complete.contains(manifest) {
                continue;
            }
            if let Err(error) = self.sites.fetch_version(*manifest).await {
                warn!(site, %error, "cannot fetch a version of a published site; retrying");
                continue;
            }
            self.check_complete(*manifest).await;
            self.serve(revision, records).await;
        }
        wanted.iter().all(|(_, manifest)| self.complete.contains(manifest))
    }

    async fn check_complete(&mut self, manifest: Content) {
        if !self.complete.contains(&manifest)
            && self.sites.missing_contents(manifest).await.is_ok_and(|missing| missing.is_empty())
            && self.sites.store.run(ContentStore::sync_names).await.is_ok()
        {
            self.complete.insert(manifest);
        }
    }

    /// Passes the complete versions to the proxy, and reports them to the cluster.
    async fn serve(&mut self, revision: u64, records: &Records) {
        self.served.retain(|name, _| records.get(name).is_some_and(|record| record.current.is_some()));
        for (name, record) in records {
            let Some(plan) =
                self.plan(record).filter(|plan| self.served.get(name).is_none_or(|(old, _)| old != plan))
            else {
                continue;
            };
            let manifest = plan.current.1;
            match self.sites.store.run(move |store| plan.load(store).map(|site| (plan, Arc::new(site)))).await
            {
                Ok(served) => drop(self.served.insert(name.clone(), served)),
                Err(error) => {
                    warn!(site = %name, %error, "cannot read the manifest of a published site; retrying");
                    self.complete.remove(&manifest);
                }
            }
        }
        self.files.sites.store(Arc::new(
            self.served.iter().map(|(name, (_, site))| (name.clone(), site.clone())).collect(),
        ));
        self.report(revision, records);
    }

    /// Selects the current version or, while its files are missing, the latest earlier version.
    fn plan(&self, record: &SiteRecord) -> Option<ServingPlan> {
        let now_ms = wall_clock_ms();
        let mut versions = record.stored_versions(now_ms);
        versions.retain(|(_, version)| self.complete.contains(&version.publication.manifest));
        let (number, current) =
            versions.remove(versions.iter().position(|(_, version)| version.was_current)?);
        versions.retain(|(_, version)| version.is_recent(now_ms));
        let others =
            versions.iter().map(|(number, version)| (*number, version.publication.manifest)).collect();
        Some(ServingPlan { current: (number, current.publication.manifest), others })
    }

    fn report(&self, revision: u64, records: &Records) {
        let mut status = self.sites.status.lock();
        status.revision = revision;
        status.complete.clone_from(&self.complete);
        status.served_versions =
            self.served.iter().map(|(name, (plan, _))| (name.clone(), plan.current.0)).collect();
        if records.iter().all(|(name, record)| record.current.as_ref() == status.served_versions.get(name)) {
            self.sites.cluster.mark_enforced(SERVING_TOPIC, revision);
        }
        let has_all = records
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
        let mut manifests: BTreeSet<_> =
            stored_manifests(&records).into_iter().map(|(_, manifest)| manifest).collect();
        manifests.extend(self.served.values().map(|(plan, _)| plan.current.1));
        let removed = self.sites.store.run(move |store| {
            manifests.retain(|manifest| store.contains(*manifest));
            store.remove_unreferenced(manifests)
        });
        if let Some(error) = removed.await.err().filter(|error| error.kind() != ErrorKind::NotFound) {
            warn!(%error, "cannot remove the files of old site versions");
        }
    }
}

impl ServingPlan {
    fn load(&self, store: &ContentStore) -> io::Result<ServedSite> {
        let mut site = ServedSite::new(store.directory.to_path_buf(), &store.read_manifest(self.current.1)?);
        for (number, manifest) in &self.others {
            site.add_other_version(*number, &store.read_manifest(*manifest)?);
        }
        Ok(site)
    }
}
