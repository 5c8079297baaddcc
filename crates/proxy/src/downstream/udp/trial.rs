//! Finds out whether an endpoint that is down works again, while the clients' datagrams go to another endpoint.
//!
//! An endpoint that must respond receives a copy of one request, and its response is discarded. Any other endpoint only has to stop
//! refusing datagrams. It receives empty datagrams, so that no message is duplicated.

use std::{
    cell::RefCell,
    net::SocketAddr,
    rc::Rc,
    time::{Duration, Instant},
};

use gogate_http::worker::error::ProxyError;
use tokio::{io::Interest, task::JoinSet};

use super::{
    backlog::copy_datagram,
    link::Link,
    rules::{ResponseTimeouts, Rules},
    socket::local_drop_reason,
};
use crate::{
    exchange::server::Server,
    upstream::{LocalUpstream, SelectedEndpoint},
};

/// The most trials of one listener on one worker. The trials of endpoints that are skipped become due again.
const TRIALS_MAX: usize = 64;
/// Linux sends a peer about one ICMP error in this time, for all ports together.
const ICMP_INTERVAL: Duration = Duration::from_secs(1);
/// The number of empty datagrams that an endpoint must accept. One would not suffice, because its refusal may be suppressed.
const UNREFUSED_ATTEMPTS_MIN: usize = 4;

/// The running trials, which end when this value is dropped.
#[derive(Default)]
pub(super) struct Trials(RefCell<JoinSet<()>>);

/// Returns whether a trial may accompany a datagram that goes to another endpoint of `upstream`.
pub(super) fn may_accompany(rules: &Rules<'_>, upstream: &LocalUpstream) -> bool {
    // If no endpoint responds, the protocol may be one-way despite `responses`, and a copy would be a duplicate.
    !rules.requires_responses() || upstream.has_ever_responded()
}

impl Trials {
    /// Starts a trial for the listener at the address `listener`, unless too many trials are running.
    pub(super) fn start(
        &self,
        server: &Rc<Server>,
        listener: SocketAddr,
        rules: &Rules<'_>,
        upstream: &Rc<LocalUpstream>,
        suspect: SelectedEndpoint,
        datagram: &[u8],
    ) {
        let mut tasks = self.0.borrow_mut();
        while tasks.try_join_next().is_some() {}
        if tasks.len() >= TRIALS_MAX {
            return;
        }
        let request = match ResponseTimeouts::new(rules.datagrams, upstream) {
            Some(timeouts) => {
                let Some(copy) = copy_datagram(datagram) else { return };
                Some((copy, timeouts.overdue))
            }
            None => None,
        };
        suspect.release_capacity();
        let (server, upstream) = (Rc::clone(server), Rc::clone(upstream));
        tasks.spawn_local(async move {
            let deadline = server.worker.deadlines.add();
            let Ok(link) = Link::connect(&server, listener, &upstream, suspect, &deadline).await else {
                return;
            };
            let result = match request {
                Some((copy, timeout)) => exchange(&link, &copy, timeout).await,
                None => check_acceptance(&link).await,
            };
            if let Err(error) = result {
                record_failure(&link, &error);
            }
        });
    }
}

/// Sends a datagram, and records the response if it arrives within `timeout`.
async fn exchange(link: &Link, datagram: &[u8], timeout: Duration) -> Result<(), ProxyError> {
    if let Err(error) = link.send(datagram, 1, Instant::now()) {
        // A local failure ends the trial without a result.
        return if local_drop_reason(&error).is_some() { Ok(()) } else { Err(ProxyError::ConnectFailed) };
    }
    match tokio::time::timeout(timeout, link.socket.ready(Interest::READABLE | Interest::ERROR)).await {
        Ok(Ok(ready)) if !ready.is_error() => {
            link.record_response(Instant::now());
            Ok(())
        }
        Ok(_) => Err(ProxyError::ConnectFailed),
        Err(_) => Err(ProxyError::UpstreamTimeout),
    }
}

/// Records that the endpoint works if it refuses none of several empty datagrams. The pauses are random, so that the trials of
/// one machine's ports do not keep competing for the same ICMP error.
async fn check_acceptance(link: &Link) -> Result<(), ProxyError> {
    let jitter = || ICMP_INTERVAL.mul_f64(rand::random_range(0.0..0.5));
    let state = &link.endpoint.endpoint().state;
    let last_error_ms = state.last_error_ms();
    tokio::time::sleep(jitter()).await;
    for _ in 0..UNREFUSED_ATTEMPTS_MIN {
        let result = exchange(link, &[], ICMP_INTERVAL + jitter()).await;
        if !matches!(result, Err(ProxyError::UpstreamTimeout)) {
            return result;
        }
        // Another socket has received a refusal in the meantime.
        if state.last_error_ms() != last_error_ms {
            return Ok(());
        }
    }
    link.confirm(Instant::now());
    Ok(())
}

fn record_failure(link: &Link, error: &ProxyError) {
    let is_refused = *error == ProxyError::ConnectFailed;
    if is_refused && link.skip_address() {
        return;
    }
    link.endpoint.record_missed_datagram();
    // The failed trial of an outage must not eject the endpoint. The outage would expire during the ejection, and clients would
    // then be sent to the endpoint.
    if link.endpoint.is_breaker_trial() {
        link.endpoint.settle_error(error);
    } else if is_refused {
        link.endpoint.record_refused_trial();
    }
}
