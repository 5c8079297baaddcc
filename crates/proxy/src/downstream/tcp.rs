//! Proxies a TCP or TLS passthrough connection to an endpoint.
//!
//! No client data is sent or dropped until an endpoint has accepted the connection, so a failed attempt can
//! be retried on another endpoint. An established stream does not use the routing table and is unaffected by
//! reloads.

use std::{cell::Cell, net::IpAddr, pin::pin, rc::Rc, sync::Arc, time::Instant};

use gogate_config::document::{Balance, HashOn};
use gogate_http::{
    framing::proxy_protocol::{self, Addresses},
    net::{io::Io, postgres, relay::Relay},
    worker::{Worker, deadline::Deadline, error::ProxyError, listener_state::ListenerState},
};
use gogate_telemetry::{clock::wall_clock_ms, failures::FailedRequest};

use crate::{
    downstream::{client_hello::ReceivedHello, large::box_pin_in_place, permit::Permit},
    exchange::{
        actions::waiting::{WaitingRequest, address_key},
        admission::{
            bans::until_banned,
            stream_loops::{OpenHello, StreamOrigin},
        },
        record::stream::StreamLogRecord,
        server::Server,
    },
    routing::{
        listener::{CompiledListener, Destination},
        view::View,
    },
    upstream::{
        EndpointQuery, LocalUpstream, Refusal, SelectedEndpoint, balance::hash_client, outcome::Outcome,
        pool::StreamPermit, retry::may_fail_over,
    },
};

/// An accepted TCP connection for which no upstream endpoint has been selected yet.
struct UnroutedConnection {
    server: Rc<Server>,
    worker: Rc<Worker>,
    listener: Rc<ListenerState>,
    deadline: Rc<Deadline>,
    client: Io,
    /// The client's IP address, from the socket or the PROXY header.
    address: IpAddr,
    ends: Addresses,
    /// The access log record, or `None` if the access log is disabled.
    record: Option<Rc<StreamLogRecord>>,
}

/// Relays a client connection until it closes, and holds `permit` until then. The connection comes with its
/// ClientHello if the caller has already read that.
pub(crate) async fn serve(
    server: Rc<Server>,
    listener: Rc<ListenerState>,
    view: Rc<View>,
    settings: Arc<CompiledListener>,
    (client, hello): (Io, Option<ReceivedHello>),
    ends: Addresses,
    permit: Permit,
) {
    let worker = Rc::clone(&server.worker);
    let deadline = worker.deadlines.add();
    let address = ends.source.ip().to_canonical();
    let record = StreamLogRecord::new(&worker, &listener, address, "TCP");
    let stream = UnroutedConnection {
        server: Rc::clone(&server),
        worker: Rc::clone(&worker),
        listener,
        deadline: Rc::clone(&deadline),
        client,
        address,
        ends,
        record: record.clone(),
    };
    // Connecting needs several times as much state as relaying. The box keeps that state out of the task,
    // which tokio copies repeatedly and which lives as long as the connection.
    let carried = match box_pin_in_place(|| stream.route_and_connect(view, settings, hello)).await {
        Ok(Some((ref mut relay, ref _load_guard))) => {
            let is_banned = || {
                deadline.take_ban_check()
                    && server.node.enforcer.is_address_banned(|| address, Instant::now())
            };
            until_banned(pin!(relay.run()), is_banned).await
        }
        Ok(None) => Ok(()),
        Err(error) => Err(error),
    };
    if let Some(record) = &record {
        record.record_end_reason(&carried);
    }
    if let Err(error) = carried {
        worker.metrics.count_rejection(error.report_info().reason);
    }
    drop(permit);
}

/// Counts a stream against its endpoint's connection limit and load until it is dropped.
struct EndpointLoadGuard {
    _slot: StreamPermit,
    _picked: SelectedEndpoint,
    _hello: Option<OpenHello>,
}

