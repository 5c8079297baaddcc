//! The replicated progress of a canary.
//!
//! A canary without a record is at its first step. A record belongs to one fingerprint of the canary's
//! settings, so the progress survives unrelated changes and starts again when the settings change.

use gogate_cluster::state::{RecordWrite, State, Table, Verdict};
use gogate_config::document::Canary;
use serde::{Deserialize, Serialize};

/// The state of a canary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// The canary is at the step with this zero-based number.
    Running(usize),
    /// The canary receives all requests.
    Promoted,
    /// The analysis has rejected the canary, which receives no requests.
    Failed,
    /// An operator has stopped the canary, which receives no requests.
    Aborted,
}

/// The value of a record in [`Table::Canaries`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Progress {
    fingerprint: String,
    /// The state of the canary.
    pub phase: Phase,
    /// The reason why the canary entered this phase.
    pub reason: String,
}

/// Identifies one attempt at one step, so that the measurements of different steps are never mixed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StepId {
    fingerprint: String,
    /// The revision of the progress record, or 0 if the canary has none yet.
    pub(super) revision: u64,
}

impl Phase {
    /// Returns the name that the admin API uses.
    pub fn name(self) -> &'static str {
        match self {
            Self::Running(_) => "running",
            Self::Promoted => "promoted",
            Self::Failed => "failed",
            Self::Aborted => "aborted",
        }
    }

    /// Returns the percentage of requests that the canary receives in this phase.
    pub fn percent(self, settings: &Canary) -> u32 {
        match self {
            Self::Running(step) => settings.steps.get(step).copied().unwrap_or(0),
            Self::Promoted => 100,
            Self::Failed | Self::Aborted => 0,
        }
    }

    pub(super) fn verdict(self) -> Verdict {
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
    pub(super) fn new(fingerprint: &str, phase: Phase, reason: String) -> Self {
        Self { fingerprint: fingerprint.to_owned(), phase, reason }
    }

    pub(super) fn fingerprint(&self) -> &str {
        &self.fingerprint
    }

    /// Returns the write that makes this the progress of the canary of `route`.
    pub(super) fn to_write(&self, route: &str) -> RecordWrite {
        let value = serde_json::to_vec(self).expect("strings and numbers always serialize");
        RecordWrite::put(Table::Canaries, route, value)
    }

    /// Reads the record of `route`, which may belong to an earlier canary.
    pub(super) fn stored(state: &State, route: &str) -> Option<Self> {
        serde_json::from_slice(&state.records().get(Table::Canaries, route)?.value).ok()
    }

    /// Reads the progress of the canary with this fingerprint.
    pub(super) fn read(state: &State, route: &str, fingerprint: &str) -> (Self, StepId) {
        let stored = state.records().get(Table::Canaries, route).and_then(|record| {
            let progress: Self = serde_json::from_slice(&record.value).ok()?;
            (progress.fingerprint == fingerprint).then_some((progress, record.revision))
        });
        let first = || Self::new(fingerprint, Phase::Running(0), String::new());
        let (progress, revision) = stored.unwrap_or_else(|| (first(), 0));
        (progress, StepId { fingerprint: fingerprint.to_owned(), revision })
    }
}
