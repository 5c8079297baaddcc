//! The `listeners` section, which defines the addresses and protocols that the gateway serves.

use std::{
    collections::{BTreeMap, HashMap},
    net::SocketAddr,
    time::Duration,
};

use serde_json::json;

use super::{
    super::{
        address::HostPattern,
        field::{Field, Section},
        kind::{
            BOOLEAN, LISTEN, NAME, TIMEOUT, deferred, fn_parser, integer_range, keywords, list, name_schema,
            validated,
        },
        problem::on_line,
        table::{Map, Table, open, section},
    },
    budget::{Budget, check_budget_reference},
    ownership::OWNER_NAME_PARSER,
    server_names::{SERVER_NAMES, ServerName, ServerNameSpec, parse_server_names, sni_entries},
    service::{Service, check_service_reference},
    split::{StreamShare, StreamShareSpec, parse_stream_split, split_list},
    tls::{Certificate, ListenerTls, check_certificates, require_certificates, validate_listener_tls},
    udp,
};
use crate::collect::CollectBTree;

section! {
    /// The settings of a listener, as written in the gateway document.
    pub(crate) struct ListenerKeys => ListenerSpec {
        /// The address to listen on. The `bind` section of a node file can override it.
        address: Option<SocketAddr> = open(LISTEN).required("add address: \"0.0.0.0:8080\"").or_none(),
        /// The protocol that clients use.
        protocol: ProtocolKeyword as Option<String> = open(keywords(&PROTOCOL_NAMES)).or("http"),
        /// Terminates TLS.
        tls: Option<ListenerTls> = open(validated(validate_listener_tls)),
        /// Also serves HTTP/3, on the UDP port with the same number. Requires `tls`.
        http3: bool = open(BOOLEAN).or("false"),
        /// The upstream service. With `protocol: tcp` or `udp` it receives all traffic, and with `tls_passthrough`
        /// the connections that match no `sni` entry.
        service: Option<String> = open(NAME),
        /// Distributes connections over several services, instead of `service`.
        split: () as Vec<StreamShareSpec> = open(deferred(split_list::<StreamShare>())).or_empty(),
        /// Certificates, client authentication and destinations for individual hosts or wildcards, selected by SNI.
        server_names: () as Map<ServerNameSpec> = open(SERVER_NAMES).or_empty(),
        /// With `tls_passthrough`: hosts, such as `shop.example.com` or `*.example.com`, and their services.
        sni: () as Map<String> = open(deferred(fn_parser(|_| Some(()), || json!({ "type": "object", "additionalProperties": name_schema() })))).or_empty(),
        /// Connections from `trusted_proxies` begin with a PROXY header.
        proxy_protocol: bool = open(BOOLEAN).or("false"),
        /// With `udp`: ends a session once the endpoint has sent this many datagrams for each datagram of the client.
        responses: Option<u32> = open(integer_range(0, 1_000_000)),
        /// With `udp`: after this many datagrams, a client gets a new session and endpoint.
        requests: Option<u32> = open(integer_range(1, 1_000_000_000)),
        /// Maximum number of concurrent connections per node; by default unlimited, and 10,000 sessions with `udp`.
        connections: Option<usize> = open(integer_range(1, 10_000_000)),
        /// How fast one client may open connections.
        connection_rate: Option<ConnectionRate> as Option<ConnectionRateSpec> = open(validated(resolve_connection_rate)),
        /// The name of a budget that limits the rate of new connections.
        budget: Option<String> = open(NAME),
        /// Closes a TCP stream or UDP session that has been idle for this long; by default the service's timeout, or 60s for UDP.
        idle_timeout: Option<Duration> = open(TIMEOUT),
        /// Policies that apply to all routes of this listener, before the routes' own.
        policies: () as Vec<String> = open(deferred(list("names of policies", NAME))).or_empty(),
        /// The name of the team's part of the document that owns this listener; `default` if omitted.
        part: () as Option<String> = open(OWNER_NAME_PARSER).or_empty(),
    }
}

section! {
    /// The settings under `connection_rate`, as written in the gateway document.
    struct ConnectionRateKeys => ConnectionRateSpec {
        /// Maximum number of new connections per second from one client address, per node.
        rate: u32 = open(integer_range(1, 1_000_000)).required("add rate: with the connections that one client may open each second"),
        /// Maximum burst of new connections; by default equal to `rate`.
        burst: Option<u32> = open(integer_range(1, 1_000_000)),
    }
}

