//! Decodes HTTP/1 bodies, which are delimited by Content-Length, chunked encoding or the end of the
//! connection.

use bytes::{Buf, Bytes};
use http::HeaderMap;
use http_body::Frame;

use crate::proxy::framing::line::{
    Lines, ParseError, field, parse_name, parse_value, shared, strip_line_ending,
};

/// Splits the bytes of a body into data and trailer frames.
#[derive(Debug, Default)]
pub(super) struct BodyReader {
    body: Body,
    /// The trailer lines received so far.
    trailers: Vec<u8>,
    /// Whether the body still has data or trailer frames that have not been returned to the caller.
    open: bool,
}

/// A state machine that validates the framing of a body and finds its end.
#[derive(Debug, Clone, Default)]
pub(super) struct Body {
    left: Remaining,
    /// The total size of the chunk extensions in this body.
    extension_bytes: usize,
    /// The size of the current chunk's extension.
    chunk_extension_bytes: usize,
    trailers: usize,
    lines: Lines,
    /// Whether spaces may follow a chunk size. Some servers pad the size.
    allows_padding: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ByteKind {
    Data,
    Trailers,
    /// Chunk sizes, extensions and line endings.
    Framing,
}

/// The unread remainder of a body, and how it is delimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Remaining {
    #[default]
    Nothing,
    Length(u64),
    Chunk(Chunk),
    UntilClose,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Chunk {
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
const EXTENSION_BYTES_MAX: usize = 256;
/// Maximum total size of the chunk extensions in a body.
const TOTAL_EXTENSION_BYTES_MAX: usize = 8 << 10;
const TRAILERS_BYTES_MAX: usize = 8 << 10;
const TRAILERS_MAX: usize = 64;

/// The length of the CRLF that ends the trailer section.
const FINAL_CRLF_BYTES: usize = 2;

const MALFORMED_CHUNK: ParseError = ParseError::Malformed("a chunk of the body is malformed");

impl BodyReader {
    pub(super) fn begin(&mut self, left: Remaining) {
        self.body.begin(left);
        self.open = !self.body.has_ended();
    }

    /// Starts a response body. Unlike requests, responses may pad their chunk sizes with spaces.
    pub(super) fn begin_response(&mut self, left: Remaining) {
        self.body.allows_padding = true;
        self.begin(left);
    }

    /// Returns whether every frame has been returned to the caller.
    pub(super) fn has_ended(&self) -> bool {
        !self.open
    }

    /// Returns the number of remaining data bytes, if known. Zero also means that no trailers follow.
    pub(super) fn data_left(&self) -> Option<u64> {
        match self.body.data_left() {
            // The data is complete, but the trailers have not been returned yet.
            Some(0) if self.open => None,
            left => left,
        }
    }

    /// Validates the body bytes that arrived with the head, without consuming them, so that a malformed
    /// message can be rejected before any of it is forwarded.
    pub(super) fn validate_buffered(&self, bytes: &[u8]) -> Result<(), ParseError> {
        if matches!(self.body.left, Remaining::Chunk(_)) {
            let (mut trial, mut rest) = (self.body.clone(), bytes);
            while !rest.is_empty() && !trial.has_ended() {
                rest = trial.consume(rest)?;
            }
        }
        Ok(())
    }

    /// Handles EOF, which completes the body only if it has neither a length nor chunked encoding.
    pub(super) fn end(&mut self) {
        self.open &= self.body.left != Remaining::UntilClose;
    }

    /// Consumes and returns the next frame. Returns `None` if the body has ended or more input is needed.
    pub(super) fn next(&mut self, bytes: &mut Bytes) -> Result<Option<Frame<Bytes>>, ParseError> {
        if self.body.left == Remaining::Length(bytes.len() as u64) {
            // The buffer holds exactly the rest of the body. Move it out, because slicing it would cost an
            // allocation.
            self.begin(Remaining::Nothing);
            return Ok(Some(Frame::data(std::mem::take(bytes))));
        }
        let mut data = None;
        let mut rest = &bytes[..];
        while !rest.is_empty() && !self.body.has_ended() {
            let next_byte_kind = self.body.next_byte_kind();
            if next_byte_kind == ByteKind::Data && data.is_some() {
                break;
            }
            let after = self.body.consume(rest)?;
            let taken = &rest[..rest.len() - after.len()];
            match next_byte_kind {
                ByteKind::Data => data = Some(bytes.slice_ref(taken)),
                ByteKind::Trailers => self.trailers.extend_from_slice(taken),
                ByteKind::Framing => {}
            }
            rest = after;
        }
        let taken = bytes.len() - rest.len();
        bytes.advance(taken);
        if !self.body.has_ended() {
            return Ok(data.map(Frame::data));
        }
        if self.trailers.len() <= FINAL_CRLF_BYTES {
            self.trailers.clear();
            self.open = false;
            return Ok(data.map(Frame::data));
        }
        if let Some(data) = data {
            return Ok(Some(Frame::data(data)));
        }
        self.open = false;
        let trailers = Bytes::from(std::mem::take(&mut self.trailers));
        let mut fields = HeaderMap::new();
        for line in trailers.split_inclusive(|byte| *byte == b'\n') {
            let line = strip_line_ending(line)?;
            if !line.is_empty() {
                let (name, value) = field(line)?;
                fields.append(parse_name(name)?, parse_value(shared(value, &trailers))?);
            }
        }
        Ok(Some(Frame::trailers(fields)))
    }
}

impl Remaining {
    /// The state at the start of a chunked body.
    pub(super) const CHUNKS: Remaining = Remaining::Chunk(Chunk::Size { value: 0, digits: 0 });

    pub(super) fn length(length: u64) -> Remaining {
        if length == 0 { Remaining::Nothing } else { Remaining::Length(length) }
    }
}

impl Body {
    pub(super) fn begin(&mut self, left: Remaining) {
        self.left = left;
        self.extension_bytes = 0;
    }

    pub(super) fn has_ended(&self) -> bool {
        self.left == Remaining::Nothing
    }

    fn next_byte_kind(&self) -> ByteKind {
        match self.left {
            Remaining::Length(_) | Remaining::UntilClose | Remaining::Chunk(Chunk::Data(_)) => ByteKind::Data,
            Remaining::Chunk(Chunk::Trailers) => ByteKind::Trailers,
            Remaining::Nothing | Remaining::Chunk(_) => ByteKind::Framing,
        }
    }

    /// Returns the number of remaining data bytes, if known.
    fn data_left(&self) -> Option<u64> {
        match self.left {
            Remaining::Nothing => Some(0),
            Remaining::Length(left) => Some(left),
            Remaining::Chunk(_) | Remaining::UntilClose => None,
        }
    }

    /// Validates a prefix of `bytes` as part of the body, and returns the unconsumed rest. `bytes` must not
    /// be empty.
    pub(super) fn consume<'a>(&mut self, bytes: &'a [u8]) -> Result<&'a [u8], ParseError> {
        match self.left {
            Remaining::Nothing => Ok(bytes),
            Remaining::UntilClose => Ok(&[]),
            Remaining::Length(left) => {
                let (left, rest) = skip_data(left, bytes);
                self.left = Remaining::length(left);
                Ok(rest)
            }
            Remaining::Chunk(chunk) => self.consume_chunked_bytes(chunk, bytes),
        }
    }

