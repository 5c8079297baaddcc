//! A gRPC client for `gogate.v1.Registry/Watch` on the admin port.
//!
//! The necessary subset of protobuf is implemented here, so that the test shares no codec with gogate. A
//! truncated event is discarded.

use std::{collections::BTreeMap, net::SocketAddr, time::Instant};

use super::{
    http::{Connection, HttpError},
    http2::Http2,
};
use crate::history::{WatchEvent, content_hash};

/// Maximum size of a buffered gRPC message, far above the size of any event.
const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// One event of a gRPC watch stream.
pub struct GrpcEvent {
    pub index: u64,
    /// The snapshot or instance change, or `None` for configuration and keep-alive events.
    pub event: Option<WatchEvent>,
}

/// An open gRPC watch stream.
pub struct GrpcEventStream {
    connection: Http2,
    deadline: Instant,
    /// Received bytes that have not been parsed yet.
    body: Vec<u8>,
    /// The instances received so far of a snapshot that spans several messages.
    snapshot: BTreeMap<String, String>,
}

impl GrpcEventStream {
    /// Subscribes to changes after the index `since`, or starting with a snapshot. `deadline` also applies to
    /// all later reads.
    pub fn open(address: SocketAddr, since: Option<u64>, deadline: Instant) -> Result<Self, HttpError> {
        let mut connection = Http2::open(Connection::open(address, deadline)?, deadline)?;
        let head = [
            (":method", "POST"),
            (":path", "/gogate.v1.Registry/Watch"),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
        ];
        let sent = connection.send(&head, &encode_watch_request(since), deadline);
        sent.map_err(|error| HttpError::Lost(error.to_string()))?;
        Ok(Self { connection, deadline, body: Vec::new(), snapshot: BTreeMap::new() })
    }

    /// Returns the next event, or `None` at the end of the stream or at the deadline.
    pub fn next(&mut self) -> Option<GrpcEvent> {
        loop {
            let message = self.read_message()?;
            if let Some(event) = self.decode_event(&message)? {
                return Some(event);
            }
        }
    }

    /// Decodes a `WatchEvent` message. Returns `None` if it is malformed, and `Some(None)` if a snapshot
    /// continues in the next message.
    fn decode_event(&mut self, message: &[u8]) -> Option<Option<GrpcEvent>> {
        let (mut index, mut event) = (0, None);
        for (number, field) in decode_fields(message)? {
            match (number, field) {
                (1, Field::Number(number)) => index = number,
                (2, Field::Bytes(bytes)) => {
                    if self.extend_snapshot(bytes)? {
                        return Some(None);
                    }
                    event = Some(WatchEvent::Snapshot { instances: std::mem::take(&mut self.snapshot) });
                }
                (3 | 4, Field::Bytes(bytes)) => {
                    let (id, content) = decode_instance(bytes)?;
                    event = Some(WatchEvent::Change { id, content: Some(content) });
                }
                (5 | 6, Field::Bytes(bytes)) => {
                    event = Some(WatchEvent::Change { id: decode_instance(bytes)?.0, content: None });
                }
                _ => {}
            }
        }
        Some(Some(GrpcEvent { index, event }))
    }

    /// Collects the instances of a `Snapshot` message, and returns whether the snapshot continues in another
    /// message.
    fn extend_snapshot(&mut self, bytes: &[u8]) -> Option<bool> {
        let mut more = false;
        for (number, field) in decode_fields(bytes)? {
            match (number, field) {
                (1, Field::Bytes(bytes)) => self.snapshot.extend([decode_instance(bytes)?]),
                (3, Field::Number(number)) => more = number != 0,
                _ => {}
            }
        }
        Some(more)
    }

    /// Reads the next gRPC message and strips its five-byte prefix (compression flag and length).
    fn read_message(&mut self) -> Option<Vec<u8>> {
        loop {
            if let Some((&[0, a, b, c, d], rest)) = self.body.split_first_chunk::<5>() {
                let length = usize::try_from(u32::from_be_bytes([a, b, c, d])).ok()?;
                if rest.len() >= length {
                    let message = rest[..length].to_vec();
                    self.body.drain(..5 + length);
                    return Some(message);
                }
            } else if self.body.len() >= 5 {
                return None;
            }
            let received = self.connection.next_frame(self.deadline).ok()?;
            if !received.is_headers {
                self.body.extend(received.bytes);
            }
            // The stream ended with trailers or an error response.
            if received.is_last {
                return None;
            }
            if self.body.len() > MESSAGE_BYTES_MAX {
                return None;
            }
        }
    }
}

