//! Records the entries that the gateway has refused.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    hash::{BuildHasher, RandomState},
};

use gogate_config::spec::{DocumentSpec, RouteSpec, ServiceSpec};

use super::{
    active::ActiveDocument, output::Part, postponed_routes::PostponedRoutes, regex_limit,
    values::match_same_requests,
};
use crate::resources::{
    ObjectId,
    object::{Object, Owner},
};

/// The entries that the gateway has refused, with the reasons.
///
/// The names of services, policies and secrets contain a hash of their content, and routes are compared by
/// content. A corrected object is therefore submitted again immediately.
#[derive(Default)]
pub struct Rejections {
    entries: HashMap<String, String>,
    /// The refused content of services. The name of a service with sticky sessions does not depend on its content.
    services: HashMap<String, ServiceSpec>,
    /// The revisions of the objects that do not fit into the part.
    oversized: HashSet<u64>,
    /// The namespaces of those objects.
    pub(super) oversized_namespaces: HashSet<String>,
    /// Whether the regular expressions of a host have exceeded the gateway's limit.
    has_excess_expressions: bool,
    /// Routes are not indexed by name, so that one refusal covers all copies of a mistake.
    routes: HashMap<HostAndPath, Vec<RejectedRoute>>,
    /// The new routes for which the nodes lack the memory.
    pub(crate) postponed_routes: PostponedRoutes,
    /// The Ingress hosts that use the default certificate, because the nodes lack the memory for their server names.
    postponed_server_names: HashSet<String>,
    /// The listeners of served Gateways and ListenerSets whose growth does not fit, by the name of the gogate listener and then by host name.
    restricted_listeners: HashMap<String, HashMap<String, ListenerRestriction>>,
    /// The listeners on which each namespace waits, because the copies of its routes do not fit. A listener is identified by the name of
    /// its gogate listener and by its host name.
    postponed_namespaces: HashMap<String, HashSet<(String, String)>>,
    /// The new secrets that the part cannot use yet, because they wait to be stored.
    deferred_secrets: HashSet<String>,
    /// The Secrets and ConfigMaps that the controller may not read, and that therefore may exist.
    forbidden_objects: BTreeSet<ObjectId>,
    /// The listeners whose routes keep their priorities, because the nodes lack the memory to replace these routes.
    pub(crate) retained_priorities: HashSet<String>,
    /// The gateway that has refused the entries.
    pub(crate) active: ActiveDocument,
    /// A random number that changes with every change of the rejections. It is 0 before the first rejection.
    pub(super) revision: u64,
}

/// The treatment of a listener of a served Gateway or ListenerSet if the listener's growth does not fit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ListenerRestriction {
    /// The port is served as if the listener did not exist.
    Postponed,
    /// The listener serves nothing, and no wider listener receives its requests.
    Closed,
}

struct RejectedRoute {
    route: RouteSpec,
    reason: String,
    cause: Cause,
}

#[derive(PartialEq)]
enum Cause {
    /// The route conflicts with another route.
    Conflict,
    Match,
    Action,
}

type HostAndPath = [Option<String>; 2];

fn host_and_path(route: &RouteSpec) -> HostAndPath {
    route.r#match.as_ref().map_or([None, None], |conditions| {
        let path =
            conditions.path.as_ref().or(conditions.path_prefix.as_ref()).or(conditions.path_regex.as_ref());
        [conditions.host.clone(), path.cloned()]
    })
}

pub(super) fn new_revision() -> u64 {
    RandomState::new().hash_one(())
}

impl Rejections {
    pub(crate) fn beside(active: ActiveDocument) -> Self {
        Self { active, ..Self::default() }
    }

