//! Decodes HTTP/1 bodies, which are delimited by Content-Length, chunked encoding or the end of the
//! connection.

use bytes::{Buf, Bytes};
use http::HeaderMap;
use http_body::Frame;

use crate::{
    framing::line::{
        LineSplitter, ParseError, parse_header_line, parse_header_name, parse_header_value, slice_or_copy,
        strip_line_ending,
    },
    memory::{Kind, ReservedVec},
};

/// Splits the bytes of a body into data and trailer frames.
#[derive(Debug, Default)]
pub(super) struct BodyReader {
    body: BodyValidator,
    /// The trailer lines received so far. They are boxed, because idle connections should be small.
    trailers: Option<Box<ReservedVec>>,
    /// Whether [`BodyReader::next_frame`] has more data or trailers to return.
    open: bool,
}

/// A state machine that validates the framing of a body and finds its end.
#[derive(Debug, Clone, Default)]
pub(super) struct BodyValidator {
    left: RemainingBody,
    /// The total size of the chunk extensions in this body.
    extension_bytes: usize,
    /// The size of the current chunk's extension.
    chunk_extension_bytes: usize,
    trailers: usize,
    lines: LineSplitter,
    /// Whether spaces may follow a chunk size. Some servers pad the size.
    allows_padding: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BodyByteKind {
    Data,
    Trailers,
    /// Chunk sizes, extensions and line endings.
    Framing,
}

/// The unread remainder of a body, and how it is delimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum RemainingBody {
    #[default]
    Nothing,
    Length(u64),
    Chunk(ChunkParserState),
    UntilClose,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ChunkParserState {
    Size {
        value: u64,
        digits: u8,
    },
    /// Spaces after the chunk size.
    Padding {
        value: u64,
        spaces: u8,
    },
    /// A chunk extension, which is ignored (RFC 9112, section 7.1.1). The value is the chunk size.
    Extension(u64),
    SizeLineFeed(u64),
    Data(u64),
    DataCarriageReturn,
    DataLineFeed,
    /// The lines after the last chunk, up to a blank line.
    Trailers,
}

/// Maximum number of spaces after a chunk size, enough for servers that pad sizes to a fixed width.
const CHUNK_SIZE_PADDING_MAX: u8 = 32;
/// Maximum size of one chunk's extension. Extensions are rare, and long ones only waste CPU time.
const CHUNK_EXTENSION_BYTES_MAX: usize = 256;
/// Maximum total size of the chunk extensions in a body.
const TOTAL_EXTENSION_BYTES_MAX: usize = 8 << 10;
const TRAILERS_BYTES_MAX: usize = 8 << 10;
const TRAILER_COUNT_MAX: usize = 64;

/// The length of the CRLF that ends the trailer section.
const FINAL_CRLF_BYTES: usize = 2;

const MALFORMED_CHUNK: ParseError = ParseError::Malformed("a chunk of the body is malformed");

impl BodyReader {
    pub(super) fn start_body(&mut self, left: RemainingBody) {
        self.body.start_body(left);
        self.open = !self.body.has_ended();
    }

    /// Starts a response body. Unlike requests, responses may pad their chunk sizes with spaces.
    pub(super) fn begin_response(&mut self, left: RemainingBody) {
        self.body.allows_padding = true;
        self.start_body(left);
    }

    /// Returns whether the caller has received all of the body's data and trailers.
    pub(super) fn has_ended(&self) -> bool {
        !self.open
    }

    /// Returns the number of remaining data bytes, if known. Zero also means that no trailers follow.
    pub(super) fn data_left(&self) -> Option<u64> {
        match self.body.data_left() {
            // Report an unknown length while trailers remain to be read, because 0 means that the body is
            // complete.
            Some(0) if self.open => None,
            left => left,
        }
    }

    /// Validates the body bytes that arrived with the head, without consuming them, so that a malformed
    /// message can be rejected before any of it is forwarded.
    pub(super) fn validate_buffered(&self, bytes: &[u8]) -> Result<(), ParseError> {
        if matches!(self.body.left, RemainingBody::Chunk(_)) {
            let (mut trial, mut rest) = (self.body.clone(), bytes);
            while !rest.is_empty() && !trial.has_ended() {
                rest = trial.consume(rest)?;
            }
        }
        Ok(())
    }

