//! Generates routes from Docker container labels, and writes them to the `docker` part of the gateway
//! configuration. Only the Raft leader does this.
//!
//! The routes depend only on the stored labels and the rest of the configuration, so every leader generates
//! the same routes and restores them if they are overwritten. If labels define an invalid router, that router
//! denies all requests and the other routers keep working. Routes are kept for 30 s after their last
//! container stops.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use gogate_cluster::Cluster;
use tokio::time::Instant;
use tracing::info;

use super::{
    catalog::{LabelCatalog, LabelChanges},
    names::DOCUMENT_PART_NAME,
    part::{self, Builder, InvalidRouterAction, InvalidRouterActions},
    records,
    routers::{self, Router},
    status::{Notice, Status, query_sources_of_members},
    surroundings::OtherDocumentParts,
    translation::Translator,
};
use crate::{
    config::{
        Problem,
        docker::ENDING,
        named_parts::{Rights, text_of_part},
    },
    control::{
        named_parts::{self, ReplaceError},
        publish::ActiveConfigStatus,
        secrets::Secrets,
        sources::source::Sink,
    },
};

/// How long the routes generated from container labels are kept after the last container with those labels
/// stops.
const STOPPED_CONTAINER_GRACE: Duration = Duration::from_secs(30);
/// How often to check whether this node is the leader and whether the gateway configuration has changed.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Retry interval after the routes generated from container labels were rejected.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Limit on invalid routers in one container's labels. Above the limit, the container's remaining routers are
/// skipped without validation.
const INVALID_ROUTERS_PER_CONTAINER_MAX: usize = 3;
const CONCURRENT_REMOVALS_MAX: usize = 256;
const WARNING_SOURCE_NAME: &str = "docker labels";

/// The task that writes the routes generated from container labels to the gateway configuration. It runs on
/// every node, but acts only on the leader.
pub struct Writer {
    /// The cluster whose gateway configuration receives the generated routes.
    pub cluster: Cluster,
    /// This node's configuration status. A newly validated configuration is cached there, so that it is not
    /// parsed again on activation.
    pub published: Arc<ActiveConfigStatus>,
    /// The encrypted store that holds the container labels.
    pub secrets: Secrets,
    /// Collects warnings about invalid container labels for the operator.
    pub status: Arc<Status>,
}

pub(super) struct ContainerRouteWriter {
    pub(super) sink: Sink,
}

/// The progress of generating routes from container labels. It is discarded when this node stops being the
/// leader.
#[derive(Default)]
struct LeaderState {
    planner: ContainerRouteGenerator,
    changed: LabelChanges,
    /// The gateway configuration version for which the container routes were last generated. If the current
    /// version differs, the routes are regenerated.
    version: Option<u64>,
    /// The deletion schedule for the labels of stopped containers. Maps (label hash, Docker engine id) to
    /// (storage revision, deletion time).
    scheduled_label_removals: BTreeMap<(String, String), (u64, Instant)>,
    /// Whether the routes last generated from container labels failed validation. If so, the next attempt
    /// searches for the routers that caused the failure.
    is_invalid: bool,
    /// Whether the leader still has to notify the other nodes that the container routes are up to date.
    ///
    /// When a new container shares a service with differently labelled containers, its node waits for this
    /// notification before registering it. Otherwise an old route could reach the container without the
    /// authentication that its labels require.
    must_announce_route_update: bool,
    has_seen_labels: bool,
    /// When the leader began waiting for a node to submit its `gateway.file` as the cluster's first
    /// configuration. A long wait is reported to the operator.
    waiting_since: Option<Instant>,
    /// When the leader first found container routes in the configuration but no stored container labels, as
    /// happens after restoring a backup. The routes are kept for a grace period from this time.
    routes_without_labels_since: Option<Instant>,
    not_before: Option<Instant>,
}

