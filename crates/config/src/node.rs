//! What one process runs on: the node file, the environment and the flags, every default resolved.
//!
//! Invariant: nothing is left to check. Neighbours: `node_file` fills the written form, [`NodeConfig`] is
//! what `crate::node` wires.

use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf, time::Duration};

use http::Uri;

use super::{Problem, docker::DockerConfig, permissions};

/// One process's own settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeConfig {
    /// Stable and unique in the cluster.
    pub name: String,
    /// Whether somebody chose the name; else it is [`Self::host`], and is replaced by the one that the data folder knows.
    pub is_named: bool,
    /// What the machine is called.
    pub host: String,
    /// Where the store and the identity lie.
    pub data_dir: PathBuf,
    /// Threads of the data plane; at least 1 (0 in the file: one per core).
    pub workers: usize,
    /// Where the admin API listens.
    pub admin_listen: SocketAddr,
    /// Where its calls of Consul's are served as well.
    pub consul_listen: Option<SocketAddr>,
    /// Who may call it; none: whoever reaches it (loopback only, unless `insecure`).
    pub admin_tokens_file: Option<PathBuf>,
    /// Names by which it may be called beside this node's own, and whose pages may call it.
    pub admin_hosts: Vec<String>,
    /// What it is served with; none: without TLS.
    pub admin_tls: Option<TlsFiles>,
    /// Changes of the document and of the cluster that a caller may ask this node for each second; at least 1.
    pub admin_change_rate: u32,
    /// Where other nodes reach this one's gRPC service from, and where it listens.
    pub peer_listen: SocketAddr,
    /// Whether it does so also while it is the only node: its cluster can be joined, and nobody gets past the credentials
    /// of the admin API there.
    pub opens_peer_port: bool,
    /// `host:port` at which other nodes reach this one; the listen address unless set. One without an IP address is
    /// completed when the node starts.
    pub peer_advertise: String,
    /// Where the shared secret is; none: peers are believed (loopback only, unless `insecure`).
    pub peer_secret_file: Option<PathBuf>,
    /// What the peers prove to each other; none: they speak without TLS. It has a CA.
    pub peer_tls: Option<TlsFiles>,
    /// What the cluster's secrets are encrypted with.
    pub secrets: SecretsConfig,
    /// The group to be part of; none: a cluster of one.
    pub cluster: Option<ClusterConfig>,
    /// Listener name → the address to open instead of the document's.
    pub bind: BTreeMap<String, SocketAddr>,
    /// Listeners that are opened on all addresses where the document has them on loopback.
    pub exposed: Vec<String>,
    /// The gateway document's file, if this node has one.
    pub gateway_file: Option<PathBuf>,
    /// Whether to propose the file when it changes.
    pub gateway_watch: bool,
    /// DNS servers for the names of endpoints; none: those that the system uses.
    pub dns_servers: Vec<SocketAddr>,
    /// Where it answers for `NAME.service.consul`.
    pub dns_listen: Option<SocketAddr>,
    /// The Docker engine whose containers it reports.
    pub docker: Option<DockerConfig>,
    /// The programs that it may run for dns-01.
    pub dns_commands: Vec<PathBuf>,
    /// How long to go on accepting after becoming unready.
    pub drain_wait: Duration,
    /// How long work may take to finish after that.
    pub drain_deadline: Duration,
    /// Whether other nodes of this machine may open the same ports.
    pub shares_ports: bool,
    /// Logging.
    pub log: LogConfig,
    /// Where traces go; none: nowhere.
    pub traces: Option<TracesConfig>,
    /// Whether addresses beyond loopback may do without credentials.
    pub insecure: bool,
    /// Standard variables that this node cannot use.
    pub ignored_variables: Vec<Problem>,
}

// === impl NodeConfig ===

impl NodeConfig {
    /// Whether the admin API requires authentication.
    #[must_use]
    pub fn asks_who_calls(&self) -> bool {
        self.admin_tokens_file.is_some() || self.admin_tls.as_ref().is_some_and(|tls| tls.ca.is_some())
    }

    /// Whether peers must authenticate.
    #[must_use]
    pub fn asks_who_peers_are(&self) -> bool {
        self.peer_secret_file.is_some() || self.peer_tls.is_some()
    }

    /// Whether only this machine reaches the admin API.
    #[must_use]
    pub fn is_admin_on_loopback(&self) -> bool {
        self.consul_listen.iter().chain([&self.admin_listen]).all(|own| own.ip().to_canonical().is_loopback())
    }

    /// Whether tokens are sent to this node over a network that anybody may listen to.
    #[must_use]
    pub fn has_tokens_in_the_clear(&self) -> bool {
        self.admin_tokens_file.is_some() && self.admin_tls.is_none() && !self.is_admin_on_loopback()
    }

