//! Decides which objects are left out when the part exceeds one of the gateway's limits. Objects that are served win over those that
//! are new or have grown much, and otherwise older objects win. The only exception is a reserve for small namespaces, which others
//! can borrow.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    ops::Add,
};

use gogate_config::TEXT_BYTES_MAX;
use serde_json::Value;

use super::{
    gateway_growth::gateway_growth,
    names::label_prefix_of,
    output::{OwnedRoute, Part},
    rejections::{Rejections, new_revision},
    served::{ENTRY_OVERHEAD_BYTES, EntryId, Growth, ServedEntries},
};
use crate::resources::object::{Object, Owner};

/// The gateway stores up to 16,000 secrets. The rest is for operators, and for renewed values until the old ones are deleted.
pub(crate) const SECRETS_MAX: usize = 6000;

/// Before storage format 8, a document may have 4,000 references to secrets, and a certificate needs two.
pub(crate) const SECRETS_BEFORE_FORMAT_8_MAX: usize = 1800;

/// The number of routes that the objects of one namespace may expand to. More would not fit into the part, and this limit
/// protects the controller's memory because it applies before the routes are generated.
const NAMESPACE_ROUTES_MAX: usize = 30_000;

/// The objects of a namespace count as small until they have this size together.
pub(super) const SMALL_NAMESPACE_MAX: Size = Size { bytes: 64 << 10, references: 100, expressions: 32 };
/// The limit of a part is divided by this number to get the reserve for small objects.
const RESERVE_DIVISOR: usize = 5;
/// The limit of a part is divided by this number to get the capacity that new objects leave for the edits of served objects.
const HEADROOM_DIVISOR: usize = 32;

/// The size of a document or of one object's entries, in the units that the gateway limits.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Size {
    pub(super) bytes: usize,
    /// The number of references to stored secrets.
    references: usize,
    /// The number of keys with regular expressions, which need far more of the nodes' memory than their text suggests.
    pub(super) expressions: usize,
}

impl Size {
    /// A document may have 16,000 references. The rest is for the operator's parts.
    const PART_MAX: Self = Self { bytes: TEXT_BYTES_MAX, references: 15_000, expressions: usize::MAX };

    pub(super) fn of_bytes(bytes: usize) -> Self {
        Self { bytes, ..Self::default() }
    }

    pub fn of_part(part: &Part) -> Self {
        Self::of_document(&part.complete_document().to_json())
    }

    /// Returns the size of the entries that a patch sets.
    pub fn of_patch(patch: &Value) -> Self {
        let is_empty = patch["set"].as_object().is_none_or(serde_json::Map::is_empty);
        if is_empty { Self::default() } else { Self::of_document(&patch["set"]) }
    }

    pub fn of_document(document: &Value) -> Self {
        let count = |section: &Value| {
            section.as_array().map(Vec::len).or(section.as_object().map(serde_json::Map::len))
        };
        let entries: usize =
            document.as_object().into_iter().flat_map(|sections| sections.values()).filter_map(count).sum();
        Self::of_json(document, entries * ENTRY_OVERHEAD_BYTES)
    }

    fn of_json(value: &Value, further_bytes: usize) -> Self {
        let text = value.to_string();
        Self {
            bytes: text.len() + further_bytes,
            references: text.matches("\"${secret:").count(),
            expressions: text.matches("_regex\":").count(),
        }
    }

    pub(super) fn fits_into(self, limit: Self) -> bool {
        self.bytes <= limit.bytes
            && self.references <= limit.references
            && self.expressions <= limit.expressions
    }

    /// Returns whether a part of this size has the capacity for all its objects, including the new ones.
    pub fn leaves_headroom(self) -> bool {
        self.fits_into(Self::PART_MAX.without_headroom())
    }

    fn without_headroom(self) -> Self {
        self.without(self.divided_by(HEADROOM_DIVISOR))
    }

    fn divided_by(self, divisor: usize) -> Self {
        Self {
            bytes: self.bytes / divisor,
            references: self.references / divisor,
            expressions: self.expressions / divisor,
        }
    }

