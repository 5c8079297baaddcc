//! Finds the new hosts and paths of served objects. A limit postpones these routes before it leaves out their object, because another
//! team may have caused the growth, for example with a new listener.

use std::{collections::HashMap, sync::Arc};

use serde_json::Value;

use super::{
    further_listeners::FurtherListeners,
    output::{OwnedRoute, Part},
    postponed_routes::wider_hosts,
    rejections::Rejections,
    served::ServedEntries,
};
use crate::resources::object::Owner;

/// The routes that each served object can do without, and the listeners that wait in their place.
#[derive(Default)]
pub(super) struct FurtherRoutes<'a>(HashMap<&'a Owner, (Vec<&'a Arc<OwnedRoute>>, FurtherListeners<'a>)>);

/// Returns the indexes of each object's routes. The 404 routes of listeners are missing, because they can never wait.
pub(super) fn route_indexes_by_owner(part: &Part) -> HashMap<&Owner, Vec<usize>> {
    let mut by_owner = HashMap::<_, Vec<_>>::new();
    for (index, route) in part.routes.iter().enumerate().filter(|(_, route)| !route.is_fallback()) {
        route.owner.iter().for_each(|owner| by_owner.entry(&**owner).or_default().push(index));
    }
    by_owner
}

impl Rejections {
    /// Returns the new routes of each served object that can be postponed. `document` is the JSON of `part`.
    pub(super) fn further_routes<'a>(&self, part: &'a Part, document: &Value) -> FurtherRoutes<'a> {
        let Some(served) = &self.active.served_entries else { return FurtherRoutes::default() };
        let mut by_owner = HashMap::new();
        for (owner, indexes) in route_indexes_by_owner(part) {
            if indexes.iter().any(|index| served.has_match_of(&document["routes"][*index])) {
                let further = self.postponable_indexes(part, document, served, indexes);
                let listeners = FurtherListeners::of(part, document, served, &further);
                by_owner.insert(
                    owner,
                    (further.into_iter().map(|index| &part.routes[index]).collect(), listeners),
                );
            }
        }
        FurtherRoutes(by_owner)
    }

    /// Postpones the further routes of an object or their new listeners, or leaves out the object if it has no such routes. Returns `false`
    /// if that had already been done.
    pub(super) fn leave_out(&mut self, owner: &Owner, further: &FurtherRoutes<'_>) -> bool {
        let Some((routes, listeners)) = further.0.get(owner).filter(|(routes, _)| !routes.is_empty()) else {
            return self.record_oversized(owner);
        };
        if !listeners.is_empty() {
            return listeners.postpone(owner, self);
        }
        self.postponed_routes.extend(routes.iter().copied());
        true
    }

    /// Returns those of an object's routes that are new and can wait. If the object has lost matches, its new routes may receive their
    /// requests. The routes for its present hosts are then exempt, and so is one other route for each lost match that remains,
    /// including the matches that the object has lost recently.
    pub(super) fn postponable_indexes(
        &self,
        part: &Part,
        document: &Value,
        served: &ServedEntries,
        mut indexes: Vec<usize>,
    ) -> Vec<usize> {
        let recent = &self.active.recent_entries;
        let routes = Vec::from_iter(indexes.iter().map(|index| &document["routes"][*index]));
        let (lost, hosts) = (served.lost_matches(&routes), served.hosts_of(&routes));
        let is_replacement = |index: &mut usize| {
            let host = part.routes[*index].host();
            lost > 0 && (hosts.contains(host) || wider_hosts(host).any(|wider| hosts.contains(&*wider)))
        };
        indexes.retain(|index| {
            let route = &document["routes"][*index];
            !served.has_match_of(route)
                && !recent.has_match_of(route)
                && self.postponed_routes.accepts(&part.routes[*index])
        });
        let replacements = indexes.extract_if(.., is_replacement).count();
        let exempt = lost.saturating_sub(replacements) + recent.missing_route_count(&routes, served);
        indexes.split_off(exempt.min(indexes.len()))
    }
}
