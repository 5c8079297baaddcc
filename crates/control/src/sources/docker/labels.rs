//! Parses the labels of one container into routers, middlewares and services, and applies Traefik's defaults.
//!
//! [`Labels`] holds nothing that differs between replicas, such as addresses. An unknown label makes the
//! affected routers fail closed, or all of the container's routers if its scope is unclear.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    net::IpAddr,
};

use gogate_config::{docker::DockerConfig, reach};
use http::Uri;
use serde::{Deserialize, Serialize};

use super::{
    container::Container,
    default_rule::{expand_default_rule_template, normalize_like_traefik},
    known::{self, OptionSupport},
    names::{self, document_name},
    service_options::{self, is_true},
};

/// The maximum number of label warnings per container. Further problems are reported once these are fixed.
const WARNINGS_PER_CONTAINER_MAX: usize = 16;

/// Option values by dotted name.
pub(super) type Options = BTreeMap<String, String>;

/// The routing configuration in a container's labels. It is stored in the cluster, so a new field needs a
/// serde default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Labels {
    /// The Compose project and service names.
    pub(super) compose: Option<(String, String)>,
    pub(super) routers: BTreeMap<String, Router>,
    pub(super) middlewares: BTreeMap<String, Middleware>,
    pub(super) services: BTreeMap<String, Service>,
    /// The TCP routers, by name.
    pub(super) streams: BTreeMap<String, Router>,
    /// The UDP routers, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) udp_routers: BTreeMap<String, Router>,
    pub(super) notices: BTreeSet<String>,
    /// Whether a service has a `server.weight`. The weight itself belongs to the instance.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_weights: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Router {
    pub(super) rule: String,
    pub(super) entry_points: Vec<String>,
    pub(super) middlewares: Vec<String>,
    /// The service name. It is empty if the router names no service and the container has several.
    pub(super) service: String,
    /// The matching priority. As in Traefik, 0 means the length of the rule.
    pub(super) priority: i64,
    pub(super) tls: Tls,
    pub(super) is_closed: bool,
    /// Whether a TCP router forwards TLS without decrypting it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_passthrough: bool,
    /// Whether the node that read the labels has `tls_by_default: false`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_plain_by_default: bool,
}

