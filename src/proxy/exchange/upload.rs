//! A request's body on its way to an endpoint.
//!
//! Job: stream the client's body to the endpoint's connection, within the document's bound and the service's idle
//! time, and know whether any of it is gone: only a body that nobody has read, or that was kept, can be sent again.
//! Neighbours: `exchange` makes it, `connection` reads it, `forward` asks why it failed.

use std::{
    cell::{Cell, RefCell},
    io,
    rc::Rc,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use bytes::Bytes;
use http_body::Frame;

use crate::{
    config::document::Limits,
    proxy::{
        exchange::{
            client::Client,
            grpc_web::Base64Text,
            mirror::Copy,
            reader::ClientBody,
            record::{LogFields, Record},
        },
        head::headers,
        upstream::{SelectedEndpoint, body::Streamed, local_endpoint::LocalEndpoint},
        worker::{
            error::ProxyError,
            memory::{self, UsedMemory},
            metrics::RouteMetrics,
        },
    },
};

/// What is kept of a body until the endpoint responds, in case that another one has to be sent it.
const KEPT_MAX: usize = 64 << 10;

const NOT_BASE64: ProxyError = ProxyError::Malformed("the request body is not base64");

/// A body under way.
#[derive(Debug)]
pub(crate) struct Upload {
    incoming: ClientBody,
    client: Rc<Client>,
    route: Rc<RouteMetrics>,
    endpoint: RefCell<Option<Rc<LocalEndpoint>>>,
    log: Option<Rc<LogFields>>,
    bytes: Cell<u64>,
    bytes_max: u64,
    /// None: a client may be as slow as `idle` allows.
    pace: Option<Pace>,
    idle: Duration,
    /// How long the endpoint may take once it has all of it.
    response_within: Duration,
    begun: Cell<bool>,
    ended: Cell<bool>,
    /// It is the client that everyone waits for.
    waits: Cell<bool>,
    /// What is waited for has changed since [`Upload::take_moved`].
    has_moved: Cell<bool>,
    /// The endpoint responds: what was kept goes out, and the client may take its time.
    is_responded: Cell<bool>,
    failure: RefCell<Option<ProxyError>>,
    /// Policies have judged the head: no field comes after them.
    drops_trailers: Cell<bool>,
    /// A copy that grows with it.
    copy: RefCell<Option<Copy>>,
    /// None: it cannot be sent again.
    kept: RefCell<Option<Kept>>,
    /// Decodes what the client sends; none: it is sent as it comes.
    text: RefCell<Option<Base64Text>>,
}

/// The beginning of a body that can be sent again. Copied: a small piece would keep all of what was read with it.
#[derive(Debug, Default)]
struct Kept {
    bytes: Vec<u8>,
    /// How much of it the current endpoint has been sent.
    sent: usize,
    memory: UsedMemory,
}

/// How fast a client sends, counted only while it is the client that everyone waits for: the time that it may
/// still be behind. Each byte buys some, never more than the document grants at first.
#[derive(Debug)]
struct Pace {
    bytes_per_second: u64,
    credit_max: Duration,
    credit: Cell<Duration>,
    waits_since: Cell<Instant>,
}

// === impl Upload ===

impl Upload {
    pub(crate) fn new(
        incoming: ClientBody,
        record: &Record,
        bytes_max: Option<u64>,
        pace: Option<&Limits>,
        idle: Duration,
        response_within: Duration,
    ) -> Rc<Self> {
        Rc::new(Self {
            incoming,
            client: Rc::clone(record.client()),
            route: Rc::clone(&record.metrics),
            endpoint: RefCell::new(None),
            log: record.log_fields().cloned(),
            bytes: Cell::new(0),
            bytes_max: bytes_max.unwrap_or(u64::MAX),
            pace: pace.and_then(|limits| Pace::new(limits, record.client().worker.deadlines.coarse_now())),
            idle,
            response_within,
            begun: Cell::new(false),
            ended: Cell::new(false),
            waits: Cell::new(false),
            has_moved: Cell::new(false),
            is_responded: Cell::new(false),
            failure: RefCell::new(None),
            drops_trailers: Cell::new(false),
            copy: RefCell::new(None),
            kept: RefCell::new(None),
            text: RefCell::new(None),
        })
    }

    /// Keeps up to [`KEPT_MAX`] of it until the endpoint responds, so that it can be sent again.
    pub(crate) fn keep_for_retry(&self) {
        *self.kept.borrow_mut() = Some(Kept::default());
    }

    /// The client sends it in base64.
    pub(crate) fn decode_base64(&self) {
        *self.text.borrow_mut() = Some(Base64Text::default());
    }

    /// The endpoint that it is sent to from now on, from its beginning.
    pub(crate) fn goes_to(&self, selected: &SelectedEndpoint) {
        if let Some(kept) = &mut *self.kept.borrow_mut() {
            kept.sent = 0;
        }
        // The client is not waited for before this endpoint has taken what was kept.
        self.waits.set(false);
        *self.endpoint.borrow_mut() = Some(Rc::clone(selected.endpoint()));
    }

    /// Whether another step has begun since the last call, with a time of its own.
    pub(crate) fn take_moved(&self) -> bool {
        self.has_moved.take()
    }

    /// How long the present step may take before the endpoint responds: the client's, the endpoint's, or the response
    /// behind the last piece.
    pub(crate) fn patience(&self) -> Duration {
        match self.pace() {
            _ if self.has_ended() => self.response_within,
            Some(pace) if self.waits.get() => pace.credit.get().min(self.idle),
            _ => self.idle,
        }
    }

    /// The endpoint responds: what is still to be sent may take its time.
    pub(crate) fn is_responded_to(&self) {
        self.is_responded.set(true);
        self.kept.borrow_mut().take_if(|kept| kept.is_sent());
    }

    /// Whether the client has sent all of it.
    pub(crate) fn is_read(&self) -> bool {
        self.ended.get()
    }

    /// Has the endpoint not see trailers: one that merges them with the head would believe what policies have taken
    /// out of it, or set.
    pub(crate) fn drop_trailers(&self) {
        self.drops_trailers.set(true);
    }

    /// Lets a copy grow with it, and be sent when it is whole.
    pub(crate) fn copy_to(&self, copy: Copy) {
        *self.copy.borrow_mut() = Some(copy);
    }

    /// At least so many bytes are still to come.
    pub(crate) fn bytes_left(&self) -> u64 {
        self.incoming.length().unwrap_or(0)
    }

    /// Whether the client is what everyone waits for.
    pub(crate) fn waits_for_client(&self) -> bool {
        self.waits.get()
    }

    /// Why it could not be sent, if the client or a bound is to blame.
    pub(crate) fn failure(&self) -> Option<ProxyError> {
        self.failure.borrow().clone()
    }

    /// What another endpoint was sent already, and this one was not.
    fn again(&self) -> Option<Bytes> {
        let mut kept = self.kept.borrow_mut();
        let kept = kept.as_mut().filter(|kept| !kept.is_sent())?;
        let bytes = Bytes::copy_from_slice(&kept.bytes[kept.sent..]);
        kept.sent = kept.bytes.len();
        self.has_moved.set(true);
        Some(bytes)
    }

    fn finish_copy(&self) {
        if let Some(copy) = self.copy.take() {
            copy.start();
        }
    }

    /// It is the client's turn, for as long as its pace leaves it.
    fn wait(&self) {
        if !self.waits.replace(true)
            && let Some(pace) = self.pace()
        {
            pace.waits_since.set(self.client.worker.deadlines.coarse_now());
            self.has_moved.set(true);
        }
    }

    /// None: the client may take its time. So it may once the endpoint responds: the two may be talking.
    fn pace(&self) -> Option<&Pace> {
        self.pace.as_ref().filter(|_| !self.is_responded.get())
    }

    fn fail(&self, error: ProxyError) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        *self.failure.borrow_mut() = Some(error);
        Poll::Ready(Some(Err(io::ErrorKind::InvalidData.into())))
    }
}

