//! Connections to peers. Each address has one shared gRPC channel, which connects on first use and after a
//! failure.
//!
//! A call's metadata holds the sender's address, the shared secret, and the receiver's cluster UUID, node id
//! and data directory id. Nothing is retried here.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use gogate_proto::v1::peer_client::PeerClient;
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;
use tonic::{
    Code, Request, Response, Status,
    metadata::{AsciiMetadataValue, MetadataValue},
    transport::{Channel, Endpoint},
};

use super::{
    compat::legacy_peers::LegacyPeers,
    latency::LatencyTracker,
    recent_text::RecentText,
    stream::{AuthMethod, Connector, PeerChannel},
    wire::{
        CLUSTER_UUID_HEADER, FLOW_CONTROL_WINDOW_BYTES, KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT,
        LONG_KEEPALIVE_INTERVAL, MESSAGE_BYTES_MAX, SECRET_HEADER, SENDER_ADDRESS_HEADER,
        TARGET_DATA_DIR_ID_HEADER, TARGET_NODE_ID_HEADER,
    },
};
use crate::{
    secret::PeerSecret,
    storage::{
        ConfirmedMove,
        codec::{NodeId, NodeRecord},
    },
    tls::PeerTls,
};

/// Timeout for connecting to a peer and authenticating it, by TLS or the shared secret.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for small peer calls that need no disk access, such as heartbeats. It does not adapt to the
/// measured latency, because these calls provide that measurement.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A message above this size gets a dedicated connection, because on a slow network it could delay the shared
/// connection's keep-alive pings until they time out.
const SHARED_CONNECTION_MESSAGE_BYTES_MAX: usize = 128 << 10;

/// A dedicated connection that was idle for this long is closed with the next message to its peer.
pub(crate) const DEDICATED_CONNECTION_IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of distinct errors that are logged when peers refuse this node's calls.
const LOGGED_REFUSALS_MAX: usize = 64;

/// The connections to all peers. Cheap to clone.
#[derive(Clone)]
pub(crate) struct PeerLinks {
    shared: Arc<ConnectionPool>,
}

struct ConnectionPool {
    secret: Option<Arc<PeerSecret>>,
    /// This node's advertised address.
    from: Option<AsciiMetadataValue>,
    tls: Option<Arc<PeerTls>>,
    is_learner: AtomicBool,
    /// The cluster's UUID, or `None` until this node has joined.
    cluster: RwLock<Option<AsciiMetadataValue>>,
    channels: Mutex<BTreeMap<String, Channel>>,
    /// Confirmed address changes that the membership does not contain yet.
    moves: RwLock<BTreeMap<NodeId, ConfirmedMove>>,
    legacy_peers: Arc<LegacyPeers>,
    latency: Arc<LatencyTracker>,
    /// The connection and authentication errors that were already logged, so that each is logged once.
    refusals: Arc<Mutex<BTreeSet<String>>>,
    /// The latest reason with which a peer has refused this node.
    latest_refusal: Arc<RecentText>,
    /// The UUID of another cluster whose member has called this node as one of its own.
    foreign_cluster: Arc<RecentText>,
}

/// The connection to one peer. Cheap to make.
#[derive(Clone)]
pub(crate) struct PeerLink {
    channel: Channel,
    address: String,
    shared: Arc<ConnectionPool>,
    target: Option<TargetMember>,
}

/// The member that a call is addressed to.
#[derive(Clone)]
struct TargetMember {
    id: NodeId,
    cluster: Option<AsciiMetadataValue>,
    id_value: AsciiMetadataValue,
    incarnation: AsciiMetadataValue,
}

impl PeerLinks {
    pub(crate) fn latest_refusal(&self) -> &RecentText {
        &self.shared.latest_refusal
    }

    pub(crate) fn foreign_cluster(&self) -> &RecentText {
        &self.shared.foreign_cluster
    }

