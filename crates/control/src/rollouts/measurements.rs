//! The measurements that nodes report to each other, and their sum over the cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use gogate_cluster::{Cluster, state::NodeId};
use gogate_telemetry::outcomes::Outcomes;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{
    canaries::ActiveCanary, canary_analysis::StepMeasurements, change_analysis::TrafficCounts,
    executor::Executor, progress::StepId,
};

/// The topic under which each node reports its measurements.
pub const MEASUREMENTS_TOPIC: &str = "rollout-measurements";

const REPORT_TIMEOUT: Duration = Duration::from_millis(800);

/// After this time without a report, a node is assumed to be dead.
const REPORT_AGE_MAX: Duration = Duration::from_secs(15);

/// The time in which the clients of a node that has returned come back, and receive their first responses.
const RETURN_PERIOD: Duration = Duration::from_secs(15);

/// Fewer requests than this show too little about a change.
const TRAFFIC_REQUESTS_MIN: u64 = 30;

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
    /// The requests of the sticky sessions that began on the stable side during the current step, by route.
    #[serde(default)]
    pub(super) new_stable_sessions: BTreeMap<Arc<str>, Outcomes>,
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

/// The measurements of all nodes that responded.
#[derive(Debug, Default)]
pub struct Measurements {
    nodes: Vec<NodeMeasurements>,
    /// Whether a member has not responded, or has only just returned.
    lacks_report: bool,
}

/// The latest report of each node. It lets a watch retain the evidence of a node that is too busy to respond, which may be the only
/// node with traffic.
#[derive(Default)]
pub(super) struct LatestReports {
    by_node: BTreeMap<NodeId, (Instant, Bytes)>,
    /// The last time at which a member did not respond.
    gap_at: Option<Instant>,
}

impl LatestReports {
    /// Stores the new reports. Returns the report of each node, and whether that report is new.
    fn fill_gaps(&mut self, replies: impl Iterator<Item = (NodeId, Option<Bytes>)>) -> Vec<(Bytes, bool)> {
        self.by_node.retain(|_, (at, _)| at.elapsed() < REPORT_AGE_MAX);
        let reports = replies.filter_map(|(id, json)| {
            let is_fresh = json.is_some();
            if !is_fresh {
                self.gap_at = Some(Instant::now());
            }
            self.by_node.extend(json.map(|json| (id, (Instant::now(), json))));
            Some((self.by_node.get(&id)?.1.clone(), is_fresh))
        });
        reports.collect()
    }

    fn has_recent_gap(&self) -> bool {
        self.gap_at.is_some_and(|at| at.elapsed() < RETURN_PERIOD)
    }
}

/// An old report counts only for watches. A canary needs no such report, because its steps cannot pass without requests.
fn parse_report(json: &[u8], is_fresh: bool) -> Option<NodeMeasurements> {
    let node: NodeMeasurements = serde_json::from_slice(json).ok()?;
    Some(if is_fresh {
        node
    } else {
        NodeMeasurements {
            watches: node.watches,
            secret_watches: node.secret_watches,
            ..NodeMeasurements::default()
        }
    })
}

impl Measurements {
    /// Collects the measurements of all live nodes. A node that does not reply is left out.
    pub async fn gather(cluster: &Cluster) -> Self {
        Self::gather_with(cluster, Executor::default(), &mut LatestReports::default()).await
    }

    pub(super) async fn gather_with(
        cluster: &Cluster,
        executor: Executor,
        latest: &mut LatestReports,
    ) -> Self {
        let replies = cluster.call_live_members(MEASUREMENTS_TOPIC, Bytes::new(), REPORT_TIMEOUT).await;
        let reports = latest.fill_gaps(replies.into_iter().map(|(member, json)| (member.id, json)));
        let lacks_report = latest.has_recent_gap();
        let parse = move || Self {
            nodes: reports.iter().filter_map(|(json, is_fresh)| parse_report(json, *is_fresh)).collect(),
            lacks_report,
        };
        executor.run(parse).await.unwrap_or_default()
    }

