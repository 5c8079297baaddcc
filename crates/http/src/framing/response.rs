//! An incremental parser for HTTP/1 responses.
//!
//! [`ResponseFraming`] rejects responses that two clients could read differently. It accepts and normalizes
//! irregular but unambiguous responses, because old servers and embedded devices send them. Interim responses
//! share one size limit with the final head. The result does not depend on how the input is split across
//! reads.

use bytes::{Buf, Bytes};
use http::{HeaderMap, HeaderValue, StatusCode, Version, header::CONTENT_LENGTH, response};
use http_body::Frame;
use hyper::ext::ReasonPhrase;

use crate::framing::{
    body::{BodyReader, RemainingBody},
    field_lines::FieldLines,
    line::{
        self, LineSplitter, ParseError, parse_header_name, parse_header_value, slice_or_copy,
        split_header_line,
    },
};

/// The response parser state of one endpoint connection.
#[derive(Debug, Default)]
pub struct ResponseFraming {
    state: ResponseState,
    head: ResponseHeadParser,
    lines: LineSplitter,
    body: BodyReader,
    /// Whether the endpoint keeps the connection open for another request.
    persistent: bool,
}

/// A head or body frame returned by the response parser.
#[derive(Debug)]
pub enum ResponsePart {
    /// A `103 Early Hints` response.
    Hints(response::Parts),
    /// The status and the headers.
    Head(response::Parts),
    /// A chunk of the body, or the trailers.
    Body(Frame<Bytes>),
}

/// The kind of response that the parser expects next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ResponseKind {
    /// A response whose status and headers determine whether it has a body.
    #[default]
    Response,
    /// A response to HEAD, which has no body regardless of its headers.
    ResponseToHead,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum ResponseState {
    /// No response is outstanding.
    #[default]
    Idle,
    Head(ResponseKind),
    Body,
    /// After `101 Switching Protocols`, the connection no longer carries HTTP.
    Switched,
}

#[derive(Debug, Default)]
struct ResponseHeadParser {
    lines: usize,
    http_11: bool,
    status: u16,
    reason: Option<ReasonPhrase>,
    headers: HeaderMap,
    content_length: Option<u64>,
    chunked: bool,
    close: bool,
    keep_alive: bool,
    /// Whether the header lines end with a bare LF. `None` before the first header line.
    ends_with_lf: Option<bool>,
}

/// Maximum size of a response head, including the interim responses before it.
pub const HEAD_BYTES_MAX: usize = 64 << 10;

const UNEXPECTED_HTTP2_HINT: &str =
    "the endpoint speaks HTTP/2: write `protocol: h2c` for its service (`h2` with `tls`)";
const UNEXPECTED_TLS_HINT: &str = "the endpoint speaks TLS: write `tls: {}` for its service";

const CONFLICTING_CONTENT_LENGTHS: ParseError = ParseError::Malformed("there are different Content-Lengths");

/// The header map capacity for a typical response, so that the map is allocated only once.
const TYPICAL_HEADER_COUNT: usize = 12;

impl ResponseFraming {
    /// Prepares to parse the response to a new request.
    pub fn begin(&mut self, kind: ResponseKind) {
        self.state = ResponseState::Head(kind);
        self.lines.reset_byte_count();
    }

    /// Returns whether the response is complete.
    pub fn has_ended(&self) -> bool {
        self.state == ResponseState::Idle
    }

    /// Returns whether the response was `101 Switching Protocols`.
    pub fn has_switched_protocols(&self) -> bool {
        self.state == ResponseState::Switched
    }

    /// Returns whether the endpoint allows the connection to be reused after this response.
    pub fn is_persistent(&self) -> bool {
        self.persistent
    }

    /// Returns the number of remaining body bytes, if known. Zero also means that no trailers follow.
    pub fn data_left(&self) -> Option<u64> {
        if self.state == ResponseState::Body { self.body.data_left() } else { Some(0) }
    }

