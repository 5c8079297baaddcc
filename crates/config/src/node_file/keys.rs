//! The keys of the node file, a table for each section.

use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf, time::Duration};

use serde_json::json;

use super::super::{
    address,
    docker::DockerConfig,
    field::{Field, Section},
    given::{self, Collector, Setting},
    key::{Inside, Key},
    kind::{
        BOOLEAN, By, DAY, FILE, Kind, NAME, Time, accept, address_schema, any_text_schema, by, inner, judged,
        list, size, text_schema, time, whole, words,
    },
    node::{AccessTarget, OtlpProtocol, Role, SampleRatio, TlsFiles},
    problem::{nearest, shown},
    table::{Table, open, section},
};

section! {
    /// What was written; nothing looked up.
    pub(crate) struct NodeFile: Default {
        /// This node.
        node: NodeKeys = open(inner()).or_empty(),
        /// The admin API.
        admin: Admin = open(inner()).or_empty(),
        /// What other nodes connect to.
        peer: Peer = open(inner()).or_empty(),
        /// How the cluster's private keys are encrypted.
        secrets: Secrets = open(inner()).or_empty(),
        /// The group to be part of; by default a cluster of one.
        cluster: Option<Cluster> = open(inner()),
        /// Listeners, and the addresses to open instead of the document's.
        bind: BTreeMap<String, SocketAddr> = open(by(bind, || json!({ "type": "object" }))).or_empty(),
        /// The gateway document's file.
        gateway: Gateway = open(judged(gateway)).or_empty(),
        /// How names are looked up.
        dns: Dns = open(inner()).or_empty(),
        /// Where services are found.
        discovery: Discovery = open(inner()).or_empty(),
        /// What the node may do to get certificates.
        acme: Acme = open(inner()).or_empty(),
        /// How the node stops.
        drain: Drain = open(inner()).or_empty(),
        /// What is logged.
        log: Log = open(inner()).or_empty(),
        /// Where traces go.
        telemetry: Telemetry = open(inner()).or_empty(),
    }
}

section! {
    /// `node`
    pub(crate) struct NodeKeys: Default {
        /// Unique in the cluster; by default the name of the machine.
        name: Option<String> = open(NAME),
        /// Where the node keeps its data; by default `data/NAME`.
        data_dir: Option<PathBuf> = open(FILE),
        /// Threads that serve requests; 0: one for each core.
        workers: usize = open(whole(0, 1024)).or("0"),
    }
}

section! {
    /// `admin`
    pub(crate) struct Admin: Default {
        /// Where the admin API listens.
        listen: SocketAddr = open(LISTEN).or("127.0.0.1:7070"),
        /// Another address for Consul's HTTP API, such as 127.0.0.1:8500.
        consul_listen: Option<SocketAddr> = open(LISTEN),
        /// Who may call it.
        tokens_file: Option<PathBuf> = open(FILE),
        /// Host names by which it may be called, beside this node's own.
        hosts: Vec<String> = open(list("host names", by(host, text_schema))).or_empty(),
        /// Serves it over TLS.
        tls: Option<TlsFiles> = open(judged(admin_tls)),
        /// Changes of the document and of the cluster each second. More than a cluster takes in.
        change_rate: u32 = open(whole(1, 1_000_000)).or("50"),
    }
}

section! {
    /// `admin.tls`
    struct AdminTls {
        /// The certificate, in PEM.
        cert: Option<PathBuf> = open(FILE),
        /// Its private key, in PEM.
        key: Option<PathBuf> = open(FILE),
        /// The CAs that clients' certificates must come from, in PEM.
        client_ca: Option<PathBuf> = open(FILE),
    }
}

section! {
    /// `peer`
    pub(crate) struct Peer: Default {
        /// Where the node listens for other nodes.
        listen: SocketAddr = open(LISTEN).or("127.0.0.1:7170"),
        /// The address at which other nodes reach it; by default `peer.listen`.
        advertise: Option<String> = open(PEER),
        /// A file with the secret that all nodes share.
        secret_file: Option<PathBuf> = open(FILE),
        /// Encrypts connections between nodes.
        tls: Option<TlsFiles> = open(judged(peer_tls)),
    }
}

