//! Relates the canaries of the active document to their replicated progress.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use gogate_cluster::{
    Cluster,
    state::{Cause, Command, Decision, RELEASES_SINCE, RecordWrite, Records, RolloutStep, Table},
};
use gogate_config::document::is_last_good_service;
use gogate_proxy::{CanarySplit, RoutingTable};
use gogate_telemetry::clock::wall_clock_ms;

use super::{
    definition::{CanaryDefinition, Release},
    outline::OutlineCache,
    past_canaries,
    progress::{Phase, Progress, StepId},
    releases::Promotions,
};
use crate::running_index::RunningIndex;

/// The topic under which a node reports the record revision that its proxy follows.
pub const ENFORCEMENT_TOPIC: &str = "canaries";

/// Maximum number of further routes that the reason of a decision names.
const NAMED_ROUTES_MAX: usize = 5;

/// A canary of the active document, with its progress.
#[derive(Debug)]
pub struct ActiveCanary {
    /// The name of the route.
    pub route: String,
    /// The part of the gateway document to which the route belongs.
    pub part: Option<String>,
    /// The settings of the canary.
    pub definition: CanaryDefinition,
    /// The phase that the canary has reached.
    pub progress: Progress,
    /// The release that replaces the route's own service as the stable side, if there is one.
    pub last_good: Option<Release>,
    pub(crate) step_id: StepId,
    /// Whether the release is among those that have been promoted last.
    pub(super) was_promoted: bool,
}

/// The canaries of the active document.
#[derive(Debug, Default)]
pub struct Canaries {
    /// The canaries, sorted by route.
    pub active: Vec<ActiveCanary>,
    pub(super) version: u64,
    /// Whether `version` was still the active version when the records were read.
    is_current: bool,
    records: Records,
    has_releases: bool,
}

/// Returns the routes of `table` whose canary has failed.
pub fn failed_routes(records: &Records, table: &RoutingTable) -> BTreeSet<Arc<str>> {
    let phase_of = |split: &CanarySplit| {
        Progress::read(records, &split.route, &CanaryDefinition::of_split(split, table)).0.phase
    };
    let failed = table.canaries().iter().filter(|split| phase_of(split) == Phase::Failed);
    failed.map(|split| Arc::clone(&split.route)).collect()
}

impl ActiveCanary {
    /// Returns whether both canaries test the same release for the same team.
    pub fn has_same_release(&self, other: &Self) -> bool {
        self.part == other.part && self.definition.release == other.definition.release
    }
}

impl Canaries {
    /// Reads the canaries from this node's state. They come from the document instead of the routing table,
    /// because a node's table lacks the routes that cannot run on that node.
    pub async fn read(cluster: &Cluster, outlines: &OutlineCache, index: &RunningIndex) -> Option<Self> {
        let current = cluster.read(|state| state.documents().stored_current().cloned())?;
        let outline = outlines.for_canaries(&current, index).await?;
        let (records, version, format) = cluster
            .read(|state| (state.records().clone(), state.documents().current_version(), state.format()));
        let active = outline.canaries.iter().map(|(route, definition)| {
            let promotions = Promotions::read(&records, definition);
            let (progress, step_id) = Progress::read(&records, route, definition);
            ActiveCanary {
                route: route.clone(),
                part: outline.owner_of_route(route).map(str::to_owned),
                last_good: cluster
                    .read(|state| promotions.running_last_good(definition, state.registry()).cloned()),
                definition: definition.clone(),
                progress,
                step_id,
                was_promoted: promotions.contains(&definition.release),
            }
        });
        Some(Self {
            active: active.collect(),
            version: current.version,
            is_current: version == current.version,
            records,
            has_releases: format >= RELEASES_SINCE,
        })
    }

    /// Returns the command that moves the `moved` canaries to `phase` together, unless another decision comes first. The
    /// decision is recorded for the first of them. Returns `None` if there is none.
    pub fn transition(
        &self,
        moved: &[&ActiveCanary],
        phase: Phase,
        cause: Cause,
        mut reason: String,
    ) -> Option<Command> {
        let (first, others) = moved.split_first()?;
        if !others.is_empty() {
            let names: Vec<_> =
                others.iter().take(NAMED_ROUTES_MAX).map(|other| format!("`{}`", other.route)).collect();
            let more = if others.len() > names.len() { " and more" } else { "" };
            reason = format!("{reason} (route `{}`, together with {}{more})", first.route, names.join(", "));
        }
        let mut writes: Vec<_> =
            moved.iter().map(|canary| self.write_progress(canary, phase, reason.clone())).collect();
        let routes: BTreeSet<_> = moved.iter().map(|canary| &canary.route).collect();
        let moved_to = |own: &ActiveCanary| routes.contains(&own.route).then_some(phase);
        writes.extend(self.update_promotions(moved_to, cause == Cause::Operator));
        let (version, route) = (self.version, Some(first.route.clone()));
        let decision =
            Decision { version, route, verdict: phase.verdict(), cause, reason, at_ms: wall_clock_ms() };
        Some(Command::Rollout {
            step: RolloutStep::DecideCanary(decision),
            command: Box::new(Command::WriteRecords(writes)),
        })
    }

    /// Returns the command that makes the releases that were promoted before `canary` left the document its stable side again.
    pub(super) fn revive_promotions(&self, canary: &ActiveCanary) -> Option<Command> {
        let write = past_canaries::revive_promotions(&self.records, &canary.definition.last_good_service())?;
        Some(Command::WriteRecords(vec![write]))
    }

    fn write_progress(&self, canary: &ActiveCanary, phase: Phase, reason: String) -> RecordWrite {
        let revision = self.records.get(Table::Canaries, &canary.route).map_or(0, |record| record.revision);
        Progress::new(&canary.definition, self.has_releases, phase, reason)
            .to_write(&canary.route)
            .if_revision(revision)
    }