    fn without(self, other: Self) -> Self {
        Self {
            bytes: self.bytes.saturating_sub(other.bytes),
            references: self.references.saturating_sub(other.references),
            expressions: self.expressions.saturating_sub(other.expressions),
        }
    }
}

impl Add for Size {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            bytes: self.bytes + other.bytes,
            references: self.references + other.references,
            expressions: self.expressions + other.expressions,
        }
    }
}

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
        rejections.check_size(object)?;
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
    /// Returns the message for the owner of an object that does not fit into the part.
    pub(crate) fn check_size<S>(&self, object: &Object<S>) -> Result<(), String> {
        if !self.is_oversized(object) {
            return Ok(());
        }
        Err(format!(
            "the routes of all objects exceed the limit of {} MiB or of {} uses of Secrets, or the gateway's memory, and the objects that \
             are already served take precedence; undo this object's growth, remove unused hosts and paths, or ask the gateway's operator",
            Size::PART_MAX.bytes >> 20,
            Size::PART_MAX.references
        ))
    }

    /// Rejects the secrets beyond `limit`, beginning with the new secrets of the newest objects. Returns whether there were any.
    pub(crate) fn record_excess_secrets(&mut self, part: &Part, limit: usize) -> bool {
        if part.secret_owners.len() <= limit {
            return false;
        }
        let is_new = |name: &str, owner: &Option<_>| owner.is_some() && !self.active.uses_version_of(name);
        let mut secrets: Vec<_> =
            part.secret_owners.iter().map(|(name, owner)| (is_new(name, owner), owner, name)).collect();
        // A renewal that waits to be stored and its previous value, whose names are adjacent, count as one secret.
        secrets.dedup_by(|next, previous| {
            !next.0
                && label_prefix_of(next.2).is_some_and(|prefix| label_prefix_of(previous.2) == Some(prefix))
        });
        secrets.sort_unstable();
        let has_excess = secrets.len() > limit;
        for (.., name) in secrets.into_iter().skip(limit) {
            let reason = format!(
                "the Secret cannot be stored, because other objects have reached the limit of {limit} secrets"
            );
            self.record_entry(name, reason);
        }
        has_excess
    }

    /// Rejects the objects that do not fit into the part, and returns whether there were any.
    pub(crate) fn shrink_to_limit(&mut self, part: &Part) -> bool {
        let document = part.complete_document().to_json();
        let size = Size::of_document(&document);
        !size.leaves_headroom() && self.shrink_to(Size::PART_MAX, part, &document, size)
    }

    /// Shrinks a part that the gateway has refused as too large, because other parts leave less space than the limit. Rejects half of
    /// the new objects, or a fifth of the part if there are none. Returns whether any object was rejected.
    pub(crate) fn shrink(&mut self, part: &Part) -> bool {
        let document = part.complete_document().to_json();
        let size = Size::of_document(&document);
        let growth_of = self.growth_of(part, &document);
        let new =
            sizes_by_owner(part, &document).into_iter().filter(|(owner, _)| !growth_of(owner).is_served());
        self.reject_larger_half(new.map(|(owner, size)| (owner, size.bytes)).collect())
            || self.shrink_to(Size { bytes: size.bytes / 5 * 4, ..Size::PART_MAX }, part, &document, size)
    }

    /// Changes the next translation, so that it needs less memory than the refused `patch` from the `active` part to `part`. Returns
    /// whether that is possible.
    ///
    /// A large patch loses its new objects first, then its edited ones, and never unchanged ones. A small patch shows that the nodes
    /// are full. It loses the new objects of the namespaces that are large or have already lost others. Otherwise it displaces the newest
    /// large objects, which happens only if the lack of memory `is_lasting`, and therefore is no peak of traffic.
    ///
    /// A patch contains every changed listener as a whole. If server names make up most of the patch, its size is not the fault of the
    /// objects that have changed. It then loses its new objects, then its new certificates, and then the objects of large namespaces
    /// that add a server name. In a lasting shortage, it displaces the namespace with the most server names.
    ///
    /// If the active part has `excess_bytes` more than the memory budget allows, no listener can change, however small the patch is. New
    /// certificates are then postponed, and other changes of a listener displace that many bytes of the largest namespace.
    pub(crate) fn relieve_memory(
        &mut self,
        active: &Part,
        part: &Part,
        patch: &Value,
        excess_bytes: usize,
        is_lasting: bool,
    ) -> bool {
        let document = part.complete_document().to_json();
        let growth_of = self.growth_of(part, &document);
        let revisions: HashSet<u64> =
            active.routes.iter().filter_map(|route| Some(route.owner.as_ref()?.revision)).collect();
        // One object can also change the routes of others.
        let mut changed = patched_bytes_by_owner(part, patch);
        changed.retain(|owner, _| !growth_of(owner).is_served() || !revisions.contains(&owner.revision));
        let resent = resent_bytes_by_owner(part, patch);
        for (owner, bytes) in resent.iter().filter(|(owner, _)| growth_of(owner) != Growth::None) {
            *changed.entry(owner).or_default() += bytes;
        }
        let mut new = changed.clone();
        new.retain(|owner, _| !growth_of(owner).is_served());
        let patch_bytes = Size::of_patch(patch).bytes;
        if patch_bytes > SMALL_NAMESPACE_MAX.bytes && self.retain_priorities(active, part) {
            return true;
        }
        if new.values().sum::<usize>() > SMALL_NAMESPACE_MAX.bytes {
            return self.reject_larger_half(new);
        }
        let mut by_namespace = HashMap::<&str, Size>::new();
        for (owner, size) in sizes_by_owner(part, &document) {
            let sum = by_namespace.entry(&owner.id.name.namespace).or_default();
            *sum = *sum + size;
        }
        let is_of_large_namespace = |owner: &Owner| {
            by_namespace
                .get(&*owner.id.name.namespace)
                .is_some_and(|size| !size.fits_into(SMALL_NAMESPACE_MAX))
        };
        new.retain(|owner, _| {
            self.oversized_namespaces.contains(&owner.id.name.namespace) || is_of_large_namespace(owner)
        });
        if self.reject_larger_half(new) {
            return true;
        }
        let (old, new) = (&active.document, &part.document);
        if excess_bytes > 0 && (old.listeners != new.listeners || old.certificates != new.certificates) {
            return self.postpone_certificates(part)
                || is_lasting
                    && self.reject_from_largest_namespace(sizes_by_owner(part, &document), excess_bytes);
        }
        if patch_bytes > SMALL_NAMESPACE_MAX.bytes && resent.values().sum::<usize>() > patch_bytes / 2 {
            let extending = self.owners_of_new_server_names(part);
            changed.retain(|owner, _| extending.contains(owner));
            let (mut served, new): (BTreeMap<_, _>, _) =
                changed.into_iter().partition(|(owner, _)| growth_of(owner).is_served());
            served.retain(|owner, _| is_of_large_namespace(owner));
            return self.reject_larger_half(new)
                || self.postpone_certificates(part)
                || self.reject_larger_half(served)
                || is_lasting && self.reject_larger_half(resent);
        }
        if patch_bytes > SMALL_NAMESPACE_MAX.bytes {
            return self.reject_larger_half(changed);
        }
        let size = Size::of_document(&document);
        let limit = Size { bytes: size.bytes.saturating_sub(patch_bytes), ..Size::PART_MAX };
        is_lasting && self.shrink_to(limit, part, &document, size)
    }

    /// Returns the objects that have a server name which the active part lacks.
    fn owners_of_new_server_names<'a>(&self, part: &'a Part) -> HashSet<&'a Owner> {
        let is_new = |listener: &str, name: &str| {
            let id = EntryId::ServerName { listener: listener.to_owned(), name: name.to_owned() };
            part.document.listeners.get(listener).is_some_and(|own| own.server_names.contains_key(name))
                && self.active.served_entries.as_ref().is_none_or(|served| !served.bytes.contains_key(&id))
        };
        let names = server_name_owners(part).into_iter();
        names.filter_map(|(owner, listener, name)| is_new(listener, name).then_some(owner)).collect()
    }

    /// Rejects objects with at least `bytes`. Each is the newest object of the namespace that is the largest at that point.
    fn reject_from_largest_namespace(&mut self, sizes: BTreeMap<&Owner, Size>, mut bytes: usize) -> bool {
        let mut by_namespace = BTreeMap::<&str, (usize, Vec<_>)>::new();
        for (owner, size) in sizes {
            let (sum, objects) = by_namespace.entry(&owner.id.name.namespace).or_default();
            *sum += size.bytes;
            objects.push((owner, size.bytes));
        }
        let mut has_progress = false;
        while let Some((sum, objects)) =
            by_namespace.values_mut().max_by_key(|(sum, _)| *sum).filter(|_| bytes > 0)
        {
            let Some((owner, own_bytes)) = objects.pop() else { break };
            has_progress |= self.record_oversized(owner);
            (*sum, bytes) = (*sum - own_bytes, bytes.saturating_sub(own_bytes));
        }
        has_progress
    }

    /// Returns a function that compares an object of `part` with the active part. Without an active part, all objects are new.
    fn growth_of<'a>(&self, part: &'a Part, document: &Value) -> impl Fn(&Owner) -> Growth + use<'a> {
        let nothing = ServedEntries::default();
        let by_owner =
            self.active.served_entries.as_ref().unwrap_or(&nothing).growth_by_owner(part, document);
        move |owner| by_owner.get(owner).map_or(Growth::New, |(growth, _)| *growth)
    }

    /// Keeps the priorities from before storage format 9, because their removal would rewrite all routes of their listeners.
    fn retain_priorities(&mut self, active: &Part, part: &Part) -> bool {
        let prioritized_listeners = |part: &Part| -> HashSet<String> {
            let routes = part.routes.iter().map(|route| &route.spec);
            let prioritized =
                routes.filter(|route| route.r#match.as_ref().is_some_and(|own| own.priority.is_some()));
            prioritized.flat_map(|route| route.listeners.clone()).collect()
        };
        let before = self.retained_priorities.len();
        self.retained_priorities.extend(&prioritized_listeners(active) - &prioritized_listeners(part));
        self.revision = new_revision();
        self.retained_priorities.len() > before
    }

    /// Rejects objects with half of the bytes, beginning with the largest objects of the namespace that has the most.
    fn reject_larger_half<'a>(&mut self, bytes_by_owner: BTreeMap<&'a Owner, usize>) -> bool {
        let mut by_namespace = HashMap::<&str, usize>::new();
        for (owner, bytes) in &bytes_by_owner {
            *by_namespace.entry(&owner.id.name.namespace).or_default() += bytes;
        }
        let total: usize = by_namespace.values().sum();
        let rank =
            |(owner, bytes): (&'a Owner, usize)| (by_namespace[&*owner.id.name.namespace], bytes, owner);
        let mut sizes: Vec<_> = bytes_by_owner.into_iter().map(rank).collect();
        sizes.sort_unstable();
        let (mut left, mut has_progress) = (total, false);
        while let Some((_, bytes, owner)) = sizes.pop().filter(|_| left > total / 2) {
            has_progress |= self.record_oversized(owner);
            left -= bytes;
        }
        has_progress
    }

    /// Rejects half of the new Gateways of large namespaces. Their listeners have no owner, and would otherwise displace served objects.
    fn reject_new_gateways(&mut self, part: &Part, document: &Value, claims: &[Claim<'_>]) -> bool {
        let Some(served) = &self.active.served_entries else { return false };
        let mut gateways = served.new_gateways(part, document);
        let large = large_namespaces(claims, gateways.iter().map(|(owner, bytes)| (*owner, *bytes)));
        gateways.retain(|owner, _| large.contains(&*owner.id.name.namespace));
        self.reject_larger_half(gateways)
    }

    /// Postpones the listeners that large namespaces add to served Gateways. If no listener can wait and `may_reject` is set, half of
    /// these Gateways are rejected instead. Returns whether anything was left out.
    fn restrict_grown_gateways(
        &mut self,
        part: &Part,
        document: &Value,
        claims: &[Claim<'_>],
        may_reject: bool,
    ) -> bool {
        let Some(served) = &self.active.served_entries else { return false };
        let mut gateways = gateway_growth(part, document, served, &self.active.recent_entries);
        let large = large_namespaces(claims, gateways.iter().map(|(owner, own)| (*owner, own.bytes)));
        let new = served.new_gateways(part, document);
        gateways.retain(|owner, _| large.contains(&*owner.id.name.namespace) && !new.contains_key(owner));
        let mut has_progress = false;
        for (listener, name, _) in gateways.values().flat_map(|own| &own.postponable) {
            has_progress |= self.postpone_listener(listener, name);
        }
        let grown =
            gateways.iter().map(|(owner, own)| (*owner, own.urgent_bytes)).filter(|(_, bytes)| *bytes > 0);
        has_progress || may_reject && self.reject_larger_half(grown.collect())
    }

    fn shrink_to(&mut self, limit: Size, part: &Part, document: &Value, total: Size) -> bool {
        let sizes: Vec<_> = sizes_by_owner(part, document).into_iter().collect();
        let shared = sizes.iter().fold(total, |rest, (_, size)| rest.without(*size));
        let growth_of = self.growth_of(part, document);
        let claims: Vec<_> = (sizes.iter())
            .map(|&(owner, size)| Claim {
                namespace: &owner.id.name.namespace,
                size,
                growth: growth_of(owner),
            })
            .collect();
        let excess = excess_objects(&claims, limit.without(shared));
        if excess.iter().any(|index| claims[*index].growth.is_served())
            && self.reject_new_gateways(part, document, &claims)
        {
            return true;
        }
        let displaces_unchanged = excess.iter().any(|index| claims[*index].growth == Growth::None);
        if excess.iter().all(|index| claims[*index].growth.is_served())
            && self.restrict_grown_gateways(part, document, &claims, displaces_unchanged)
        {
            return true;
        }
        // The objects that are new or have grown much go first, because the next attempt may show that the others fit after all.
        let has_new = excess.iter().any(|index| !claims[*index].growth.is_served());
        let mut has_progress = false;
        for index in excess.into_iter().filter(|index| !has_new || !claims[*index].growth.is_served()) {
            has_progress |= self.record_oversized(sizes[index].0);
        }
        has_progress
    }
}

/// Returns the namespaces that are not small, given the size of each Gateway.
fn large_namespaces<'a>(
    claims: &[Claim<'a>],
    gateways: impl Iterator<Item = (&'a Owner, usize)>,
) -> HashSet<&'a str> {
    let mut by_namespace = HashMap::<&str, usize>::new();
    let of_gateways = gateways.map(|(owner, bytes)| (&*owner.id.name.namespace, bytes));
    for (namespace, bytes) in
        claims.iter().map(|claim| (claim.namespace, claim.size.bytes)).chain(of_gateways)
    {
        *by_namespace.entry(namespace).or_default() += bytes;
    }
    by_namespace
        .into_iter()
        .filter(|(_, bytes)| *bytes > SMALL_NAMESPACE_MAX.bytes)
        .map(|(name, _)| name)
        .collect()
}

/// Returns the size of the routes that `patch` sets for each object.
fn patched_bytes_by_owner<'a>(part: &'a Part, patch: &Value) -> BTreeMap<&'a Owner, usize> {
    let owners: HashMap<_, _> = part
        .routes
        .iter()
        .filter_map(|route| Some((route.spec.name.as_deref()?, route.owner.as_deref()?)))
        .collect();
    let mut by_owner = BTreeMap::new();
    for route in patch["set"]["routes"].as_array().into_iter().flatten() {
        if let Some(owner) = route["name"].as_str().and_then(|name| owners.get(name)) {
            *by_owner.entry(*owner).or_default() += Size::of_json(route, ENTRY_OVERHEAD_BYTES).bytes;
        }
    }
    by_owner
}

