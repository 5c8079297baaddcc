//! The measurements that nodes report to each other, and their sum over the cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use gogate_cluster::Cluster;
use serde::{Deserialize, Serialize};

use super::{
    canaries::ActiveCanary, canary_analysis::StepMeasurements, change_analysis::TrafficCounts,
    executor::Executor, progress::StepId,
};

/// The topic under which each node reports its measurements.
pub const MEASUREMENTS_TOPIC: &str = "rollout-measurements";

const REPORT_TIMEOUT: Duration = Duration::from_millis(800);

/// The measurements of one node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct NodeMeasurements {
    /// The present behaviour of each route.
    pub(super) baseline: TrafficCounts,
    /// The responses since each watched version became active, by version.
    pub(super) watches: BTreeMap<u64, TrafficCounts>,
    /// The responses since each watched rotation of a secret began, by the revision of its record.
    #[serde(default)]
    pub(super) secret_watches: BTreeMap<u64, TrafficCounts>,
    /// The responses around the latest activations, by version.
    pub(super) changes: BTreeMap<u64, ChangeMeasurements>,
    /// The current step of each running canary, by route.
    pub(super) steps: BTreeMap<Arc<str>, (StepId, StepMeasurements)>,
    /// The routes in `steps` whose stable side has no usable endpoint.
    #[serde(default)]
    pub(super) without_stable_side: BTreeSet<Arc<str>>,
}

/// The responses shortly before and after the activation of a version.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ChangeMeasurements {
    /// The responses before the activation.
    pub before: TrafficCounts,
    /// The responses in the first 30 seconds after the activation, or until the next activation if that is earlier.
    pub after: TrafficCounts,
    pub(super) age: Duration,
}

/// The measurements of all nodes that responded. A missing node only makes the samples smaller.
#[derive(Debug, Default)]
pub struct Measurements(Vec<NodeMeasurements>);

impl Measurements {
    /// Collects the measurements of all live nodes. A node that does not reply is left out.
    pub async fn gather(cluster: &Cluster) -> Self {
        Self::gather_with(cluster, Executor::default()).await
    }

    pub(super) async fn gather_with(cluster: &Cluster, executor: Executor) -> Self {
        let replies = cluster.call_live_members(MEASUREMENTS_TOPIC, Bytes::new(), REPORT_TIMEOUT).await;
        let parse = move || {
            Self(replies.into_iter().filter_map(|(_, json)| serde_json::from_slice(&json?).ok()).collect())
        };
        executor.run(parse).await.unwrap_or_default()
    }

    /// Returns the sum of the nodes' recent responses, with which a new change is compared.
    pub fn baseline(&self) -> TrafficCounts {
        sum(self.0.iter().map(|node| &node.baseline))
    }

    pub(crate) fn since_watched(&self, version: u64) -> TrafficCounts {
        sum(self.0.iter().filter_map(|node| node.watches.get(&version)))
    }

    pub(super) fn since_rotation(&self, revision: u64) -> TrafficCounts {
        sum(self.0.iter().filter_map(|node| node.secret_watches.get(&revision)))
    }

    /// Returns the summed measurements of the recent changes, by version.
    pub fn changes(&self) -> BTreeMap<u64, ChangeMeasurements> {
        let mut changes: BTreeMap<u64, ChangeMeasurements> = BTreeMap::new();
        for (version, change) in self.0.iter().flat_map(|node| &node.changes) {
            let sum = changes.entry(*version).or_default();
            sum.before.add(&change.before);
            sum.after.add(&change.after);
        }
        changes
    }

    /// Returns whether the canary's stable side is down, and has served no request in the current step.
    pub(super) fn is_stable_side_gone(&self, canary: &ActiveCanary) -> bool {
        self.0.iter().any(|node| node.without_stable_side.contains(canary.route.as_str()))
            && self.current_step(canary).stable.counts.total == 0
    }

    /// Returns the summed measurements of the canary's current step.
    pub fn current_step(&self, canary: &ActiveCanary) -> StepMeasurements {
        let mut sum = StepMeasurements::default();
        for (id, step) in self.0.iter().filter_map(|node| node.steps.get(canary.route.as_str())) {
            if canary.step_id.matches(id) {
                sum.add(step);
            }
        }
        sum
    }
}

/// Returns the report of a node that has measured only these steps, as the cluster's simulation does.
pub fn encode_report<'a>(steps: impl Iterator<Item = (&'a ActiveCanary, StepMeasurements)>) -> Bytes {
    let steps =
        steps.map(|(canary, step)| (canary.route.as_str().into(), (canary.step_id.clone(), step))).collect();
    serde_json::to_vec(&NodeMeasurements { steps, ..NodeMeasurements::default() }).unwrap_or_default().into()
}

fn sum<'a>(all: impl Iterator<Item = &'a TrafficCounts>) -> TrafficCounts {
    let mut sum = TrafficCounts::default();
    all.for_each(|counts| sum.add(counts));
    sum
}