section! {
    /// `peer.tls`
    struct PeerTls {
        /// This node's certificate, in PEM.
        cert: Option<PathBuf> = open(FILE),
        /// Its private key, in PEM.
        key: Option<PathBuf> = open(FILE),
        /// The CA of all nodes, in PEM.
        ca: Option<PathBuf> = open(FILE),
    }
}

section! {
    /// `secrets`
    pub(crate) struct Secrets: Default {
        /// A file with a key that all nodes share; by default the peers' secret, or a key that the node makes.
        key_file: Option<PathBuf> = open(FILE),
        /// A file with former keys, which only decrypt.
        old_key_file: Option<PathBuf> = open(FILE),
        /// Deletes the cluster's secrets if this node cannot decrypt them when it starts.
        start_over: bool = open(BOOLEAN).or("false"),
    }
}

section! {
    /// `cluster`
    pub(crate) struct Cluster {
        /// The same on all nodes.
        name: Option<String> = open(NAME).required("add name: the same on all nodes").or_none(),
        /// How many nodes form the cluster on its first start; by default all peers.
        expect: Option<usize> = open(whole(1, 9)),
        /// The addresses of the nodes, this one among them or not.
        peers: Vec<String> = open(list("addresses", PEER).unique()).or_empty(),
        /// Voters decide, learners follow and serve.
        role: Role = open(words(&[("voter", Role::Voter), ("learner", Role::Learner)])).or("voter"),
        /// Joins a cluster, and never forms one.
        join: bool = open(BOOLEAN).or("false"),
        /// Leaves the cluster for good when the node stops.
        temporary: bool = open(BOOLEAN).or("false"),
    }
}

section! {
    /// `gateway`
    pub(crate) struct Gateway: Default {
        /// The file of the gateway document.
        file: Option<PathBuf> = open(FILE),
        /// Applies the file when it changes; by default if there is one.
        watch: Option<bool> = open(BOOLEAN),
        /// Listeners that are opened on all addresses where the document has them on loopback, as a container needs it.
        expose: Vec<String> = open(list("listeners", NAME)).or_empty(),
    }
}

section! {
    /// `dns`
    pub(crate) struct Dns: Default {
        /// DNS servers, in place of those that the system uses.
        servers: Vec<SocketAddr> = open(list("addresses", by(dns_server, text_schema))).or_empty(),
        /// Where the node answers for `NAME.service.consul`, such as 127.0.0.1:8600.
        listen: Option<SocketAddr> = open(LISTEN),
    }
}

section! {
    /// `discovery`
    pub(crate) struct Discovery: Default {
        /// Serves the containers of a Docker engine by their labels.
        docker: Option<DockerConfig> = open(inner()),
    }
}

section! {
    /// `acme`
    pub(crate) struct Acme: Default {
        /// The programs that the gateway document may name as `acme.dns.command`.
        dns_commands: Vec<PathBuf> = open(list("programs", FILE)).or_empty(),
    }
}

section! {
    /// `drain`
    pub(crate) struct Drain: Default {
        /// How long a node that stops still accepts requests.
        wait: Duration = open(DURATION).or("5s"),
        /// How long requests may take after that.
        deadline: Duration = open(DURATION).or("30s"),
    }
}

section! {
    /// `log`
    pub(crate) struct Log: Default {
        /// `info`, or a filter such as `gogate=debug,warn`.
        level: String = open(by(log_level, text_schema)).or("info"),
        /// The format of the log, and of the access log.
        format: LogFormat = open(words(&[("text", LogFormat::Text), ("json", LogFormat::Json)])).or("text"),
        /// Where requests are logged: `off`, `stdout` or a file.
        access: AccessTarget = open(by(access_target, text_schema)).or("off"),
        /// Free bytes that the access log leaves on its disk, for the node's data and its next snapshots.
        disk_reserve: u64 = open(size(0, 1 << 50)).or("512MiB"),
    }
}

