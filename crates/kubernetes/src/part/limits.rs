//! Decides which objects are left out when the part exceeds one of the gateway's limits. Older objects win, so that nothing
//! that is added can displace what is already served.

use std::collections::{BTreeMap, HashMap, HashSet};

use gogate_config::TEXT_BYTES_MAX;
use serde_json::Value;

use super::{output::Part, rejections::Rejections};
use crate::resources::object::{Object, Owner};

/// The gateway stores up to 16,000 secrets. The rest is for operators, and for renewed values until the old ones are deleted.
pub(crate) const SECRETS_MAX: usize = 6000;

/// Before storage format 8, a document may have 4,000 references to secrets, and a certificate needs two.
pub(crate) const SECRETS_BEFORE_FORMAT_8_MAX: usize = 1800;

/// The number of routes that the objects of one namespace may expand to. More would not fit into the part, and this limit
/// protects the controller's memory because it applies before the routes are generated.
const NAMESPACE_ROUTES_MAX: usize = 30_000;

/// The shares of a full part, in percent, up to which the objects of any namespace and of a small namespace are admitted.
const SHARED_PERCENT: usize = 80;
const RESERVED_PERCENT: usize = 90;
const SMALL_NAMESPACE_BYTES_MAX: usize = 64 << 10;

/// Counts the routes of each namespace's objects, which must be admitted oldest first.
#[derive(Default)]
pub(crate) struct RouteQuota<'a>(HashMap<&'a str, usize>);

impl<'a> RouteQuota<'a> {
    /// Admits an object that expands to this number of routes, or returns the message for its owner.
    pub fn admit<S>(
        &mut self,
        object: &'a Object<S>,
        routes: usize,
        rejections: &Rejections,
    ) -> Result<(), String> {
        if rejections.is_oversized(object) {
            return Err(format!(
                "the routes of all objects exceed the limit of {} MiB, and older objects and small namespaces take precedence; \
                 remove unused hosts and paths, or use prefixes and wildcards",
                TEXT_BYTES_MAX >> 20
            ));
        }
        let used = self.0.entry(object.namespace()).or_default();
        if *used + routes > NAMESPACE_ROUTES_MAX {
            return Err(format!(
                "with this object, the namespace would have more than {NAMESPACE_ROUTES_MAX} combinations of host and path; use \
                 prefixes and wildcards"
            ));
        }
        *used += routes;
        Ok(())
    }
}

impl Rejections {
    /// Rejects the secrets of the newest objects beyond `limit`, and returns whether there were any.
    pub(crate) fn record_excess_secrets(&mut self, part: &Part, limit: usize) -> bool {
        if part.secrets.len() <= limit {
            return false;
        }
        let mut secrets: Vec<_> = part.secret_owners.iter().map(|(name, owner)| (owner, name)).collect();
        secrets.sort_unstable();
        for (_, name) in secrets.into_iter().skip(limit) {
            let reason = format!(
                "the Secret cannot be stored, because older objects have reached the limit of {limit} secrets"
            );
            self.record_entry(name, reason);
        }
        true
    }

    /// Rejects objects if the part is too large for one request, and returns whether any was rejected.
    pub(crate) fn record_excess_bytes(&mut self, part: &Part) -> bool {
        json_bytes(&part.document.to_json()) > TEXT_BYTES_MAX && self.shrink(part)
    }

    /// Rejects enough objects that a part which is too large leaves space for small namespaces. Returns whether any object was
    /// rejected.
    pub(crate) fn shrink(&mut self, part: &Part) -> bool {
        let document = part.document.to_json();
        let sizes = bytes_by_owner(part, &document);
        // Entries without an owner, such as listeners, grow with the routes, so the routes' share of the limit is proportional.
        let (total, attributed) = (json_bytes(&document), sizes.values().sum::<usize>());
        let capacity = attributed * total.min(TEXT_BYTES_MAX) / total;
        let (mut used, mut by_namespace, mut has_progress) = (0, HashMap::<&str, usize>::new(), false);
        for (owner, bytes) in sizes {
            let namespace = by_namespace.entry(&owner.id.name.namespace).or_default();
            let is_small = *namespace + bytes <= SMALL_NAMESPACE_BYTES_MAX;
            if (used + bytes) * 100 <= capacity * if is_small { RESERVED_PERCENT } else { SHARED_PERCENT } {
                used += bytes;
                *namespace += bytes;
            } else {
                has_progress |= self.record_oversized(owner);
            }
        }
        has_progress
    }
}

/// Returns the size of each object's routes, with the services and policies that no older object uses.
fn bytes_by_owner<'a>(part: &'a Part, document: &Value) -> BTreeMap<&'a Owner, usize> {
    let mut routes: Vec<_> = part
        .route_owners
        .iter()
        .enumerate()
        .filter_map(|(index, owner)| Some((owner.as_deref()?, index)))
        .collect();
    routes.sort_unstable();
    let (mut sizes, mut counted) = (BTreeMap::new(), HashSet::new());
    for (owner, index) in routes {
        let route = &part.document.routes[index];
        let shares = route.split.iter();
        let services = route.service.iter().chain(shares.clone().flat_map(|share| &share.service));
        let policies = route.policies.iter().chain(shares.flat_map(|share| &share.policies));
        let entries = services.map(|name| ("services", name)).chain(policies.map(|name| ("policies", name)));
        let entry_bytes: usize = entries
            .filter(|entry| counted.insert(*entry))
            .map(|(section, name)| name.len() + json_bytes(&document[section][name]))
            .sum();
        *sizes.entry(owner).or_default() += json_bytes(&document["routes"][index]) + entry_bytes;
    }
    sizes
}

fn json_bytes(value: &Value) -> usize {
    value.to_string().len()
}
