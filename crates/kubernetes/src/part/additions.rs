//! Decides which additions to the active part are left out when they exceed the [`MemoryBudget`].
//!
//! A new object without protections is left out as a whole. A served Gateway or ListenerSet loses only its new listeners, and any other
//! object only its new routes.
//! Growth that cannot wait, such as a protection for a served host, is admitted up to the [`Overdrafts`] of its namespace. Beyond that, the
//! objects and listeners that have grown are left out.
//!
//! A certificate is admitted if it takes the place of another one, or if its Secret was deleted and created again. If it is much larger
//! than its predecessor, the difference must fit into the budget. So must the server names of the hosts that begin to share a certificate.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
};

use serde_json::Value;

use super::{
    further_listeners::FurtherListeners,
    further_routes::route_indexes_by_owner,
    gateway_growth::{GatewayGrowth, ListenerGrowth, gateway_growth},
    memory_budget::{MemoryBudget, memory_of_entries, memory_of_larger_secret, memory_of_secret},
    names::{label_prefix_of, namespace_of_entry},
    output::Part,
    overdrafts::{OVERDRAFT_BYTES_MAX, Overdrafts},
    postponed_routes::{is_acme_challenge, is_protected},
    rejections::{ListenerRestriction, Rejections},
    served::{Growth, ServedEntries, listener_entries_by_owner},
    server_names::{ServerNameGrowth, server_name_growth},
    size::{SMALL_NAMESPACE_MAX, Size, sizes_by_owner},
};
use crate::resources::{Kind, object::Owner};

/// The advice for the owner of a route or a Secret that is left out.
pub(crate) const FULL_MEMORY: &str = "the gateway's memory is full; remove unused hosts and paths, or ask the gateway's operator to raise its memory limit";

/// The advice for the owner of a route or a listener that waits for memory or for space in the part.
pub(crate) const FULL_CAPACITY: &str = "the gateway's memory is full, or the controller's part of the document has reached its limit; remove unused hosts and paths, or ask the gateway's operator";

/// The certificates of served objects are admitted in any case if their namespace has at most this many secrets.
const FEW_SECRETS_MAX: usize = 50;

/// Passwords and CA certificates up to this size are admitted in any case, because their objects deny all requests without them.
const SMALL_SECRET_BYTES_MAX: usize = 4 << 10;

/// Something that the active part lacks, and without which everything that is served keeps working.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Addition<'a> {
    /// A new object, with its new secrets.
    Object,
    /// The new hosts and paths of an object, as indexes of the part's routes, with everything else that the object adds.
    Routes(Vec<usize>),
    /// Like `Routes`, if these listeners must wait in place of the routes.
    Copies(FurtherListeners<'a>),
    /// The stored secret with a further certificate of a served object, or a deferred secret.
    Secret(&'a str),
    /// A stored secret that is much larger than the one that it replaces, or a large new file of passwords or CA certificates.
    LargerSecret(&'a str),
    /// The server name that selects a certificate for this host of a served Ingress.
    ServerName(&'a str),
    /// A new listener of a served Gateway or ListenerSet.
    Listener(ListenerGrowth<'a>),
}

/// The memory that each addition needs.
type Additions<'a> = BTreeMap<(&'a Owner, Addition<'a>), usize>;

/// A secret of the part that takes the place of another one.
#[derive(Clone, Copy)]
struct Replacement<'a> {
    name: &'a str,
    owner: &'a Owner,
    /// The size of the replaced secret, or `None` if the controller has never read it.
    previous_bytes: Option<usize>,
}

impl Replacement<'_> {
    fn added_memory(self, part: &Part) -> usize {
        memory_of_larger_secret(part, self.name, self.previous_bytes)
    }
}

/// The growth of one object or listener that should not wait.
#[derive(Clone, Copy)]
enum UrgentGrowth<'a> {
    Object { owner: &'a Owner, is_new: bool, bytes: usize },
    Listener(ListenerGrowth<'a>),
}

impl UrgentGrowth<'_> {
    fn bytes(self) -> usize {
        match self {
            Self::Object { bytes, .. } | Self::Listener(ListenerGrowth { bytes, .. }) => bytes,
        }
    }

    /// Ranks the harm of rejecting this growth. Closing a listener is worst, because the routes of other teams may depend on it.
    fn harm_of_rejection(self) -> u8 {
        match self {
            Self::Listener(ListenerGrowth { restriction: ListenerRestriction::Postponed, .. }) => 0,
            Self::Object { is_new: true, .. } => 1,
            Self::Object { is_new: false, .. } => 2,
            Self::Listener(ListenerGrowth { restriction: ListenerRestriction::Closed, .. }) => 3,
        }
    }
}

/// The size and the urgent growth of one namespace.
#[derive(Default)]
struct NamespaceGrowth<'a> {
    size: Size,
    urgent: Vec<UrgentGrowth<'a>>,
}

impl NamespaceGrowth<'_> {
    fn is_small(&self) -> bool {
        self.size.fits_into(SMALL_NAMESPACE_MAX)
    }

    fn urgent_bytes(&self) -> usize {
        self.urgent.iter().map(|growth| growth.bytes()).sum()
    }
}