    fn consume_chunked_bytes<'a>(&mut self, chunk: Chunk, bytes: &'a [u8]) -> Result<&'a [u8], ParseError> {
        let (byte, rest) = (bytes[0], &bytes[1..]);
        let next = match (chunk, byte) {
            (Chunk::Size { value, digits }, _) if byte.is_ascii_hexdigit() && digits < 15 => {
                let digit = (byte as char).to_digit(16).unwrap_or(0);
                Chunk::Size { value: value << 4 | u64::from(digit), digits: digits + 1 }
            }
            (Chunk::Size { value, digits: 1.. } | Chunk::Padding { value, .. }, b'\r') => {
                Chunk::SizeLineFeed(value)
            }
            (Chunk::Size { value, digits: 1.. }, b' ') if self.allows_padding => {
                Chunk::Padding { value, spaces: 1 }
            }
            (Chunk::Padding { value, spaces: spaces @ ..CHUNK_SIZE_PADDING_MAX }, b' ') => {
                Chunk::Padding { value, spaces: spaces + 1 }
            }
            (Chunk::Size { value, digits: 1.. } | Chunk::Padding { value, .. }, b';') => {
                self.chunk_extension_bytes = 0;
                Chunk::Extension(value)
            }
            (Chunk::Extension(size), b'\r') => Chunk::SizeLineFeed(size),
            (Chunk::Extension(size), b'\t' | b' '..=0x7e | 0x80..) => {
                self.extension_bytes += 1;
                self.chunk_extension_bytes += 1;
                if self.chunk_extension_bytes > EXTENSION_BYTES_MAX
                    || self.extension_bytes > TOTAL_EXTENSION_BYTES_MAX
                {
                    return Err(ParseError::Malformed("the chunk extensions are too long"));
                }
                Chunk::Extension(size)
            }
            (Chunk::SizeLineFeed(0), b'\n') => {
                self.trailers = 0;
                self.lines.restart();
                Chunk::Trailers
            }
            (Chunk::SizeLineFeed(size), b'\n') => Chunk::Data(size),
            (Chunk::Data(left), _) => {
                let (left, rest) = skip_data(left, bytes);
                self.left =
                    Remaining::Chunk(if left == 0 { Chunk::DataCarriageReturn } else { Chunk::Data(left) });
                return Ok(rest);
            }
            (Chunk::DataCarriageReturn, b'\r') => Chunk::DataLineFeed,
            (Chunk::DataLineFeed, b'\n') => Chunk::Size { value: 0, digits: 0 },
            (Chunk::Trailers, _) => return self.consume_trailers(bytes),
            _ => return Err(MALFORMED_CHUNK),
        };
        self.left = Remaining::Chunk(next);
        Ok(rest)
    }

    fn consume_trailers<'a>(&mut self, mut bytes: &'a [u8]) -> Result<&'a [u8], ParseError> {
        if let Some(line) = self.lines.next(&mut bytes, TRAILERS_BYTES_MAX)? {
            let line = strip_line_ending(line)?;
            if line.is_empty() {
                self.left = Remaining::Nothing;
            } else {
                field(line)?;
                self.trailers += 1;
                if self.trailers > TRAILERS_MAX {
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
