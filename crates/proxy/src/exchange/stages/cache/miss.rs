//! Handles the service's response to a request that the cache could not answer.

use std::{sync::Arc, time::Instant};

use bytes::Bytes;
use gogate_http::{framing::local_body::LocalBody, head::content, worker::error::ProxyError};
use http::{Method, Response, StatusCode, response};

use super::{
    refresh::Refresh,
    storing::{self, FetchedBody},
};
use crate::{
    cache::{
        conditional::{adapt_to_request, is_not_modified, not_modified_response},
        response::{FetchRequest, StoredResponse},
        status::CacheStatus,
        store::Fetch,
    },
    exchange::{
        actions::{forward::UpstreamResponse, waiting},
        record::provenance::Responder,
        reply::{EndpointBody, Reply, ReplyBody},
        state::Exchange,
    },
    upstream::LocalUpstream,
};

pub(super) struct Miss {
    /// The request with the client's own validators and range.
    pub(super) request: Arc<FetchRequest>,
    pub(super) status: CacheStatus,
    /// The permission to store the response, if the request can produce a complete one.
    pub(super) fetch: Option<Box<Fetch>>,
    pub(super) validators: Validators,
    /// The request for the complete response, if the client has requested a range.
    pub(super) completion: Option<Refresh>,
    /// The request that waits for `timeouts.hold` in place of a client who receives a stale response.
    pub(super) held_refresh: Option<Refresh>,
}

/// The origin of the validators that the service receives.
pub(super) enum Validators {
    Client,
    /// The client's validators were removed, in order to obtain a response that can be stored.
    None,
    Stale(Arc<StoredResponse>),
}

impl Miss {
    /// Updates the cache with the result of the later stages, and returns the client's reply.
    pub(super) fn finish(
        self,
        result: Result<Reply, ProxyError>,
        upstream: &LocalUpstream,
        exchange: &mut Exchange<'_>,
    ) -> (CacheStatus, Result<Reply, ProxyError>) {
        let has_failed = !matches!(&result, Ok(reply) if !reply.head.status.is_server_error());
        let fallback = if has_failed { self.stale_fallback(exchange) } else { None };
        let has_skipped_hold = fallback.is_some() && result.as_ref().is_err_and(is_unavailable);
        let (status, result) = match (result, fallback) {
            (Ok(Reply { head, body: ReplyBody::Endpoint(body), filters }), None) if filters.is_empty() => {
                let (status, reply) = self.accept(head, body, upstream, exchange);
                return (status, Ok(reply));
            }
            (result, None) => (self.status, result),
            (_, Some(stale)) => {
                exchange.context.record.unmark_for_failure_log();
                (CacheStatus::StaleAfterError, Ok(from_memory(stale, Responder::StaleCache, exchange)))
            }
        };
        if let Some(fetch) = self.fetch.filter(|_| has_failed) {
            fetch.fail();
        }
        if let Some(refresh) = self.held_refresh.filter(|_| has_skipped_hold) {
            hold_in_background(refresh, &self.request, exchange);
        }
        (status, result)
    }

    /// Repeats the lookup, because the stale response may have been purged during the request.
    fn stale_fallback(&self, exchange: &Exchange<'_>) -> Option<Response<Bytes>> {
        let (cache, now) = (exchange.client.server.node.cache(), Instant::now());
        let mut response = cache.look_up_after_error(&self.request, now)?.to_response(now);
        adapt_to_request(&mut response, &self.request.headers, exchange.parts.method == Method::HEAD);
        Some(response)
    }

    fn accept(
        mut self,
        head: response::Parts,
        body: EndpointBody,
        upstream: &LocalUpstream,
        exchange: &mut Exchange<'_>,
    ) -> (CacheStatus, Reply) {
        self.complete_range(&head, &body, exchange);
        let Some(fetch) = self.fetch else {
            return (self.status, Reply::new(head, ReplyBody::Endpoint(body)));
        };
        let EndpointBody { exchange: connection, limit, upload } = body;
        if let (Validators::Stale(stale), StatusCode::NOT_MODIFIED) = (&self.validators, head.status) {
            let mut renewed =
                storing::renew(*fetch, stale, UpstreamResponse { head, exchange: connection }, upstream);
            adapt_to_request(&mut renewed, &self.request.headers, false);
            return (CacheStatus::Revalidated, from_memory(renewed, Responder::Cache, exchange));
        }
        let (status, headers) = storing::as_complete_response(&head, &connection);
        let client_has_response = !matches!(self.validators, Validators::Client)
            && is_not_modified(&self.request.headers, status, &headers);
        let body = match storing::offer(fetch, status, &headers, connection, upstream, limit.time) {
            _ if client_has_response => {
                return (
                    self.status,
                    from_memory(not_modified_response(headers), Responder::Cache, exchange),
                );
            }
            FetchedBody::Filling(body) => ReplyBody::Filling(Box::new(body)),
            FetchedBody::NotStored(exchange) => ReplyBody::Endpoint(EndpointBody { exchange, limit, upload }),
        };
        (self.status, Reply::new(head, body))
    }

    /// Fetches the complete response in the background, if the client's response will not be stored although the complete
    /// one could be.
    fn complete_range(&mut self, head: &response::Parts, body: &EndpointBody, exchange: &Exchange<'_>) {
        let Some(completion) = self.completion.take() else { return };
        let (status, headers) = storing::as_complete_response(head, &body.exchange);
        let length = match status {
            StatusCode::PARTIAL_CONTENT => content::content_range(&headers).map(|(_, length)| length),
            StatusCode::OK if self.fetch.is_none() => Some(body.exchange.pooled.data_left().unwrap_or(0)),
            _ => None,
        };
        let cache = exchange.client.server.node.cache();
        if length.is_some_and(|length| cache.claim_completion(&self.request, &headers, length))
            && let Some(fetch) = self.fetch.take().or_else(|| cache.begin_refresh(&self.request))
        {
            completion.start(fetch, exchange.client, self.request.headers.clone());
        }
    }
}

/// Returns whether `timeouts.hold` lets a request wait after this error.
fn is_unavailable(error: &ProxyError) -> bool {
    waiting::is_temporary(error)
        || matches!(error, ProxyError::NoEndpoint | ProxyError::NoHealthyEndpoint | ProxyError::BreakerOpen)
}

/// Lets one background request for each stale response wait for the service, so that an autoscaler sees a held request. Its outcome
/// counts for rollouts instead of the client's failed attempt, because a restart within `timeouts.hold` is not an error.
fn hold_in_background(refresh: Refresh, request: &Arc<FetchRequest>, exchange: &mut Exchange<'_>) {
    exchange.context.record.settlement.last_attempt = None;
    if let Some(fetch) = exchange.client.server.node.cache().begin_refresh(request) {
        fetch.report_outage();
        refresh.counted_in(&exchange.context.record.metrics).start(
            fetch,
            exchange.client,
            request.headers.clone(),
        );
    }
}

fn from_memory(response: Response<Bytes>, responder: Responder, exchange: &mut Exchange<'_>) -> Reply {
    exchange.context.record.set_responder(responder);
    Reply::stored(response.map(LocalBody::Full))
}
