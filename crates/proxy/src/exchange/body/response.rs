//! Streams, filters and counts the response body for a client.
//!
//! Without the spool, a body is read no faster than the client receives it. If the endpoint aborts the body, the client sees an
//! error too, except that a gRPC call always ends with a status.

use std::{
    io::ErrorKind,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use gogate_http::{
    framing::{field_lines::FieldLines, local_body::LocalBody, response::ResponsePart},
    head::{grpc, headers},
    net::{body_pipe::BodyPipe, file_body::FileBody},
    worker::{
        deadline::{TimeLimit, WaitTimer},
        error::ProxyError,
    },
};
use http::{HeaderMap, response};
use http_body::{Body, Frame, SizeHint};
use http_body_util::combinators::UnsyncBoxBody;

use super::{
    cache_fill::{FillReader, FillStep},
    filter::{BodyFailure, BodyFilter, BodySize, FramePoll, poll_filtered},
    grpc_web::GrpcWeb,
    upload::Upload,
};
use crate::{
    auth::recovery,
    exchange::{
        actions::forward::UpstreamExchange,
        client::Client,
        context::RequestContext,
        record::{self, Record},
        reply::{EndpointBody, ReplyBody, StageBody, TransformedBody},
    },
    policy::ResponsePolicies,
    spool::SpooledResponse,
    upstream::{
        connection::Connection,
        outcome::{Outcome, Status},
        outgoing::ResponseError,
    },
};

/// The body of a response. It is always boxed, because it is large and is moved often.
#[derive(Debug)]
pub(crate) struct ResponseBody {
    /// Unparsed response header lines, which are copied directly to an HTTP/1 client to avoid building a
    /// `HeaderMap`.
    pub(crate) lines: Option<FieldLines>,
    /// Whether the response has no body, as with HEAD or 304. Every protocol then sends only the head.
    pub(crate) is_omitted: bool,
    content: BodySource,
    client: Rc<Client>,
    /// Whether this is a gRPC response, which must end with trailers even after an error.
    is_grpc: bool,
    /// The encoding to which frames are translated for a gRPC-Web client.
    web: Option<GrpcWeb>,
    filters: Vec<Box<dyn BodyFilter>>,
    /// Writes the request's metrics and access log entry when the body is dropped. It is `None` after an
    /// upgrade, because the tunnel owns the record.
    record: Option<Record>,
    /// Holds the `max_in_flight` permits until the body is dropped.
    _policies: Option<Box<ResponsePolicies>>,
}

/// The body of a reply with its filters, which a stage reads itself. Nothing is counted for it.
#[derive(Debug, Default)]
pub(in crate::exchange) struct DetachedBody(Option<Box<ResponseBody>>);

#[derive(Debug)]
enum BodySource {
    Full(Option<Bytes>),
    File(Box<FileBody>),
    Stream(UnsyncBoxBody<Bytes, std::io::Error>),
    /// An endpoint's body. `exchange` becomes `None` when the body is complete.
    Endpoint {
        exchange: Option<UpstreamExchange>,
        limit: TimeLimit,
        wait: WaitTimer,
        /// The request body. Its progress restarts the idle timeout of the response.
        upload: Option<Rc<Upload>>,
    },
    /// An endpoint's body that is being read into the cache.
    Fill(Box<FillReader>),
    /// A body that a stage produces, and how long the client may go without reading it.
    Stage(Box<dyn StageBody>, TimeLimit),
    /// The body was aborted with this error.
    Broken(ErrorKind),
    /// Trailers that the gateway generates for a gRPC call that ended without a status.
    Status(Option<HeaderMap>),
}

impl ResponseBody {
    #[inline]
    fn new(
        content: BodySource,
        client: &Rc<Client>,
        record: Option<Record>,
        policies: Option<Box<ResponsePolicies>>,
    ) -> Box<Self> {
        let client = Rc::clone(client);
        Box::new(Self {
            lines: None,
            is_omitted: false,
            content,
            client,
            is_grpc: false,
            web: None,
            filters: Vec::new(),
            record,
            _policies: policies,
        })
    }

    /// Wraps a body that the gateway has generated.
    pub(crate) fn from_local_body(
        body: LocalBody,
        client: &Rc<Client>,
        context: RequestContext,
    ) -> Box<Self> {
        Self::new(body.into(), client, Some(context.record), context.policies)
    }

    pub(in crate::exchange) fn from_transformed(
        transformed: TransformedBody,
        client: &Rc<Client>,
        context: RequestContext,
    ) -> Box<Self> {
        let has_ended = transformed.body.is_end_stream();
        let content = BodySource::Stage(transformed.body, transformed.limit);
        let mut body = Self::new(content, client, Some(context.record), context.policies);
        body.is_grpc = context.is_grpc;
        if has_ended {
            body.finish_upstream_exchange(false);
        }
        body
    }

    /// Returns the empty body of a response that opens a tunnel.
    pub(crate) fn empty(client: &Rc<Client>) -> Box<Self> {
        Self::new(BodySource::Full(None), client, None, None)
    }

    /// Wraps an endpoint's body, with `limit` as its idle timeout and deadline.
    pub(crate) fn from_endpoint(
        exchange: UpstreamExchange,
        limit: TimeLimit,
        upload: Option<Rc<Upload>>,
        client: &Rc<Client>,
        context: RequestContext,
    ) -> Box<Self> {
        let wait = WaitTimer::default();
        let content = BodySource::Endpoint { exchange: Some(exchange), limit, wait, upload };
        let mut body = Self::new(content, client, Some(context.record), context.policies);
        body.is_grpc = context.is_grpc;
        if body.is_end_stream() {
            body.finish_upstream_exchange(false);
        }
        body
    }

    pub(crate) fn from_fill(
        reader: Box<FillReader>,
        client: &Rc<Client>,
        mut context: RequestContext,
    ) -> Box<Self> {
        let content = if reader.bytes_left() == Some(0) {
            context.record.record_end_reason(record::COMPLETE_REASON);
            BodySource::Full(None)
        } else {
            BodySource::Fill(reader)
        };
        Self::new(content, client, Some(context.record), context.policies)
    }

    pub(crate) fn with_grpc_web(mut self: Box<Self>, web: Option<GrpcWeb>) -> Box<Self> {
        self.web = web;
        self
    }

    /// Lets each filter adapt `head`, and keeps the filters that transform the body.
    pub(in crate::exchange) fn begin_filters(
        &mut self,
        mut filters: Vec<Box<dyn BodyFilter>>,
        head: &mut response::Parts,
    ) {
        let mut size = match self.size_hint().exact() {
            _ if self.is_omitted => BodySize::Omitted,
            length => length.map_or(BodySize::Unknown, BodySize::Exact),
        };
        filters.retain_mut(|filter| {
            let is_active = filter.begin(head, size) && size != BodySize::Omitted;
            if is_active {
                size = BodySize::Unknown;
            }
            is_active
        });
        self.filters = filters;
    }

    /// Returns the value for `Content-Length`, or `None` if the body is omitted or its length is unknown.
    pub(crate) fn sent_length(&self) -> Option<u64> {
        self.size_hint().exact().filter(|_| !self.is_omitted)
    }

    /// Returns the file of this body if it can be sent with `sendfile`, and the record that counts its bytes.
    pub(crate) fn as_sendable_file(&mut self) -> Option<(&mut FileBody, &mut Record)> {
        match &mut self.content {
            BodySource::File(file) if file.supports_sendfile() && self.filters.is_empty() => {
                Some((&mut **file, self.record.as_mut()?))
            }
            _ => None,
        }
    }

    /// Returns whether the body passes unchanged from an unencrypted HTTP/1 connection, so that [`Self::splice_into`] can move it.
    pub(crate) fn is_spliceable(&mut self) -> bool {
        // A body that a filter changes has no known length.
        if self.sent_length().is_none() || self.is_grpc || self.client.spools_response.get() {
            return false;
        }
        let BodySource::Endpoint { exchange: Some(exchange), .. } = &mut self.content else { return false };
        matches!(exchange.pooled.connection(), Some(Connection::Http1(connection)) if !connection.is_encrypted())
    }

    /// Moves the next bytes of a spliceable body into `pipe`, and counts them. Returns `false` if no bytes were moved. The caller
    /// must then poll the body.
    pub(crate) fn splice_into(&mut self, cx: &mut Context<'_>, pipe: &mut BodyPipe<'_>) -> bool {
        if self.client.is_newly_banned() {
            self.end_for_ban();
        }
        let BodySource::Endpoint { exchange: Some(exchange), wait, .. } = &mut self.content else {
            return false;
        };
        let Some(Connection::Http1(connection)) = exchange.pooled.connection() else { return false };
        let moved = connection.splice_into(cx, pipe);
        if moved == 0 {
            return false;
        }
        wait.restart();
        if connection.has_ended() {
            self.finish_upstream_exchange(false);
        }
        if let Some(record) = &mut self.record {
            record.end_body_wait();
            record.add_sent_bytes(moved);
        }
        true
    }

    /// Returns how long the client may go without reading any of the body.
    pub(crate) fn client_read_timeout(&self) -> TimeLimit {
        match &self.content {
            BodySource::Endpoint { limit, .. } | BodySource::Stage(_, limit) => *limit,
            BodySource::Fill(reader) => reader.idle_timeout.into(),
            _ => self.client.keep_alive.into(),
        }
    }

    /// Aborts the response because its source failed or timed out.
    fn abort_on_source_error<T>(&mut self, cx: &Context<'_>, kind: ErrorKind) -> Poll<T> {
        if let Some(record) = &mut self.record {
            record.record_truncation(kind == ErrorKind::TimedOut);
        }
        if let BodySource::Endpoint { exchange: Some(exchange), limit, .. } = &self.content {
            // An expired gRPC deadline is the client's choice, so it does not count as an endpoint failure.
            if grpc::is_deadline_expired(limit.until) {
                return self.abort(cx, ErrorKind::TimedOut);
            }
            // A stream without a length, such as one of events, may simply have nothing to send.
            if kind != ErrorKind::TimedOut || exchange.pooled.data_left().is_some() {
                exchange.selected.settle(Outcome::FailedAfterOutput, "it did not end its response");
            }
        }
        self.abort(cx, kind)
    }

    /// Makes the next poll fail, so that the response head is written before the error.
    fn abort<T>(&mut self, cx: &Context<'_>, kind: ErrorKind) -> Poll<T> {
        self.content = if self.is_grpc {
            let error = match kind {
                ErrorKind::TimedOut => ProxyError::UpstreamTimeout,
                _ => ProxyError::UpstreamReset,
            };
            BodySource::Status(Some(error.grpc_trailers()))
        } else {
            BodySource::Broken(kind)
        };
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Ends a streamed body. A body that is in memory is still sent, because it may be the response that reports the ban.
    #[cold]
    pub(crate) fn end_for_ban(&mut self) {
        if !self.is_end_stream()
            && !matches!(self.content, BodySource::Full(_) | BodySource::Broken(_) | BodySource::Status(_))
        {
            let reason = ProxyError::Banned.report_info().reason;
            self.client.worker.metrics.count_rejection(reason);
            self.record_end_reason(reason);
            self.content = match self.is_grpc {
                true => BodySource::Status(Some(ProxyError::Banned.grpc_trailers())),
                false => BodySource::Broken(ErrorKind::PermissionDenied),
            };
        }
    }

    fn record_end_reason(&mut self, reason: &'static str) {
        if let Some(record) = &mut self.record {
            record.record_end_reason(reason);
        }
    }

    /// Releases the upstream connection after a complete response. Adds a status to a gRPC call that ended
    /// without a status and without trailers.
    fn finish_upstream_exchange(&mut self, has_trailers: bool) {
        self.record_end_reason(record::COMPLETE_REASON);
        if let BodySource::Endpoint { exchange, .. } = &mut self.content
            && let Some(UpstreamExchange { pooled, selected }) = exchange.take()
        {
            match self.client.private_connections() {
                Some(own) => {
                    if let Some(private) = pooled.release_unless_client_bound() {
                        own.put(selected.endpoint(), private);
                    }
                }
                None => pooled.give_back(),
            }
        }
        if !has_trailers && self.record.as_ref().is_some_and(Record::lacks_grpc_status) {
            self.content = BodySource::Status(Some(grpc::missing_status_trailers()));
        }
    }

    /// Returns the next frame of a body that is being read into the cache, and replaces the source when the
    /// cache has stopped reading.
    #[cold]
    fn follow_fill(&mut self, step: FillStep, cx: &mut Context<'_>) -> FramePoll {
        match step {
            FillStep::Data(data) => Poll::Ready(Some(Ok(Frame::data(data)))),
            FillStep::Complete(rest) => {
                self.record_end_reason(record::COMPLETE_REASON);
                self.content = BodySource::Full(None);
                Poll::Ready(Some(Ok(Frame::data(rest))))
            }
            FillStep::Handover(frame, mut exchange) => {
                let has_ended = exchange.pooled.connection().is_some_and(|connection| connection.has_ended());
                let (limit, wait) = (self.client_read_timeout(), WaitTimer::default());
                self.content = BodySource::Endpoint { exchange: Some(*exchange), limit, wait, upload: None };
                if has_ended {
                    self.finish_upstream_exchange(false);
                }
                frame.map_or_else(|| self.poll_source(cx), |frame| Poll::Ready(Some(Ok(frame))))
            }
            FillStep::Failure(kind) => self.abort_on_source_error(cx, kind),
        }
    }

    /// Handles the next frame of a body that a stage produces.
    #[cold]
    fn follow_stage(
        &mut self,
        frame: Option<std::io::Result<Frame<Bytes>>>,
        has_ended: bool,
        cx: &mut Context<'_>,
    ) -> FramePoll {
        match frame.transpose().map_err(|error| (BodyFailure::cause_of(&error), error.kind())) {
            Ok(Some(frame)) => {
                if has_ended {
                    self.finish_upstream_exchange(frame.is_trailers());
                }
                Poll::Ready(Some(Ok(frame)))
            }
            Ok(None) => {
                self.content = BodySource::Full(None);
                self.finish_upstream_exchange(false);
                self.poll_source(cx)
            }
            Err((Some(ProxyError::UpstreamTimeout), _)) => {
                self.abort_on_source_error(cx, ErrorKind::TimedOut)
            }
            Err((cause, kind)) => {
                let pending = self.abort_on_source_error(cx, kind);
                if let Some(error @ ProxyError::Extension(..)) = cause.filter(|_| self.record.is_some()) {
                    self.client.worker.metrics.count_rejection(error.report_info().reason);
                    self.record_end_reason(error.report_info().reason);
                }
                pending
            }
        }
    }

    /// Moves the rest of an endpoint's body behind the spool. That body gets a timer of its own, because another task may poll it.
    #[cold]
    fn start_spooling(&mut self) {
        let BodySource::Endpoint { exchange: Some(exchange), limit, .. } = &self.content else { return };
        let (bytes_left, limit) = (exchange.pooled.data_left(), *limit);
        let endpoint = std::mem::replace(&mut self.content, BodySource::Full(None));
        let source = DetachedBody(Some(Self::new(endpoint, &self.client.clone_for_stream(), None, None)));
        self.content = BodySource::Stage(
            Box::new(SpooledResponse::new(source, bytes_left, &self.client.server.node.spool)),
            limit,
        );
    }

    fn poll_filtered_frame(&mut self, cx: &mut Context<'_>) -> FramePoll {
        if self.filters.is_empty() {
            return self.poll_source(cx);
        }
        let mut filters = std::mem::take(&mut self.filters);
        let polled = poll_filtered(&mut filters, cx, &mut |cx| self.poll_source(cx));
        self.filters = filters;
        polled
    }

    fn poll_source(&mut self, cx: &mut Context<'_>) -> FramePoll {
        let this = self;
        let (exchange, limit, wait, upload) = match &mut this.content {
            BodySource::Full(content) => {
                return Poll::Ready(content.take().map(|bytes| Ok(Frame::data(bytes))));
            }
            BodySource::File(file) => {
                return match file.poll_chunk(cx) {
                    Poll::Ready(Some(Err(error))) => this.abort_on_source_error(cx, error.kind()),
                    chunk => chunk.map_ok(Frame::data),
                };
            }
            BodySource::Stream(stream) => {
                return match Pin::new(stream).poll_frame(cx) {
                    Poll::Ready(Some(Err(error))) => this.abort_on_source_error(cx, error.kind()),
                    frame => frame,
                };
            }
            BodySource::Endpoint { exchange, limit, wait, upload } => (exchange, *limit, wait, upload),
            BodySource::Fill(reader) => {
                let step = ready!(reader.poll_step(cx));
                return this.follow_fill(step, cx);
            }
            BodySource::Stage(body, _) => {
                let frame = ready!(Pin::new(&mut **body).poll_frame(cx));
                let has_ended = body.is_end_stream();
                return this.follow_stage(frame, has_ended, cx);
            }
            BodySource::Broken(kind) => return Poll::Ready(Some(Err((*kind).into()))),
            BodySource::Status(trailers) => {
                return Poll::Ready(trailers.take().map(|trailers| Ok(Frame::trailers(trailers))));
            }
        };
        let connection = exchange.as_mut().and_then(|exchange| exchange.pooled.connection());
        let Some(connection) = connection else { return Poll::Ready(None) };
        let Poll::Ready(part) = connection.poll_part(cx) else {
            if upload.as_ref().is_some_and(|upload| upload.take_progress_flag()) {
                wait.restart();
            }
            let is_late = wait.is_over(&this.client.deadline, cx, limit);
            return if is_late { this.abort_on_source_error(cx, ErrorKind::TimedOut) } else { Poll::Pending };
        };
        wait.restart();
        let frame = match part {
            Ok(Some(ResponsePart::Body(mut frame))) => {
                if let Some(trailers) = frame.trailers_mut() {
                    headers::prepare_trailers(trailers);
                }
                Some(frame)
            }
            // The client's request body failed, so the endpoint is not at fault.
            Err(ResponseError::Body) => return this.abort(cx, ErrorKind::InvalidData),
            Ok(Some(ResponsePart::Head(_) | ResponsePart::Hints(_))) | Err(_) => {
                return this.abort_on_source_error(cx, ErrorKind::UnexpectedEof);
            }
            Ok(None) => None,
        };
        let has_ended = connection.has_ended();
        if has_ended {
            let status = frame.as_ref().and_then(Frame::trailers_ref).and_then(grpc::parse_status);
            if let Some((status, exchange)) = status.zip(exchange.as_ref()) {
                exchange.selected.settle_status(Status::Grpc(status));
            }
            this.finish_upstream_exchange(frame.as_ref().is_some_and(Frame::is_trailers));
        } else if this.client.spools_response.get() {
            this.start_spooling();
        }
        match (frame, &mut this.content) {
            // The endpoint's body ended without trailers, so send the gRPC status trailers that the gateway
            // generated.
            (None, BodySource::Status(trailers)) => {
                Poll::Ready(trailers.take().map(|trailers| Ok(Frame::trailers(trailers))))
            }
            (frame, _) => Poll::Ready(frame.map(Ok)),
        }
    }
}

impl From<LocalBody> for BodySource {
    fn from(body: LocalBody) -> Self {
        match body {
            LocalBody::Full(bytes) => Self::Full(Some(bytes)),
            LocalBody::File(file) => Self::File(file),
            LocalBody::Stream(stream) => Self::Stream(stream),
        }
    }
}

impl DetachedBody {
    /// Takes the body of a reply whose head is `head`. A tunnel counts as an empty body.
    pub(in crate::exchange) fn new(
        body: ReplyBody,
        filters: Vec<Box<dyn BodyFilter>>,
        head: &mut response::Parts,
        client: &Rc<Client>,
    ) -> Self {
        let content = match body {
            ReplyBody::Endpoint(EndpointBody { exchange, limit, upload }) => {
                BodySource::Endpoint { exchange: Some(exchange), limit, wait: WaitTimer::default(), upload }
            }
            ReplyBody::Filling(reader) => BodySource::Fill(reader),
            ReplyBody::Tunnel(_) => BodySource::Full(None),
            ReplyBody::Stored(body) | ReplyBody::Generated(body) => body.into(),
            ReplyBody::Transformed(transformed) => BodySource::Stage(transformed.body, transformed.limit),
        };
        let mut body = ResponseBody::new(content, client, None, None);
        body.begin_filters(filters, head);
        Self(Some(body))
    }
}

impl Body for DetachedBody {
    type Data = Bytes;
    type Error = std::io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> FramePoll {
        self.0.as_mut().map_or(Poll::Ready(None), |body| body.poll_filtered_frame(cx))
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(|body| body.is_end_stream())
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = std::io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let this = &mut *self;
        if this.client.is_newly_banned() {
            this.end_for_ban();
        }
        let Some(polled) = recovery::catch_panic(|| this.poll_filtered_frame(cx)) else {
            let reason = ProxyError::Panicked.report_info().reason;
            this.client.worker.metrics.count_rejection(reason);
            this.record_end_reason(reason);
            this.content = BodySource::Broken(ErrorKind::Other);
            return Poll::Ready(Some(Err(ErrorKind::Other.into())));
        };
        if polled.is_ready() {
            this.record.iter_mut().for_each(Record::end_body_wait);
        } else {
            let has_length = this.size_hint().exact().is_some();
            this.record.iter_mut().for_each(|record| record.begin_body_wait(has_length));
        }
        if let Poll::Ready(Some(Ok(frame))) = &polled
            && let Some(record) = &mut this.record
        {
            match (frame.data_ref(), frame.trailers_ref()) {
                (Some(data), _) => record.add_sent_bytes(data.len()),
                (_, Some(trailers)) => record.record_grpc_status(trailers),
                (None, None) => {}
            }
        }
        match this.web {
            Some(web) => polled.map_ok(|frame| web.translate_frame(frame)),
            None => polled,
        }
    }

    fn is_end_stream(&self) -> bool {
        if let Some(filter) = self.filters.last() {
            return filter.is_end_stream();
        }
        match &self.content {
            BodySource::Full(content) => content.as_ref().is_none_or(Bytes::is_empty),
            BodySource::File(file) => file.bytes_left() == 0,
            BodySource::Stream(stream) => stream.is_end_stream(),
            BodySource::Stage(body, _) => body.is_end_stream(),
            BodySource::Endpoint { exchange, .. } => {
                exchange.as_ref().is_none_or(|exchange| exchange.pooled.data_left() == Some(0))
            }
            BodySource::Fill(_) | BodySource::Broken(_) => false,
            BodySource::Status(trailers) => trailers.is_none(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        if !self.filters.is_empty() || self.web.is_some() {
            return SizeHint::default();
        }
        match &self.content {
            BodySource::Full(content) => SizeHint::with_exact(content.as_ref().map_or(0, Bytes::len) as u64),
            BodySource::File(file) => SizeHint::with_exact(file.bytes_left()),
            BodySource::Stream(stream) => stream.size_hint(),
            BodySource::Stage(body, _) => body.size_hint(),
            BodySource::Endpoint { exchange, .. } => {
                let left = exchange.as_ref().map_or(Some(0), |exchange| exchange.pooled.data_left());
                left.map_or_else(SizeHint::default, SizeHint::with_exact)
            }
            BodySource::Fill(reader) => {
                reader.bytes_left().map_or_else(SizeHint::default, SizeHint::with_exact)
            }
            BodySource::Broken(_) | BodySource::Status(_) => SizeHint::default(),
        }
    }
}
