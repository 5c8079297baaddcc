//! An incremental parser for HTTP/1 requests.
//!
//! [`RequestFraming`] returns a request head, then the frames of its body, then the next head. It rejects
//! ambiguous requests, and its result does not depend on how the input is split across reads.

use std::sync::Arc;

use bytes::{Buf, Bytes};
use gogate_config::document::Limits;
use http::{HeaderMap, Method, Request, Uri, Version, request::Parts};
use http_body::Frame;

use crate::{
    framing::{
        RequestHeadLine, RequestHeadValidator,
        body::BodyReader,
        line::{INVALID_HEADER_ERROR, parse_header_name, parse_header_value, slice_or_copy},
        target::{MALFORMED_TARGET, parse_target},
    },
    memory::{Kind, Reservation, SMALL_BUFFER_BYTES, pressure},
    worker::error::ProxyError,
};

/// The header map capacity for a typical request, including the headers that the proxy adds.
pub(super) const TYPICAL_HEADER_COUNT: usize = 24;
/// A low estimate of a header line's length, used to allocate a smaller map for a short head.
const ESTIMATED_HEADER_LINE_BYTES: usize = 16;

/// The memory of one entry of a header map, apart from the text of its name and value.
const HEADER_ENTRY_BYTES: usize = 112;

/// The request parser state of one client connection.
#[derive(Debug)]
pub struct RequestFraming {
    /// The partially received head. It is boxed because most heads arrive in one read, and idle connections
    /// should be small.
    unfinished: Option<Box<UnfinishedHead>>,
    body: BodyReader,
    limits: Arc<Limits>,
}

#[derive(Debug, Default)]
struct PartialHead {
    head: RequestHeadValidator,
    method: Method,
    target: Uri,
    headers: HeaderMap,
    /// The number of bytes that have been consumed.
    size: usize,
}

#[derive(Debug)]
struct UnfinishedHead {
    parsed: PartialHead,
    memory: Reservation,
}

/// A parsed request head, with the flags that affect connection handling.
#[derive(Debug)]
pub struct RequestHead {
    /// The method, the target and the headers.
    pub parts: Parts,
    /// Whether the client wants to reuse the connection.
    pub keep_alive: bool,
    /// Whether the client waits for `100 Continue` before it sends the body.
    pub expects_continue: bool,
    /// The memory of a large head. Once the response begins, the connection reuses it for the response's head.
    pub memory: Reservation,
}

impl RequestFraming {
    /// Creates a parser for a new connection.
    pub fn new(limits: Arc<Limits>) -> Self {
        Self { unfinished: None, body: BodyReader::default(), limits }
    }

    /// Returns whether a request head is partially received.
    pub fn in_head(&self) -> bool {
        self.unfinished.as_ref().is_some_and(|unfinished| unfinished.parsed.head.has_begun())
    }

    /// Returns whether the body of the latest request has been consumed completely.
    pub fn has_ended(&self) -> bool {
        self.body.has_ended()
    }

    /// Returns the number of remaining body bytes, if known.
    pub fn data_left(&self) -> Option<u64> {
        self.body.data_left()
    }