/// Encodes a `WatchRequest` with the gRPC length prefix.
fn encode_watch_request(since: Option<u64>) -> Vec<u8> {
    let mut message = Vec::new();
    if let Some(mut since) = since {
        // Encode `since` as field 2, with the varint wire type.
        message.push(2 << 3);
        while since >= 0x80 {
            message.push((since & 0x7f) as u8 | 0x80);
            since >>= 7;
        }
        message.push((since & 0x7f) as u8);
    }
    let length = u32::try_from(message.len()).expect("the message length fits in a u32");
    let mut framed = vec![0];
    framed.extend(length.to_be_bytes());
    framed.extend(message);
    framed
}

#[derive(Debug, PartialEq, Eq)]
enum Field<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// Decodes a protobuf message into field numbers and values. Returns `None` if it is malformed.
fn decode_fields(mut bytes: &[u8]) -> Option<Vec<(u64, Field<'_>)>> {
    let mut fields = Vec::new();
    while !bytes.is_empty() {
        let tag = decode_varint(&mut bytes)?;
        let field = match tag & 7 {
            0 => Field::Number(decode_varint(&mut bytes)?),
            2 => {
                let length = usize::try_from(decode_varint(&mut bytes)?).ok()?;
                let (field, rest) = bytes.split_at_checked(length)?;
                bytes = rest;
                Field::Bytes(field)
            }
            _ => return None,
        };
        fields.push((tag >> 3, field));
    }
    Some(fields)
}

fn decode_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let (byte, rest) = bytes.split_first()?;
        *bytes = rest;
        number |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(number);
        }
    }
    None
}

/// Decodes an `Instance` message into its id and content hash.
fn decode_instance(bytes: &[u8]) -> Option<(String, String)> {
    let (mut id, mut name, mut address) = (String::new(), String::new(), String::new());
    let mut metadata = BTreeMap::new();
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).ok();
    for (number, field) in decode_fields(bytes)? {
        match (number, field) {
            (1, Field::Bytes(bytes)) => id = text(bytes)?,
            (2, Field::Bytes(bytes)) => name = text(bytes)?,
            (3, Field::Bytes(bytes)) => address = text(bytes)?,
            (6, Field::Bytes(bytes)) => {
                let (mut key, mut value) = (String::new(), String::new());
                for entry in decode_fields(bytes)? {
                    match entry {
                        (1, Field::Bytes(bytes)) => key = text(bytes)?,
                        (2, Field::Bytes(bytes)) => value = text(bytes)?,
                        _ => {}
                    }
                }
                metadata.insert(key, value);
            }
            _ => {}
        }
    }
    let payload: String = metadata.into_values().collect();
    let content = content_hash([&*id, &*name, &*address, &*payload]);
    Some((id, content))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varints_round_trip_and_truncated_messages_are_rejected() {
        assert_eq!(encode_watch_request(None), [0, 0, 0, 0, 0]);
        for number in [0, 1, 127, 128, 300, u64::MAX] {
            let framed = encode_watch_request(Some(number));
            assert_eq!(decode_fields(&framed[5..]), Some(vec![(2, Field::Number(number))]));
        }
        assert_eq!(decode_fields(&[0x10, 0x80]), None, "a truncated message must be rejected");
        assert_eq!(decode_fields(&[0x0a, 5, 1]), None, "a truncated message must be rejected");
    }

    #[test]
    fn decoded_instance_has_the_content_hash_of_its_registration() {
        let entry = |key: &str, value: &str| {
            let mut entry = vec![0x0a, key.len() as u8];
            entry.extend(key.bytes());
            entry.extend([0x12, value.len() as u8]);
            entry.extend(value.bytes());
            let mut field = vec![0x32, entry.len() as u8];
            field.extend(entry);
            field
        };
        let mut message = b"\x0a\x01a\x12\x01s\x1a\x01x\x20\x00".to_vec();
        message.extend(entry("001", "second"));
        message.extend(entry("000", "first "));
        let content = content_hash(["a", "s", "x", "first second"]);
        assert_eq!(decode_instance(&message), Some(("a".to_owned(), content)));
    }
}
