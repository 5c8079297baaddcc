//! The `services` section, which defines upstream endpoints and how to connect to them.

use std::{
    collections::{BTreeMap, HashMap},
    net::Ipv4Addr,
    ops::RangeInclusive,
    time::Duration,
};

use serde_json::{Value, json};

use super::{
    super::{
        address,
        field::{Field, Section},
        kind::{
            BOOLEAN, FnParser, NAME, TIMEOUT, ValueParser, duration_range, fn_parser, integer_range,
            keywords, list, map_by_name_schema, nested_section, nullable_schema, ok_or_report, text_schema,
            union_schema, validated,
        },
        problem::{on_line, shown},
        table::{Shorthand, Table, derived_from_key, open, section},
        yaml,
    },
    balance::{BALANCER_NAMES, Balance, HashOn, hash_on_schema, parse_hash_on, validate_cookie_name},
    fastcgi::FastCgi,
    health_check::{HealthCheck, Probe, parse_status_codes, status_codes_schema, validate_health_check},
    ownership::{OWNER_NAME_PARSER, SHARED_FLAG_PARSER},
    provider::{Provider, ProviderSpec, validate_provider},
    subset::{SUBSET, Subset},
    tls::{ServiceTls, validate_service_tls},
    values::report_undeclared_name,
};
use crate::collect::CollectBTree;

section! {
    /// An upstream service.
    pub struct Service: Default => ServiceSpec {
        /// How an endpoint is selected.
        balance: Balance as Option<String> = open(keywords(&BALANCER_NAMES)).or("round_robin"),
        /// The hash key for `balance: consistent_hash`.
        hash_on: Option<HashOn> as Option<String> = open(fn_parser(parse_hash_on, hash_on_schema)),
        /// Fixed addresses, in addition to the instances registered under the service's name.
        endpoints: Vec<Endpoint> as Vec<Shorthand<String, EndpointSpec>> = open(fn_parser(parse_endpoints, endpoints_schema).with_nested_section::<EndpointKeys>()).or_empty(),
        /// Finds endpoints by DNS.
        discover: Option<DnsName> as Option<DiscoverSpec> = open(validated(validate_dns_discovery)),
        /// Backup endpoints of the next priority are used while fewer than this percentage of the preferred
        /// endpoints are available.
        min_healthy_percent: u32 = open(integer_range(1, 100)).or("50"),
        /// Each node uses only the endpoints in its own zone, while `min_healthy_percent` of them are available.
        prefer_zone: bool = open(BOOLEAN).or("false"),
        /// How long each step of a request may take.
        timeouts: Timeouts = open(nested_section()).or_empty(),
        /// The limits on connections and requests to each endpoint.
        pool: Pool = open(nested_section()).or_empty(),
        /// Probes endpoints.
        health_check: Option<HealthCheck> = open(validated(validate_health_check)),
        /// Ejects endpoints that keep failing.
        outlier: Option<Outlier> = open(nested_section()),
        /// Pauses requests to a failing endpoint.
        circuit_breaker: Option<CircuitBreaker> = open(nested_section()),
        /// The statuses that count as failures for `outlier` and `circuit_breaker`, in addition to 502, 503 and 504.
        failure_statuses: Vec<RangeInclusive<u16>> as Vec<String> = open(list("status codes", fn_parser(parse_failure_statuses, status_codes_schema))).or_empty(),
        /// How long a new or recovered endpoint takes to reach its full share.
        slow_start: Option<Duration> = open(TIMEOUT),
        /// Sends a client to the same endpoint each time.
        sticky: Option<Sticky> = open(nested_section()),
        /// A sticky session stays at a backup endpoint after the preferred endpoints have returned.
        sticky_backups: bool = open(BOOLEAN).or("false"),
        /// The upstream protocol; `h2c` is HTTP/2 in clear text, `h2` is HTTP/2 over TLS, and `fastcgi` reaches php-fpm.
        protocol: ServiceProtocol as Option<String> = open(keywords(&PROTOCOL_NAMES).with_hint(protocol_hint)).or("http1"),
        /// The scripts and variables for `protocol: fastcgi`.
        fastcgi: Option<FastCgi> = open(nested_section()),
        /// Connects by TLS.
        tls: Option<ServiceTls> = open(validated(validate_service_tls)),
        /// The credential with which routes with `models` call this service.
        provider: Option<Provider> as Option<ProviderSpec> = open(validated(validate_provider)),
        /// Connections begin with a PROXY header of this version, with the client's address.
        send_proxy_protocol: Option<ProxyProtocol> as Option<String> = open(keywords(&[("v1", ProxyProtocol::V1), ("v2", ProxyProtocol::V2)])),
        /// Allows callers with the `register` role to register instances at loopback and link-local
        /// addresses, and at the addresses of gateway nodes.
        allow_loopback: bool = open(BOOLEAN).or("false"),
        /// Which of the registered instances are endpoints; by default all.
        subset: Option<Subset> as Option<super::subset::SubsetSpec> = open(SUBSET),
        /// The name of the team's part of the document that owns this service; `default` if omitted.
        part: () as Option<String> = open(OWNER_NAME_PARSER).or_empty(),
        /// Allows other teams, whose tokens are restricted to their own part of the document, to use this
        /// service.
        shared: () as Option<bool> = open(SHARED_FLAG_PARSER).or_empty(),
    }
}

