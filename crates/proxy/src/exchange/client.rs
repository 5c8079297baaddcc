//! The state of a client connection that its requests share.

use std::{
    cell::{Cell, RefCell},
    net::IpAddr,
    rc::Rc,
    time::{Duration, Instant},
};

use gogate_config::document::Limits;
use gogate_consumers::{Identity, internal::identity_key};
use gogate_http::{
    framing::proxy_protocol::Addresses,
    head::headers::{self, ClientTls, Peer},
    worker::{Worker, deadline::Deadline, listener_state::ListenerState},
};
use http::{header, response};

use super::{
    actions::{private_connections::PrivateConnections, waiting::address_key},
    server::Server,
};

/// Maximum connection ages vary by up to a tenth, so that clients do not all reconnect at once.
const CONNECTION_AGE_JITTER_DIVISOR: u32 = 10;
/// Maximum number of queued 103 Early Hints responses. Services rarely send more than two.
const QUEUED_EARLY_HINTS_MAX: usize = 8;

/// A client's HTTP/1 connection, or one stream of an HTTP/2 connection.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) server: Rc<Server>,
    pub(crate) worker: Rc<Worker>,
    pub(crate) deadline: Rc<Deadline>,
    pub(crate) listener: Rc<ListenerState>,
    pub(crate) address: IpAddr,
    /// The source and destination addresses for services that expect a PROXY protocol header.
    pub(crate) ends: Addresses,
    pub(crate) peer: Peer,
    /// The idle timeout between requests.
    pub(crate) keep_alive: Duration,
    /// The time at which the connection reaches `limits.connection_age`, if that is set.
    pub(crate) retires_at: Option<Instant>,
    /// The client address of the current request, which differs from `address` behind a trusted proxy.
    pub(super) request_address: Cell<IpAddr>,
    /// The names that authentication has verified for the current request.
    pub(super) identity: Cell<Identity>,
    /// Whether the current request yields before its writes. This is set for forwarded HTTP/1 requests that do not take
    /// the fast path of routes without policies. HTTP/2 streams become slower if they yield.
    pub(crate) batches_writes: Cell<bool>,
    /// Whether the current request has yielded before it is forwarded. A disconnect does not cancel the request then,
    /// because some clients send a request and close the connection without waiting for the response.
    pub(crate) is_yielding: Cell<bool>,
    /// Whether the current request waits for an endpoint. Its body is not read then, so no read reveals a disconnect.
    pub(crate) is_waiting: Cell<bool>,
    /// Whether the current request is a gRPC call with a deadline.
    pub(crate) has_grpc_deadline: Cell<bool>,
    /// Whether the service's response to the current request is read ahead of this client.
    pub(super) spools_response: Cell<bool>,
    pub(super) upload_pause: Cell<UploadPause>,
    protocol: ProtocolState,
}

/// The latest time for which the gateway had to wait for a request body from the client.
#[derive(Debug, Clone, Copy)]
pub(super) enum UploadPause {
    None,
    Ongoing,
    EndedAt(Instant),
}

impl UploadPause {
    /// Returns the part of a request's `duration` in which the client has waited for the gateway.
    pub(super) fn limit_wait(self, duration: Duration) -> Duration {
        match self {
            Self::None => duration,
            Self::Ongoing => Duration::ZERO,
            Self::EndedAt(end) => duration.min(end.elapsed()),
        }
    }
}

#[derive(Debug)]
enum ProtocolState {
    /// The upstream connections reserved for an HTTP/1 client that has authenticated on them, as with NTLM.
    Connections(PrivateConnections),
    /// The 103 Early Hints responses queued for an HTTP/2 stream. They are not sent over HTTP/1, where some
    /// clients mistake them for the final response.
    Hints(RefCell<Vec<response::Parts>>),
}

