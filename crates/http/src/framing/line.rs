//! Splits HTTP/1 heads and trailers into lines, and validates header syntax.

use bytes::Bytes;
use http::{HeaderName, HeaderValue};

use crate::worker::error::ProxyError;

/// The reason why a request or response cannot be parsed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ParseError {
    /// The syntax is invalid, for the given reason.
    Malformed(&'static str),
    /// A size limit is exceeded.
    TooLarge,
    /// The peer sent TLS or HTTP/2 instead of HTTP/1. The string is a hint on how to fix the configuration.
    OtherProtocol(&'static str),
}

/// Splits input into lines. Only a line that spans several reads is copied.
#[derive(Debug, Clone, Default)]
pub(super) struct LineSplitter {
    /// The buffer for a line that spans several reads.
    partial: Vec<u8>,
    /// Whether `partial` was returned as a complete line, and must be cleared before reuse.
    taken: bool,
    /// The number of bytes consumed since [`LineSplitter::reset_byte_count`].
    pub(super) bytes: usize,
}

impl From<ParseError> for ProxyError {
    fn from(wrong: ParseError) -> Self {
        match wrong {
            ParseError::Malformed(why) | ParseError::OtherProtocol(why) => Self::Malformed(why),
            ParseError::TooLarge => Self::HeadTooLarge,
        }
    }
}

impl LineSplitter {
    /// Returns the next line including its LF, or `None` if the line is incomplete. Fails if all lines
    /// together exceed `bytes_max`.
    pub(super) fn next<'a, 'b: 'a>(
        &'a mut self,
        bytes: &mut &'b [u8],
        bytes_max: usize,
    ) -> Result<Option<&'a [u8]>, ParseError> {
        if std::mem::take(&mut self.taken) {
            self.partial.clear();
        }
        let end = memchr::memchr(b'\n', bytes).map(|end| end + 1);
        let (piece, rest) = bytes.split_at(end.unwrap_or(bytes.len()));
        *bytes = rest;
        self.bytes += piece.len();
        if self.bytes > bytes_max {
            return Err(ParseError::TooLarge);
        }
        if end.is_some() && self.partial.is_empty() {
            return Ok(Some(piece));
        }
        self.partial.extend_from_slice(piece);
        self.taken = end.is_some();
        Ok(self.taken.then_some(&*self.partial))
    }

    /// Returns the buffered start of an incomplete line.
    pub(super) fn partial_line(&self) -> &[u8] {
        if self.taken { &[] } else { &self.partial }
    }

    pub(super) fn reset_byte_count(&mut self) {
        self.bytes = 0;
    }
}

pub(super) const INVALID_HEADER_ERROR: ParseError =
    ParseError::Malformed("a header's name or value is invalid");

pub(super) fn parse_header_name(name: &[u8]) -> Result<HeaderName, ParseError> {
    HeaderName::from_bytes(name).map_err(|_| INVALID_HEADER_ERROR)
}

pub(super) fn parse_header_value(value: Bytes) -> Result<HeaderValue, ParseError> {
    HeaderValue::from_maybe_shared(value).map_err(|_| INVALID_HEADER_ERROR)
}

/// Returns `part` as a zero-copy slice of `whole`, or as a copy if it lies in another buffer.
pub(super) fn slice_or_copy(part: &[u8], whole: &Bytes) -> Bytes {
    let (inner, outer) = (part.as_ptr_range(), whole.as_ptr_range());
    let inside = outer.start <= inner.start && inner.end <= outer.end;
    if inside { whole.slice_ref(part) } else { Bytes::copy_from_slice(part) }
}

/// Strips the CRLF from a line. A bare LF is rejected although RFC 9112, section 2.2 allows it, because
/// parsers that disagree about line endings enable request smuggling.
pub(super) fn strip_line_ending(line: &[u8]) -> Result<&[u8], ParseError> {
    line.strip_suffix(b"\r\n").ok_or(ParseError::Malformed("a line does not end with CRLF"))
}

/// Validates a header line and returns its name and trimmed value.
pub(super) fn parse_header_line(line: &[u8]) -> Result<(&[u8], &[u8]), ParseError> {
    let (name, value) = split_header_line(line)?;
    if name.is_empty() || !name.iter().all(|byte| is_token_byte(*byte)) {
        return Err(ParseError::Malformed("a field's name is not a token"));
    }
    // Search for control characters with `fold` instead of `any`, because a loop without an early exit can be
    // vectorized.
    let control =
        value.iter().fold(false, |bad, byte| bad | (*byte < 0x20) & (*byte != b'\t') | (*byte == 0x7f));
    if control {
        return Err(ParseError::Malformed("a field's value has a control character"));
    }
    Ok((name, value))
}

/// Splits a header line at its colon. The caller must validate the results with [`parse_header_name`] and [`parse_header_value`].
pub(super) fn split_header_line(line: &[u8]) -> Result<(&[u8], &[u8]), ParseError> {
    if matches!(line.first(), Some(b' ' | b'\t')) {
        return Err(ParseError::Malformed("a field is folded over more than one line"));
    }
    let Some(colon) = memchr::memchr(b':', line) else {
        return Err(ParseError::Malformed("a field has no colon"));
    };
    Ok((&line[..colon], trim_whitespace(&line[colon + 1..])))
}

/// Trims spaces and tabs, but not CR or LF (RFC 9110, section 5.5).
fn trim_whitespace(mut value: &[u8]) -> &[u8] {
    while let [b' ' | b'\t', rest @ ..] | [rest @ .., b' ' | b'\t'] = value {
        value = rest;
    }
    value
}

/// Returns whether a byte is allowed in a token (RFC 9110, section 5.6.2).
pub(super) fn is_token_byte(byte: u8) -> bool {
    IS_TOKEN_BYTE[usize::from(byte)]
}

const IS_TOKEN_BYTE: [bool; 256] = {
    let mut table = [false; 256];
    let mut byte = 0;
    while byte < 128 {
        let c = byte as u8;
        table[byte] = c.is_ascii_alphanumeric()
            || matches!(c, b'!' | b'#' | b'$' | b'%' | b'&' | b'\'' | b'*' | b'+' | b'-' | b'.')
            || matches!(c, b'^' | b'_' | b'`' | b'|' | b'~');
        byte += 1;
    }
    table
};

/// Parses a Content-Length of at most 15 digits. Signs, leading zeros, lists and longer numbers are rejected,
/// because another parser could read them differently.
pub(super) fn parse_content_length(value: &[u8]) -> Result<u64, ParseError> {
    let plain = (1..=15).contains(&value.len())
        && value.iter().all(u8::is_ascii_digit)
        && (value.len() == 1 || value[0] != b'0');
    if !plain {
        return Err(ParseError::Malformed("Content-Length is not one plain number"));
    }
    Ok(value.iter().fold(0, |length, digit| length * 10 + u64::from(digit - b'0')))
}