    /// Accounts for `count` bytes of a body with a length that the caller has forwarded without parsing them.
    pub(super) fn skip_data(&mut self, count: u64) {
        if let RemainingBody::Length(left) = self.body.left {
            self.start_body(RemainingBody::from_content_length(left.saturating_sub(count)));
        }
    }

    /// Handles EOF, which completes the body only if it has neither a length nor chunked encoding.
    pub(super) fn handle_eof(&mut self) {
        self.open &= self.body.left != RemainingBody::UntilClose;
    }

    /// Consumes and returns the next frame. Returns `None` if the body has ended or more input is needed.
    pub(super) fn next_frame(&mut self, bytes: &mut Bytes) -> Result<Option<Frame<Bytes>>, ParseError> {
        if self.body.left == RemainingBody::Length(bytes.len() as u64) {
            // The buffer holds exactly the rest of the body. Move it out, because slicing it would cost an
            // allocation.
            self.start_body(RemainingBody::Nothing);
            return Ok(Some(Frame::data(std::mem::take(bytes))));
        }
        let mut data = None;
        let mut rest = &bytes[..];
        while !rest.is_empty() && !self.body.has_ended() {
            let next_byte_kind = self.body.next_byte_kind();
            if next_byte_kind == BodyByteKind::Data && data.is_some() {
                break;
            }
            let after = self.body.consume(rest)?;
            let taken = &rest[..rest.len() - after.len()];
            match next_byte_kind {
                BodyByteKind::Data => data = Some(bytes.slice_ref(taken)),
                // The blank line that ends a body without trailers needs no buffer.
                BodyByteKind::Trailers if self.trailers.is_none() && taken == b"\r\n" => {}
                BodyByteKind::Trailers => {
                    self.trailers
                        .get_or_insert_with(|| Box::new(ReservedVec::new(Kind::Heads)))
                        .extend_from_slice(taken);
                }
                BodyByteKind::Framing => {}
            }
            rest = after;
        }
        let taken = bytes.len() - rest.len();
        bytes.advance(taken);
        if !self.body.has_ended() {
            return Ok(data.map(Frame::data));
        }
        if self.trailers.as_ref().is_none_or(|trailers| trailers.len() <= FINAL_CRLF_BYTES) {
            self.trailers = None;
            self.open = false;
            return Ok(data.map(Frame::data));
        }
        if let Some(data) = data {
            return Ok(Some(Frame::data(data)));
        }
        self.open = false;
        let trailers = self.trailers.take().map(|trailers| trailers.freeze()).unwrap_or_default();
        let mut fields = HeaderMap::new();
        for line in trailers.split_inclusive(|byte| *byte == b'\n') {
            let line = strip_line_ending(line)?;
            if !line.is_empty() {
                let (name, value) = parse_header_line(line)?;
                fields.append(parse_header_name(name)?, parse_header_value(slice_or_copy(value, &trailers))?);
            }
        }
        Ok(Some(Frame::trailers(fields)))
    }
}

impl RemainingBody {
    pub(super) const CHUNKED_START: RemainingBody =
        RemainingBody::Chunk(ChunkParserState::Size { value: 0, digits: 0 });

    pub(super) fn from_content_length(length: u64) -> RemainingBody {
        if length == 0 { RemainingBody::Nothing } else { RemainingBody::Length(length) }
    }
}

impl BodyValidator {
    pub(super) fn start_body(&mut self, left: RemainingBody) {
        self.left = left;
        self.extension_bytes = 0;
    }

    pub(super) fn has_ended(&self) -> bool {
        self.left == RemainingBody::Nothing
    }

    fn next_byte_kind(&self) -> BodyByteKind {
        match self.left {
            RemainingBody::Length(_)
            | RemainingBody::UntilClose
            | RemainingBody::Chunk(ChunkParserState::Data(_)) => BodyByteKind::Data,
            RemainingBody::Chunk(ChunkParserState::Trailers) => BodyByteKind::Trailers,
            RemainingBody::Nothing | RemainingBody::Chunk(_) => BodyByteKind::Framing,
        }
    }

    fn data_left(&self) -> Option<u64> {
        match self.left {
            RemainingBody::Nothing => Some(0),
            RemainingBody::Length(left) => Some(left),
            RemainingBody::Chunk(_) | RemainingBody::UntilClose => None,
        }
    }

