//! Reserves the headers that pass a client's identity to services.
//!
//! A service cannot know which route a request took, so an identity header set by one route is reserved on
//! all routes to that service. This is computed during parsing, so that it also holds on a node where the
//! policy that sets the header fails to load.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
};

use http::HeaderName;

use super::{
    Document,
    backends::Backends,
    listener::{Listener, inherited_policy_lists},
    policy::{Policy, PolicyKind},
    route::Route,
    service::Service,
    subset::declared_name,
};
use crate::generated_name::is_generated;

/// The identity headers that one route sets and reads, with its own and its listeners' policies.
pub(crate) struct IdentityFlow<'a> {
    /// The declared services that receive the route's requests or their headers.
    pub(crate) services: Vec<&'a str>,
    /// The headers in which the route passes the client's identity.
    pub(crate) headers: Vec<&'a HeaderName>,
    /// The headers that the route verifies as credentials on all its listeners. Clients must be able to send those, so
    /// they are not stripped even if another route passes an identity in them.
    verified: Vec<HeaderName>,
}

/// Returns the identity flow of each route, in order.
pub(crate) fn identity_flows<'a>(
    routes: &'a [Route],
    listeners: &'a BTreeMap<String, Listener>,
    policies: &'a BTreeMap<String, Policy>,
) -> impl Iterator<Item = IdentityFlow<'a>> {
    let ways = move |names: Vec<&String>| -> Vec<&'a PolicyKind> {
        let named = names.into_iter().filter_map(|name| policies.get_key_value(name));
        let kinds = named.flat_map(|(name, policy)| policy.kinds.iter().map(move |kind| (name, kind)));
        kinds.flat_map(|(name, kind)| kind.ways(name, policies)).map(|(_, kind)| kind).collect()
    };
    let everywhere = inherited_policy_lists(&[], listeners);
    routes.iter().map(move |route| {
        let named =
            (!route.listeners.is_empty()).then(|| inherited_policy_lists(&route.listeners, listeners));
        let lists = named.as_ref().unwrap_or(&everywhere).keys();
        let kinds = ways(lists.clone().flat_map(|inherited| route.policies_with(inherited)).collect());
        // Count the services that policies consult as receivers too, because they get the headers in which
        // other policies pass the client's identity.
        let asked = kinds.iter().filter_map(|kind| kind.consulted_service());
        let verified = lists.map(|inherited| {
            let kinds = ways(route.policies_with(inherited).collect());
            let places = kinds.into_iter().flat_map(PolicyKind::credential_places);
            places.filter_map(|place| place.field()).collect::<Vec<HeaderName>>()
        });
        let verified =
            verified.reduce(|all, more| all.into_iter().filter(|field| more.contains(field)).collect());
        IdentityFlow {
            services: route.services().chain(asked).map(|name| declared_name(name)).collect(),
            headers: kinds.iter().flat_map(|kind| kind.identity_headers()).collect(),
            verified: verified.unwrap_or_default(),
        }
    })
}

/// Records in each route's [`Route::reserved_fields`] the identity headers that clients may not supply.
pub(super) fn reserve_identity_headers(
    Document { routes, listeners, policies, services, .. }: &mut Document,
) {
    let mut by_service: HashMap<&str, HashSet<&HeaderName>> = HashMap::new();
    let mut receivers = Vec::with_capacity(routes.len());
    for IdentityFlow { services, headers, verified } in identity_flows(routes, listeners, policies) {
        services.iter().for_each(|service| by_service.entry(service).or_default().extend(&headers));
        receivers.push((services, verified));
    }
    share_headers_by_address(&mut by_service, services);
    let mut shared = HashMap::new();
    let reserved = receivers.iter().map(|key @ (services, verified)| {
        Arc::clone(shared.entry(key).or_insert_with(|| {
            let fields = services.iter().flat_map(|service| &by_service[service]);
            let mut fields: Vec<HeaderName> =
                fields.filter(|field| !verified.contains(field)).map(|field| (*field).clone()).collect();
            fields.sort_unstable_by(|one, other| one.as_str().cmp(other.as_str()));
            fields.dedup();
            Arc::<[HeaderName]>::from(fields)
        }))
    });
    let reserved: Vec<_> = reserved.collect();
    for (route, fields) in routes.iter_mut().zip(reserved) {
        route.reserved_fields = fields;
    }
}

/// Gives a route's address the headers of every service at that address, and each declared service the headers of such routes.
fn share_headers_by_address<'a>(
    by_service: &mut HashMap<&'a str, HashSet<&HeaderName>>,
    services: &'a BTreeMap<String, Service>,
) {
    let Some(backends) = Backends::find(&[services]) else { return };
    let (mut groups, mut additions) = (HashMap::<_, Vec<_>>::new(), Vec::new());
    for (name, backend) in services.iter().filter_map(|(name, own)| Some((name, backends.name_of(own)?))) {
        groups.entry(backend).or_default().push(name.as_str());
    }
    for names in groups.into_values() {
        let headers_of = |only_generated: bool| -> HashSet<_> {
            let chosen = names.iter().filter(|name| is_generated(name) || !only_generated);
            chosen.filter_map(|name| by_service.get(name)).flatten().copied().collect()
        };
        let (of_all, of_generated) = (headers_of(false), headers_of(true));
        additions.extend(
            names
                .iter()
                .map(|name| (*name, if is_generated(name) { of_all.clone() } else { of_generated.clone() })),
        );
    }
    for (name, headers) in additions {
        by_service.entry(name).or_default().extend(headers);
    }
}