/// Compares a part with the active part.
struct Comparison<'a, 's> {
    part: &'a Part,
    /// The JSON of `part`.
    document: &'s Value,
    served: &'s ServedEntries,
    rejections: &'s Rejections,
}

impl<'a> Comparison<'a, '_> {
    /// Divides the growth into the additions that can wait, and the urgent growth of each namespace.
    fn growth(
        &self,
        mut server_names: HashMap<&Owner, ServerNameGrowth<'a>>,
        mut gateways: BTreeMap<&'a Owner, GatewayGrowth<'a>>,
    ) -> (Additions<'a>, BTreeMap<&'a str, NamespaceGrowth<'a>>) {
        let recent = &self.rejections.active.recent_entries;
        let mut sizes = sizes_by_owner(self.part, self.document);
        let new_gateways = gateways.extract_if(.., |_, gateway| gateway.is_new);
        sizes.extend(new_gateways.map(|(owner, gateway)| (owner, Size::of_bytes(gateway.bytes))));
        sizes.retain(|owner, _| !gateways.contains_key(owner));
        let mut growth_by_owner = self.served.growth_by_owner(self.part, self.document);
        growth_by_owner.retain(|owner, _| owner.id.kind != Kind::ListenerSet);
        let mut listener_entries = listener_entries_by_owner(self.part, self.document);
        let mut routes_by_owner = route_indexes_by_owner(self.part);
        let (mut additions, mut namespaces) = (Additions::new(), BTreeMap::<_, NamespaceGrowth<'_>>::new());
        for (owner, size) in sizes {
            let names = server_names.remove(owner).unwrap_or_default();
            let size = size + Size::of_bytes(names.caused_bytes);
            let namespace = namespaces.entry(&*owner.id.name.namespace).or_default();
            namespace.size = namespace.size + size;
            let indexes = routes_by_owner.remove(owner).unwrap_or_default();
            let (growth, added_bytes) =
                growth_by_owner.get(owner).copied().unwrap_or((Growth::New, size.bytes));
            let routes = Vec::from_iter(indexes.iter().map(|index| self.route(*index)));
            let entries = listener_entries.remove(owner).unwrap_or_default();
            let held_bytes =
                recent.held_bytes_of_routes(&routes, self.served) + recent.held_bytes_of(&entries);
            let added_bytes = added_bytes + names.urgent_bytes;
            let of_names = names.postponable.iter();
            let name_additions = of_names.map(|&(host, bytes)| {
                ((owner, Addition::ServerName(host)), memory_of_entries(Size::of_bytes(bytes)))
            });
            if (1..=held_bytes).contains(&added_bytes) {
                additions.extend(name_additions);
                continue;
            }
            let added_bytes = added_bytes.saturating_sub(held_bytes);
            let is_new = growth == Growth::New && held_bytes == 0;
            if is_new
                && !indexes.iter().any(|index| self.may_be_needed(*index))
                && !entries.iter().any(|id| recent.contains(id))
            {
                additions.insert((owner, Addition::Object), memory_of_entries(size));
                continue;
            }
            let further = self.rejections.postponable_indexes(self.part, self.document, self.served, indexes);
            if !further.is_empty() {
                // If these routes are postponed, the next translation shows which growth remains.
                let memory = if is_new {
                    memory_of_entries(size)
                } else {
                    let of_names: usize = name_additions.map(|(_, memory)| memory).sum();
                    memory_of_entries(Size::of_bytes(added_bytes)) + of_names
                };
                let listeners = FurtherListeners::of(self.part, self.document, self.served, &further);
                let addition = if listeners.is_empty() {
                    Addition::Routes(further)
                } else {
                    Addition::Copies(listeners)
                };
                additions.insert((owner, addition), memory);
                continue;
            }
            additions.extend(name_additions);
            if added_bytes > 0 {
                namespace.urgent.push(UrgentGrowth::Object { owner, is_new, bytes: added_bytes });
            }
        }
        for (owner, gateway) in gateways {
            let namespace = namespaces.entry(&*owner.id.name.namespace).or_default();
            namespace.size = namespace.size + Size::of_bytes(gateway.bytes);
            additions.extend(gateway.postponable.into_iter().map(|listener| {
                ((owner, Addition::Listener(listener)), memory_of_entries(Size::of_bytes(listener.bytes)))
            }));
            namespace.urgent.extend(gateway.urgent.into_iter().map(UrgentGrowth::Listener));
        }
        (additions, namespaces)
    }

    fn route(&self, index: usize) -> &Value {
        &self.document["routes"][index]
    }

    /// Returns whether a route of a new object was served recently, or whether a served host may depend on that route.
    fn may_be_needed(&self, index: usize) -> bool {
        let route = &self.part.routes[index];
        self.rejections.active.recent_entries.has_match_of(self.route(index))
            || is_acme_challenge(&route.spec)
            || is_protected(&self.part.document, route)
    }
}

