//! `/v1/watch`: changes as server-sent events, or as messages of gRPC, for as long as the client listens.
//!
//! An event has its index as its id; whoever comes back with the last one, as `since` or as `Last-Event-ID`,
//! goes on behind it. Without one, and when it is too old, a `snapshot` comes first. The last event of a stream
//! that this node ends is `end`, with a problem as its data: a watcher that is too slow, whose token was revoked, a
//! node that stops. Over gRPC the call's status says so.
//!
//! Invariants: an event is made once for all watchers of one form; a stream holds what it was given to send and no
//! more: one read of the ring, or a snapshot that it shares, and that for [`SNAPSHOT_DEADLINE`] at most. Neighbours:
//! `control::watch` says what comes next.

use std::{convert::Infallible, sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use futures_util::stream;
use gogate_api as api;
use gogate_cluster::{
    Cluster,
    state::{Instance, State},
};
use gogate_proto::v1::{self, watch_event};
use http::{HeaderMap, HeaderName, HeaderValue, header};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::instances::{self, Life, lives};
use crate::control::{
    admin::{
        error::ApiError,
        grpc,
        invocation::Invocation,
        query::whole_number,
        response::{Body, INDEX, Response, Watching, json_bytes},
        server::auth::Validity,
    },
    watch::{Event, EventKind, Form, Notification, Snapshot, Watcher},
};

/// The header by which a client that comes back says where it was.
const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// Bytes of a snapshot that are handed over at once.
const PIECE: usize = 64 << 10;

/// How long a snapshot may take to be taken by its watcher, and to be made for one that listens already.
const SNAPSHOT_DEADLINE: Duration = Duration::from_secs(60);

/// Bytes of instances in one message of a snapshot: an instance has 100 KiB at most.
const PAGE_BYTES: usize = 1 << 20;

/// What is known of a stream under way.
struct Sending {
    form: Form,
    cluster: Cluster,
    watcher: Watcher,
    validity: Validity,
    /// A snapshot on its way; empty when it took too long.
    pieces: Option<Arc<Mutex<Option<Pieces>>>>,
    ended: bool,
}

/// What is left of a snapshot. While it is here, it takes its room among those that are being sent.
struct Pieces {
    rest: Bytes,
    _snapshot: Arc<Snapshot>,
}

/// `GET /v1/watch`
pub(crate) async fn watch(
    call: Invocation<'_>,
    form: Form,
    name: Option<&str>,
    since: Option<u64>,
) -> Result<Response, ApiError> {
    let Invocation { context, caller, head, deadline, stale, .. } = call;
    // `Last-Event-ID` takes precedence, because a reconnecting browser repeats its original URL.
    let since = last_event_id(&head.headers)?.or(since);
    if context.watches.is_leaderless() && !stale {
        return Err(ApiError::leaderless());
    }
    let watcher = context.watches.join(name)?.stale(stale);
    let cluster = context.cluster.clone();
    let validity = caller.validity().clone();
    let mut sending = Sending { form, cluster, watcher, validity, pieces: None, ended: false };
    let known = match since {
        // Changes that this node has not heard of yet, or another cluster's: the leader knows.
        Some(index) if index > context.cluster.read(State::index) => {
            context.cluster.linearizable(call.timeout()).await?;
            index <= context.cluster.read(State::index)
        }
        Some(_) => true,
        None => false,
    };
    if let Some(index) = since.filter(|index| known && sending.watcher.resume(*index)) {
        return Ok(sending.response(index));
    }
    call.consistent().await?;
    let index = sending.begin_snapshot(deadline).await.ok_or_else(no_room)?;
    Ok(sending.response(index))
}

fn no_room() -> ApiError {
    ApiError::Unavailable("too many snapshots are being sent to slow watchers: use another node".into())
}

fn last_event_id(headers: &HeaderMap) -> Result<Option<u64>, ApiError> {
    let Some(value) = headers.get(LAST_EVENT_ID).filter(|value| !value.is_empty()) else { return Ok(None) };
    let index = value.to_str().ok().and_then(whole_number);
    index.map(Some).ok_or_else(|| ApiError::Malformed("`Last-Event-ID` must be the index of an event".into()))
}

/// An event as it goes out, the same for all watchers.
fn rendered(event: &Event, form: Form) -> Bytes {
    if form == Form::Grpc {
        return event.rendered(form, message).clone();
    }
    event
        .rendered(form, |event| {
            let instance = |instance: &Instance, lives: bool| {
                let expires_in_ms = (lives && instance.ttl_ms > 0).then_some(instance.ttl_ms);
                json_bytes(&instances::describe(instance, expires_in_ms, Some(event.index)))
            };
            let data = match &event.kind {
                EventKind::Registered(now) | EventKind::Updated { now, .. } => instance(now, true),
                EventKind::Deregistered(was) | EventKind::Expired(was) => instance(was, false),
                EventKind::Config(version) => {
                    json_bytes(&api::ConfigChange { version: *version, index: event.index })
                }
            };
            frame(Some(event.index), event.kind.name(), &data)
        })
        .clone()
}

/// The same as a message of gRPC.
fn message(event: &Event) -> Bytes {
    let instance = |instance: &Instance, lives: bool| {
        grpc::instance(instance, (lives && instance.ttl_ms > 0).then_some(instance.ttl_ms))
    };
    watch_event(
        event.index,
        match &event.kind {
            EventKind::Registered(now) => watch_event::Event::Registered(instance(now, true)),
            EventKind::Updated { now, .. } => watch_event::Event::Updated(instance(now, true)),
            EventKind::Deregistered(was) => watch_event::Event::Deregistered(instance(was, false)),
            EventKind::Expired(was) => watch_event::Event::Expired(instance(was, false)),
            EventKind::Config(version) => watch_event::Event::Config(*version),
        },
    )
}

fn watch_event(index: u64, event: watch_event::Event) -> Bytes {
    let mut bytes = BytesMut::new();
    grpc::framed(&v1::WatchEvent { index, event: Some(event) }, &mut bytes);
    bytes.freeze()
}

/// A snapshot as messages, each well below what gRPC's clients take.
fn snapshot_messages(index: u64, config_version: Option<u64>, instances: &[Life]) -> Bytes {
    let mut bytes = BytesMut::new();
    let mut rest = instances;
    loop {
        let mut size = 0;
        let page = rest.iter().take_while(|(_, instance)| {
            size += size_of(instance);
            size <= PAGE_BYTES
        });
        let (page, left) = rest.split_at(page.count().max(1).min(rest.len()));
        rest = left;
        let instances = page.iter().map(|(life, instance)| grpc::instance(instance, *life)).collect();
        let snapshot = v1::Snapshot { instances, config_version, more: !rest.is_empty() };
        let event = Some(watch_event::Event::Snapshot(snapshot));
        grpc::framed(&v1::WatchEvent { index, event }, &mut bytes);
        if rest.is_empty() {
            return bytes.freeze();
        }
    }
}

/// About how many bytes of a message an instance takes.
fn size_of(instance: &Instance) -> usize {
    let Instance { id, name, address, metadata, tags, .. } = instance;
    let labels = metadata.iter().map(|(key, value)| key.len() + value.len() + 8);
    let tags = tags.iter().map(|tag| tag.len() + 4);
    id.len() + name.len() + address.len() + 64 + labels.chain(tags).sum::<usize>()
}

/// One event on the wire. `data` has no line break.
fn frame(index: Option<u64>, name: &str, data: &[u8]) -> Bytes {
    let id = index.map_or_else(String::new, |index| format!("id: {index}\n"));
    let head = format!("{id}event: {name}\ndata: ");
    let mut bytes = Vec::with_capacity(head.len() + data.len() + 2);
    bytes.extend_from_slice(head.as_bytes());
    bytes.extend_from_slice(data);
    bytes.extend_from_slice(b"\n\n");
    bytes.into()
}

/// The state of a service, or all of it, at one index.
async fn render_snapshot(cluster: Cluster, service: Option<Arc<str>>, form: Form) -> (u64, Bytes) {
    let (index, version, instances) = cluster.read(|state| {
        let instances = lives(state, service.as_deref());
        (state.index(), state.documents().current_version(), instances)
    });
    let count = instances.len();
    let render = move || {
        let config_version = service.is_none().then_some(version);
        if form == Form::Grpc {
            return snapshot_messages(index, config_version, &instances);
        }
        let instances =
            instances.iter().map(|(life, instance)| instances::describe(instance, *life, None)).collect();
        let snapshot = api::Snapshot { index, config_version, instances };
        frame(Some(index), "snapshot", &json_bytes(&snapshot))
    };
    (index, instances::rendered(count, render).await)
}

// === impl Sending ===

impl Sending {
    /// The response; `index` is what the client knows once it has read what is there already.
    fn response(self, index: u64) -> Response {
        let form = self.form;
        let frames = stream::unfold(self, |mut sending| async {
            let frame = sending.next().await?;
            Some((Ok::<_, Infallible>(frame), sending))
        });
        let mut response = Response::new(Body::Stream(StreamBody::new(frames).boxed_unsync()));
        response.extensions_mut().insert(Watching);
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        // nginx holds back whatever does not fill a buffer.
        headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
        headers.insert(INDEX, HeaderValue::from(index));
        if form == Form::Grpc { grpc::with_kind(response) } else { response }
    }

    /// What comes next; none: the end.
    async fn next(&mut self) -> Option<Frame<Bytes>> {
        loop {
            if !self.ended
                && let Err(revoked) = self.validity.check()
            {
                // In the middle of an event nothing can be told.
                let is_within = self.pieces.take().is_some();
                self.ended = true;
                return (!is_within).then(|| self.end(&revoked));
            }
            if let Some(piece) = self.piece() {
                return Some(Frame::data(piece));
            }
            if self.ended {
                return None;
            }
            let told = tokio::select! {
                told = self.watcher.next() => told,
                () = self.validity.revoked() => continue,
            };
            match told {
                Notification::Events(events) => return Some(Frame::data(joined(&events, self.form))),
                Notification::Heartbeat(index) => {
                    return Some(Frame::data(match self.form {
                        // Clients skip comments; this one says how far a client that hears nothing has come.
                        Form::Json => format!(": index={index}\n\n").into(),
                        Form::Grpc => watch_event(index, watch_event::Event::Reached(true)),
                    }));
                }
                Notification::Reset => {
                    // In a box: a watcher should not hold the room for it all its life.
                    let deadline = Instant::now() + SNAPSHOT_DEADLINE;
                    if Box::pin(self.begin_snapshot(deadline)).await.is_none() {
                        return Some(self.end(&no_room()));
                    }
                }
                Notification::TooSlow => return Some(self.end(&ApiError::TooSlow)),
                Notification::Leaderless => return Some(self.end(&ApiError::leaderless())),
                Notification::Stopping => {
                    let stopping = "this node no longer receives changes: reconnect to another node with the last event's id";
                    return Some(self.end(&ApiError::Unavailable(stopping.into())));
                }
            }
        }
    }

    /// What comes next of the snapshot.
    fn piece(&mut self) -> Option<Bytes> {
        let shared = self.pieces.as_ref()?;
        let mut pieces = shared.lock();
        let Some(left) = &mut *pieces else {
            // In the middle of an event nothing can be told.
            drop(pieces);
            (self.pieces, self.ended) = (None, true);
            self.watcher.watches().count_cut();
            return None;
        };
        // Copied: what waits in the connection's buffers must not keep all of it.
        let piece = left.rest.split_to(left.rest.len().min(PIECE));
        let (piece, is_last) = (Bytes::copy_from_slice(&piece), left.rest.is_empty());
        drop(pieces);
        if is_last {
            self.pieces = None;
        }
        Some(piece)
    }

    /// Makes a snapshot the next to be sent, and returns its index; none: there is no room for it.
    async fn begin_snapshot(&mut self, deadline: Instant) -> Option<u64> {
        let (cluster, service) = (self.cluster.clone(), self.watcher.service().map(Arc::from));
        let now = cluster.read(State::index);
        let form = self.form;
        let render = || render_snapshot(cluster.clone(), service.clone(), form);
        let snapshot = self.watcher.snapshot(form, deadline, now, render).await?;
        let (index, are_many) = (snapshot.index, snapshot.bytes.len() > PIECE);
        let pieces = Pieces { rest: snapshot.bytes.clone(), _snapshot: snapshot };
        let pieces = Arc::new(Mutex::new(Some(pieces)));
        if are_many {
            // A client that takes nothing more is never asked again whether it is late.
            let pieces = Arc::downgrade(&pieces);
            tokio::spawn(async move {
                tokio::time::sleep(SNAPSHOT_DEADLINE).await;
                if let Some(pieces) = pieces.upgrade() {
                    pieces.lock().take();
                }
            });
        }
        self.pieces = Some(pieces);
        Some(index)
    }

    /// The last event.
    fn end(&mut self, error: &ApiError) -> Frame<Bytes> {
        self.ended = true;
        match self.form {
            Form::Json => Frame::data(frame(None, "end", &error.problem_json(None))),
            Form::Grpc => grpc::end(Some(error)),
        }
    }
}

/// The events in one piece: a write costs more than a copy.
fn joined(events: &[Arc<Event>], form: Form) -> Bytes {
    if let [event] = events {
        return rendered(event, form);
    }
    let frames: Vec<Bytes> = events.iter().map(|event| rendered(event, form)).collect();
    let mut bytes = BytesMut::with_capacity(frames.iter().map(Bytes::len).sum());
    frames.iter().for_each(|frame| bytes.extend_from_slice(frame));
    bytes.freeze()
}
