//! Translates the servers of the `stream` block into `tcp` and `udp` listeners.
//!
//! These listeners cannot respond with 503, so a server that cannot be translated completely gets a note and no listener.

use gogate_config::spec::{HealthCheckSpec, ListenerSpec, PolicySpec, ServiceSpec, Shorthand};

use super::{
    content::{ip_rules, translate_ip_rules, upstream_service},
    scope::Scope,
};
use crate::{
    output::{Note, Translation, find_or_insert, insert_new},
    policies::Policy,
    services::{ADDRESS_HINT, service_with_endpoints},
    streams::{ListenSocket, parse_host_and_port},
    syntax::Directive,
    values::{convert_duration, list_contains, parse_listen_address},
};

/// The directives that are marked when a server to which they apply has been translated.
const SERVER_SETTINGS: &str = "health_check listen proxy_pass proxy_requests proxy_responses proxy_timeout";

/// The directives that only tune performance or logs, or that have no effect unless another directive refers to them.
const INERT_DIRECTIVES: &str = "\
    access_log error_log geo limit_conn_zone log_format map map_hash_ open_log_file_cache preread_buffer_size preread_timeout \
    proxy_buffer_size proxy_connect_timeout proxy_socket_keepalive resolver resolver_timeout split_clients ssl_certificate \
    ssl_certificate_key ssl_ciphers ssl_prefer_server_ciphers ssl_protocols ssl_session_ tcp_nodelay upstream variables_hash_";

/// The parameters of `listen` that are translated or only tune the socket.
const LISTEN_PARAMETERS: &str =
    "backlog bind deferred fastopen ipv6only rcvbuf reuseport sndbuf so_keepalive udp";

/// The parameters of a `server` in an `upstream` that are translated or only tune the handling of failures.
const ENDPOINT_PARAMETERS: &str = "backup down fail_timeout max_conns max_fails resolve weight";

const DEFAULT_PROXY_TIMEOUT: &str = "10m";

/// Adds the listeners of a `stream` block. Call this after the HTTP listeners have been added, because their addresses
/// are taken.
pub(super) fn add_stream_servers(output: &mut Translation, stream: &Directive) {
    stream.mark();
    let mut sockets = Vec::new();
    for (index, server) in stream.children_named("server").enumerate() {
        sockets
            .extend(server.children_named("listen").filter_map(parse_socket).map(|socket| (index, socket)));
    }
    let (shared, mut notes) = (SharedSettings::new(stream), Vec::new());
    for (index, server) in stream.children_named("server").enumerate() {
        let is_contested =
            |own: ListenSocket| sockets.iter().any(|(owner, other)| *owner != index && own.overlaps(*other));
        let result =
            server_sockets(server, is_contested).and_then(|own| add_server(output, &shared, server, &own));
        notes.extend(result.err());
    }
    output.add_notes(notes);
}

/// The parts of the `stream` block that apply to all its servers.
struct SharedSettings<'a> {
    stream: &'a Directive,
    /// The first directive outside the servers that cannot be translated.
    unsupported: Option<&'a Directive>,
}

impl<'a> SharedSettings<'a> {
    fn new(stream: &'a Directive) -> Self {
        let unsupported = stream.children().iter().find(|one| one.name != "server" && !is_supported(one));
        Self { stream, unsupported }
    }
}

fn is_supported(directive: &Directive) -> bool {
    [SERVER_SETTINGS, INERT_DIRECTIVES, "allow deny"].iter().any(|list| list_contains(list, &directive.name))
}

/// Returns the note for the directive because of which a server gets no listener.
fn no_listener(cause: &Directive, reason: &str) -> Note {
    let separator = if reason.is_empty() { "" } else { ": " };
    cause.note(&format!("the `stream` server gets no listener{separator}{reason}"))
}