/// Whether a router applies to TLS listeners, plaintext listeners or both.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Tls {
    /// The router has no `tls` label.
    #[default]
    Unsaid,
    Only,
    /// The default router of a container without router labels. It uses TLS only if its host is a domain name.
    Never,
    /// The router applies to TLS and plaintext listeners, like a route that lists no `listeners`.
    Either,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Middleware {
    pub(super) kinds: BTreeMap<String, Options>,
    pub(super) is_closed: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Service {
    pub(super) options: Options,
    pub(super) is_closed: bool,
}

/// The result of parsing a container's labels.
#[derive(Debug, Default)]
pub(super) struct ParsedLabels {
    pub(super) labels: Labels,
    /// The registry services that the container joins, each with its port if a label specifies one.
    pub(super) ports: BTreeMap<String, Option<u16>>,
    /// The container's weight in each registry service for which a label specifies one.
    pub(super) weights: BTreeMap<String, u16>,
    /// The address of each authentication service that a `forwardAuth` middleware calls, by service name.
    pub(super) logins: BTreeMap<String, String>,
    /// The addresses in `logins` that may name a container. HTTPS is excluded, because TLS needs the name.
    pub(super) auth_hosts: BTreeSet<String>,
    pub(super) network: Option<String>,
}

#[derive(Default)]
struct LabelParser {
    reading: ParsedLabels,
    tcp: StreamServices,
    udp: StreamServices,
    /// The values of the `gogate.*` shorthand labels.
    shorthand: Options,
    closes_http: bool,
    has_udp: bool,
    shares_loopback: bool,
}

/// The TCP services or the UDP services of a container.
#[derive(Default)]
struct StreamServices {
    /// The port of each service, if a label specifies one.
    ports: BTreeMap<String, Option<u16>>,
    /// Whether an unknown label disables all routers and services of this protocol.
    is_closed: bool,
}

impl StreamServices {
    /// Gives `routers` their default service, which is named `own` if the labels define none. Returns the port of each service.
    fn apply_defaults(
        mut self,
        own: &str,
        routers: &mut BTreeMap<String, Router>,
    ) -> BTreeMap<String, Option<u16>> {
        if self.is_closed {
            routers.clear();
            self.ports.clear();
        } else if self.ports.is_empty() && !routers.is_empty() {
            self.ports.insert(own.to_owned(), None);
        }
        let only = self.ports.keys().next().filter(|_| self.ports.len() == 1);
        for router in routers.values_mut().filter(|router| router.service.is_empty()) {
            router.service = only.cloned().unwrap_or_default();
        }
        self.ports
    }
}

/// Parses a container's labels. Returns `None` if the container is not exposed through the gateway.
pub(super) fn parse_container_labels(container: &Container, config: &DockerConfig) -> Option<ParsedLabels> {
    if config.constraints.as_ref().is_some_and(|constraints| !constraints.accepts(&container.labels)) {
        return None;
    }
    let mut parser = LabelParser { shares_loopback: container.shares_loopback(), ..LabelParser::default() };
    let (mut is_enabled, mut has_labels) = (None, false);
    for (key, value) in &container.labels {
        let (lower, value) = (key.to_ascii_lowercase(), value.trim());
        match lower.split_once('.') {
            Some(("traefik" | "gogate", "enable")) => {
                is_enabled = Some(is_enabled.unwrap_or(true) && is_true(value));
            }
            Some(("traefik", rest)) => parser.parse_traefik_label(key, rest, value),
            Some(("gogate", rest)) => parser.parse_gogate_label(key, rest, value),
            _ => continue,
        }
        has_labels = true;
    }
    let is_enabled = is_enabled.unwrap_or(config.exposed_by_default || !parser.shorthand.is_empty());
    let can_serve = !container.is_gateway && container.tcp_ports.default.is_some();
    (is_enabled && (has_labels || can_serve)).then(|| parser.apply_defaults(container, config))
}

pub(super) fn split_list(value: &str) -> Vec<String> {
    value.split(',').map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned).collect()
}

/// Splits the stored form of a `forwardAuth` address, `SCHEME://SERVICE:1/PATH`, into scheme, service and path.
///
/// The port has no meaning, but nodes of earlier releases expect it in the record.
pub(super) fn split_auth_url(url: &str) -> Option<(&str, &str, &str)> {
    let (scheme, rest) = url.split_once("://")?;
    rest.split_once(":1").map(|(service, path)| (scheme, service, path))
}

fn parse_port(value: &str) -> Option<u16> {
    value.parse().ok().filter(|port| *port > 0)
}

impl LabelParser {
    fn add_notice(&mut self, text: String) {
        let notices = &mut self.reading.labels.notices;
        if notices.len() < WARNINGS_PER_CONTAINER_MAX {
            notices.insert(text);
        }
    }

    /// Warns the operator if a label is ignored or unknown. Returns `true` if it is unknown, in which case
    /// the affected routers must deny all requests.
    fn warn_if_label_unsupported(&mut self, key: &str, treatment: OptionSupport, what: &str) -> bool {
        match treatment {
            OptionSupport::Translated => {}
            OptionSupport::LeftOut => self.add_notice(format!("label `{key}` is left out")),
            OptionSupport::Unknown => {
                self.add_notice(format!("label `{key}` is not understood, and closes {what}"));
            }
        }
        treatment == OptionSupport::Unknown
    }

