//! Streams a request body to an endpoint, and enforces its size limit, idle timeout and minimum rate.
//!
//! A request can be retried only if its body is still unread or fits in the replay buffer.

use std::{
    cell::{Cell, RefCell},
    io,
    rc::Rc,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use bytes::Bytes;
use gogate_config::document::Limits;
use gogate_http::{
    head::headers,
    memory::{
        Kind, ReservedVec, SMALL_BUFFER_BYTES,
        pressure::{Relief, share_of},
        reserve_chunk,
    },
    worker::{error::ProxyError, metrics::RouteMetrics},
};
use http_body::Frame;

use super::grpc_web::Base64Decoder;
use crate::{
    exchange::{
        actions::mirror::MirroredRequest,
        client::{Client, UploadPause},
        input::reader::ClientBody,
        record::{LogFields, Record},
    },
    upstream::{SelectedEndpoint, body::StreamingBody, local_endpoint::LocalEndpoint},
};

/// Maximum number of body bytes that are buffered for a retry until the endpoint responds.
const REPLAY_BYTES_MAX: usize = 64 << 10;

const INVALID_BASE64_ERROR: ProxyError = ProxyError::Malformed("the request body is not base64");

#[derive(Debug)]
pub(crate) struct Upload {
    incoming: ClientBody,
    client: Rc<Client>,
    route: Rc<RouteMetrics>,
    endpoint: RefCell<Option<Rc<LocalEndpoint>>>,
    log: Option<Rc<LogFields>>,
    bytes: Cell<u64>,
    bytes_max: u64,
    /// The minimum upload rate. Without it, only the idle timeout applies.
    min_rate: Option<MinimumRate>,
    idle: Duration,
    /// How long to wait for the response head after the request body has been sent.
    response_timeout: Duration,
    begun: Cell<bool>,
    ended: Cell<bool>,
    /// Whether the upload is waiting for the client rather than the endpoint.
    waits: Cell<bool>,
    /// Whether the timeout should restart, because the upload has progressed since [`Upload::take_progress_flag`].
    has_progressed: Cell<bool>,
    /// Whether the endpoint has responded. After that, the body is not buffered for retries and the minimum
    /// upload rate is not enforced.
    is_responded: Cell<bool>,
    failure: RefCell<Option<ProxyError>>,
    drops_trailers: Cell<bool>,
    /// The mirrored requests, which receive a copy of each chunk.
    copies: RefCell<Vec<MirroredRequest>>,
    /// The body so far, or `None` if it is not buffered for a retry.
    replay: RefCell<Option<ReplayBuffer>>,
    /// The decoder for a base64 gRPC-Web body.
    text: RefCell<Option<Base64Decoder>>,
}

/// The start of a body, stored for a retry. Chunks are copied, because a slice would retain its whole read
/// buffer.
#[derive(Debug)]
struct ReplayBuffer {
    bytes: ReservedVec,
    /// The number of buffered bytes that have been sent to the current endpoint.
    sent: usize,
}

/// Enforces a minimum upload rate. Waiting for the client uses up a time credit, and each received byte earns
/// credit back, up to the configured grace period.
#[derive(Debug)]
struct MinimumRate {
    bytes_per_second: u64,
    credit_max: Duration,
    credit: Cell<Duration>,
    waits_since: Cell<Instant>,
}

impl Upload {
    pub(crate) fn new(
        incoming: ClientBody,
        record: &Record,
        bytes_max: Option<u64>,
        min_rate: Option<&Limits>,
        idle: Duration,
        response_timeout: Duration,
    ) -> Rc<Self> {
        Rc::new(Self {
            incoming,
            client: Rc::clone(record.client()),
            route: Rc::clone(&record.metrics),
            endpoint: RefCell::new(None),
            log: record.log_fields().cloned(),
            bytes: Cell::new(0),
            bytes_max: bytes_max.unwrap_or(u64::MAX),
            min_rate: min_rate
                .and_then(|limits| MinimumRate::new(limits, record.client().worker.deadlines.coarse_now())),
            idle,
            response_timeout,
            begun: Cell::new(false),
            ended: Cell::new(false),
            waits: Cell::new(false),
            has_progressed: Cell::new(false),
            is_responded: Cell::new(false),
            failure: RefCell::new(None),
            drops_trailers: Cell::new(false),
            copies: RefCell::default(),
            replay: RefCell::new(None),
            text: RefCell::new(None),
        })
    }

    /// Buffers up to [`REPLAY_BYTES_MAX`] bytes until the endpoint responds, so that the request can be retried.
    pub(crate) fn enable_replay_buffer(&self) {
        *self.replay.borrow_mut() =
            Some(ReplayBuffer { bytes: ReservedVec::new(Kind::Bodies).on_standby(), sent: 0 });
    }

    pub(crate) fn disable_replay_buffer(&self) {
        self.replay.take();
    }

    pub(crate) fn enable_base64_decoding(&self) {
        *self.text.borrow_mut() = Some(Base64Decoder::default());
    }

    /// Rewinds the body for an attempt on this endpoint.
    pub(crate) fn begin_attempt(&self, selected: &SelectedEndpoint) {
        if let Some(replay) = &mut *self.replay.borrow_mut() {
            replay.sent = 0;
        }
        // A new attempt starts by sending the buffered body bytes, so it is not waiting for data from the
        // client.
        self.waits.set(false);
        *self.endpoint.borrow_mut() = Some(Rc::clone(selected.endpoint()));
    }

    /// Returns whether the upload has progressed since the last call, so that its timeout should restart.
    pub(crate) fn take_progress_flag(&self) -> bool {
        self.has_progressed.take()
    }

    /// Records that the endpoint has taken a chunk of the spooled body, or that the chunk could not be read.
    pub(crate) fn record_spool_read(&self, result: Result<(), ProxyError>) {
        self.has_progressed.set(true);
        *self.failure.borrow_mut() = result.err();
    }

    /// Returns the timeout for the upload's current state: waiting for the client to send, for the endpoint
    /// to read, or for the response head.
    pub(crate) fn timeout(&self) -> Duration {
        match self.min_rate() {
            _ if self.has_ended() => self.response_timeout,
            Some(min_rate) if self.waits.get() => min_rate.credit.get().min(self.idle),
            _ => self.idle,
        }
    }

    /// Records that the endpoint has responded, which stops buffering the body for retries and enforcing the
    /// minimum upload rate.
    pub(crate) fn mark_responded(&self) {
        self.is_responded.set(true);
        self.replay.borrow_mut().take_if(|replay| replay.is_fully_replayed());
    }

    /// Returns whether the whole body has been read from the client.
    pub(crate) fn is_fully_read(&self) -> bool {
        self.ended.get()
    }

    /// Discards trailers, because an endpoint that merges them into the headers would let a client forge
    /// headers that policies have removed or set.
    pub(crate) fn drop_trailers(&self) {
        self.drops_trailers.set(true);
    }

    /// Copies the body to a mirrored request, which is sent when the body is complete.
    pub(crate) fn mirror_to(&self, copy: MirroredRequest) {
        self.copies.borrow_mut().push(copy);
    }

    pub(crate) fn waits_for_client(&self) -> bool {
        self.waits.get()
    }

    /// Returns the error if the upload failed because of the client or a limit.
    pub(crate) fn failure(&self) -> Option<ProxyError> {
        self.failure.borrow().clone()
    }

    /// Takes the buffered bytes that the current endpoint has not received yet.
    fn take_unsent_replay_bytes(&self) -> Option<Bytes> {
        let mut replay = self.replay.borrow_mut();
        let replay = replay.as_mut().filter(|replay| !replay.is_fully_replayed())?;
        let bytes = reserve_chunk(replay.bytes[replay.sent..].to_vec());
        replay.sent = replay.bytes.len();
        self.has_progressed.set(true);
        Some(bytes)
    }

    fn start_mirrored_requests(&self) {
        for copy in self.copies.take() {
            copy.start();
        }
    }

    /// Marks the start of a wait for the client's data. The waiting time counts against the minimum upload
    /// rate.
    fn begin_waiting_for_client(&self) {
        if !self.waits.replace(true)
            && let Some(min_rate) = self.min_rate()
        {
            min_rate.waits_since.set(self.client.worker.deadlines.coarse_now());
            self.has_progressed.set(true);
        }
    }

    /// Returns the minimum upload rate to enforce. Returns `None` once the endpoint has responded, because a
    /// bidirectional stream may pause legitimately.
    fn min_rate(&self) -> Option<&MinimumRate> {
        self.min_rate.as_ref().filter(|_| !self.is_responded.get())
    }

    fn fail(&self, error: ProxyError) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        *self.failure.borrow_mut() = Some(error);
        Poll::Ready(Some(Err(io::ErrorKind::InvalidData.into())))
    }
}

