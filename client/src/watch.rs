//! A subscription to changes that fails over between nodes.
//!
//! Each event is delivered once, in index order. After a disconnect, the next node resumes from the last
//! received index, or sends a snapshot if it no longer has the events since then. A node that sends nothing
//! for [`IDLE_TIMEOUT`] counts as disconnected.

use std::time::Duration;

use bytes::Bytes;
use gogate_backoff::Backoff;
use http::StatusCode;
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::Instant;

use super::{Call, Client, Error, Instance, RESPONSE_BYTES_MAX, Reply, connection::Connection, encode};

/// Idle timeout of the event stream. It exceeds the interval between a node's keep-alive comments.
const IDLE_TIMEOUT: Duration = Duration::from_secs(45);

/// The backoff after all nodes have failed to accept the subscription.
const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// A change in the cluster, with the cluster index at which it happened.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum Event {
    /// The complete current state, which replaces any state built from earlier events.
    Snapshot {
        /// The cluster's index at this event.
        index: u64,
        /// All instances of the watched services.
        instances: Vec<Instance>,
        /// The current version of the gateway document. Set only if the watch is not limited to one service.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        config_version: Option<u64>,
    },
    /// A new instance was registered.
    Registered {
        /// The cluster's index at this event.
        index: u64,
        /// The new instance.
        #[serde(flatten)]
        instance: Instance,
    },
    /// An instance was replaced by a registration with the same id.
    Updated {
        /// The cluster's index at this event.
        index: u64,
        /// The instance after the update.
        #[serde(flatten)]
        instance: Instance,
    },
    /// An instance was removed, or moved to a service that is not watched.
    Deregistered {
        /// The cluster's index at this event.
        index: u64,
        /// The instance before its removal.
        #[serde(flatten)]
        instance: Instance,
    },
    /// An instance expired because no heartbeat arrived within its TTL.
    Expired {
        /// The cluster's index at this event.
        index: u64,
        /// The instance before it expired.
        #[serde(flatten)]
        instance: Instance,
    },
    /// A new version of the gateway document became current. Sent only if the watch is not limited to one
    /// service.
    Config {
        /// The cluster's index at this event.
        index: u64,
        /// The new version of the gateway document.
        version: u64,
    },
}

/// A subscription to changes. It reads from the network only while [`Watch::next`] is awaited.
pub struct Watch {
    client: Client,
    path: String,
    /// Index, modulo the number of nodes, of the connected node or of the node to try next.
    node_index: usize,
    stream: Option<EventStream>,
    /// The last cluster index received, from which a new connection resumes.
    last_index: Option<u64>,
}

struct EventStream {
    connection: Connection,
    body: Incoming,
    /// Received bytes that have not been parsed yet.
    buffer: Vec<u8>,
    /// The number of bytes of `buffer` already searched for the blank line that ends a server-sent event.
    searched: usize,
    /// The time at which data last arrived.
    last_received: Instant,
}

/// One block of a server-sent event stream, terminated by a blank line.
#[derive(Debug, Default, PartialEq, Eq)]
struct SseBlock {
    name: String,
    data: String,
    /// The index from a keep-alive comment. The node has sent all events up to this index.
    reached: Option<u64>,
}

/// The reason why a node did not accept the subscription.
enum SubscribeError {
    /// This node failed, but another node may accept the subscription.
    Retryable(String),
    /// Every node would reject the subscription for the same reason.
    Fatal(Error),
}

impl Event {
    /// Returns the cluster index at which the event happened.
    #[must_use]
    pub fn index(&self) -> u64 {
        match self {
            Self::Snapshot { index, .. }
            | Self::Registered { index, .. }
            | Self::Updated { index, .. }
            | Self::Deregistered { index, .. }
            | Self::Expired { index, .. }
            | Self::Config { index, .. } => *index,
        }
    }
}

