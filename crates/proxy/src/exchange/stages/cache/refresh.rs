//! Fetches a response in the background, for `stale-while-revalidate` or because a client has requested only a part.

use std::{rc::Rc, sync::Arc, time::Duration};

use gogate_config::document::Retries;
use gogate_http::worker::metrics::RouteMetrics;
use http::{HeaderMap, Method, StatusCode, Uri};

use super::storing::{self, FetchedBody};
use crate::{
    cache::{conditional::make_unconditional, response::StoredResponse, store::Fetch},
    exchange::{
        actions::forward::{ForwardOptions, UpstreamResponse, forward},
        client::Client,
        record::Record,
        state::Exchange,
    },
    upstream::{
        LocalUpstream, body::RequestBody, fastcgi::variables::CgiContext, outcome::Outcome,
        outgoing::OutgoingRequest,
    },
};

/// The parts of a client's request from which the background request is made.
pub(super) struct Refresh {
    stale: Option<Arc<StoredResponse>>,
    upstream: Rc<LocalUpstream>,
    /// The route's counters, if the result counts as an outcome of the service.
    metrics: Option<Rc<RouteMetrics>>,
    target: Uri,
    cgi: CgiContext,
    hash: Option<u64>,
    retries: Option<Retries>,
    route_timeout: Option<Duration>,
    response_timeout: Duration,
    idle: Duration,
}

impl Refresh {
    pub(super) fn new(
        exchange: &mut Exchange<'_>,
        upstream: &Rc<LocalUpstream>,
        stale: Option<Arc<StoredResponse>>,
    ) -> Self {
        let ForwardOptions { hash, retries, response_timeout, idle, .. } = exchange.forward_options(upstream);
        Self {
            stale,
            upstream: Rc::clone(upstream),
            metrics: None,
            target: exchange.request.uri.clone(),
            cgi: exchange.cgi_context(),
            hash,
            retries: retries.cloned(),
            route_timeout: exchange.request.route.timeout,
            response_timeout,
            idle,
        }
    }

    /// Reports the result to the analysis of changes and canaries, because no client notices a failure.
    pub(super) fn counted_in(self, metrics: &Rc<RouteMetrics>) -> Self {
        Self { metrics: Some(Rc::clone(metrics)), ..self }
    }

    /// Sends the request in a task that is bounded by the route's timeouts.
    pub(super) fn start(self, fetch: Box<Fetch>, client: &Client, mut headers: HeaderMap) {
        make_unconditional(&mut headers);
        if let Some(stale) = &self.stale {
            stale.head.add_validators(&mut headers);
        }
        let (scratch, transport) = (&client.worker.buffers.scratch, &self.upstream.plan.transport);
        let mut request = OutgoingRequest::new(
            Method::GET,
            &self.target,
            &headers,
            None,
            RequestBody::None,
            scratch,
            transport,
        );
        request.set_cgi_context(|| self.cgi.clone());
        // The task needs a timer of its own, because it outlives the client's request.
        let record = Record::for_background_request(client.clone_for_stream());
        tokio::task::spawn_local(async move {
            let options = ForwardOptions {
                hash: self.hash,
                retries: self.retries.as_ref(),
                idle: self.idle,
                until: self.route_timeout.map(|timeout| record.started + timeout),
                ..ForwardOptions::for_subrequest(&self.upstream, self.response_timeout, None)
            };
            let outcome =
                match forward(record.client(), &self.upstream, &mut request, &options, &record).await {
                    Ok(response) => {
                        let announced = Outcome::of_http_status(response.head.status);
                        let is_truncated = match self.update_cache(fetch, response) {
                            Some(FetchedBody::Filling(body)) => body.is_truncated().await,
                            _ => false,
                        };
                        if is_truncated { Outcome::FailedAfterOutput } else { announced }
                    }
                    Err(error) => {
                        fetch.fail();
                        Outcome::of_error(&error)
                    }
                };
            if let Some(metrics) = &self.metrics {
                record.client().worker.metrics.count_outcome(
                    metrics,
                    outcome.consequences().rollouts,
                    record.started.elapsed(),
                );
            }
        });
    }

    fn update_cache(&self, fetch: Box<Fetch>, response: UpstreamResponse) -> Option<FetchedBody> {
        response.exchange.selected.count(response.head.status);
        match (response.head.status, &self.stale) {
            (status, _) if status.is_server_error() => fetch.fail(),
            (StatusCode::NOT_MODIFIED, Some(stale)) => {
                drop(storing::renew(*fetch, stale, response, &self.upstream));
            }
            _ => {
                let (status, headers) = storing::as_complete_response(&response.head, &response.exchange);
                return Some(storing::offer(
                    fetch,
                    status,
                    &headers,
                    response.exchange,
                    &self.upstream,
                    self.idle,
                ));
            }
        }
        None
    }
}