impl UnroutedConnection {
    /// Selects the service and connects to an endpoint. Returns `None` if the client disconnected or was
    /// evicted.
    async fn route_and_connect(
        self,
        view: Rc<View>,
        settings: Arc<CompiledListener>,
        hello: Option<ReceivedHello>,
    ) -> Result<Option<(Relay, EndpointLoadGuard)>, ProxyError> {
        if self
            .server
            .node
            .enforcer
            .is_address_banned(|| self.address, self.worker.deadlines.last_tick_time())
        {
            return Err(ProxyError::Banned);
        }
        let must_read_hello = hello.is_none() && settings.selects_by_sni;
        let mut hello = hello.unwrap_or_default();
        if must_read_hello {
            let limit = view.table.routing.limits.header_timeout;
            self.deadline.mark_waiting();
            let has_hello = self.deadline.run_with_timeout(limit, hello.read(self.client.tcp())).await;
            if self.deadline.is_evicted() || !has_hello.unwrap_or(Err(ProxyError::NotTls))? {
                return Ok(None);
            }
            self.deadline.mark_busy();
        }
        let ReceivedHello { bytes, server_name, is_postgres } = hello;
        let (_, Destination::Streams(split)) = settings.select(server_name.as_deref()) else {
            return Ok(None);
        };
        if let Some(record) = &self.record {
            record.set_sni_name(server_name);
        }
        let service = split.next_upstream().ok_or_else(|| settings.no_service_error())?;
        let upstream = &view.upstreams[service];
        let counted_hello = (!bytes.is_empty()).then(|| self.server.node.hellos.open(&bytes)).transpose();
        let counted_hello =
            counted_hello.inspect_err(|error| self.record_failure(&upstream.plan.name, None, error))?;
        // With a ClientHello, a stream that returns to its listener may take another way the second time.
        let own_address = (!settings.selects_by_sni).then(|| self.client.tcp().local_addr().ok()).flatten();
        let origin = own_address.map(|address| StreamOrigin { table: &view.table, address });
        let connecting = self.connect_to_endpoint(upstream, origin, is_postgres);
        let Some((endpoint, slot, selected)) = connecting.await? else { return Ok(None) };
        let idle = settings.idle.unwrap_or(upstream.plan.service.timeouts.stream);
        let mut relay = Relay::new(self.worker, self.listener, self.deadline, idle, self.client, endpoint);
        relay.queue_for_endpoint(bytes.to_vec());
        if let Some(record) = self.record {
            relay.report_stats_to(Rc::clone(&record.carried));
        }
        Ok(Some((relay, EndpointLoadGuard { _slot: slot, _picked: selected, _hello: counted_hello })))
    }

