//! Encodes and splits gRPC messages, each of which begins with a compression flag and a length.

use bytes::{Buf, Bytes};
use gogate_http::memory::{Kind, ReservedVec, reserve_chunk};
use prost::Message;

use crate::extension::call::CallFailure;

pub(super) const PREFIX_BYTES: usize = 5;

/// Splits the body of a gRPC response into messages.
#[derive(Debug)]
pub(crate) struct MessageSplitter {
    /// The rest of the latest chunk.
    unread: Bytes,
    /// The beginning of a message that spans several chunks.
    partial: ReservedVec,
    message_bytes_max: usize,
}

/// Returns a message with its prefix.
pub(crate) fn encode(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut framed = Vec::with_capacity(PREFIX_BYTES + length);
    framed.push(0);
    framed.extend_from_slice(&(length as u32).to_be_bytes());
    message.encode_raw(&mut framed);
    reserve_chunk(framed)
}

impl MessageSplitter {
    pub(crate) fn new(message_bytes_max: usize) -> Self {
        Self { unread: Bytes::new(), partial: ReservedVec::new(Kind::Bodies), message_bytes_max }
    }

    /// Adds a chunk. Call this only after [`Self::next_message`] has returned `None`.
    pub(crate) fn push(&mut self, chunk: Bytes) {
        self.unread = chunk;
    }

    /// Returns whether a message has been received in part.
    pub(crate) fn is_inside_message(&self) -> bool {
        !self.partial.is_empty()
    }

    /// Returns the next message without its prefix, or `None` if another chunk is needed.
    pub(crate) fn next_message(&mut self) -> Result<Option<Bytes>, CallFailure> {
        if self.partial.is_empty()
            && let Some(length) =
                self.framed_length(&self.unread)?.filter(|length| *length <= self.unread.len())
        {
            let mut message = self.unread.split_to(length);
            message.advance(PREFIX_BYTES);
            return Ok(Some(message));
        }
        loop {
            let missing = self.framed_length(&self.partial)?.unwrap_or(PREFIX_BYTES) - self.partial.len();
            if missing == 0 {
                return Ok(Some(self.partial.take().freeze().slice(PREFIX_BYTES..)));
            }
            if self.unread.is_empty() {
                // An empty slice would still retain its read buffer.
                self.unread = Bytes::new();
                return Ok(None);
            }
            self.partial.extend_from_slice(&self.unread.split_to(missing.min(self.unread.len())));
        }
    }

    /// Returns the length of the first message with its prefix, or `None` if the prefix is incomplete.
    fn framed_length(&self, bytes: &[u8]) -> Result<Option<usize>, CallFailure> {
        let Some(&[flag, ref length @ ..]) = bytes.first_chunk::<PREFIX_BYTES>() else { return Ok(None) };
        let length = u32::from_be_bytes(*length) as usize;
        if flag != 0 {
            return Err(CallFailure::invalid("a message is compressed, or is not gRPC"));
        }
        if length > self.message_bytes_max {
            let limit = self.message_bytes_max;
            return Err(CallFailure::invalid(format!(
                "a message has {length} bytes, and the limit is {limit}"
            )));
        }
        Ok(Some(PREFIX_BYTES + length))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_the_same_for_every_chunk_size() {
        let messages = [Bytes::new(), Bytes::from("a"), Bytes::from("long".repeat(9)), Bytes::new()];
        let stream = Bytes::from(messages.iter().flat_map(encode).collect::<Vec<u8>>());
        for size in 1..=stream.len() {
            let (mut splitter, mut found) = (MessageSplitter::new(100), Vec::new());
            for chunk in stream.chunks(size) {
                splitter.push(stream.slice_ref(chunk));
                while let Some(message) = splitter.next_message().unwrap() {
                    found.push(Bytes::decode(message).unwrap());
                }
            }
            assert_eq!(found, messages, "chunks of {size} bytes");
            assert!(!splitter.is_inside_message());
        }
    }

    #[test]
    fn a_compressed_or_oversized_message_is_refused_at_its_prefix() {
        for prefix in [&[1, 0, 0, 0, 1], &[0, 0, 0, 0, 101], &[0, 255, 255, 255, 255]] {
            let mut splitter = MessageSplitter::new(100);
            splitter.push(Bytes::from_static(prefix));
            assert!(splitter.next_message().is_err(), "{prefix:?}");
        }
    }
}