    /// Records a problem at a key path of the document, such as `routes[3].match`. Returns `false` if the path
    /// names no entry.
    pub(crate) fn record_problem(&mut self, part: &Part, path: &str, problem: &str) -> bool {
        let document = &part.document;
        let describe = |key: &str| match key.trim_start_matches('.') {
            "" => problem.to_owned(),
            key => format!("{key}: {problem}"),
        };
        if let Some((route, key)) = part.route_at(path) {
            let served = self.active.served_entries.as_ref();
            let oversized =
                if key.is_empty() { regex_limit::excess_routes(part, route, served) } else { Vec::new() };
            if !oversized.is_empty() {
                self.has_excess_expressions = true;
                for route in oversized {
                    self.record_route(route, describe(key), Cause::Match);
                }
                return true;
            }
            let cause = match key {
                // A redirect loop is reported without a key too.
                "" if route.redirect.is_none() => Cause::Conflict,
                key if key.starts_with(".match") => Cause::Match,
                _ => Cause::Action,
            };
            self.record_route(route, describe(key), cause);
            return true;
        }
        let Some((_section, rest)) = path.split_once('.') else { return false };
        // Names contain dots, so the longest matching name is the right one.
        let Some(name) =
            entry_names(document).filter(|name| rest.starts_with(*name)).max_by_key(|name| name.len())
        else {
            return false;
        };
        self.record_refused_entry(document, name, describe(&rest[name.len()..]));
        true
    }

    /// Records a node's failure to run `document`, such as a port that is in use. Returns `false` if the message
    /// names no entry.
    pub(crate) fn record_node_error(&mut self, document: &DocumentSpec, message: &str) -> bool {
        let name = entry_names(document).filter(|name| message.contains(*name)).max_by_key(|name| name.len());
        name.inspect(|name| self.record_refused_entry(document, name, message.to_owned())).is_some()
    }

    fn record_refused_entry(&mut self, document: &DocumentSpec, name: &str, reason: String) {
        if let Some(service) = document.services.get(name)
            && self.services.insert(name.to_owned(), service.clone()).as_ref() != Some(service)
        {
            self.entries.remove(name);
        }
        self.record_entry(name, reason);
    }

    /// Rejects the policies and listeners of `document` that require the storage format 8, and returns whether there were any.
    /// A cluster with an older format refuses the whole document without naming the entry, which would block all other changes.
    pub fn record_format_8_entries(&mut self, document: &DocumentSpec) -> bool {
        const REASON: &str = "requires the storage format 8; upgrade every gogate node and run `gogate cluster upgrade --finish`";
        let policies = document.policies.iter().filter(|(_, policy)| policy.ext_authz.is_some());
        let policies = policies.map(|(name, _)| (name, "ExternalAuth with the protocol GRPC"));
        let listeners =
            document.listeners.iter().filter(|(_, listener)| listener.protocol.as_deref() == Some("udp"));
        let mut has_any = false;
        for (name, feature) in policies.chain(listeners.map(|(name, _)| (name, "the protocol UDP"))) {
            self.record_entry(name, format!("{feature} {REASON}"));
            has_any = true;
        }
        has_any
    }

    /// Returns `false` if the object was already recorded.
    pub(super) fn record_oversized(&mut self, owner: &Owner) -> bool {
        self.revision = new_revision();
        self.oversized_namespaces.insert(owner.id.name.namespace.clone());
        self.oversized.insert(owner.revision)
    }

    /// Returns `false` if the server name was already postponed.
    pub(super) fn postpone_server_name(&mut self, host: &str) -> bool {
        self.revision = new_revision();
        self.postponed_server_names.insert(host.to_owned())
    }

    pub(crate) fn is_postponed_server_name(&self, host: &str) -> bool {
        self.postponed_server_names.contains(host)
    }

    /// Returns `false` if the listener was already restricted.
    pub(super) fn restrict_listener(
        &mut self,
        listener: &str,
        hostname: &str,
        restriction: ListenerRestriction,
    ) -> bool {
        self.revision = new_revision();
        let of_port = self.restricted_listeners.entry(listener.to_owned()).or_default();
        let is_new = !of_port.contains_key(hostname);
        of_port.entry(hostname.to_owned()).or_insert(restriction);
        is_new
    }

    pub(crate) fn restriction_of(&self, listener: &str, hostname: &str) -> Option<ListenerRestriction> {
        self.restricted_listeners.get(listener)?.get(hostname).copied()
    }

    /// Returns `false` if the namespace was already waiting for the listener.
    pub(super) fn postpone_namespace(&mut self, namespace: &str, listener: &str, hostname: &str) -> bool {
        self.revision = new_revision();
        let of_namespace = self.postponed_namespaces.entry(namespace.to_owned()).or_default();
        of_namespace.insert((listener.to_owned(), hostname.to_owned()))
    }

