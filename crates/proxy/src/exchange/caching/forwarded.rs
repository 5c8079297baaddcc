//! Handles the service's response to a request that the cache could not answer.

use std::{rc::Rc, sync::Arc, time::Instant};

use bytes::Bytes;
use gogate_http::{
    framing::local_body::LocalBody,
    worker::{deadline::TimeLimit, error::ProxyError},
};
use http::{HeaderMap, Response, StatusCode};

use super::storing::{self, FetchedBody};
use crate::{
    cache::{
        conditional::{adapt_to_request, is_not_modified, not_modified_response},
        response::{FetchRequest, StoredResponse},
        status::CacheStatus,
        store::{Fetch, ResponseCache},
    },
    exchange::{
        forward::UpstreamResponse,
        record::Record,
        response::{EndpointResponse, Outcome},
        upload::Upload,
    },
};

/// The cache's interest in a request that is forwarded to the service.
pub(in crate::exchange) enum ForwardedRequest {
    Bypass,
    /// The request has an unsafe method, so its success invalidates this URL (RFC 9111, section 4.4).
    Modification(String),
    Miss(Miss),
}

pub(in crate::exchange) struct Miss {
    /// The request with the client's own validators and range.
    pub(super) request: Arc<FetchRequest>,
    pub(super) is_head: bool,
    pub(super) status: CacheStatus,
    /// The permission to store the response, if the request can produce a complete one.
    pub(super) fetch: Option<Box<Fetch>>,
    pub(super) validators: Validators,
}

/// The origin of the validators that the service receives.
pub(super) enum Validators {
    Client,
    /// The client's validators were removed, in order to obtain a response that can be stored.
    None,
    Stale(Arc<StoredResponse>),
}

impl ForwardedRequest {
    /// Updates the cache and builds the outcome. The headers in `personal`, such as a sticky cookie, are added
    /// for this client only.
    pub(in crate::exchange) fn finish(
        self,
        response: Result<UpstreamResponse, ProxyError>,
        personal: &HeaderMap,
        limit: TimeLimit,
        upload: Option<Rc<Upload>>,
        record: &mut Record,
    ) -> Result<Outcome, ProxyError> {
        let response = response.and_then(|response| match response.head.status {
            StatusCode::SWITCHING_PROTOCOLS => Err(ProxyError::UpstreamMalformed),
            _ => Ok(response),
        });
        let cache = Arc::clone(record.client().server.node.cache());
        let (status, mut outcome) = match self {
            Self::Miss(miss) => miss.finish(&cache, response, limit, record),
            Self::Bypass => {
                (CacheStatus::Bypass, response.map(|response| relay(response, limit, upload, record)))
            }
            Self::Modification(url) => {
                if response.as_ref().is_ok_and(|response| response.head.status < StatusCode::BAD_REQUEST) {
                    cache.invalidate(&url);
                }
                (
                    CacheStatus::UncacheableMethod,
                    response.map(|response| relay(response, limit, upload, record)),
                )
            }
        };
        record.metrics.count_cache_result(status.metric_label());
        if let Ok(headers) = outcome.as_mut().map(Outcome::headers_mut) {
            status.add_to(headers);
            for (name, value) in personal {
                headers.append(name, value.clone());
            }
        }
        outcome
    }
}

impl Miss {
    fn finish(
        self,
        cache: &ResponseCache,
        response: Result<UpstreamResponse, ProxyError>,
        limit: TimeLimit,
        record: &mut Record,
    ) -> (CacheStatus, Result<Outcome, ProxyError>) {
        let has_failed = !matches!(&response, Ok(response) if !response.head.status.is_server_error());
        let fallback = if has_failed { self.stale_fallback(cache) } else { None };
        let (status, outcome) = match (response, fallback) {
            (Ok(response), None) => {
                let (status, outcome) = self.accept(response, limit, record);
                return (status, Ok(outcome));
            }
            (Err(error), None) => (self.status, Err(error)),
            (response, Some(stale)) => {
                if let Ok(UpstreamResponse { head, exchange }) = response {
                    exchange.selected.count(head.status);
                }
                record.unmark_for_failure_log();
                (CacheStatus::StaleAfterError, Ok(from_memory(stale)))
            }
        };
        if let Some(fetch) = self.fetch {
            fetch.fail();
        }
        (status, outcome)
    }

    /// Repeats the lookup, because the stale response may have been purged during the request.
    fn stale_fallback(&self, cache: &ResponseCache) -> Option<Response<Bytes>> {
        let now = Instant::now();
        let stored = cache.look_up(&self.request.key, &self.request.selector()).ok()?;
        let mut response = stored.head.freshness.is_usable_on_error(now).then(|| stored.to_response(now))?;
        adapt_to_request(&mut response, &self.request.headers, self.is_head);
        Some(response)
    }

    fn accept(
        self,
        response: UpstreamResponse,
        limit: TimeLimit,
        record: &mut Record,
    ) -> (CacheStatus, Outcome) {
        let Some(fetch) = self.fetch else { return (self.status, relay(response, limit, None, record)) };
        if let (Validators::Stale(stale), StatusCode::NOT_MODIFIED) = (&self.validators, response.head.status)
        {
            response.exchange.selected.count(response.head.status);
            let mut renewed = storing::renew(*fetch, stale, response);
            adapt_to_request(&mut renewed, &self.request.headers, self.is_head);
            return (CacheStatus::Revalidated, from_memory(renewed));
        }
        let UpstreamResponse { head, exchange } = response;
        record.set_serving_endpoint(&exchange.selected);
        let client_has_response = !matches!(self.validators, Validators::Client)
            && is_not_modified(&self.request.headers, head.status, &head.headers);
        let outcome = match storing::offer(fetch, &head, exchange, limit.time) {
            _ if client_has_response => {
                from_memory(not_modified_response(storing::end_to_end_headers(&head)))
            }
            FetchedBody::Filling(body) => Outcome::Filling(head, Box::new(body)),
            FetchedBody::NotStored(exchange) => {
                Outcome::Endpoint(EndpointResponse { head, exchange, limit, upload: None })
            }
        };
        (self.status, outcome)
    }
}

fn relay(
    response: UpstreamResponse,
    limit: TimeLimit,
    upload: Option<Rc<Upload>>,
    record: &mut Record,
) -> Outcome {
    let UpstreamResponse { head, exchange } = response;
    record.set_serving_endpoint(&exchange.selected);
    Outcome::Endpoint(EndpointResponse { head, exchange, limit, upload })
}

fn from_memory(response: Response<Bytes>) -> Outcome {
    Outcome::Cached(response.map(LocalBody::Full))
}