    /// Parses a `traefik.*` label. `rest` is the lowercase key without that prefix.
    fn parse_traefik_label(&mut self, key: &str, rest: &str, value: &str) {
        match rest.splitn(4, '.').collect::<Vec<_>>()[..] {
            ["docker", "network"] => self.reading.network = Some(value.to_owned()),
            ["http", "routers", name, option] => {
                let router = self.reading.labels.routers.entry(document_name(name)).or_default();
                let treatment = router.set_option(option, value);
                router.is_closed |= treatment == OptionSupport::Unknown;
                self.warn_if_label_unsupported(key, treatment, "its router");
            }
            ["http", "middlewares", name, option] => {
                self.parse_middleware_label(key, &document_name(name), option, value);
            }
            ["http", "services", name, option] => {
                self.parse_service_label(key, &document_name(name), option, value);
            }
            ["tcp", "routers", name, option] => {
                let router = self.reading.labels.streams.entry(document_name(name)).or_default();
                router.is_passthrough |= option == "tls.passthrough" && is_true(value);
                let is_known = option == "tls.passthrough"
                    || option != "middlewares" && router.set_option(option, value) != OptionSupport::Unknown;
                self.tcp.is_closed |= !is_known
                    && self.warn_if_label_unsupported(key, OptionSupport::Unknown, "the routers for TCP");
            }
            ["tcp", "services", name, "loadbalancer.server.port"] if parse_port(value).is_some() => {
                self.tcp.ports.insert(document_name(name), parse_port(value));
            }
            ["tcp", ..] => {
                self.tcp.is_closed |=
                    self.warn_if_label_unsupported(key, OptionSupport::Unknown, "the routers for TCP");
            }
            ["http", ..] => {
                self.closes_http |=
                    self.warn_if_label_unsupported(key, OptionSupport::Unknown, "all routers");
            }
            ["udp", ref path @ ..] => self.parse_udp_label(key, path, value),
            // Warn about any other `traefik.*` label and ignore it, as Traefik does. Most such labels are
            // left over from Traefik 1.
            _ => drop(self.warn_if_label_unsupported(key, OptionSupport::LeftOut, "")),
        }
    }

    /// Parses a `traefik.udp.*` label. `path` is the rest of the key.
    fn parse_udp_label(&mut self, key: &str, path: &[&str], value: &str) {
        self.has_udp = true;
        match *path {
            ["routers", name, option @ ("entrypoints" | "service")] => {
                self.reading
                    .labels
                    .udp_routers
                    .entry(document_name(name))
                    .or_default()
                    .set_option(option, value);
            }
            ["services", name, "loadbalancer.server.port"] if parse_port(value).is_some() => {
                self.udp.ports.insert(document_name(name), parse_port(value));
            }
            _ => {
                self.udp.is_closed |=
                    self.warn_if_label_unsupported(key, OptionSupport::Unknown, "the routers for UDP");
            }
        }
    }

    fn parse_gogate_label(&mut self, key: &str, option: &str, value: &str) {
        let is_quotable = !value.is_empty() && !value.contains('`');
        let is_understood = match option {
            "network" => {
                self.reading.network = Some(value.to_owned());
                return;
            }
            "host" => is_quotable,
            "path" => is_quotable && value.starts_with('/'),
            "port" => parse_port(value).is_some(),
            "policies" => true,
            _ => false,
        };
        if is_understood {
            self.shorthand.insert(option.to_owned(), value.to_owned());
        } else {
            self.closes_http |= self.warn_if_label_unsupported(key, OptionSupport::Unknown, "all routers");
        }
    }