/// Adds the listeners of a server with their service and policy. Leaves the document unchanged if it fails.
fn add_server(
    output: &mut Translation,
    shared: &SharedSettings<'_>,
    server: &Directive,
    sockets: &[ListenSocket],
) -> Result<(), Note> {
    if let Some(cause) = server.children().iter().find(|one| !is_supported(one)).or(shared.unsupported) {
        return Err(no_listener(cause, ""));
    }
    let scope = Scope::new(&[shared.stream.children(), server.children()]);
    let pass = server.children_named("proxy_pass").next();
    let pass = pass.ok_or_else(|| no_listener(server, "it has no `proxy_pass`"))?;
    let mut service = target_service(shared.stream, pass)?;
    if let Some(check) = scope.last_directive_named("health_check") {
        service.health_check = Some(
            health_check(check).ok_or_else(|| no_listener(check, "write the service's `health_check`"))?,
        );
    }
    let mut listeners = Vec::new();
    for socket in sockets {
        let listener = socket.checked_listener(output, listener_settings(&scope, *socket)?, &service);
        let name = format!("{}-{}", socket.protocol(), socket.address.port());
        listeners.push((name, listener.map_err(|reason| no_listener(server, &reason))?));
    }
    let filter = ip_filter(&scope, sockets)?;
    let service = service_with_endpoints(output, pass.argument(0), "http", None, service);
    let service = service.ok_or_else(|| no_listener(pass, ADDRESS_HINT))?;
    let policy = filter.map(|filter| find_or_insert(&mut output.document.policies, "clients", filter));
    for (name, listener) in listeners {
        let (service, policies) = (Some(service.clone()), policy.iter().cloned().collect());
        insert_new(&mut output.document.listeners, &name, ListenerSpec { service, policies, ..listener });
    }
    server.mark();
    let is_translated = |one: &&Directive| {
        list_contains(SERVER_SETTINGS, &one.name) || list_contains(INERT_DIRECTIVES, &one.name)
    };
    scope.blocks.iter().copied().flatten().filter(is_translated).for_each(Directive::mark);
    Ok(())
}

/// Returns `None` unless the address of `listen` is a port, or an IP address with a port.
fn parse_socket(listen: &Directive) -> Option<ListenSocket> {
    let text = listen.argument(0);
    let has_port = text.rsplit(':').next()?.parse::<u16>().is_ok_and(|port| port > 0);
    let address = parse_listen_address(text).filter(|_| has_port)?;
    Some(ListenSocket { address, is_udp: listen.has_argument("udp") })
}

/// Returns whether every argument after the address is in the space-separated list `names`, with or without a value.
fn has_only_parameters(directive: &Directive, names: &str) -> bool {
    let mut parameters = directive.arguments.iter().skip(1);
    parameters.all(|parameter| list_contains(names, parameter.split('=').next().unwrap_or_default()))
}

/// Returns the sockets on which a server needs listeners. `is_contested` reports whether a socket overlaps with one of
/// another server.
fn server_sockets(
    server: &Directive,
    is_contested: impl Fn(ListenSocket) -> bool,
) -> Result<Vec<ListenSocket>, Note> {
    let all: Vec<_> = server.children_named("listen").filter_map(parse_socket).collect();
    let mut sockets: Vec<ListenSocket> = Vec::new();
    for listen in server.children_named("listen") {
        let socket = parse_socket(listen).ok_or_else(|| no_listener(listen, "gogate listens at IP:PORT"))?;
        if !has_only_parameters(listen, LISTEN_PARAMETERS) {
            return Err(no_listener(listen, ""));
        } else if is_contested(socket) {
            return Err(no_listener(listen, "its address overlaps with that of another server"));
        }
        let ipv4 = ListenSocket { address: ([0, 0, 0, 0], socket.address.port()).into(), ..socket };
        if socket.includes(ipv4) && !all.contains(&ipv4) && !listen.has_argument("ipv6only=off") {
            return Err(no_listener(listen, "gogate would also accept IPv4 clients at `[::]`"));
        }
        if !sockets.iter().any(|known| known.includes(socket)) {
            sockets.retain(|known| !socket.includes(*known));
            sockets.push(socket);
        }
    }
    if sockets.is_empty() { Err(no_listener(server, "it has no `listen`")) } else { Ok(sockets) }
}