    /// Consumes and returns the next request head. Returns `None` if more input is needed.
    pub fn next_head(&mut self, bytes: &mut Bytes) -> Result<Option<RequestHead>, ProxyError> {
        let mut rest = &bytes[..];
        // The reservation is carried over, because a new one would make a trickling head look young.
        let (mut read, mut memory) = match self.unfinished.take() {
            Some(unfinished) => (unfinished.parsed, unfinished.memory),
            None => (PartialHead::default(), Reservation::empty(Kind::Heads)),
        };
        let PartialHead { head, method, target, headers, .. } = &mut read;
        // The values of a large read are copied, because a single slice, as in the access log, would retain all of it.
        let shared = if bytes.len() < SMALL_BUFFER_BYTES { &*bytes } else { &Bytes::new() };
        let left = head.consume_lines(&mut rest, &self.limits, |line| {
            match line {
                RequestHeadLine::Request { method: name, target: text } => {
                    *method = Method::from_bytes(name).map_err(|_| INVALID_HEADER_ERROR)?;
                    *target = parse_target(slice_or_copy(text, shared)).ok_or(MALFORMED_TARGET)?;
                    headers.reserve((bytes.len() / ESTIMATED_HEADER_LINE_BYTES).min(TYPICAL_HEADER_COUNT));
                }
                RequestHeadLine::Field { name, value } => {
                    headers
                        .append(parse_header_name(name)?, parse_header_value(slice_or_copy(value, shared))?);
                }
            }
            Ok(())
        })?;
        let taken = bytes.len() - rest.len();
        bytes.advance(taken);
        read.size += taken;
        if read.size >= SMALL_BUFFER_BYTES && bytes.is_empty() {
            // Even an empty slice retains its allocation.
            *bytes = Bytes::new();
        }
        if pressure::refuses_head(read.size) {
            return Err(ProxyError::OutOfMemory);
        }
        let Some(left) = left else {
            let state_bytes = size_of::<UnfinishedHead>() + read.headers.capacity() * HEADER_ENTRY_BYTES;
            memory.resize(state_bytes + read.size);
            self.unfinished = Some(Box::new(UnfinishedHead { parsed: read, memory }));
            return Ok(None);
        };
        let PartialHead { head, method, target, headers, size } = read;
        let memory = reserve_head(size, &headers);
        self.body.start_body(left);
        self.body.validate_buffered(bytes)?;
        let (mut parts, ()) = Request::new(()).into_parts();
        (parts.method, parts.uri, parts.headers) = (method, target, headers);
        parts.version = if head.http_11 { Version::HTTP_11 } else { Version::HTTP_10 };
        Ok(Some(RequestHead {
            parts,
            keep_alive: !head.close && (head.http_11 || head.keep_alive),
            expects_continue: head.expects_continue,
            memory,
        }))
    }

    /// Consumes and returns the next body frame. Returns `None` if the body has ended or more input is
    /// needed.
    pub fn next_body_frame(&mut self, bytes: &mut Bytes) -> Result<Option<Frame<Bytes>>, ProxyError> {
        self.body.next_frame(bytes).map_err(ProxyError::from)
    }
}

/// Reserves the memory of a complete head of `size` bytes, unless the head is small.
#[inline]
pub(super) fn reserve_head(size: usize, headers: &HeaderMap) -> Reservation {
    let unusual_headers = headers.len().saturating_sub(TYPICAL_HEADER_COUNT);
    Reservation::for_head(size + unusual_headers * HEADER_ENTRY_BYTES)
}