    fn parse_middleware_label(&mut self, key: &str, name: &str, option: &str, value: &str) {
        let (kind, option) = option.split_once('.').unwrap_or((option, ""));
        let mut treatment = known::classify_middleware_option(kind, option);
        let mut value = value.to_owned();
        if (kind, option) == ("forwardauth", "address") {
            match self.register_auth_service(&value) {
                Some(address) => value = address,
                None => treatment = OptionSupport::Unknown,
            }
        }
        let is_closed = self.warn_if_label_unsupported(key, treatment, "the routers with its middleware");
        let middleware = self.reading.labels.middlewares.entry(name.to_owned()).or_default();
        middleware.is_closed |= is_closed;
        let options = middleware.kinds.entry(kind.to_owned()).or_default();
        if treatment == OptionSupport::Translated && !option.is_empty() {
            // Preserve the case of header names.
            let option = match option.split_once('.').filter(|_| kind == "headers") {
                Some((start, header)) => format!("{start}.{}", &key[key.len() - header.len()..]),
                None => option.to_owned(),
            };
            options.insert(option, value);
        }
    }

    /// Replaces the host of a `forwardAuth` URL with a generated service name. The real address becomes an
    /// instance of that service, so that nodes check it against the forbidden addresses before they connect.
    fn register_auth_service(&mut self, url: &str) -> Option<String> {
        let url: Uri = url.parse().ok()?;
        let scheme = url.scheme_str().filter(|scheme| matches!(*scheme, "http" | "https"))?;
        let port = url.port_u16().unwrap_or(if scheme == "https" { 443 } else { 80 });
        let address = reach(&format!("{}:{port}", url.host()?)).ok()?;
        let (host, _) = address.rsplit_once(':')?;
        let ip = host.trim_matches(['[', ']']).parse::<IpAddr>().map(|ip| ip.to_canonical());
        let is_loopback = host.rsplit('.').next() == Some("localhost")
            || ip.is_ok_and(|ip| ip.is_loopback() || ip.is_unspecified());
        // Reject a loopback `forwardAuth` address unless the container shares the host's network. The proxy
        // may allow loopback endpoints, so a label could otherwise reach services that are private to the
        // host.
        if is_loopback && !self.shares_loopback {
            return None;
        }
        let service = names::auth_service_name(&format!("{scheme}://{address}"), self.shares_loopback);
        let query = url.query().map(|query| format!("?{query}")).unwrap_or_default();
        let url = format!("{scheme}://{service}:1{}{query}", url.path());
        if scheme == "http" && !is_loopback && !host.contains(['.', ':']) {
            self.reading.auth_hosts.insert(address.clone());
        }
        self.reading.logins.insert(service, address);
        Some(url)
    }

    fn parse_service_label(&mut self, key: &str, name: &str, option: &str, value: &str) {
        let option = option.strip_prefix("loadbalancer.").unwrap_or_default();
        let treatment = match option {
            "server.port" if parse_port(value).is_none() => OptionSupport::Unknown,
            "server.scheme" if !matches!(value, "http" | "https" | "h2c") => OptionSupport::Unknown,
            "server.weight" if value.parse::<u16>().is_err() => OptionSupport::Unknown,
            "passhostheader" | "sticky.cookie.httponly" if !is_true(value) => OptionSupport::LeftOut,
            _ => known::classify_service_option(option),
        };
        if option == "serverstransport" {
            let service = names::http_service_name(name);
            self.add_notice(format!("if its certificate is self-signed, declare `{service}: {{ tls: {{ verify: false }} }}` under `services`"));
        }
        let is_closed = self.warn_if_label_unsupported(key, treatment, "the routers with its service");
        let service = self.reading.labels.services.entry(name.to_owned()).or_default();
        service.is_closed |= is_closed;
        match option {
            // The port is not stored with the labels, because it may differ between replicas.
            "server.port" => {
                self.reading.ports.insert(names::http_service_name(name), parse_port(value));
            }
            "passhostheader" => {}
            "server.weight" => {
                self.reading
                    .weights
                    .extend(value.parse().ok().map(|weight| (names::http_service_name(name), weight)));
                self.reading.labels.has_weights = true;
            }
            _ if treatment == OptionSupport::Translated => {
                service.options.insert(option.to_owned(), value.to_owned());
            }
            // In Traefik, any cookie option enables sticky sessions.
            _ if option.starts_with("sticky.cookie.") => {
                service.options.entry("sticky.cookie".to_owned()).or_insert_with(|| "true".to_owned());
            }
            _ => {}
        }
    }

