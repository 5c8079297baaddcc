//! What an open connection of the admin API does, and when it has to go.
//!
//! Invariants: the connection of a watcher, or of a call that waits for a change, is never closed for another one; a
//! client that takes nothing of what it is sent does not stay. Neighbour: `connection` notes what happens, and closes.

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

use crate::control::admin::response::{Body, Response, Watching};

/// From one response to the beginning of the next call's head, which bounds the sending of the response too.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// From the first byte of a head over HTTP/1.1 to its last, however many come in between.
pub(crate) const HEAD_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a client may take nothing of a stream, in which there is something at least once in a
/// [`HEARTBEAT`](crate::control::watch::HEARTBEAT).
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// From when on a call's connection may be closed for another one: whoever can make calls last, by a body that never
/// ends, must not keep others out.
pub(crate) const CALL_PATIENCE: Duration = Duration::from_secs(5);

/// Whole responses over HTTP/2 that a client may leave unread, and for how long more of them: each costs some KiB.
const UNREAD_MAX: usize = 16;
const UNREAD_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes of several of them, which end the connection at once: a few documents of the greatest size. A single one may be
/// of any size.
const UNREAD_BYTES_MAX: usize = 32 << 20;

/// A connection's place among those that are open.
pub(crate) struct Slot {
    activity: Mutex<Activity>,
    /// The connection may have to go sooner than it seemed.
    changed: Notify,
}

struct Activity {
    /// Calls under way, streams among them.
    calls: usize,
    /// Those that last because they wait for a change. `control::watch` bounds their number.
    waiting: usize,
    /// Those whose response is being sent piece by piece.
    streams: usize,
    /// Whole responses that the client has not read, and their bytes.
    unread: usize,
    unread_bytes: usize,
    /// Whether a part of a head has arrived over HTTP/1.1.
    has_head: bool,
    /// Since when the connection has been idle, or reading a head, or had calls.
    since: Instant,
    /// When the client last took something of a stream.
    taken: Instant,
    /// Its place is needed for another connection.
    is_needed: bool,
}

/// How far a call has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Its handler works. Without a body, it lasts only if it waits for a change.
    Handled { has_body: bool },
    /// Its response is sent piece by piece.
    Streamed { is_watch: bool },
    /// All of its response, of so many bytes, is handed over: a client that does not read it is idle.
    Sent(usize),
}

/// A call of a connection, to the end of its response.
pub(crate) struct Tracked {
    slot: Arc<Slot>,
    stage: Stage,
}

/// The body of its response.
pub(crate) struct TrackedBody {
    body: Body,
    call: Tracked,
}

// === impl Slot ===

impl Slot {
    pub(crate) fn new() -> Self {
        let now = Instant::now();
        let activity = Activity {
            calls: 0,
            waiting: 0,
            streams: 0,
            unread: 0,
            unread_bytes: 0,
            has_head: false,
            since: now,
            taken: now,
            is_needed: false,
        };
        Self { activity: Mutex::new(activity), changed: Notify::new() }
    }

    /// Notes that bytes arrived. Over HTTP/1.1 they begin the head of the next call unless one is under way.
    pub(crate) fn received(&self, is_http1: bool) {
        let mut activity = self.activity.lock();
        if activity.calls == 0 && activity.has_head != is_http1 {
            (activity.has_head, activity.since) = (is_http1, Instant::now());
        }
    }

    /// In which order connections make room for others: the one that has been idle for longest, or else the one whose
    /// calls have lasted for longest. None: it may stay.
    pub(crate) fn eviction_order(&self) -> Option<(bool, Instant)> {
        let activity = self.activity.lock();
        activity.is_evictable().then_some((activity.calls > 0, activity.since))
    }

    /// Has the connection end if it may still be closed then.
    pub(crate) fn evict(&self) {
        self.activity.lock().is_needed = true;
        self.changed.notify_one();
    }

    /// Whether a stream is being sent, and nothing else happens.
    pub(crate) fn is_streaming(&self) -> bool {
        self.activity.lock().is_streaming()
    }

    /// Returns when the connection has to end; whether because its place is needed.
    pub(crate) async fn over(&self) -> bool {
        loop {
            // A head that begins from now on does not wake this, and ends no sooner.
            let soon = Instant::now() + HEAD_TIMEOUT;
            let end = self.activity.lock().end().map_or(soon, |end| end.min(soon));
            let _ = tokio::time::timeout_at(end, self.changed.notified()).await;
            let mut activity = self.activity.lock();
            if std::mem::take(&mut activity.is_needed) && activity.is_evictable() {
                return true;
            }
            if activity.end().is_some_and(|end| end <= Instant::now()) {
                return false;
            }
        }
    }
}

// === impl Activity ===

impl Activity {
    fn is_evictable(&self) -> bool {
        self.waiting == 0 && (self.calls == 0 || self.since.elapsed() >= CALL_PATIENCE)
    }

    fn is_streaming(&self) -> bool {
        self.streams > 0 && self.streams == self.calls
    }

    /// When the connection has to end unless something happens before.
    fn end(&self) -> Option<Instant> {
        match self.calls {
            _ if self.unread > 1 && self.unread_bytes > UNREAD_BYTES_MAX => Some(Instant::now()),
            0 if self.unread > UNREAD_MAX => Some(self.since + UNREAD_TIMEOUT),
            0 if self.has_head => Some(self.since + HEAD_TIMEOUT),
            0 => Some(self.since + IDLE_TIMEOUT),
            _ => self.is_streaming().then(|| self.taken + STALL_TIMEOUT),
        }
    }

