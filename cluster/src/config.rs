//! Startup configuration of a cluster node.

use std::{path::PathBuf, sync::Arc, time::Duration};

use tokio::sync::watch;

use crate::{secret::PeerSecret, tls::PeerTls};

/// The settings with which a node forms or joins a cluster.
#[derive(Debug)]
pub struct ClusterConfig {
    /// This node's name: stable and unique in the cluster.
    pub name: String,
    /// The directory for the node's identity, log and snapshots. It is created if it does not exist.
    pub data_dir: PathBuf,
    /// The name of the cluster. A data directory that belongs to another cluster is refused.
    pub cluster_name: String,
    /// The number of voters that bootstrap the cluster on the first start. With 0, this node never bootstraps
    /// a cluster, and waits until it finds a member among `peers` or is invited.
    pub expect: usize,
    /// The `host:port` of every node that may bootstrap the cluster. The list may include this node.
    pub peers: Vec<String>,
    /// Whether this node is a learner, which replicates the log but does not vote.
    pub learner: bool,
    /// Whether this node is removed automatically after it was unresponsive for [`Timers::silence`]. A
    /// temporary node has a new data directory at each start.
    pub temporary: bool,
    /// The listener for the peer gRPC service, already bound so that tests can use port 0. With `None`, no
    /// peer can reach this node, which suits a single-node cluster.
    pub listener: Option<std::net::TcpListener>,
    /// Maximum number of unauthenticated connections on the peer port. At the limit, a new connection evicts
    /// the oldest.
    pub unauthenticated_connections_max: usize,
    /// The `host:port` at which peers reach this node.
    pub advertise: String,
    /// The `host:port` of this node's admin API, which appears in the cluster status.
    pub admin: String,
    /// The shared secret that authenticates peers. With `None`, every peer that `tls` accepts is trusted.
    pub secret: Option<Arc<PeerSecret>>,
    /// The mutual TLS configuration for peer connections. With `None`, they are not encrypted.
    pub tls: Option<Arc<PeerTls>>,
    /// The build version that this node reports in its status.
    pub build: String,
    /// The newest data format that this node supports. Only tests set it below
    /// [`FORMAT`](crate::state::FORMAT).
    pub format: u8,
    /// Timeouts and snapshot thresholds.
    pub timers: Timers,
    /// A channel on which a new node reports why it has not formed or joined a cluster yet, such as
    /// unreachable peers.
    pub waits_for: watch::Sender<String>,
}

/// Timeouts and snapshot thresholds. Election timeouts are extended by the measured round trip and disk
/// latency.
#[derive(Debug, Clone)]
pub struct Timers {
    /// The interval between the leader's heartbeats. The default is 75 ms.
    pub heartbeat: Duration,
    /// Timeout of the first election campaign, which doubles with each further campaign. The default is 300
    /// ms.
    pub election_min: Duration,
    /// How long a node refuses to vote after a leader's last message. The default is 400 ms.
    pub election_max: Duration,
    /// The shortest time without a leader's message before a node campaigns. The default is 400 ms.
    pub campaign_min: Duration,
    /// The longest time without a leader's message before a node campaigns. A leader steps down after twice
    /// as long without a majority. The default is 500 ms.
    pub campaign_max: Duration,
    /// The number of log entries between two snapshots. The log retains as many entries before the latest
    /// snapshot. The default is 50,000.
    pub snapshot_entries: Option<u64>,
    /// The number of log bytes between two snapshots. The log retains as many bytes before the latest
    /// snapshot. By default, both follow the size of the state, [`Self::memory_bytes`] and the free disk space.
    pub snapshot_bytes: Option<u64>,
    /// The memory limit of the process, in proportion to which the log is cached and compacted. `None` means no limit.
    pub memory_bytes: Option<u64>,
    /// A temporary node is removed after it was unresponsive for this long. The default is 10 minutes.
    pub silence: Duration,
    /// How long a member must be unresponsive before a new node with the same name may replace it. The
    /// default is 15 s, which is longer than a restart.
    pub replacement: Duration,
}

impl Default for Timers {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(75),
            election_min: Duration::from_millis(300),
            election_max: Duration::from_millis(400),
            campaign_min: Duration::from_millis(400),
            campaign_max: Duration::from_millis(500),
            snapshot_entries: None,
            snapshot_bytes: None,
            memory_bytes: None,
            silence: Duration::from_secs(600),
            replacement: Duration::from_secs(15),
        }
    }
}