impl StreamingBody for Upload {
    fn poll_frame(&self, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if let Some(bytes) = self.take_unsent_replay_bytes() {
            return Poll::Ready(Some(Ok(Frame::data(bytes))));
        }
        let Poll::Ready(frame) = self.incoming.poll_frame(cx) else {
            self.begin_waiting_for_client();
            self.client.upload_pause.set(UploadPause::Ongoing);
            return Poll::Pending;
        };
        if self.waits.get() {
            self.client.upload_pause.set(UploadPause::EndedAt(Instant::now()));
        }
        self.has_progressed.set(true);
        if self.waits.replace(false)
            && let Some(min_rate) = self.min_rate()
            && !min_rate.charge_client_wait_time(self.client.worker.deadlines.coarse_now())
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
            None if self.text.borrow().as_ref().is_some_and(|text| !text.is_at_base64_group_boundary()) => {
                return self.fail(INVALID_BASE64_ERROR);
            }
            None => {
                self.start_mirrored_requests();
                self.ended.set(true);
                return Poll::Ready(None);
            }
        };
        if let (Some(data), Some(text)) = (frame.data_ref(), &mut *self.text.borrow_mut()) {
            match text.decode(data) {
                // Check for truncated base64 now, because the body is not polled again after its last chunk.
                Some(decoded) if text.is_at_base64_group_boundary() || !self.incoming.has_ended() => {
                    frame = Frame::data(reserve_chunk(decoded));
                }
                _ => return self.fail(INVALID_BASE64_ERROR),
            }
        }
        if let Some(replay) = self.replay.take() {
            *self.replay.borrow_mut() = if self.is_responded.get() { None } else { replay.append(&frame) };
        }
        if let Some(data) = frame.data_ref() {
            self.bytes.set(self.bytes.get() + data.len() as u64);
            if self.bytes.get() > self.bytes_max {
                return self.fail(ProxyError::BodyTooLarge);
            }
            if let Some(min_rate) = &self.min_rate {
                min_rate.add_time_credit(data.len() as u64);
            }
            let endpoint = self.endpoint.borrow();
            let counted = [&self.client.worker.metrics.bytes, &self.route.bytes].into_iter();
            for bytes in counted.chain(endpoint.as_ref().map(|endpoint| &endpoint.metrics().bytes)) {
                bytes.request.add(data.len() as u64);
            }
            if let Some(log) = &self.log {
                log.add_received_bytes(data.len());
            }
            self.copies.borrow_mut().retain_mut(|copy| copy.append_body_chunk(data));
        }
        self.ended.set(frame.is_trailers() || self.incoming.has_ended());
        if self.ended.get() {
            self.start_mirrored_requests();
        }
        Poll::Ready(Some(Ok(frame)))
    }

    fn length(&self) -> Option<u64> {
        if self.text.borrow().is_some() { None } else { self.incoming.length() }
    }

    fn has_ended(&self) -> bool {
        self.ended.get() && self.replay.borrow().as_ref().is_none_or(ReplayBuffer::is_fully_replayed)
    }

    fn is_replayable(&self) -> bool {
        !self.begun.get() || (self.replay.borrow().is_some() && !self.is_responded.get())
    }
}

