//! The stage that compresses response bodies for the `compress` policy.
//!
//! A 304, a 206 and a response to HEAD are never compressed. Their `Vary`, and the `ETag` of a 304, must still agree with
//! the complete response, because caches update their stored copy from them (RFC 9110, sections 15.3.7 and 15.4.5).

use std::{
    sync::Arc,
    task::{Context, Poll},
};

use gogate_config::document::{Coding, Compress};
use gogate_http::{framing::bodiless, head::content, worker::error::ProxyError};
use http::{HeaderMap, HeaderValue, StatusCode, header, response};

use crate::{
    exchange::{
        body::filter::{BodyFilter, BodySize, FramePoll},
        reply::{BodyOrigin, Reply},
        stage::{Next, Stage},
        state::Exchange,
    },
    policy::compress::{self, Compressor},
};

pub(in crate::exchange) struct Compression<'a>(&'a Arc<Compress>);

#[derive(Debug)]
struct CompressionFilter {
    policy: Arc<Compress>,
    /// The best coding that the client accepts.
    coding: Option<Coding>,
    if_none_match: Option<HeaderValue>,
    compressor: Option<Box<Compressor>>,
}

impl<'a> Stage<'a> for Compression<'a> {
    fn select(exchange: &Exchange<'a>) -> Option<Self> {
        // gRPC compresses individual messages, so HTTP compression does not apply.
        exchange.request.policies?.compress().filter(|_| !exchange.context.is_grpc).map(Self)
    }

    async fn run(self, exchange: &mut Exchange<'a>, next: Next) -> Result<Reply, ProxyError> {
        let headers = &mut exchange.parts.headers;
        compress::restore_strong_etags(headers);
        let coding = compress::negotiate_content_coding(self.0, headers);
        let if_none_match = headers.get(header::IF_NONE_MATCH).cloned();
        let mut reply = next.run(exchange).await?;
        if reply.body.origin() != BodyOrigin::Generated {
            let policy = Arc::clone(self.0);
            reply.add_filter(CompressionFilter { policy, coding, if_none_match, compressor: None });
        }
        Ok(reply)
    }
}

impl BodyFilter for CompressionFilter {
    fn begin(
        &mut self,
        response::Parts { status, headers, .. }: &mut response::Parts,
        body: BodySize,
    ) -> bool {
        let length = match (*status, body) {
            (StatusCode::NOT_MODIFIED, _) => {
                self.adapt_not_modified(headers);
                return false;
            }
            (StatusCode::PARTIAL_CONTENT, _) => content::content_range(headers).map(|(_, length)| length),
            (_, BodySize::Omitted) if bodiless::may_declare_length(*status) => {
                content::declared_length(headers)
            }
            (_, BodySize::Omitted | BodySize::Exact(0)) => return false,
            (_, BodySize::Exact(length)) => return self.start(*status, headers, Some(length)),
            (_, BodySize::Unknown) => return self.start(*status, headers, None),
        };
        if compress::has_compressible_content(&self.policy, headers, length) {
            compress::add_vary(headers);
        }
        false
    }

    fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
        source: &mut dyn FnMut(&mut Context<'_>) -> FramePoll,
    ) -> FramePoll {
        let Some(compressor) = &mut self.compressor else { return source(cx) };
        if compressor.should_yield() {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        compressor.poll_frame(|| source(cx))
    }

    fn is_end_stream(&self) -> bool {
        self.compressor.as_ref().is_some_and(|compressor| compressor.is_end_of_stream())
    }
}

impl CompressionFilter {
    fn start(&mut self, status: StatusCode, headers: &mut HeaderMap, length: Option<u64>) -> bool {
        self.compressor =
            compress::start_compression(&self.policy, self.coding, status, headers, length).map(Box::new);
        self.compressor.is_some()
    }

    /// Gives a 304 the `Vary` and the `ETag` that its complete response would have.
    fn adapt_not_modified(&self, headers: &mut HeaderMap) {
        // Some services send `Content-Length: 0` with every 304.
        let length = content::declared_length(headers).filter(|length| *length > 0);
        let has_type = headers.contains_key(header::CONTENT_TYPE);
        if !compress::is_transformable(headers)
            || (has_type && !compress::has_compressible_content(&self.policy, headers, length))
        {
            return;
        }
        // A service's 304 rarely describes the content. If the client accepts a coding and still has the strong tag, the
        // complete response was not compressed.
        let is_described = has_type && length.is_some();
        if !is_described && self.coding.is_some() && self.client_has_strong_etag(headers) {
            return;
        }
        compress::add_vary(headers);
        if self.coding.is_some() {
            compress::weaken_etag(headers);
        }
    }

    fn client_has_strong_etag(&self, response: &HeaderMap) -> bool {
        let Some((tags, current)) = self.if_none_match.as_ref().zip(response.get(header::ETAG)) else {
            return false;
        };
        !current.as_bytes().starts_with(b"W/")
            && tags.as_bytes().split(|byte| *byte == b',').any(|tag| tag.trim_ascii() == current.as_bytes())
    }
}