impl Watch {
    pub(super) async fn subscribe(client: &Client, service: Option<&str>) -> Result<Self, Error> {
        let path = match (service, client.allows_stale_reads) {
            (Some(name), true) => format!("/v1/watch?name={}&stale", encode(name)),
            (Some(name), false) => format!("/v1/watch?name={}", encode(name)),
            (None, true) => "/v1/watch?stale".to_owned(),
            (None, false) => "/v1/watch".to_owned(),
        };
        let node_index = client.nodes_by_preference().next().map_or(0, |(node_index, _)| node_index);
        let mut watch = Self { client: client.clone(), path, node_index, stream: None, last_index: None };
        watch.stream = Some(watch.connect_to_any_node().await?);
        Ok(watch)
    }

    /// Waits for the next event, without a timeout. If the connection is lost, the watch resumes at another
    /// node, and keeps retrying while no node is reachable.
    ///
    /// This method is cancel-safe. No event is lost if the future is dropped.
    ///
    /// # Errors
    /// Returns an error if a node rejects the subscription with a 4xx status, for example because a
    /// credential is missing. Calling this method again retries from the same index.
    pub async fn next(&mut self) -> Result<Event, Error> {
        loop {
            let Some(stream) = &mut self.stream else {
                self.stream = Some(self.reconnect().await?);
                continue;
            };
            while let Some(block) = stream.next_block() {
                self.last_index = block.reached.max(self.last_index);
                if block.name == "end" {
                    break;
                }
                if let Some(event) = block.into_event() {
                    // Remember where to resume, even if the index has decreased, as it can after the cluster
                    // was restored from a backup.
                    self.last_index = Some(event.index());
                    return Ok(event);
                }
            }
            if !stream.fill_buffer().await {
                self.stream = None;
                self.node_index += 1;
            }
        }
    }

    async fn reconnect(&mut self) -> Result<EventStream, Error> {
        let mut pause = RECONNECT_BACKOFF.delay(0);
        loop {
            match self.connect_to_any_node().await {
                Err(Error::Unreachable(_)) => {}
                done => return done,
            }
            tokio::time::sleep(pause).await;
            pause = RECONNECT_BACKOFF.delay_after(pause);
        }
    }

    /// Tries each node once, starting at `node_index`, and returns the first stream that opens.
    async fn connect_to_any_node(&mut self) -> Result<EventStream, Error> {
        let mut failures = Vec::new();
        let nodes = self.client.nodes.clone();
        let first = self.node_index % nodes.len();
        let order: Vec<_> = nodes.iter().enumerate().cycle().skip(first).take(nodes.len()).collect();
        for (position, &(_, node)) in order.iter().enumerate() {
            let opened = self.client.read_unless_hanging(node, &order[position + 1..], self.open(node)).await;
            match opened.unwrap_or_else(|| Err(SubscribeError::Retryable(crate::hangs::HANG_MESSAGE.into())))
            {
                Ok(stream) => return Ok(stream),
                Err(SubscribeError::Fatal(error)) => return Err(error),
                Err(SubscribeError::Retryable(problem)) => failures.push((node, problem)),
            }
            self.node_index += 1;
        }
        Err(self.client.unreachable_error(&failures))
    }

    async fn open(&self, node: &str) -> Result<EventStream, SubscribeError> {
        let mut call = Call::get(&*self.path);
        if let Some(last_index) = self.last_index {
            call.headers.push((http::HeaderName::from_static("last-event-id"), last_index.to_string()));
        }
        let request = self.client.build_request(node, &call);
        let request = request.map_err(|error| SubscribeError::Fatal(Error::Address(error.to_string())))?;
        let opened = async {
            let mut connection = Connection::open(node, self.client.tls.as_ref()).await?;
            let response = connection.send(request).await?;
            Ok::<_, String>((connection, response))
        };
        let (mut connection, response) =
            match tokio::time::timeout(self.client.response_timeout, opened).await {
                Ok(opened) => opened.map_err(SubscribeError::Retryable)?,
                Err(_) => return Err(SubscribeError::Retryable("the request timed out".into())),
            };
        let (head, body) = response.into_parts();
        if head.status == StatusCode::OK {
            return Ok(EventStream {
                connection,
                body,
                buffer: Vec::new(),
                searched: 0,
                last_received: Instant::now(),
            });
        }
        let body = connection.drive_until(Limited::new(body, RESPONSE_BYTES_MAX).collect());
        let body = match tokio::time::timeout(self.client.response_timeout, body).await {
            Ok(Ok(body)) => body.to_bytes(),
            Ok(Err(_)) | Err(_) => Bytes::new(),
        };
        let error = Reply { status: head.status, body }.into_error();
        // Every node would return the same 4xx status, so do not fail over.
        Err(if head.status.is_client_error() {
            SubscribeError::Fatal(error)
        } else {
            SubscribeError::Retryable(error.to_string())
        })
    }
}

