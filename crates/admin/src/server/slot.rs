//! Tracks the activity of an admin connection, and decides when the connection times out or may be evicted.
//!
//! A connection with a watch or a blocking query is never evicted for another connection. A client that stops
//! reading is disconnected.

use std::{
    convert::Infallible,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http_body::{Body as _, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use crate::response::{Body, Response, WatchMarker};

/// Maximum time from a response to the start of the next request. It also bounds the time for sending the
/// response.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum time from the first to the last byte of an HTTP/1.1 request head.
pub(crate) const REQUEST_HEAD_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a client may leave a streamed response unread before it is disconnected. Even an idle watch has
/// data to read in that time, because it sends heartbeats.
const UNREAD_STREAM_TIMEOUT: Duration = Duration::from_secs(60);

/// The time after which a busy connection may be evicted, so that endless request bodies cannot lock out
/// other clients.
pub(crate) const BUSY_EVICTION_DELAY: Duration = Duration::from_secs(5);

/// Number of unread HTTP/2 responses above which [`UNREAD_RESPONSES_TIMEOUT`] replaces the idle timeout, because each
/// response holds several KiB.
const UNREAD_RESPONSES_MAX: usize = 16;
const UNREAD_RESPONSES_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection is closed immediately if several responses that its client has not read exceed this many
/// bytes in total. A single response may be larger.
const UNREAD_BYTES_MAX: usize = 32 << 20;

/// The timeout and eviction state of one open connection.
pub(crate) struct ConnectionSlot {
    activity: Mutex<ConnectionActivity>,
    /// Notified when the connection may have to close before its current deadline.
    changed: Notify,
}

struct ConnectionActivity {
    /// The number of calls in flight, including streams.
    calls: usize,
    /// The number of requests that may be watches or blocking queries. They protect the connection from
    /// eviction, which is safe because the number of watchers is limited.
    waiting: usize,
    /// The number of calls whose response is being streamed.
    streams: usize,
    /// The number of complete responses that the client has not read yet.
    unread: usize,
    unread_bytes: usize,
    /// Whether an incomplete HTTP/1.1 request head has arrived.
    has_head: bool,
    /// The time at which the connection became idle, began to receive a head, or became busy.
    since: Instant,
    /// The time at which the client last read from a stream.
    last_read: Instant,
    /// Whether the connection was chosen for eviction.
    is_eviction_requested: bool,
}

/// The processing stage of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallStage {
    /// The handler is running. A request without a body is treated as a possible blocking query, which
    /// protects its connection from eviction.
    Handling { has_body: bool },
    /// The response is being streamed.
    Streaming { is_watch: bool },
    /// The complete response, with this size in bytes, was passed to hyper. The connection counts as idle
    /// even if the client has not read the response.
    Sent(usize),
}

/// A guard that counts a call in its connection's [`ConnectionSlot`] until the response ends.
pub(crate) struct CallGuard {
    slot: Arc<ConnectionSlot>,
    stage: CallStage,
}

/// A response body that reports the client's read progress to the connection's [`ConnectionSlot`].
pub(crate) struct TrackedBody {
    body: Body,
    call: CallGuard,
}

impl ConnectionSlot {
    pub(crate) fn new() -> Self {
        let now = Instant::now();
        let activity = ConnectionActivity {
            calls: 0,
            waiting: 0,
            streams: 0,
            unread: 0,
            unread_bytes: 0,
            has_head: false,
            since: now,
            last_read: now,
            is_eviction_requested: false,
        };
        Self { activity: Mutex::new(activity), changed: Notify::new() }
    }

    /// Records that bytes arrived. On an idle HTTP/1.1 connection, this starts the timeout for the request
    /// head.
    pub(crate) fn on_bytes_received(&self, is_http1: bool) {
        let mut activity = self.activity.lock();
        if activity.calls == 0 && activity.has_head != is_http1 {
            (activity.has_head, activity.since) = (is_http1, Instant::now());
        }
    }

    /// Returns the sort key for eviction, or `None` if the connection must not be evicted. Idle connections
    /// sort before busy connections, and older before newer.
    pub(crate) fn eviction_order(&self) -> Option<(bool, Instant)> {
        let activity = self.activity.lock();
        activity.is_evictable().then_some((activity.calls > 0, activity.since))
    }

    /// Requests eviction. The connection closes only if it is still evictable when its task wakes up.
    pub(crate) fn evict(&self) {
        self.activity.lock().is_eviction_requested = true;
        self.changed.notify_one();
    }

    /// Returns whether the connection has calls in flight and all of them are streaming responses.
    pub(crate) fn is_streaming(&self) -> bool {
        self.activity.lock().is_streaming()
    }

    /// Waits until the connection must close. Returns true for an eviction, and false for a timeout or too
    /// much unread data.
    pub(crate) async fn wait_for_close(&self) -> bool {
        loop {
            // Recheck the connection's deadline at least once per `REQUEST_HEAD_TIMEOUT`. The first byte of a request
            // makes the deadline earlier without waking this task.
            let soon = Instant::now() + REQUEST_HEAD_TIMEOUT;
            let deadline = self.activity.lock().deadline().map_or(soon, |deadline| deadline.min(soon));
            let _ = tokio::time::timeout_at(deadline, self.changed.notified()).await;
            let mut activity = self.activity.lock();
            if std::mem::take(&mut activity.is_eviction_requested) && activity.is_evictable() {
                return true;
            }
            if activity.deadline().is_some_and(|deadline| deadline <= Instant::now()) {
                return false;
            }
        }
    }
}

impl ConnectionActivity {
    fn is_evictable(&self) -> bool {
        self.waiting == 0 && (self.calls == 0 || self.since.elapsed() >= BUSY_EVICTION_DELAY)
    }

    fn is_streaming(&self) -> bool {
        self.streams > 0 && self.streams == self.calls
    }

    /// Returns the time at which the connection must close if there is no further activity.
    fn deadline(&self) -> Option<Instant> {
        match self.calls {
            _ if self.unread > 1 && self.unread_bytes > UNREAD_BYTES_MAX => Some(Instant::now()),
            0 if self.unread > UNREAD_RESPONSES_MAX => Some(self.since + UNREAD_RESPONSES_TIMEOUT),
            0 if self.has_head => Some(self.since + REQUEST_HEAD_TIMEOUT),
            0 => Some(self.since + IDLE_TIMEOUT),
            _ => self.is_streaming().then(|| self.last_read + UNREAD_STREAM_TIMEOUT),
        }
    }

    /// Applies `change`, an addition or a subtraction, to the counters for a call in `stage`.
    fn adjust_stage_counters(&mut self, stage: CallStage, change: fn(&mut usize, usize)) {
        let (waits, streams) = match stage {
            CallStage::Handling { has_body } => (!has_body, false),
            CallStage::Streaming { is_watch } => (is_watch, true),
            CallStage::Sent(bytes) => {
                change(&mut self.unread, 1);
                return change(&mut self.unread_bytes, bytes);
            }
        };
        change(&mut self.calls, 1);
        change(&mut self.waiting, waits.into());
        change(&mut self.streams, streams.into());
    }
}

impl CallGuard {
    pub(crate) fn new(slot: &Arc<ConnectionSlot>, has_body: bool) -> Self {
        let stage = CallStage::Handling { has_body };
        Self::record_stage_transition(slot, None, Some(stage));
        Self { slot: slot.clone(), stage }
    }

    fn record_stage_transition(slot: &ConnectionSlot, before: Option<CallStage>, after: Option<CallStage>) {
        let mut activity = slot.activity.lock();
        let was_idle = activity.calls == 0;
        if let Some(stage) = after {
            activity.adjust_stage_counters(stage, |count, change| *count += change);
        }
        if let Some(stage) = before {
            activity.adjust_stage_counters(stage, |count, change| *count -= change);
        }
        let now = Instant::now();
        // Reset the timer only when the connection switches between idle and busy. Otherwise a client could
        // avoid eviction by sending short requests alongside a stalled request.
        if was_idle != (activity.calls == 0) {
            (activity.since, activity.has_head) = (now, false);
        }
        if matches!(after, Some(CallStage::Streaming { .. })) {
            activity.last_read = now;
        }
        if activity.unread > UNREAD_RESPONSES_MAX || activity.unread_bytes > UNREAD_BYTES_MAX {
            slot.changed.notify_one();
        }
    }

    /// Wraps the response body, so that the slot tracks the call until the body is dropped.
    pub(crate) fn respond(mut self, response: Response) -> http::Response<TrackedBody> {
        let is_watch = response.extensions().get::<WatchMarker>().is_some();
        response.map(|body| {
            let stage = match &body {
                Body::Whole(body) => CallStage::Sent(
                    body.size_hint().exact().and_then(|size| size.try_into().ok()).unwrap_or(0),
                ),
                Body::Stream(_) => CallStage::Streaming { is_watch },
            };
            Self::record_stage_transition(&self.slot, Some(self.stage), Some(stage));
            self.stage = stage;
            TrackedBody { body, call: self }
        })
    }
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        Self::record_stage_transition(&self.slot, Some(self.stage), None);
    }
}