section! {
    /// How long each step of a request may take.
    pub struct Timeouts: Default => TimeoutsSpec {
        /// Timeout for connecting to an endpoint.
        connect: Duration = open(TIMEOUT).or("2s"),
        /// Timeout from the end of the request until the response headers arrive.
        request: Duration = open(TIMEOUT).or("60s"),
        /// Idle timeout while a body is transferred, or on a TCP stream.
        idle: Duration = open(TIMEOUT).or("60s"),
        /// How long a request waits while no endpoint accepts it. By default, such a request fails at once.
        hold: Option<Duration> = open(TIMEOUT),
        /// How long a request waits while the endpoints are at `pool.max_requests`.
        queue: Duration = open(TIMEOUT).or("10s"),
    } also {
        /// Idle timeout of TCP streams and upgraded connections. It equals the `idle` key if that is set, and
        /// one hour otherwise.
        stream: Duration = derived_from_key("idle", TIMEOUT, Duration::from_secs(3600)),
    }
}

section! {
    /// The bounds of a pool of connections to one endpoint.
    pub struct Pool: Default => PoolSpec {
        /// Maximum number of idle connections.
        max_idle: usize = open(integer_range(0, 1_000_000)).or("128"),
        /// How long an idle connection is kept.
        idle_timeout: Duration = open(TIMEOUT).or("60s"),
        /// Maximum number of connections of each worker, including idle ones. The default is no limit in practice.
        max_connections: usize = open(integer_range(1, 1_000_000)).or("1000000"),
        /// Maximum number of requests that one node has in flight at one endpoint. Further requests wait.
        max_requests: Option<u32> = open(integer_range(1, 1_000_000)),
        /// The retries that one node allows within ten seconds in addition to a route's `retries.budget_percent`.
        min_retries: u32 = open(integer_range(0, 1_000_000)).or("100"),
    } also {
        /// Maximum number of proxied TCP streams. It equals the `max_connections` key if that is set, and is
        /// unlimited otherwise.
        max_streams: usize = derived_from_key("max_connections", integer_range(1, 1_000_000), usize::MAX),
    }
}

// `EndpointSpec` lacks `zone`, because programs written for 0.4.0 list all its fields.
section! {
    /// The settings of an endpoint, as written in the gateway document.
    struct EndpointKeys => EndpointSpec {
        /// The endpoint's address, as `host:port` or `unix:PATH`.
        address: String = open(ENDPOINT_ADDRESS).required("add address: \"10.0.0.1:9000\""),
        /// The endpoint's relative share of the requests.
        weight: u32 = open(integer_range(1, 65_535)).or("1"),
        /// The failover priority. Endpoints with 0 are used first, and higher numbers are backups.
        priority: u16 = open(integer_range(0, 65_535)).or("0"),
    } also {
        /// The zone in which the endpoint runs, for `prefer_zone`.
        zone: Option<String> = open(NAME),
    }
}

