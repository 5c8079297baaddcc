//! Preserves the settings of a route's own subset when its first canary changes the service that both sides share.
//!
//! Later releases store their settings when they are promoted. The first one never was, so its settings come from the version of the
//! document before the canary.

use std::collections::BTreeMap;

use gogate_cluster::{
    Cluster,
    state::{RELEASES_SINCE, RecordWrite, State, Table},
};
use gogate_config::{document::declared_name, named_parts::Entries};

use super::{
    canaries::Canaries, definition::CanaryDefinition, outline::OutlineCache, progress::Phase,
    releases::Promotions,
};
use crate::running_index::RunningIndex;

fn is_compared_with_own_subset(state: &State, canary: &CanaryDefinition) -> bool {
    state.format() >= RELEASES_SINCE
        && declared_name(&canary.stable) == declared_name(&canary.settings.service)
        && canary.stable_release.as_ref().is_some_and(|own| own.has_endpoints(state.registry()))
        && state.records().get(Table::Canaries, &canary.last_good_service()).is_none()
}

/// Returns the writes that make the route's own subset the last good release of each canary that the active version has started
/// together with new settings. This parses the previous version, so call it once for each version.
pub(super) async fn preserve(
    cluster: &Cluster,
    canaries: &Canaries,
    outlines: &OutlineCache,
    index: &RunningIndex,
) -> Option<Vec<RecordWrite>> {
    let (candidates, previous) = cluster.read(|state| {
        let running = canaries.active.iter().filter(|own| own.progress.phase == Phase::Running(0));
        let candidates: Vec<_> =
            running.filter(|own| is_compared_with_own_subset(state, &own.definition)).collect();
        (candidates, state.documents().history().nth_back(1).cloned())
    });
    let previous = previous.filter(|_| !candidates.is_empty())?;
    let before = outlines.for_canaries(&previous, index).await?;
    let started = candidates.into_iter().filter(|own| {
        before.canaries.get(&own.route).is_none_or(|old| old.release != own.definition.release)
    });
    let started: BTreeMap<_, _> =
        started.map(|own| (own.definition.last_good_service(), own.definition.clone())).collect();
    let compare = move || {
        let entries = Entries::parse(&previous.text.render()).unwrap_or_default();
        let writes = started.values().filter_map(|canary| {
            let (name, current) = (declared_name(&canary.stable), canary.service_settings.as_ref()?);
            let settings =
                current.with_entry(&entries.json_of(entries.owner("services", name)?)["services"][name]);
            (settings != *current).then(|| Promotions::begin_with_stable_release(canary, settings))?
        });
        writes.collect()
    };
    outlines.executor.run(compare).await
}
