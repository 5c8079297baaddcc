//! The way to the peers: one channel each, connected when it is first used and again when it broke.
//!
//! Job: carries the library's calls, and hands out [`Link`]s for all others. Invariants: every call says who is meant
//! (cluster, id, incarnation), shows the secret, and with TLS says who calls; it goes only to whoever has proven to
//! know the secret or shown a certificate; nothing is retried here. Neighbours: `peers` is the other end, `stream`
//! connects.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, io,
    sync::{
        Arc, Mutex, PoisonError, RwLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use gogate_proto::v1::{self, peer_client::PeerClient};
use openraft::{
    AnyError, Entry, EntryPayload, RaftNetwork, RaftNetworkFactory,
    error::{InstallSnapshotError, NetworkError, PayloadTooLarge, RPCError, RaftError, Unreachable},
    network::{Backoff, RPCOption},
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
        VoteRequest, VoteResponse,
    },
};
use tokio::sync::{Semaphore, SemaphorePermit};
use tonic::{
    Code, Request, Status,
    metadata::{AsciiMetadataValue, MetadataValue},
    transport::{Channel, Endpoint},
};

use super::{
    Replica, convert,
    large_entry::LargeEntry,
    learner::{Feed, Reply},
    log_store::{Durable, LogView, RaftLog},
    stream::{CONNECT_TIMEOUT, Connector, Proof, Way},
    types::TypeConfig,
    unproven::UnprovenMembers,
    wire::{
        KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT, LONG_KEEPALIVE_INTERVAL, MESSAGE_BYTES_MAX, META_CLUSTER,
        META_FROM, META_INCARNATION, META_SECRET, META_TARGET, WINDOW_BYTES,
    },
};
use crate::{
    secret::PeerSecret,
    state::NodeId,
    storage::{
        Identity,
        codec::{self, NodeRecord},
    },
    tls::PeerTls,
};

/// [`CONNECT_TIMEOUT`] with what both ends prove then: TLS, or [`proof`](super::proof), on a busy machine.
const PROOF_TIMEOUT: Duration = Duration::from_secs(1);

/// After a failed attempt the replication to a peer pauses this long: a leader must reach a node that comes
/// back before that node campaigns.
const UNREACHABLE_PAUSE: Duration = Duration::from_millis(50);

/// For a learner, which never campaigns and may be gone with many like it, the pause doubles up to this.
const LEARNER_PAUSE_MAX: Duration = Duration::from_millis(800);

/// The same for a temporary node.
const TEMPORARY_PAUSE_MAX: Duration = Duration::from_secs(2);

/// Large messages to learners at a time; further ones wait. Many that join at once must leave room for the voters' heartbeats.
const LARGE_CALLS_MAX: usize = 4;
const LARGE_BYTES: usize = 64 << 10;
const TURN_WAIT: Duration = Duration::from_secs(1);

/// How long a message may take that goes on after the library's timeout.
const SLOW_CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// All ways to peers. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Links {
    shared: Arc<Shared>,
}

struct Shared {
    secret: Option<Arc<PeerSecret>>,
    /// By which this node is reached, for whom its certificate has to be; none without TLS.
    from: Option<AsciiMetadataValue>,
    tls: Option<Arc<PeerTls>>,
    is_learner: AtomicBool,
    /// Empty until this node is part of a cluster.
    cluster: RwLock<Option<AsciiMetadataValue>>,
    channels: Mutex<BTreeMap<String, Channel>>,
    /// Members that respond elsewhere than at the address that the group knows, which comes first.
    moved: RwLock<BTreeMap<NodeId, (String, String)>>,
    unproven: Arc<UnprovenMembers>,
    /// The term in which this node campaigns because the leader asked it to; 0: none.
    transfer_term: AtomicU64,
    /// What peers refused, so that each kind is logged once.
    refusals: Arc<Mutex<BTreeSet<String>>>,
}

/// The way to one peer. Cheap to make.
#[derive(Clone)]
pub(crate) struct Link {
    channel: Channel,
    address: String,
    shared: Arc<Shared>,
    target: Option<Target>,
}