impl EventStream {
    /// Reads more data into the buffer. Returns false if the stream has ended, timed out or exceeded the size
    /// limit.
    async fn fill_buffer(&mut self) -> bool {
        let frame = self.connection.drive_until(self.body.frame());
        let Ok(Some(Ok(frame))) = tokio::time::timeout_at(self.last_received + IDLE_TIMEOUT, frame).await
        else {
            return false;
        };
        self.last_received = Instant::now();
        if let Ok(bytes) = frame.into_data() {
            self.buffer.extend_from_slice(&bytes);
        }
        self.buffer.len() <= RESPONSE_BYTES_MAX
    }

    /// Removes and returns the next complete server-sent event or keep-alive comment from the buffer.
    fn next_block(&mut self) -> Option<SseBlock> {
        let Some(end) = memchr::memmem::find(&self.buffer[self.searched..], b"\n\n") else {
            // Search the last byte again next time, because it may be the first of the two terminating
            // newlines.
            self.searched = self.buffer.len().saturating_sub(1);
            return None;
        };
        let end = self.searched + end;
        let block = SseBlock::parse(&String::from_utf8_lossy(&self.buffer[..end]));
        self.buffer.drain(..end + 2);
        self.searched = 0;
        Some(block)
    }
}

impl SseBlock {
    fn parse(text: &str) -> Self {
        let mut block = Self::default();
        for line in text.lines() {
            let (field, value) = line.split_once(':').unwrap_or((line, ""));
            let value = value.strip_prefix(' ').unwrap_or(value);
            match field {
                "event" => value.clone_into(&mut block.name),
                "data" => block.data.push_str(value),
                "" => block.reached = value.strip_prefix("index=").and_then(|index| index.parse().ok()),
                _ => {}
            }
        }
        block
    }

    /// Converts the block to an event. Returns `None` for a comment or an event type from a newer release.
    fn into_event(self) -> Option<Event> {
        let Value::Object(mut fields) = serde_json::from_str(&self.data).ok()? else { return None };
        fields.insert("event".to_owned(), self.name.into());
        serde_json::from_value(Value::Object(fields)).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_sent_events_and_keep_alive_comments_are_parsed() {
        let instance = r#"{"id":"a","name":"api","address":"h:1","ttl":"1500ms","weight":1,"metadata":{},"tags":["x"],"epoch":7,"expires_in_ms":1500,"index":7}"#;
        let block = SseBlock::parse(&format!("id: 7\nevent: registered\ndata: {instance}"));
        let Some(Event::Registered { index: 7, instance }) = block.into_event() else {
            panic!("expected a `registered` event at index 7")
        };
        assert_eq!((instance.ttl, instance.epoch), (Duration::from_millis(1500), 7));
        let snapshot = SseBlock::parse("id: 9\nevent: snapshot\ndata: {\"index\":9,\"instances\":[]}");
        let expected = Event::Snapshot { index: 9, instances: Vec::new(), config_version: None };
        assert_eq!(snapshot.into_event(), Some(expected));
        assert_eq!(SseBlock::parse(": index=12").reached, Some(12));
        assert_eq!(SseBlock::parse("event: later\ndata: {\"index\":1}").into_event(), None);
        assert_eq!(SseBlock::parse(":").into_event(), None);
    }
}