    /// Consumes and returns the next head or body frame. Returns `None` if the response has ended, the
    /// protocol has switched, or more input is needed.
    pub fn next(&mut self, bytes: &mut Bytes) -> Result<Option<ResponsePart>, ParseError> {
        match self.state {
            ResponseState::Idle | ResponseState::Switched => Ok(None),
            ResponseState::Head(kind) => self.next_head(bytes, kind),
            ResponseState::Body => {
                let part = self.body.next_frame(bytes);
                self.finish_if_body_ended();
                part.map(|part| part.map(ResponsePart::Body))
            }
        }
    }

    /// Accounts for `count` body bytes that the caller has forwarded without parsing them. `count` must not exceed
    /// [`Self::data_left`].
    pub fn skip_data(&mut self, count: u64) {
        self.body.skip_data(count);
        self.finish_if_body_ended();
    }

    /// Handles EOF, and returns whether the response is complete.
    pub fn handle_eof(&mut self) -> bool {
        self.body.handle_eof();
        self.finish_if_body_ended();
        self.has_ended()
    }

    fn next_head(
        &mut self,
        bytes: &mut Bytes,
        kind: ResponseKind,
    ) -> Result<Option<ResponsePart>, ParseError> {
        let mut rest = &bytes[..];
        let mut head = None;
        while let Some(line) = self.lines.next(&mut rest, HEAD_BYTES_MAX)? {
            let line = self.head.strip_line_ending(line)?;
            if !line.is_empty() || self.head.lines == 0 {
                self.head.parse_line(line, bytes)?;
                continue;
            }
            let whole = std::mem::take(&mut self.head);
            match whole.status {
                103 => {
                    let taken = bytes.len() - rest.len();
                    bytes.advance(taken);
                    return Ok(Some(ResponsePart::Hints(whole.into_parts()?)));
                }
                100 | 102 | 104..200 => {}
                _ => {
                    head = Some(whole);
                    break;
                }
            }
        }
        let taken = bytes.len() - rest.len();
        bytes.advance(taken);
        let Some(head) = head else {
            // While the status line is incomplete, check whether the backend is sending TLS or HTTP/2,
            // because it may then never send a line feed.
            return if self.head.lines == 0 {
                reject_other_protocol(self.lines.partial_line()).map(|()| None)
            } else {
                Ok(None)
            };
        };
        Ok(Some(ResponsePart::Head(self.finish_head_and_start_body(head, bytes, kind)?)))
    }

    /// The fast path of [`Self::next`], for a complete, conventionally formatted 2xx or 3xx head with a body.
    /// Returns `None` and consumes nothing for any other head.
    ///
    /// Only headers that `is_read` selects, by lower-case name and value, enter the header map. Framing
    /// headers are dropped, and the rest are returned as raw lines.
    pub fn next_head_fast(
        &mut self,
        bytes: &mut Bytes,
        is_read: impl Fn(&[u8], &[u8]) -> bool,
    ) -> Option<Result<(response::Parts, FieldLines), ParseError>> {
        if self.state != ResponseState::Head(ResponseKind::Response) || self.lines.bytes > 0 {
            return None;
        }
        let all = &bytes[..bytes.len().min(HEAD_BYTES_MAX)];
        let (status_line, mut rest) = all.split_at(memchr::memchr(b'\n', all)? + 1);
        let mut head = ResponseHeadParser::default();
        head.parse_status_line(status_line.strip_suffix(b"\r\n")?).ok()?;
        if !head.http_11 || !(200..400).contains(&head.status) || matches!(head.status, 204 | 304) {
            return None;
        }
        let lines = FieldLines::parse(&mut rest, |name, value| {
            match name {
                b"content-length" if head.content_length.is_none() => {
                    head.content_length = Some(line::parse_content_length(value).ok()?);
                }
                b"transfer-encoding" if !head.chunked && value == b"chunked" => head.chunked = true,
                b"connection" if value.eq_ignore_ascii_case(b"close") => head.close = true,
                b"connection" if value.eq_ignore_ascii_case(b"keep-alive") => {}
                b"content-length" | b"transfer-encoding" | b"connection" => return None,
                _ if is_read(name, value) => {
                    let (name, value) = (
                        parse_header_name(name).ok()?,
                        parse_header_value(slice_or_copy(value, bytes)).ok()?,
                    );
                    head.headers.try_append(name, value).ok()?;
                }
                _ => return Some(true),
            }
            Some(false)
        })?;
        bytes.advance(all.len() - rest.len());
        Some(self.finish_head_and_start_body(head, bytes, ResponseKind::Response).map(|head| (head, lines)))
    }

