//! Counts this node's responses for watches, canaries and recent changes.
//!
//! The counts are in each node's memory, so a new leader continues with the evidence that the nodes have.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use gogate_cluster::{
    Cluster,
    state::{State, Table},
};
use gogate_proxy::{Proxy, RoutingTable};
use gogate_telemetry::outcomes::{ErrorClass, NEW_SESSIONS_SUFFIX, RouteOutcomes};
use parking_lot::Mutex;
use tokio::{
    task::spawn_blocking,
    time::{Instant, MissedTickBehavior},
};

use super::{
    change_analysis::{RecentTraffic, TrafficCounts},
    definition::{CanaryDefinition, Release},
    measurements::{ChangeMeasurements, MEASUREMENTS_TOPIC, NodeMeasurements},
    progress::{Phase, Progress},
};

const INTERVAL: Duration = Duration::from_secs(1);

/// Errors that begin later than this after an activation are not attributed to it, unless it is watched.
const ATTRIBUTION_PERIOD: Duration = Duration::from_secs(30);

/// The number and the maximum age of the activations whose measurements are retained.
const CHANGES_MAX: usize = 4;
const CHANGE_AGE_MAX: Duration = Duration::from_secs(3600);

#[derive(Debug, Default)]
pub struct Recorder(Mutex<Recording>);

#[derive(Debug, Default)]
struct Recording {
    recent: RecentTraffic,
    /// The responses that have not been added to `recent` yet.
    interval: TrafficCounts,
    measurements: NodeMeasurements,
    /// The release of each route's canary, on which the measurements of its current step were taken.
    releases: BTreeMap<Arc<str>, Release>,
    /// The version that the proxy runs or is about to run.
    version: u64,
    collected_at: Option<Instant>,
}

impl Recorder {
    /// Records the responses, and reports them to other nodes. Never returns.
    pub async fn run(self: Arc<Self>, cluster: Cluster, proxy: Arc<Proxy>) {
        let (recorder, source) = (self.clone(), proxy.clone());
        cluster.serve_calls(MEASUREMENTS_TOPIC, move |_| recorder.clone().report(source.clone()));
        let (mut revisions, mut followed) = (cluster.record_revisions(), [0; 2]);
        let mut ticks = tokio::time::interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let is_tick = tokio::select! {
                _ = ticks.tick() => true,
                Ok(()) = revisions.changed() => false,
            };
            let revision = cluster.read(|state| {
                [Table::Canaries, Table::SecretWatches].map(|table| state.records().table_revision(table))
            });
            if !is_tick && revision == followed {
                continue;
            }
            self.collect(&proxy).await;
            let (table, mut recording) = (proxy.table(), self.0.lock());
            if is_tick {
                recording.end_interval();
            }
            cluster.read(|state| recording.follow(state, &table));
            followed = revision;
        }
    }

    /// Returns how long the current step of each running canary has lasted on this node, by route.
    pub fn step_ages(&self) -> BTreeMap<Arc<str>, Duration> {
        self.0.lock().measurements.steps.iter().map(|(route, (_, step))| (route.clone(), step.age)).collect()
    }

    /// Prepares the measurements immediately before `table` is published.
    pub(crate) async fn before_activation(&self, cluster: &Cluster, proxy: &Proxy, table: &RoutingTable) {
        self.collect(proxy).await;
        let mut recording = self.0.lock();
        recording.begin_version(table.version());
        cluster.read(|state| recording.follow(state, table));
    }

    async fn collect(&self, proxy: &Proxy) {
        let outcomes = proxy.take_outcomes().await;
        self.0.lock().add(&outcomes, &proxy.table());
    }

    async fn report(self: Arc<Self>, proxy: Arc<Proxy>) -> Bytes {
        self.collect(&proxy).await;
        let encode = move || {
            let report = self.0.lock().report();
            serde_json::to_vec(&report).unwrap_or_default()
        };
        spawn_blocking(encode).await.unwrap_or_default().into()
    }
}

