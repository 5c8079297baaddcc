//! Finds out whether an endpoint that is down responds again, without losing a client's request.
//!
//! Only a request can show that, and a client that sends all requests from one port would lose them all for a whole timeout. The
//! endpoint therefore receives a copy of one request, and its response is discarded.

use std::{
    cell::RefCell,
    time::{Duration, Instant},
};

use gogate_http::worker::error::ProxyError;
use tokio::{io::Interest, task::JoinSet};

use super::link::Link;

/// The most trials of one listener on one worker. The trials of endpoints that are skipped become due again.
const TRIALS_MAX: usize = 64;

/// The running trials, which end when this value is dropped.
#[derive(Default)]
pub(super) struct Trials(RefCell<JoinSet<()>>);

impl Trials {
    /// Sends a copy of a request, and waits for the response in the background.
    pub(super) fn start(&self, link: Link, datagram: &[u8], timeout: Duration) {
        let mut tasks = self.0.borrow_mut();
        while tasks.try_join_next().is_some() {}
        if tasks.len() < TRIALS_MAX && link.send(datagram, 1, Instant::now()).is_ok() {
            link.only_datagram.take();
            link.endpoint.release_capacity();
            tasks.spawn_local(await_response(link, timeout));
        }
    }
}

async fn await_response(link: Link, timeout: Duration) {
    let ready = link.socket.ready(Interest::READABLE | Interest::ERROR);
    let error = match tokio::time::timeout(timeout, ready).await {
        Ok(Ok(ready)) if !ready.is_error() => return link.record_response(Instant::now()),
        Ok(_) if link.skip_address() => return,
        Ok(_) => ProxyError::ConnectFailed,
        Err(_) => ProxyError::UpstreamTimeout,
    };
    // The failed trial of an outage must not eject the endpoint. The outage would expire during the ejection, and clients would
    // then be sent to the endpoint.
    if link.endpoint.is_breaker_trial() {
        link.endpoint.settle_error(&error);
    } else if error == ProxyError::ConnectFailed {
        link.endpoint.record_outage(error.report_info().detail);
    }
}