section! {
    /// The settings under `discover`, as written in the gateway document.
    struct DnsDiscoveryKeys => DiscoverSpec {
        /// All addresses of this name are endpoints.
        dns: Option<String> = open(DNS_NAME),
        /// The port of the endpoints that `dns` finds.
        port: Option<u16> = open(integer_range(1, 65_535)),
        /// The hosts in this name's SRV records are endpoints.
        srv: Option<String> = open(DNS_NAME),
    }
}

section! {
    /// When an endpoint that keeps failing is ejected.
    pub struct Outlier: Default => OutlierSpec {
        /// Failures in a row that eject an endpoint.
        consecutive_errors: u32 = open(integer_range(1, 1_000_000)).or("5"),
        /// How long the first ejection lasts; further ones last longer.
        eject_for: Duration = open(TIMEOUT).or("30s"),
        /// The largest share of a service's endpoints that can be ejected at once.
        max_ejected_percent: u32 = open(integer_range(0, 100)).or("50"),
    }
}

section! {
    /// When requests to a failing endpoint are paused.
    pub struct CircuitBreaker: Default => CircuitBreakerSpec {
        /// Failures within `window` that open the circuit breaker.
        failures: u32 = open(integer_range(1, 1_000_000)).or("5"),
        /// Minimum percentage of failed requests within `window` for the circuit breaker to open.
        share: u32 as Option<String> = open(fn_parser(parse_percent, || json!({ "type": "string", "pattern": "^[0-9]+%$" }))).or("50%"),
        /// The time in which failures are counted.
        window: Duration = open(TIMEOUT).or("10s"),
        /// Successful trial requests, sent one at a time, that close the circuit breaker.
        successes: u32 = open(integer_range(1, 1_000_000)).or("1"),
        /// How long the endpoint gets no requests.
        open_for: Duration = open(TIMEOUT).or("30s"),
    }
}

section! {
    /// Settings for cookie-based session affinity.
    pub struct Sticky => StickySpec {
        /// The name of the cookie that identifies the endpoint.
        cookie: String = open(fn_parser(|field| validate_cookie_name(field, field.text_as("the name of a cookie")?), text_schema))
            .required("add cookie: gogate_sid"),
        /// How long the client keeps the cookie; by default until the browser is closed.
        ttl: Option<Duration> = open(duration_range(Duration::from_secs(1), COOKIE_TTL_MAX)),
        /// The cookie's `SameSite` attribute.
        same_site: SameSite as Option<String> = open(keywords(&[("lax", SameSite::Lax), ("strict", SameSite::Strict), ("none", SameSite::None)])).or("lax"),
        /// The cookie's `Secure` attribute; `auto` sets it for HTTPS requests.
        secure: Secure as Option<bool> = open(fn_parser(parse_cookie_secure, || json!({ "enum": ["auto", true, false] }))).or("auto"),
    }
}

/// The setting for a cookie's `Secure` attribute.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Secure {
    /// Sets the attribute if the request used HTTPS.
    #[default]
    Auto,
    /// Always or never sets the attribute.
    Fixed(bool),
}

/// A cookie's `SameSite` attribute.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SameSite {
    /// Cross-site requests include the cookie only for top-level navigation.
    #[default]
    Lax,
    /// Cross-site requests never include the cookie.
    Strict,
    /// All cross-site requests over HTTPS include the cookie.
    None,
}

/// Browsers keep no cookie for longer than 400 days (RFC 6265bis, section 5.5).
const COOKIE_TTL_MAX: Duration = Duration::from_secs(400 * 24 * 3600);

/// The protocol used to reach endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ServiceProtocol {
    /// HTTP/1.1.
    #[default]
    Http1,
    /// HTTP/2, by TLS or with prior knowledge.
    Http2,
    /// FastCGI, with one connection for each request.
    FastCgi,
}

const PROTOCOL_NAMES: [(&str, ServiceProtocol); 4] = [
    ("http1", ServiceProtocol::Http1),
    ("h2c", ServiceProtocol::Http2),
    ("h2", ServiceProtocol::Http2),
    ("fastcgi", ServiceProtocol::FastCgi),
];

/// A version of the PROXY protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProxyProtocol {
    /// Version 1, the text format.
    V1,
    /// Version 2, the binary format.
    V2,
}

