//! Combines the listeners on one port of a Gateway into a gogate listener.

use std::collections::HashMap;

use gogate_config::spec::{
    ListenerSpec, ListenerTlsSpec, Map, MatchSpec, RouteSpec, ServerNameSpec, StreamShareSpec,
};

use super::{
    hostnames::{covers, intersect},
    listeners::{GatewayPort, Protocol, ResolvedListener},
    precedence::PathRank,
};
use crate::{
    part::{PartBuilder, Tier, names::entry_name, values::fixed_response},
    resources::{Kind, ObjectId, QualifiedName, object::Object, routes::Route},
    status::Failure,
};

pub(super) struct Port<'a> {
    pub listener_name: String,
    pub node_port: u16,
    /// The host names of all listeners on this port.
    pub hostnames: Vec<&'a str>,
    /// Whether a route has a regular expression, or is replaced by a denial.
    pub has_expressions: bool,
    /// Whether all routes have a `priority` in place of a `path_rank`.
    pub uses_priorities: bool,
    /// The destinations of TLSRoutes, TCPRoutes and UDPRoutes, by server name. The empty name is the default.
    pub streams: Map<ServerNameSpec>,
    /// The number of responses after which a UDP session ends.
    pub responses: Option<u32>,
}

impl<'a> Port<'a> {
    pub fn new(gateway: &QualifiedName, port: GatewayPort, node_port: u16) -> Self {
        Self {
            listener_name: entry_name(
                &format!("{gateway}/{}{}", port.number, port.transport.suffix()),
                &node_port,
            ),
            node_port,
            hostnames: Vec::new(),
            has_expressions: false,
            uses_priorities: false,
            streams: Map::new(),
            responses: None,
        }
    }

