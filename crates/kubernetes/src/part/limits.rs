//! Decides which objects are left out when the part exceeds one of the gateway's limits. Objects that are served win over those that
//! are new or have grown much, and otherwise older objects win. The only exception is a reserve for small namespaces, which others
//! can borrow.

use std::collections::{BTreeMap, HashMap};

use serde_json::Value;

use super::{
    further_routes::FurtherRoutes,
    gateway_growth::{GatewayGrowth, gateway_growth},
    names::label_prefix_of,
    output::Part,
    rejections::{ListenerRestriction, Rejections},
    served::{Growth, ServedEntries},
    size::{SMALL_NAMESPACE_MAX, Size, sizes_by_owner},
    tiers::owners_below_many_routes,
};
use crate::resources::{
    Kind,
    object::{Object, Owner},
};

/// The number of routes that the objects of one namespace may expand to. More would not fit into the part, and this limit
/// protects the controller's memory because it applies before the routes are generated.
const NAMESPACE_ROUTES_MAX: usize = 30_000;

/// The limit of a part is divided by this number to get the reserve for small objects.
const RESERVE_DIVISOR: usize = 5;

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
        self.reject_larger_half(
            new.map(|(owner, size)| (owner, size.bytes)).collect(),
            &self.further_routes(part, &document),
        ) || self.shrink_to(Size { bytes: size.bytes / 5 * 4, ..Size::PART_MAX }, part, &document, size)
    }

    /// Returns a function that compares an object of `part` with the active part. Without an active part, all objects are new.
    pub(super) fn growth_of<'a>(
        &self,
        part: &'a Part,
        document: &Value,
    ) -> impl Fn(&Owner) -> Growth + use<'a> {
        let nothing = ServedEntries::default();
        let served = self.active.served_entries.as_ref().unwrap_or(&nothing);
        let mut by_owner = served.growth_by_owner(part, document);
        // The growth of a served ListenerSet is restricted listener by listener.
        for (owner, set) in gateway_growth(part, document, served, &self.active.recent_entries) {
            if owner.id.kind == Kind::ListenerSet {
                by_owner.insert(owner, (if set.is_new { Growth::New } else { Growth::None }, 0));
            }
        }
        move |owner| by_owner.get(owner).map_or(Growth::New, |(growth, _)| *growth)
    }

    /// Leaves out objects with half of the bytes, or their `further` routes, beginning with the largest objects of the namespace that has the most.
    pub(super) fn reject_larger_half<'a>(
        &mut self,
        bytes_by_owner: BTreeMap<&'a Owner, usize>,
        further: &FurtherRoutes<'_>,
    ) -> bool {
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
            has_progress |= self.leave_out(owner, further);
            left -= bytes;
        }
        has_progress
    }

    /// Rejects half of the new Gateways and ListenerSets. Many of their entries have no owner, and would otherwise displace served objects.
    pub(super) fn reject_new_gateways(&mut self, gateways: &BTreeMap<&Owner, GatewayGrowth<'_>>) -> bool {
        let new = gateways.iter().filter(|(_, gateway)| gateway.is_new);
        self.reject_larger_half(
            new.map(|(owner, gateway)| (*owner, gateway.bytes)).collect(),
            &FurtherRoutes::default(),
        )
    }

    /// Postpones the new listeners of served Gateways and ListenerSets. The urgent growth is restricted only if it `displaces_unchanged` objects, and
    /// listeners are closed only if none is left to postpone. Returns whether anything was left out.
    pub(super) fn restrict_grown_gateways(
        &mut self,
        gateways: &BTreeMap<&Owner, GatewayGrowth<'_>>,
        displaces_unchanged: bool,
    ) -> bool {
        let served = || gateways.values().filter(|gateway| !gateway.is_new);
        let urgent = served().flat_map(|gateway| &gateway.urgent).filter(|_| displaces_unchanged);
        let (new, grown) = urgent.partition(|own| own.restriction == ListenerRestriction::Postponed);
        let stages: [Vec<_>; 3] = [served().flat_map(|gateway| &gateway.postponable).collect(), new, grown];
        stages
            .iter()
            .any(|stage| stage.iter().fold(false, |has_progress, own| own.restrict(self) | has_progress))
    }

    /// Returns the Gateways and ListenerSets of the namespaces that are not small. `sizes` has those of all objects.
    pub(super) fn gateways_of_large_namespaces<'a>(
        &self,
        part: &'a Part,
        document: &Value,
        sizes: &[(&'a Owner, Size)],
    ) -> BTreeMap<&'a Owner, GatewayGrowth<'a>> {
        let Some(served) = &self.active.served_entries else { return BTreeMap::new() };
        let mut gateways = gateway_growth(part, document, served, &self.active.recent_entries);
        let mut by_namespace = HashMap::<&str, usize>::new();
        let others = sizes
            .iter()
            .filter(|(owner, _)| !gateways.contains_key(owner))
            .map(|(owner, size)| (*owner, size.bytes));
        for (owner, bytes) in others.chain(gateways.iter().map(|(owner, own)| (*owner, own.bytes))) {
            *by_namespace.entry(&owner.id.name.namespace).or_default() += bytes;
        }
        gateways.retain(|owner, _| by_namespace[&*owner.id.name.namespace] > SMALL_NAMESPACE_MAX.bytes);
        gateways
    }

    pub(super) fn shrink_to(&mut self, limit: Size, part: &Part, document: &Value, total: Size) -> bool {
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
        let gateways = self.gateways_of_large_namespaces(part, document, &sizes);
        if excess.iter().any(|index| claims[*index].growth.is_served()) {
            let new =
                owners_below_many_routes(part).into_iter().filter(|owner| growth_of(owner) == Growth::New);
            if new.fold(false, |has_progress, owner| self.record_oversized(owner) | has_progress)
                || self.reject_new_gateways(&gateways)
            {
                return true;
            }
        }
        let displaces_unchanged = excess.iter().any(|index| claims[*index].growth == Growth::None);
        if excess.iter().all(|index| claims[*index].growth.is_served())
            && self.restrict_grown_gateways(&gateways, displaces_unchanged)
        {
            return true;
        }
        // The objects that are new or have grown much go first, because the next attempt may show that the others fit after all.
        let has_new = excess.iter().any(|index| !claims[*index].growth.is_served());
        let (further, mut has_progress) = (self.further_routes(part, document), false);
        for index in excess.into_iter().filter(|index| !has_new || !claims[*index].growth.is_served()) {
            has_progress |= self.leave_out(sizes[index].0, &further);
        }
        has_progress
    }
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

#[cfg(test)]
pub(super) mod tests {
    use std::{collections::HashSet, sync::Arc};

    use gogate_config::spec::{ListenerSpec, MatchSpec, RouteSpec, ServerNameSpec};
    use kube::core::ObjectMeta;
    use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

    use super::*;
    use crate::{
        part::{names::entry_name, output::OwnedRoute},
        resources::{ObjectId, QualifiedName},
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

    pub fn owner(name: &str) -> Arc<Owner> {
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
        part.gateway_listeners.insert(Arc::clone(&gateway), vec!["new".into()]);
        part.gateway_hostnames.insert("new".into(), [(String::new(), gateway)].into());
        assert!(rejections.shrink_to_limit(&part));
        assert_eq!(rejections.oversized_namespaces, HashSet::from(["gateway".to_owned()]));
    }

    #[test]
    fn the_new_listeners_of_a_served_gateway_displace_no_served_route() {
        for other_hostname in ["other.test", "*.test"] {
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
            let hostnames = ["new.test", other_hostname].map(|name| (name.to_owned(), owner("gateway")));
            part.gateway_hostnames.insert("edge".into(), hostnames.into());
            assert!(rejections.shrink_to_limit(&part));
            assert_eq!(rejections.restriction_of("edge", "new.test"), Some(ListenerRestriction::Postponed));
            assert!(rejections.oversized_namespaces.is_empty());
            // The controller tries the listener again when routes are removed.
            assert!(rejections.has_oversized_objects());
        }
    }

    #[test]
    fn a_new_route_that_raises_the_tier_of_many_served_routes_displaces_none_of_them() {
        let route = |namespace: &str, number: usize, path_rank| {
            let (host, path_prefix) = (Some("app.test".to_owned()), Some(format!("/{namespace}/{number}")));
            let conditions = MatchSpec { host, path_prefix, path_rank, ..MatchSpec::default() };
            let name = Some(entry_name(&format!("{namespace}/web"), &number));
            let spec = RouteSpec { name, r#match: Some(conditions), ..RouteSpec::default() };
            Arc::new(OwnedRoute { spec, owner: Some(owner(namespace)) })
        };
        let catalog = |path_rank| Vec::from_iter((0..4000).map(|number| route("catalog", number, path_rank)));
        let active = Part { routes: catalog(None), ..Part::default() };
        let part = Part {
            routes: [catalog(Some(20_010)), vec![route("blog", 0, None)]].concat(),
            ..Part::default()
        };
        let mut rejections = Rejections::default();
        rejections.active.served_entries = Some(ServedEntries::of(&active.complete_document().to_json()));
        let limit = Size { bytes: Size::of_part(&active).bytes + 1000, ..Size::PART_MAX };
        assert!(rejections.shrink_to(
            limit,
            &part,
            &part.complete_document().to_json(),
            Size::of_part(&part)
        ));
        assert_eq!(rejections.oversized_namespaces, HashSet::from(["blog".to_owned()]));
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