    /// Prepares the body parser after a complete response head, and returns the head. `bytes` is the input
    /// received after the head.
    fn finish_head_and_start_body(
        &mut self,
        head: ResponseHeadParser,
        bytes: &[u8],
        kind: ResponseKind,
    ) -> Result<response::Parts, ParseError> {
        self.body.begin_response(head.body_framing(kind)?);
        self.persistent = head.is_persistent();
        self.state = match head.status {
            101 => ResponseState::Switched,
            _ if self.body.has_ended() => ResponseState::Idle,
            _ => ResponseState::Body,
        };
        if self.state == ResponseState::Body {
            self.body.validate_buffered(bytes)?;
        }
        head.into_parts()
    }

    fn finish_if_body_ended(&mut self) {
        if self.state == ResponseState::Body && self.body.has_ended() {
            self.state = ResponseState::Idle;
        }
    }
}

impl ResponseHeadParser {
    /// Parses a line without its line ending. The header value shares memory with `source` where possible.
    fn parse_line(&mut self, line: &[u8], source: &Bytes) -> Result<(), ParseError> {
        self.lines += 1;
        if self.lines == 1 {
            return self.parse_status_line(line);
        }
        let (mut name, value) = split_header_line(line)?;
        // A proxy must remove whitespace before the colon from responses (RFC 9112, section 5.1).
        while let [rest @ .., b' ' | b'\t'] = name {
            name = rest;
        }
        match name.len() {
            10 if name.eq_ignore_ascii_case(b"connection") => {
                for token in value.split(|byte| *byte == b',').map(<[u8]>::trim_ascii) {
                    self.close |= token.eq_ignore_ascii_case(b"close");
                    self.keep_alive |= token.eq_ignore_ascii_case(b"keep-alive");
                }
            }
            14 if name.eq_ignore_ascii_case(b"content-length") => {
                let length = parse_content_length_list(value)?;
                match self.content_length.replace(length) {
                    Some(previous) if previous != length => return Err(CONFLICTING_CONTENT_LENGTHS),
                    // Drop the duplicate Content-Length.
                    Some(_) => return Ok(()),
                    None if value.contains(&b',') => {
                        self.headers.insert(CONTENT_LENGTH, HeaderValue::from(length));
                        return Ok(());
                    }
                    None => {}
                }
            }
            17 if name.eq_ignore_ascii_case(b"transfer-encoding") => {
                if self.chunked || !self.http_11 || !value.eq_ignore_ascii_case(b"chunked") {
                    return Err(ParseError::Malformed(
                        "Transfer-Encoding requires HTTP/1.1 and must be `chunked`",
                    ));
                }
                self.chunked = true;
            }
            _ => {}
        }
        if self.headers.is_empty() {
            self.headers.reserve(TYPICAL_HEADER_COUNT);
        }
        let added = self
            .headers
            .try_append(parse_header_name(name)?, parse_header_value(slice_or_copy(value, source))?);
        added.map(drop).map_err(|_| ParseError::TooLarge)
    }