    /// Disables the health checks that gogate would send differently than the labels specify, because they could
    /// fail for a healthy container.
    fn disable_unsupported_health_checks(&mut self, container: &Container) {
        let ParsedLabels { labels, ports, .. } = &mut self.reading;
        let mut notices = Vec::new();
        for (name, service) in &mut labels.services {
            let port =
                ports.get(&names::http_service_name(name)).copied().flatten().or(container.tcp_ports.default);
            if let Some(option) =
                service_options::disable_unsupported_health_check(&mut service.options, port)
            {
                notices.push(format!(
                    "service `{name}` has no health check, because this `{option}` is not supported"
                ));
            }
        }
        notices.into_iter().for_each(|text| self.add_notice(text));
    }

    /// Adds the default routers, services, rule and network that the labels omit.
    fn apply_defaults(mut self, container: &Container, config: &DockerConfig) -> ParsedLabels {
        let compose = container.compose_service();
        let name =
            compose.map_or(container.name.clone(), |(project, service)| format!("{service}_{project}"));
        let labels = &mut self.reading.labels;
        labels.compose = compose.map(|(project, service)| (project.to_owned(), service.to_owned()));
        let has_streams = !labels.streams.is_empty() || !self.tcp.ports.is_empty() || self.has_udp;
        let has_http =
            !(labels.routers.is_empty() && labels.services.is_empty() && self.shorthand.is_empty());
        let own = document_name(&normalize_like_traefik(&name));
        if has_http || !(has_streams || container.is_gateway) {
            let rule = expand_default_rule_template(&config.default_rule, container, &name);
            self.apply_http_defaults(&own, &rule.unwrap_or_else(|| config.default_rule.clone()), container);
        }
        self.apply_stream_defaults(&own);
        self.disable_unsupported_health_checks(container);
        for router in self.reading.labels.routers.values_mut() {
            router.is_plain_by_default = !config.tls_by_default;
        }
        if container.is_gateway {
            self.reading.ports.clear();
            self.warn_of_routers_targeting_gateway();
        }
        self.reading.network = self.reading.network.take().or_else(|| config.network.clone());
        self.reading
    }

    /// Adds a notice for each router that targets the gateway's own container, as leftover routers for
    /// Traefik's dashboard do.
    fn warn_of_routers_targeting_gateway(&mut self) {
        let Labels { routers, middlewares, services, .. } = &self.reading.labels;
        let redirects = |name: &String| {
            let own = middlewares.get(&document_name(name.trim_end_matches("@docker")));
            own.is_some_and(|own| own.kinds.contains_key("redirectscheme"))
        };
        let notices: Vec<String> = routers
            .iter()
            .filter(|(_, router)| services.contains_key(&document_name(&router.service)))
            .filter(|(_, router)| !router.middlewares.iter().any(redirects))
            .map(|(name, _)| format!("router `{name}` responds with 503: it leads to gogate's own container"))
            .collect();
        for text in notices {
            self.add_notice(text);
        }
    }

