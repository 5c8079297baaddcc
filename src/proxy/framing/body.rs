//! Where a body ends: by its length, by its chunks, or with its connection.

use bytes::{Buf, Bytes};
use http::HeaderMap;
use http_body::Frame;

use crate::proxy::framing::line::{Lines, Wrong, field, name_of, shared, value_of, without_end};

/// Reads the parts of a body out of a stream.
#[derive(Debug, Default)]
pub(super) struct BodyReader {
    body: Body,
    /// Lines of the trailers so far.
    trailers: Vec<u8>,
    /// Parts are still to be given back.
    open: bool,
}

/// A body on its way through.
#[derive(Debug, Clone, Default)]
pub(super) struct Body {
    left: Left,
    /// Of all chunks.
    extension_bytes: usize,
    /// Of the chunk under way.
    extension_bytes_here: usize,
    trailers: usize,
    lines: Lines,
    /// Spaces may stand behind a chunk's size: some servers pad it.
    allows_padding: bool,
}

/// What the next bytes of a body are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Holds {
    Data,
    Trailers,
    /// They say where data ends.
    Framing,
}

/// What is still to come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Left {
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
    /// Spaces behind the size.
    Padding {
        value: u64,
        spaces: u8,
    },
    /// Ignored, as RFC 9112, section 7.1.1 asks; holds the size.
    Extension(u64),
    SizeLineFeed(u64),
    Data(u64),
    DataCarriageReturn,
    DataLineFeed,
    /// The lines after the last chunk; they end with an empty one.
    Trailers,
}

/// Spaces behind a chunk's size: those who pad it pad it to the length of the largest.
const PADDING_MAX: u8 = 32;
/// Nobody uses chunk extensions; long ones are only there to cost something.
const EXTENSION_BYTES_MAX: usize = 256;
/// For a whole body, however many chunks it has.
const EXTENSIONS_BYTES_MAX: usize = 8 << 10;
const TRAILERS_BYTES_MAX: usize = 8 << 10;
const TRAILERS_MAX: usize = 64;

/// Trailers without a field are an empty line.
const END_OF_TRAILERS: usize = 2;

const MALFORMED: Wrong = Wrong::Malformed("a chunk of the body is malformed");

// === impl BodyReader ===

impl BodyReader {
    pub(super) fn begin(&mut self, left: Left) {
        self.body.begin(left);
        self.open = !self.body.has_ended();
    }

    /// The same for a response's, which is read as far as it has one meaning.
    pub(super) fn begin_response(&mut self, left: Left) {
        self.body.allows_padding = true;
        self.begin(left);
    }

    /// Whether every part was given back.
    pub(super) fn has_ended(&self) -> bool {
        !self.open
    }

    /// How many bytes of data are still to come, where that is known; 0 also says that no trailers are.
    pub(super) fn data_left(&self) -> Option<u64> {
        match self.body.data_left() {
            // Trailers are still to be given back.
            Some(0) if self.open => None,
            left => left,
        }
    }

    /// Judges what came along with the head, before anybody hears of it: as yet the message can be refused as a whole.
    pub(super) fn judge(&self, bytes: &[u8]) -> Result<(), Wrong> {
        if matches!(self.body.left, Left::Chunk(_)) {
            let (mut trial, mut rest) = (self.body.clone(), bytes);
            while !rest.is_empty() && !trial.has_ended() {
                rest = trial.take(rest)?;
            }
        }
        Ok(())
    }

    /// The stream is at its end, and with it the body if nothing else says where that is.
    pub(super) fn end(&mut self) {
        self.open &= self.body.left != Left::UntilClose;
    }

    /// Takes of `bytes` what belongs to the body, up to the end of its next part. None: it has ended, or needs more
    /// bytes than these.
    pub(super) fn next(&mut self, bytes: &mut Bytes) -> Result<Option<Frame<Bytes>>, Wrong> {
        if self.body.left == Left::Length(bytes.len() as u64) {
            // All that was read goes on as it is: sharing it would cost an allocation.
            self.begin(Left::Nothing);
            return Ok(Some(Frame::data(std::mem::take(bytes))));
        }
        let mut data = None;
        let mut rest = &bytes[..];
        while !rest.is_empty() && !self.body.has_ended() {
            let holds = self.body.holds();
            if holds == Holds::Data && data.is_some() {
                break;
            }
            let after = self.body.take(rest)?;
            let taken = &rest[..rest.len() - after.len()];
            match holds {
                Holds::Data => data = Some(bytes.slice_ref(taken)),
                Holds::Trailers => self.trailers.extend_from_slice(taken),
                Holds::Framing => {}
            }
            rest = after;
        }
        let taken = bytes.len() - rest.len();
        bytes.advance(taken);
        if !self.body.has_ended() {
            return Ok(data.map(Frame::data));
        }
        if self.trailers.len() <= END_OF_TRAILERS {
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
            let line = without_end(line)?;
            if !line.is_empty() {
                let (name, value) = field(line)?;
                fields.append(name_of(name)?, value_of(shared(value, &trailers))?);
            }
        }
        Ok(Some(Frame::trailers(fields)))
    }
}

