//! The replicated progress of a canary.
//!
//! A canary without a record is at its first step, unless its release is the last good one. A record belongs to one release
//! and one fingerprint of the canary's settings, so the progress survives unrelated changes and starts again when these change.

use gogate_cluster::state::{RecordWrite, Records, Table, Verdict};
use gogate_config::document::Canary;
use serde::{Deserialize, Serialize};

use super::{
    definition::{CanaryDefinition, Release},
    releases::Promotions,
};
use crate::records::{RecordTable, Stored, Unreadable};

/// The progress of canaries, by route.
const PROGRESS: RecordTable<Progress> = RecordTable::new(Table::Canaries);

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
    /// Earlier storage formats do not record the release. Their progress applies to any release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) release: Option<Release>,
    /// The state of the canary.
    pub phase: Phase,
    /// The reason why the canary entered this phase.
    pub reason: String,
    /// Whether this value stands in for an unreadable record.
    #[serde(skip)]
    pub(super) is_unreadable: bool,
}

/// Identifies one attempt at one step, so that the measurements of different steps are never mixed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StepId {
    fingerprint: String,
    /// The revision of the progress record, or 0 if the canary has none yet.
    pub(super) revision: u64,
    /// Distinguishes the first steps of successive releases, which have no record. Earlier releases of gogate omit it.
    #[serde(default)]
    release: Option<[u8; 32]>,
}

impl StepId {
    /// Returns whether a node has measured this step.
    pub(super) fn matches(&self, measured: &Self) -> bool {
        (&self.fingerprint, self.revision) == (&measured.fingerprint, measured.revision)
            && (measured.release.is_none() || measured.release == self.release)
    }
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
    /// Returns the progress of `canary`, which names its release if the storage format `has_releases`.
    pub(super) fn new(canary: &CanaryDefinition, has_releases: bool, phase: Phase, reason: String) -> Self {
        Self {
            fingerprint: canary.fingerprint.clone(),
            release: has_releases.then(|| canary.release.clone()),
            phase,
            reason,
            is_unreadable: false,
        }
    }

    /// Returns the progress of a canary whose record is unreadable. The canary receives no requests, because it may have failed.
    pub(super) fn unreadable(canary: &CanaryDefinition, has_releases: bool, record: &Unreadable) -> Self {
        let reason = format!("{record}: retry or promote the canary");
        Self { is_unreadable: true, ..Self::new(canary, has_releases, Phase::Failed, reason) }
    }

    pub(super) fn fingerprint(&self) -> &str {
        &self.fingerprint
    }

    pub(super) fn belongs_to(&self, canary: &CanaryDefinition) -> bool {
        self.fingerprint == canary.fingerprint
            && self.release.as_ref().is_none_or(|own| own.includes(&canary.release))
    }

    /// Returns the write that makes this the progress of the canary of `route`.
    pub(super) fn to_write(&self, route: &str) -> RecordWrite {
        PROGRESS.put(route, self)
    }

    /// Reads the record of `route`, which may belong to an earlier canary.
    pub(super) fn stored(records: &Records, route: &str) -> Result<Option<Self>, Unreadable> {
        Ok(PROGRESS.get(records, route)?.map(|stored| stored.value))
    }

    /// Reads the progress of the `canary` of `route`.
    pub(super) fn read(records: &Records, route: &str, canary: &CanaryDefinition) -> (Self, StepId) {
        let is_last_good = || Promotions::read(records, canary).has_promoted(canary);
        // A release that has added addresses to the last good release says nothing about those it has in common with it.
        let is_undone = |progress: &Self| {
            progress.phase != Phase::Promoted
                && progress.release.as_ref().is_some_and(|own| !canary.release.includes(own))
                && is_last_good()
        };
        let (progress, revision) = match PROGRESS.get(records, route) {
            Ok(Some(Stored { revision, value })) if value.belongs_to(canary) && !is_undone(&value) => {
                (value, revision)
            }
            Ok(_) if is_last_good() => {
                (Self::new(canary, true, Phase::Promoted, "it is the last good release".to_owned()), 0)
            }
            Ok(_) => (Self::new(canary, true, Phase::Running(0), String::new()), 0),
            Err(record) => (Self::unreadable(canary, true, &record), record.revision),
        };
        let release = Some(gogate_config::sha256(canary.release.identity().description));
        (progress, StepId { fingerprint: canary.fingerprint.clone(), revision, release })
    }
}
