//! Encodes record headers, and splits a response into the contents of its records.

use bytes::{Buf, Bytes};

use crate::framing::line::ParseError;

pub(super) const HEADER_BYTES: usize = 8;
/// The largest content that needs no padding to end at a multiple of eight bytes.
pub(super) const CONTENT_BYTES_MAX: usize = 0xfff8;

pub(super) const BEGIN_REQUEST: u8 = 1;
pub(super) const END_REQUEST: u8 = 3;
pub(super) const PARAMS: u8 = 4;
pub(super) const STDIN: u8 = 5;
pub(super) const STDOUT: u8 = 6;
pub(super) const STDERR: u8 = 7;

const VERSION: u8 = 1;
const REQUEST_ID: [u8; 2] = [0, 1];
/// The content of `END_REQUEST` has the application's exit status in four bytes, the protocol status, and three unused bytes.
const END_CONTENT_BYTES: usize = 8;
const PROTOCOL_STATUS_OFFSET: usize = 4;

const UNEXPECTED_HTTP_HINT: &str = "the endpoint speaks HTTP: remove `protocol: fastcgi` from its service";

/// A part of a record. One record may arrive in several parts.
#[derive(Debug)]
pub(super) enum RecordPart {
    Stdout(Bytes),
    Stderr(Bytes),
    End,
}

#[derive(Debug, Clone, Default)]
pub(super) struct RecordSplitter {
    /// The bytes so far of a header, or of the content of `END_REQUEST`.
    fixed: [u8; HEADER_BYTES],
    fixed_length: usize,
    kind: u8,
    content_left: usize,
    padding_left: usize,
}

/// Returns the header of a record without padding. `length` must not exceed [`CONTENT_BYTES_MAX`].
pub(super) fn header(kind: u8, length: usize) -> [u8; HEADER_BYTES] {
    let [high, low] = (length as u16).to_be_bytes();
    [VERSION, kind, REQUEST_ID[0], REQUEST_ID[1], high, low, 0, 0]
}

impl RecordSplitter {
    /// Consumes `input` up to the end of the next part. Returns `None` if all input is consumed without completing one.
    pub(super) fn next(&mut self, input: &mut Bytes) -> Result<Option<RecordPart>, ParseError> {
        while !input.is_empty() {
            match (self.content_left, self.padding_left) {
                (0, 0) => {
                    if let Some(header) = self.read_fixed(input) {
                        self.begin_record(header)?;
                    }
                }
                (0, padding) => {
                    let skipped = padding.min(input.len());
                    input.advance(skipped);
                    self.padding_left -= skipped;
                }
                _ if self.kind == END_REQUEST => {
                    let Some(content) = self.read_fixed(input) else { continue };
                    self.content_left = 0;
                    return match content[PROTOCOL_STATUS_OFFSET] {
                        0 => Ok(Some(RecordPart::End)),
                        _ => Err(ParseError::Malformed("the application refused the FastCGI request")),
                    };
                }
                (content, _) => {
                    let part = input.split_to(content.min(input.len()));
                    self.content_left -= part.len();
                    return Ok(Some(if self.kind == STDOUT {
                        RecordPart::Stdout(part)
                    } else {
                        RecordPart::Stderr(part)
                    }));
                }
            }
        }
        Ok(None)
    }

    /// Consumes the end of the response if it is the next part in `input`, and returns whether it was.
    pub(super) fn skip_end(&mut self, input: &mut Bytes) -> bool {
        let (mut ahead, mut rest) = (self.clone(), input.clone());
        let is_end = matches!(ahead.next(&mut rest), Ok(Some(RecordPart::End)));
        if is_end {
            (*self, *input) = (ahead, rest);
        }
        is_end
    }

    fn read_fixed(&mut self, input: &mut Bytes) -> Option<[u8; HEADER_BYTES]> {
        let end = HEADER_BYTES.min(self.fixed_length + input.len());
        input.copy_to_slice(&mut self.fixed[self.fixed_length..end]);
        self.fixed_length = end % HEADER_BYTES;
        (end == HEADER_BYTES).then_some(self.fixed)
    }

    fn begin_record(&mut self, header: [u8; HEADER_BYTES]) -> Result<(), ParseError> {
        let [version, kind, id_high, id_low, high, low, padding, _] = header;
        let length = usize::from(u16::from_be_bytes([high, low]));
        if header.starts_with(b"HTTP/") {
            return Err(ParseError::OtherProtocol(UNEXPECTED_HTTP_HINT));
        }
        let is_expected = matches!((kind, length), (STDOUT | STDERR, _) | (END_REQUEST, END_CONTENT_BYTES));
        if version != VERSION || [id_high, id_low] != REQUEST_ID || !is_expected {
            return Err(ParseError::Malformed("a FastCGI record is invalid"));
        }
        (self.kind, self.content_left, self.padding_left) = (kind, length, padding.into());
        Ok(())
    }
}
