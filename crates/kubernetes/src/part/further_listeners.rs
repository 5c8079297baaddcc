//! Finds the listeners that wait in place of an object's further routes, because these routes cannot wait one by one.
//!
//! A route is copied for each of its listeners. A new listener below a wildcard takes over a host that the wildcard's routes already serve,
//! so the whole listener waits if their copies do not fit. The copy of a protected route cannot be missing beside the copy of an open route,
//! so its whole namespace waits for a listener that does not serve the namespace yet. Other namespaces can still use that listener.

use std::collections::{BTreeSet, HashMap};

use serde_json::Value;

use super::{
    output::Part,
    postponed_routes::{is_protected, wider_hosts},
    rejections::{ListenerRestriction, Rejections},
    served::{ServedEntries, label_of},
};
use crate::resources::object::Owner;

/// Listeners of Gateways and ListenerSets, each as the name of its gogate listener and its host name.
type Listeners<'a> = BTreeSet<(&'a str, &'a str)>;

#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FurtherListeners<'a> {
    /// The new listeners that take over a host for which the object is served.
    narrower: Listeners<'a>,
    /// The listeners on which the object has a copy of a served, protected rule, and on which its namespace is not served yet.
    unused: Listeners<'a>,
}

impl<'a> FurtherListeners<'a> {
    /// `indexes` are those of one object's further routes, and `document` is the JSON of `part`.
    pub fn of(part: &'a Part, document: &Value, served: &ServedEntries, indexes: &[usize]) -> Self {
        let (mut listeners, mut is_used) = (Self::default(), HashMap::new());
        for &index in indexes {
            let route = &part.routes[index];
            let port =
                route.spec.listeners.first().and_then(|name| part.gateway_hostnames.get_key_value(name));
            let Some(((listener, hostnames), namespace)) = port.zip(route.namespace()) else { continue };
            let receiver_of = |host: &str| {
                let mut names = [host.to_owned()].into_iter().chain(wider_hosts(host));
                names.find_map(|name| hostnames.get_key_value(&name)).map(|(name, _)| name.as_str())
            };
            let Some(hostname) = receiver_of(route.host()) else { continue };
            let (json, is_isolated) = (&document["routes"][index], served.isolates(listener, hostname));
            // Until the listener is isolated, the routes for a wider host receive its requests.
            let receives_requests = |host: &str| {
                receiver_of(host) == Some(hostname)
                    || !is_isolated && wider_hosts(hostname).any(|wider| wider == host)
            };
            let serves_namespace = || served.hosts_of_namespace(listener, namespace).any(receives_requests);
            if hostname == route.host() && !is_isolated && served.has_wider_match_of(json) {
                listeners.narrower.insert((listener, hostname));
            } else if label_of(json).is_some_and(|rule| served.route_count(&rule) > 0)
                && is_protected(&part.document, route)
                && !*is_used.entry((listener, hostname)).or_insert_with(serves_namespace)
            {
                listeners.unused.insert((listener, hostname));
            }
        }
        listeners
    }

    pub fn is_empty(&self) -> bool {
        self.narrower.is_empty() && self.unused.is_empty()
    }

    /// Returns `false` if all these listeners were already waiting for the object `owner`.
    pub fn postpone(&self, owner: &Owner, rejections: &mut Rejections) -> bool {
        let mut has_progress = false;
        for (listener, hostname) in &self.narrower {
            has_progress |= rejections.restrict_listener(listener, hostname, ListenerRestriction::Postponed);
        }
        for (listener, hostname) in &self.unused {
            has_progress |= rejections.postpone_namespace(&owner.id.name.namespace, listener, hostname);
        }
        has_progress
    }
}