    /// Strips CRLF or a bare LF (RFC 9112, section 2.2). Mixed endings among header lines are rejected,
    /// because they suggest header injection. The status line may differ, because a server often writes it
    /// while a script writes the headers.
    fn strip_line_ending<'a>(&mut self, line: &'a [u8]) -> Result<&'a [u8], ParseError> {
        let (line, ends_with_lf) = match line {
            [line @ .., b'\r', b'\n'] => (line, false),
            [line @ .., _] => (line, true),
            [] => (line, false),
        };
        if self.lines > 0 && *self.ends_with_lf.get_or_insert(ends_with_lf) != ends_with_lf {
            return Err(ParseError::Malformed("some lines end with CRLF and some with LF"));
        }
        Ok(line)
    }

    /// Parses the status line (RFC 9112, section 4). The space before an empty reason may be missing.
    fn parse_status_line(&mut self, line: &[u8]) -> Result<(), ParseError> {
        const MALFORMED_STATUS_LINE: ParseError =
            ParseError::Malformed("the status line is not `HTTP/1.1 200 reason`");
        reject_other_protocol(line)?;
        let (version, rest) = line.split_at_checked(9).ok_or(MALFORMED_STATUS_LINE)?;
        self.http_11 = match version {
            b"HTTP/1.1 " => true,
            b"HTTP/1.0 " => false,
            _ => return Err(MALFORMED_STATUS_LINE),
        };
        let (code, reason) = rest.split_at_checked(3).ok_or(MALFORMED_STATUS_LINE)?;
        if !code.iter().all(u8::is_ascii_digit) || code[0] == b'0' {
            return Err(MALFORMED_STATUS_LINE);
        }
        self.status = code.iter().fold(0, |status, digit| status * 10 + u16::from(digit - b'0'));
        let is_text = |byte: &u8| *byte >= 0x20 && *byte != 0x7f || *byte == b'\t';
        let reason = match reason {
            [] => reason,
            [b' ', reason @ ..] if reason.iter().all(is_text) => reason,
            _ => return Err(MALFORMED_STATUS_LINE),
        };
        let usual = StatusCode::from_u16(self.status).ok().and_then(|status| status.canonical_reason());
        if usual.is_none_or(|usual| usual.as_bytes() != reason) {
            self.reason = ReasonPhrase::try_from(reason).ok();
        }
        Ok(())
    }

    /// Determines how the body is delimited (RFC 9112, section 6.3).
    fn body_framing(&self, kind: ResponseKind) -> Result<RemainingBody, ParseError> {
        if self.content_length.is_some() && self.chunked {
            return Err(ParseError::Malformed("there are both Content-Length and Transfer-Encoding"));
        }
        Ok(match (self.content_length, self.chunked) {
            _ if kind == ResponseKind::ResponseToHead || matches!(self.status, 101 | 204 | 304) => {
                RemainingBody::Nothing
            }
            (_, true) => RemainingBody::CHUNKED_START,
            (Some(length), false) => RemainingBody::from_content_length(length),
            (None, false) => RemainingBody::UntilClose,
        })
    }

    /// Returns whether the connection stays open after this response (RFC 9112, section 9.3).
    fn is_persistent(&self) -> bool {
        !self.close && (self.http_11 || self.keep_alive)
    }

    fn into_parts(self) -> Result<response::Parts, ParseError> {
        let status = StatusCode::from_u16(self.status);
        let (mut parts, ()) = http::Response::new(()).into_parts();
        parts.status = status.map_err(|_| ParseError::Malformed("there is no such status"))?;
        parts.version = if self.http_11 { Version::HTTP_11 } else { Version::HTTP_10 };
        parts.headers = self.headers;
        if let Some(reason) = self.reason {
            parts.extensions.insert(reason);
        }
        Ok(parts)
    }
}

/// Parses a Content-Length that may be a list of identical values (RFC 9110, section 8.6).
fn parse_content_length_list(value: &[u8]) -> Result<u64, ParseError> {
    let mut lengths =
        value.split(|byte| *byte == b',').map(|length| line::parse_content_length(length.trim_ascii()));
    let first = lengths.next().unwrap_or(Err(CONFLICTING_CONTENT_LENGTHS))?;
    if lengths.all(|length| length == Ok(first)) { Ok(first) } else { Err(CONFLICTING_CONTENT_LENGTHS) }
}

/// Fails with a configuration hint if the response starts like TLS or HTTP/2.
fn reject_other_protocol(beginning: &[u8]) -> Result<(), ParseError> {
    match beginning {
        // An HTTP/2 server starts with a SETTINGS frame (RFC 9113, section 3.4).
        [0, 0, _, 4, ..] => Err(ParseError::OtherProtocol(UNEXPECTED_HTTP2_HINT)),
        // A TLS alert or handshake record (RFC 8446, section 5.1).
        [0x15 | 0x16, 3, ..] => Err(ParseError::OtherProtocol(UNEXPECTED_TLS_HINT)),
        _ => Ok(()),
    }
}