fn group_by_namespace<'a>(secrets: impl Iterator<Item = &'a String>) -> HashMap<&'a str, Vec<&'a String>> {
    let mut groups = HashMap::<_, Vec<_>>::new();
    secrets.for_each(|name| groups.entry(namespace_of_entry(name)).or_default().push(name));
    groups
}

impl Rejections {
    /// Returns an upper bound of the memory that `part` needs in addition to the active part. `changed` is the size of its new and
    /// changed entries.
    pub(crate) fn memory_of_change(&self, part: &Part, changed: Size) -> usize {
        let held = if changed.bytes > 0 { self.held_memory() } else { 0 };
        held + memory_of_entries(changed)
            + self.new_secrets(part).map(|(name, _)| memory_of_secret(part, name)).sum::<usize>()
            + self.renewals(part).map(|renewal| renewal.added_memory(part)).sum::<usize>()
    }

    fn held_memory(&self) -> usize {
        memory_of_entries(Size::of_bytes(self.active.recent_entries.total_held_bytes()))
    }

    /// Rejects the additions that exceed `budget`. Small namespaces come first, and then older objects. Returns the rest of the budget
    /// if anything was rejected.
    pub(crate) fn reject_additions(
        &mut self,
        part: &Part,
        mut budget: MemoryBudget,
        overdrafts: &mut Overdrafts,
    ) -> Option<MemoryBudget> {
        let (document, nothing) = (part.complete_document().to_json(), ServedEntries::default());
        let served = self.active.served_entries.as_ref().unwrap_or(&nothing);
        let recent = &self.active.recent_entries;
        let gateways = gateway_growth(part, &document, served, recent);
        let occupied = overdrafts.measure_namespaces(part, &document, served, recent, &gateways);
        let (mut additions, namespaces) = Comparison { part, document: &document, served, rejections: self }
            .growth(server_name_growth(part, &document, served, &self.active), gateways);
        budget.hold(self.held_memory());
        self.add_secrets(part, &mut additions, &mut budget);
        let is_small = |name: &str| namespaces.get(name).is_none_or(NamespaceGrowth::is_small);

        // The namespaces that have grown within the budget, and those that have grown beyond it.
        let (mut covered, mut overdrawn) = (HashSet::new(), BTreeSet::new());
        for (&name, namespace) in namespaces.iter().filter(|(_, namespace)| !namespace.urgent.is_empty()) {
            let bytes = namespace.urgent_bytes();
            if budget.take(memory_of_entries(Size::of_bytes(bytes)), namespace.is_small()) {
                covered.insert(name);
            } else {
                budget.charge(memory_of_entries(Size::of_bytes(bytes.min(OVERDRAFT_BYTES_MAX))));
                overdrawn.insert(name);
            }
        }
        let mut reject_beyond_overdrafts = |rejections: &mut Self, skipped: &HashSet<&str>| {
            let mut has_progress = false;
            for &name in overdrawn.iter().filter(|name| !skipped.contains(*name)) {
                let occupied_bytes = occupied.get(name).copied().unwrap_or_default();
                let excess = overdrafts.excess_bytes(name, occupied_bytes, namespaces[name].urgent_bytes());
                has_progress |= rejections.reject_urgent_growth(&namespaces[name].urgent, excess);
            }
            has_progress
        };
        // Growth that is rejected in any case must not keep out the additions of others. The urgent growth of a namespace is complete
        // only when none of its further routes can be postponed.
        let further_routes = additions
            .keys()
            .filter(|(_, addition)| matches!(addition, Addition::Routes(_) | Addition::Copies(_)));
        let incomplete = further_routes.map(|(owner, _)| &*owner.id.name.namespace).collect();
        if reject_beyond_overdrafts(self, &incomplete) {
            return Some(budget);
        }
        let mut additions = Vec::from_iter(additions);
        additions.sort_by_key(|((owner, _), _)| !is_small(&owner.id.name.namespace));
        let mut has_progress = false;
        for ((owner, addition), bytes) in additions {
            let namespace = &*owner.id.name.namespace;
            if let Addition::LargerSecret(name) = addition {
                has_progress |= !budget.take_for_renewal(bytes) && self.postpone_secret(name);
            } else if budget.take(bytes, is_small(namespace)) {
                covered.insert(namespace);
            } else {
                has_progress |= self.reject_addition(part, owner, addition);
            }
        }
        if has_progress || reject_beyond_overdrafts(self, &HashSet::new()) {
            return Some(budget);
        }
        overdrafts.settle(|name| {
            !namespaces.contains_key(name) || covered.contains(name) && !overdrawn.contains(name)
        });
        None
    }