section! {
    /// `telemetry`
    pub(crate) struct Telemetry: Default {
        /// The URL of an OpenTelemetry collector, or its `host:port` for gRPC.
        otlp_endpoint: Option<Collector> = open(by(collector, text_schema)),
        /// What the collector speaks; by default gRPC on port 4317, HTTP on all others.
        otlp_protocol: Option<OtlpProtocol> = open(words(&OtlpProtocol::WORDS)),
        /// The CAs that the collector's certificate must come from.
        ca_file: Option<PathBuf> = open(FILE),
        /// The share of traces that are recorded, from 0 to 1.
        sample_ratio: SampleRatio = open(by(ratio, any_text_schema)).or("1"),
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LogFormat {
    Text,
    Json,
}

const DURATION: Time = time(Duration::ZERO, DAY);

const LISTEN: By<SocketAddr> = by(
    |field| accept(field, address::listen(field.scalar_as("an address such as 127.0.0.1:7070")?)),
    address_schema,
);

const PEER: By<String> = by(
    |field| accept(field, address::reach(field.scalar_as("an address such as 10.0.0.1:7170")?)),
    address_schema,
);

/// Every key that holds a value: what a variable or a flag may set, beside `bind.<listener>`.
pub(crate) fn settings() -> Vec<Setting> {
    fn add(path: &str, keys: &[Key], found: &mut Vec<Setting>) {
        for key in keys {
            let path = format!("{path}.{}", key.name);
            match key.inside {
                Some(Inside::Section(keys) | Inside::Named(keys)) => add(&path, keys, found),
                None => found.push(Setting { path, is_list: key.schema["type"] == "array" }),
            }
        }
    }
    let mut found = Vec::new();
    for key in NodeFile::keys() {
        if let Some(Inside::Section(keys)) = key.inside {
            add(key.name, keys, &mut found);
        }
    }
    found
}

// === reading ===

/// Files that belong together; none if all keys of it were left empty.
fn tls_files(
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

fn admin_tls(tls: AdminTls, section: &Section<'_>) -> Option<TlsFiles> {
    tls_files(section, [tls.cert, tls.key, tls.client_ca], &["cert", "key"])
}

fn peer_tls(tls: PeerTls, section: &Section<'_>) -> Option<TlsFiles> {
    tls_files(section, [tls.cert, tls.key, tls.ca], &["cert", "key", "ca"])
}

fn gateway(gateway: Gateway, section: &Section<'_>) -> Option<Gateway> {
    if let Some(field) = section.get("watch")
        && gateway.watch == Some(true)
        && section.get("file").is_none()
    {
        let suggestion = Some("add gateway.file, or remove gateway.watch".into());
        field.problem("there is no file to watch", suggestion);
    }
    Some(gateway)
}

fn host(field: &Field<'_>) -> Option<String> {
    accept(field, address::name(field.scalar_as("a host name such as gogate.internal")?))
}

/// `10.0.0.2` or `127.0.0.1:8600`
fn dns_server(field: &Field<'_>) -> Option<SocketAddr> {
    let text = field.scalar_as("an address such as 10.0.0.2 or 127.0.0.1:8600")?;
    let address = text.parse().or_else(|_| text.parse().map(|ip| SocketAddr::new(ip, 53)));
    if address.is_err() {
        let suggestion = "write its IP address, with a port if it is not 53";
        field.problem(format!("`{}` is not an address", shown(text)), Some(suggestion.into()));
    }
    address.ok()
}

fn bind(field: &Field<'_>) -> Option<BTreeMap<String, SocketAddr>> {
    let mut bind = BTreeMap::new();
    let mut taken: BTreeMap<SocketAddr, &str> = BTreeMap::new();
    for (name, field) in field.named()? {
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

/// A level, or directives as `tracing` filters have them: `gogate=debug,warn`.
fn log_level(field: &Field<'_>) -> Option<String> {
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

/// `off`, `stdout` or a file. A bare word is more likely a mistake than a file's name.
fn access_target(field: &Field<'_>) -> Option<AccessTarget> {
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

fn collector(field: &Field<'_>) -> Option<Collector> {
    let text = field.scalar_as("a URL such as http://127.0.0.1:4317")?;
    given::collector(text).map_err(|(problem, suggestion)| field.problem(problem, Some(suggestion))).ok()
}

fn ratio(field: &Field<'_>) -> Option<SampleRatio> {
    let text = field.scalar_as("a share from 0 to 1, such as 0.01")?;
    let ratio = text.parse().ok().and_then(SampleRatio::new);
    if ratio.is_none() {
        field.problem(format!("expected a share from 0 to 1, found `{}`", shown(text)), None);
    }
    ratio
}