    /// Returns the writes that make the promoted releases agree with the canaries. `moved_to` returns the new phase of a canary
    /// that is changing its phase. Only a decision `by_operator` replaces an unreadable record.
    fn update_promotions(
        &self,
        moved_to: impl Fn(&ActiveCanary) -> Option<Phase>,
        by_operator: bool,
    ) -> Vec<RecordWrite> {
        let mut groups: BTreeMap<String, Vec<_>> = BTreeMap::new();
        for canary in self.active.iter().filter(|_| self.has_releases) {
            // Unreadable progress must not withdraw a promotion.
            let stored = (!canary.progress.is_unreadable).then_some(canary.progress.phase);
            let Some(phase) = moved_to(canary).or(stored) else { continue };
            let promotions = Promotions::read(&self.records, &canary.definition);
            if promotions.is_unreadable && !by_operator {
                continue;
            }
            // A release that new settings have started again stays the last good one, unless it fails or is aborted.
            if matches!(phase, Phase::Running(_)) && !promotions.has_promoted(&canary.definition) {
                continue;
            }
            let member = (&canary.definition, phase == Phase::Promoted);
            groups.entry(canary.definition.last_good_service()).or_default().push(member);
        }
        groups
            .values()
            .filter_map(|group| Promotions::read(&self.records, group[0].0).update(group))
            .collect()
    }

    /// Returns the writes that retain the records of changed or removed canaries for a rollback, and the writes that make the
    /// table of canaries agree with the document.
    pub(super) fn reconcile(&self) -> [Vec<RecordWrite>; 2] {
        let (mut past, mut writes) = (Vec::new(), Vec::new());
        if !self.is_current {
            return [past, writes];
        }
        let with_record = self
            .active
            .iter()
            .filter(|canary| canary.step_id.revision > 0)
            .map(|canary| canary.route.clone());
        let in_use: BTreeSet<_> =
            with_record.chain(self.active.iter().map(|own| own.definition.last_good_service())).collect();
        for (key, record) in self.records.iter(Table::Canaries).filter(|(key, _)| !in_use.contains(&***key)) {
            writes.push(RecordWrite::remove(Table::Canaries, key.clone()).if_revision(record.revision));
            past.extend(match is_last_good_service(key) {
                true => Some(past_canaries::retain_promotions(key, record)),
                false => Progress::stored(&self.records, key)
                    .ok()
                    .flatten()
                    .and_then(|own| past_canaries::retain(key, own, self.version)),
            });
        }
        // The removals come first, because they can concern the same routes.
        if writes.is_empty() && self.has_releases {
            let lacks_record = |canary: &&ActiveCanary| match canary.step_id.revision {
                _ if canary.progress.is_unreadable => false,
                0 => canary.progress.phase == Phase::Promoted,
                _ => canary.progress.release.as_ref().is_none_or(Release::is_incomplete),
            };
            let incomplete = self.active.iter().filter(lacks_record);
            writes.extend(
                incomplete
                    .map(|own| self.write_progress(own, own.progress.phase, own.progress.reason.clone())),
            );
            writes.extend(self.update_promotions(|_| None, false));
        }
        [past, writes]
    }
}

#[cfg(test)]
mod tests {
    use gogate_cluster::state::State;

    use super::*;
    use crate::{records::state_with, rollouts::outline::Outline};

    const DOCUMENT: &str = "listeners: { web: { address: '127.0.0.1:8080' } }\n\
        services: { old: { endpoints: ['10.0.0.1:80'] }, new: { endpoints: ['10.0.0.2:80'] } }\n\
        routes: [{ name: shop, service: old, canary: { service: new, steps: [5], interval: 1h } }]";

    fn definition() -> CanaryDefinition {
        Outline::parse(DOCUMENT).canaries["shop"].clone()
    }

    fn canaries_of(state: &State) -> Canaries {
        let (definition, records) = (definition(), state.records().clone());
        let (progress, step_id) = Progress::read(&records, "shop", &definition);
        let canary = ActiveCanary {
            route: "shop".into(),
            part: None,
            definition,
            progress,
            last_good: None,
            step_id,
            was_promoted: false,
        };
        Canaries { active: vec![canary], version: 1, is_current: true, records, has_releases: true }
    }

    fn promote(state: &mut State, cause: Cause) {
        let canaries = canaries_of(state);
        let command = canaries.transition(&[&canaries.active[0]], Phase::Promoted, cause, String::new());
        let Some(Command::Rollout { command, .. }) = command else { panic!("no decision") };
        state.apply(*command, 0, &mut Vec::new());
    }

    #[test]
    fn a_canary_with_unreadable_progress_gets_no_requests_until_an_operator_decides() {
        let mut state = state_with([RecordWrite::put(Table::Canaries, "shop", "?")]);
        let canaries = canaries_of(&state);
        assert_eq!(canaries.active[0].progress.phase, Phase::Failed);
        assert!(canaries.reconcile().iter().all(Vec::is_empty));
        promote(&mut state, Cause::Operator);
        assert_eq!(canaries_of(&state).active[0].progress.phase, Phase::Promoted);
    }

    #[test]
    fn only_an_operator_replaces_unreadable_promotions() {
        let mut state =
            state_with([RecordWrite::put(Table::Canaries, definition().last_good_service(), "?")]);
        promote(&mut state, Cause::Healthy);
        assert!(Promotions::read(state.records(), &definition()).is_unreadable);
        assert!(canaries_of(&state).reconcile().iter().all(Vec::is_empty));
        promote(&mut state, Cause::Operator);
        assert!(Promotions::read(state.records(), &definition()).has_promoted(&definition()));
    }
}
