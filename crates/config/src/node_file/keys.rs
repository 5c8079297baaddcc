//! The keys of the node file, a table for each section.

use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf, time::Duration};

use serde_json::json;

use super::super::{
    address,
    admin_oidc::{AdminOidc, validate_admin_oidc},
    docker::DockerConfig,
    field::{Field, Section},
    given::{self, Collector, OverridableKey},
    key::{Key, NestedKeys},
    kind::{
        BOOLEAN, DAY, DurationRange, FILE, FnParser, NAME, ValueParser, address_schema, duration_range,
        fn_parser, integer_range, keywords, list, nested_section, ok_or_report, scalar_schema, size_range,
        text_schema, validated,
    },
    node::{AccessField, AccessFormat, AccessTarget, OtlpProtocol, Role, SampleRatio, TlsFiles},
    problem::{nearest, shown},
    table::{Table, open, section},
    variables::{Variables, check_variable_name, is_explicit_null},
};
use crate::collect::CollectBTree;

section! {
    /// The parsed node file, before machine-dependent defaults are applied.
    pub(crate) struct NodeFile: Default {
        /// The node's name, data directory and worker threads.
        node: NodeKeys = open(nested_section()).or_empty(),
        /// The admin API.
        admin: Admin = open(nested_section()).or_empty(),
        /// Connections between nodes.
        peer: Peer = open(nested_section()).or_empty(),
        /// How the cluster's private keys are encrypted.
        secrets: Secrets = open(nested_section()).or_empty(),
        /// The cluster to form or join; by default a single-node cluster.
        cluster: Option<Cluster> = open(nested_section()),
        /// Overrides of the document's listen addresses, by listener name.
        bind: BTreeMap<String, SocketAddr> = open(fn_parser(parse_bind_overrides, || json!({ "type": "object" }))).or_empty(),
        /// The gateway document's file.
        gateway: Gateway = open(validated(validate_gateway_section)).or_empty(),
        /// The response cache.
        cache: Cache = open(nested_section()).or_empty(),
        /// DNS resolution and the built-in DNS server.
        dns: Dns = open(nested_section()).or_empty(),
        /// Service discovery.
        discovery: Discovery = open(nested_section()).or_empty(),
        /// The programs that this node may run for ACME dns-01 challenges.
        acme: Acme = open(nested_section()).or_empty(),
        /// Static files.
        files: Files = open(nested_section()).or_empty(),
        /// Graceful shutdown.
        drain: Drain = open(nested_section()).or_empty(),
        /// The log and the access log.
        log: Log = open(nested_section()).or_empty(),
        /// Trace export.
        telemetry: Telemetry = open(nested_section()).or_empty(),
    }
}

section! {
    /// The `node` section.
    pub(crate) struct NodeKeys: Default {
        /// The node's name, unique in the cluster; by default the host name.
        name: Option<String> = open(NAME),
        /// The zone in which the node runs, such as an availability zone or a data centre.
        zone: Option<String> = open(NAME),
        /// Where the node keeps its data; by default `data/NAME`.
        data_dir: Option<PathBuf> = open(FILE),
        /// The number of threads that serve requests; 0 means one per core.
        workers: usize = open(integer_range(0, 1024)).or("0"),
        /// Whether listeners, the admin API and the peer port also accept IPv6 if their address is 0.0.0.0.
        dual_stack: bool = open(BOOLEAN).or("false"),
    }
}

section! {
    /// The `admin` section.
    pub(crate) struct Admin: Default {
        /// Where the admin API listens.
        listen: SocketAddr = open(LISTEN).or("127.0.0.1:7070"),
        /// Another address for Consul's HTTP API, such as 127.0.0.1:8500.
        consul_listen: Option<SocketAddr> = open(LISTEN),
        /// A file with the tokens that may call the admin API.
        tokens_file: Option<PathBuf> = open(FILE),
        /// Lets people log in with OpenID Connect.
        oidc: Option<AdminOidc> = open(validated(validate_admin_oidc)),
        /// Host names that the admin API accepts, in addition to this node's own.
        hosts: Vec<String> = open(list("host names", fn_parser(parse_admin_host, text_schema))).or_empty(),
        /// Serves the admin API over TLS.
        tls: Option<TlsFiles> = open(validated(validate_admin_tls)),
        /// Maximum number of configuration and cluster changes per second and caller.
        change_rate: u32 = open(integer_range(1, 1_000_000)).or("50"),
    }
}

section! {
    /// The `admin.tls` section.
    struct AdminTls {
        /// The certificate, in PEM.
        cert: Option<PathBuf> = open(FILE),
        /// The certificate's private key, in PEM.
        key: Option<PathBuf> = open(FILE),
        /// The CAs that clients' certificates must come from, in PEM.
        client_ca: Option<PathBuf> = open(FILE),
    }
}