impl http_body::Body for TrackedBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let Self { body, call } = self.get_mut();
        if matches!(body, Body::Stream(_)) {
            // hyper polls the body only if it has buffer space, so a poll shows that the client is reading.
            call.slot.activity.lock().last_read = Instant::now();
        }
        Pin::new(body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::{pin::pin, task::Waker};

    use futures_util::FutureExt;
    use http_body_util::{BodyExt, Full, StreamBody};

    use super::*;

    fn buffered_response(slot: &Arc<ConnectionSlot>, bytes: usize) -> http::Response<TrackedBody> {
        CallGuard::new(slot, false).respond(Response::new(Full::new(vec![0; bytes].into()).into()))
    }

    fn watch_stream_response(slot: &Arc<ConnectionSlot>) -> http::Response<TrackedBody> {
        let frames = futures_util::stream::pending::<Result<Frame<Bytes>, Infallible>>();
        let mut response = Response::new(Body::Stream(StreamBody::new(frames).boxed_unsync()));
        response.extensions_mut().insert(WatchMarker);
        CallGuard::new(slot, true).respond(response)
    }

    #[tokio::test(start_paused = true)]
    async fn many_unread_responses_shorten_the_idle_timeout() {
        for (unread, limit) in
            [(UNREAD_RESPONSES_MAX, IDLE_TIMEOUT), (UNREAD_RESPONSES_MAX + 1, UNREAD_RESPONSES_TIMEOUT)]
        {
            let (slot, began) = (Arc::new(ConnectionSlot::new()), Instant::now());
            let mut closing = pin!(slot.wait_for_close());
            assert!(closing.as_mut().now_or_never().is_none());
            let _unread: Vec<_> = (0..unread).map(|_| buffered_response(&slot, 1)).collect();
            assert!(!closing.await, "expected a timeout, not an eviction");
            assert!((limit..limit * 2).contains(&began.elapsed()), "{unread}: {:?}", began.elapsed());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn too_many_unread_bytes_close_even_a_busy_connection() {
        let slot = Arc::new(ConnectionSlot::new());
        let _call = CallGuard::new(&slot, true);
        let mut closing = pin!(slot.wait_for_close());
        let _large = buffered_response(&slot, 2 * UNREAD_BYTES_MAX);
        assert!(closing.as_mut().now_or_never().is_none(), "one response may be of any size");
        let _one_more = buffered_response(&slot, 1);
        assert_eq!(closing.now_or_never(), Some(false));
    }

    #[tokio::test(start_paused = true)]
    async fn a_watch_stream_closes_only_when_its_client_stops_reading() {
        let slot = Arc::new(ConnectionSlot::new());
        let mut response = watch_stream_response(&slot);
        slot.evict();
        let mut closing = pin!(slot.wait_for_close());
        for _ in 0..10 {
            tokio::time::advance(UNREAD_STREAM_TIMEOUT / 2).await;
            let mut context = Context::from_waker(Waker::noop());
            assert!(Pin::new(response.body_mut()).poll_frame(&mut context).is_pending());
            assert!(closing.as_mut().now_or_never().is_none(), "a reading client must stay connected");
        }
        tokio::time::advance(UNREAD_STREAM_TIMEOUT + Duration::from_secs(1)).await;
        assert_eq!(closing.as_mut().now_or_never(), Some(false));
        drop(response);
        assert!(slot.eviction_order().is_some_and(|(has_calls, _)| !has_calls));
    }

    #[tokio::test(start_paused = true)]
    async fn a_watch_prevents_eviction_but_short_calls_do_not() {
        let slot = Arc::new(ConnectionSlot::new());
        let endless = CallGuard::new(&slot, true);
        for _ in 0..5 {
            tokio::time::advance(BUSY_EVICTION_DELAY / 4).await;
            drop(CallGuard::new(&slot, false));
        }
        assert!(slot.eviction_order().is_some());
        let watch = watch_stream_response(&slot);
        tokio::time::advance(2 * BUSY_EVICTION_DELAY).await;
        assert!(slot.eviction_order().is_none());
        drop((endless, watch));
        assert!(slot.eviction_order().is_some());
    }
}
