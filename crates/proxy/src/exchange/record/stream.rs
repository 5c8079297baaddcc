//! Collects the data of a TCP stream or UDP session for the access log.

use std::{
    cell::{Cell, RefCell},
    net::IpAddr,
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};

use gogate_http::{
    memory::{CLOSED_FOR_MEMORY_REASON, is_closing_connection},
    net::relay::RelayStats,
    worker::{Worker, error::ProxyError, listener_state::ListenerState},
};
use gogate_telemetry::access_log::Entry;

use crate::exchange::record::{
    CLIENT_DISCONNECTED_REASON, DRAIN_TIMEOUT_REASON, add_duration, relay_end_reason,
};

/// The access log entry of a TCP stream or UDP session, which is written on drop.
#[derive(Debug)]
pub(crate) struct StreamLogRecord {
    worker: Rc<Worker>,
    listener: Rc<ListenerState>,
    client: IpAddr,
    protocol: &'static str,
    started: Instant,
    host: RefCell<Option<String>>,
    service: RefCell<Option<Arc<str>>>,
    endpoint: RefCell<Option<Arc<str>>>,
    attempts: Cell<u32>,
    connect: Cell<Option<Duration>>,
    reason: Cell<&'static str>,
    pub(crate) carried: Rc<RelayStats>,
}

impl StreamLogRecord {
    /// Starts the record of an accepted connection or a new session. Returns `None` if the access log is disabled.
    pub(crate) fn new(
        worker: &Rc<Worker>,
        listener: &Rc<ListenerState>,
        client: IpAddr,
        protocol: &'static str,
    ) -> Option<Rc<Self>> {
        worker.access_log.as_ref()?;
        Some(Rc::new(Self {
            worker: Rc::clone(worker),
            listener: Rc::clone(listener),
            client,
            protocol,
            started: Instant::now(),
            host: RefCell::default(),
            service: RefCell::default(),
            endpoint: RefCell::default(),
            attempts: Cell::default(),
            connect: Cell::default(),
            reason: Cell::new(DRAIN_TIMEOUT_REASON),
            carried: Rc::default(),
        }))
    }

    /// Records the SNI name from the TLS handshake.
    pub(crate) fn set_sni_name(&self, name: Option<String>) {
        *self.host.borrow_mut() = name;
    }

    pub(crate) fn set_service(&self, service: &Arc<str>) {
        *self.service.borrow_mut() = Some(Arc::clone(service));
    }

    /// Records an attempt to reach an endpoint and returns its start time.
    pub(crate) fn record_attempt(&self, endpoint: &Arc<str>) -> Instant {
        self.attempts.set(self.attempts.get().saturating_add(1));
        *self.endpoint.borrow_mut() = Some(Arc::clone(endpoint));
        Instant::now()
    }

    /// Adds the time spent on a connection attempt, successful or not.
    pub(crate) fn add_connect_time(&self, since: Instant) {
        add_duration(&self.connect, since.elapsed());
    }

    /// Records the reason why the stream ended.
    pub(crate) fn record_end_reason(&self, result: &Result<(), ProxyError>) {
        self.reason.set(match result {
            Ok(()) if self.endpoint.borrow().is_none() => CLIENT_DISCONNECTED_REASON,
            result => relay_end_reason(&self.carried, result),
        });
    }
}

impl Drop for StreamLogRecord {
    fn drop(&mut self) {
        let Some(lines) = &self.worker.access_log else { return };
        lines.add(&Entry {
            client: self.client.to_string().as_bytes(),
            listener: &self.listener.name.borrow(),
            protocol: self.protocol,
            host: self.host.borrow().as_deref().map(str::as_bytes),
            service: self.service.borrow().as_deref(),
            endpoint: self.endpoint.borrow().as_deref(),
            attempts: self.attempts.get(),
            connect: self.connect.get(),
            total: self.started.elapsed(),
            request_bytes: self.carried.up.get(),
            response_bytes: self.carried.down.get(),
            reason: if is_closing_connection() { CLOSED_FOR_MEMORY_REASON } else { self.reason.get() },
            ..Entry::default()
        });
    }
}
