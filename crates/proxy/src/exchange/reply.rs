//! A response on its way back through the stages, before it is prepared for the client.

use std::{fmt, io, rc::Rc, time::Duration};

use bytes::Bytes;
use gogate_http::{
    framing::local_body::{LocalBody, LocalResponse},
    worker::{deadline::TimeLimit, error::ProxyError},
};
use http::{StatusCode, response};
use http_body::Body;

use super::{
    actions::{
        forward::{UpstreamExchange, UpstreamResponse},
        upgrade::UpgradedConnection,
    },
    body::{cache_fill::FillReader, filter::BodyFilter, upload::Upload},
};

pub(super) struct Reply {
    pub(super) head: response::Parts,
    pub(super) body: ReplyBody,
    pub(super) filters: Vec<Box<dyn BodyFilter>>,
}

pub(super) enum ReplyBody {
    Endpoint(EndpointBody),
    /// An endpoint's body that is being read into the cache.
    Filling(Box<FillReader>),
    /// The endpoint has switched to another protocol.
    Tunnel(Box<UpgradedConnection>),
    /// A file or a cached response. A 304 still has the headers that describe the content, for the filters.
    Stored(LocalBody),
    /// A route action or a policy has generated the response.
    Generated(LocalBody),
    Transformed(TransformedBody),
}

/// A body that a stage produces from another body, which it had to read before the head could be sent.
pub(super) struct TransformedBody {
    pub(super) body: Box<dyn StageBody>,
    pub(super) origin: BodyOrigin,
    /// The timeout for a client that stops reading the response.
    pub(super) limit: TimeLimit,
}

/// A body that enforces its own timeouts.
pub(super) trait StageBody: Body<Data = Bytes, Error = io::Error> + fmt::Debug + Unpin {}

impl<B: Body<Data = Bytes, Error = io::Error> + fmt::Debug + Unpin> StageBody for B {}

/// The producer of a reply, before any stage has transformed the body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BodyOrigin {
    Service,
    Stored,
    Generated,
}

/// An endpoint's body that has not been read yet.
pub(super) struct EndpointBody {
    pub(super) exchange: UpstreamExchange,
    /// The idle timeout and deadline for the response body.
    pub(super) limit: TimeLimit,
    /// The request body, which the client may still be sending.
    pub(super) upload: Option<Rc<Upload>>,
}

/// Returns the status of a reply, or the HTTP status of an error.
pub(super) fn status_of(result: &Result<Reply, ProxyError>) -> StatusCode {
    result.as_ref().map_or_else(|error| error.report_info().status, |reply| reply.head.status)
}

impl ReplyBody {
    pub(super) fn origin(&self) -> BodyOrigin {
        match self {
            Self::Endpoint(_) | Self::Filling(_) | Self::Tunnel(_) => BodyOrigin::Service,
            Self::Stored(_) => BodyOrigin::Stored,
            Self::Generated(_) => BodyOrigin::Generated,
            Self::Transformed(transformed) => transformed.origin,
        }
    }

    /// Returns the length of the body before the reply's filters, if it is known.
    pub(super) fn length(&self) -> Option<u64> {
        match self {
            Self::Endpoint(endpoint) => endpoint.exchange.pooled.data_left(),
            Self::Filling(reader) => reader.bytes_left(),
            Self::Tunnel(_) => None,
            Self::Stored(body) | Self::Generated(body) => body.length(),
            Self::Transformed(transformed) => transformed.body.size_hint().exact(),
        }
    }

    /// Returns how long the client may go without reading. `local` applies to a body that no service sends.
    pub(super) fn time_limit(&self, local: Duration) -> TimeLimit {
        match self {
            Self::Endpoint(EndpointBody { limit, .. }) | Self::Transformed(TransformedBody { limit, .. }) => {
                *limit
            }
            Self::Filling(reader) => reader.idle_timeout.into(),
            Self::Tunnel(_) | Self::Stored(_) | Self::Generated(_) => local.into(),
        }
    }
}

impl Reply {
    pub(super) fn new(head: response::Parts, body: ReplyBody) -> Self {
        Self { head, body, filters: Vec::new() }
    }

    pub(super) fn generated(response: LocalResponse) -> Self {
        let (head, body) = response.into_parts();
        Self::new(head, ReplyBody::Generated(body))
    }

    pub(super) fn stored(response: LocalResponse) -> Self {
        let (head, body) = response.into_parts();
        Self::new(head, ReplyBody::Stored(body))
    }

    /// Relays the response to a request of the gateway itself, such as the request for an error page.
    pub(super) fn from_subrequest(
        UpstreamResponse { head, exchange }: UpstreamResponse,
        limit: TimeLimit,
    ) -> Self {
        Self::new(head, ReplyBody::Endpoint(EndpointBody { exchange, limit, upload: None }))
    }

    /// Wraps the body, including the filters of later stages.
    pub(super) fn add_filter(&mut self, filter: impl BodyFilter + 'static) {
        self.filters.push(Box::new(filter));
    }
}

/// Marks a response by which a policy ends a request, in the extensions of its head. `error_service` does not replace it.
#[derive(Debug, Clone, Copy)]
pub(super) struct PolicyResponse;
