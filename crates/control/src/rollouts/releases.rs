//! The replicated record of the releases that canaries have promoted.
//!
//! The last good release is the stable side of the next release, even though the document no longer names it. The record is
//! in the table of canaries, and its key is the name of the last good service, which no route can have.

use std::collections::BTreeSet;

use gogate_cluster::state::{RecordWrite, Records, Registry, Table};
use serde::{Deserialize, Serialize};

use super::{
    definition::{CanaryDefinition, Release},
    release_settings::ReleaseSettings,
};
use crate::records::{RecordTable, Stored, Unreadable};

/// The promoted releases, by last good service.
const PROMOTIONS: RecordTable<Promotions> = RecordTable::new(Table::Canaries);

/// The release before the last one is retained, because an operator can abort the last one after its promotion.
const PROMOTIONS_MAX: usize = 2;

/// The promotions of the canaries that have the same stable service and the same canary service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Promotions {
    newest_first: Vec<Promotion>,
    /// Whether one promoted release has ever replaced another.
    has_successions: bool,
    #[serde(skip)]
    revision: u64,
    /// Whether this value stands in for an unreadable record.
    #[serde(skip)]
    pub(super) is_unreadable: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Promotion {
    release: Release,
    /// The fingerprints of the settings with which canaries have promoted the release.
    fingerprints: BTreeSet<String>,
    /// The settings that the release had when the document last named it. Records from gogate 0.5.0 lack them.
    #[serde(default)]
    settings: Option<ReleaseSettings>,
}

impl Promotions {
    /// Reads the record of `canary`. If the record is unreadable, no release counts as promoted, so that none skips its steps.
    pub(super) fn read(records: &Records, canary: &CanaryDefinition) -> Self {
        match PROMOTIONS.get(records, &canary.last_good_service()) {
            Ok(Some(Stored { revision, value })) => Self { revision, ..value },
            Ok(None) => Self::default(),
            Err(Unreadable { revision, .. }) => Self { revision, is_unreadable: true, ..Self::default() },
        }
    }

    /// Returns whether `canary` needs no steps, because its release is the last one that was promoted.
    ///
    /// Other settings start a canary again, because its service may run another program at the same addresses. That is not so
    /// for labelled instances or after a succession of releases, where the route's own service has probably been shut down.
    pub(super) fn has_promoted(&self, canary: &CanaryDefinition) -> bool {
        self.newest_first.first().is_some_and(|Promotion { release, fingerprints, .. }| {
            release.includes(&canary.release)
                && (self.has_successions
                    || release.subset.is_some()
                    || fingerprints.contains(&canary.fingerprint))
        })
    }

    /// Returns the release with which `canary` is compared, or `None` if that is the route's own service.
    pub(super) fn last_good(&self, canary: &CanaryDefinition) -> Option<&Release> {
        self.newest_first
            .iter()
            .map(|promotion| &promotion.release)
            .find(|release| !release.includes(&canary.release))
    }

    /// Like [`Self::last_good`], but skips a release that was shut down if the release before it still has instances.
    pub(super) fn running_last_good(
        &self,
        canary: &CanaryDefinition,
        registry: &Registry,
    ) -> Option<&Release> {
        let mut releases = self.newest_first.iter().map(|promotion| &promotion.release);
        releases
            .find(|own| !own.includes(&canary.release) && own.has_endpoints(registry))
            .or_else(|| self.last_good(canary))
    }

    /// Returns the write that creates the record, with the route's own service as its only release.
    pub(super) fn begin_with_stable_release(
        canary: &CanaryDefinition,
        settings: ReleaseSettings,
    ) -> Option<RecordWrite> {
        let first = Promotion {
            release: canary.stable_release.clone()?,
            fingerprints: BTreeSet::new(),
            settings: Some(settings),
        };
        let promotions = Self { newest_first: vec![first], ..Self::default() };
        Some(PROMOTIONS.put(canary.last_good_service(), &promotions).if_revision(0))
    }

    pub(super) fn contains(&self, release: &Release) -> bool {
        self.newest_first.iter().any(|promotion| promotion.release.includes(release))
    }

    pub(super) fn settings_of(&self, release: &Release) -> Option<&ReleaseSettings> {
        self.newest_first.iter().find(|promotion| promotion.release == *release)?.settings.as_ref()
    }

    /// Returns the write that makes the record agree with all its `canaries`, or `None` if it does already. Each canary comes
    /// with whether it is promoted.
    pub(super) fn update(&self, canaries: &[(&CanaryDefinition, bool)]) -> Option<RecordWrite> {
        let mut next = self.clone();
        let promoted: Vec<_> =
            canaries.iter().filter(|(_, is_promoted)| *is_promoted).map(|(canary, _)| *canary).collect();
        let is_newest = |canary: &CanaryDefinition| {
            self.newest_first.first().is_some_and(|newest| newest.release.includes(&canary.release))
        };
        // The newest entry is either written again below, or its promotion has been withdrawn.
        let is_newest_in_use = canaries.iter().any(|(canary, _)| is_newest(canary));
        if is_newest_in_use {
            next.newest_first.remove(0);
        }
        if let Some(CanaryDefinition { release, service_settings, .. }) =
            promoted.iter().find(|canary| is_newest(canary)).or(promoted.first())
        {
            let same = promoted.iter().filter(|canary| canary.release == *release);
            let fingerprints = same.map(|canary| canary.fingerprint.clone()).collect();
            next.newest_first.retain(|older| !older.release.includes(release));
            next.newest_first.insert(
                0,
                Promotion { release: release.clone(), fingerprints, settings: service_settings.clone() },
            );
            next.newest_first.truncate(PROMOTIONS_MAX);
            next.has_successions |= next.newest_first.len() > 1;
        }
        let key = canaries.first()?.0.last_good_service();
        (next != *self).then(|| PROMOTIONS.put(key, &next).if_revision(self.revision))
    }
}