/// Generates routes from the stored container labels. Generation is CPU-intensive, so it runs in
/// `spawn_blocking`.
#[derive(Default)]
struct ContainerRouteGenerator {
    catalog: LabelCatalog,
    surroundings: OtherDocumentParts,
    translator: Translator,
    verdicts: InvalidRouterActions,
    /// The configuration text most recently generated from container labels.
    text: Arc<str>,
    notices: BTreeSet<Notice>,
}

impl Writer {
    /// Keeps the container routes in the gateway document up to date while this node is the leader. Runs
    /// until dropped.
    pub async fn run(self) {
        let Self { cluster, published, secrets, status } = self;
        ContainerRouteWriter { sink: Sink { cluster, published, secrets, status } }.run().await;
    }
}

impl ContainerRouteWriter {
    pub(super) async fn run(self) {
        let mut changes = self.sink.secrets.changes();
        let mut term: Option<LeaderState> = None;
        loop {
            if !self.sink.cluster.leads() {
                if term.take().is_some() {
                    self.sink.report(WARNING_SOURCE_NAME, BTreeSet::new());
                }
            } else if let Some(term) = &mut term {
                if let Err(why) = self.reconcile(term).await {
                    let notice = Notice::new("", format!("cannot update the routes of containers: {why}"));
                    self.sink.report(
                        WARNING_SOURCE_NAME,
                        term.planner.notices.iter().cloned().chain([notice]).collect(),
                    );
                    term.not_before = Some(Instant::now() + RETRY_INTERVAL);
                }
            } else if self.sink.cluster.linearizable(RETRY_INTERVAL).await.is_ok() {
                term = Some(LeaderState::default());
                continue;
            }
            tokio::select! {
                _ = changes.changed() => {}
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }

    async fn reconcile(&self, term: &mut LeaderState) -> Result<(), String> {
        if term.not_before.is_some_and(|time| time > Instant::now()) {
            return Ok(());
        }
        term.planner.catalog.refresh(&self.sink.cluster, &self.sink.secrets, &mut term.changed)?;
        term.schedule_label_record_removals();
        let current = self.sink.cluster.read(|state| state.documents().current().cloned());
        let (version, whole) =
            current.map_or_else(|| (0, Arc::from("")), |one| (one.version, one.content.clone()));
        let is_empty = term.planner.catalog.label_set_count_and_bytes().0 == 0;
        term.has_seen_labels |= !is_empty;
        if term.version != Some(version) || term.changed.needs_route_rebuild {
            if is_empty && !whole.contains(ENDING) {
                *term = LeaderState { version: Some(version), ..LeaderState::default() };
                self.sink.report(WARNING_SOURCE_NAME, BTreeSet::new());
            } else if !term.has_seen_labels
                && term.routes_without_labels_since.get_or_insert_with(Instant::now).elapsed()
                    < STOPPED_CONTAINER_GRACE
            {
                // Leave the existing container routes unchanged for now. A restored backup contains the
                // routes but not the labels, so the nodes need time to report the labels again.
            } else if version == 0 && self.must_wait_for_gateway_file().await {
                let text = "containers wait for the first document, as a node has a `gateway.file` or does not respond";
                if term.waiting_since.get_or_insert_with(Instant::now).elapsed() > RETRY_INTERVAL {
                    self.sink.report(WARNING_SOURCE_NAME, BTreeSet::from([Notice::new("", text)]));
                }
            } else {
                self.rebuild_container_routes(term, version, whole).await?;
            }
        }
        if term.version.is_some() && !term.changed.needs_route_rebuild {
            if term.must_announce_route_update {
                term.must_announce_route_update = !records::store_label_revision_of_active_routes(
                    &self.sink.secrets,
                    term.planner.catalog.revision(),
                )
                .await;
            }
            self.remove_expired_label_records(term).await;
        }
        Ok(())
    }

    /// Returns `true` if any node has a `gateway.file` configured or does not respond.
    ///
    /// A node applies that file at startup only if the cluster has no configuration yet, so writing container
    /// routes first would cause the file to be ignored.
    async fn must_wait_for_gateway_file(&self) -> bool {
        query_sources_of_members(&self.sink.cluster)
            .await
            .iter()
            .any(|duties| duties.as_ref().is_none_or(|own| own.has_file))
    }

    async fn rebuild_container_routes(
        &self,
        term: &mut LeaderState,
        version: u64,
        whole: Arc<str>,
    ) -> Result<(), String> {
        let is_known = term.version.take() == Some(version) && !term.planner.text.is_empty();
        let LabelChanges { has_removals, .. } = mem::take(&mut term.changed);
        let (mut planner, is_invalid) = (mem::take(&mut term.planner), mem::take(&mut term.is_invalid));
        let (before, base) = (planner.text.clone(), whole.clone());
        let planned = tokio::task::spawn_blocking(move || {
            if has_removals {
                // Validate the rejected routers again, because the container labels that they conflicted with
                // may just have been removed.
                planner.verdicts.clear();
            }
            let read = if is_known { Ok(()) } else { planner.load_surrounding_config(&base) };
            let planned = read.and_then(|()| planner.build_docker_part(is_invalid.then_some(&*base)));
            (planner, planned)
        });
        let (planner, planned) = planned.await.map_err(|error| error.to_string())?;
        term.planner = planner;
        planned?;
        let text = term.planner.text.clone();
        let is_unused = term.planner.catalog.label_set_count_and_bytes().0 == 0
            && term.planner.surroundings.has_foreign_part;
        if is_known && text == before || is_unused {
            term.version = Some(version);
        } else {
            self.submit_container_routes(term, version, whole, text).await?;
        }
        if term.version.is_some() {
            self.sink.report(WARNING_SOURCE_NAME, term.planner.notices.clone());
        }
        Ok(())
    }

    /// Writes the routes generated from container labels to the gateway configuration. After a failed write,
    /// `term.version` stays `None`, which makes the main loop try again.
    async fn submit_container_routes(
        &self,
        term: &mut LeaderState,
        version: u64,
        whole: Arc<str>,
        text: Arc<str>,
    ) -> Result<(), String> {
        // If the gateway configuration changed while the container routes were being generated, keep the old
        // routes. The new routes could otherwise capture traffic for a host name that an operator has just
        // configured.
        let (stale, is_stale) = tokio::sync::watch::channel(false);
        let make = move |current: &str| {
            if current == &*whole {
                return text.to_string();
            }
            stale.send_replace(true);
            text_of_part(current, DOCUMENT_PART_NAME).map(|own| own.into_owned()).unwrap_or_default()
        };
        match self.sink.replace_part(DOCUMENT_PART_NAME, "labels of containers", make).await {
            _ if *is_stale.borrow() => {}
            Ok(replaced) if replaced.changed => {
                info!(
                    version = replaced.version,
                    "updated the gateway configuration from Docker labels because the routes of containers have changed"
                );
                term.version = Some(replaced.version);
            }
            Ok(_) => term.version = Some(version),
            Err(ReplaceError::Invalid(_)) => term.is_invalid = true,
            Err(ReplaceError::Unavailable(_)) => {}
            Err(ReplaceError::Refused(why)) => return Err(why),
        }
        Ok(())
    }

    async fn remove_expired_label_records(&self, term: &LeaderState) {
        let now = Instant::now();
        let due = term
            .scheduled_label_removals
            .iter()
            .filter(|(_, (_, end))| *end <= now)
            .take(CONCURRENT_REMOVALS_MAX);
        let due: Vec<_> = due
            .map(|((digest, engine), (revision, _))| (records::label_secret_name(engine, digest), *revision))
            .collect();
        let removals: Vec<_> =
            due.iter().map(|(name, revision)| self.sink.secrets.remove(name, Some(*revision))).collect();
        // Ignore failures to delete expired container labels, because the main loop retries the deletion.
        join_all(removals).await;
    }
}

impl LeaderState {
    fn schedule_label_record_removals(&mut self) {
        for digest in mem::take(&mut self.changed.digests) {
            let previous = self
                .scheduled_label_removals
                .range((digest.clone(), String::new())..)
                .take_while(|(key, _)| key.0 == digest);
            let previous: BTreeMap<_, _> = previous.map(|(key, value)| (key.clone(), *value)).collect();
            for key in previous.keys() {
                self.scheduled_label_removals.remove(key);
            }
            let catalog = &self.planner.catalog;
            self.must_announce_route_update |= catalog
                .get(&digest)
                .is_some_and(|entry| catalog.latest_revision_sharing_service(entry).is_some());
            let records = catalog.get(&digest).into_iter().flat_map(|entry| &entry.records);
            for (engine, (revision, _)) in records.filter(|(_, (_, record))| !record.is_present) {
                let key = (digest.clone(), engine.clone());
                let same = previous.get(&key).filter(|(before, _)| before == revision).copied();
                self.scheduled_label_removals.insert(
                    key,
                    same.unwrap_or_else(|| (*revision, Instant::now() + STOPPED_CONTAINER_GRACE)),
                );
            }
        }
    }
}

impl ContainerRouteGenerator {
    fn load_surrounding_config(&mut self, whole: &str) -> Result<(), String> {
        let surroundings = OtherDocumentParts::from_document(whole)?;
        if surroundings != self.surroundings {
            self.verdicts.clear();
        }
        self.surroundings = surroundings;
        Ok(())
    }

    /// Generates configuration text for all routers that container labels define.
    ///
    /// If the previous attempt failed validation, pass the current gateway configuration as `rejected_by`. A
    /// binary search then finds the invalid routers, which are set to deny all requests or are omitted.
    fn build_docker_part(&mut self, rejected_by: Option<&str>) -> Result<(), String> {
        let Self { catalog, surroundings, translator, verdicts, .. } = self;
        let mut notices = BTreeSet::new();
        let routers = routers::resolve_all_routers(catalog, surroundings, &mut notices);
        translator.evict_unused_translations();
        // The lower bound of the binary search for an invalid router: `routers[..valid]` passes validation.
        let mut valid = 0;
        while let Some(whole) = rejected_by {
            let mut problem = |routers: &[Router<'_>]| {
                let notices = &mut BTreeSet::new();
                let text = Builder { translator, surroundings, verdicts, notices }.build(routers);
                let problems = named_parts::merged(whole, DOCUMENT_PART_NAME, &text, &Rights::All).err()?;
                problems.into_iter().next().map(|Problem { problem, .. }| problem)
            };
            let Some(mut why) = problem(&routers) else { break };
            let mut invalid = routers.len();
            while valid + 1 < invalid {
                let middle = valid.midpoint(invalid);
                match problem(&routers[..middle]) {
                    Some(found) => (invalid, why) = (middle, found),
                    None => valid = middle,
                }
            }
            let Some(key) = routers.get(valid).map(part::router_key) else { return Err(why) };
            let verdict = match verdicts.remove(&key) {
                None => InvalidRouterAction::Closed(why),
                Some(InvalidRouterAction::Closed(_)) => InvalidRouterAction::LeftOut(why),
                // Validation still fails although this router is already omitted, so the router is not the
                // cause. Give up.
                Some(InvalidRouterAction::LeftOut(_)) => return Err(why),
            };
            // Skip the remaining routers of a container that has too many invalid routers, because each
            // binary search validates the whole configuration several times.
            if verdicts.keys().filter(|(digest, _)| *digest == key.0).count()
                >= INVALID_ROUTERS_PER_CONTAINER_MAX
            {
                let why = "the document refuses several routers of this container";
                for other in routers[valid..].iter().filter(|other| other.entry.digest == key.0) {
                    verdicts.insert(part::router_key(other), InvalidRouterAction::LeftOut(why.to_owned()));
                }
            }
            verdicts.insert(key, verdict);
        }
        let text = Builder { translator, surroundings, verdicts, notices: &mut notices }.build(&routers);
        (self.text, self.notices) = (text.into(), notices);
        Ok(())
    }
}