section! {
    /// The `peer` section.
    pub(crate) struct Peer: Default {
        /// Where the node listens for other nodes.
        listen: SocketAddr = open(LISTEN).or("127.0.0.1:7170"),
        /// The address at which other nodes reach this node; by default `peer.listen`.
        advertise: Option<String> = open(PEER_ADDRESS),
        /// A file with the secret that all nodes share.
        secret_file: Option<PathBuf> = open(FILE),
        /// Encrypts connections between nodes.
        tls: Option<TlsFiles> = open(validated(validate_peer_tls)),
    }
}

section! {
    /// The `peer.tls` section.
    struct PeerTls {
        /// This node's certificate, in PEM.
        cert: Option<PathBuf> = open(FILE),
        /// The certificate's private key, in PEM.
        key: Option<PathBuf> = open(FILE),
        /// The CA of all nodes, in PEM.
        ca: Option<PathBuf> = open(FILE),
    }
}

section! {
    /// The `secrets` section.
    pub(crate) struct Secrets: Default {
        /// A file with the encryption key that all nodes share; by default the peer secret or a generated key
        /// is used.
        key_file: Option<PathBuf> = open(FILE),
        /// A file with former keys, which only decrypt.
        old_key_file: Option<PathBuf> = open(FILE),
        /// Deletes the cluster's secrets if this node cannot decrypt them when it starts.
        start_over: bool = open(BOOLEAN).or("false"),
    }
}

section! {
    /// The `cluster` section.
    pub(crate) struct Cluster {
        /// The cluster's name, which must be the same on all nodes.
        name: Option<String> = open(NAME).required("add name: the same on all nodes").or_none(),
        /// How many nodes form the cluster on its first start; by default all peers.
        expect: Option<usize> = open(integer_range(1, 9)),
        /// The addresses of the nodes, optionally including this node's.
        peers: Vec<String> = open(list("addresses", PEER_ADDRESS).unique()).or_empty(),
        /// The node's Raft role. Learners replicate state and serve traffic, but do not vote.
        role: Role = open(keywords(&[("voter", Role::Voter), ("learner", Role::Learner)])).or("voter"),
        /// Joins a cluster, and never forms one.
        join: bool = open(BOOLEAN).or("false"),
        /// Leaves the cluster permanently when the node stops.
        temporary: bool = open(BOOLEAN).or("false"),
    }
}

section! {
    /// The `gateway` section.
    pub(crate) struct Gateway: Default {
        /// The file of the gateway document.
        file: Option<PathBuf> = open(FILE),
        /// Applies the file when it changes; enabled by default if `file` is set.
        watch: Option<bool> = open(BOOLEAN),
        /// The values for `${var:NAME}` in the file.
        vars: Variables = open(fn_parser(parse_variables, || json!({ "type": "object" }))).or_empty(),
        /// Listeners whose loopback address is replaced by the wildcard address, as needed in a container.
        expose: Vec<String> = open(list("listeners", NAME)).or_empty(),
    }
}

section! {
    /// The `cache` section.
    pub(crate) struct Cache: Default {
        /// The memory for cached responses; by default an eighth of the node's memory, and at most 256 MiB.
        memory: Option<u64> = open(size_range(1 << 20, 1 << 40)),
    }
}

section! {
    /// The `dns` section.
    pub(crate) struct Dns: Default {
        /// DNS servers, in place of those that the system uses.
        servers: Vec<SocketAddr> = open(list("addresses", fn_parser(parse_dns_server, text_schema))).or_empty(),
        /// The address at which the node answers DNS queries for `NAME.service.consul`, such as
        /// 127.0.0.1:8600.
        listen: Option<SocketAddr> = open(LISTEN),
    }
}

section! {
    /// The `discovery` section.
    pub(crate) struct Discovery: Default {
        /// Serves the containers of a Docker engine by their labels.
        docker: Option<DockerConfig> = open(nested_section()),
    }
}

section! {
    /// The `files` section.
    pub(crate) struct Files: Default {
        /// The directories at or below which callers without the role `admin` may set a route's `files.root`.
        roots: Vec<PathBuf> = open(list("directories", FILE)).or_empty(),
    }
}

section! {
    /// The `acme` section.
    pub(crate) struct Acme: Default {
        /// The programs that the gateway document may name as `acme.dns.command`.
        dns_commands: Vec<PathBuf> = open(list("programs", FILE)).or_empty(),
    }
}

section! {
    /// The `drain` section.
    pub(crate) struct Drain: Default {
        /// How long a stopping node keeps accepting requests.
        wait: Duration = open(DURATION).or("5s"),
        /// How long in-flight requests may take to finish after `wait`.
        deadline: Duration = open(DURATION).or("30s"),
    }
}

