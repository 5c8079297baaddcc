//! Limits the growth of each namespace beyond the memory budget.
//!
//! Some growth cannot wait for free memory, such as a new protection for a served host. It comes out of the budget's reserve, which the
//! renewals of all namespaces need too.

use std::collections::{BTreeMap, HashMap};

use serde_json::Value;

use super::{
    gateway_growth::GatewayGrowth,
    output::Part,
    recent_entries::RecentEntries,
    served::{EntryId, ServedEntries, label_of},
    size::server_name_owners,
};
use crate::resources::object::Owner;

/// The number of bytes by which the entries of one namespace may grow beyond the budget.
pub(super) const OVERDRAFT_BYTES_MAX: usize = 64 << 10;

#[derive(Default)]
pub(crate) struct Overdrafts {
    /// The smallest size that each namespace has had since it began to grow beyond the budget.
    smallest_bytes: HashMap<String, usize>,
    /// The namespace of each entry. Memory is also held for entries whose objects no longer exist.
    namespaces: HashMap<EntryId, String>,
}

impl Overdrafts {
    /// Returns the size of each namespace's active routes and server names, including the memory that is held for them. A route that is
    /// removed and returns therefore neither uses nor renews the overdraft of its namespace. `document` is the JSON of `part`.
    pub(super) fn measure_namespaces(
        &mut self,
        part: &Part,
        document: &Value,
        served: &ServedEntries,
        recent: &RecentEntries,
        gateways: &BTreeMap<&Owner, GatewayGrowth<'_>>,
    ) -> HashMap<String, usize> {
        let bytes_of = |id: &EntryId| recent.occupied_bytes_of(id, served);
        self.namespaces.retain(|id, _| bytes_of(id) > 0);
        let routes = part.routes.iter().enumerate().filter_map(|(index, route)| {
            Some((label_of(&document["routes"][index])?, route.owner.as_deref()?))
        });
        let server_names = server_name_owners(part).into_iter().map(|(owner, listener, host)| {
            (EntryId::ServerName { listener: listener.to_owned(), name: host.to_owned() }, owner)
        });
        let of_gateways =
            gateways.iter().flat_map(|(owner, own)| own.server_names.iter().map(|id| (id.clone(), *owner)));
        let entries = routes.chain(server_names).chain(of_gateways);
        self.namespaces.extend(entries.map(|(id, owner)| (id, owner.id.name.namespace.clone())));
        let mut occupied = HashMap::<String, usize>::new();
        for (id, namespace) in &self.namespaces {
            *occupied.entry(namespace.clone()).or_default() += bytes_of(id);
        }
        for (owner, gateway) in gateways {
            *occupied.entry(owner.id.name.namespace.clone()).or_default() += gateway.served_route_bytes;
        }
        occupied
    }

    /// Returns the number of bytes by which a namespace exceeds its overdraft if it adds `added_bytes` to its `occupied_bytes`.
    /// Repeating the call for the same change gives the same result.
    pub(super) fn excess_bytes(
        &mut self,
        namespace: &str,
        occupied_bytes: usize,
        added_bytes: usize,
    ) -> usize {
        let smallest = self.smallest_bytes.entry(namespace.to_owned()).or_insert(usize::MAX);
        *smallest = occupied_bytes.min(*smallest);
        (occupied_bytes + added_bytes).saturating_sub(*smallest + OVERDRAFT_BYTES_MAX)
    }

    /// Ends the overdraft of each namespace for which `is_settled` is true.
    pub fn settle(&mut self, is_settled: impl Fn(&str) -> bool) {
        self.smallest_bytes.retain(|namespace, _| !is_settled(namespace));
    }
}