    /// Connects to an endpoint, trying others on failure. If `is_postgres` is set, it also sends PostgreSQL's
    /// SSLRequest. Returns `None` if the client disconnects while the connection waits for an endpoint.
    async fn connect_to_endpoint(
        &self,
        upstream: &Rc<LocalUpstream>,
        origin: Option<StreamOrigin<'_>>,
        is_postgres: bool,
    ) -> Result<Option<(Io, StreamPermit, SelectedEndpoint)>, ProxyError> {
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
        let (mut failure, mut last_address) = (None, None);
        let mut was_down = false;
        while tried.is_empty() || may_fail_over(tried.len() as u32 - 1, was_down) {
            let query =
                EndpointQuery { hash, tried: &tried, is_stream: true, ..EndpointQuery::any(Instant::now()) };
            let selected = match upstream.choose(&query) {
                Err(refusal @ Refusal::Full(_)) => {
                    Box::pin(self.wait_for_endpoint(upstream, query, refusal)).await
                }
                result => result.map(Some).map_err(ProxyError::from),
            };
            let selected = match selected {
                Ok(Some(selected)) => selected,
                Ok(None) => return Ok(None),
                // No endpoint is left to try. Report the previous connection error, if any, because it is
                // more informative.
                Err(error) => {
                    failure.get_or_insert(error);
                    break;
                }
            };
            was_down = selected.was_down();
            if failure.is_some() {
                upstream.metrics.count_retry("connect");
            }
            tried.push(selected.id());
            let pool = selected.pool();
            if origin.as_ref().is_some_and(|origin| origin.is_reached_from(&pool.target)) {
                failure = Some(ProxyError::LoopDetected);
                continue;
            }
            let Some(slot) = pool.try_acquire_relay_permit(&service.pool) else {
                failure = Some(ProxyError::PoolOverload);
                continue;
            };
            let began = self.record.as_deref().map(|record| record.record_attempt(&pool.target.address));
            let header =
                service.send_proxy_protocol.map(|version| proxy_protocol::write(version, &self.ends));
            let begun = self.worker.deadlines.coarse_now();
            let dial = async {
                let endpoint =
                    pool.dial(header.as_deref(), &self.worker, &self.server.node.forbidden).await?;
                if is_postgres {
                    postgres::send_ssl_request(&endpoint).await?;
                }
                Ok(endpoint)
            };
            let connected = self.deadline.run_with_timeout(service.timeouts.connect, dial).await;
            if let (Some(record), Some(began)) = (&self.record, began) {
                record.add_connect_time(began);
            }
            let error = match connected {
                Some(Ok(_))
                    if self.server.address_may_have_been_reassigned(upstream, &pool.target, begun) =>
                {
                    ProxyError::ConnectFailed
                }
                Some(Ok(endpoint)) => {
                    selected.record_tcp_connection(self.worker.deadlines.last_tick_time());
                    return Ok(Some((endpoint, slot, selected)));
                }
                Some(Err(error @ ProxyError::TooManyConnections)) => return Err(error),
                // No ephemeral port is free for this endpoint. Try another endpoint, because ports are
                // allocated per destination.
                Some(Err(error @ ProxyError::NoLocalPort)) => {
                    failure = Some(error);
                    continue;
                }
                Some(Err(error)) => error,
                None => ProxyError::ConnectTimeout,
            };
            last_address = Some(Arc::clone(&pool.target.address));
            selected.settle(Outcome::Unreachable, error.operator_detail());
            failure = Some(error);
        }
        let error = failure.unwrap_or(ProxyError::NoEndpoint);
        self.record_failure(&plan.name, last_address, &error);
        Err(error)
    }

    /// Waits until an endpoint is below `pool.max_requests`. Returns `None` if the client closes the connection without having
    /// sent anything. A client that has sent data may only have closed its own direction, so it keeps waiting.
    async fn wait_for_endpoint(
        &self,
        upstream: &LocalUpstream,
        query: EndpointQuery<'_>,
        mut refusal: Refusal,
    ) -> Result<Option<SelectedEndpoint>, ProxyError> {
        let is_waiting = Cell::new(false);
        let mut waiting = WaitingRequest::new(&self.server, upstream, address_key(self.address), &is_waiting);
        let wait = async {
            while matches!(refusal, Refusal::Full(_)) {
                let granted = waiting.wait(refusal, None).await?;
                match granted
                    .map_or_else(|| upstream.choose(&EndpointQuery { now: Instant::now(), ..query }), Ok)
                {
                    Ok(selected) => return Ok(Some(selected)),
                    Err(next) => refusal = next,
                }
            }
            Err(refusal.into())
        };
        let mut first_byte = [0];
        tokio::select! {
            biased;
            Ok(0) | Err(_) = self.client.tcp().peek(&mut first_byte) => Ok(None),
            result = wait => result,
        }
    }

    /// Adds the connection to the recent failures, with the status that an HTTP client would have received.
    fn record_failure(&self, service: &Arc<str>, endpoint: Option<Arc<str>>, error: &ProxyError) {
        let (failures, info) = (&self.worker.failures, error.report_info());
        if failures.should_store_failure(info.status, self.worker.deadlines.last_tick_time()) {
            failures.add(FailedRequest {
                at_ms: wall_clock_ms(),
                request_id: String::new(),
                client: self.address.to_string(),
                method: "TCP".to_owned(),
                host: String::new(),
                path: String::new(),
                status: info.status.as_u16(),
                reason: info.reason.to_owned(),
                route: Arc::default(),
                service: Arc::clone(service),
                endpoint: endpoint.unwrap_or_default(),
                duration_ms: 0.0,
            });
        }
    }
}
