//! `/v1/watch`: streams changes as server-sent events or gRPC messages.
//!
//! The id of an event is its index. A client resumes by sending the last id as `since` or `Last-Event-ID`. If
//! the id is missing or too old, the stream begins with a `snapshot`. When this node ends a stream, for
//! example because the watcher is too slow, its token is revoked or the node stops, the last event is `end`
//! with a problem as its data. Over gRPC, the status carries the reason.
//!
//! Each event is encoded once per wire format, for all watchers. A stream retains only one batch of events,
//! or a shared snapshot for at most [`SNAPSHOT_TIMEOUT`].

use std::{convert::Infallible, sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use futures_util::stream;
use gogate_api as api;
use gogate_cluster::{
    Cluster,
    state::{Instance, State},
};
use gogate_control::watch::{Event, EventKind, Form, Notification, Snapshot, Watcher};
use gogate_proto::v1::{self, watch_event};
use http::{HeaderMap, HeaderName, HeaderValue, header};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::instances::{self, ExpiringInstance, list_with_expiry};
use crate::{
    auth::RevocationWatch,
    call::{grpc, invocation::Invocation, query::parse_non_negative_integer},
    error::ApiError,
    response::{Body, CHANGE_INDEX_HEADER, Response, WatchMarker, json_bytes},
};

/// The header in which a reconnecting client sends the id of the last event that it received.
const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

/// Size in bytes of the chunks in which a snapshot is sent.
const CHUNK_BYTES: usize = 64 << 10;

/// Timeout for a watch client to read a snapshot of the state. It also limits the time to create a new
/// snapshot in mid-stream.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum size of the instances in one gRPC snapshot message. A single instance has at most 100 KiB.
const SNAPSHOT_MESSAGE_BYTES_MAX: usize = 1 << 20;

/// The state of an open watch stream.
struct WatchStream {
    form: Form,
    cluster: Cluster,
    watcher: Watcher,
    revocation: RevocationWatch,
    /// The snapshot that is being sent. The inner value becomes `None` if the client does not read the
    /// snapshot in time.
    pending: Option<Arc<Mutex<Option<PendingSnapshot>>>>,
    ended: bool,
}

/// The unsent remainder of a snapshot. It keeps the snapshot counted against the memory limit for snapshots.
struct PendingSnapshot {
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
        return Err(ApiError::no_leader_error());
    }
    let watcher = context.watches.join(name)?.stale(stale);
    let cluster = context.cluster.clone();
    let revocation = caller.revocation().clone();
    let mut watch_stream = WatchStream { form, cluster, watcher, revocation, pending: None, ended: false };
    let known = match since {
        // The client resumes at an index that this node has not reached. A linearizable read shows whether
        // this node is lagging or the index comes from another cluster.
        Some(index) if index > context.cluster.read(State::index) => {
            context.cluster.linearizable(call.timeout()).await?;
            index <= context.cluster.read(State::index)
        }
        Some(_) => true,
        None => false,
    };
    if let Some(index) = since.filter(|index| known && watch_stream.watcher.resume(*index)) {
        return Ok(watch_stream.response(index));
    }
    call.ensure_consistent().await?;
    let index = watch_stream.queue_snapshot(deadline).await.ok_or_else(snapshot_memory_error)?;
    Ok(watch_stream.response(index))
}

fn snapshot_memory_error() -> ApiError {
    ApiError::Unavailable("too many snapshots are being sent to slow watchers: use another node".into())
}

fn last_event_id(headers: &HeaderMap) -> Result<Option<u64>, ApiError> {
    let Some(value) = headers.get(LAST_EVENT_ID).filter(|value| !value.is_empty()) else { return Ok(None) };
    let index = value.to_str().ok().and_then(parse_non_negative_integer);
    index.map(Some).ok_or_else(|| ApiError::Malformed("`Last-Event-ID` must be the index of an event".into()))
}

/// Returns the encoded event, which is cached for all watchers.
fn cached_event_bytes(event: &Event, form: Form) -> Bytes {
    if form == Form::Grpc {
        return event.rendered(form, encode_grpc_event).clone();
    }
    event
        .rendered(form, |event| {
            let instance = |instance: &Instance, is_live: bool| {
                let expires_in_ms = (is_live && instance.ttl_ms > 0).then_some(instance.ttl_ms);
                json_bytes(&instances::to_api_instance(instance, expires_in_ms, Some(event.index)))
            };
            let data = match &event.kind {
                EventKind::Registered(now) | EventKind::Updated { now, .. } => instance(now, true),
                EventKind::Deregistered(was) | EventKind::Expired(was) => instance(was, false),
                EventKind::Config(version) => {
                    json_bytes(&api::ConfigChange { version: *version, index: event.index })
                }
            };
            encode_sse_event(Some(event.index), event.kind.name(), &data)
        })
        .clone()
}