    /// Creates an empty connection pool. `advertise` is the address at which peers reach this node.
    pub(crate) fn new(secret: Option<Arc<PeerSecret>>, tls: Option<Arc<PeerTls>>, advertise: &str) -> Self {
        let shared = ConnectionPool {
            secret,
            from: AsciiMetadataValue::try_from(advertise).ok(),
            tls,
            is_learner: AtomicBool::new(false),
            cluster: RwLock::default(),
            channels: Mutex::default(),
            moves: RwLock::default(),
            legacy_peers: Arc::default(),
            latency: Arc::default(),
            refusals: Arc::default(),
            latest_refusal: Arc::default(),
            foreign_cluster: Arc::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Returns the measured latencies of this node's peers and disk.
    pub(crate) fn latency(&self) -> &Arc<LatencyTracker> {
        &self.shared.latency
    }

    /// Sets the cluster UUID that is sent with calls to members.
    pub(crate) fn set_cluster_uuid(&self, uuid: &str) {
        let value = AsciiMetadataValue::try_from(uuid).ok();
        *self.shared.cluster.write() = value;
    }

    /// Sets the addresses of the members that may run release 0.1.0, and may therefore skip the shared-secret
    /// handshake.
    pub(crate) fn set_legacy_peers(&self, members: BTreeSet<String>) {
        self.shared.legacy_peers.set_member_addresses(members);
    }

    /// Records that a member has authenticated without the handshake, which means that release 0.1.0 is still
    /// in use.
    pub(crate) fn record_call_without_handshake(&self) {
        self.shared.legacy_peers.forget_handshakes();
    }

    /// Sets whether this node is a learner, which sends fewer keep-alive pings. A change drops the pooled
    /// connections.
    pub(crate) fn set_learner(&self, is_learner: bool) {
        if self.shared.is_learner.swap(is_learner, Ordering::AcqRel) != is_learner {
            self.close();
        }
    }

    /// Returns the connection to a member. A confirmed address change takes precedence over the address in
    /// `node`.
    pub(crate) fn member(&self, id: NodeId, node: &NodeRecord) -> PeerLink {
        let cluster = self.shared.cluster.read().clone();
        let target = TargetMember {
            id,
            cluster,
            id_value: MetadataValue::from(id),
            incarnation: MetadataValue::from(node.incarnation),
        };
        self.pooled_link(
            self.confirmed_new_address(id, &node.peer).as_ref().unwrap_or(&node.peer),
            Some(target),
        )
    }

    pub(crate) fn set_confirmed_address_changes(&self, moves: BTreeMap<NodeId, ConfirmedMove>) {
        *self.shared.moves.write() = moves;
    }

    /// Returns a member's new address if its move away from `address` was confirmed.
    pub(crate) fn confirmed_new_address(&self, id: NodeId, address: &str) -> Option<String> {
        let moves = self.shared.moves.read();
        moves.get(&id).filter(|moved| moved.from == address).map(|moved| moved.to.clone())
    }

    /// Returns the connection to any node that listens at `address`.
    pub(crate) fn for_address(&self, address: &str) -> PeerLink {
        self.pooled_link(address, None)
    }

    fn pooled_link(&self, address: &str, target: Option<TargetMember>) -> PeerLink {
        let mut channels = self.shared.channels.lock();
        let channel = match channels.get(address) {
            Some(channel) => channel.clone(),
            None => {
                let is_learner = self.shared.is_learner.load(Ordering::Acquire);
                let interval = if is_learner { LONG_KEEPALIVE_INTERVAL } else { KEEPALIVE_INTERVAL };
                let endpoint = grpc_endpoint(address)
                    .http2_keep_alive_interval(interval)
                    .keep_alive_timeout(KEEPALIVE_TIMEOUT)
                    .keep_alive_while_idle(true);
                let channel = self.shared.connect_lazily(address, endpoint);
                channels.insert(address.to_owned(), channel.clone());
                channel
            }
        };
        PeerLink { channel, address: address.to_owned(), shared: self.shared.clone(), target }
    }

    /// Drops all shared connections.
    pub(crate) fn close(&self) {
        self.shared.channels.lock().clear();
    }
}

impl fmt::Debug for PeerLinks {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("PeerLinks").finish_non_exhaustive()
    }
}

impl ConnectionPool {
    fn connect_lazily(&self, address: &str, endpoint: Endpoint) -> Channel {
        let (auth, endpoint) = match (&self.tls, &self.secret) {
            (Some(tls), _) => (AuthMethod::Tls(tls.clone()), endpoint.connect_timeout(HANDSHAKE_TIMEOUT)),
            (None, Some(secret)) => (
                AuthMethod::Secret(secret.clone(), self.legacy_peers.clone()),
                endpoint.connect_timeout(HANDSHAKE_TIMEOUT),
            ),
            (None, None) => (AuthMethod::None, endpoint),
        };
        endpoint.connect_with_connector_lazy(Connector::new(address, auth, &self.refusals))
    }
}

fn grpc_endpoint(address: &str) -> Endpoint {
    // Replace a malformed address with one that always fails to connect, instead of panicking. Configured
    // addresses are validated at startup.
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .unwrap_or_else(|_| Endpoint::from_static("http://0.0.0.0:0"));
    endpoint
        .initial_stream_window_size(FLOW_CONTROL_WINDOW_BYTES)
        .initial_connection_window_size(FLOW_CONTROL_WINDOW_BYTES)
}

impl PeerLink {
    /// Returns the id of the target member, or 0 if the link is to an address only.
    pub(crate) fn peer_id(&self) -> NodeId {
        self.target.as_ref().map_or(0, |target| target.id)
    }

    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    pub(crate) fn client(&self) -> PeerClient<PeerChannel> {
        PeerClient::new(PeerChannel(self.channel.clone()))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Logs that the peer refuses this node, once per distinct error, because retries will not fix it. Other
    /// errors are ignored.
    pub(crate) fn log_refusal(&self, status: &Status) {
        if !matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied | Code::NotFound) {
            return;
        }
        self.shared.latest_refusal.record(status.message());
        let mut refusals = self.shared.refusals.lock();
        if refusals.len() < LOGGED_REFUSALS_MAX
            && refusals.insert(format!("{} {}", self.address, status.message()))
        {
            tracing::warn!(
                peer = self.address,
                "cluster requests to another node fail, because a peer refuses this node: {}",
                status.message()
            );
        }
    }

