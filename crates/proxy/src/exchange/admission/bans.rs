//! Refuses banned addresses, and ends the requests, WebSockets and TCP streams that were already open when their client was banned.
//! They end in the same way if their consumer is disabled or deleted, or if their key is revoked or expires.
//!
//! When a worker notices a new ban, it marks and wakes its busy connections. Each of them then checks the bans once, so an open
//! stream otherwise pays only for reading that mark.

use std::{
    future::poll_fn,
    pin::Pin,
    task::Poll,
    time::{Duration, Instant},
};

use gogate_http::worker::error::ProxyError;
use http::request::Parts;

use crate::{
    exchange::{client::Client, record::Record, server::Server},
    routing::view::View,
};

/// The minimum time between two checks of all connections, which bounds the cost of a rapid series of bans.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(500);

/// The revision of the clients' access against which a worker's open connections were checked.
#[derive(Default)]
pub(crate) struct BanWatch {
    revision: [u64; 3],
    checked_at: Option<Instant>,
}

impl BanWatch {
    /// Makes the worker's open connections check the bans if a client may have lost its access.
    pub(crate) fn poll(&mut self, server: &Server) {
        let now = server.worker.deadlines.last_tick_time();
        let revision = server.node.enforcer.access_revision(now);
        if revision != self.revision && self.checked_at.is_none_or(|at| at + CHECK_INTERVAL_MIN <= now) {
            *self = Self { revision, checked_at: Some(now) };
            server.worker.deadlines.request_ban_checks();
        }
    }
}

/// Returns whether the address of a request's client is banned. Behind a trusted proxy, that is the forwarded address.
#[inline]
pub(in crate::exchange) fn is_address_banned(
    client: &Client,
    view: &View,
    parts: &Parts,
    record: &mut Record,
) -> bool {
    let now = record.started;
    client
        .server
        .node
        .enforcer
        .is_address_banned(|| record.client_address(&parts.headers, &view.table.routing.trusted_proxies), now)
}

/// Runs `relay` until it ends or `is_banned` returns true.
pub(crate) fn until_banned<F: Future<Output = Result<(), ProxyError>>>(
    mut relay: Pin<&mut F>,
    is_banned: impl Fn() -> bool,
) -> impl Future<Output = Result<(), ProxyError>> {
    poll_fn(
        move |cx| if is_banned() { Poll::Ready(Err(ProxyError::Banned)) } else { relay.as_mut().poll(cx) },
    )
}