    /// What this node warns of when it starts.
    #[must_use]
    pub fn warnings(&self) -> Vec<Problem> {
        let at = |path: &str, problem: String, suggestion: Option<String>| Problem {
            path: path.to_owned(),
            ..Problem::general(problem, suggestion)
        };
        let mut warnings = Vec::new();
        if self.has_tokens_in_the_clear() {
            let problem = "missing: admin.listen is not loopback, so tokens are sent unencrypted";
            warnings.push(at("admin.tls", problem.into(), Some("add admin.tls with cert and key".into())));
        }
        let key = |tls: &Option<TlsFiles>| tls.as_ref().map(|tls| tls.key.clone());
        for (path, file) in [
            ("admin.tokens_file", self.admin_tokens_file.clone()),
            ("admin.tls.key", key(&self.admin_tls)),
            ("peer.secret_file", self.peer_secret_file.clone()),
            ("peer.tls.key", key(&self.peer_tls)),
            ("secrets.key_file", self.secrets.key_file.clone()),
            ("secrets.old_key_file", self.secrets.old_key_file.clone()),
        ] {
            let open = file.as_deref().and_then(permissions::open_file);
            warnings.extend(open.map(|problem| at(path, problem, None)));
        }
        let open = permissions::open_folder(&self.data_dir);
        warnings.extend(open.map(|problem| at("node.data_dir", problem, None)));
        warnings
    }
}

/// Files in PEM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// This node's certificate, and those between it and the CA.
    pub cert: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// The CA of those who show a certificate to this node.
    pub ca: Option<PathBuf>,
}

/// What the cluster's secrets are encrypted with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecretsConfig {
    /// None: the peers' secret, or a key that the node makes.
    pub key_file: Option<PathBuf>,
    /// Keys that only decrypt.
    pub old_key_file: Option<PathBuf>,
    /// Whether secrets are deleted that the node cannot decrypt when it starts.
    pub start_over: bool,
}

/// The group to be part of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterConfig {
    /// The cluster's name: a data folder of another one is refused.
    pub name: String,
    /// How many nodes form it on the first start; 0: it forms none, it waits until it is added.
    pub expect: usize,
    /// `host:port` of the peers, this node among them or not.
    pub peers: Vec<String>,
    /// Voter or learner.
    pub role: Role,
    /// Whether it leaves the group for good when it stops.
    pub is_temporary: bool,
}

/// What a node is in the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// It votes.
    Voter,
    /// It follows and serves.
    Learner,
}

/// How the process logs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogConfig {
    /// A `tracing` filter: `info`, `gogate=debug,warn`.
    pub level: String,
    /// One JSON object a line instead of text; of the access log, too.
    pub json: bool,
    /// Where requests are logged.
    pub access: AccessTarget,
    /// Free bytes that the access log leaves on the disk of its file: the store may lie there, too.
    pub disk_reserve: u64,
}

/// What a collector speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OtlpProtocol {
    /// gRPC.
    Grpc,
    /// HTTP with Protocol Buffers.
    Http,
}

/// Where traces go, and how many.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TracesConfig {
    /// The collector's URL.
    pub endpoint: Uri,
    /// Whether it is spoken to by gRPC, or by HTTP.
    pub is_grpc: bool,
    /// The CAs that may have signed its certificate; none: those that the system trusts.
    pub ca_file: Option<PathBuf>,
    /// Of the traces that begin here.
    pub sample_ratio: SampleRatio,
    /// Whether the node starts without them if that is all that it can do: variables for all programs ask for them.
    pub is_optional: bool,
}

/// A share of all traces, as the ids that are in it: so whoever has the same ratio takes the same traces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SampleRatio {
    /// The first one that is not.
    end: u64,
}

// === impl OtlpProtocol, SampleRatio ===

impl OtlpProtocol {
    /// As the standard variables name them.
    pub const WORDS: [(&str, Self); 2] = [("grpc", Self::Grpc), ("http/protobuf", Self::Http)];
}

impl SampleRatio {
    /// Every trace.
    pub const ALL: Self = Self { end: 1 << 56 };

    /// None: it is not between 0 and 1.
    #[must_use]
    pub fn new(ratio: f64) -> Option<Self> {
        // A float has 53 bits: what is lost of 56 is nobody's.
        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, clippy::cast_precision_loss)]
        (0.0..=1.0).contains(&ratio).then_some(Self { end: (ratio * Self::ALL.end as f64) as u64 })
    }

    /// Whether a trace is in it; `id`: the last eight bytes of its id, of which the standard has seven be random.
    #[must_use]
    pub fn has(self, id: u64) -> bool {
        id & (Self::ALL.end - 1) < self.end
    }
}

/// Where the access log goes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum AccessTarget {
    /// Nowhere.
    #[default]
    Off,
    /// Standard output.
    Stdout,
    /// Appended to a file.
    File(PathBuf),
}

impl std::fmt::Display for AccessTarget {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Off => f.write_str("off"),
            Self::Stdout => f.write_str("stdout"),
            Self::File(path) => path.display().fmt(f),
        }
    }
}