    /// Advances the body parser over the start of `bytes`, and returns the input that it has not consumed.
    /// `bytes` must not be empty.
    pub(super) fn consume<'a>(&mut self, bytes: &'a [u8]) -> Result<&'a [u8], ParseError> {
        match self.left {
            RemainingBody::Nothing => Ok(bytes),
            RemainingBody::UntilClose => Ok(&[]),
            RemainingBody::Length(left) => {
                let (left, rest) = skip_data(left, bytes);
                self.left = RemainingBody::from_content_length(left);
                Ok(rest)
            }
            RemainingBody::Chunk(chunk) => self.consume_chunked_bytes(chunk, bytes),
        }
    }

    fn consume_chunked_bytes<'a>(
        &mut self,
        chunk: ChunkParserState,
        bytes: &'a [u8],
    ) -> Result<&'a [u8], ParseError> {
        let (byte, rest) = (bytes[0], &bytes[1..]);
        let next = match (chunk, byte) {
            (ChunkParserState::Size { value, digits }, _) if byte.is_ascii_hexdigit() && digits < 15 => {
                let digit = (byte as char).to_digit(16).unwrap_or(0);
                ChunkParserState::Size { value: value << 4 | u64::from(digit), digits: digits + 1 }
            }
            (
                ChunkParserState::Size { value, digits: 1.. } | ChunkParserState::Padding { value, .. },
                b'\r',
            ) => ChunkParserState::SizeLineFeed(value),
            (ChunkParserState::Size { value, digits: 1.. }, b' ') if self.allows_padding => {
                ChunkParserState::Padding { value, spaces: 1 }
            }
            (ChunkParserState::Padding { value, spaces: spaces @ ..CHUNK_SIZE_PADDING_MAX }, b' ') => {
                ChunkParserState::Padding { value, spaces: spaces + 1 }
            }
            (
                ChunkParserState::Size { value, digits: 1.. } | ChunkParserState::Padding { value, .. },
                b';',
            ) => {
                self.chunk_extension_bytes = 0;
                ChunkParserState::Extension(value)
            }
            (ChunkParserState::Extension(size), b'\r') => ChunkParserState::SizeLineFeed(size),
            (ChunkParserState::Extension(size), b'\t' | b' '..=0x7e | 0x80..) => {
                self.extension_bytes += 1;
                self.chunk_extension_bytes += 1;
                if self.chunk_extension_bytes > CHUNK_EXTENSION_BYTES_MAX
                    || self.extension_bytes > TOTAL_EXTENSION_BYTES_MAX
                {
                    return Err(ParseError::Malformed("the chunk extensions are too long"));
                }
                ChunkParserState::Extension(size)
            }
            (ChunkParserState::SizeLineFeed(0), b'\n') => {
                self.trailers = 0;
                self.lines.reset_byte_count();
                ChunkParserState::Trailers
            }
            (ChunkParserState::SizeLineFeed(size), b'\n') => ChunkParserState::Data(size),
            (ChunkParserState::Data(left), _) => {
                let (left, rest) = skip_data(left, bytes);
                self.left = RemainingBody::Chunk(if left == 0 {
                    ChunkParserState::DataCarriageReturn
                } else {
                    ChunkParserState::Data(left)
                });
                return Ok(rest);
            }
            (ChunkParserState::DataCarriageReturn, b'\r') => ChunkParserState::DataLineFeed,
            (ChunkParserState::DataLineFeed, b'\n') => ChunkParserState::Size { value: 0, digits: 0 },
            (ChunkParserState::Trailers, _) => return self.consume_trailers(bytes),
            _ => return Err(MALFORMED_CHUNK),
        };
        self.left = RemainingBody::Chunk(next);
        Ok(rest)
    }

    fn consume_trailers<'a>(&mut self, mut bytes: &'a [u8]) -> Result<&'a [u8], ParseError> {
        if let Some(line) = self.lines.next(&mut bytes, TRAILERS_BYTES_MAX)? {
            let line = strip_line_ending(line)?;
            if line.is_empty() {
                self.left = RemainingBody::Nothing;
            } else {
                parse_header_line(line)?;
                self.trailers += 1;
                if self.trailers > TRAILER_COUNT_MAX {
                    return Err(ParseError::TooLarge);
                }
            }
        }
        Ok(bytes)
    }
}

/// Skips up to `left` bytes. Returns the number still to skip and the unconsumed input.
fn skip_data(left: u64, bytes: &[u8]) -> (u64, &[u8]) {
    let taken = usize::try_from(left).unwrap_or(usize::MAX).min(bytes.len());
    (left - taken as u64, &bytes[taken..])
}