section! {
    /// The `log` section.
    pub(crate) struct Log: Default {
        /// A log level such as `info`, or a filter such as `gogate=debug,warn`.
        level: String = open(fn_parser(parse_log_level, text_schema)).or("info"),
        /// The format of the log, and of the access log.
        format: LogFormat = open(keywords(&[("text", LogFormat::Text), ("json", LogFormat::Json)])).or("text"),
        /// Where requests are logged: `off`, `stdout` or a file.
        access: AccessTarget = open(fn_parser(parse_access_log_target, text_schema)).or("off"),
        /// The format of the access log; by default that of `format`.
        access_format: Option<AccessFormat> = open(keywords(&[("text", AccessFormat::Text), ("json", AccessFormat::Json), ("combined", AccessFormat::Combined)])),
        /// The fields of the access log, including `request_header.NAME` and `response_header.NAME`.
        access_fields: Vec<(String, AccessField)> = open(list("fields", fn_parser(parse_access_field, text_schema)).unique()).or_empty(),
        /// Disk space that the access log must leave free for the node's data and snapshots.
        disk_reserve: u64 = open(size_range(0, 1 << 50)).or("512MiB"),
    }
}

section! {
    /// The `telemetry` section.
    pub(crate) struct Telemetry: Default {
        /// The URL of an OpenTelemetry collector, or its `host:port` for gRPC over TLS.
        otlp_endpoint: Option<Collector> = open(fn_parser(parse_otlp_endpoint, text_schema)),
        /// The export protocol; by default gRPC for port 4317 or a bare `host:port`, and HTTP otherwise.
        otlp_protocol: Option<OtlpProtocol> = open(keywords(&OtlpProtocol::WORDS)),
        /// The CAs that the collector's certificate must come from.
        ca_file: Option<PathBuf> = open(FILE),
        /// The share of traces that are recorded, from 0 to 1.
        sample_ratio: SampleRatio = open(fn_parser(parse_sample_ratio, scalar_schema)).or("1"),
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LogFormat {
    Text,
    Json,
}

const DURATION: DurationRange = duration_range(Duration::ZERO, DAY);

const LISTEN: FnParser<SocketAddr> = fn_parser(
    |field| {
        ok_or_report(
            field,
            address::parse_listen_address(field.scalar_as("an address such as 127.0.0.1:7070")?),
        )
    },
    address_schema,
);

const PEER_ADDRESS: FnParser<String> = fn_parser(
    |field| ok_or_report(field, address::reach(field.scalar_as("an address such as 10.0.0.1:7170")?)),
    address_schema,
);

/// Lists the keys that a variable or flag may set, other than `bind.<listener>` and `gateway.vars.<name>`.
pub(crate) fn overridable_keys() -> Vec<OverridableKey> {
    fn collect_settings(path: &str, keys: &[Key], found: &mut Vec<OverridableKey>) {
        for key in keys {
            let path = format!("{path}.{}", key.name);
            match key.inside {
                Some(NestedKeys::Section(keys) | NestedKeys::Named(keys)) => {
                    collect_settings(&path, keys, found);
                }
                // The entries of these mappings are overridden individually.
                None if matches!(key.name, "vars" | "login_parameters") => {}
                None => found.push(OverridableKey { path, is_list: key.schema["type"] == "array" }),
            }
        }
    }
    let mut found = Vec::new();
    for key in NodeFile::keys() {
        if let Some(NestedKeys::Section(keys)) = key.inside {
            collect_settings(key.name, keys, &mut found);
        }
    }
    found
}

// === parsing and validation ===

/// Collects the files of a TLS section and reports missing ones. Returns `None` for an empty section.
fn require_tls_files(
    section: &Section<'_>,
    [cert, key, ca]: [Option<PathBuf>; 3],
    required: &[&str],
) -> Option<TlsFiles> {
    if section.is_empty() {
        return None;
    }
    for key in required.iter().filter(|key| section.get(key).is_none()) {
        section.field.problem(format!("`{key}` is missing"), Some(format!("add {key}: a file in PEM")));
    }
    Some(TlsFiles { cert: cert?, key: key?, ca })
}

fn validate_admin_tls(tls: AdminTls, section: &Section<'_>) -> Option<TlsFiles> {
    require_tls_files(section, [tls.cert, tls.key, tls.client_ca], &["cert", "key"])
}

fn validate_peer_tls(tls: PeerTls, section: &Section<'_>) -> Option<TlsFiles> {
    require_tls_files(section, [tls.cert, tls.key, tls.ca], &["cert", "key", "ca"])
}

fn validate_gateway_section(gateway: Gateway, section: &Section<'_>) -> Option<Gateway> {
    if let Some(field) = section.get("watch")
        && gateway.watch == Some(true)
        && section.get("file").is_none()
    {
        let suggestion = Some("add gateway.file, or remove gateway.watch".into());
        field.problem("there is no file to watch", suggestion);
    }
    Some(gateway)
}

fn parse_variables(field: &Field<'_>) -> Option<Variables> {
    let parse = |(name, field): (&str, Field<'_>)| {
        ok_or_report(&field, check_variable_name(name))?;
        let value = field.scalar().or_else(|| field.text_as("a single value"))?;
        Some((name.to_owned(), value.to_owned()))
    };
    Some(
        field
            .string_keyed_entries("a mapping from names to values")?
            .into_iter()
            .filter(|(_, field)| !is_explicit_null(field.node))
            .filter_map(parse)
            .collect_btree(),
    )
}

fn parse_admin_host(field: &Field<'_>) -> Option<String> {
    ok_or_report(field, address::parse_host_name(field.scalar_as("a host name such as gogate.internal")?))
}

/// Parses a DNS server's IP address with an optional port, which defaults to 53.
fn parse_dns_server(field: &Field<'_>) -> Option<SocketAddr> {
    let text = field.scalar_as("an address such as 10.0.0.2 or 127.0.0.1:8600")?;
    let address = text.parse().or_else(|_| text.parse().map(|ip| SocketAddr::new(ip, 53)));
    if address.is_err() {
        let suggestion = "write its IP address, with a port if it is not 53";
        field.problem(format!("`{}` is not an address", shown(text)), Some(suggestion.into()));
    }
    address.ok()
}

fn parse_bind_overrides(field: &Field<'_>) -> Option<BTreeMap<String, SocketAddr>> {
    let mut bind = BTreeMap::new();
    let mut taken: BTreeMap<SocketAddr, &str> = BTreeMap::new();
    for (name, field) in field.named_entries()? {
        if field.is_null() {
            continue;
        }
        let Some(address) = LISTEN.read(&field) else { continue };
        if let Some(other) = taken.insert(address, name).filter(|_| address.port() != 0) {
            let suggestion = Some("give it an address of its own".into());
            field.problem(format!("{address} is where listener `{other}` is opened already"), suggestion);
        }
        bind.insert(name.to_owned(), address);
    }
    Some(bind)
}

/// Parses a log level or a `tracing` filter such as `gogate=debug,warn`.
fn parse_log_level(field: &Field<'_>) -> Option<String> {
    const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];
    let text = field.scalar_as("a level such as info, or a filter such as gogate=debug,warn")?;
    for directive in text.split(',').map(str::trim) {
        let level = directive.rsplit('=').next().unwrap_or(directive);
        if LEVELS.contains(&level.to_ascii_lowercase().as_str()) {
            continue;
        }
        let suggestion = match nearest(level, LEVELS) {
            Some(near) => format!("did you mean `{near}`?"),
            None => "levels are off, error, warn, info, debug and trace".into(),
        };
        field.problem(format!("`{}` is not a level", shown(level)), Some(suggestion));
        return None;
    }
    if let Err(error) = text.parse::<tracing_subscriber::filter::EnvFilter>() {
        field.problem(format!("`{}` is not a filter: {error}", shown(text)), None);
        return None;
    }
    Some(text.to_owned())
}

/// Parses the access log target: `off`, `stdout` or a file path. Other bare words are rejected as likely
/// typos.
fn parse_access_log_target(field: &Field<'_>) -> Option<AccessTarget> {
    let text = field.scalar_as("`off`, `stdout` or a file")?;
    match text {
        "off" => Some(AccessTarget::Off),
        "stdout" => Some(AccessTarget::Stdout),
        word if !word.contains(['/', '.']) => {
            let suggestion = match nearest(word, ["off", "stdout"]) {
                Some(near) => format!("did you mean `{near}`?"),
                None => format!("write ./{} if it is a file", shown(word)),
            };
            let problem = format!("expected `off`, `stdout` or a file, found `{}`", shown(word));
            field.problem(problem, Some(suggestion));
            None
        }
        _ => FILE.read(field).map(AccessTarget::File),
    }
}

fn parse_access_field(field: &Field<'_>) -> Option<(String, AccessField)> {
    let name = field.scalar_as("the name of a field")?;
    Some((name.to_owned(), ok_or_report(field, AccessField::parse(name))?))
}

fn parse_otlp_endpoint(field: &Field<'_>) -> Option<Collector> {
    let text = field.scalar_as("a URL such as http://127.0.0.1:4317")?;
    given::parse_collector_endpoint(text)
        .map_err(|(problem, suggestion)| field.problem(problem, Some(suggestion)))
        .ok()
}

fn parse_sample_ratio(field: &Field<'_>) -> Option<SampleRatio> {
    let text = field.scalar_as("a share from 0 to 1, such as 0.01")?;
    let ratio = text.parse().ok().and_then(SampleRatio::new);
    if ratio.is_none() {
        field.problem(format!("expected a share from 0 to 1, found `{}`", shown(text)), None);
    }
    ratio
}
