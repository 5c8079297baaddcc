//! What a node is told when it starts.

use std::{path::PathBuf, sync::Arc, time::Duration};

use tokio::sync::watch;

use crate::{secret::PeerSecret, tls::PeerTls};

/// What a node needs to take part.
#[derive(Debug)]
pub struct ClusterConfig {
    /// This node's name: stable and unique in the cluster.
    pub name: String,
    /// Where its identity, log and snapshots lie; made if it is not there.
    pub data_dir: PathBuf,
    /// The group's name; a data folder of another one is refused.
    pub cluster_name: String,
    /// How many nodes form the group on the first start; 1 with no peers: a cluster of one; 0: this node forms
    /// none, it waits for a member among its peers or for an invitation.
    pub expect: usize,
    /// `host:port` of all nodes that may form it, this one included or not.
    pub peers: Vec<String>,
    /// Whether this node follows without a vote.
    pub learner: bool,
    /// Whether it is taken out of the group when it was silent for [`Timers::silence`]. It has a new data folder at each start.
    pub temporary: bool,
    /// Where the gRPC service listens: a bound listener, so that a test can use port 0. None: nobody can join, and no
    /// other member can reach this node, which suits a cluster of one.
    pub listener: Option<std::net::TcpListener>,
    /// The most connections there of whoever has not shown the secret or a certificate: one more takes the oldest's place.
    pub strangers: usize,
    /// `host:port` by which the other nodes reach it.
    pub advertise: String,
    /// `host:port` of its admin API, told to whoever asks for the cluster's status.
    pub admin: String,
    /// Shared by all nodes; none: every peer is believed that `tls` accepts.
    pub secret: Option<Arc<PeerSecret>>,
    /// The peers' certificates; none: they speak without TLS.
    pub tls: Option<Arc<PeerTls>>,
    /// Reported by `Status`.
    pub build: String,
    /// The newest format that it understands: the build's [`FORMAT`](crate::state::FORMAT), less only in tests.
    pub format: u8,
    /// Timers; the defaults are the design's.
    pub timers: Timers,
    /// Has what a first start waits for, while it does.
    pub waits_for: watch::Sender<String>,
}

/// The timers of the cluster. Those of elections are extended by the measured round trip and disk latency.
#[derive(Debug, Clone)]
pub struct Timers {
    /// Between the leader's heartbeats. 75 ms.
    pub heartbeat: Duration,
    /// How long a first campaign may take. Each further campaign gets twice as long. 300 ms.
    pub election_min: Duration,
    /// How long a node refuses to vote after a leader's last message. 400 ms.
    pub election_max: Duration,
    /// The shortest time without a leader's message before a node campaigns. 400 ms.
    pub campaign_min: Duration,
    /// The longest time without a leader's message before a node campaigns. A leader steps down after twice as long without
    /// a majority. 500 ms.
    pub campaign_max: Duration,
    /// Entries between two snapshots, and kept behind one. None: 50,000.
    pub snapshot_entries: Option<u64>,
    /// Bytes of entries between two snapshots, and kept behind one. None: 256 MiB.
    pub snapshot_bytes: Option<u64>,
    /// A temporary node that received nothing for so long is gone. 10 min.
    pub silence: Duration,
    /// A new node takes the place of one of its name that received nothing for so long. 15 s: longer than a restart.
    pub replacement: Duration,
}

// === impl Timers ===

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
            silence: Duration::from_secs(600),
            replacement: Duration::from_secs(15),
        }
    }
}