/// Where the gateway accepts connections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listener {
    /// The address to listen on, unless the `bind` section of the node file overrides it.
    pub address: SocketAddr,
    /// The protocol that clients use.
    pub protocol: Protocol,
    /// The TLS settings, or `None` if the listener does not terminate TLS.
    pub tls: Option<ListenerTls>,
    /// The weighted destinations of a TCP, UDP or TLS passthrough listener that has no single service.
    pub split: Vec<StreamShare>,
    /// The settings for individual server names.
    pub server_names: Vec<ServerName>,
    /// Whether the listener also serves HTTP/3.
    pub http3: bool,
    /// Whether connections from trusted proxies begin with a PROXY protocol header.
    pub proxy_protocol: bool,
    /// The number of datagrams after which a client of a `udp` listener gets a new session, or `None` for no limit.
    pub requests: Option<u32>,
    /// Maximum number of concurrent connections per node. If `None`, only the node-wide limit applies.
    pub connections: Option<usize>,
    /// How fast one client may open connections.
    pub connection_rate: Option<ConnectionRate>,
    /// The name of a budget that limits the rate of new connections.
    pub budget: Option<String>,
    /// The idle timeout of TCP streams, or `None` to use the service's.
    pub idle_timeout: Option<Duration>,
    /// Policies that apply to all routes of this listener, before the routes' own.
    pub policies: Vec<String>,
}

/// The protocol of a listener.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Protocol {
    /// HTTP, with requests dispatched by routes.
    #[default]
    Http,
    /// Raw TCP, with every connection forwarded to one service.
    Tcp {
        /// The service's name.
        service: String,
    },
    /// Raw TCP, with the connections distributed by [`Listener::split`].
    TcpSplit,
    /// TLS that is not decrypted: the server name that the client sends selects the service.
    TlsPassthrough {
        /// Maps SNI host patterns to service names.
        sni: Vec<(HostPattern, String)>,
        /// The service for clients without a matching SNI name. If `None`, [`Listener::split`] applies, or their
        /// connections are closed.
        service: Option<String>,
    },
    /// UDP, with a session for each client address.
    Udp {
        /// The service's name. If `None`, [`Listener::split`] applies.
        service: Option<String>,
        /// The number of responses to each request after which a session ends. If `None`, it ends when it is idle.
        responses: Option<u32>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProtocolKeyword {
    Http,
    Tcp,
    TlsPassthrough,
    Udp,
}

const PROTOCOL_NAMES: [(&str, ProtocolKeyword); 4] = [
    ("http", ProtocolKeyword::Http),
    ("tcp", ProtocolKeyword::Tcp),
    ("tls_passthrough", ProtocolKeyword::TlsPassthrough),
    ("udp", ProtocolKeyword::Udp),
];

/// A limit on new connections per client address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionRate {
    /// New connections allowed per second.
    pub rate: u32,
    /// Maximum burst of connections after an idle period.
    pub burst: u32,
}

impl Listener {
    /// A listener for HTTP with nothing else set.
    #[must_use]
    pub fn http(address: SocketAddr) -> Self {
        Self {
            address,
            protocol: Protocol::Http,
            tls: None,
            split: Vec::new(),
            server_names: Vec::new(),
            http3: false,
            proxy_protocol: false,
            requests: None,
            connections: None,
            connection_rate: None,
            budget: None,
            idle_timeout: None,
            policies: Vec::new(),
        }
    }

    /// Returns whether the listener serves HTTP and therefore has routes.
    #[must_use]
    pub fn is_http(&self) -> bool {
        self.protocol == Protocol::Http
    }

    /// Returns whether the listener receives datagrams instead of connections.
    #[must_use]
    pub fn is_udp(&self) -> bool {
        matches!(self.protocol, Protocol::Udp { .. })
    }

    /// Returns whether the listener terminates TLS, at least for one of its server names.
    #[must_use]
    pub fn terminates_tls(&self) -> bool {
        self.tls.is_some() || self.server_names.iter().any(|name| name.tls.is_some())
    }

    /// Returns the services to which the listener forwards whole connections or sessions.
    pub fn services(&self) -> impl Iterator<Item = &String> {
        let (sni, service) = match &self.protocol {
            Protocol::Http | Protocol::TcpSplit => (&[][..], None),
            Protocol::Tcp { service } => (&[][..], Some(service)),
            Protocol::TlsPassthrough { sni, service } => (&sni[..], service.as_ref()),
            Protocol::Udp { service, .. } => (&[][..], service.as_ref()),
        };
        let shares = self.split.iter().chain(self.server_names.iter().flat_map(|name| &name.split));
        sni.iter()
            .map(|(_, service)| service)
            .chain(service)
            .chain(shares.filter_map(|share| share.service.as_ref()))
    }
}