/// One address of a service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Endpoint {
    /// `host:port`; the host is an IP address or a name, IPv6 in brackets. A declared endpoint may also be `unix:PATH`.
    pub address: String,
    /// The endpoint's relative share of the requests under weighted load balancing, from 1 to 65535.
    pub weight: u32,
    /// The failover priority. Endpoints with 0 are used first, and higher numbers are backups; see
    /// [`Service::min_healthy_percent`].
    pub priority: u16,
    /// Whether the proxy refuses to connect if the address resolves to a local one, such as loopback, unless
    /// the service has `allow_loopback`. Set for instances registered by a token with the `register` role.
    pub is_checked: bool,
    /// Identifies the latest registration of an instance with this address, or is 0 if no instance is
    /// registered there.
    pub epoch: u64,
    /// The zone in which the endpoint runs, if it is known; see [`Service::prefer_zone`].
    pub zone: Option<String>,
}

/// A DNS name that resolves to endpoints.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DnsName {
    /// `host:port`: all addresses of the host.
    Host(String),
    /// The name of SRV records, which have host, port, weight and priority.
    Srv(String),
}

impl std::fmt::Display for DnsName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (Self::Host(name) | Self::Srv(name)) = self;
        f.write_str(name)
    }
}

impl Endpoint {
    /// Creates an endpoint with default weight and priority.
    #[must_use]
    pub fn new(address: String) -> Self {
        Self { address, weight: 1, priority: 0, is_checked: false, epoch: 0, zone: None }
    }

    /// Returns the path of the endpoint's Unix socket, or `None` if the endpoint has a host and a port.
    #[must_use]
    pub fn unix_socket(&self) -> Option<&str> {
        address::unix_socket_path(&self.address)
    }
}

// === parsing and validation ===

/// Parses a percentage such as `50%`. The sign is required, because a bare number could also be a fraction.
fn parse_percent(field: &Field<'_>) -> Option<u32> {
    const EXPECTED_PERCENTAGE: &str = "a percentage from 0% to 100%";
    let text = field.scalar_as(EXPECTED_PERCENTAGE)?;
    let digits = text.strip_suffix('%').filter(|digits| digits.bytes().all(|byte| byte.is_ascii_digit()));
    let percent = digits.and_then(|digits| digits.parse().ok()).filter(|percent| *percent <= 100);
    if percent.is_none() {
        field.problem(
            format!("`{}` is not {EXPECTED_PERCENTAGE}", shown(text)),
            Some("write it as 50%".into()),
        );
    }
    percent
}

fn parse_cookie_secure(field: &Field<'_>) -> Option<Secure> {
    if field.scalar() == Some("auto") { Some(Secure::Auto) } else { field.boolean().map(Secure::Fixed) }
}

/// Parses all services. An empty entry such as `cart:` gets the defaults. So does an invalid entry, so that
/// references to it cause no further errors.
pub(crate) const SERVICES: FnParser<BTreeMap<String, Service>> = fn_parser(
    |field| {
        let named = field.named_entries()?.into_iter();
        Some(
            named
                .map(|(name, field)| (name.to_owned(), parse_service(&field).unwrap_or_default()))
                .collect_btree(),
        )
    },
    || map_by_name_schema(&nullable_schema(Service::schema())),
)
.with_named_sections::<Service>();

