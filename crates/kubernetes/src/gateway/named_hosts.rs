//! Preserves the precedence of host names on a listener whose own host name is narrower than those of some routes.
//!
//! On the listener for `admin.example.com`, a route for `*.example.com` and a route for `admin.example.com` become gogate routes with
//! the same host. The Gateway API prescribes that the second route wins, whatever the paths and ages. It therefore gets a higher
//! [`Tier`]. The first route stays complete, so that its policies still apply if the second route is invalid or postponed.
//!
//! A route without host names has that of the listener, and competes by its paths. Its matches are therefore in the highest tier, except
//! for a catch-all match, which would take all requests from the lower tiers. The tiers of a listener never depend on other listeners.

use std::collections::{BTreeSet, HashMap};

use super::{
    hostnames::{covers, specificity},
    matches::has_catch_all,
};
use crate::{
    part::Tier,
    resources::{object::Object, routes::Route},
};

/// The routes for the host name of each listener, by the node's port and that name.
#[derive(Default)]
pub(super) struct NamedHosts<'a>(HashMap<(u16, &'a str), NamedHost>);

#[derive(Default)]
struct NamedHost {
    /// The specificity of the name by which each route selects the host, by the route's revision. It is `None` for a route without host names.
    routes: HashMap<u64, Option<u64>>,
    specificities: BTreeSet<u64>,
    has_named_catch_all: bool,
    has_unnamed_catch_all: bool,
}

/// The tiers of one route's matches at one host.
#[derive(Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct RouteTiers {
    /// The tier of a match that accepts every request.
    pub catch_all: Tier,
    pub others: Tier,
}

impl NamedHost {
    /// The catch-all matches of routes without host names have a tier of their own only if they would tie with another catch-all.
    fn unnamed_tier_count(&self) -> usize {
        usize::from(self.has_named_catch_all && self.has_unnamed_catch_all)
    }

    fn highest_tier(&self) -> Tier {
        Tier::above(self.unnamed_tier_count() + self.specificities.len().saturating_sub(1))
    }

    fn tiers_of(&self, specificity: Option<u64>) -> RouteTiers {
        let Some(specificity) = specificity else {
            return RouteTiers { catch_all: Tier::default(), others: self.highest_tier() };
        };
        let tier = Tier::above(self.unnamed_tier_count() + self.specificities.range(..specificity).count());
        RouteTiers { catch_all: tier, others: tier }
    }
}

impl<'a> NamedHosts<'a> {
    /// Records that `route` is attached to a working listener with the host name `host`.
    pub fn add(&mut self, route: &Object<Route>, node_port: u16, host: &'a str) {
        let names = &route.spec.hostnames;
        let own = names.iter().filter(|name| covers(name, host)).map(|name| specificity(name)).max();
        if host.is_empty() || own.is_none() && !names.is_empty() {
            return;
        }
        let named = self.0.entry((node_port, host)).or_default();
        named.routes.insert(route.revision, own);
        named.specificities.extend(own);
        let flag =
            if own.is_some() { &mut named.has_named_catch_all } else { &mut named.has_unnamed_catch_all };
        *flag = *flag || has_catch_all(&route.spec);
    }

    /// Returns the tiers of each route at the hosts that have several, by the revision of the route.
    pub fn inputs(&self) -> HashMap<u64, BTreeSet<(u16, &'a str, RouteTiers)>> {
        let mut inputs = HashMap::<_, BTreeSet<_>>::new();
        for (&(node_port, host), named) in
            self.0.iter().filter(|(_, named)| named.highest_tier() > Tier::default())
        {
            for (revision, specificity) in &named.routes {
                inputs.entry(*revision).or_default().insert((node_port, host, named.tiers_of(*specificity)));
            }
        }
        inputs
    }

    pub fn tiers_of(&self, route: &Object<Route>, node_port: u16, host: &'a str) -> RouteTiers {
        let named = self.0.get(&(node_port, host));
        named.and_then(|named| Some(named.tiers_of(*named.routes.get(&route.revision)?))).unwrap_or_default()
    }

    /// Returns whether another route names `host` more specifically than the TLSRoute `route` does.
    pub fn is_outranked(&self, route: &Object<Route>, node_port: u16, host: &'a str) -> bool {
        let own = self.tiers_of(route, node_port, host).catch_all;
        self.0.get(&(node_port, host)).is_some_and(|named| own < named.highest_tier())
    }
}
