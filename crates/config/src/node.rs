//! The validated settings of one node, combined from the node file, environment variables, flags and
//! defaults.

use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf, time::Duration};

use http::Uri;

use super::{Problem, admin_oidc::AdminOidc, docker::DockerConfig, permissions};
pub use crate::access_layout::{AccessField, AccessFormat, AccessLayout};

/// The validated settings of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeConfig {
    /// The node's name, which is stable and unique in the cluster.
    pub name: String,
    /// Whether the node's name was configured explicitly. If not, the name stored in the data directory is
    /// used, or else the host name.
    pub is_named: bool,
    /// The machine's host name.
    pub host: String,
    /// The zone in which the node runs.
    pub zone: Option<String>,
    /// The directory that holds the node's store and identity.
    pub data_dir: PathBuf,
    /// The number of proxy worker threads, at least 1.
    pub workers: usize,
    /// Whether listeners, the admin API and the peer port also accept IPv6 if their address is `0.0.0.0`.
    pub dual_stack: bool,
    /// The size of the response cache in bytes, or `None` for the default.
    pub cache_memory: Option<u64>,
    /// Where the admin API listens.
    pub admin_listen: SocketAddr,
    /// An additional listen address for the Consul-compatible API.
    pub consul_listen: Option<SocketAddr>,
    /// The tokens file for the admin API. Without authentication, the API must listen on loopback unless
    /// `insecure` is set.
    pub admin_tokens_file: Option<PathBuf>,
    /// Single sign-on for the console and the admin API.
    pub admin_oidc: Option<AdminOidc>,
    /// Additional host names that the admin API accepts in `Host` and `Origin`.
    pub admin_hosts: Vec<String>,
    /// The admin API's TLS files, or `None` for plain HTTP.
    pub admin_tls: Option<TlsFiles>,
    /// Maximum number of configuration and cluster changes per second and caller; at least 1.
    pub admin_change_rate: u32,
    /// The listen address for connections from other nodes.
    pub peer_listen: SocketAddr,
    /// Whether the node listens for peers. A standalone node does so only if `peer.listen` is set and, unless
    /// `insecure` is set, peers could not bypass admin authentication.
    pub opens_peer_port: bool,
    /// The `host:port` at which other nodes reach this node; by default the listen address. An unspecified IP
    /// address is filled in at startup.
    pub peer_advertise: String,
    /// The file with the peers' shared secret. Without authentication, the peer port must be on loopback
    /// unless `insecure` is set.
    pub peer_secret_file: Option<PathBuf>,
    /// The files for mutual TLS between peers, always including a CA. `None` disables TLS.
    pub peer_tls: Option<TlsFiles>,
    /// The encryption keys for the cluster's secrets.
    pub secrets: SecretsConfig,
    /// The cluster to form or join, or `None` for a single-node cluster.
    pub cluster: Option<ClusterConfig>,
    /// Overrides of the document's listen addresses, by listener name.
    pub bind: BTreeMap<String, SocketAddr>,
    /// Listeners whose loopback address is replaced by the wildcard address.
    pub exposed: Vec<String>,
    /// The gateway document's file, if this node has one.
    pub gateway_file: Option<PathBuf>,
    /// Whether to apply the gateway file when it changes.
    pub gateway_watch: bool,
    /// The values for `${var:NAME}` in the gateway file.
    pub gateway_vars: BTreeMap<String, String>,
    /// DNS servers for resolving endpoints. If empty, the system's servers are used.
    pub dns_servers: Vec<SocketAddr>,
    /// The listen address of the DNS server for `NAME.service.consul`.
    pub dns_listen: Option<SocketAddr>,
    /// Settings for discovering Docker containers.
    pub docker: Option<DockerConfig>,
    /// The programs that the node may run for dns-01 challenges.
    pub dns_commands: Vec<PathBuf>,
    /// The directories that callers without the role `admin` may serve.
    pub file_roots: Vec<PathBuf>,
    /// How long a stopping node keeps accepting connections after it reports not ready.
    pub drain_wait: Duration,
    /// How long in-flight requests may take to finish after `drain_wait`.
    pub drain_deadline: Duration,
    /// Whether other nodes of this machine may open the same ports.
    pub shares_ports: bool,
    /// The log level, format and access log settings.
    pub log: LogConfig,
    /// The format and the fields of the access log.
    pub access_layout: AccessLayout,
    /// The trace export settings, or `None` if export is disabled.
    pub traces: Option<TracesConfig>,
    /// Whether non-loopback admin and peer addresses are allowed without authentication.
    pub insecure: bool,
    /// Warnings about OpenTelemetry variables with unsupported values.
    pub ignored_variables: Vec<Problem>,
}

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

    /// Returns whether admin tokens would cross the network unencrypted.
    #[must_use]
    pub fn has_tokens_in_the_clear(&self) -> bool {
        self.admin_tokens_file.is_some() && self.admin_tls.is_none() && !self.is_admin_on_loopback()
    }

    /// Returns the keys that name files with this node's credentials, each with its file if it is set.
    #[must_use]
    pub fn credential_files(&self) -> Vec<(&'static str, Option<PathBuf>)> {
        let key = |tls: &Option<TlsFiles>| tls.as_ref().map(|tls| tls.key.clone());
        vec![
            ("admin.tokens_file", self.admin_tokens_file.clone()),
            (
                "admin.oidc.client_secret_file",
                self.admin_oidc.as_ref().and_then(|oidc| oidc.client_secret_file.clone()),
            ),
            ("admin.tls.key", key(&self.admin_tls)),
            ("peer.secret_file", self.peer_secret_file.clone()),
            ("peer.tls.key", key(&self.peer_tls)),
            ("secrets.key_file", self.secrets.key_file.clone()),
            ("secrets.old_key_file", self.secrets.old_key_file.clone()),
        ]
    }

    /// Returns the startup warnings about unencrypted tokens and file permissions.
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
        for (path, file) in self.credential_files() {
            let open = file.as_deref().and_then(permissions::open_file);
            warnings.extend(open.map(|problem| at(path, problem, None)));
        }
        let open = permissions::open_folder(&self.data_dir);
        warnings.extend(open.map(|problem| at("node.data_dir", problem, None)));
        warnings
    }
}