impl ReplayBuffer {
    /// Returns whether all buffered bytes have been sent to the current endpoint.
    fn is_fully_replayed(&self) -> bool {
        self.sent == self.bytes.len()
    }

    /// Appends a frame. Returns `None` if the buffer would become too large or the frame holds trailers.
    fn append(mut self, frame: &Frame<Bytes>) -> Option<Self> {
        // A retry is optional, so its buffer must not make the node close connections.
        let has_room =
            || !Relief::Shrink.is_needed() && Kind::Bodies.reserved_bytes() < share_of(Kind::Bodies);
        let fits = |bytes| bytes <= SMALL_BUFFER_BYTES || (bytes <= REPLAY_BYTES_MAX && has_room());
        let data = frame.data_ref().filter(|data| fits(self.bytes.len() + data.len()))?;
        self.bytes.extend_from_slice(data);
        self.sent = self.bytes.len();
        Some(self)
    }
}

impl MinimumRate {
    fn new(limits: &Limits, now: Instant) -> Option<Self> {
        (limits.body_rate_min > 0).then(|| Self {
            bytes_per_second: limits.body_rate_min,
            credit_max: limits.body_rate_grace,
            credit: Cell::new(limits.body_rate_grace),
            waits_since: Cell::new(now),
        })
    }

    /// Ends a wait for the client's data and subtracts its duration from the client's time credit. Returns
    /// `false` if the credit ran out, which means that the upload is too slow.
    fn charge_client_wait_time(&self, now: Instant) -> bool {
        let waited = now.saturating_duration_since(self.waits_since.get());
        let left = self.credit.get().checked_sub(waited);
        self.credit.set(left.unwrap_or_default());
        left.is_some()
    }

    fn add_time_credit(&self, bytes: u64) {
        let bought = Duration::from_micros(bytes.saturating_mul(1_000_000) / self.bytes_per_second);
        self.credit.set((self.credit.get() + bought).min(self.credit_max));
    }
}