// === impl Left ===

impl Left {
    /// The first chunk.
    pub(super) const CHUNKS: Left = Left::Chunk(Chunk::Size { value: 0, digits: 0 });

    pub(super) fn length(length: u64) -> Left {
        if length == 0 { Left::Nothing } else { Left::Length(length) }
    }
}

// === impl Body ===

impl Body {
    pub(super) fn begin(&mut self, left: Left) {
        self.left = left;
        self.extension_bytes = 0;
    }

    pub(super) fn has_ended(&self) -> bool {
        self.left == Left::Nothing
    }

    /// What the next byte is.
    fn holds(&self) -> Holds {
        match self.left {
            Left::Length(_) | Left::UntilClose | Left::Chunk(Chunk::Data(_)) => Holds::Data,
            Left::Chunk(Chunk::Trailers) => Holds::Trailers,
            Left::Nothing | Left::Chunk(_) => Holds::Framing,
        }
    }

    /// How many bytes of data are still to come, where that is known.
    fn data_left(&self) -> Option<u64> {
        match self.left {
            Left::Nothing => Some(0),
            Left::Length(left) => Some(left),
            Left::Chunk(_) | Left::UntilClose => None,
        }
    }

    /// Takes some of the bytes, one at least; the rest.
    pub(super) fn take<'a>(&mut self, bytes: &'a [u8]) -> Result<&'a [u8], Wrong> {
        match self.left {
            Left::Nothing => Ok(bytes),
            Left::UntilClose => Ok(&[]),
            Left::Length(left) => {
                let (left, rest) = pass(left, bytes);
                self.left = Left::length(left);
                Ok(rest)
            }
            Left::Chunk(chunk) => self.take_chunk(chunk, bytes),
        }
    }

    fn take_chunk<'a>(&mut self, chunk: Chunk, bytes: &'a [u8]) -> Result<&'a [u8], Wrong> {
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
            (Chunk::Padding { value, spaces: spaces @ ..PADDING_MAX }, b' ') => {
                Chunk::Padding { value, spaces: spaces + 1 }
            }
            (Chunk::Size { value, digits: 1.. } | Chunk::Padding { value, .. }, b';') => {
                self.extension_bytes_here = 0;
                Chunk::Extension(value)
            }
            (Chunk::Extension(size), b'\r') => Chunk::SizeLineFeed(size),
            (Chunk::Extension(size), b'\t' | b' '..=0x7e | 0x80..) => {
                self.extension_bytes += 1;
                self.extension_bytes_here += 1;
                if self.extension_bytes_here > EXTENSION_BYTES_MAX
                    || self.extension_bytes > EXTENSIONS_BYTES_MAX
                {
                    return Err(Wrong::Malformed("the chunk extensions are too long"));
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
                let (left, rest) = pass(left, bytes);
                self.left =
                    Left::Chunk(if left == 0 { Chunk::DataCarriageReturn } else { Chunk::Data(left) });
                return Ok(rest);
            }
            (Chunk::DataCarriageReturn, b'\r') => Chunk::DataLineFeed,
            (Chunk::DataLineFeed, b'\n') => Chunk::Size { value: 0, digits: 0 },
            (Chunk::Trailers, _) => return self.take_trailers(bytes),
            _ => return Err(MALFORMED),
        };
        self.left = Left::Chunk(next);
        Ok(rest)
    }

    fn take_trailers<'a>(&mut self, mut bytes: &'a [u8]) -> Result<&'a [u8], Wrong> {
        if let Some(line) = self.lines.next(&mut bytes, TRAILERS_BYTES_MAX)? {
            let line = without_end(line)?;
            if line.is_empty() {
                self.left = Left::Nothing;
            } else {
                field(line)?;
                self.trailers += 1;
                if self.trailers > TRAILERS_MAX {
                    return Err(Wrong::TooLarge);
                }
            }
        }
        Ok(bytes)
    }
}

/// What is left of `left` after as many of `bytes` as it covers, and the rest of them.
fn pass(left: u64, bytes: &[u8]) -> (u64, &[u8]) {
    let taken = usize::try_from(left).unwrap_or(usize::MAX).min(bytes.len());
    (left - taken as u64, &bytes[taken..])
}