/// The PEM files for a TLS endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// This node's certificate, followed by any intermediates.
    pub cert: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
    /// The CA that verifies client or peer certificates.
    pub ca: Option<PathBuf>,
}

/// The encryption keys for the cluster's secrets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecretsConfig {
    /// The file with the encryption key. If `None`, the peer secret or a generated key is used.
    pub key_file: Option<PathBuf>,
    /// A file with previous keys, used only for decryption.
    pub old_key_file: Option<PathBuf>,
    /// Whether to delete secrets that the node cannot decrypt at startup.
    pub start_over: bool,
}

/// Settings for forming or joining a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterConfig {
    /// The cluster's name. A data directory from another cluster is rejected.
    pub name: String,
    /// The number of nodes that bootstrap the cluster. With 0, this node only joins an existing cluster.
    pub expect: usize,
    /// The peers' `host:port` addresses, optionally including this node's.
    pub peers: Vec<String>,
    /// Voter or learner.
    pub role: Role,
    /// Whether the node leaves the cluster permanently when it stops.
    pub is_temporary: bool,
}

/// A node's Raft role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Votes in elections and counts toward the quorum.
    Voter,
    /// Replicates state and serves traffic without voting.
    Learner,
}

/// How the process logs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogConfig {
    /// A `tracing` filter: `info`, `gogate=debug,warn`.
    pub level: String,
    /// Whether the log and the access log use JSON lines instead of text.
    pub json: bool,
    /// Where requests are logged.
    pub access: AccessTarget,
    /// The disk space in bytes that the access log must leave free, because the store may share the disk.
    pub disk_reserve: u64,
}

/// The transport used to export traces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OtlpProtocol {
    /// gRPC.
    Grpc,
    /// HTTP with Protocol Buffers.
    Http,
}

/// Settings for exporting and sampling traces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TracesConfig {
    /// The collector's URL.
    pub endpoint: Uri,
    /// Whether to export over gRPC rather than HTTP.
    pub is_grpc: bool,
    /// The CAs that verify the collector's certificate, or `None` for the system's.
    pub ca_file: Option<PathBuf>,
    /// The sampling ratio for traces that start at this node.
    pub sample_ratio: SampleRatio,
    /// Whether the node starts even if trace export cannot be set up. Set if the settings came from generic
    /// `OTEL_*` variables, or if the endpoint has no scheme.
    pub is_optional: bool,
}

/// A sampling ratio expressed as a trace ID threshold, so that nodes with equal ratios sample the same
/// traces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SampleRatio {
    /// A trace is sampled if the low 56 bits of its ID are below this threshold.
    end: u64,
}

impl OtlpProtocol {
    /// The protocol names used in `OTEL_EXPORTER_OTLP_PROTOCOL`.
    pub const WORDS: [(&str, Self); 2] = [("grpc", Self::Grpc), ("http/protobuf", Self::Http)];
}

impl SampleRatio {
    /// Samples every trace.
    pub const ALL: Self = Self { end: 1 << 56 };

    /// Returns `None` unless `ratio` is between 0 and 1.
    #[must_use]
    pub fn new(ratio: f64) -> Option<Self> {
        // Scale the ratio to the 56-bit range of trace IDs. The rounding error of `f64` is negligible for
        // sampling.
        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, clippy::cast_precision_loss)]
        (0.0..=1.0).contains(&ratio).then_some(Self { end: (ratio * Self::ALL.end as f64) as u64 })
    }

    /// Returns whether a trace is sampled. `id` is the last eight bytes of the trace ID, of which only the
    /// seven random bytes are used.
    #[must_use]
    pub fn has(self, id: u64) -> bool {
        id & (Self::ALL.end - 1) < self.end
    }
}

/// Where the access log goes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum AccessTarget {
    /// Disables the access log.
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