#[cfg(test)]
/// Parses `pieces` and returns the number of requests and whether the last request is complete. The error is
/// the rejection status.
pub(super) fn count_parsed_requests(
    pieces: &mut dyn Iterator<Item = &[u8]>,
    limits: Limits,
) -> Result<(u64, bool), u16> {
    let mut framing = RequestFraming::new(Arc::new(limits));
    let mut requests = 0;
    for piece in pieces {
        let mut bytes = Bytes::copy_from_slice(piece);
        loop {
            let more = if framing.has_ended() {
                let head = framing.next_head(&mut bytes);
                head.map(|head| head.is_some()).inspect(|is_whole| requests += u64::from(*is_whole))
            } else {
                framing.next_body_frame(&mut bytes).map(|part| part.is_some() || framing.has_ended())
            };
            if !more.map_err(|error| error.report_info().status.as_u16())? {
                break;
            }
        }
    }
    Ok((requests, framing.has_ended() && !framing.in_head()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::framing::Framing;

    fn small_limits() -> Limits {
        Limits { header_bytes: 500, headers: 5, uri_bytes: 100, ..Limits::default() }
    }

    /// Asserts the same result for input fed whole and byte by byte. `Ok(true)` means that the last request
    /// is complete.
    #[track_caller]
    fn assert_parse_result(bytes: &str, expected: Result<bool, u16>) {
        let outcome = |pieces: &mut dyn Iterator<Item = &[u8]>| {
            count_parsed_requests(pieces, small_limits()).map(|(_, ended)| ended)
        };
        assert_eq!(outcome(&mut [bytes.as_bytes()].into_iter()), expected, "whole: {bytes:?}");
        assert_eq!(outcome(&mut bytes.as_bytes().chunks(1)), expected, "byte by byte: {bytes:?}");
        // Check that the `Framing` validator accepts exactly the input that the request parser accepts.
        let checked = Framing::new(Arc::new(small_limits())).check(bytes.as_bytes());
        assert_eq!(checked.is_ok(), expected.is_ok(), "checked: {bytes:?}");
    }

    #[test]
    fn request_boundaries_follow_content_length_and_chunks() {
        assert_parse_result("GET / HTTP/1.1\r\nHost: a\r\n\r\n", Ok(true));
        assert_parse_result("\r\nGET / HTTP/1.1\r\nHost: a\r\n\r\nGET / HTTP/1.0\r\n\r\n", Ok(true));
        assert_parse_result("GET / HTTP/1.1\r\nHost: a\r\n", Ok(false));
        assert_parse_result("PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabc", Ok(true));
        assert_parse_result("PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nab", Ok(false));
        let chunked = "PUT / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n";
        assert_parse_result(&format!("{chunked}3\r\nabc\r\nA;x=1\r\n0123456789\r\n0\r\n\r\n"), Ok(true));
        assert_parse_result(&format!("{chunked}0\r\nx-sum: 1\r\n\r\n"), Ok(true));
        assert_parse_result(&format!("{chunked}3\r\nabc\r\n"), Ok(false));
    }

    #[test]
    fn ambiguous_requests_are_rejected() {
        let get = |fields: &str| format!("GET / HTTP/1.1\r\nHost: a\r\n{fields}\r\n\r\n");
        for fields in [
            "Content-Length: 3\r\nTransfer-Encoding: chunked",
            "Transfer-Encoding: chunked\r\nContent-Length: 3",
            "Content-Length: 3\r\nContent-Length: 3",
            "Content-Length: +3",
            "Content-Length: 3, 3",
            "Content-Length: ",
            "Host: b",
            "X: 1\r\n folded",
            "X : 1",
            "X: 1\nY: 2",
            "X: a\0b",
            "no colon",
            "Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked",
            "Transfer-Encoding: chunked, chunked",
            "Transfer-Encoding: chunked, gzip",
            "Transfer-Encoding: \u{b}chunked",
            "Transfer-Encoding: ",
            "Content-Length: 03",
            "Content-Length: 0x3",
            "Authorization: a\r\nAuthorization: b",
        ] {
            assert_parse_result(&get(fields), Err(400));
        }
        assert_parse_result("GET / HTTP/1.1\r\n\r\n", Err(400));
        assert_parse_result("GET  / HTTP/1.1\r\nHost: a\r\n\r\n", Err(400));
        assert_parse_result("GET / HTTP/2.0\r\nHost: a\r\n\r\n", Err(400));
        assert_parse_result("GET / HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n", Err(400));
        assert_parse_result(&get("Transfer-Encoding: gzip, chunked"), Err(501));
        let chunked = "PUT / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n";
        for body in
            ["x\r\n", "3\nabc\r\n", "3\r\nabcd\r\n", "\r\n", "0\r\nbad\r\n\r\n", "fffffffffffffffff\r\n"]
        {
            assert_parse_result(&format!("{chunked}{body}"), Err(400));
        }
    }

    #[test]
    fn target_and_host_must_be_valid_and_agree() {
        let request = |target: &str, host: &str| format!("GET {target} HTTP/1.1\r\nHost: {host}\r\n\r\n");
        for (target, host) in [
            ("/", "a.example:8080"),
            ("/", "[::1]:80"),
            ("/", "my_service"),
            ("http://a.example/x", "A.EXAMPLE"),
            ("HTTP://a.example:80?q", "a.example"),
            ("https://a.example/", "a.example:443"),
            ("//a/b?c=[1]|{2}", "a"),
        ] {
            assert_parse_result(&request(target, host), Ok(true));
        }
        for (target, host) in [
            ("/", ""),
            ("/", "a b"),
            ("/", "a,b"),
            ("/", "a@b"),
            ("/", "a:b"),
            ("/", "a:"),
            ("/", "a:80:80"),
            ("/", "a:65536"),
            ("/", "[::1"),
            ("/", "[x]"),
            ("/", "a%00"),
            ("/", "a/b"),
            ("http://a/", "b"),
            ("http://a:81/", "a"),
            ("http://u@a/", "a"),
            ("http:///", "a"),
            ("ftp://a/", "a"),
            ("a:80", "a:80"),
            ("a", "a"),
            ("?a", "a"),
            ("*", "a"),
            ("/a#b", "a"),
            ("/a\\b", "a"),
            ("/a\u{7f}", "a"),
        ] {
            assert_parse_result(&request(target, host), Err(400));
        }
        assert_parse_result("OPTIONS * HTTP/1.1\r\nHost: a\r\n\r\n", Ok(true));
        assert_parse_result("CONNECT a:80 HTTP/1.1\r\nHost: a:80\r\n\r\n", Err(501));
        assert_parse_result("TRACE / HTTP/1.1\r\nHost: a\r\n\r\n", Err(501));
    }

    #[test]
    fn json_and_other_text_in_a_query_are_encoded() {
        let target = parse_target(r#"/search?filter={"size":"<5"}&name=Zoë%20"#.into()).unwrap();
        assert_eq!(target, "/search?filter={%22size%22:%22%3C5%22}&name=Zo%C3%AB%20");
        assert_parse_result("GET /?a=\"<ë>\" HTTP/1.1\r\nHost: a\r\n\r\n", Ok(true));
        assert_parse_result("GET /<ë> HTTP/1.1\r\nHost: a\r\n\r\n", Err(400));
    }

    #[test]
    fn expect_supports_only_100_continue() {
        assert_parse_result("GET / HTTP/1.1\r\nHost: a\r\nExpect: 100-Continue\r\n\r\n", Ok(true));
        assert_parse_result("GET / HTTP/1.1\r\nHost: a\r\nExpect: more\r\n\r\n", Err(417));
        assert_parse_result("GET / HTTP/1.0\r\nExpect: more\r\n\r\n", Ok(true));
    }

    #[test]
    fn keep_alive_and_expect_flags_follow_headers_and_version() {
        for (head, keep_alive, expects_continue) in [
            ("GET / HTTP/1.1\r\nHost: a\r\n\r\n", true, false),
            ("GET / HTTP/1.1\r\nHost: a\r\nConnection: x, Close\r\n\r\n", false, false),
            ("GET / HTTP/1.0\r\nExpect: 100-continue\r\n\r\n", false, false),
            ("GET / HTTP/1.0\r\nConnection: Keep-Alive\r\n\r\n", true, false),
            ("PUT / HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\n", true, true),
        ] {
            let mut framing = RequestFraming::new(Arc::new(small_limits()));
            let head = framing.next_head(&mut Bytes::from_static(head.as_bytes())).unwrap().unwrap();
            assert_eq!((head.keep_alive, head.expects_continue), (keep_alive, expects_continue), "{head:?}");
        }
    }

    #[test]
    fn a_malformed_pipelined_request_does_not_fail_the_previous_request() {
        let mut framing = RequestFraming::new(Arc::new(small_limits()));
        let mut bytes = Bytes::from_static(b"GET /a HTTP/1.1\r\nHost: a\r\n\r\nGET / HTTP/1.1\n");
        assert_eq!(framing.next_head(&mut bytes).unwrap().unwrap().parts.uri, "/a");
        assert!(framing.next_head(&mut bytes).is_err());
    }

    #[test]
    fn oversized_request_heads_are_rejected() {
        assert_parse_result(&format!("GET /{} HTTP/1.1\r\nHost: a\r\n\r\n", "x".repeat(100)), Err(414));
        assert_parse_result(&"G".repeat(165), Err(414));
        assert_parse_result(
            &format!("GET / HTTP/1.1\r\nHost: a\r\nX: {}\r\n\r\n", "x".repeat(500)),
            Err(431),
        );
        assert_parse_result(
            "GET / HTTP/1.1\r\nHost: a\r\na: 1\r\nb: 1\r\nc: 1\r\nd: 1\r\ne: 1\r\n\r\n",
            Err(431),
        );
        assert_parse_result("\r\n\r\nGET / HTTP/1.1\r\nHost: a\r\n\r\n", Ok(true));
        assert_parse_result("\r\n\r\n\r\nGET / HTTP/1.1\r\nHost: a\r\n\r\n", Err(400));
    }

    #[test]
    fn oversized_chunk_extensions_and_trailers_are_rejected() {
        let chunked = "PUT / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n";
        let chunk = |extension: usize| format!("1;{}\r\nx\r\n", "e".repeat(extension));
        assert_parse_result(&format!("{chunked}{}0\r\n\r\n", chunk(256)), Ok(true));
        assert_parse_result(&format!("{chunked}{}", chunk(257)), Err(400));
        assert_parse_result(&format!("{chunked}{}", chunk(200).repeat(41)), Err(400));
        assert_parse_result(&format!("{chunked}0\r\n{}\r\n", "x: 1\r\n".repeat(65)), Err(431));
        assert_parse_result(&format!("{chunked}0\r\nx: {}\r\n\r\n", "x".repeat(8 << 10)), Err(431));
    }
}