/// The library's way to all peers.
pub(super) struct Replication {
    links: Links,
    log: Durable,
    view: LogView,
    replica: Arc<Replica>,
    large_calls: Arc<Semaphore>,
}

/// The library's way to one peer.
pub(super) struct Replicated {
    link: Link,
    log: Durable,
    replica: Arc<Replica>,
    large_calls: Arc<Semaphore>,
    /// Used while the peer is a learner.
    feed: Feed,
    /// Used while it is a voter.
    large_entry: LargeEntry,
    is_temporary: bool,
}

/// Whom a call means.
#[derive(Clone)]
struct Target {
    id: NodeId,
    cluster: Option<AsciiMetadataValue>,
    id_value: AsciiMetadataValue,
    incarnation: AsciiMetadataValue,
}

// === impl Links ===

impl Links {
    /// `advertise` is by which this node is reached.
    pub(crate) fn new(secret: Option<Arc<PeerSecret>>, tls: Option<Arc<PeerTls>>, advertise: &str) -> Self {
        let from = AsciiMetadataValue::try_from(advertise).ok().filter(|_| tls.is_some());
        let shared = Shared {
            secret,
            from,
            tls,
            is_learner: AtomicBool::new(false),
            cluster: RwLock::default(),
            channels: Mutex::default(),
            moved: RwLock::default(),
            unproven: Arc::default(),
            transfer_term: AtomicU64::new(0),
            refusals: Arc::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// From now on calls name this cluster.
    pub(crate) fn set_cluster(&self, uuid: &str) {
        let value = AsciiMetadataValue::try_from(uuid).ok();
        *self.shared.cluster.write().unwrap_or_else(PoisonError::into_inner) = value;
    }

    /// From now on these addresses are called even if nobody there proves to know the secret.
    pub(crate) fn set_unproven(&self, members: BTreeSet<String>) {
        self.shared.unproven.set(members);
    }

    /// A member was heard from that knows the secret and cannot prove it: an older release runs there.
    pub(crate) fn note_unproven(&self) {
        self.shared.unproven.forget_proven();
    }

    /// Says whether this node is a learner, which pings less often. A change takes new connections.
    pub(crate) fn set_learner(&self, is_learner: bool) {
        if self.shared.is_learner.swap(is_learner, Ordering::AcqRel) != is_learner {
            self.close();
        }
    }

    /// Votes that are requested in this term are requested with the leader's consent.
    pub(crate) fn set_transfer_term(&self, term: u64) {
        self.shared.transfer_term.store(term, Ordering::Release);
    }

    /// The way to a member.
    pub(crate) fn member(&self, id: NodeId, node: &NodeRecord) -> Link {
        let cluster = self.shared.cluster.read().unwrap_or_else(PoisonError::into_inner).clone();
        let target = Target {
            id,
            cluster,
            id_value: MetadataValue::from(id),
            incarnation: MetadataValue::from(node.incarnation),
        };
        let moved = self.shared.moved.read().unwrap_or_else(PoisonError::into_inner);
        let found = moved.get(&id).filter(|(known, _)| *known == node.peer);
        self.link(found.map_or(&node.peer, |(_, found)| found), Some(target))
    }

    /// From now on these members are reached where they were found, for as long as the group knows them where it does:
    /// the known address comes first.
    pub(crate) fn set_moved(&self, moved: BTreeMap<NodeId, (String, String)>) {
        *self.shared.moved.write().unwrap_or_else(PoisonError::into_inner) = moved;
    }

    /// The way to whoever listens there.
    pub(crate) fn stranger(&self, address: &str) -> Link {
        self.link(address, None)
    }

    fn link(&self, address: &str, target: Option<Target>) -> Link {
        let mut channels = self.shared.channels.lock().unwrap_or_else(PoisonError::into_inner);
        let channel = match channels.get(address) {
            Some(channel) => channel.clone(),
            None => {
                let channel = self.connect_lazily(address);
                channels.insert(address.to_owned(), channel.clone());
                channel
            }
        };
        Link { channel, address: address.to_owned(), shared: self.shared.clone(), target }
    }

    fn connect_lazily(&self, address: &str) -> Channel {
        let is_learner = self.shared.is_learner.load(Ordering::Acquire);
        let keepalive = if is_learner { LONG_KEEPALIVE_INTERVAL } else { KEEPALIVE_INTERVAL };
        let endpoint = endpoint(address).http2_keep_alive_interval(keepalive);
        let proof = match (&self.shared.tls, &self.shared.secret) {
            (Some(tls), _) => Proof::Tls(tls.clone()),
            (None, Some(secret)) => Proof::Secret(secret.clone(), self.shared.unproven.clone()),
            (None, None) => return endpoint.connect_lazy(),
        };
        let connector = Connector::new(address, proof, &self.shared.refusals);
        endpoint.connect_timeout(PROOF_TIMEOUT).connect_with_connector_lazy(connector)
    }

    /// Drops all connections.
    pub(crate) fn close(&self) {
        self.shared.channels.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }
}

fn endpoint(address: &str) -> Endpoint {
    // An address that is no address fails like one where nobody listens; the configuration was checked before.
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .unwrap_or_else(|_| Endpoint::from_static("http://0.0.0.0:0"));
    endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
}

impl Replication {
    pub(super) fn new(links: Links, log: &RaftLog, replica: Arc<Replica>) -> Self {
        let large_calls = Arc::new(Semaphore::new(LARGE_CALLS_MAX));
        Self { links, log: log.durable(), view: log.view(), replica, large_calls }
    }
}

impl RaftNetworkFactory<TypeConfig> for Replication {
    type Network = Replicated;

    async fn new_client(&mut self, target: NodeId, node: &NodeRecord) -> Replicated {
        Replicated {
            link: self.links.member(target, node),
            log: self.log.clone(),
            replica: self.replica.clone(),
            large_calls: self.large_calls.clone(),
            feed: Feed::new(self.replica.clone(), self.view.clone()),
            large_entry: LargeEntry::default(),
            is_temporary: Identity::is_temporary(node.incarnation),
        }
    }
}

impl fmt::Debug for Links {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Links").finish_non_exhaustive()
    }
}

// === impl Link ===

impl Link {
    /// The member that is meant; 0: whoever listens there.
    pub(crate) fn id(&self) -> NodeId {
        self.target.as_ref().map_or(0, |target| target.id)
    }

    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    pub(crate) fn client(&self) -> PeerClient<Way> {
        PeerClient::new(Way(self.channel.clone()))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Logs once what no repetition will mend: a peer that refuses this node.
    pub(crate) fn note(&self, status: &Status) {
        if !matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied | Code::NotFound) {
            return;
        }
        let mut refusals = self.shared.refusals.lock().unwrap_or_else(PoisonError::into_inner);
        if refusals.len() < REFUSALS_MAX && refusals.insert(format!("{} {}", self.address, status.message()))
        {
            tracing::warn!(peer = self.address, "a peer refuses this node: {}", status.message());
        }
    }