/// Encodes an event as a gRPC message.
fn encode_grpc_event(event: &Event) -> Bytes {
    let instance = |instance: &Instance, is_live: bool| {
        grpc::instance_to_proto(instance, (is_live && instance.ttl_ms > 0).then_some(instance.ttl_ms))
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
    grpc::encode_with_prefix(&v1::WatchEvent { index, event: Some(event) }, &mut bytes);
    bytes.freeze()
}

/// Encodes a snapshot as gRPC messages that are each well below the default size limit of clients.
fn snapshot_messages(index: u64, config_version: Option<u64>, instances: &[ExpiringInstance]) -> Bytes {
    let mut bytes = BytesMut::new();
    let mut rest = instances;
    loop {
        let mut size = 0;
        let page = rest.iter().take_while(|(_, instance)| {
            size += estimated_size(instance);
            size <= SNAPSHOT_MESSAGE_BYTES_MAX
        });
        let (page, left) = rest.split_at(page.count().max(1).min(rest.len()));
        rest = left;
        let instances =
            page.iter().map(|(expiry, instance)| grpc::instance_to_proto(instance, *expiry)).collect();
        let snapshot = v1::Snapshot { instances, config_version, more: !rest.is_empty() };
        let event = Some(watch_event::Event::Snapshot(snapshot));
        grpc::encode_with_prefix(&v1::WatchEvent { index, event }, &mut bytes);
        if rest.is_empty() {
            return bytes.freeze();
        }
    }
}

/// Estimates the encoded size of an instance in bytes.
fn estimated_size(instance: &Instance) -> usize {
    let Instance { id, name, address, metadata, tags, .. } = instance;
    let labels = metadata.iter().map(|(key, value)| key.len() + value.len() + 8);
    let tags = tags.iter().map(|tag| tag.len() + 4);
    id.len() + name.len() + address.len() + 64 + labels.chain(tags).sum::<usize>()
}

/// Formats a server-sent event. `data` must not contain a line break.
pub(crate) fn encode_sse_event(index: Option<u64>, name: &str, data: &[u8]) -> Bytes {
    let id = index.map_or_else(String::new, |index| format!("id: {index}\n"));
    let head = format!("{id}event: {name}\ndata: ");
    let mut bytes = Vec::with_capacity(head.len() + data.len() + 2);
    bytes.extend_from_slice(head.as_bytes());
    bytes.extend_from_slice(data);
    bytes.extend_from_slice(b"\n\n");
    bytes.into()
}

/// Encodes a snapshot of one service, or of all services, and returns it with its index.
async fn render_snapshot(cluster: Cluster, service: Option<Arc<str>>, form: Form) -> (u64, Bytes) {
    let (index, version, instances) = cluster.read(|state| {
        let instances = list_with_expiry(state, service.as_deref());
        (state.index(), state.documents().current_version(), instances)
    });
    let count = instances.len();
    let render = move || {
        let config_version = service.is_none().then_some(version);
        if form == Form::Grpc {
            return snapshot_messages(index, config_version, &instances);
        }
        let instances = instances
            .iter()
            .map(|(expiry, instance)| instances::to_api_instance(instance, *expiry, None))
            .collect();
        let snapshot = api::Snapshot { index, config_version, instances };
        encode_sse_event(Some(index), "snapshot", &json_bytes(&snapshot))
    };
    (index, instances::render_list(count, render).await)
}

impl WatchStream {
    /// Builds the streaming response. `index` is the index of the initial snapshot, or the index at which the
    /// client resumes.
    fn response(self, index: u64) -> Response {
        let form = self.form;
        let frames = stream::unfold(self, |mut watch_stream| async {
            let frame = watch_stream.next().await?;
            Some((Ok::<_, Infallible>(frame), watch_stream))
        });
        let mut response = stream_response(form, Body::Stream(StreamBody::new(frames).boxed_unsync()));
        response.headers_mut().insert(CHANGE_INDEX_HEADER, HeaderValue::from(index));
        response
    }

    /// Returns the next frame, or `None` at the end of the stream.
    async fn next(&mut self) -> Option<Frame<Bytes>> {
        loop {
            if !self.ended
                && let Err(revoked) = self.revocation.check()
            {
                // The caller's token was revoked, so end the stream. If a snapshot is partly sent, close
                // without the final `end` event, which would corrupt the snapshot.
                let is_within = self.pending.take().is_some();
                self.ended = true;
                return (!is_within).then(|| self.end_with_error(&revoked));
            }
            if let Some(chunk) = self.next_snapshot_chunk() {
                return Some(Frame::data(chunk));
            }
            if self.ended {
                return None;
            }
            let notification = tokio::select! {
                notification = self.watcher.next() => notification,
                () = self.revocation.wait_until_revoked() => continue,
            };
            match notification {
                Notification::Events(events) => {
                    return Some(Frame::data(concatenate_events(&events, self.form)));
                }
                Notification::Heartbeat(index) => {
                    return Some(Frame::data(match self.form {
                        // Send the current index as an SSE comment, which ordinary clients ignore, so that an
                        // idle client can track its position.
                        Form::Json => format!(": index={index}\n\n").into(),
                        Form::Grpc => watch_event(index, watch_event::Event::Reached(true)),
                    }));
                }
                Notification::Reset => {
                    // Box the snapshot future, so that it does not enlarge every watcher's state.
                    let deadline = Instant::now() + SNAPSHOT_TIMEOUT;
                    if Box::pin(self.queue_snapshot(deadline)).await.is_none() {
                        return Some(self.end_with_error(&snapshot_memory_error()));
                    }
                }
                Notification::TooSlow => return Some(self.end_with_error(&ApiError::TooSlow)),
                Notification::Leaderless => return Some(self.end_with_error(&ApiError::no_leader_error())),
                Notification::Stopping => {
                    let stopping = "this node no longer receives changes: reconnect to another node with the last event's id";
                    return Some(self.end_with_error(&ApiError::Unavailable(stopping.into())));
                }
            }
        }
    }

    /// Returns the next chunk of the pending snapshot.
    fn next_snapshot_chunk(&mut self) -> Option<Bytes> {
        let shared = self.pending.as_ref()?;
        let mut pending = shared.lock();
        let Some(left) = &mut *pending else {
            // The snapshot timed out. Close the stream without an `end` event, which cannot be sent in the
            // middle of a snapshot.
            drop(pending);
            (self.pending, self.ended) = (None, true);
            self.watcher.watches().count_cut();
            return None;
        };
        // Copy the chunk, so that data in the connection's buffers does not keep the whole snapshot alive.
        let chunk = left.rest.split_to(left.rest.len().min(CHUNK_BYTES));
        let (chunk, is_last) = (Bytes::copy_from_slice(&chunk), left.rest.is_empty());
        drop(pending);
        if is_last {
            self.pending = None;
        }
        Some(chunk)
    }

    /// Queues a snapshot and returns its index. Returns `None` if no memory for the snapshot is available
    /// before `deadline`.
    async fn queue_snapshot(&mut self, deadline: Instant) -> Option<u64> {
        let (cluster, service) = (self.cluster.clone(), self.watcher.service().map(Arc::from));
        let now = cluster.read(State::index);
        let form = self.form;
        let render = || render_snapshot(cluster.clone(), service.clone(), form);
        let snapshot = self.watcher.snapshot(form, deadline, now, render).await?;
        let (index, is_chunked) = (snapshot.index, snapshot.bytes.len() > CHUNK_BYTES);
        let pending = PendingSnapshot { rest: snapshot.bytes.clone(), _snapshot: snapshot };
        let pending = Arc::new(Mutex::new(Some(pending)));
        if is_chunked {
            // Enforce the timeout in a separate task, because the stream of a stalled client is never polled
            // again.
            let pending = Arc::downgrade(&pending);
            tokio::spawn(async move {
                tokio::time::sleep(SNAPSHOT_TIMEOUT).await;
                if let Some(pending) = pending.upgrade() {
                    pending.lock().take();
                }
            });
        }
        self.pending = Some(pending);
        Some(index)
    }

    /// Ends the stream and returns the final frame, which reports `error`.
    fn end_with_error(&mut self, error: &ApiError) -> Frame<Bytes> {
        self.ended = true;
        end_frame(self.form, error)
    }
}

/// Returns the response for a stream of events that has no end.
pub(crate) fn stream_response(form: Form, body: Body) -> Response {
    let mut response = Response::new(body);
    response.extensions_mut().insert(WatchMarker);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    // Disable buffering in nginx, which would otherwise delay small events.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    if form == Form::Grpc { grpc::with_grpc_content_type(response) } else { response }
}

/// Returns the final frame of a stream of events, which reports `error`.
pub(crate) fn end_frame(form: Form, error: &ApiError) -> Frame<Bytes> {
    match form {
        Form::Json => Frame::data(encode_sse_event(None, "end", &error.problem_json(None))),
        Form::Grpc => grpc::status_trailers(Some(error)),
    }
}

/// Concatenates the encoded events, because one copy is cheaper than several writes.
fn concatenate_events(events: &[Arc<Event>], form: Form) -> Bytes {
    if let [event] = events {
        return cached_event_bytes(event, form);
    }
    let frames: Vec<Bytes> = events.iter().map(|event| cached_event_bytes(event, form)).collect();
    let mut bytes = BytesMut::with_capacity(frames.iter().map(Bytes::len).sum());
    frames.iter().for_each(|frame| bytes.extend_from_slice(frame));
    bytes.freeze()
}