/// Returns the size of each object's server names in the listeners that `patch` sets.
fn resent_bytes_by_owner<'a>(part: &'a Part, patch: &Value) -> BTreeMap<&'a Owner, usize> {
    let mut by_owner = BTreeMap::new();
    for (owner, listener, host) in server_name_owners(part) {
        if let Some(entry) = patch["set"]["listeners"][listener]["server_names"].get(host) {
            *by_owner.entry(owner).or_default() += Size::of_json(entry, host.len()).bytes;
        }
    }
    by_owner
}

/// Returns the oldest object that has a route or an entry for each pair of listener and host.
pub(super) fn server_name_owners<'a>(part: &'a Part) -> Vec<(&'a Owner, &'a str, &'a str)> {
    let mut names: Vec<_> =
        part.server_name_claims.iter().map(|own| (&*own.owner, &*own.listener, &*own.server_name)).collect();
    // The server name of an Ingress exists even if the routes for HTTPS are postponed.
    let of_ingresses = part.routes.iter().filter(|route| route.is_of_ingress());
    let ingress_listeners = BTreeSet::from_iter(of_ingresses.flat_map(|route| &route.spec.listeners));
    for route in &part.routes {
        let Some(owner) = route.owner.as_deref().filter(|_| !route.host().is_empty()) else { continue };
        let name_at = |listener: &'a String| (owner, listener.as_str(), route.host());
        if route.is_of_ingress() {
            names.extend(ingress_listeners.iter().copied().map(name_at));
        } else {
            names.extend(route.spec.listeners.iter().map(name_at));
        }
    }
    names.sort_unstable();
    let mut seen = HashSet::new();
    names.retain(|&(_, listener, host)| seen.insert((listener, host)));
    names
}