/// Returns the lists of policies that a route inherits from the listeners in `names`, or from all HTTP
/// listeners if `names` is empty. Each distinct list maps to one listener that has it.
pub(super) fn inherited_policy_lists<'a>(
    names: &[String],
    listeners: &'a BTreeMap<String, Listener>,
) -> BTreeMap<&'a [String], &'a str> {
    let entry = |(name, listener): (&'a String, &'a Listener)| (&listener.policies[..], name.as_str());
    if names.is_empty() {
        return listeners.iter().filter(|(_, listener)| listener.is_http()).map(entry).collect_btree();
    }
    names.iter().filter_map(|name| listeners.get_key_value(name)).map(entry).collect_btree()
}

// === parsing and validation ===

/// Returns the default for a document that declares no listeners: one HTTP listener named `web` on loopback.
#[must_use]
pub fn default_listeners() -> BTreeMap<String, Listener> {
    BTreeMap::from([("web".to_owned(), Listener::http(SocketAddr::from(([127, 0, 0, 1], 8080))))])
}

/// Parses all listeners. An invalid listener gets a placeholder, so that references to it cause no further
/// errors.
pub(crate) fn parse_listeners(
    top: &Section<'_>,
    certificates: &BTreeMap<String, Option<Certificate>>,
    services: &BTreeMap<String, Service>,
    budgets: &BTreeMap<String, Budget>,
) -> BTreeMap<String, Listener> {
    let Some(field) = top.get("listeners") else { return default_listeners() };
    let placeholder_address = SocketAddr::from(([127, 0, 0, 1], 0));
    let mut listeners = BTreeMap::new();
    let mut taken: HashMap<(SocketAddr, &str), (&str, usize)> = HashMap::new();
    for (name, field) in field.named_entries().unwrap_or_default() {
        let listener = parse_listener(&field, placeholder_address, certificates, services, budgets);
        let listener = listener.unwrap_or_else(|| Listener::http(placeholder_address));
        let address = listener.address;
        let transports: &[&str] = match (listener.is_udp(), listener.http3) {
            (true, _) => &["UDP"],
            (false, true) => &["TCP", "UDP"],
            (false, false) => &["TCP"],
        };
        let mut take = |transport| taken.insert((address, transport), (name, field.node.place.line));
        if address.port() != 0
            && let Some((other, line)) = transports.iter().copied().find_map(&mut take)
        {
            field.problem(
                format!("{address} is the address of listener `{other}`{} already", on_line(" ", line)),
                Some("give it an address of its own".into()),
            );
        }
        listeners.insert(name.to_owned(), listener);
    }
    listeners
}

fn parse_listener(
    field: &Field<'_>,
    placeholder_address: SocketAddr,
    certificates: &BTreeMap<String, Option<Certificate>>,
    services: &BTreeMap<String, Service>,
    budgets: &BTreeMap<String, Budget>,
) -> Option<Listener> {
    let section = field.section(ListenerKeys::keys())?;
    let keys = ListenerKeys::read(&section)?;
    if let Some(field) = section.get("tls").filter(|_| keys.tls.is_some()) {
        check_certificates(field, certificates);
        if section.get("server_names").is_none() {
            require_certificates(field);
        }
        if keys.protocol == ProtocolKeyword::TlsPassthrough {
            let suggestion = "remove it, or protocol: tls_passthrough";
            field.problem("`tls_passthrough` leaves TLS to the service", Some(suggestion.into()));
        }
    }
    if let Some(field) = section.get("http3").filter(|_| keys.http3)
        && (section.get("tls").is_none() || keys.protocol != ProtocolKeyword::Http)
    {
        field.problem(
            "`http3` requires `tls` and the protocol `http`",
            Some("add `tls`, or remove `http3`".into()),
        );
    }
    let server_names = section.get("server_names").map(|field| {
        if section.get("sni").is_some() {
            field.problem(
                "`sni` and `server_names` cannot both be set",
                Some("move the hosts of `sni` here".into()),
            );
        } else if section.get("tls").is_none() && keys.protocol != ProtocolKeyword::TlsPassthrough {
            field.problem(
                "`server_names` requires TLS",
                Some("add `tls`, or protocol: tls_passthrough".into()),
            );
        }
        parse_server_names(field, keys.tls.as_ref(), certificates, services)
    });
    let protocol = resolve_protocol(&keys, &section, services);
    let listener = Listener {
        address: keys.address.unwrap_or(placeholder_address),
        protocol: protocol.unwrap_or_default(),
        tls: keys.tls,
        split: parse_stream_split(&section, services),
        server_names: server_names.unwrap_or_default(),
        http3: keys.http3,
        proxy_protocol: keys.proxy_protocol,
        requests: keys.requests,
        connections: keys.connections,
        connection_rate: keys.connection_rate,
        budget: validate_connection_budget(keys.budget, &section, budgets),
        idle_timeout: keys.idle_timeout,
        policies: Vec::new(),
    };
    if listener.is_udp() {
        udp::check_listener(&section, listener.services(), services);
    }
    Some(listener)
}