    /// Returns the sum of the nodes' recent responses, with which a new change is compared.
    pub fn baseline(&self) -> TrafficCounts {
        sum(self.nodes.iter().map(|node| &node.baseline))
    }

    /// Returns whether the traffic of a watch has vanished together with a node, whose clients may yet return.
    pub(super) fn lacks_traffic(&self, before: &TrafficCounts, after: &TrafficCounts) -> bool {
        self.lacks_report
            && before.routing.total >= TRAFFIC_REQUESTS_MIN
            && after.routing.total < TRAFFIC_REQUESTS_MIN
    }

    pub(crate) fn since_watched(&self, version: u64) -> TrafficCounts {
        sum(self.nodes.iter().filter_map(|node| node.watches.get(&version)))
    }

    pub(super) fn since_rotation(&self, revision: u64) -> TrafficCounts {
        sum(self.nodes.iter().filter_map(|node| node.secret_watches.get(&revision)))
    }

    /// Returns the summed measurements of the recent changes, by version.
    pub fn changes(&self) -> BTreeMap<u64, ChangeMeasurements> {
        let mut changes: BTreeMap<u64, ChangeMeasurements> = BTreeMap::new();
        for (version, change) in self.nodes.iter().flat_map(|node| &node.changes) {
            let sum = changes.entry(*version).or_default();
            sum.before.add(&change.before);
            sum.after.add(&change.after);
        }
        changes
    }

    /// Returns whether the canary's stable side is down, and has served no request in the current step.
    pub(super) fn is_stable_side_gone(&self, canary: &ActiveCanary) -> bool {
        self.nodes.iter().any(|node| node.without_stable_side.contains(canary.route.as_str()))
            && self.current_step(canary).stable.counts.total == 0
    }

    /// Returns the summed measurements of the canary's current step.
    pub fn current_step(&self, canary: &ActiveCanary) -> StepMeasurements {
        let (mut sum, mut new_sessions, route) =
            (StepMeasurements::default(), Outcomes::default(), canary.route.as_str());
        for node in &self.nodes {
            if let Some((id, step)) = node.steps.get(route)
                && canary.step_id.matches(id)
            {
                sum.add(step);
                new_sessions.add(&node.new_stable_sessions.get(route).copied().unwrap_or_default());
            }
        }
        sum.compare_with_new_sessions(new_sessions);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traffic_is_missed_only_if_a_node_is_missing_too() {
        let (mut busy, quiet) = (TrafficCounts::default(), TrafficCounts::default());
        busy.routing.record(200, 100);
        let incomplete = Measurements { lacks_report: true, ..Measurements::default() };
        assert!(
            incomplete.lacks_traffic(&busy, &quiet) && !Measurements::default().lacks_traffic(&busy, &quiet)
        );
        assert!(!incomplete.lacks_traffic(&busy, &busy) && !incomplete.lacks_traffic(&quiet, &quiet));
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_counts_as_missing_for_a_while_after_it_has_returned() {
        let (mut latest, mut gaps) = (LatestReports::default(), Vec::new());
        for responds in [true, false, true, true] {
            latest.fill_gaps([(1, responds.then(Bytes::new))].into_iter());
            gaps.push(latest.has_recent_gap());
            tokio::time::advance(RETURN_PERIOD / 2).await;
        }
        assert_eq!(gaps, [false, true, true, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_report_of_an_unresponsive_node_counts_for_a_while() {
        let (mut latest, report) = (LatestReports::default(), Bytes::from("report"));
        assert_eq!(
            latest.fill_gaps([(1, Some(report.clone())), (2, None)].into_iter()),
            [(report.clone(), true)]
        );
        assert_eq!(latest.fill_gaps([(1, None)].into_iter()), [(report, false)]);
        tokio::time::advance(REPORT_AGE_MAX).await;
        assert_eq!(latest.fill_gaps([(1, None)].into_iter()), []);
    }
}
