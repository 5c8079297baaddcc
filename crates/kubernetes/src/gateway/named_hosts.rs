//! Preserves the precedence of host names on a listener whose own host name is narrower than those of some routes.
//!
//! On the listener for `admin.example.com`, a route for `*.example.com` and a route for `admin.example.com` become gogate routes with
//! the same host. The Gateway API prescribes that the second route wins, whatever the paths and ages. It therefore gets a higher
//! [`Tier`]. The first route stays complete, so that its policies still apply if the second route is invalid or postponed.

use std::collections::{BTreeSet, HashMap};

use super::{
    hostnames::{covers, specificity},
    listeners::ResolvedListener,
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
    /// The specificity of the name by which each route selects the host, by the route's revision.
    routes: HashMap<u64, u64>,
    specificities: BTreeSet<u64>,
}

impl NamedHost {
    fn tier_of(&self, specificity: u64) -> Tier {
        Tier::above(self.specificities.range(..specificity).count())
    }

    fn highest_tier(&self) -> Tier {
        Tier::above(self.specificities.len().saturating_sub(1))
    }
}

impl<'a> NamedHosts<'a> {
    /// Records a route with all `listeners` to which it is attached, each after the node's port.
    pub fn add(&mut self, route: &Object<Route>, listeners: &[(u16, &ResolvedListener<'a>)]) {
        for &(node_port, listener) in listeners.iter().filter(|(_, own)| !own.spec.hostname.is_empty()) {
            let host = listener.spec.hostname.as_str();
            let selects_host = |name: &&String| covers(name, host);
            let own = if route.spec.hostnames.is_empty() {
                // A route without host names has those of its listeners, so a narrower listener must not raise its precedence.
                let on_port = listeners.iter().filter(|(port, _)| *port == node_port);
                on_port
                    .map(|(_, other)| &other.spec.hostname)
                    .filter(selects_host)
                    .map(|name| specificity(name))
                    .min()
            } else {
                route.spec.hostnames.iter().filter(selects_host).map(|name| specificity(name)).max()
            };
            if let Some(own) = own {
                let named = self.0.entry((node_port, host)).or_default();
                named.routes.insert(route.revision, own);
                named.specificities.insert(own);
            }
        }
    }

    /// Returns the tiers of each route at the hosts that have several, by the revision of the route.
    pub fn inputs(&self) -> HashMap<u64, BTreeSet<(u16, &'a str, Tier)>> {
        let mut inputs = HashMap::<_, BTreeSet<_>>::new();
        for (&(node_port, host), named) in self.0.iter().filter(|(_, named)| named.specificities.len() > 1) {
            for (revision, specificity) in &named.routes {
                inputs.entry(*revision).or_default().insert((node_port, host, named.tier_of(*specificity)));
            }
        }
        inputs
    }

    pub fn tier_of(&self, route: &Object<Route>, node_port: u16, host: &'a str) -> Tier {
        let named = self.0.get(&(node_port, host));
        named.and_then(|named| Some(named.tier_of(*named.routes.get(&route.revision)?))).unwrap_or_default()
    }

    /// Returns whether another route names `host` more specifically than `route` does.
    pub fn is_outranked(&self, route: &Object<Route>, node_port: u16, host: &'a str) -> bool {
        self.0
            .get(&(node_port, host))
            .is_some_and(|named| self.tier_of(route, node_port, host) < named.highest_tier())
    }
}