fn validate_connection_budget(
    name: Option<String>,
    section: &Section<'_>,
    budgets: &BTreeMap<String, Budget>,
) -> Option<String> {
    let field = section.get("budget")?;
    let name = check_budget_reference(field, name?, budgets, false);
    if budgets.get(&name).is_some_and(Budget::is_small) {
        let suggestion = "give it a higher rate, or scope: node";
        field.problem(
            "the budget's rate is too low to divide among nodes, so it cannot limit connections",
            Some(suggestion.into()),
        );
    }
    Some(name)
}

fn resolve_protocol(
    keys: &ListenerKeys,
    section: &Section<'_>,
    services: &BTreeMap<String, Service>,
) -> Option<Protocol> {
    if section.has_problem_at("protocol") {
        return None;
    }
    let (sni, service) = (section.get("sni"), section.get("service"));
    if let Some(field) = sni.filter(|_| keys.protocol != ProtocolKeyword::TlsPassthrough) {
        field.problem(
            "only a `tls_passthrough` listener reads the name that a TLS client asks for",
            Some("add protocol: tls_passthrough, or remove it".into()),
        );
    }
    for key in ["responses", "requests"] {
        if let Some(field) = section.get(key).filter(|_| keys.protocol != ProtocolKeyword::Udp) {
            field.problem(
                format!("only a `udp` listener counts {key}"),
                Some("add protocol: udp, or remove it".into()),
            );
        }
    }
    let declared = || check_service_reference(service?, keys.service.clone()?, services);
    let unassigned = |effect: &str| {
        let suggestion = "add service: with the name of one under `services`";
        section.field.warning(format!("`service` is missing, so {effect}"), Some(suggestion.into()));
        crate::docker::UNASSIGNED_SERVICE.to_owned()
    };
    let split = section.get("split");
    match keys.protocol {
        ProtocolKeyword::Tcp if split.is_some() => Some(Protocol::TcpSplit),
        ProtocolKeyword::Tcp if service.is_none() => {
            let service =
                unassigned("connections are closed unless a container's TCP router uses this listener");
            Some(Protocol::Tcp { service })
        }
        ProtocolKeyword::Tcp => Some(Protocol::Tcp { service: declared()? }),
        ProtocolKeyword::TlsPassthrough
            if service.or(sni).or(split).or(section.get("server_names")).is_none() =>
        {
            let suggestion = "add sni: with host names and their services, service: for all others, or both";
            section.field.problem("neither `sni` nor `service` is there", Some(suggestion.into()));
            None
        }
        ProtocolKeyword::TlsPassthrough => {
            let sni = sni.map(|field| parse_sni_services(field, services)).unwrap_or_default();
            Some(Protocol::TlsPassthrough { sni, service: declared() })
        }
        ProtocolKeyword::Udp if service.or(split).is_none() => {
            let service =
                unassigned("datagrams are dropped unless a container's UDP router uses this listener");
            Some(Protocol::Udp { service: Some(service), responses: keys.responses })
        }
        ProtocolKeyword::Udp => Some(Protocol::Udp { service: declared(), responses: keys.responses }),
        ProtocolKeyword::Http => {
            if let Some(field) = service.or(split) {
                field.problem(
                    "routes say where the requests of an `http` listener go",
                    Some("add protocol: tcp, or a route with this service".into()),
                );
            }
            Some(Protocol::Http)
        }
    }
}

fn parse_sni_services(field: &Field<'_>, services: &BTreeMap<String, Service>) -> Vec<(HostPattern, String)> {
    let entries = sni_entries(field, "a mapping from host names to services").into_iter();
    entries
        .filter_map(|(host, field)| {
            Some((host, check_service_reference(&field, field.name()?.to_owned(), services)?))
        })
        .collect()
}

fn resolve_connection_rate(
    ConnectionRateKeys { rate, burst }: ConnectionRateKeys,
    _: &Section<'_>,
) -> Option<ConnectionRate> {
    Some(ConnectionRate { rate, burst: burst.unwrap_or(rate) })
}

#[cfg(test)]
#[path = "../tests/check_listeners.rs"]
mod tests;