/// The capacity that one object needs.
#[derive(Clone, Copy)]
struct Claim<'a> {
    namespace: &'a str,
    size: Size,
    growth: Growth,
}

/// Returns the indexes of the objects that do not fit into `capacity`. `claims` has the oldest object first.
fn excess_objects(claims: &[Claim<'_>], capacity: Size) -> Vec<usize> {
    let reserve = capacity.divided_by(RESERVE_DIVISOR);
    let (mut used, mut by_namespace, mut others) =
        (Size::default(), HashMap::<&str, Size>::new(), Vec::new());
    let mut order: Vec<_> = claims.iter().enumerate().collect();
    order.sort_by_key(|(_, claim)| claim.growth);
    for (index, &Claim { namespace, size, .. }) in order {
        let of_namespace = by_namespace.entry(namespace).or_default();
        *of_namespace = *of_namespace + size;
        if of_namespace.fits_into(SMALL_NAMESPACE_MAX) && (used + size).fits_into(reserve) {
            used = used + size;
        } else {
            others.push(index);
        }
    }
    others.retain(|index| {
        let Claim { size, growth, .. } = claims[*index];
        let fits =
            (used + size).fits_into(if growth.is_served() { capacity } else { capacity.without_headroom() });
        used = if fits { used + size } else { used };
        !fits
    });
    others
}

/// Returns the size of each object's routes and server names, with the other entries that no older object uses.
pub(super) fn sizes_by_owner<'a>(part: &'a Part, document: &Value) -> BTreeMap<&'a Owner, Size> {
    let spec = &part.document;
    // Each item has the owner, and a path to an entry of the JSON document.
    let mut entries: Vec<(&Owner, [&str; 2])> = Vec::new();
    let mut sizes = BTreeMap::<_, Size>::new();
    let mut add = |owner, size| {
        let sum = sizes.entry(owner).or_default();
        *sum = *sum + size;
    };
    for (index, route) in part.routes.iter().enumerate() {
        let OwnedRoute { spec: route, owner } = &**route;
        let Some(owner) = owner.as_deref() else { continue };
        add(owner, Size::of_json(&document["routes"][index], ENTRY_OVERHEAD_BYTES));
        let services = route.service.iter().chain(route.split.iter().flat_map(|share| &share.service));
        entries.extend(services.map(|name| (owner, ["services", name.as_str()])));
        for name in route.policies.iter().chain(route.split.iter().flat_map(|share| &share.policies)) {
            let budget =
                spec.policies.get(name).and_then(|policy| policy.rate_limit.as_ref()?.budget.as_deref());
            entries.push((owner, ["policies", name]));
            entries.extend(budget.map(|name| (owner, ["budgets", name])));
        }
    }
    for (owner, listener, host) in server_name_owners(part) {
        let Some(entry) = spec.listeners.get(listener).and_then(|own| own.server_names.get(host)) else {
            continue;
        };
        add(owner, Size::of_json(&document["listeners"][listener]["server_names"][host], host.len()));
        entries.extend(entry.certificates.iter().map(|name| (owner, ["certificates", name.as_str()])));
        let services = entry.service.iter().chain(entry.split.iter().flat_map(|share| &share.service));
        entries.extend(services.map(|name| (owner, ["services", name.as_str()])));
    }
    entries.sort_unstable();
    let mut counted_entries = HashSet::new();
    for (owner, [section, name]) in entries.into_iter().filter(|(_, path)| counted_entries.insert(*path)) {
        add(owner, Size::of_json(&document[section][name], name.len() + ENTRY_OVERHEAD_BYTES));
    }
    sizes
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use gogate_config::spec::{ListenerSpec, RouteSpec, ServerNameSpec};
    use kube::core::ObjectMeta;
    use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

    use super::*;
    use crate::{
        part::{names::entry_name, patch_between_parts},
        resources::{Kind, ObjectId, QualifiedName},
    };

    #[test]
    fn a_newer_object_displaces_nothing_unless_it_takes_back_the_reserve() {
        let mut rejections = 0;
        for seed in 0..1500 {
            let (mut random, mut objects) = (StdRng::seed_from_u64(seed), Vec::new());
            let mut before = Vec::new();
            for _ in 0..12 {
                let namespace = *["a", "b", "c", "d", "e"].choose(&mut random).unwrap();
                let scale = *[1, 1000].choose(&mut random).unwrap();
                let size = Size {
                    bytes: random.random_range(1..5000) * scale,
                    references: random.random_range(0..8) * scale,
                    expressions: 0,
                };
                objects.push(Claim { namespace, size, growth: Growth::New });
                let own = objects.iter().filter(|object| object.namespace == namespace);
                let is_small =
                    own.fold(Size::default(), |sum, object| sum + object.size).fits_into(SMALL_NAMESPACE_MAX);
                let after = excess_objects(&objects, Size::PART_MAX);
                let admitted = (0..objects.len()).filter(|index| !after.contains(index));
                assert!(
                    admitted
                        .fold(Size::default(), |sum, index| sum + objects[index].size)
                        .fits_into(Size::PART_MAX)
                );
                if is_small {
                    assert!(!after.contains(&(objects.len() - 1)), "seed {seed}");
                } else {
                    assert!(
                        after.iter().all(|index| before.contains(index) || *index == objects.len() - 1),
                        "seed {seed}"
                    );
                }
                before = after;
            }
            rejections += before.len();
        }
        assert!(rejections > 1000, "only {rejections} objects were rejected");
    }

    #[test]
    fn an_older_object_that_is_new_or_much_larger_leaves_headroom_for_the_edits_of_served_objects() {
        let claim = |namespace, kib: usize, growth| Claim {
            namespace,
            size: Size { bytes: kib << 10, ..Size::default() },
            growth,
        };
        let excess = |claims: [Claim<'_>; 2]| excess_objects(&claims, Size::PART_MAX);
        let shop = |kib, growth| claim("shop", kib, growth);
        assert_eq!(excess([claim("catalog", 5000, Growth::Large), shop(4000, Growth::None)]), [0]);
        assert_eq!(excess([claim("catalog", 4100, Growth::New), shop(4000, Growth::None)]), [0]);
        assert_eq!(excess([claim("catalog", 3900, Growth::New), shop(4000, Growth::None)]), [0; 0]);
        assert_eq!(excess([claim("catalog", 3900, Growth::None), shop(4200, Growth::Modest)]), [0; 0]);
        assert_eq!(excess([claim("catalog", 4200, Growth::Modest), shop(4000, Growth::None)]), [0]);
    }

    fn owner(name: &str) -> Arc<Owner> {
        let id = ObjectId { kind: Kind::HttpRoute, name: QualifiedName::new(name, "web") };
        let mut object = Object::new(id, ObjectMeta::default(), ());
        object.revision = name.len() as u64;
        Owner::of(&object)
    }

    #[test]
    fn a_new_gateway_displaces_no_served_route() {
        let (shop, gateway) = (owner("shop"), owner("gateway"));
        let spec = RouteSpec {
            name: Some(entry_name("shop/web", &())),
            listeners: vec!["x".repeat(7 << 20)],
            ..RouteSpec::default()
        };
        let mut part =
            Part { routes: vec![Arc::new(OwnedRoute { spec, owner: Some(shop) })], ..Part::default() };
        let mut rejections = Rejections::default();
        rejections.active.served_entries = Some(ServedEntries::of(&part.complete_document().to_json()));
        let listener = ListenerSpec { address: Some("x".repeat(2 << 20)), ..ListenerSpec::default() };
        part.document.listeners.insert("new".into(), listener);
        part.gateway_listeners.insert(gateway, vec!["new".into()]);
        assert!(rejections.shrink_to_limit(&part));
        assert_eq!(rejections.oversized_namespaces, HashSet::from(["gateway".to_owned()]));
    }

    #[test]
    fn the_new_listeners_of_a_served_gateway_displace_no_served_route() {
        for is_optional in [true, false] {
            let spec = RouteSpec {
                name: Some(entry_name("shop/web", &())),
                listeners: vec!["x".repeat(7 << 20)],
                ..RouteSpec::default()
            };
            let route = Arc::new(OwnedRoute { spec, owner: Some(owner("shop")) });
            let mut part = Part { routes: vec![route], ..Part::default() };
            part.document.listeners.insert(
                "edge".into(),
                ListenerSpec { address: Some(":443".into()), ..ListenerSpec::default() },
            );
            part.gateway_listeners.insert(owner("gateway"), vec!["edge".into()]);
            let mut rejections = Rejections::default();
            rejections.active.served_entries = Some(ServedEntries::of(&part.complete_document().to_json()));
            let entry =
                ServerNameSpec { certificates: vec!["x".repeat(2 << 20)], ..ServerNameSpec::default() };
            part.document.listeners["edge"].server_names.insert("new.test".into(), entry);
            let key = ("edge".to_owned(), "new.test".to_owned());
            part.optional_server_names.extend(is_optional.then(|| key.clone()));
            assert!(rejections.shrink_to_limit(&part));
            assert_eq!(rejections.is_postponed_listener(&key), is_optional);
            assert!(rejections.oversized_namespaces.iter().eq((!is_optional).then_some("gateway")));
        }
    }

    #[test]
    fn a_listener_change_beyond_the_budget_displaces_the_largest_namespace_only_in_a_lasting_shortage() {
        let part_with = |address: &str| {
            let route = |(namespace, kib): (&str, usize)| {
                let (name, listeners) = (Some(entry_name(namespace, &())), vec!["x".repeat(kib << 10)]);
                let spec = RouteSpec { name, listeners, ..RouteSpec::default() };
                Arc::new(OwnedRoute { spec, owner: Some(owner(namespace)) })
            };
            let routes = [("shop", 100), ("customers", 900), ("website", 1)].map(route).into();
            let mut part = Part { routes, ..Part::default() };
            let listener = ListenerSpec { address: Some(address.into()), ..ListenerSpec::default() };
            part.document.listeners.insert("web".into(), listener);
            part
        };
        let (active, part) = (part_with(":80"), part_with(":81"));
        let patch = patch_between_parts(&active, &part).unwrap();
        let mut rejections = Rejections::default();
        rejections.active.served_entries = Some(ServedEntries::of(&active.complete_document().to_json()));
        assert!(!rejections.relieve_memory(&active, &part, &patch, 1000, false));
        assert!(rejections.relieve_memory(&active, &part, &patch, 1000, true));
        assert_eq!(rejections.oversized_namespaces, HashSet::from(["customers".to_owned()]));
    }

    #[test]
    fn a_waiting_renewal_and_its_previous_value_count_as_one_secret() {
        let (mut rejections, mut part) = (Rejections::default(), Part::default());
        for (namespace, version) in [("saas", 0), ("saas", 1), ("shop", 0)] {
            let name = entry_name(&format!("{namespace}/tls"), &version);
            rejections.active.key_pairs.extend((version == 0).then(|| name.clone()));
            part.secret_owners.insert(name, Some(owner(namespace)));
        }
        assert!(!rejections.record_excess_secrets(&part, 2));
        let additional = entry_name("blog/tls", &0);
        part.secret_owners.insert(additional.clone(), Some(owner("blog")));
        assert!(rejections.record_excess_secrets(&part, 2) && rejections.check_entry(&additional).is_err());
    }
}