impl Client {
    pub(crate) fn new(
        server: Rc<Server>,
        listener: Rc<ListenerState>,
        ends: Addresses,
        tls: Option<ClientTls>,
        limits: &Limits,
    ) -> Rc<Self> {
        let (address, worker) = (ends.source.ip().to_canonical(), Rc::clone(&server.worker));
        Rc::new(Self {
            deadline: worker.deadlines.add(),
            address,
            ends,
            peer: Peer::new(address, tls),
            keep_alive: limits.keep_alive,
            retires_at: limits.connection_age.map(|age| {
                let earlier = age / CONNECTION_AGE_JITTER_DIVISOR * (worker.random() % 1024) as u32 / 1024;
                worker.deadlines.coarse_now() + age - earlier
            }),
            request_address: Cell::new(address),
            identity: Cell::default(),
            batches_writes: Cell::new(false),
            spools_response: Cell::new(false),
            is_yielding: Cell::new(false),
            is_waiting: Cell::new(false),
            upload_pause: Cell::new(UploadPause::None),
            has_grpc_deadline: Cell::new(false),
            protocol: ProtocolState::Connections(PrivateConnections::default()),
            listener,
            worker,
            server,
        })
    }

    /// Clones the connection's state for one HTTP/2 stream, which gets its own timeout timer.
    pub(crate) fn clone_for_stream(&self) -> Rc<Self> {
        Rc::new(Self {
            server: Rc::clone(&self.server),
            worker: Rc::clone(&self.worker),
            deadline: self.worker.deadlines.add(),
            listener: Rc::clone(&self.listener),
            address: self.address,
            ends: self.ends,
            peer: self.peer.clone(),
            keep_alive: self.keep_alive,
            retires_at: None,
            request_address: Cell::new(self.address),
            identity: Cell::default(),
            batches_writes: Cell::new(false),
            spools_response: Cell::new(false),
            is_yielding: Cell::new(false),
            is_waiting: Cell::new(false),
            upload_pause: Cell::new(UploadPause::None),
            has_grpc_deadline: Cell::new(false),
            protocol: ProtocolState::Hints(RefCell::default()),
        })
    }

    /// Returns whether the connection should be closed after the next response.
    pub(crate) fn should_close(&self) -> bool {
        self.worker.is_draining()
            || self.must_reconnect()
            || self.retires_at.is_some_and(|at| at <= self.worker.deadlines.last_tick_time())
    }

    /// Returns whether the client needs a new connection before it can be served again, because its listener was
    /// closed or its TLS handshake is outdated.
    pub(crate) fn must_reconnect(&self) -> bool {
        self.listener.is_closed.get() || self.peer.tls.as_ref().is_some_and(|tls| tls.is_outdated.get())
    }

    /// Returns whether a ban that was added since the last call applies to the current request.
    #[inline]
    pub(crate) fn is_newly_banned(&self) -> bool {
        self.deadline.take_ban_check() && self.is_banned()
    }

    #[cold]
    fn is_banned(&self) -> bool {
        let (enforcer, now) = (&self.server.node.enforcer, Instant::now());
        enforcer.is_address_banned(|| self.request_address.get(), now)
            || enforcer.is_identity_banned(self.identity.get(), now)
            || enforcer.is_withdrawn(self.identity.get(), now)
    }

    /// Returns the key under which the current request takes turns in a service's queue: its consumer, its user or its address.
    pub(super) fn queue_key(&self) -> u64 {
        identity_key(self.identity.get()).unwrap_or_else(|| address_key(self.request_address.get()))
    }

    /// Queues an endpoint's early hints for the client.
    pub(crate) fn queue_early_hints(&self, mut head: response::Parts) {
        let ProtocolState::Hints(hints) = &self.protocol else { return };
        let mut hints = hints.borrow_mut();
        if hints.len() < QUEUED_EARLY_HINTS_MAX {
            headers::prepare_response(&mut head.headers, head.version);
            // HTTP/2 clients treat an interim response with a length as malformed (RFC 9110, section 8.6).
            head.headers.remove(header::CONTENT_LENGTH);
            hints.push(head);
        }
    }

    pub(crate) fn take_early_hints(&self) -> Vec<response::Parts> {
        if let ProtocolState::Hints(hints) = &self.protocol { hints.take() } else { Vec::new() }
    }

    /// Returns the upstream connections reserved for this client. Returns `None` for HTTP/2, because one
    /// connection may carry the requests of several users.
    pub(super) fn private_connections(&self) -> Option<&PrivateConnections> {
        if let ProtocolState::Connections(own) = &self.protocol { Some(own) } else { None }
    }
}
