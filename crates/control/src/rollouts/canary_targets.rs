//! Updates a routing table with each canary's share of the traffic, and with the endpoints and settings of its promoted releases.

use std::{collections::BTreeMap, sync::Arc};

use gogate_cluster::state::{Instance, State};
use gogate_config::document::{Endpoint, Service, declared_name, last_good_settings};
use gogate_proxy::{CanarySplit, ReleaseIdentity, RoutingTable};

use super::{
    definition::CanaryDefinition,
    progress::{Phase, Progress},
    release_settings::ReleaseSettings,
    releases::Promotions,
};
use crate::secrets::stored::StoredSecrets;

/// The values that the canaries of one routing table should have.
#[derive(Default)]
pub(crate) struct CanaryTargets {
    percentages: Vec<(Arc<CanarySplit>, u32)>,
    /// The last good services by name.
    releases: BTreeMap<String, LastGoodService>,
}

struct LastGoodService {
    /// The release, or `None` if the service is not in use.
    release: Option<ReleaseIdentity>,
    endpoints: Vec<Endpoint>,
    stored_settings: Option<ReleaseSettings>,
    /// The settings of the canary's service, which apply unless the release has its own.
    current_settings: Service,
}

impl LastGoodService {
    fn unused(split: &CanarySplit, table: &RoutingTable) -> Self {
        let current_settings = last_good_settings(split.canary_service(&table.upstreams).clone());
        Self { release: None, endpoints: Vec::new(), stored_settings: None, current_settings }
    }

    fn apply_settings(
        &self,
        name: &str,
        table: &mut RoutingTable,
        secrets: &StoredSecrets,
    ) -> Result<(), String> {
        let settings = match &self.stored_settings {
            Some(stored) => stored.resolve(&self.current_settings, secrets)?,
            None => self.current_settings.clone(),
        };
        table.set_release_settings(name, settings, &self.endpoints)
    }
}

impl CanaryTargets {
    /// Reads the values for the canaries whose declared service `is_affected`.
    pub(crate) fn read(
        state: &State,
        table: &RoutingTable,
        is_affected: impl Fn(&str) -> bool,
        can_reach: &dyn Fn(&Instance) -> bool,
    ) -> Self {
        let (mut targets, records) = (Self::default(), state.records());
        let is_current = table.version() == state.documents().current_version();
        for split in
            table.canaries().iter().filter(|split| is_affected(declared_name(&split.settings.service)))
        {
            let canary = CanaryDefinition::of_split(split, table);
            let (progress, step_id) = Progress::read(records, &split.route, &canary);
            // The records of an outdated table's canary may have been removed, which must not restart that canary.
            if !is_current && step_id.revision == 0 && split.has_percent() {
                continue;
            }
            targets.percentages.push((Arc::clone(split), progress.phase.percent(&canary.settings)));
            let target = targets
                .releases
                .entry(canary.last_good_service())
                .or_insert_with(|| LastGoodService::unused(split, table));
            // After a promotion, the last good release stays until the split has stopped sending requests to it. It returns if
            // the promoted release is down or has no instances, for example after a rollback to a release that was shut down.
            let is_in_use = progress.phase != Phase::Promoted
                || (split.has_percent() && !split.is_promoted())
                || split.needs_fallback(&table.upstreams)
                || !canary.release.has_endpoints(state.registry());
            let promotions = Promotions::read(records, &canary);
            if is_in_use
                && target.release.is_none()
                && let Some(release) = promotions.running_last_good(&canary, state.registry())
            {
                target.release = Some(release.identity());
                target.endpoints = release.current_endpoints(state.registry(), can_reach);
                target.stored_settings = promotions.settings_of(release).cloned();
                target.current_settings.discover = release.srv_name();
            }
        }
        targets
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.percentages.is_empty()
    }

    /// Replaces the entries of last good services among the `registered` endpoints, which the registry does not have.
    pub(crate) fn replace_in(&self, registered: &mut BTreeMap<String, Vec<Endpoint>>) {
        for (service, LastGoodService { endpoints, .. }) in &self.releases {
            registered.entry(service.clone()).and_modify(|own| own.clone_from(endpoints));
        }
    }

    pub(crate) fn add_releases_to(&self, mut table: RoutingTable, secrets: &StoredSecrets) -> RoutingTable {
        for (service, target) in &self.releases {
            if let Err(error) = target.apply_settings(service, &mut table, secrets) {
                tracing::warn!(
                    service,
                    error,
                    "the last good release cannot use the settings with which it was promoted; restore their secrets and files"
                );
            }
            table = table.with_release(service, target.release.clone(), &target.endpoints);
        }
        table
    }

    /// Sets the percentages. The stable side of each split must have its endpoints by then.
    pub(crate) fn set_percentages(&self) {
        self.percentages.iter().for_each(|(split, percent)| split.set_percent(*percent));
    }
}
