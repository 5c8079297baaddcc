//! Selects the endpoint of a session, and opens a link to it.

use std::{rc::Rc, time::Instant};

use gogate_config::document::{Balance, HashOn};
use gogate_http::worker::{deadline::Deadline, error::ProxyError};

use super::{
    link::{ADDRESSES_MAX, Link},
    rules::Rules,
    session::Session,
    trial,
};
use crate::upstream::{EndpointQuery, LocalUpstream, SelectedEndpoint, balance::hash_client};

/// The most endpoints that a session tries in a row without receiving a response.
const ATTEMPTS_MAX: usize = 3;

/// The failed attempts of a session since an endpoint last accepted it.
#[derive(Default)]
pub(super) struct Attempts {
    /// The ids of the endpoints that the session avoids.
    pub(super) tried: Vec<u64>,
    /// The number of times that the session has gone on to another address of the same endpoint.
    skipped_addresses: usize,
}

impl Session {
    /// Opens a link for the queued datagrams, possibly in place of a link that was `refused`. Returns `None` if the listener has
    /// closed, or if the datagrams were sent on the link of another session.
    pub(super) async fn open_link(
        &self,
        refused: Option<Rc<Link>>,
        attempts: &mut Attempts,
        deadline: &Deadline,
    ) -> Result<Option<Rc<Link>>, ProxyError> {
        let view = self.sessions.server.view();
        let Some(rules) = self.sessions.rules(&view) else { return Ok(None) };
        let mut failure = None;
        let previous = refused.as_ref().and_then(|link| rules.upstream_of(link));
        if let Some(link) = refused {
            let id = link.endpoint.id();
            let may_continue = attempts.skipped_addresses < ADDRESSES_MAX && link.skip_address();
            let endpoint = link.endpoint.take_over_with_trial();
            drop(link);
            if let Some(upstream) = previous.filter(|_| may_continue) {
                attempts.skipped_addresses += 1;
                if let Ok(link) = self.connect(upstream, endpoint, deadline).await
                    && self.has_backlog()
                {
                    return Ok(Some(Rc::new(link)));
                }
            } else {
                endpoint.settle_error(&ProxyError::ConnectFailed);
            }
            attempts.tried.push(id);
            failure = Some(ProxyError::ConnectFailed);
        }
        // A link that sends nothing is never refused, so it would make a dead endpoint look alive.
        if !self.has_backlog() {
            return failure.map_or(Ok(None), Err);
        }
        // A retry stays in its service while that has other endpoints, so that refusals do not distort the weights of a split.
        if let Some(upstream) = previous {
            match self.select(&rules, upstream, &mut attempts.tried, failure, deadline).await {
                Ok(link) => return Ok(link),
                Err(error) => failure = Some(error),
            }
        }
        let upstream = &view.upstreams[rules.split.next_upstream().ok_or(ProxyError::NoEndpoint)?];
        self.select(&rules, upstream, &mut attempts.tried, failure, deadline).await
    }

    /// Opens a link to an endpoint that is not in `tried`. `failure` is the error of the previous attempt.
    async fn select(
        &self,
        rules: &Rules<'_>,
        upstream: &Rc<LocalUpstream>,
        tried: &mut Vec<u64>,
        mut failure: Option<ProxyError>,
        deadline: &Deadline,
    ) -> Result<Option<Rc<Link>>, ProxyError> {
        if let Some(record) = &self.record {
            record.set_service(&upstream.plan.name);
        }
        let hashes_client =
            matches!(upstream.plan.service.balance, Balance::ConsistentHash(HashOn::ClientIp));
        let hash = hashes_client.then(|| hash_client(self.path.client.ip().to_canonical()));
        let choose = |tried: &[u64]| {
            upstream.choose(&EndpointQuery {
                hash,
                tried,
                is_stream: true,
                ..EndpointQuery::any(Instant::now())
            })
        };
        while tried.len() < ATTEMPTS_MAX {
            let mut endpoint = match choose(tried.as_slice()) {
                Ok(endpoint) => endpoint,
                // An endpoint that has only missed a response is better than none.
                Err(_) if failure.is_none() && !tried.is_empty() => {
                    tried.clear();
                    continue;
                }
                Err(refusal) => return Err(failure.unwrap_or_else(|| refusal.into())),
            };
            if (endpoint.was_down() || endpoint.is_breaker_trial())
                && let Ok(working) = choose(&[endpoint.id()])
                && !working.was_down()
                && trial::may_accompany(rules, upstream)
                && let Some(datagram) = self.backlog.borrow().front()
            {
                let suspect = std::mem::replace(&mut endpoint, working);
                self.sessions.start_trial(rules, upstream, suspect, datagram);
            }
            if failure.is_some() {
                upstream.metrics.count_retry("connect");
            }
            if let Some(record) = &self.record {
                record.record_attempt(&endpoint.endpoint().address);
            }
            if rules.datagrams.responses == Some(0)
                && self.sessions.shared_link(&endpoint).is_some_and(|link| self.send_backlog(&link, 0))
            {
                return Ok(None);
            }
            let id = endpoint.id();
            match self.connect(upstream, endpoint, deadline).await {
                Ok(link) => return Ok(Some(Rc::new(link))),
                Err(error) => failure = Some(error),
            }
            tried.push(id);
        }
        Err(failure.unwrap_or(ProxyError::NoEndpoint))
    }

    async fn connect(
        &self,
        upstream: &LocalUpstream,
        endpoint: SelectedEndpoint,
        deadline: &Deadline,
    ) -> Result<Link, ProxyError> {
        Link::connect(
            &self.sessions.server,
            self.sessions.listener.node.address,
            upstream,
            endpoint,
            deadline,
        )
        .await
    }
}
