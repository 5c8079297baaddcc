//! One stream: a connection of a client that goes to an endpoint as it is.
//!
//! Job: find the service, open a connection to one of its endpoints, and let `relay` copy. Invariants: nothing of
//! the client's bytes is lost or sent before an endpoint has taken the connection, so another endpoint can be
//! tried until then; a stream needs nothing of the table once it runs, so a new table leaves it alone.
//! Neighbours: `listener` hands over sockets, `client_hello` reads the name that a TLS client requests, `upstream`
//! chooses.

use std::{future::poll_fn, net::IpAddr, rc::Rc, sync::Arc, time::Instant};

use bytes::BufMut;

use crate::{
    config::document::{Balance, HashOn},
    proxy::{
        downstream::{permit::Permit, postgres},
        exchange::{record::StreamRecord, server::Server},
        framing::{
            client_hello::{self, Hello},
            proxy_protocol::{self, Addresses},
        },
        net::{io::Io, relay::Relay},
        routing::{
            table::{CompiledListener, Destination},
            view::View,
        },
        upstream::{EndpointQuery, LocalUpstream, SelectedEndpoint, balance::hash_client, pool::StreamPlace},
        worker::{
            Worker, buffers::ByteSource, deadline::Deadline, error::ProxyError, listener_state::ListenerState,
        },
    },
};

/// Endpoints that are tried for one stream.
const TRIES_MAX: usize = 3;
/// What is read of a ClientHello at first.
const HELLO_BYTES: usize = 2 << 10;

/// A stream that was just accepted.
struct Stream {
    server: Rc<Server>,
    worker: Rc<Worker>,
    listener: Rc<ListenerState>,
    deadline: Rc<Deadline>,
    client: Io,
    /// Whose it is: the peer's, or what its PROXY header says.
    address: IpAddr,
    ends: Addresses,
    /// None: there is no access log.
    record: Option<Rc<StreamRecord>>,
}

/// Carries a client's connection to its end. The permit goes with it.
pub(crate) async fn serve(
    server: Rc<Server>,
    listener: Rc<ListenerState>,
    view: Rc<View>,
    settings: Arc<CompiledListener>,
    client: Io,
    ends: Addresses,
    permit: Permit,
) {
    let worker = Rc::clone(&server.worker);
    let deadline = worker.deadlines.add();
    let address = ends.source.ip().to_canonical();
    let record = StreamRecord::begin(&worker, &listener, address);
    let stream = Stream {
        server,
        worker: Rc::clone(&worker),
        listener,
        deadline,
        client,
        address,
        ends,
        record: record.clone(),
    };
    let carried = match stream.begin(view, settings).await {
        Ok(Some((relay, place))) => {
            let ended = relay.run().await;
            drop(place);
            ended
        }
        Ok(None) => Ok(()),
        Err(error) => Err(error),
    };
    if let Some(record) = &record {
        record.ended(&carried);
    }
    if let Err(error) = carried {
        worker.metrics.reject(error.row().reason);
    }
    drop(permit);
}

/// What a stream holds of its endpoint to its end.
struct Line {
    _place: StreamPlace,
    _picked: SelectedEndpoint,
}

impl Stream {
    /// Finds an endpoint for it; none if the client has gone.
    async fn begin(
        self,
        view: Rc<View>,
        settings: Arc<CompiledListener>,
    ) -> Result<Option<(Relay, Line)>, ProxyError> {
        let (mut first, mut is_postgres) = (Vec::new(), false);
        let service = match &settings.destination {
            Destination::Names(names) => {
                let limit = view.table.routing.limits.header_timeout;
                self.deadline.mark_idle();
                let name = async {
                    is_postgres = agree_with_postgres(&self.client).await?;
                    read_name(&self.client, &mut first).await
                };
                let name = self.deadline.within(limit, name).await;
                if self.deadline.is_evicted() {
                    return Ok(None);
                }
                self.deadline.mark_busy();
                let Some(name) = name.unwrap_or(Err(ProxyError::NotTls))? else { return Ok(None) };
                let found = names.find(name.as_deref());
                if let Some(record) = &self.record {
                    record.requested(name);
                }
                found.ok_or(ProxyError::NoServerName)?
            }
            Destination::Service(service) => *service,
            Destination::Routes => return Ok(None),
        };
        let upstream = &view.upstreams[service];
        let (endpoint, place) = self.open(upstream, is_postgres).await?;
        let idle = settings.idle.unwrap_or(upstream.plan.service.timeouts.stream);
        let mut relay = Relay::new(self.worker, self.listener, self.deadline, idle, self.client, endpoint);
        relay.send_first(first);
        if let Some(record) = self.record {
            relay.count_in(Rc::clone(&record.carried));
        }
        Ok(Some((relay, place)))
    }