impl Streamed for Upload {
    fn poll_frame(&self, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if let Some(bytes) = self.again() {
            return Poll::Ready(Some(Ok(Frame::data(bytes))));
        }
        let Poll::Ready(frame) = self.incoming.poll_frame(cx) else {
            self.wait();
            return Poll::Pending;
        };
        self.has_moved.set(true);
        if self.waits.replace(false)
            && let Some(pace) = self.pace()
            && !pace.go_on(self.client.worker.deadlines.coarse_now())
        {
            return self.fail(ProxyError::RequestTimeout);
        }
        self.begun.set(true);
        let mut frame = match frame {
            Some(Ok(mut frame)) => {
                if let Some(trailers) = frame.trailers_mut() {
                    if self.drops_trailers.get() {
                        trailers.clear();
                    }
                    headers::prepare_trailers(trailers);
                }
                frame
            }
            Some(Err(error)) => return self.fail(error),
            None if self.text.borrow().as_ref().is_some_and(|text| !text.is_whole()) => {
                return self.fail(NOT_BASE64);
            }
            None => {
                self.finish_copy();
                self.ended.set(true);
                return Poll::Ready(None);
            }
        };
        if let (Some(data), Some(text)) = (frame.data_ref(), &mut *self.text.borrow_mut()) {
            match text.decode(data) {
                // The last piece may be known to be the last: nobody asks for an end then.
                Some(decoded) if text.is_whole() || !self.incoming.has_ended() => {
                    frame = Frame::data(decoded);
                }
                _ => return self.fail(NOT_BASE64),
            }
        }
        if let Some(kept) = self.kept.take() {
            *self.kept.borrow_mut() = if self.is_responded.get() { None } else { kept.and(&frame) };
        }
        if let Some(data) = frame.data_ref() {
            self.bytes.set(self.bytes.get() + data.len() as u64);
            if self.bytes.get() > self.bytes_max {
                return self.fail(ProxyError::BodyTooLarge);
            }
            if let Some(pace) = &self.pace {
                pace.earn(data.len() as u64);
            }
            let endpoint = self.endpoint.borrow();
            let counted = [&self.client.worker.metrics.bytes, &self.route.bytes].into_iter();
            for bytes in counted.chain(endpoint.as_ref().map(|endpoint| &endpoint.metrics().bytes)) {
                bytes.request.add(data.len() as u64);
            }
            if let Some(log) = &self.log {
                log.received(data.len());
            }
            let mut copy = self.copy.borrow_mut();
            if let Some(grown) = copy.take() {
                *copy = grown.take(data);
            }
        }
        self.ended.set(frame.is_trailers() || self.incoming.has_ended());
        if self.ended.get() {
            self.finish_copy();
        }
        Poll::Ready(Some(Ok(frame)))
    }