/// Translates `proxy_timeout`, `proxy_requests` and `proxy_responses`.
fn listener_settings(scope: &Scope<'_>, socket: ListenSocket) -> Result<ListenerSpec, Note> {
    let idle_timeout = match scope.last_directive_named("proxy_timeout") {
        Some(timeout) => convert_duration(timeout.argument(0))
            .ok_or_else(|| no_listener(timeout, "write `idle_timeout`"))?,
        None => DEFAULT_PROXY_TIMEOUT.to_owned(),
    };
    let responses = scope.last_directive_named("proxy_responses").filter(|_| socket.is_udp);
    let responses =
        responses.map(|count| count.argument(0).parse().map_err(|_| no_listener(count, "write `responses`")));
    let requests = scope.last_directive_named("proxy_requests").filter(|_| socket.is_udp);
    let requests = requests
        .map(|count| count.argument(0).parse::<u64>().map_err(|_| no_listener(count, "write `requests`")));
    Ok(ListenerSpec {
        // In nginx, 0 means no limit.
        requests: requests.transpose()?.filter(|count| *count > 0),
        idle_timeout: Some(idle_timeout),
        responses: responses.transpose()?,
        ..Default::default()
    })
}

/// Translates a `health_check` of NGINX Plus. Returns `None` if the check does more than open a TCP connection.
fn health_check(directive: &Directive) -> Option<HealthCheckSpec> {
    let mut check = HealthCheckSpec {
        r#type: Some("tcp".into()),
        unhealthy_after: Some(1),
        healthy_after: Some(1),
        ..Default::default()
    };
    for argument in &directive.arguments {
        match argument.split_once('=')? {
            ("port", port) => check.port = Some(port.parse().ok()?),
            ("interval", time) => check.interval = Some(convert_duration(time)?),
            ("fails", count) => check.unhealthy_after = Some(count.parse().ok()?),
            ("passes", count) => check.healthy_after = Some(count.parse().ok()?),
            _ => return None,
        }
    }
    Some(check)
}

/// Returns the policy for the `allow` and `deny` rules of a server, or `None` if the server admits all clients.
fn ip_filter(scope: &Scope<'_>, sockets: &[ListenSocket]) -> Result<Option<PolicySpec>, Note> {
    let Some(first) = ip_rules(scope).next() else { return Ok(None) };
    let admits_all = first.name == "allow" && first.argument(0) == "all";
    if !admits_all && sockets.iter().any(|socket| !socket.is_udp) {
        return Err(no_listener(first, "a `tcp` listener has no IP lists"));
    }
    let reason = "its rules deny all clients, or do not fit `ip_deny` followed by `ip_allow`";
    let policies = translate_ip_rules(scope).map_err(|_| no_listener(first, reason))?;
    match policies.as_slice() {
        [] => Ok(None),
        [Policy::Inline { spec, .. }] => Ok(Some(PolicySpec::clone(spec))),
        _ => Err(no_listener(first, reason)),
    }
}

fn parse_stream_endpoint(text: &str) -> Option<String> {
    if text.starts_with("unix:/") { Some(text.to_owned()) } else { parse_host_and_port(text) }
}

/// Returns the service for the address or the `upstream` that `proxy_pass` names.
fn target_service(stream: &Directive, pass: &Directive) -> Result<ServiceSpec, Note> {
    let target = pass.argument(0);
    if target.contains('$') {
        return Err(no_listener(pass, "a listener leads to a service that is known beforehand"));
    }
    let Some(upstream) = stream.children_named("upstream").find(|one| one.argument(0) == target) else {
        let endpoint = parse_stream_endpoint(target).ok_or_else(|| no_listener(pass, ADDRESS_HINT))?;
        return Ok(ServiceSpec { endpoints: vec![Shorthand::Short(endpoint)], ..Default::default() });
    };
    if let Some(cause) = upstream.children().iter().find(|one| !is_supported_in_upstream(one)) {
        return Err(no_listener(cause, ""));
    }
    let service = upstream_service(upstream).filter(|service| !service.endpoints.is_empty());
    service.ok_or_else(|| no_listener(upstream, "the `upstream` has no usable server"))
}

fn is_supported_in_upstream(directive: &Directive) -> bool {
    match directive.name.as_str() {
        "server" => {
            parse_stream_endpoint(directive.argument(0)).is_some()
                && has_only_parameters(directive, ENDPOINT_PARAMETERS)
        }
        "hash" => matches!(directive.argument(0), "$remote_addr" | "$binary_remote_addr"),
        name => list_contains("least_conn random resolver resolver_timeout zone", name),
    }
}
