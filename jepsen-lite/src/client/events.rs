//! Reads the server-sent events of `GET /v1/watch`.
//!
//! A truncated event is discarded, because the watcher receives it again when it resumes.

use std::{net::SocketAddr, time::Instant};

use super::http::{Connection, HttpError};

/// One server-sent event.
#[derive(Debug, Default)]
pub struct ServerEvent {
    /// The cluster index from the event's `id` line, if there is one.
    pub id: Option<u64>,
    pub name: String,
    pub data: String,
}

/// An open stream of server-sent events.
pub struct EventStream {
    connection: Connection,
    deadline: Instant,
    /// Received bytes that have not been parsed yet.
    body: Vec<u8>,
}

impl EventStream {
    /// Opens the event stream at `path`. `deadline` also applies to all later reads. Fails unless the status
    /// is 200.
    pub fn open(address: SocketAddr, path: &str, deadline: Instant) -> Result<Self, HttpError> {
        let mut connection = Connection::open(address, deadline)?;
        let status = connection.request_event_stream(path, deadline)?;
        if status != 200 {
            return Err(HttpError::NotSent(format!("cannot open the event stream: status {status}")));
        }
        Ok(Self { connection, deadline, body: Vec::new() })
    }

    /// Returns the next event, or `None` at the end of the stream or at the deadline.
    pub fn next(&mut self) -> Option<ServerEvent> {
        let mut event = ServerEvent::default();
        loop {
            let line = self.read_line()?;
            match line.split_once(": ") {
                Some(("id", id)) => event.id = id.parse().ok(),
                Some(("event", name)) => name.clone_into(&mut event.name),
                Some(("data", data)) => event.data.push_str(data),
                // Require an event name, because a keep-alive comment also ends with a blank line.
                None if line.is_empty() && !event.name.is_empty() => return Some(event),
                _ => {}
            }
        }
    }

    fn read_line(&mut self) -> Option<String> {
        loop {
            if let Some(end) = self.body.iter().position(|byte| *byte == b'\n') {
                let line = String::from_utf8_lossy(&self.body[..end]).into_owned();
                self.body.drain(..=end);
                return Some(line);
            }
            self.body
                .extend(self.connection.read_chunk(self.deadline).ok().filter(|chunk| !chunk.is_empty())?);
        }
    }
}