    /// Opens a connection to an endpoint, another one if the first does not take it. `is_postgres`: the endpoint waits to be
    /// asked for TLS.
    async fn open(&self, upstream: &Rc<LocalUpstream>, is_postgres: bool) -> Result<(Io, Line), ProxyError> {
        let plan = &upstream.plan;
        let service = &*plan.service;
        if let Some(record) = &self.record {
            record.set_service(&plan.name);
        }
        let hash = match service.balance {
            Balance::ConsistentHash(HashOn::ClientIp) => Some(hash_client(self.address)),
            _ => None,
        };
        let mut tried: Vec<u64> = Vec::new();
        let mut failure = None;
        while tried.len() < TRIES_MAX {
            let selected = match upstream.choose(&EndpointQuery {
                hash,
                pinned: None,
                tried: &tried,
                now: Instant::now(),
            }) {
                Ok(selected) => selected,
                // What went wrong first says more than that nobody is left.
                Err(error) => return Err(failure.unwrap_or(error)),
            };
            if failure.is_some() {
                upstream.metrics.retry("connect");
            }
            tried.push(selected.id());
            let pool = selected.pool();
            let Some(place) = pool.stream(&service.pool) else {
                failure = Some(ProxyError::PoolOverload);
                continue;
            };
            let began = self.record.as_deref().map(|record| record.attempt(&pool.target.address));
            let header =
                service.send_proxy_protocol.map(|version| proxy_protocol::write(version, &self.ends));
            let begun = self.worker.deadlines.coarse_now();
            let dial = async {
                let endpoint =
                    pool.dial(header.as_deref(), &self.worker, &self.server.node.forbidden).await?;
                if is_postgres {
                    postgres::ask_for_tls(&endpoint).await?;
                }
                Ok(endpoint)
            };
            let connected = self.deadline.within(service.timeouts.connect, dial).await;
            if let (Some(record), Some(began)) = (&self.record, began) {
                record.connected(began);
            }
            let error = match connected {
                Some(Ok(_)) if self.server.may_have_reached_other_service(upstream, &pool.target, begun) => {
                    ProxyError::ConnectFailed
                }
                Some(Ok(endpoint)) => {
                    selected.succeeded(self.worker.deadlines.ticked());
                    return Ok((endpoint, Line { _place: place, _picked: selected }));
                }
                Some(Err(error @ ProxyError::TooManyConnections)) => return Err(error),
                // Another endpoint is another address, to which there may be a port.
                Some(Err(error @ ProxyError::NoLocalPort)) => {
                    failure = Some(error);
                    continue;
                }
                Some(Err(error)) => error,
                None => ProxyError::ConnectTimeout,
            };
            selected.refused(error.row().detail);
            failure = Some(error);
        }
        Err(failure.unwrap_or(ProxyError::NoEndpoint))
    }
}

/// Whether the client speaks PostgreSQL. Then it was told to go on by TLS.
async fn agree_with_postgres(client: &Io) -> Result<bool, ProxyError> {
    let mut first = [0];
    // Whoever is gone already is noticed by the next one who reads.
    let is_postgres = matches!(client.tcp().peek(&mut first).await, Ok(1)) && first == [postgres::FIRST];
    if is_postgres {
        postgres::agree_on_tls(client.tcp()).await.map_err(|_| ProxyError::NotTls)?;
    }
    Ok(is_postgres)
}

/// The name that a TLS client requests, and the bytes that it took to find out. None: the client has gone.
async fn read_name(client: &Io, bytes: &mut Vec<u8>) -> Result<Option<Option<String>>, ProxyError> {
    let mut wanted = 1;
    loop {
        let before = bytes.len();
        if before + wanted > client_hello::BYTES_MAX {
            return Err(ProxyError::NotTls);
        }
        // In one piece nearly always; what comes piece by piece is looked at when enough is there.
        bytes.reserve(HELLO_BYTES.max(wanted));
        let mut room = (&mut *bytes).limit(client_hello::BYTES_MAX - before);
        match poll_fn(|cx| client.poll_read(cx, &mut room)).await {
            Ok(0) | Err(_) if before == 0 => return Ok(None),
            Ok(0) | Err(_) => return Err(ProxyError::NotTls),
            Ok(read) if read < wanted => {
                wanted -= read;
                continue;
            }
            Ok(_) => {}
        }
        wanted = match client_hello::read(bytes) {
            Hello::More(more) => more,
            Hello::Name(name) => return Ok(Some(name)),
            Hello::NotTls => return Err(ProxyError::NotTls),
        };
    }
}