    fn apply_http_defaults(&mut self, own: &str, default_rule: &str, container: &Container) {
        let ParsedLabels { labels, ports, .. } = &mut self.reading;
        if labels.services.is_empty() || self.shorthand.contains_key("port") {
            labels.services.entry(own.to_owned()).or_default();
        }
        if let Some(own_port) = self.shorthand.get("port") {
            ports.insert(names::http_service_name(own), parse_port(own_port));
        }
        let mut mixed_style_notices = Vec::new();
        let has_route = ["host", "path", "policies"].iter().any(|key| self.shorthand.contains_key(*key));
        if has_route {
            mixed_style_notices = protect_traefik_routers(&mut labels.routers, &self.shorthand);
            mixed_style_notices.extend(ineffective_policies_notice(labels, &self.shorthand));
            let service = if self.shorthand.contains_key("port") { own } else { "" };
            // Append `.short` if a Traefik router already has this name. The result is unique, because router
            // names in Traefik labels contain no dot.
            let name = if labels.routers.contains_key(own) { format!("{own}.short") } else { own.to_owned() };
            labels.routers.insert(name, Router::from_gogate_labels(&self.shorthand, default_rule, service));
        } else if labels.routers.is_empty() && labels.services.len() == 1 && !container.is_gateway {
            labels.routers.insert(own.to_owned(), Router { tls: Tls::Never, ..Router::default() });
        }
        let only = labels.services.keys().next().filter(|_| labels.services.len() == 1);
        for router in labels.routers.values_mut() {
            router.is_closed |= self.closes_http;
            if router.rule.is_empty() {
                default_rule.clone_into(&mut router.rule);
            }
            if router.service.is_empty() {
                router.service = only.cloned().unwrap_or_default();
            }
        }
        for name in labels.services.keys() {
            ports.entry(names::http_service_name(name)).or_default();
        }
        // An unknown label makes this container's HTTP routers deny all requests. Do not register the
        // container as an endpoint, because it could still be reached through identical routers of other
        // containers.
        if self.closes_http {
            ports.clear();
        }
        mixed_style_notices.into_iter().for_each(|text| self.add_notice(text));
    }

    fn apply_stream_defaults(&mut self, own: &str) {
        let ParsedLabels { labels, ports, .. } = &mut self.reading;
        let tcp = mem::take(&mut self.tcp).apply_defaults(own, &mut labels.streams);
        ports.extend(tcp.iter().map(|(name, port)| (names::tcp_service_name(name), *port)));
        let udp = mem::take(&mut self.udp).apply_defaults(own, &mut labels.udp_routers);
        ports.extend(udp.iter().map(|(name, port)| (names::udp_service_name(name), *port)));
    }
}

/// Returns a notice if `gogate.policies` is empty, as after an unset variable, or if the container has routers that are not HTTP.
fn ineffective_policies_notice(labels: &Labels, shorthand: &Options) -> Option<String> {
    if split_list(shorthand.get("policies")?).is_empty() {
        return Some("`gogate.policies` is empty, so it protects nothing".to_owned());
    }
    labels.has_stream_routers().then(|| "`gogate.policies` does not protect TCP and UDP routers".to_owned())
}

/// Applies `gogate.policies` to the container's Traefik routers if no `gogate.host` or `gogate.path` gives these policies a route of
/// their own. Otherwise returns a notice for each router whose protection differs from that route's.
fn protect_traefik_routers(routers: &mut BTreeMap<String, Router>, shorthand: &Options) -> Vec<String> {
    let policies = Router::from_gogate_labels(shorthand, "", "").middlewares;
    if !["host", "path"].iter().any(|key| shorthand.contains_key(*key)) {
        for router in routers.values_mut() {
            router.middlewares.retain(|own| !policies.contains(own));
            router.middlewares.splice(0..0, policies.iter().cloned());
        }
        return Vec::new();
    }
    let notice = |(name, router): (&String, &Router)| {
        if policies.is_empty() && !router.middlewares.is_empty() {
            return Some(format!(
                "the middlewares of router `{name}` do not protect `gogate.host` or `gogate.path`; add `gogate.policies`"
            ));
        }
        let lacks_policy = policies.iter().any(|policy| !router.middlewares.contains(policy));
        lacks_policy.then(|| {
            format!("`gogate.policies` does not protect router `{name}`; add the policies to its middlewares")
        })
    };
    routers.iter().filter_map(notice).collect()
}