impl Recording {
    fn add(&mut self, outcomes: &[RouteOutcomes], table: &RoutingTable) {
        let elapsed = self.collected_at.replace(Instant::now()).map(|at| at.elapsed()).unwrap_or_default();
        let mut traffic = TrafficCounts::default();
        outcomes
            .iter()
            .filter(|row| !row.route.ends_with(NEW_SESSIONS_SUFFIX))
            .for_each(|row| traffic.record(&row.route, &row.outcomes.counts));
        self.interval.add(&traffic);
        let NodeMeasurements { watches, secret_watches, .. } = &mut self.measurements;
        watches.values_mut().chain(secret_watches.values_mut()).for_each(|watch| {
            watch.advance(elapsed);
            watch.add(&traffic);
        });
        self.measurements.changes.retain(|version, change| {
            if *version == self.version && change.age < ATTRIBUTION_PERIOD {
                change.after.add(&traffic);
            }
            change.age += elapsed;
            change.age < CHANGE_AGE_MAX
        });
        self.measurements.without_stable_side.clear();
        for split in table.canaries() {
            let Some((_, step)) = self.measurements.steps.get_mut(&split.route) else { continue };
            step.age += elapsed;
            let is_stable_up = split.can_stable_side_serve(&table.upstreams);
            if !is_stable_up {
                self.measurements.without_stable_side.insert(Arc::clone(&split.route));
            }
            step.has_endpoints = split.has_endpoints(&table.upstreams);
            if !step.has_endpoints {
                continue;
            }
            step.elapsed += elapsed;
            for row in outcomes
                .iter()
                .filter(|row| row.route.strip_suffix(NEW_SESSIONS_SUFFIX) == Some(&split.route))
            {
                if is_stable_up && *row.service != *split.settings.service {
                    self.measurements
                        .new_stable_sessions
                        .entry(Arc::clone(&split.route))
                        .or_default()
                        .add(&row.outcomes);
                }
            }
            for row in outcomes.iter().filter(|row| row.route == split.route && !row.service.is_empty()) {
                if *row.service == *split.settings.service {
                    step.canary.add(&row.outcomes);
                } else if is_stable_up
                    || row.outcomes.counts.errors(ErrorClass::Server) < row.outcomes.counts.total
                {
                    // The errors of a stable side that is down must not excuse those of the canary.
                    step.stable.add(&row.outcomes);
                }
            }
        }
    }

    fn end_interval(&mut self) {
        self.recent.push(std::mem::take(&mut self.interval));
    }

    fn begin_version(&mut self, version: u64) {
        let previous = std::mem::replace(&mut self.version, version);
        if previous == 0 || previous == version {
            return;
        }
        self.end_interval();
        let (before, changes) = (self.recent.baseline(&self.interval), &mut self.measurements.changes);
        changes.insert(version, ChangeMeasurements { before, ..ChangeMeasurements::default() });
        if changes.len() > CHANGES_MAX {
            changes.pop_first();
        }
    }

    /// Starts and ends measurements as the replicated state requires.
    fn follow(&mut self, state: &State, table: &RoutingTable) {
        if table.version() != self.version {
            return;
        }
        let NodeMeasurements { watches, secret_watches, steps, new_stable_sessions, .. } =
            &mut self.measurements;
        let watched = state
            .rollouts()
            .trials()
            .filter(|trial| trial.terms.watch_ms.is_some() && trial.version <= table.version());
        *watches = watched
            .map(|trial| (trial.version, watches.remove(&trial.version).unwrap_or_default()))
            .collect();
        let rotations = state.records().iter(Table::SecretWatches).map(|(_, record)| record.revision);
        *secret_watches = rotations
            .map(|revision| (revision, secret_watches.remove(&revision).unwrap_or_default()))
            .collect();
        let mut measured_releases = std::mem::take(&mut self.releases);
        let running = table.canaries().iter().filter_map(|split| {
            // A release must not pass a step on its predecessor's results.
            let canary = CanaryDefinition::of_split(split, table);
            if measured_releases.remove(&split.route).as_ref() != Some(&canary.release) {
                steps.remove(&split.route);
            }
            let (progress, id) = Progress::read(state.records(), &split.route, &canary);
            self.releases.insert(split.route.clone(), canary.release);
            let step = steps.remove(&split.route).filter(|(measured, _)| *measured == id);
            matches!(progress.phase, Phase::Running(_))
                .then(|| (split.route.clone(), step.unwrap_or((id, Default::default()))))
        });
        *steps = running.collect();
        new_stable_sessions.retain(|route, _| steps.get(route).is_some_and(|(_, step)| !step.age.is_zero()));
    }

    fn report(&self) -> NodeMeasurements {
        NodeMeasurements { baseline: self.recent.baseline(&self.interval), ..self.measurements.clone() }
    }
}