    /// `message` with all that every call carries.
    pub(crate) fn request<T>(&self, message: T, timeout: Option<Duration>) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(timeout) = timeout {
            request.set_timeout(timeout);
        }
        let metadata = request.metadata_mut();
        if let Some(secret) = &self.shared.secret {
            metadata.insert(META_SECRET, secret.shown());
        }
        if let Some(from) = &self.shared.from {
            metadata.insert(META_FROM, from.clone());
        }
        if let Some(target) = &self.target {
            metadata.insert(META_TARGET, target.id_value.clone());
            metadata.insert(META_INCARNATION, target.incarnation.clone());
            if let Some(cluster) = &target.cluster {
                metadata.insert(META_CLUSTER, cluster.clone());
            }
        }
        request
    }
}

/// Kinds of refusals that are remembered; further ones are not logged.
const REFUSALS_MAX: usize = 64;

type RpcError<E> = RPCError<NodeId, NodeRecord, RaftError<NodeId, E>>;

/// The library pauses only for who is unreachable; anything else it repeats at once.
fn rpc_error<E: std::error::Error>(link: &Link, status: &Status) -> RpcError<E> {
    link.note(status);
    let refused = matches!(
        status.code(),
        Code::Unavailable
            | Code::NotFound
            | Code::PermissionDenied
            | Code::Unauthenticated
            | Code::ResourceExhausted
    );
    if refused || never_sent(status) {
        RPCError::Unreachable(Unreachable::new(status))
    } else {
        RPCError::Network(NetworkError::new(status))
    }
}