    pub(crate) fn is_postponed_namespace(&self, namespace: &str, listener: &str, hostname: &str) -> bool {
        let of_namespace = self.postponed_namespaces.get(namespace);
        of_namespace.is_some_and(|own| own.contains(&(listener.to_owned(), hostname.to_owned())))
    }

    pub(crate) fn has_oversized_objects(&self) -> bool {
        !self.oversized.is_empty()
            || self.has_excess_expressions
            || !self.postponed_routes.is_empty()
            || !self.restricted_listeners.is_empty()
            || !self.postponed_namespaces.is_empty()
    }

    pub(super) fn is_oversized<S>(&self, object: &Object<S>) -> bool {
        self.oversized.contains(&object.revision)
    }

    /// Fails if the gateway has refused a service with this name and content.
    pub(super) fn check_service(&self, name: &str, service: &ServiceSpec) -> Result<(), String> {
        let is_same =
            |refused: &ServiceSpec| *service == ServiceSpec { prefer_zone: None, ..refused.clone() };
        if self.services.get(name).is_some_and(is_same) { self.check_entry(name) } else { Ok(()) }
    }

    fn record_route(&mut self, route: &RouteSpec, reason: String, cause: Cause) {
        self.revision = new_revision();
        self.routes.entry(host_and_path(route)).or_default().push(RejectedRoute {
            route: route.clone(),
            reason,
            cause,
        });
    }

    /// Returns whether the gateway has refused a match with this host and path as invalid.
    pub(super) fn has_invalid_match(&self, route: &RouteSpec) -> bool {
        self.routes
            .get(&host_and_path(route))
            .into_iter()
            .flatten()
            .any(|rejected| rejected.cause == Cause::Match)
    }

    pub(crate) fn record_entry(&mut self, name: &str, reason: String) {
        self.revision = new_revision();
        self.entries.entry(name.to_owned()).or_insert(reason);
    }

    /// Lets the next translation submit a refused entry again.
    pub(crate) fn forget_entry(&mut self, name: &str) {
        self.revision = new_revision();
        self.entries.remove(name);
    }

    pub(crate) fn set_deferred_secrets(&mut self, names: HashSet<String>) {
        if names != self.deferred_secrets {
            (self.deferred_secrets, self.revision) = (names, new_revision());
        }
    }

    pub(crate) fn set_forbidden_objects(&mut self, ids: BTreeSet<ObjectId>) {
        if ids != self.forbidden_objects {
            (self.forbidden_objects, self.revision) = (ids, new_revision());
        }
    }

    pub(crate) fn is_forbidden(&self, id: &ObjectId) -> bool {
        self.forbidden_objects.contains(id)
    }

    pub(super) fn is_deferred(&self, secret: &str) -> bool {
        self.deferred_secrets.contains(secret)
    }

    /// Forgets conflicts between routes, because a change to any other route may resolve them.
    pub(crate) fn forget_conflicts(&mut self) {
        let before = self.routes.len();
        self.routes.retain(|_, versions| versions.iter().all(|rejected| rejected.cause != Cause::Conflict));
        if self.routes.len() != before {
            self.revision = new_revision();
        }
    }

    pub(super) fn check_entry(&self, name: &str) -> Result<(), String> {
        self.entries.get(name).cloned().map_or(Ok(()), Err)
    }

    pub(super) fn check_route(&self, route: &RouteSpec) -> Result<(), String> {
        if self.routes.is_empty() {
            return Ok(());
        }
        let applies = |rejected: &&RejectedRoute| match rejected.cause {
            Cause::Conflict | Cause::Match => match_same_requests(&rejected.route, route),
            Cause::Action => rejected.route == *route,
        };
        self.routes
            .get(&host_and_path(route))
            .into_iter()
            .flatten()
            .find(applies)
            .map_or(Ok(()), |rejected| Err(rejected.reason.clone()))
    }
}

fn entry_names(document: &DocumentSpec) -> impl Iterator<Item = &str> {
    let DocumentSpec { listeners, certificates, services, policies, budgets, .. } = document;
    let names = listeners.keys().chain(certificates.keys()).chain(services.keys());
    names.chain(policies.keys()).chain(budgets.keys()).map(String::as_str)
}
