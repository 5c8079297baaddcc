//! The gRPC service on the peer port.
//!
//! The service authenticates the caller before it reads the message body, checks that the call is addressed
//! to this node, and dispatches it. Each kind of refusal is logged at most once a minute. The codes
//! `FAILED_PRECONDITION` and `RESOURCE_EXHAUSTED` guarantee that nothing was written.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::stream;
use gogate_proto::v1::{
    self,
    peer_server::{Peer, PeerServer},
};
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, mpsc, watch},
    time::Instant,
};
use tonic::{Request, Response, Status, service::interceptor::InterceptedService, transport::Server};

use crate::{
    consensus::reads,
    error::ProposeError,
    membership::{bootstrap::NodeIdentity, manage, moves},
    node::{Node, activation, comparison, heartbeats, set_aside},
    platform::Listener,
    raft::{
        log_position_from_message,
        stream::{ConnectionAuth, accept},
        wire::{
            CLUSTER_UUID_HEADER, FLOW_CONTROL_WINDOW_BYTES, KEEPALIVE_TIMEOUT, LONG_KEEPALIVE_INTERVAL,
            MESSAGE_BYTES_MAX, SECRET_HEADER, SENDER_ADDRESS_HEADER, TARGET_DATA_DIR_ID_HEADER,
            TARGET_NODE_ID_HEADER,
        },
    },
    state::Command,
    storage::codec,
    tls::PeerTls,
};

/// Maximum number of concurrent calls on one connection. Further calls queue at the client.
const CONCURRENT_CALLS_PER_CONNECTION_MAX: u32 = 256;

/// Maximum number of appends that openraft processes or queues at a time, because its own queue is long.
/// A leader sends a few at a time, but abandoned appends pile up while this node's disk is stalled.
const CONCURRENT_APPENDS_MAX: usize = 8;

/// Maximum number of concurrent appends without entries. They have their own limit, because each linearizable
/// read sends one and must not block replication.
const CONCURRENT_EMPTY_APPENDS_MAX: usize = 256;

/// Maximum number of forwarded batches in progress. Further batches are refused, and their senders retry.
const CONCURRENT_PROPOSALS_MAX: usize = 64;

/// Maximum number of instance heartbeats in one call.
const HEARTBEATS_PER_CALL_MAX: usize = 200_000;

/// Maximum number of accepted connections that wait for the gRPC server.
const ACCEPT_QUEUE_CAPACITY: usize = 16;

/// Maximum timeout that a forwarded proposal may specify.
const PROPOSAL_TIMEOUT_MAX: Duration = Duration::from_secs(120);

/// The gRPC service that other nodes call. It starts before this node has joined a cluster, because bootstrap
/// needs it.
#[derive(Clone)]
pub(crate) struct PeerService {
    node_identity: Arc<NodeIdentity>,
    /// Whether this node serves a state. A new node serves none until it has caught up.
    is_current: watch::Receiver<bool>,
    /// The reason why this node has left the consensus, if it has.
    absence: watch::Receiver<Option<String>>,
    /// Whether peers authenticate with TLS client certificates.
    has_tls: bool,
    appends: Arc<Semaphore>,
    empty_appends: Arc<Semaphore>,
    proposals: Arc<Semaphore>,
    /// The recently logged refusal messages, each with the time at which it was logged.
    refused: Arc<Mutex<BTreeMap<String, Instant>>>,
}

