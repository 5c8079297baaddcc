//! A client's connection, as the exchanges on it know it.
//!
//! Job: [`Client`] says who asks, on which worker and listener, and whose deadline it is. Neighbours: `http1` makes one
//! for each connection; `exchange` and everything that works for a request share it.

use std::{
    cell::RefCell,
    net::IpAddr,
    rc::Rc,
    time::{Duration, Instant},
};

use http::response;

use crate::{
    config::document::Limits,
    proxy::{
        exchange::{own_connections::OwnConnections, server::Server},
        framing::proxy_protocol::Addresses,
        head::headers::{self, ClientTls, Peer},
        worker::{Worker, deadline::Deadline, listener_state::ListenerState},
    },
};

/// Connections that were opened together are not replaced together: their ages differ by up to a tenth.
const AGE_SPREAD: u32 = 10;
/// Hints that may come at once; nobody sends more than one or two.
const HINTS_MAX: usize = 8;

/// A client's connection, shared by everything that works for it.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) server: Rc<Server>,
    pub(crate) worker: Rc<Worker>,
    pub(crate) deadline: Rc<Deadline>,
    pub(crate) listener: Rc<ListenerState>,
    pub(crate) address: IpAddr,
    /// The connection's ends, as endpoints are told that ask for it.
    pub(crate) ends: Addresses,
    pub(crate) peer: Peer,
    /// How long it is kept for the next request.
    pub(crate) keep_alive: Duration,
    /// When its client is told to open a new one. None: never.
    pub(crate) retires_at: Option<Instant>,
    kept: Kept,
}

/// What is kept for a client, by its protocol.
#[derive(Debug)]
enum Kept {
    /// Of HTTP/1, whose requests are all of one user.
    Connections(OwnConnections),
    /// Of a stream of HTTP/2: what the endpoint says before its response. Some clients of HTTP/1 would take it for the response.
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
                let earlier = age / AGE_SPREAD * (worker.random() % 1024) as u32 / 1024;
                worker.deadlines.coarse_now() + age - earlier
            }),
            kept: Kept::Connections(OwnConnections::default()),
            listener,
            worker,
            server,
        })
    }

    /// The same client for one of several exchanges at a time, with a deadline of its own.
    pub(crate) fn exchange(&self) -> Rc<Self> {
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
            kept: Kept::Hints(RefCell::default()),
        })
    }

    /// Whether the next response is the connection's last.
    pub(crate) fn is_leaving(&self) -> bool {
        self.worker.is_draining() || self.retires_at.is_some_and(|at| at <= self.worker.deadlines.ticked())
    }

    /// Has the client told what the endpoint said before its response.
    pub(crate) fn hint(&self, mut head: response::Parts) {
        let Kept::Hints(hints) = &self.kept else { return };
        let mut hints = hints.borrow_mut();
        if hints.len() < HINTS_MAX {
            headers::prepare_response(&mut head.headers, head.version);
            hints.push(head);
        }
    }

    /// What is to be told now.
    pub(crate) fn take_hints(&self) -> Vec<response::Parts> {
        if let Kept::Hints(hints) = &self.kept { hints.take() } else { Vec::new() }
    }

    /// None: its connection carries the requests of several users at a time, as one of HTTP/2 may.
    pub(super) fn own_connections(&self) -> Option<&OwnConnections> {
        if let Kept::Connections(own) = &self.kept { Some(own) } else { None }
    }
}
