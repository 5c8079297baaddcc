//! Parses a request stream: headers, data, and optional trailers (RFC 9114, section 4.1).

use bytes::Bytes;
use gogate_config::document::Limits;

use crate::{
    framing::{
        http2::head::DecodedHeaders,
        http3::{
            frame::{self, Code, DATA, FrameParser, FramePart, HEADERS},
            qpack,
        },
    },
    memory::{Kind, ReservedVec, pressure},
    worker::error::ProxyError,
};

/// An incremental parser for the frames of one request stream.
#[derive(Debug)]
pub struct RequestParser {
    frames: FrameParser,
    /// The start of a header block that arrives in several chunks.
    block: ReservedVec,
    /// The number of HEADERS frames so far. The second one holds the trailers.
    header_frames: u8,
}

/// A parsed part of a request.
#[derive(Debug)]
pub enum RequestPart {
    /// The head, or the trailers.
    Headers(Box<DecodedHeaders>),
    /// A chunk of the body.
    Data(Bytes),
}

/// An error on a request stream.
#[derive(Debug)]
pub enum ParseError {
    /// The whole connection must be closed.
    Connection(Code),
    /// Only this request fails.
    Request(ProxyError),
}

impl Default for RequestParser {
    fn default() -> Self {
        Self { frames: FrameParser::default(), block: ReservedVec::new(Kind::Heads), header_frames: 0 }
    }
}

impl RequestParser {
    /// Returns `None` once `input` is used up.
    pub fn next(&mut self, input: &mut Bytes, limits: &Limits) -> Result<Option<RequestPart>, ParseError> {
        while let Some(part) = self.frames.next(input) {
            match part {
                FramePart::Header { kind: HEADERS, length } if self.header_frames < 2 => {
                    if length > limits.header_bytes as u64 {
                        return Err(ParseError::Request(ProxyError::HeadTooLarge));
                    }
                    if pressure::refuses_head(length as usize) {
                        return Err(ParseError::Request(ProxyError::OutOfMemory));
                    }
                    self.header_frames += 1;
                }
                FramePart::Header { kind: DATA, .. } if self.header_frames == 1 => {}
                FramePart::Header { kind, .. } if frame::is_assigned(kind) => {
                    return Err(ParseError::Connection(Code::FrameUnexpected));
                }
                FramePart::Payload { kind: DATA, bytes, .. } if !bytes.is_empty() => {
                    return Ok(Some(RequestPart::Data(bytes)));
                }
                FramePart::Payload { kind: HEADERS, bytes, is_last: false } => {
                    self.block.extend_from_slice(&bytes);
                }
                FramePart::Payload { kind: HEADERS, bytes, .. } => {
                    return self.decode_headers(bytes, limits).map(Some);
                }
                FramePart::Header { .. } | FramePart::Payload { .. } => {}
            }
        }
        Ok(None)
    }

    fn decode_headers(&mut self, last_chunk: Bytes, limits: &Limits) -> Result<RequestPart, ParseError> {
        let start = self.block.take();
        let block = if start.is_empty() { last_chunk } else { [&start[..], &last_chunk].concat().into() };
        let mut headers = Box::<DecodedHeaders>::default();
        qpack::decode(&block, |field| headers.add(field, limits))
            .ok_or(ParseError::Connection(Code::Decompression))?;
        Ok(RequestPart::Headers(headers))
    }

    /// Checks that the stream may end here.
    pub fn finish(&self) -> Result<(), ParseError> {
        if self.frames.is_between_frames() { Ok(()) } else { Err(ParseError::Connection(Code::Frame)) }
    }
}