fn parse_service(field: &Field<'_>) -> Option<Service> {
    if field.is_null() {
        return None;
    }
    let section = field.section(Service::keys())?;
    let mut service = Service::read(&section)?;
    let is_http2 = service.protocol == ServiceProtocol::Http2;
    let problem = |key: &str, problem: &str, suggestion: &str| {
        if let Some(field) = section.get(key) {
            field.problem(problem, Some(suggestion.into()));
        }
    };
    match (&mut service.balance, service.hash_on.take()) {
        (Balance::ConsistentHash(on), Some(key)) => *on = key, // After parsing, only `balance` holds the key.
        (_, Some(_)) if !section.has_problem_at("balance") => problem(
            "hash_on",
            "only `balance: consistent_hash` looks at `hash_on`",
            "write balance: consistent_hash, or remove it",
        ),
        _ => {}
    }
    if section.get("protocol").and_then(Field::scalar) == Some("h2") {
        service.tls.get_or_insert_default();
    } else if is_http2 {
        problem("tls", "`h2c` is clear text", "write protocol: h2, or remove tls");
    }
    if is_http2 {
        let reason = "a connection of HTTP/2 carries requests of many clients";
        problem("send_proxy_protocol", reason, "remove it, or speak http1");
    } else if service.health_check.as_ref().is_some_and(|check| check.r#type == Probe::Grpc) {
        problem("health_check", "gRPC needs HTTP/2", "add protocol: h2c to the service, or h2");
    }
    if service.protocol == ServiceProtocol::FastCgi {
        problem("tls", "FastCGI is clear text", "remove tls");
        problem("send_proxy_protocol", "FastCGI has the client's address in `REMOTE_ADDR`", "remove it");
    } else if !section.has_problem_at("protocol") {
        problem(
            "fastcgi",
            "only `protocol: fastcgi` uses these settings",
            "add protocol: fastcgi, or remove them",
        );
    }
    if service.health_check.as_ref().is_some_and(|check| check.port.is_some())
        && service.endpoints.iter().any(|endpoint| endpoint.unix_socket().is_some())
    {
        problem("health_check", "a Unix socket has no port to probe", "remove `port`");
    }
    if service.send_proxy_protocol.is_some() {
        // The PROXY header names one client, so the connection must not be reused for another.
        service.pool.max_idle = 0;
    }
    if !service.failure_statuses.is_empty()
        && ["outlier", "circuit_breaker"].iter().all(|key| section.get(key).is_none())
    {
        problem(
            "failure_statuses",
            "only `outlier` and `circuit_breaker` count failures",
            "add outlier: {}, or remove it",
        );
    }
    if service.sticky_backups && section.get("sticky").is_none() {
        problem(
            "sticky_backups",
            "`sticky_backups` requires `sticky`",
            "add sticky: { cookie: gogate_sid }, or remove it",
        );
    }
    let weights_differ = service.endpoints.windows(2).any(|pair| pair[0].weight != pair[1].weight);
    if let Some(field) =
        section.get("endpoints").filter(|_| weights_differ && service.balance == Balance::RoundRobin)
    {
        let problem = "the weights have no effect, because `round_robin` sends the same number of requests to each endpoint";
        field.warning(problem, Some("add balance: weighted_round_robin".into()));
    }
    if let Some((field, outlier)) = section.get("outlier").zip(service.outlier.as_ref()) {
        warn_of_partial_failover(field, outlier, &service.endpoints);
    }
    Some(service)
}

/// Parses a status or a range of statuses. Only server errors are accepted, because any client can provoke a 4xx status.
fn parse_failure_statuses(field: &Field<'_>) -> Option<RangeInclusive<u16>> {
    let statuses = parse_status_codes(field)?;
    if *statuses.start() < 500 {
        field.problem(
            "only a status from 500 to 599 can count as a failure",
            Some("write 500 or 500-599".into()),
        );
        return None;
    }
    Some(statuses)
}

/// Warns if some preferred endpoints would keep receiving requests when all of them fail, although there is a backup.
fn warn_of_partial_failover(field: &Field<'_>, outlier: &Outlier, endpoints: &[Endpoint]) {
    let first = endpoints.iter().map(|endpoint| endpoint.priority).min();
    let preferred = endpoints.iter().filter(|endpoint| Some(endpoint.priority) == first).count();
    let needed_percent = (preferred * 100).div_ceil(endpoints.len().max(1));
    if preferred < endpoints.len() && (outlier.max_ejected_percent as usize) < needed_percent {
        field.warning(
            "`max_ejected_percent` does not allow ejecting all preferred endpoints, so if they all respond with errors, some keep their requests although a backup works",
            Some(format!("write max_ejected_percent: {needed_percent} if the backups can take all requests")),
        );
    }
}

/// Suggests the gogate equivalent of a protocol name that other gateways use. The usual spelling suggestion
/// would pick the wrong protocol.
fn protocol_hint(word: &str) -> Option<&'static str> {
    match word {
        "https" => Some("remove it, and add tls: {}"),
        "http2" | "grpc" => Some("write h2c, or h2 if the endpoints speak TLS"),
        "php" | "fcgi" | "fpm" => Some("write fastcgi"),
        _ => None,
    }
}