/// Serves the peer gRPC service on `listener` until `stop` turns true.
pub(crate) async fn serve(
    listener: Box<dyn Listener>,
    unauthenticated_max: usize,
    tls: Option<Arc<PeerTls>>,
    node_identity: Arc<NodeIdentity>,
    is_current: watch::Receiver<bool>,
    absence: watch::Receiver<Option<String>>,
    mut stop: watch::Receiver<bool>,
) -> Result<(), String> {
    let (ready, mut accepted) = mpsc::channel(ACCEPT_QUEUE_CAPACITY);
    let incoming = stream::poll_fn(move |context| {
        accepted.poll_recv(context).map(|stream| stream.map(Ok::<_, io::Error>))
    });
    let accepting = accept(listener, unauthenticated_max, tls.clone(), node_identity.profile.clone(), ready);
    let service = PeerService {
        node_identity,
        is_current,
        absence,
        has_tls: tls.is_some(),
        appends: Arc::new(Semaphore::new(CONCURRENT_APPENDS_MAX)),
        empty_appends: Arc::new(Semaphore::new(CONCURRENT_EMPTY_APPENDS_MAX)),
        proposals: Arc::new(Semaphore::new(CONCURRENT_PROPOSALS_MAX)),
        refused: Arc::default(),
    };
    let guard = service.clone();
    let service = PeerServer::new(service)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    // Authenticate in an interceptor, so that an unauthenticated client cannot make this node buffer large
    // messages.
    let service = InterceptedService::new(service, move |call| guard.authenticate(call));
    let serving = Server::builder()
        .max_concurrent_streams(CONCURRENT_CALLS_PER_CONNECTION_MAX)
        .initial_stream_window_size(Some(FLOW_CONTROL_WINDOW_BYTES))
        .initial_connection_window_size(Some(FLOW_CONTROL_WINDOW_BYTES))
        // Without keep-alive pings, the connections of a peer that has vanished would stay open forever.
        .http2_keepalive_interval(Some(LONG_KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .serve_with_incoming_shutdown(service, incoming, async move {
            let _ = stop.wait_for(|stop| *stop).await;
        });
    tokio::select! {
        served = serving => served.map_err(|error| error.to_string()),
        never = accepting => match never {},
    }
}

impl PeerService {
    /// Authenticates a call, and marks its connection as authenticated.
    fn authenticate(&self, call: Request<()>) -> Result<Request<()>, Status> {
        let auth = call.extensions().get::<ConnectionAuth>();
        self.verify_caller_credentials(&call, auth)?;
        if let Some(auth) = auth {
            auth.mark_authenticated();
        }
        Ok(call)
    }

    /// Verifies the caller's certificate and shared secret, if they are configured.
    fn verify_caller_credentials(
        &self,
        call: &Request<()>,
        auth: Option<&ConnectionAuth>,
    ) -> Result<(), Status> {
        let metadata = call.metadata();
        if self.has_tls {
            let from =
                metadata.get(SENDER_ADDRESS_HEADER).and_then(|value| value.to_str().ok()).unwrap_or_default();
            let auth = auth.map_or_else(
                || Err("there is no certificate".to_owned()),
                |auth| auth.verify_certificate_for_address(from),
            );
            if let Err(problem) = auth {
                return Err(self.log_refusal(Status::unauthenticated(format!(
                    "node `{}` refuses a peer that advertises `{from}`: {problem}: give each node a certificate for the host of its `peer.advertise`",
                    self.node_identity.profile.configured.name
                ))));
            }
        }
        let Some(secret) = self.node_identity.profile.configured.secret.as_deref() else { return Ok(()) };
        let given = metadata.get(SECRET_HEADER).map(|value| value.as_encoded_bytes());
        if given.is_some_and(|given| secret.accepts(given)) {
            return Ok(());
        }
        let given = if given.is_none() { "no secret" } else { "another secret" };
        Err(self.log_refusal(Status::unauthenticated(format!(
            "node `{}` refuses a peer that has {given}: give all nodes the same `peer.secret_file`",
            self.node_identity.profile.configured.name
        ))))
    }

    /// Returns the running node, after checking that the call is addressed to it.
    fn check_addressed_to_this_node<T>(&self, request: &Request<T>) -> Result<Arc<Node>, Status> {
        let Some(node) = self.node_identity.node() else {
            return Err(Status::unavailable(format!(
                "node `{}` is not part of a cluster yet",
                self.node_identity.profile.configured.name
            )));
        };
        self.check_recipient(request)?;
        if request.extensions().get::<ConnectionAuth>().is_some_and(|auth| !auth.handshake_done) {
            node.group.links.record_call_without_handshake();
        }
        Ok(node)
    }

    /// Returns the error for a status call if this node has left the consensus, so that the caller can distinguish it from a node that is down.
    fn absence_error<T>(&self, request: &Request<T>) -> Option<Status> {
        let reason = self.absence.borrow().clone()?;
        self.check_recipient(request).is_ok().then(|| Status::failed_precondition(reason))
    }

    /// Checks that the call names this node's cluster UUID, node id and data directory id.
    fn check_recipient<T>(&self, request: &Request<T>) -> Result<(), Status> {
        let metadata = request.metadata();
        let identity = self.node_identity.profile.identity();
        let text = |name| metadata.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let number = |name| text(name).parse::<u64>().unwrap_or_default();
        if text(CLUSTER_UUID_HEADER) != identity.cluster_uuid {
            if let Some(node) = self.node_identity.node().filter(|_| !text(CLUSTER_UUID_HEADER).is_empty()) {
                node.group.links.foreign_cluster().record(text(CLUSTER_UUID_HEADER));
            }
            return Err(self.log_refusal(Status::permission_denied(format!(
                "node `{}` belongs to cluster {}, not to {}",
                self.node_identity.profile.configured.name,
                identity.cluster_uuid,
                text(CLUSTER_UUID_HEADER)
            ))));
        }
        if number(TARGET_NODE_ID_HEADER) != identity.node
            || number(TARGET_DATA_DIR_ID_HEADER) != identity.incarnation
        {
            return Err(self.log_refusal(Status::not_found(format!(
                "node {} of incarnation {:x} is no longer here: this is node {} of incarnation {:x}",
                number(TARGET_NODE_ID_HEADER),
                number(TARGET_DATA_DIR_ID_HEADER),
                identity.node,
                identity.incarnation
            ))));
        }
        Ok(())
    }

    /// Checks that a Raft call from a leader or candidate is addressed to this node, and returns the running
    /// node. Refuses the call if it comes from the former address of a member that has moved.
    fn check_raft_sender_and_recipient<T>(
        &self,
        request: &Request<T>,
        vote: Option<v1::Vote>,
    ) -> Result<Arc<Node>, Status> {
        let node = self.check_addressed_to_this_node(request)?;
        let from = request.metadata().get(SENDER_ADDRESS_HEADER).and_then(|value| value.to_str().ok());
        if let Some((vote, from)) = vote.zip(from)
            && let Some(to) = node.group.links.confirmed_new_address(vote.node, from)
        {
            let problem =
                format!("node {} has moved from {from} to {to}: stop the process at {from}", vote.node);
            return Err(self.log_refusal(Status::permission_denied(problem)));
        }
        Ok(node)
    }

    /// Fails if changes should not wait for this node, because it serves nothing yet or is far behind.
    fn check_follows_cluster(&self, node: &Node) -> Result<(), Status> {
        if node.replica.is_far_behind() || !*self.is_current.borrow() {
            return Err(Status::unavailable("it has not caught up with its cluster"));
        }
        Ok(())
    }

    /// Logs each kind of refusal once a minute.
    fn log_refusal(&self, status: Status) -> Status {
        const LOGGED_REFUSALS_MAX: usize = 64;
        let mut refused = self.refused.lock();
        refused.retain(|_, logged| logged.elapsed() < Duration::from_secs(60));
        if refused.len() < LOGGED_REFUSALS_MAX && !refused.contains_key(status.message()) {
            refused.insert(status.message().to_owned(), Instant::now());
            tracing::warn!(
                "rejected a request on the cluster port; a peer was refused: {}",
                status.message()
            );
        }
        status
    }
}

/// Handles a Raft heartbeat. Returns an error while this node's disk is stalled, so that the leader does not
/// count this node towards its quorum.
fn handle_raft_heartbeat(node: &Node, vote: Option<v1::Vote>) -> Result<v1::AppendReply, Status> {
    let mut reply = node.group.core.handle_raft_heartbeat(vote.as_ref())?;
    if node.group.core.is_sender_term_current(vote.as_ref()) {
        node.election.record_leader_contact();
    }
    check_disk_responds(node)?;
    reply.leader_unreachable =
        vote.is_some_and(|vote| vote.node == node.unreachable_leader.load(Ordering::Acquire));
    Ok(reply)
}

fn check_disk_responds(node: &Node) -> Result<(), Status> {
    match node.group.latency().is_disk_stalled() {
        true => Err(Status::unavailable("this node's disk is stalled")),
        false => Ok(()),
    }
}

fn propose_error_status(error: ProposeError) -> Status {
    match error {
        ProposeError::NotDone { reason } => Status::failed_precondition(reason),
        ProposeError::Unknown { .. } => Status::deadline_exceeded(error.to_string()),
    }
}

// The trait's defaults exist for other programs. A node must implement every method.
#[deny(clippy::missing_trait_methods)]
#[tonic::async_trait]
impl Peer for PeerService {
    async fn append_entries(
        &self,
        request: Request<v1::AppendRequest>,
    ) -> Result<Response<v1::AppendReply>, Status> {
        let vote = request.get_ref().vote;
        let node = self.check_raft_sender_and_recipient(&request, vote)?;
        let message = request.into_inner();
        if message.heartbeat {
            return handle_raft_heartbeat(&node, vote).map(Response::new);
        }
        // An append without entries needs no disk access, but its success would count towards the leader's quorum.
        if message.entries.is_empty() {
            check_disk_responds(&node)?;
        }
        let permits = if message.entries.is_empty() { &self.empty_appends } else { &self.appends };
        // Check the append before resetting the election timer, so that a refused leader does not keep this
        // node from campaigning.
        let checked = node.group.core.check_append(message).await?;
        if node.group.core.is_sender_term_current(vote.as_ref()) {
            node.election.record_leader_contact();
        }
        let permit = permits.clone().try_acquire_owned();
        let permit = permit.map_err(|_| Status::resource_exhausted("too many entries wait for the disk"))?;
        if checked.replaces_writes {
            set_aside::back_up_uncommitted_writes(&node).await.map_err(|status| self.log_refusal(status))?;
        }
        Ok(Response::new(node.group.core.append(checked, permit).await?))
    }

    async fn vote(&self, request: Request<v1::VoteRequest>) -> Result<Response<v1::VoteReply>, Status> {
        let node = self.check_raft_sender_and_recipient(&request, request.get_ref().vote)?;
        Ok(Response::new(node.election.handle_vote_request(request.get_ref()).await?))
    }

    async fn install_snapshot(
        &self,
        request: Request<v1::SnapshotChunk>,
    ) -> Result<Response<v1::SnapshotReply>, Status> {
        let vote = request.get_ref().vote;
        let node = self.check_raft_sender_and_recipient(&request, vote)?;
        let checked = node.group.core.check_snapshot(request.into_inner()).await?;
        if node.group.core.is_sender_term_current(vote.as_ref()) {
            node.election.record_leader_contact();
        }
        if checked.replaces_writes {
            set_aside::back_up_uncommitted_writes(&node).await.map_err(|status| self.log_refusal(status))?;
        }
        Ok(Response::new(node.group.core.install_snapshot_chunk(checked).await?))
    }

    async fn pre_vote(
        &self,
        request: Request<v1::VoteRequest>,
    ) -> Result<Response<v1::PreVoteReply>, Status> {
        let node = self.check_raft_sender_and_recipient(&request, request.get_ref().vote)?;
        Ok(Response::new(node.election.handle_pre_vote(request.get_ref())))
    }

    async fn confirm_move(
        &self,
        request: Request<v1::ConfirmMoveRequest>,
    ) -> Result<Response<v1::ConfirmMoveReply>, Status> {
        let node = self.check_addressed_to_this_node(&request)?;
        Ok(Response::new(
            moves::handle_address_confirmation_request(&self.node_identity, &node, request.into_inner())
                .await,
        ))
    }

    async fn propose(
        &self,
        request: Request<v1::ProposeRequest>,
    ) -> Result<Response<v1::ProposeReply>, Status> {
        let node = self.check_addressed_to_this_node(&request)?;
        let message = request.into_inner();
        let _permit = self
            .proposals
            .try_acquire()
            .map_err(|_| Status::resource_exhausted("too many writes are waiting on the leader"))?;
        let mut commands = Vec::with_capacity(message.commands.len());
        for bytes in &message.commands {
            let command = codec::decode("a command", bytes).map_err(|error| {
                Status::invalid_argument(format!(
                    "{error}: the leader's build does not support this command: upgrade the leader first"
                ))
            })?;
            if matches!(command, Command::Tick { .. } | Command::RaiseFormat { .. }) {
                return Err(Status::invalid_argument("only the leader proposes ticks and formats"));
            }
            commands.push(command);
        }
        let timeout = Duration::from_millis(message.timeout_ms).min(PROPOSAL_TIMEOUT_MAX);
        let outcomes =
            node.proposer.propose_as_leader(commands, timeout).await.map_err(propose_error_status)?;
        Ok(Response::new(v1::ProposeReply { outcomes: outcomes.iter().map(codec::encode).collect() }))
    }

    async fn read_index(
        &self,
        request: Request<v1::ReadIndexRequest>,
    ) -> Result<Response<v1::ReadIndexReply>, Status> {
        let node = self.check_addressed_to_this_node(&request)?;
        reads::handle_read_index(&node.group, &node.replica)
            .await
            .map(Response::new)
            .map_err(Status::failed_precondition)
    }

    async fn heartbeats(
        &self,
        request: Request<v1::HeartbeatsRequest>,
    ) -> Result<Response<v1::HeartbeatsReply>, Status> {
        let node = self.check_addressed_to_this_node(&request)?;
        let message = request.into_inner();
        if message.heartbeats.len() > HEARTBEATS_PER_CALL_MAX {
            return Err(Status::resource_exhausted(format!(
                "more than {HEARTBEATS_PER_CALL_MAX} heartbeats in one call"
            )));
        }
        let reply = heartbeats::accept_forwarded(&node, message.heartbeats).await;
        Ok(Response::new(reply.map_err(propose_error_status)?))
    }

    async fn keep_heartbeats(
        &self,
        request: Request<v1::KeepHeartbeatsRequest>,
    ) -> Result<Response<v1::KeepHeartbeatsReply>, Status> {
        let node = self.check_addressed_to_this_node(&request)?;
        heartbeats::store_heartbeats_for_resend(&node, request.into_inner());
        Ok(Response::new(v1::KeepHeartbeatsReply {}))
    }

    async fn lease(&self, request: Request<v1::LeaseRequest>) -> Result<Response<v1::LeaseReply>, Status> {
        let node = self.check_addressed_to_this_node(&request)?;
        node.asks.store_peer_request(request.into_inner());
        Ok(Response::new(v1::LeaseReply {}))
    }

    async fn spend(&self, request: Request<v1::SpendRequest>) -> Result<Response<v1::SpendReply>, Status> {
        let node = self.check_addressed_to_this_node(&request)?;
        Ok(Response::new(node.owners.handle_usage_report(request.into_inner())))
    }

    async fn admit(&self, request: Request<v1::AdmitRequest>) -> Result<Response<v1::AdmitReply>, Status> {
        let node = self.check_addressed_to_this_node(&request)?;
        let v1::AdmitRequest { budget, requests } = request.into_inner();
        let admitted = node.owners.admit(&budget, requests);
        let admitted = admitted.ok_or_else(|| Status::unavailable("this node does not own this budget"))?;
        Ok(Response::new(v1::AdmitReply { admitted }))
    }

    async fn identify(&self, _: Request<v1::IdentifyRequest>) -> Result<Response<v1::IdentifyReply>, Status> {
        Ok(Response::new(self.node_identity.handle_identify_request().await?))
    }

    async fn adopt(&self, request: Request<v1::AdoptRequest>) -> Result<Response<v1::AdoptReply>, Status> {
        let reason = self.node_identity.adopt_cluster_identity(request.into_inner()).await.err();
        Ok(Response::new(v1::AdoptReply { adopted: reason.is_none(), reason: reason.unwrap_or_default() }))
    }

    async fn join(&self, request: Request<v1::JoinRequest>) -> Result<Response<v1::JoinReply>, Status> {
        let Some(node) = self.node_identity.node() else {
            return Err(Status::unavailable(format!(
                "node `{}` is not part of a cluster yet",
                self.node_identity.profile.configured.name
            )));
        };
        let from = request
            .metadata()
            .get(SENDER_ADDRESS_HEADER)
            .and_then(|value| value.to_str().ok())
            .map(str::to_owned);
        let message = request.into_inner();
        // With TLS, a node may join only under the address that its certificate was verified for. A forwarded
        // request is exempt, because the forwarding member has checked it.
        if self.has_tls && !message.passed_on && from.as_deref() != Some(message.peer.as_str()) {
            return Err(self.log_refusal(Status::permission_denied(format!(
                "node `{}` refuses a peer that wants to join as `{}` and advertises another address",
                self.node_identity.profile.configured.name, message.peer
            ))));
        }
        Ok(Response::new(node.admission.handle_join_request(message).await))
    }

    async fn compare(
        &self,
        request: Request<v1::CompareRequest>,
    ) -> Result<Response<v1::CompareReply>, Status> {
        let node = self.check_addressed_to_this_node(&request)?;
        Ok(Response::new(comparison::handle_hash_comparison_request(&node, request.into_inner())))
    }

    async fn hold_format(
        &self,
        request: Request<v1::HoldFormatRequest>,
    ) -> Result<Response<v1::HoldFormatReply>, Status> {
        self.check_addressed_to_this_node(&request)?;
        self.node_identity
            .set_format_upgrade_blocked(request.into_inner().hold)
            .map_err(Status::unavailable)?;
        Ok(Response::new(v1::HoldFormatReply {}))
    }

    async fn take_snapshot(
        &self,
        request: Request<v1::TakeSnapshotRequest>,
    ) -> Result<Response<v1::TakeSnapshotReply>, Status> {
        let node = self.check_addressed_to_this_node(&request)?;
        let index = node.group.core.compact_log().await.map_err(Status::unavailable)?;
        Ok(Response::new(v1::TakeSnapshotReply { index }))
    }

    async fn invite(&self, request: Request<v1::InviteRequest>) -> Result<Response<v1::InviteReply>, Status> {
        let refused = self.node_identity.handle_invitation(request.into_inner()).err();
        Ok(Response::new(v1::InviteReply { refused: refused.unwrap_or_default() }))
    }

    async fn campaign(
        &self,
        request: Request<v1::CampaignRequest>,
    ) -> Result<Response<v1::CampaignReply>, Status> {
        let node = self.check_addressed_to_this_node(&request)?;
        let message = request.into_inner();
        let last_log = message.last_log.as_ref().map(log_position_from_message);
        let refused = node.election.campaign_for_transfer(message.term, last_log).await.err();
        Ok(Response::new(v1::CampaignReply { refused: refused.unwrap_or_default() }))
    }

    async fn manage(&self, request: Request<v1::ManageRequest>) -> Result<Response<v1::ManageReply>, Status> {
        let node = self.check_addressed_to_this_node(&request)?;
        Ok(Response::new(manage::handle_forwarded_change(&node, request.into_inner()).await))
    }

    async fn status(&self, request: Request<v1::StatusRequest>) -> Result<Response<v1::StatusReply>, Status> {
        let node = self
            .check_addressed_to_this_node(&request)
            .map_err(|error| self.absence_error(&request).unwrap_or(error))?;
        Ok(Response::new(node.status_reply(request.into_inner())))
    }

    async fn certificates(
        &self,
        request: Request<v1::CertificatesRequest>,
    ) -> Result<Response<v1::CertificatesReply>, Status> {
        let node = self.check_addressed_to_this_node(&request)?;
        let certificates = node.certificate_reports(&request.into_inner().names);
        Ok(Response::new(v1::CertificatesReply { certificates }))
    }

    async fn observe(
        &self,
        request: Request<v1::ObserveRequest>,
    ) -> Result<Response<v1::ObserveReply>, Status> {
        let node = self.check_addressed_to_this_node(&request)?;
        let json = node.render_diagnostics(&request.into_inner().view).await;
        Ok(Response::new(v1::ObserveReply { json }))
    }

    async fn call_topic(
        &self,
        request: Request<v1::TopicRequest>,
    ) -> Result<Response<v1::TopicReply>, Status> {
        let topics = &self.node_identity.topics;
        if topics.is_permanent(&request.get_ref().topic) {
            self.check_recipient(&request)?;
        } else {
            self.check_addressed_to_this_node(&request)?;
        }
        let v1::TopicRequest { topic, body } = request.into_inner();
        let body = topics.handle(&topic, body).await.ok_or_else(|| Status::unimplemented("unknown topic"))?;
        Ok(Response::new(v1::TopicReply { body }))
    }

    async fn enforcement(
        &self,
        request: Request<v1::EnforcementRequest>,
    ) -> Result<Response<v1::EnforcementReply>, Status> {
        let node = self.check_addressed_to_this_node(&request)?;
        let v1::EnforcementRequest { topic, revision } = request.into_inner();
        let enforced = node.topics.poll_enforced(&topic, revision).await;
        // The caller does not wait for a node that fails this call, and reports that node as unreached.
        if !enforced {
            self.check_follows_cluster(&node)?;
        }
        Ok(Response::new(v1::EnforcementReply { enforced }))
    }

    async fn readiness(
        &self,
        request: Request<v1::ReadinessRequest>,
    ) -> Result<Response<v1::ReadinessReply>, Status> {
        let node = self.check_addressed_to_this_node(&request)?;
        // The leader does not wait for a node that fails this call. Such a node does not know the document yet.
        self.check_follows_cluster(&node)?;
        let v1::ReadinessRequest { version, wait_ms } = request.into_inner();
        let verdict =
            node.readiness.wait_for_validation_result(version, activation::long_poll_duration(wait_ms)).await;
        Ok(Response::new(activation::readiness_reply(verdict)))
    }

    async fn dry_run(
        &self,
        request: Request<v1::DryRunRequest>,
    ) -> Result<Response<v1::ReadinessReply>, Status> {
        let node = self.check_addressed_to_this_node(&request)?;
        let verdict = node.readiness.dry_run(request.into_inner().content.into()).await;
        Ok(Response::new(activation::readiness_reply(verdict)))
    }
}
