//! Measures a part and the entries of its objects, in the units that the gateway limits.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    ops::Add,
};

use gogate_config::TEXT_BYTES_MAX;
use serde_json::Value;

use super::{
    output::{OwnedRoute, Part},
    served::ENTRY_OVERHEAD_BYTES,
};
use crate::resources::object::Owner;

/// The objects of a namespace count as small until they have this size together.
pub(super) const SMALL_NAMESPACE_MAX: Size = Size { bytes: 64 << 10, references: 100, expressions: 32 };

/// The limit of a part is divided by this number to get the capacity that new objects leave for the edits of served objects.
const HEADROOM_DIVISOR: usize = 32;

/// The size of a document or of one object's entries, in the units that the gateway limits.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Size {
    pub(super) bytes: usize,
    /// The number of references to stored secrets.
    pub(super) references: usize,
    /// The number of keys with regular expressions, which need far more of the nodes' memory than their text suggests.
    pub(super) expressions: usize,
}

impl Size {
    /// A document may have 16,000 references. The rest is for the operator's parts.
    pub(super) const PART_MAX: Self =
        Self { bytes: TEXT_BYTES_MAX, references: 15_000, expressions: usize::MAX };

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

    pub(super) fn of_json(value: &Value, further_bytes: usize) -> Self {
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

    pub(super) fn without_headroom(self) -> Self {
        self.without(self.divided_by(HEADROOM_DIVISOR))
    }

    pub(super) fn divided_by(self, divisor: usize) -> Self {
        Self {
            bytes: self.bytes / divisor,
            references: self.references / divisor,
            expressions: self.expressions / divisor,
        }
    }

    pub(super) fn without(self, other: Self) -> Self {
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