/// Parses endpoints, each an address or a mapping, and reports duplicates.
fn parse_endpoints(field: &Field<'_>) -> Option<Vec<Endpoint>> {
    let mut endpoints = Vec::new();
    let mut lines: HashMap<String, usize> = HashMap::new();
    for item in field.list("endpoints")? {
        let (field, endpoint) = match &item.node.value {
            yaml::Value::Scalar { .. } => (item.clone(), ENDPOINT_ADDRESS.read(&item).map(Endpoint::new)),
            yaml::Value::List(_) | yaml::Value::Map(_) => {
                let Some(section) = item.section(EndpointKeys::keys()) else { continue };
                let endpoint = EndpointKeys::read(&section).map(|keys| {
                    let EndpointKeys { address, weight, priority, zone } = keys;
                    Endpoint { weight, priority, zone, ..Endpoint::new(address) }
                });
                (section.get("address").unwrap_or(&item).clone(), endpoint)
            }
        };
        let Some(endpoint) = endpoint else { continue };
        if let Some(line) = lines.insert(endpoint.address.clone(), field.node.place.line) {
            let problem = format!("`{}` is an endpoint already{}", endpoint.address, on_line(", ", line));
            field.problem(problem, Some("keep one of them; `weight` gives it a larger share".into()));
        }
        endpoints.push(endpoint);
    }
    Some(endpoints)
}

const ENDPOINT_ADDRESS: FnParser<String> = fn_parser(
    |field| {
        ok_or_report(field, address::reach_endpoint(field.scalar_as("an address such as 10.0.0.1:9000")?))
    },
    endpoint_address_schema,
);

fn endpoint_address_schema() -> Value {
    json!({ "type": "string", "pattern": ":[0-9]+$|^unix:/" })
}

fn endpoints_schema() -> Value {
    json!({ "type": "array", "items": union_schema(endpoint_address_schema(), EndpointKeys::schema()) })
}

/// Validates `discover`, which needs either `dns` with `port`, or `srv`.
fn validate_dns_discovery(keys: DnsDiscoveryKeys, section: &Section<'_>) -> Option<DnsName> {
    match (section.get("dns"), section.get("srv")) {
        (Some(_), None) if section.get("port").is_none() => {
            let suggestion = "add the port of the endpoints, or use srv, whose records have it";
            section.field.problem("`port` is missing", Some(suggestion.into()));
            None
        }
        (Some(_), None) => Some(DnsName::Host(format!("{}:{}", keys.dns?, keys.port?))),
        (None, Some(_)) => {
            if let Some(port) = section.get("port") {
                port.problem("SRV records have the port of each endpoint", Some("remove it".into()));
            }
            keys.srv.map(DnsName::Srv)
        }
        (Some(_), Some(srv)) => {
            srv.problem("`dns` is there already", Some("keep one of them".into()));
            None
        }
        (None, None) => {
            let suggestion = "add dns: api.internal and port: 9000, or srv: _http._tcp.api.internal";
            section.field.problem("neither `dns` nor `srv` is there", Some(suggestion.into()));
            None
        }
    }
}

const DNS_NAME: FnParser<String> = fn_parser(parse_dns_name, text_schema);

fn parse_dns_name(field: &Field<'_>) -> Option<String> {
    let name = ok_or_report(field, address::parse_host_name(field.text_as("a name such as api.internal")?))?;
    if name.parse::<Ipv4Addr>().is_ok() {
        let suggestion = "write it as an endpoint";
        field.problem(format!("`{name}` is an address, not a name"), Some(suggestion.into()));
        return None;
    }
    Some(name)
}

/// Returns `name` if that service is declared, and reports a problem at `field` otherwise.
pub(super) fn check_service_reference(
    field: &Field<'_>,
    name: String,
    declared: &BTreeMap<String, Service>,
) -> Option<String> {
    if declared.contains_key(&name) || crate::docker::is_generated_name(&name) {
        return Some(name);
    }
    let declare = if name == "localhost" || name.parse::<Ipv4Addr>().is_ok() {
        format!("an address needs a port: \"{name}:8080\"")
    } else {
        format!(
            "declare it under `services`: `{name}: {{}}` is enough, instances registered under that name join it"
        )
    };
    report_undeclared_name(field, "service", &name, declared, &declare);
    None
}
