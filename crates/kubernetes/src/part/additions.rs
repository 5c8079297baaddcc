//! Decides which additions to the active part are left out when they exceed the [`MemoryBudget`].
//!
//! A new object is left out as a whole. A served object usually keeps its existing routes, and only its new routes are postponed.
//! A new certificate for a host that already has one is admitted, because the host would otherwise lose its certificate. So is the
//! certificate of a Secret that was deleted and created again.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde_json::Value;

use super::{
    limits::{SMALL_NAMESPACE_MAX, Size, sizes_by_owner},
    memory_budget::{MemoryBudget, memory_of_entries, memory_of_secret},
    names::label_prefix_of,
    output::Part,
    postponed_routes::{ForwardedHosts, PostponedRoutes, forwards, is_acme_challenge, is_protected},
    rejections::Rejections,
    served::{Growth, MODEST_GROWTH_BYTES_MAX, ServedEntries},
};
use crate::resources::object::Owner;

/// The advice for the owner of a route or a Secret that is left out.
pub(crate) const FULL_MEMORY: &str = "the gateway's memory is full; remove unused hosts and paths, or ask the gateway's operator to raise its memory limit";

/// A new object of up to this size is admitted in any case if it protects a path of a served host, or answers its ACME challenges.
const ESSENTIAL_OBJECT_BYTES_MAX: usize = 8 << 10;

/// The certificates of served objects are admitted in any case if their namespace has at most this many secrets.
const FEW_SECRETS_MAX: usize = 50;

/// Something that the active part lacks, and without which everything that is served keeps working.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Addition<'a> {
    /// A new or much larger object, with its new secrets.
    Object,
    /// The further hosts and paths of a served object, as indexes of the part's routes.
    Routes(Vec<usize>),
    /// The stored secret with a further certificate of a served object.
    Certificate(&'a str),
}

/// Compares a part with the active part.
struct Comparison<'a, 's> {
    part: &'a Part,
    /// The JSON of `part`.
    document: &'s Value,
    served: &'s ServedEntries,
}

impl<'a> Comparison<'a, '_> {
    /// Returns the memory that each addition needs. The growth that cannot be left out is charged to `budget`.
    fn additions(
        &self,
        sizes: &BTreeMap<&'a Owner, Size>,
        budget: &mut MemoryBudget,
    ) -> BTreeMap<(&'a Owner, Addition<'a>), usize> {
        let growth_by_owner = self.served.growth_by_owner(self.part, self.document);
        let mut routes_by_owner = HashMap::<&Owner, Vec<usize>>::new();
        for (index, route) in self.part.routes.iter().enumerate() {
            route.owner.iter().for_each(|owner| routes_by_owner.entry(owner).or_default().push(index));
        }
        let is_served = |index: &usize| self.served.has_match_of(self.route(*index));
        let served_routes =
            (0..self.part.routes.len()).filter(is_served).map(|index| &*self.part.routes[index]);
        let served_hosts = ForwardedHosts::new(&self.part.document, served_routes);
        let mut additions = BTreeMap::new();
        for (&owner, &size) in sizes {
            let indexes = routes_by_owner.remove(owner).unwrap_or_default();
            let (growth, added_bytes) =
                growth_by_owner.get(owner).copied().unwrap_or((Growth::New, size.bytes));
            if growth == Growth::New && !self.is_essential(&indexes, size, &served_hosts) {
                additions.insert((owner, Addition::Object), memory_of_entries(size));
                continue;
            }
            let further = self.further_routes(indexes);
            let further_bytes: usize = further.iter().map(|index| self.route(*index).to_string().len()).sum();
            let other_bytes = added_bytes.saturating_sub(further_bytes);
            if growth == Growth::Large && other_bytes > MODEST_GROWTH_BYTES_MAX {
                additions.insert((owner, Addition::Object), memory_of_entries(Size::of_bytes(added_bytes)));
                continue;
            }
            budget.charge(memory_of_entries(Size::of_bytes(other_bytes)));
            if !further.is_empty() {
                additions.insert(
                    (owner, Addition::Routes(further)),
                    memory_of_entries(Size::of_bytes(further_bytes)),
                );
            }
        }
        additions
    }

    fn route(&self, index: usize) -> &Value {
        &self.document["routes"][index]
    }

    /// Returns whether a served host depends on a new object. Leaving out a protection would deny the other paths of its namespace, and
    /// leaving out a challenge would let a certificate expire.
    fn is_essential(&self, indexes: &[usize], size: Size, served_hosts: &ForwardedHosts<'_>) -> bool {
        let routes = indexes.iter().map(|index| &*self.part.routes[*index]);
        let mut forwarding = routes.filter(|route| forwards(&route.spec)).peekable();
        size.bytes <= ESSENTIAL_OBJECT_BYTES_MAX
            && forwarding.peek().is_some()
            && forwarding.all(|route| {
                served_hosts.covers(route)
                    && (is_acme_challenge(&route.spec) || is_protected(&self.part.document, &route.spec))
            })
    }

    /// Returns those of an object's routes that are new and can wait. There are none if the object has also lost a match, because a new
    /// route may then be the replacement.
    fn further_routes(&self, mut indexes: Vec<usize>) -> Vec<usize> {
        let is_extended =
            self.served.retains_matches(&Vec::from_iter(indexes.iter().map(|index| self.route(*index))));
        indexes.retain(|index| {
            is_extended
                && !self.served.has_match_of(self.route(*index))
                && PostponedRoutes::accepts(&self.part.document, &self.part.routes[*index].spec)
        });
        indexes
    }
}