fn malformed<E: std::error::Error>(what: &str) -> RpcError<E> {
    let error = io::Error::other(format!("a peer's response has no {what}"));
    RPCError::Network(NetworkError::new(&AnyError::new(&error)))
}

async fn append(link: &Link, rpc: &AppendEntriesRequest<TypeConfig>) -> Reply {
    let message = v1::AppendRequest {
        vote: Some(convert::vote_message(&rpc.vote)),
        previous: rpc.prev_log_id.map(convert::log_id_message),
        commit: rpc.leader_commit.map(convert::log_id_message),
        entries: rpc.entries.iter().map(|entry| codec::encode(&convert::entry_record(entry))).collect(),
    };
    let reply = link.client().append_entries(link.request(message, None)).await?.into_inner();
    Ok(match reply.result.ok_or_else(|| Status::internal("a peer's response has no result"))? {
        v1::append_reply::Result::Success(_) => AppendEntriesResponse::Success,
        v1::append_reply::Result::Partial(id) => {
            AppendEntriesResponse::PartialSuccess(Some(convert::message_log_id(&id)))
        }
        v1::append_reply::Result::Conflict(_) => AppendEntriesResponse::Conflict,
        v1::append_reply::Result::HigherVote(vote) => {
            AppendEntriesResponse::HigherVote(convert::message_vote(&vote))
        }
    })
}

async fn append_slowly(link: Link, rpc: AppendEntriesRequest<TypeConfig>) -> Reply {
    let reply = tokio::time::timeout(SLOW_CALL_TIMEOUT, append(&link, &rpc)).await;
    reply.unwrap_or_else(|_| Err(Status::unavailable("no response in time")))
}

/// Whether the entries take much longer to send than a tick.
fn is_large(entries: &[Entry<TypeConfig>]) -> bool {
    let bytes = entries.iter().map(|entry| match &entry.payload {
        EntryPayload::Blank => 0,
        EntryPayload::Normal(proposal) => proposal.batch.len(),
        EntryPayload::Membership(membership) => membership.nodes().count() * size_of::<NodeRecord>(),
    });
    bytes.sum::<usize>() > LARGE_BYTES
}

/// A turn to send something large. A learner that hangs keeps its turn until its call fails, so nobody waits for long.
async fn turn(large_calls: &Semaphore) -> Option<SemaphorePermit<'_>> {
    tokio::time::timeout(TURN_WAIT, large_calls.acquire()).await.ok()?.ok()
}

impl RaftNetwork<TypeConfig> for Replicated {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<NodeId>, RpcError<openraft::error::Infallible>> {
        if let Some(commit) = rpc.leader_commit {
            // A follower must not learn of what is committed before this node's own disk has it.
            let durable = self.log.reaches(commit.index).await;
            durable.map_err(|error| RPCError::Unreachable(Unreachable::new(&error)))?;
        }
        let (link, large_calls) = (&self.link, &self.large_calls);
        let entries = rpc.entries.len() as u64;
        // Calls are boxed: most attempts for learners make none, and the library moves this future for each.
        let reply = if self.replica.is_learner(link.id()) {
            let call = |rpc: AppendEntriesRequest<TypeConfig>| {
                let (link, large_calls) = (link.clone(), large_calls.clone());
                async move {
                    let _turn = if is_large(&rpc.entries) { turn(&large_calls).await } else { None };
                    append_slowly(link, rpc).await
                }
            };
            // After its own timeout the library would read the entries again at once, and again. After this it pauses.
            let timely = tokio::time::timeout(option.soft_ttl(), self.feed.send(rpc, call)).await;
            timely.unwrap_or_else(|_| Err(Status::unavailable("the call goes on")))
        } else if rpc.entries.get(..1).is_some_and(is_large) {
            let call = |rpc| append_slowly(link.clone(), rpc);
            Box::pin(self.large_entry.send(rpc, option.hard_ttl() / 3, call)).await
        } else if entries < 2 {
            Box::pin(append(link, &rpc)).await
        } else {
            // The library gives a call up after a heartbeat, and would repeat the same one for ever: what cannot
            // arrive in that time is sent in smaller parts.
            let timely = tokio::time::timeout(option.soft_ttl(), Box::pin(append(link, &rpc))).await;
            timely.map_err(|_| PayloadTooLarge::new_entries_hint(entries / 2))?
        };
        reply.map_err(|status| rpc_error(&self.link, &status))
    }

