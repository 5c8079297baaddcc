//! The `listeners` section, which defines the addresses and protocols that the gateway serves.

use std::{
    collections::{BTreeMap, HashMap},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use serde_json::json;

use super::{
    super::{
        address::{self, HostPattern},
        field::{Field, Section},
        kind::{
            BOOLEAN, LISTEN, NAME, TIMEOUT, deferred, fn_parser, integer_range, keywords, list, name_schema,
            validated,
        },
        problem::{Refusal, shown},
        table::{Map, Table, open, section},
    },
    budget::{Budget, check_budget_reference},
    ownership::OWNER_NAME_PARSER,
    service::{Service, check_service_reference},
    tls::{Certificate, ListenerTls, check_certificates, validate_listener_tls},
};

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
        /// The upstream service. With `protocol: tcp` it receives all connections, and with `tls_passthrough`
        /// those that match no `sni` entry.
        service: Option<String> = open(NAME),
        /// With `tls_passthrough`: hosts, such as `shop.example.com` or `*.example.com`, and their services.
        sni: () as Map<String> = open(deferred(fn_parser(|_| Some(()), || json!({ "type": "object", "additionalProperties": name_schema() })))).or_empty(),
        /// Connections from `trusted_proxies` begin with a PROXY header.
        proxy_protocol: bool = open(BOOLEAN).or("false"),
        /// Maximum number of concurrent connections per node; by default unlimited.
        connections: Option<usize> = open(integer_range(1, 10_000_000)),
        /// How fast one client may open connections.
        connection_rate: Option<ConnectionRate> as Option<ConnectionRateSpec> = open(validated(resolve_connection_rate)),
        /// The name of a budget that limits the rate of new connections.
        budget: Option<String> = open(NAME),
        /// Closes a TCP stream that has been idle for this long; by default the service's timeout applies.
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
    /// Whether the listener also serves HTTP/3.
    pub http3: bool,
    /// Whether connections from trusted proxies begin with a PROXY protocol header.
    pub proxy_protocol: bool,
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
    /// TLS that is not decrypted: the server name that the client sends selects the service.
    TlsPassthrough {
        /// Maps SNI host patterns to service names.
        sni: Vec<(HostPattern, String)>,
        /// The service for clients without a matching SNI name. If `None`, their connections are closed.
        service: Option<String>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProtocolKeyword {
    Http,
    Tcp,
    TlsPassthrough,
}

const PROTOCOL_NAMES: [(&str, ProtocolKeyword); 3] = [
    ("http", ProtocolKeyword::Http),
    ("tcp", ProtocolKeyword::Tcp),
    ("tls_passthrough", ProtocolKeyword::TlsPassthrough),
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
            http3: false,
            proxy_protocol: false,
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

    /// Returns the services to which a TCP or TLS passthrough listener forwards connections.
    pub fn services(&self) -> impl Iterator<Item = &String> {
        let (sni, service) = match &self.protocol {
            Protocol::Http => (&[][..], None),
            Protocol::Tcp { service } => (&[][..], Some(service)),
            Protocol::TlsPassthrough { sni, service } => (&sni[..], service.as_ref()),
        };
        sni.iter().map(|(_, service)| service).chain(service)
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
        return listeners.iter().filter(|(_, listener)| listener.is_http()).map(entry).collect();
    }
    names.iter().filter_map(|name| listeners.get_key_value(name)).map(entry).collect()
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
    let mut taken: HashMap<SocketAddr, (&str, usize)> = HashMap::new();
    for (name, field) in field.named_entries().unwrap_or_default() {
        let listener = parse_listener(&field, placeholder_address, certificates, services, budgets);
        let listener = listener.unwrap_or_else(|| Listener::http(placeholder_address));
        let address = listener.address;
        if address.port() != 0
            && let Some((other, line)) = taken.insert(address, (name, field.node.place.line))
        {
            field.problem(
                format!("{address} is the address of listener `{other}` on line {line} already"),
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
    let protocol = resolve_protocol(&keys, &section, services);
    Some(Listener {
        address: keys.address.unwrap_or(placeholder_address),
        protocol: protocol.unwrap_or_default(),
        tls: keys.tls,
        http3: keys.http3,
        proxy_protocol: keys.proxy_protocol,
        connections: keys.connections,
        connection_rate: keys.connection_rate,
        budget: validate_connection_budget(keys.budget, &section, budgets),
        idle_timeout: keys.idle_timeout,
        policies: Vec::new(),
    })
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
    let declared = || check_service_reference(service?, keys.service.clone()?, services);
    match keys.protocol {
        ProtocolKeyword::Tcp if service.is_none() => {
            let suggestion = "add service: with the name of one under `services`";
            let problem = "`service` is missing, so connections are closed unless a container's TCP router uses this listener";
            section.field.warning(problem, Some(suggestion.into()));
            Some(Protocol::Tcp { service: crate::docker::UNASSIGNED_SERVICE.into() })
        }
        ProtocolKeyword::Tcp => Some(Protocol::Tcp { service: declared()? }),
        ProtocolKeyword::TlsPassthrough if service.is_none() && sni.is_none() => {
            let suggestion = "add sni: with host names and their services, service: for all others, or both";
            section.field.problem("neither `sni` nor `service` is there", Some(suggestion.into()));
            None
        }
        ProtocolKeyword::TlsPassthrough => {
            let sni = sni.map(|field| parse_sni_services(field, services)).unwrap_or_default();
            Some(Protocol::TlsPassthrough { sni, service: declared() })
        }
        ProtocolKeyword::Http => {
            if let Some(field) = service {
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
    let mut names: Vec<(HostPattern, String)> = Vec::new();
    let mut lines: HashMap<HostPattern, usize> = HashMap::new();
    for (host, place, field) in field.pairs("a mapping from host names to services").unwrap_or_default() {
        let pattern = match parse_sni_pattern(host) {
            Ok(pattern) => pattern,
            Err((problem, suggestion)) => {
                field.report.add(place, &field.path, problem, suggestion);
                continue;
            }
        };
        if let Some(line) = lines.insert(pattern.clone(), place.line) {
            let problem = format!("`{}` is there already, on line {line}", shown(&host.to_ascii_lowercase()));
            field.report.add(place, &field.path, problem, Some("keep one of them".into()));
        }
        let service =
            field.name().and_then(|name| check_service_reference(&field, name.to_owned(), services));
        names.extend(service.map(|service| (pattern, service)));
    }
    names
}

/// Parses an SNI host pattern. IP addresses are not allowed (RFC 6066, section 3).
fn parse_sni_pattern(host: &str) -> Result<HostPattern, Refusal> {
    if host == "*" {
        return Err(("`*` is every host".into(), Some("write it as `service` of the listener".into())));
    }
    match address::parse_host_pattern(host)? {
        HostPattern::Exact(name) if name.starts_with('[') || name.parse::<IpAddr>().is_ok() => {
            let suggestion = "write it as `service` of the listener, which clients without a name get";
            Err((
                format!("`{}` is an address: no client asks for one by name", shown(host)),
                Some(suggestion.into()),
            ))
        }
        pattern => Ok(pattern),
    }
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