    /// Adds the memory of each new secret to the addition of its object, or as an addition of its own. The other secrets are charged to
    /// `budget`.
    fn add_secrets<'a>(&self, part: &'a Part, additions: &mut Additions<'a>, budget: &mut MemoryBudget) {
        let successors = self.active.successors_in(part);
        let mut lost_pairs = group_by_namespace(self.active.key_pairs_missing_from(part));
        let secrets = group_by_namespace(part.secret_owners.keys());
        let is_one_of_many = |name: &str| {
            (part.key_pairs.contains(name) || self.is_deferred(name))
                && secrets[namespace_of_entry(name)].len() > FEW_SECRETS_MAX
        };
        let is_large_file = |name: &str| {
            !part.key_pairs.contains(name)
                && part.secrets.get(name).is_some_and(|value| value.len() > SMALL_SECRET_BYTES_MAX)
        };
        let mut replacements = Vec::from_iter(self.renewals(part));
        for (name, owner) in self.new_secrets(part) {
            let bytes = memory_of_secret(part, name);
            let lost = lost_pairs.get_mut(namespace_of_entry(name)).filter(|_| successors.contains(name));
            let mut of_owner = additions.range_mut((owner, Addition::Object)..(owner, Addition::Secret("")));
            if let Some(previous) = lost.and_then(Vec::pop) {
                replacements.push(self.replacement(name, owner, previous));
            } else if let Some((_, of_addition)) = of_owner.next() {
                *of_addition += bytes;
            } else if let Some(previous) = self.active.removed_version_of(name) {
                budget.charge(bytes);
                replacements.push(self.replacement(name, owner, previous));
            } else if is_one_of_many(name) {
                additions.insert((owner, Addition::Secret(name)), bytes);
            } else if is_large_file(name) {
                additions.insert((owner, Addition::LargerSecret(name)), bytes);
            } else {
                budget.charge(bytes);
            }
        }
        for replacement in replacements {
            let (Replacement { name, owner, .. }, bytes) = (replacement, replacement.added_memory(part));
            if bytes > 0 && (is_one_of_many(name) || is_large_file(name)) {
                additions.insert((owner, Addition::LargerSecret(name)), bytes);
            } else {
                budget.charge(bytes);
            }
        }
    }

    fn replacement<'a>(&self, name: &'a str, owner: &'a Owner, previous: &str) -> Replacement<'a> {
        Replacement { name, owner, previous_bytes: self.active.secret_bytes.get(previous).copied() }
    }

    /// Returns the secrets of which the active part uses an earlier version.
    fn renewals<'a>(&self, part: &'a Part) -> impl Iterator<Item = Replacement<'a>> {
        part.secrets.keys().filter_map(|name| {
            let previous = self.active.earlier_version_of(name)?;
            Some(self.replacement(name, part.secret_owners.get(name)?.as_deref()?, previous))
        })
    }

    /// Returns `false` if the addition was already rejected.
    fn reject_addition(&mut self, part: &Part, owner: &Owner, addition: Addition<'_>) -> bool {
        match addition {
            Addition::Object => self.record_oversized(owner),
            Addition::Routes(indexes) => {
                self.postponed_routes.extend(indexes.into_iter().map(|index| &part.routes[index]));
                true
            }
            Addition::Copies(listeners) => listeners.postpone(owner, self),
            Addition::Secret(name) | Addition::LargerSecret(name) => self.postpone_secret(name),
            Addition::ServerName(host) => self.postpone_server_name(host),
            Addition::Listener(listener) => listener.restrict(self),
        }
    }

    /// Rejects at least `bytes` of the `growth`, beginning with what does the least harm and then with the largest.
    fn reject_urgent_growth(&mut self, growth: &[UrgentGrowth<'_>], mut bytes: usize) -> bool {
        let mut growth = growth.to_vec();
        growth.sort_by_key(|own| (own.harm_of_rejection(), Reverse(own.bytes())));
        let mut has_progress = false;
        for own in growth {
            if bytes == 0 {
                break;
            }
            has_progress |= match own {
                UrgentGrowth::Object { owner, .. } => self.record_oversized(owner),
                UrgentGrowth::Listener(listener) => listener.restrict(self),
            };
            bytes = bytes.saturating_sub(own.bytes());
        }
        has_progress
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
            self.active.key_pair_version_of(name).is_some()
                || !self.is_deferred(name) && self.active.uses_version_of(name)
        };
        let new = part.secret_owners.iter().filter(move |(name, _)| !is_used(name));
        new.filter_map(|(name, owner)| Some((name.as_str(), owner.as_deref()?)))
    }
}