    /// Changes what counts a call at this stage.
    fn count(&mut self, stage: Stage, change: fn(&mut usize, usize)) {
        let (waits, streams) = match stage {
            Stage::Handled { has_body } => (!has_body, false),
            Stage::Streamed { is_watch } => (is_watch, true),
            Stage::Sent(bytes) => {
                change(&mut self.unread, 1);
                return change(&mut self.unread_bytes, bytes);
            }
        };
        change(&mut self.calls, 1);
        change(&mut self.waiting, waits.into());
        change(&mut self.streams, streams.into());
    }
}

// === impl Tracked ===

impl Tracked {
    pub(crate) fn new(slot: &Arc<Slot>, has_body: bool) -> Self {
        let stage = Stage::Handled { has_body };
        Self::count(slot, None, Some(stage));
        Self { slot: slot.clone(), stage }
    }

    fn count(slot: &Slot, before: Option<Stage>, after: Option<Stage>) {
        let mut activity = slot.activity.lock();
        let was_idle = activity.calls == 0;
        if let Some(stage) = after {
            activity.count(stage, |count, change| *count += change);
        }
        if let Some(stage) = before {
            activity.count(stage, |count, change| *count -= change);
        }
        let now = Instant::now();
        // Short calls in between make one that lasts no younger.
        if was_idle != (activity.calls == 0) {
            (activity.since, activity.has_head) = (now, false);
        }
        if matches!(after, Some(Stage::Streamed { .. })) {
            activity.taken = now;
        }
        if activity.unread > UNREAD_MAX || activity.unread_bytes > UNREAD_BYTES_MAX {
            slot.changed.notify_one();
        }
    }

    /// The response to the call, which tells the slot how far it has come.
    pub(crate) fn respond(mut self, response: Response) -> http::Response<TrackedBody> {
        let is_watch = response.extensions().get::<Watching>().is_some();
        response.map(|body| {
            let stage = match &body {
                Body::Whole(body) => {
                    Stage::Sent(body.size_hint().exact().and_then(|size| size.try_into().ok()).unwrap_or(0))
                }
                Body::Stream(_) => Stage::Streamed { is_watch },
            };
            Self::count(&self.slot, Some(self.stage), Some(stage));
            self.stage = stage;
            TrackedBody { body, call: self }
        })
    }
}

impl Drop for Tracked {
    fn drop(&mut self) {
        Self::count(&self.slot, Some(self.stage), None);
    }
}

// === impl TrackedBody ===

impl http_body::Body for TrackedBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let Self { body, call } = self.get_mut();
        if matches!(body, Body::Stream(_)) {
            // More is asked for only when there is room: the client takes what it is sent.
            call.slot.activity.lock().taken = Instant::now();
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

    fn whole(slot: &Arc<Slot>, bytes: usize) -> http::Response<TrackedBody> {
        Tracked::new(slot, false).respond(Response::new(Full::new(vec![0; bytes].into()).into()))
    }

    fn watch(slot: &Arc<Slot>) -> http::Response<TrackedBody> {
        let frames = futures_util::stream::pending::<Result<Frame<Bytes>, Infallible>>();
        let mut response = Response::new(Body::Stream(StreamBody::new(frames).boxed_unsync()));
        response.extensions_mut().insert(Watching);
        Tracked::new(slot, true).respond(response)
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_leaves_many_responses_unread_is_soon_gone() {
        for (unread, limit) in [(UNREAD_MAX, IDLE_TIMEOUT), (UNREAD_MAX + 1, UNREAD_TIMEOUT)] {
            let (slot, began) = (Arc::new(Slot::new()), Instant::now());
            let mut over = pin!(slot.over());
            assert!(over.as_mut().now_or_never().is_none());
            let _unread: Vec<_> = (0..unread).map(|_| whole(&slot, 1)).collect();
            assert!(!over.await, "nobody needs its place");
            assert!((limit..limit * 2).contains(&began.elapsed()), "{unread}: {:?}", began.elapsed());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_leaves_much_unread_is_gone_at_once_though_it_calls_on() {
        let slot = Arc::new(Slot::new());
        let _call = Tracked::new(&slot, true);
        let mut over = pin!(slot.over());
        let _large = whole(&slot, 2 * UNREAD_BYTES_MAX);
        assert!(over.as_mut().now_or_never().is_none(), "one response may be of any size");
        let _one_more = whole(&slot, 1);
        assert_eq!(over.now_or_never(), Some(false));
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_is_not_idle_and_ends_when_its_client_takes_nothing() {
        let slot = Arc::new(Slot::new());
        let mut response = watch(&slot);
        slot.evict();
        let mut over = pin!(slot.over());
        for _ in 0..10 {
            tokio::time::advance(STALL_TIMEOUT / 2).await;
            let mut context = Context::from_waker(Waker::noop());
            assert!(Pin::new(response.body_mut()).poll_frame(&mut context).is_pending());
            assert!(over.as_mut().now_or_never().is_none(), "it takes what it is sent");
        }
        tokio::time::advance(STALL_TIMEOUT + Duration::from_secs(1)).await;
        assert_eq!(over.as_mut().now_or_never(), Some(false));
        drop(response);
        assert!(slot.eviction_order().is_some_and(|(has_calls, _)| !has_calls));
    }

    #[tokio::test(start_paused = true)]
    async fn short_calls_make_none_that_lasts_younger_and_take_no_watcher_for_one() {
        let slot = Arc::new(Slot::new());
        let endless = Tracked::new(&slot, true);
        for _ in 0..5 {
            tokio::time::advance(CALL_PATIENCE / 4).await;
            drop(Tracked::new(&slot, false));
        }
        assert!(slot.eviction_order().is_some());
        let watch = watch(&slot);
        tokio::time::advance(2 * CALL_PATIENCE).await;
        assert!(slot.eviction_order().is_none());
        drop((endless, watch));
        assert!(slot.eviction_order().is_some());
    }
}