    async fn install_snapshot(
        &mut self,
        rpc: InstallSnapshotRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<InstallSnapshotResponse<NodeId>, RpcError<InstallSnapshotError>> {
        let message = v1::SnapshotChunk {
            vote: Some(convert::vote_message(&rpc.vote)),
            meta: codec::encode(&convert::snapshot_record(&rpc.meta)),
            offset: rpc.offset,
            data: rpc.data.into(),
            done: rpc.done,
            lineage: match rpc.offset {
                0 => self.replica.read(|state| codec::encode(state.lineage())),
                _ => Bytes::new(),
            },
        };
        let is_learner = self.replica.is_learner(self.link.id());
        let _turn = if is_learner { turn(&self.large_calls).await } else { None };
        let reply = self.link.client().install_snapshot(self.link.request(message, None)).await;
        let reply = reply.map_err(|status| rpc_error(&self.link, &status))?.into_inner();
        let vote = reply.vote.ok_or_else(|| malformed("vote"))?;
        Ok(InstallSnapshotResponse { vote: convert::message_vote(&vote) })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<NodeId>,
        _option: RPCOption,
    ) -> Result<VoteResponse<NodeId>, RpcError<openraft::error::Infallible>> {
        let message = v1::VoteRequest {
            vote: Some(convert::vote_message(&rpc.vote)),
            last_log: rpc.last_log_id.map(convert::log_id_message),
            transfer: self.link.shared.transfer_term.load(Ordering::Acquire) == rpc.vote.leader_id.term,
        };
        let reply = self.link.client().vote(self.link.request(message, None)).await;
        let reply = reply.map_err(|status| rpc_error(&self.link, &status))?.into_inner();
        let vote = reply.vote.ok_or_else(|| malformed("vote"))?;
        let last_log = reply.last_log.as_ref().map(convert::message_log_id);
        Ok(VoteResponse::new(convert::message_vote(&vote), last_log, reply.granted))
    }

    fn backoff(&self) -> Backoff {
        let max = match self.replica.is_learner(self.link.id()) {
            true if self.is_temporary => TEMPORARY_PAUSE_MAX,
            true => LEARNER_PAUSE_MAX,
            false => UNREACHABLE_PAUSE,
        };
        Backoff::new(std::iter::successors(Some(UNREACHABLE_PAUSE), move |pause| Some(max.min(*pause * 2))))
    }
}

/// Whether the call failed before there was a connection, or on one that its other end had closed in good order.
pub(crate) fn never_sent(status: &Status) -> bool {
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        if error.is::<tonic::ConnectError>()
            || error.downcast_ref().is_some_and(hyper::Error::is_canceled)
            || error.downcast_ref().is_some_and(came_too_late)
        {
            return true;
        }
        source = error.source();
    }
    false
}

/// Calls that the other end still takes do not fail by its farewell, only those that it has not seen (RFC 9113, 6.8).
fn came_too_late(error: &h2::Error) -> bool {
    error.is_go_away() && error.is_remote() && error.reason() == Some(h2::Reason::NO_ERROR)
}