    fn length(&self) -> Option<u64> {
        if self.text.borrow().is_some() { None } else { self.incoming.length() }
    }

    fn has_ended(&self) -> bool {
        self.ended.get() && self.kept.borrow().as_ref().is_none_or(Kept::is_sent)
    }

    fn can_begin_again(&self) -> bool {
        !self.begun.get() || (self.kept.borrow().is_some() && !self.is_responded.get())
    }
}

// === impl Kept ===

impl Kept {
    /// Whether the current endpoint has been sent all of it.
    fn is_sent(&self) -> bool {
        self.sent == self.bytes.len()
    }

    /// Adds what the current endpoint is sent next. None: it would be too long, or is not data.
    fn and(mut self, frame: &Frame<Bytes>) -> Option<Self> {
        let data = frame.data_ref().filter(|data| self.bytes.len() + data.len() <= KEPT_MAX)?;
        self.bytes.extend_from_slice(data);
        self.sent = self.bytes.len();
        self.memory.resize(memory::counted(self.bytes.capacity()));
        Some(self)
    }
}

// === impl Pace ===

impl Pace {
    fn new(limits: &Limits, now: Instant) -> Option<Self> {
        (limits.body_rate_min > 0).then(|| Self {
            bytes_per_second: limits.body_rate_min,
            credit_max: limits.body_rate_grace,
            credit: Cell::new(limits.body_rate_grace),
            waits_since: Cell::new(now),
        })
    }

    /// The wait is over; whether the client is still in time.
    fn go_on(&self, now: Instant) -> bool {
        let waited = now.saturating_duration_since(self.waits_since.get());
        let left = self.credit.get().checked_sub(waited);
        self.credit.set(left.unwrap_or_default());
        left.is_some()
    }

    fn earn(&self, bytes: u64) {
        let bought = Duration::from_micros(bytes.saturating_mul(1_000_000) / self.bytes_per_second);
        self.credit.set((self.credit.get() + bought).min(self.credit_max));
    }
}