    /// Wraps `message` in a request with the timeout, the secret, and the metadata that identifies sender and
    /// target.
    pub(crate) fn request<T>(&self, message: T, timeout: Option<Duration>) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(timeout) = timeout {
            request.set_timeout(timeout);
        }
        let metadata = request.metadata_mut();
        if let Some(secret) = &self.shared.secret {
            metadata.insert(SECRET_HEADER, secret.primary());
        }
        if let Some(from) = &self.shared.from {
            metadata.insert(SENDER_ADDRESS_HEADER, from.clone());
        }
        if let Some(target) = &self.target {
            metadata.insert(TARGET_NODE_ID_HEADER, target.id_value.clone());
            metadata.insert(TARGET_DATA_DIR_ID_HEADER, target.incarnation.clone());
            if let Some(cluster) = &target.cluster {
                metadata.insert(CLUSTER_UUID_HEADER, cluster.clone());
            }
        }
        request
    }

    /// Returns a link to the same peer with a connection of its own, which closes when the link is dropped.
    ///
    /// Large messages use such a link so that heartbeats do not queue behind them. The connection has no
    /// keep-alive, because a ping would queue behind the message too. The caller must therefore bound every
    /// call.
    pub(super) fn with_dedicated_connection(&self) -> Self {
        Self {
            channel: self.shared.connect_lazily(&self.address, grpc_endpoint(&self.address)),
            ..self.clone()
        }
    }

    /// Returns a dedicated connection if a message of size `bytes` is large, and the shared connection
    /// otherwise. The caller must set a timeout on the call.
    pub(crate) fn for_message_size(self, bytes: usize) -> Self {
        if Self::needs_dedicated_connection(bytes) { self.with_dedicated_connection() } else { self }
    }

    pub(crate) fn needs_dedicated_connection(message_bytes: usize) -> bool {
        message_bytes > SHARED_CONNECTION_MESSAGE_BYTES_MAX
    }

    /// Runs a small peer call with [`PROBE_TIMEOUT`], and records its round-trip time. The call must not need
    /// the peer's disk.
    pub(crate) async fn call_and_measure_round_trip<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Status> {
        let started = Instant::now();
        let reply = tokio::time::timeout(PROBE_TIMEOUT, call).await;
        let reply = reply.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response in time")));
        let reply = reply.inspect_err(|status| self.log_refusal(status))?;
        if let Some(target) = &self.target {
            self.shared.latency.record_round_trip(target.id, started, Instant::now());
        }
        Ok(reply.into_inner())
    }
}

/// Returns whether the peer certainly did not process the call, because connecting failed or the connection
/// was closed gracefully before the call.
pub(crate) fn was_request_never_sent(status: &Status) -> bool {
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        if error.is::<tonic::ConnectError>()
            || error.downcast_ref().is_some_and(hyper::Error::is_canceled)
            || error.downcast_ref().is_some_and(is_graceful_goaway)
        {
            return true;
        }
        source = error.source();
    }
    false
}

/// Returns whether `error` is a graceful GOAWAY from the peer, which fails only streams that the peer has not
/// processed (RFC 9113, section 6.8).
fn is_graceful_goaway(error: &h2::Error) -> bool {
    error.is_go_away() && error.is_remote() && error.reason() == Some(h2::Reason::NO_ERROR)
}