impl Rejections {
    /// Returns an upper bound of the memory that `part` needs in addition to the active part. `changed` is the size of its new and
    /// changed entries.
    pub(crate) fn memory_of_change(&self, part: &Part, changed: Size) -> usize {
        memory_of_entries(changed)
            + self.new_secrets(part).map(|(name, _)| memory_of_secret(part, name)).sum::<usize>()
    }

    /// Rejects the additions that exceed `budget`. Small namespaces come first, and then older objects. Returns the rest of the budget
    /// if anything was rejected.
    pub(crate) fn reject_additions(&mut self, part: &Part, mut budget: MemoryBudget) -> Option<MemoryBudget> {
        let document = part.complete_document().to_json();
        let nothing = ServedEntries::default();
        let served = self.active.served_entries.as_ref().unwrap_or(&nothing);
        let mut sizes = sizes_by_owner(part, &document);
        sizes.extend(
            served
                .new_gateways(part, &document)
                .into_iter()
                .map(|(owner, bytes)| (owner, Size::of_bytes(bytes))),
        );
        let mut additions = Comparison { part, document: &document, served }.additions(&sizes, &mut budget);

        let (successors, mut secret_counts) =
            (self.active.successors_in(part), HashMap::<&str, usize>::new());
        for owner in part.secret_owners.values().flatten() {
            *secret_counts.entry(&owner.id.name.namespace).or_default() += 1;
        }
        for (name, owner) in self.new_secrets(part) {
            let bytes = memory_of_secret(part, name);
            let is_further_certificate = (part.key_pairs.contains(name) || self.is_deferred(name))
                && !successors.contains(name)
                && !self.active.has_recently_removed(name);
            if let Some(of_object) = additions.get_mut(&(owner, Addition::Object)) {
                *of_object += bytes;
            } else if is_further_certificate && secret_counts[&*owner.id.name.namespace] > FEW_SECRETS_MAX {
                additions.insert((owner, Addition::Certificate(name)), bytes);
            } else {
                budget.charge(bytes);
            }
        }

        let mut by_namespace = HashMap::<&str, Size>::new();
        for (owner, size) in sizes {
            let sum = by_namespace.entry(&owner.id.name.namespace).or_default();
            *sum = *sum + size;
        }
        let is_small = |owner: &Owner| {
            by_namespace.get(&*owner.id.name.namespace).is_none_or(|size| size.fits_into(SMALL_NAMESPACE_MAX))
        };
        let mut additions = Vec::from_iter(additions);
        additions.sort_by_key(|((owner, _), _)| !is_small(owner));
        additions.retain(|((owner, _), bytes)| !budget.take(*bytes, is_small(owner)));
        let mut has_progress = false;
        for ((owner, addition), _) in additions {
            has_progress |= match addition {
                Addition::Object => self.record_oversized(owner),
                Addition::Routes(indexes) => indexes.into_iter().fold(false, |has_progress, index| {
                    self.postponed_routes.insert(&part.routes[index].spec) | has_progress
                }),
                Addition::Certificate(name) => self.postpone_secret(name),
            };
        }
        has_progress.then_some(budget)
    }

    /// Rejects the certificates that the active part lacks, so that they hold up no other change. Their hosts keep the previous
    /// certificate. Returns `false` if there are none, or if one may replace a certificate that `part` no longer has.
    pub(super) fn postpone_certificates(&mut self, part: &Part) -> bool {
        let new: Vec<_> =
            part.key_pairs.iter().filter(|name| !self.active.key_pairs.contains(*name)).collect();
        let used: BTreeSet<_> = part.key_pairs.iter().map(|name| label_prefix_of(name)).collect();
        self.active.key_pairs.iter().all(|name| used.contains(&label_prefix_of(name)))
            && new.into_iter().fold(false, |has_progress, name| self.postpone_secret(name) | has_progress)
    }

    /// Returns `false` if the secret was already rejected.
    fn postpone_secret(&mut self, name: &str) -> bool {
        let is_new = self.check_entry(name).is_ok();
        self.record_entry(name, format!("the Secret cannot be used, because {FULL_MEMORY}"));
        is_new
    }

    /// Returns the secrets of which the active part uses no version, each with its owner.
    fn new_secrets<'a>(&self, part: &'a Part) -> impl Iterator<Item = (&'a str, &'a Owner)> {
        // `other_secrets` also has the deferred secrets, which the gateway does not use yet.
        let is_used = |name: &str| {
            self.active.has_key_pair_version_of(name)
                || !self.is_deferred(name) && self.active.uses_version_of(name)
        };
        let new = part.secret_owners.iter().filter(move |(name, _)| !is_used(name));
        new.filter_map(|(name, owner)| Some((name.as_str(), owner.as_deref()?)))
    }
}
