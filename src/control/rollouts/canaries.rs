//! The replicated progress of canaries.
//!
//! A canary without a record is at its first step. A record belongs to one fingerprint of the canary's
//! settings, so the progress survives unrelated changes and starts again when the settings change.

use gogate_cluster::{
    Cluster,
    state::{Cause, Command, Decision, RecordWrite, RolloutStep, State, Table, Verdict},
};
use serde::{Deserialize, Serialize};

use super::outline::{CanaryDefinition, OutlineCache, may_have_canaries};
use crate::{clock::wall_clock_ms, config::document::Canary, proxy::RoutingTable};

/// The topic under which a node reports the record revision that its proxy follows.
pub(crate) const ENFORCEMENT_TOPIC: &str = "canaries";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Phase {
    /// The canary is at the step with this zero-based number.
    Running(usize),
    Promoted,
    Failed,
    Aborted,
}

/// The value of a record in [`Table::Canaries`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Progress {
    fingerprint: String,
    pub(crate) phase: Phase,
    pub(crate) reason: String,
}

/// Identifies one attempt at one step, so that the measurements of different steps are never mixed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StepId {
    fingerprint: String,
    /// The revision of the progress record, or 0 if the canary has none yet.
    revision: u64,
}

/// A canary of the active document, with its progress.
#[derive(Debug)]
pub(crate) struct ActiveCanary {
    pub(crate) route: String,
    pub(crate) part: Option<String>,
    pub(crate) definition: CanaryDefinition,
    pub(crate) progress: Progress,
    pub(crate) step_id: StepId,
    version: u64,
    /// The revision of the route's record, which may belong to an earlier canary.
    record_revision: u64,
}

/// The canaries of the active document.
#[derive(Debug, Default)]
pub(crate) struct Canaries {
    pub(crate) active: Vec<ActiveCanary>,
    /// The removals of the records whose canary has changed or no longer exists.
    pub(super) obsolete: Vec<RecordWrite>,
}

impl Phase {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Running(_) => "running",
            Self::Promoted => "promoted",
            Self::Failed => "failed",
            Self::Aborted => "aborted",
        }
    }

    pub(crate) fn percent(self, settings: &Canary) -> u32 {
        match self {
            Self::Running(step) => settings.steps.get(step).copied().unwrap_or(0),
            Self::Promoted => 100,
            Self::Failed | Self::Aborted => 0,
        }
    }

    fn verdict(self) -> Verdict {
        match self {
            Self::Running(0) => Verdict::Restarted,
            Self::Running(_) => Verdict::Advanced,
            Self::Promoted => Verdict::Promoted,
            Self::Failed => Verdict::Failed,
            Self::Aborted => Verdict::Aborted,
        }
    }
}

impl Progress {
    /// Reads the progress of the canary with this fingerprint.
    pub(super) fn read(state: &State, route: &str, fingerprint: &str) -> (Self, StepId) {
        let stored = state.records().get(Table::Canaries, route).and_then(|record| {
            let progress: Self = serde_json::from_slice(&record.value).ok()?;
            (progress.fingerprint == fingerprint).then_some((progress, record.revision))
        });
        let first =
            || Self { fingerprint: fingerprint.to_owned(), phase: Phase::Running(0), reason: String::new() };
        let (progress, revision) = stored.unwrap_or_else(|| (first(), 0));
        (progress, StepId { fingerprint: fingerprint.to_owned(), revision })
    }
}

/// Sets the percentages of the table's canaries from their progress.
pub(super) fn update_percentages(state: &State, table: &RoutingTable) {
    let is_current = table.version() == state.documents().current_version();
    for split in table.canaries() {
        let (progress, step_id) = Progress::read(state, &split.route, &split.fingerprint);
        // The record of an outdated table's canary may have been removed, which must not restart that canary.
        if is_current || step_id.revision > 0 {
            split.set_percent(progress.phase.percent(&split.settings));
        }
    }
}

impl Canaries {
    /// Reads the canaries from this node's state. They come from the document instead of the routing table,
    /// because a node's table lacks the routes that cannot run on that node.
    pub(crate) async fn read(cluster: &Cluster, outlines: &OutlineCache) -> Option<Self> {
        let current = cluster.read(|state| state.documents().current().cloned())?;
        let outline = if may_have_canaries(&current.content) {
            outlines.get(&current).await?
        } else {
            Default::default()
        };
        Some(cluster.read(|state| {
            let active = outline.canaries.iter().map(|(route, definition)| {
                let (progress, step_id) = Progress::read(state, route, &definition.fingerprint);
                ActiveCanary {
                    route: route.clone(),
                    part: outline.owner_of_route(route).map(str::to_owned),
                    definition: definition.clone(),
                    progress,
                    step_id,
                    version: current.version,
                    record_revision: state
                        .records()
                        .get(Table::Canaries, route)
                        .map_or(0, |record| record.revision),
                }
            });
            let is_obsolete = |route: &str| {
                let is_other =
                    |own: &CanaryDefinition| Progress::read(state, route, &own.fingerprint).1.revision == 0;
                state.documents().current_version() == current.version
                    && outline.canaries.get(route).is_none_or(is_other)
            };
            let obsolete = state.records().iter(Table::Canaries).filter(|(route, _)| is_obsolete(route));
            let obsolete = obsolete.map(|(route, record)| {
                RecordWrite::remove(Table::Canaries, route.clone()).if_revision(record.revision)
            });
            Self { active: active.collect(), obsolete: obsolete.collect() }
        }))
    }
}

impl ActiveCanary {
    /// Returns the command that moves the canary to `phase`, unless another decision comes first.
    pub(crate) fn transition(&self, phase: Phase, cause: Cause, reason: String) -> Command {
        let progress =
            Progress { fingerprint: self.definition.fingerprint.clone(), phase, reason: reason.clone() };
        let value = serde_json::to_vec(&progress).expect("strings and numbers always serialize");
        let write =
            RecordWrite::put(Table::Canaries, self.route.as_str(), value).if_revision(self.record_revision);
        let (version, route) = (self.version, Some(self.route.clone()));
        let decision =
            Decision { version, route, verdict: phase.verdict(), cause, reason, at_ms: wall_clock_ms() };
        Command::Rollout {
            step: RolloutStep::DecideCanary(decision),
            command: Box::new(Command::WriteRecords(vec![write])),
        }
    }
}