#[cfg(test)]
/// Parses a response from `pieces`. Returns its body, or `None` if the response is incomplete.
pub(super) fn parse_response_body(
    pieces: &mut dyn Iterator<Item = &[u8]>,
    kind: ResponseKind,
) -> Result<Option<Vec<u8>>, ParseError> {
    let mut framing = ResponseFraming::default();
    framing.begin(kind);
    let mut data = Vec::new();
    for piece in pieces {
        let mut bytes = Bytes::copy_from_slice(piece);
        while let Some(part) = framing.next(&mut bytes)? {
            if let ResponsePart::Body(frame) = part
                && let Some(piece) = frame.data_ref()
            {
                data.extend_from_slice(piece);
            }
        }
        if framing.has_ended() && !bytes.is_empty() {
            return Err(ParseError::Malformed("there are bytes that belong to no request"));
        }
    }
    Ok(framing.has_ended().then_some(data))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Asserts the same result for input fed whole and byte by byte. `Ok(None)` means an incomplete response.
    #[track_caller]
    fn assert_parse_result(bytes: &[u8], kind: ResponseKind, expected: Result<Option<&str>, ()>) {
        let expected = expected.map(|data| data.map(|data| data.as_bytes().to_vec()));
        let text = String::from_utf8_lossy(bytes);
        let whole = parse_response_body(&mut [bytes].into_iter(), kind).map_err(drop);
        assert_eq!(whole, expected, "whole: {text:?}");
        assert_eq!(
            parse_response_body(&mut bytes.chunks(1), kind).map_err(drop),
            expected,
            "byte by byte: {text:?}"
        );
    }

    #[test]
    fn response_boundaries_follow_status_length_and_chunks() {
        let ends = |response: &str, data: &str| {
            assert_parse_result(response.as_bytes(), ResponseKind::Response, Ok(Some(data)));
        };
        ends("HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nabc", "abc");
        ends("HTTP/1.1 200\r\nContent-Length: 0\r\n\r\n", "");
        let chunked = "HTTP/1.1 200 \r\nTransfer-Encoding: Chunked\r\n\r\n3;x=y\r\nabc\r\n2\r\nde\r\n0\r\n";
        ends(&format!("{chunked}\r\n"), "abcde");
        ends(&format!("{chunked}x: 1\r\n\r\n"), "abcde");
        ends("HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Early\r\nLink: a\r\n\r\nHTTP/1.1 204 No\r\n\r\n", "");
        ends("HTTP/1.1 304 Not Modified\r\nContent-Length: 100\r\n\r\n", "");
        ends("HTTP/1.0 999 What\r\nContent-Length: 0\r\n\r\n", "");
        assert_parse_result(
            b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n",
            ResponseKind::ResponseToHead,
            Ok(Some("")),
        );
        let goes_on =
            |response: &str| assert_parse_result(response.as_bytes(), ResponseKind::Response, Ok(None));
        goes_on("HTTP/1.1 200 OK\r\n\r\nuntil the end");
        goes_on("HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nab");
        goes_on("HTTP/1.1 101 Switching Protocols\r\n\r\n\0any\nthing");
        goes_on("HTTP/1.1 103 Early Hints\r\n\r\n");
    }

    #[test]
    fn ambiguous_responses_are_rejected() {
        let head = |fields: &str| format!("HTTP/1.1 200 OK\r\n{fields}\r\n\r\n").into_bytes();
        for fields in [
            "Content-Length: 3\r\nTransfer-Encoding: chunked",
            "Content-Length: 3\r\nContent-Length: 4",
            "Content-Length: 3, 4",
            "Content-Length: 3,",
            "Content-Length: +3",
            "Content-Length: 03",
            "Content-Length: ",
            "Transfer-Encoding: gzip, chunked",
            "Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked",
            "Transfer-Encoding: identity",
            "X: 1\r\n folded",
            "X Y : 1",
            "X: 1\nY: 2",
            "X: 1\rY: 2",
            "X: a\0b",
            "no colon",
        ] {
            assert_parse_result(&head(fields), ResponseKind::Response, Err(()));
            assert_parse_result(&head(fields), ResponseKind::ResponseToHead, Err(()));
        }
        for response in [
            "HTTP/1.0 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n",
            "HTTP/2 200\r\n\r\n",
            "HTTP/1.1  200 OK\r\n\r\n",
            "HTTP/1.1 20 OK\r\n\r\n",
            "HTTP/1.1 2000 OK\r\n\r\n",
            "HTTP/1.1 099 OK\r\n\r\n",
            "HTTP/1.1 200 a\0b\r\n\r\n",
            "HTTP/1.1 200 OK\r\nX: a\r\r\n\r\n",
            "HTTP/1.1 200 OK\r\nX: \x0ca\r\n\r\n",
            "HTTP/1.1 200 OK\r\n: a\r\n\r\n",
            "\r\nHTTP/1.1 200 OK\r\n\r\n",
            "hello\r\n",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabcd\r\n",
            "HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\nabc",
            "HTTP/1.1 204 No Content\r\nContent-Length: 3\r\n\r\nabc",
        ] {
            assert_parse_result(response.as_bytes(), ResponseKind::Response, Err(()));
        }
        assert_parse_result(
            b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nabc",
            ResponseKind::ResponseToHead,
            Err(()),
        );
    }

    #[test]
    fn irregular_but_unambiguous_responses_are_normalized() {
        for response in [
            "HTTP/1.1 200 OK\nX: 1\nContent-Length: 2\n\nok",
            "HTTP/1.0 200 OK\r\nX: 1\nContent-Length: 2\n\nok",
            "HTTP/1.1 200 OK\r\nX : 1\r\nContent-Length: 2\r\n\r\nok",
            "HTTP/1.1 200 OK\r\nX: 1\r\nContent-Length \t: 2\r\n\r\nok",
            "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nX: 1\r\nContent-Length: 2\r\n\r\nok",
            "HTTP/1.1 200 OK\r\nContent-Length: 2, 2\r\nX: 1\r\n\r\nok",
        ] {
            assert_parse_result(response.as_bytes(), ResponseKind::Response, Ok(Some("ok")));
            let mut framing = ResponseFraming::default();
            framing.begin(ResponseKind::Response);
            let mut bytes = Bytes::copy_from_slice(response.as_bytes());
            let Ok(Some(ResponsePart::Head(head))) = framing.next(&mut bytes) else { panic!("{response}") };
            assert_eq!(
                (&head.headers["x"], &head.headers["content-length"]),
                (&"1".parse().unwrap(), &"2".parse().unwrap())
            );
            assert_eq!(head.headers.len(), 2, "{response}");
        }
        let chunks = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2   \r\nok\r\n0 \r\n\r\n";
        assert_parse_result(chunks.as_bytes(), ResponseKind::Response, Ok(Some("ok")));
        for size in ["2 2", " 2", "2\t", &format!("2{}", " ".repeat(40))] {
            let chunks = chunks.replace("2   ", size);
            assert_parse_result(chunks.as_bytes(), ResponseKind::Response, Err(()));
        }
        let many = "Link: </a>\r\n".repeat(1_000);
        assert_parse_result(
            format!("HTTP/1.1 200 OK\r\n{many}Content-Length: 2\r\n\r\nok").as_bytes(),
            ResponseKind::Response,
            Ok(Some("ok")),
        );
    }

    #[test]
    fn tls_and_http2_are_detected_by_their_first_bytes() {
        for (bytes, expected) in [
            (&b"\0\0\x12\x04\0\0\0\0\0"[..], UNEXPECTED_HTTP2_HINT),
            (b"\x15\x03\x01\0\x02\x02\x46", UNEXPECTED_TLS_HINT),
        ] {
            let mut framing = ResponseFraming::default();
            framing.begin(ResponseKind::Response);
            let read = framing.next(&mut Bytes::copy_from_slice(bytes));
            assert!(matches!(read, Err(ParseError::OtherProtocol(why)) if why == expected), "{read:?}");
        }
    }

    #[test]
    fn bytes_after_a_response_are_not_consumed() {
        let mut bytes = Bytes::from_static(b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\naHTTP/1.1 200");
        let mut framing = ResponseFraming::default();
        framing.begin(ResponseKind::Response);
        assert!(matches!(framing.next(&mut bytes), Ok(Some(ResponsePart::Head(_)))));
        assert!(
            matches!(framing.next(&mut bytes), Ok(Some(ResponsePart::Body(frame))) if frame.data_ref().unwrap() == "a")
        );
        assert!(framing.has_ended());
        assert_eq!(bytes, "HTTP/1.1 200");
    }

    #[test]
    fn a_malformed_chunk_received_with_the_head_fails_the_head() {
        let mut bytes =
            Bytes::from_static(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\nx\r\n");
        let mut framing = ResponseFraming::default();
        framing.begin(ResponseKind::Response);
        assert!(framing.next(&mut bytes).is_err());
    }

    #[test]
    fn header_values_and_the_reason_phrase_are_preserved() {
        let mut bytes = Bytes::from_static(
            b"HTTP/1.1 200 Fine\r\nSet-Cookie: a\r\nX-Odd:\t \xff\xfe \r\nset-cookie: b\r\nContent-Length: 0\r\n\r\n",
        );
        let mut framing = ResponseFraming::default();
        framing.begin(ResponseKind::Response);
        let Ok(Some(ResponsePart::Head(head))) = framing.next(&mut bytes) else { panic!("no head") };
        let cookies: Vec<_> = head.headers.get_all("set-cookie").iter().collect();
        assert_eq!(cookies, ["a", "b"]);
        assert_eq!(head.headers["x-odd"].as_bytes(), b"\xff\xfe");
        assert_eq!(head.extensions.get::<ReasonPhrase>().unwrap().as_bytes(), b"Fine");
    }

    #[test]
    fn keep_alive_follows_the_version_and_connection_header() {
        for (head, expected) in [
            ("HTTP/1.1 204 No\r\n\r\n", true),
            ("HTTP/1.1 204 No\r\nConnection: x, Close\r\n\r\n", false),
            ("HTTP/1.0 204 No\r\n\r\n", false),
            ("HTTP/1.0 204 No\r\nConnection: Keep-Alive\r\n\r\n", true),
        ] {
            let mut framing = ResponseFraming::default();
            framing.begin(ResponseKind::Response);
            assert!(framing.next(&mut Bytes::from_static(head.as_bytes())).unwrap().is_some());
            assert_eq!(framing.is_persistent(), expected, "{head}");
        }
    }

    #[test]
    fn eof_completes_only_a_close_delimited_response() {
        for (response, expected) in [
            ("HTTP/1.1 200 OK\r\n\r\nabc", true),
            ("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nabc", false),
            ("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n", false),
            ("HTTP/1.1 200 OK\r\n", false),
        ] {
            let mut framing = ResponseFraming::default();
            framing.begin(ResponseKind::Response);
            let mut bytes = Bytes::from_static(response.as_bytes());
            while framing.next(&mut bytes).unwrap().is_some() {}
            assert_eq!(framing.handle_eof(), expected, "{response}");
        }
    }

    #[test]
    fn oversized_response_heads_are_rejected() {
        let fields = "X: 1\r\n".repeat(HEAD_BYTES_MAX / 6);
        assert_parse_result(
            format!("HTTP/1.1 200 OK\r\n{fields}\r\n").as_bytes(),
            ResponseKind::Response,
            Err(()),
        );
        let long = "x".repeat(HEAD_BYTES_MAX);
        assert_parse_result(
            format!("HTTP/1.1 200 OK\r\nX: {long}").as_bytes(),
            ResponseKind::Response,
            Err(()),
        );
        let interim = "HTTP/1.1 100 Continue\r\n\r\n".repeat(HEAD_BYTES_MAX / 25 + 1);
        assert_parse_result(interim.as_bytes(), ResponseKind::Response, Err(()));
    }
}