impl Labels {
    /// Returns a hash of the rules of all routers, which identifies the requests that the container is meant for.
    pub(super) fn rules_hash(&self) -> String {
        let mut rules: BTreeSet<&str> =
            self.routers.values().chain(self.streams.values()).map(|router| router.rule.as_str()).collect();
        // A UDP router has only its entry points in place of a rule. They count only if there is no other router, because
        // nodes of earlier releases ignore UDP routers and must compute the same hash for the routers that they serve.
        if rules.is_empty() {
            rules.extend(
                self.udp_routers.values().flat_map(|router| &router.entry_points).map(String::as_str),
            );
        }
        names::short_hash(&Vec::from_iter(rules).join("\n"))
    }

    /// Returns whether there is a TCP or UDP router.
    pub(super) fn has_stream_routers(&self) -> bool {
        !self.streams.is_empty() || !self.udp_routers.is_empty()
    }
}

impl Router {
    /// Returns whether the router may restrict access, because it has middlewares or an unknown label.
    pub(super) fn may_restrict_access(&self) -> bool {
        self.is_closed || !self.middlewares.is_empty()
    }

    fn set_option(&mut self, option: &str, value: &str) -> OptionSupport {
        match option {
            "rule" => value.clone_into(&mut self.rule),
            "entrypoints" => self.entry_points = split_list(value),
            "middlewares" => self.middlewares = split_list(value),
            "service" => value.clone_into(&mut self.service),
            "priority" => match value.parse() {
                Ok(priority) => self.priority = priority,
                Err(_) => return OptionSupport::Unknown,
            },
            "rulesyntax" => {}
            "tls" if value.eq_ignore_ascii_case("false") => {}
            _ if option.starts_with("observability.") => return OptionSupport::LeftOut,
            _ if option.split('.').next() == Some("tls") => {
                self.tls = Tls::Only;
                // Certificate options are safe to ignore, because listeners own the certificates. Other TLS
                // options may require client certificates.
                let is_known = matches!(option, "tls" | "tls.certresolver")
                    || option.starts_with("tls.domains[")
                    || option == "tls.options" && matches!(value, "default" | "default@file");
                return if is_known { OptionSupport::Translated } else { OptionSupport::Unknown };
            }
            _ => return OptionSupport::Unknown,
        }
        OptionSupport::Translated
    }

    /// Builds the router for the `gogate.*` labels. Its path matches whole segments, like `path_prefix`.
    fn from_gogate_labels(labels: &Options, default_rule: &str, service: &str) -> Self {
        let items = |key: &str| labels.get(key).map(|value| split_list(value)).unwrap_or_default();
        let hosts: Vec<String> = items("host").iter().map(|host| format!("Host(`{host}`)")).collect();
        let path = labels.get("path").map(|path| path.trim_end_matches('/'));
        let folder = |path: &str| format!("(Path(`{path}`) || PathPrefix(`{path}/`))");
        let rule = match (hosts.join(" || "), path) {
            (hosts, None) if hosts.is_empty() => default_rule.to_owned(),
            (hosts, Some("")) if hosts.is_empty() => "PathPrefix(`/`)".to_owned(),
            (hosts, Some(path)) if hosts.is_empty() => folder(path),
            (hosts, None | Some("")) => hosts,
            (hosts, Some(path)) => format!("({hosts}) && {}", folder(path)),
        };
        // Compute the router's priority from the length of its rule, as Traefik does. Count only the shortest
        // host, so that a router with many hosts does not outrank one with a longer path.
        let host = items("host").iter().map(|host| "Host(``)".len() + host.len()).min();
        let path = path.filter(|path| !path.is_empty()).map(|path| "PathPrefix(``)".len() + path.len());
        let priority = host.unwrap_or(0) + path.unwrap_or(0);
        Self {
            rule,
            middlewares: items("policies").iter().map(|name| format!("{name}@file")).collect(),
            service: service.to_owned(),
            priority: i64::try_from(priority).unwrap_or(0),
            tls: Tls::Either,
            ..Self::default()
        }
    }
}