    /// Returns the hosts that a route serves through the listener with the host name `own`. Hosts for which the port has a more specific
    /// listener belong to that listener alone.
    pub fn route_hosts(&self, own: &'a str, route: &'a [String]) -> Vec<&'a str> {
        let mut hosts = intersect(own, route);
        hosts.retain(|host| !self.hostnames.iter().any(|other| takes_host(other, own, host)));
        hosts
    }

    /// Reports the first host that `route` does not serve through `listener`, because a more specific listener that the route
    /// does not select receives its requests. `all` has the listeners of the Gateway and its ListenerSets.
    pub fn lost_host(
        &self,
        listener: &ResolvedListener<'a>,
        route: &Object<Route>,
        all: &[ResolvedListener<'a>],
    ) -> Option<Failure> {
        let own = listener.spec.hostname.as_str();
        let is_parent = |other: &ResolvedListener<'_>| {
            let mut parents = route.spec.parent_refs.iter();
            parents.any(|parent| {
                parent.target(Kind::Gateway, route.namespace()).as_ref() == Some(other.owner)
                    && parent.selects(other.spec)
            })
        };
        let mut rivals = all.iter().filter(|other| other.port() == listener.port());
        rivals.find_map(|other| {
            let name = other.spec.hostname.as_str();
            let host = intersect(own, &route.spec.hostnames).into_iter().find(|host| takes_host(name, own, host))?;
            (self.hostnames.contains(&name) && !is_parent(other)).then(|| {
                let message = format!(
                    "the listener `{}` of {} receives the requests for {host}, because its hostname is more specific",
                    other.spec.name, other.owner
                );
                Failure::new("HostnameConflict", message)
            })
        })
    }

    /// Adds the gogate listener, unless none of the port's `listeners` can serve traffic.
    pub fn finish(self, builder: &mut PartBuilder<'_>, listeners: &[&ResolvedListener<'_>]) {
        let working = listeners.iter().filter(|listener| listener.failure().is_none());
        // The default listener receives the connections whose server name matches no other listener.
        let Some(default) = working.min_by_key(|listener| {
            (listener.protocol != Some(Protocol::Https), !listener.spec.hostname.is_empty())
        }) else {
            return;
        };
        let mut spec = ListenerSpec {
            address: Some(builder.settings.listen_address(self.node_port)),
            ..ListenerSpec::default()
        };
        if !default.certificates.is_empty() {
            let ServerNameSpec { certificates, client_auth, client_ca_file, .. } = tls_settings(default);
            spec.tls = Some(ListenerTlsSpec {
                certificates,
                client_auth,
                client_ca_file,
                ..ListenerTlsSpec::default()
            });
        }
        if matches!(default.protocol, Some(Protocol::Http | Protocol::Https)) {
            self.add_fallback_routes(builder, listeners);
        } else {
            let protocol = match default.protocol {
                Some(Protocol::TlsPassthrough) => "tls_passthrough",
                Some(Protocol::Udp) => "udp",
                _ => "tcp",
            };
            (spec.protocol, spec.responses) = (Some(protocol.into()), self.responses.map(Into::into));
            spec.split = self.streams.get("").map_or_else(close_connections, |entry| entry.split.clone());
        }
        if default.protocol.is_some_and(Protocol::uses_tls) {
            spec.server_names = self.streams;
            for listener in
                listeners.iter().filter(|listener| self.hostnames.contains(&listener.spec.hostname.as_str()))
            {
                let entry = if listener.protocol == Some(Protocol::Https) && listener.failure().is_none() {
                    ServerNameSpec { isolated: Some(true), ..tls_settings(listener) }
                } else {
                    ServerNameSpec {
                        passthrough: Some(true),
                        split: close_connections(),
                        ..ServerNameSpec::default()
                    }
                };
                let host = &listener.spec.hostname;
                if !spec.server_names.contains_key(host) {
                    attribute_to_listener_set(builder, Some(listener.owner));
                    builder.claim_server_name(&self.listener_name, host);
                    spec.server_names.insert(host.clone(), entry);
                }
            }
            spec.server_names.shift_remove("");
        }
        builder.clear_owner();
        builder.add_listener(self.listener_name, spec);
    }

    /// Responds with 404 where a request would otherwise reach the routes of a less specific listener, and where
    /// no route matches. gogate would sometimes respond with 405 or 421 then, but the Gateway API requires 404.
    fn add_fallback_routes(&self, builder: &mut PartBuilder<'_>, listeners: &[&ResolvedListener<'_>]) {
        let owners: HashMap<_, _> = listeners
            .iter()
            .rev()
            .map(|listener| (listener.spec.hostname.as_str(), listener.owner))
            .collect();
        let is_nested = |host: &&str| self.hostnames.iter().any(|other| other != host && covers(other, host));
        for host in self.hostnames.iter().copied().filter(is_nested).chain([""]) {
            let owner = owners.get(host).copied().filter(|_| !host.is_empty());
            let label = attribute_to_listener_set(builder, owner)
                .map_or("not-found".into(), |set| format!("{set}/not-found"));
            let route = RouteSpec {
                name: Some(entry_name(&label, &(&self.listener_name, host))),
                ..self.place_route(
                    fixed_response(404),
                    host,
                    MatchSpec::default(),
                    (Tier::default(), PathRank::Prefix(0)),
                )
            };
            builder.add_fallback_route(route);
        }
    }

    /// Restricts a route to this port, a host and further `conditions`.
    pub fn place_route(
        &self,
        route: RouteSpec,
        host: &str,
        conditions: MatchSpec,
        (tier, rank): (Tier, PathRank),
    ) -> RouteSpec {
        let conditions = MatchSpec {
            host: (!host.is_empty()).then(|| host.to_owned()),
            priority: self.uses_priorities.then(|| rank.priority(host)),
            path_rank: tier
                .raise(rank.value())
                .or(rank.for_conditions(&conditions))
                .filter(|_| !self.uses_priorities),
            ..conditions
        };
        RouteSpec {
            listeners: vec![self.listener_name.clone()],
            r#match: (conditions != MatchSpec::default()).then_some(conditions),
            ..route
        }
    }
}

/// Attributes the next entries to `owner` if it is a ListenerSet, and returns its name then. The entries of a Gateway have no owner,
/// because the routes of all teams depend on them.
fn attribute_to_listener_set<'a>(
    builder: &mut PartBuilder<'a>,
    owner: Option<&ObjectId>,
) -> Option<&'a QualifiedName> {
    builder.clear_owner();
    let set = builder.snapshot.listener_sets.get(&owner.filter(|id| id.kind == Kind::ListenerSet)?.name)?;
    builder.set_owner(set);
    Some(&set.id.name)
}

/// Returns whether the listener with the host name `other` receives the requests for `host` in place of the listener with the name `own`.
fn takes_host(other: &str, own: &str, host: &str) -> bool {
    other != own && covers(own, other) && covers(other, host)
}

/// Returns how a listener handles the TLS handshake.
pub(super) fn tls_settings(listener: &ResolvedListener<'_>) -> ServerNameSpec {
    ServerNameSpec {
        certificates: listener.certificates.clone(),
        client_auth: listener.client_ca.as_ref().map(|_| "required".into()),
        client_ca_file: listener.client_ca.clone(),
        passthrough: (listener.protocol == Some(Protocol::TlsPassthrough)).then_some(true),
        ..ServerNameSpec::default()
    }
}

pub(super) fn close_connections() -> Vec<StreamShareSpec> {
    vec![StreamShareSpec { service: None, weight: Some(1) }]
}
