//! Limits the gogate routes that one object and one namespace have on all listeners together.
//!
//! A route is copied for each of its listeners, and another team can add listeners. A namespace beyond a limit therefore loses listeners
//! instead of its objects, beginning with those on which it is not served yet. It loses all routes of such a listener, so that no open
//! route remains without a protected one.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::{
    hostnames::{covers, intersect},
    instance::GatewayInstance,
};
use crate::{
    part::{Rejections, ServedEntries},
    resources::{object::Object, routes::Route},
};

pub(super) const OBJECT_ROUTES_MAX: usize = 15_000;

/// A part holds about 30,000 short routes. With the margin for one more object, a new object is left out by the limit of the part, which
/// prefers the routes that are served.
pub(super) const NAMESPACE_ROUTES_MAX: usize = 30_000 + OBJECT_ROUTES_MAX;

/// The index of a Gateway, and the index of one of its listeners.
pub(super) type ListenerIndex = (usize, usize);

/// The number of gogate routes on each listener.
type RouteCounts = BTreeMap<ListenerIndex, usize>;

/// Returns the number of gogate routes that `route` has for each host.
pub(super) fn matches_of(route: &Route) -> usize {
    route.rules.iter().map(|rule| rule.matches.len().max(1)).sum()
}

fn count_routes(
    route: &Route,
    listeners: impl Iterator<Item = ListenerIndex>,
    gateways: &[GatewayInstance<'_>],
) -> impl Iterator<Item = (ListenerIndex, usize)> {
    let matches = matches_of(route);
    listeners.map(move |index @ (gateway, listener)| {
        (
            index,
            matches * intersect(&gateways[gateway].listeners[listener].spec.hostname, &route.hostnames).len(),
        )
    })
}

pub(super) struct CopyLimits<'a> {
    served: Option<&'a ServedEntries>,
    /// Whether an object or a namespace exceeds a limit. The result is then final only if the served entries are known.
    pub is_reached: bool,
}

impl<'a> CopyLimits<'a> {
    pub fn new(rejections: &'a Rejections) -> Self {
        Self { served: rejections.active.served_entries.as_ref(), is_reached: false }
    }

    /// Returns whether `route` fits on all its `listeners`, or at least on those that already serve its namespace.
    pub fn admits(
        &mut self,
        route: &Object<Route>,
        listeners: &BTreeSet<ListenerIndex>,
        gateways: &[GatewayInstance<'_>],
    ) -> bool {
        let counts = || count_routes(&route.spec, listeners.iter().copied(), gateways);
        if counts().map(|(_, count)| count).sum::<usize>() <= OBJECT_ROUTES_MAX {
            return true;
        }
        self.is_reached = true;
        let served = counts().filter(|(index, _)| self.serves(route.namespace(), *index, gateways));
        (1..=OBJECT_ROUTES_MAX).contains(&served.map(|(_, count)| count).sum())
    }

    /// Returns the listeners that each namespace loses. `routes` has each route with the listeners to which it is attached.
    pub fn excess_listeners<'r>(
        &mut self,
        routes: impl Iterator<Item = (&'r Object<Route>, impl Iterator<Item = ListenerIndex>)>,
        gateways: &[GatewayInstance<'_>],
    ) -> BTreeSet<(&'r str, ListenerIndex)> {
        let (mut excess, mut by_namespace) = (BTreeSet::new(), HashMap::<&str, RouteCounts>::new());
        for (route, listeners) in routes {
            let (namespace, counts) =
                (route.namespace(), RouteCounts::from_iter(count_routes(&route.spec, listeners, gateways)));
            excess.extend(self.beyond(OBJECT_ROUTES_MAX, namespace, &counts, gateways));
            let of_namespace = by_namespace.entry(namespace).or_default();
            counts.into_iter().for_each(|(index, count)| *of_namespace.entry(index).or_default() += count);
        }
        for (namespace, mut counts) in by_namespace {
            counts.retain(|index, _| !excess.contains(&(namespace, *index)));
            excess.extend(self.beyond(NAMESPACE_ROUTES_MAX, namespace, &counts, gateways));
        }
        self.is_reached |= !excess.is_empty();
        excess
    }

    /// Returns the listeners whose routes exceed `limit`, if those that serve `namespace` are counted first.
    fn beyond<'r>(
        &self,
        limit: usize,
        namespace: &'r str,
        counts: &RouteCounts,
        gateways: &[GatewayInstance<'_>],
    ) -> Vec<(&'r str, ListenerIndex)> {
        if counts.values().sum::<usize>() <= limit {
            return Vec::new();
        }
        let (served, others): (Vec<_>, Vec<_>) =
            counts.iter().partition(|(index, _)| self.serves(namespace, **index, gateways));
        let mut total = 0;
        let excess = served.into_iter().chain(others).filter(|(_, count)| {
            total += **count;
            total > limit
        });
        excess.map(|(index, _)| (namespace, *index)).collect()
    }

    /// Returns whether the active part has a route of `namespace` for a host of the listener.
    fn serves(
        &self,
        namespace: &str,
        (gateway, listener): ListenerIndex,
        gateways: &[GatewayInstance<'_>],
    ) -> bool {
        let GatewayInstance { listeners, ports, .. } = &gateways[gateway];
        let listener = &listeners[listener];
        self.served.zip(ports.get(&listener.port())).is_some_and(|(served, port)| {
            served
                .hosts_of_namespace(&port.listener_name, namespace)
                .any(|host| covers(&listener.spec.hostname, host))
        })
    }
}
