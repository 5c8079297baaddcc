//! Reads requests out of a client's stream of bytes.
//!
//! Job: [`RequestFraming`] takes what was read, in pieces of any size, and gives back a request's head, then the parts
//! of its body, then the next head. Invariants: what can be read in two ways is refused; what a request is made of does
//! not depend on how its bytes were cut. Neighbour: `reader` feeds it.

use std::sync::Arc;

use bytes::{Buf, Bytes};
use http::{HeaderMap, Method, Request, Uri, Version, request::Parts};
use http_body::Frame;

use crate::{
    config::document::Limits,
    proxy::{
        framing::{
            Head, Line,
            body::BodyReader,
            line::{BAD_FIELD, Wrong, name_of, shared, value_of},
        },
        worker::error::ProxyError,
    },
};

/// Room for what requests usually have, and for what is added on the way.
pub(super) const FIELDS_USUAL: usize = 24;
/// Few lines are shorter, so a short head needs less.
const FIELD_BYTES: usize = 16;

/// The place in a client's stream of bytes.
#[derive(Debug)]
pub(crate) struct RequestFraming {
    /// In a box: most heads come whole, and an idle connection has none.
    unfinished: Option<Box<Unfinished>>,
    body: BodyReader,
    limits: Arc<Limits>,
}

/// What has come of a head.
#[derive(Debug, Default)]
struct Unfinished {
    head: Head,
    method: Method,
    target: Uri,
    headers: HeaderMap,
}

/// A request's head, and what it says of its connection.
#[derive(Debug)]
pub(crate) struct RequestHead {
    pub(crate) parts: Parts,
    /// The client wants to send another request behind this one.
    pub(crate) keep_alive: bool,
    /// It sends the body once it is told to go on.
    pub(crate) expects_continue: bool,
}

// === impl RequestFraming ===

impl RequestFraming {
    /// Of a connection that begins.
    pub(crate) fn new(limits: Arc<Limits>) -> Self {
        Self { unfinished: None, body: BodyReader::default(), limits }
    }

    /// Whether a head has begun and not ended.
    pub(crate) fn in_head(&self) -> bool {
        self.unfinished.as_ref().is_some_and(|unfinished| unfinished.head.has_begun())
    }

    /// Whether the last request's body was given back whole.
    pub(crate) fn has_ended(&self) -> bool {
        self.body.has_ended()
    }

    /// How many bytes of data are still to come, where that is known.
    pub(crate) fn data_left(&self) -> Option<u64> {
        self.body.data_left()
    }

    /// Takes of `bytes` what belongs to the next head. None: it needs more bytes than these.
    pub(crate) fn next_head(&mut self, bytes: &mut Bytes) -> Result<Option<RequestHead>, ProxyError> {
        let mut rest = &bytes[..];
        let mut read = self.unfinished.take().map_or_else(Unfinished::default, |unfinished| *unfinished);
        let Unfinished { head, method, target, headers } = &mut read;
        let left = head.take(&mut rest, &self.limits, |line| {
            match line {
                Line::Request { method: name, target: text } => {
                    *method = Method::from_bytes(name).map_err(|_| BAD_FIELD)?;
                    *target = Uri::from_maybe_shared(shared(text, bytes))
                        .map_err(|_| Wrong::Malformed("the request target is malformed"))?;
                    headers.reserve((bytes.len() / FIELD_BYTES).min(FIELDS_USUAL));
                }
                Line::Field { name, value } => {
                    headers.append(name_of(name)?, value_of(shared(value, bytes))?);
                }
            }
            Ok(())
        })?;
        let taken = bytes.len() - rest.len();
        bytes.advance(taken);
        let Some(left) = left else {
            self.unfinished = Some(Box::new(read));
            return Ok(None);
        };
        let Unfinished { head, method, target, headers } = read;
        self.body.begin(left);
        self.body.judge(bytes)?;
        let (mut parts, ()) = Request::new(()).into_parts();
        (parts.method, parts.uri, parts.headers) = (method, target, headers);
        parts.version = if head.http_11 { Version::HTTP_11 } else { Version::HTTP_10 };
        Ok(Some(RequestHead {
            parts,
            keep_alive: !head.close && (head.http_11 || head.keep_alive),
            expects_continue: head.expects_continue,
        }))
    }

    /// Takes of `bytes` what belongs to the next part of the body. None: it has ended, or needs more bytes than these.
    pub(crate) fn next_of_body(&mut self, bytes: &mut Bytes) -> Result<Option<Frame<Bytes>>, ProxyError> {
        self.body.next(bytes).map_err(ProxyError::from)
    }
}

#[cfg(test)]
/// Reads a stream in pieces: how many requests there are, and whether it ends between two; or the refusal's status.
pub(super) fn read(pieces: &mut dyn Iterator<Item = &[u8]>, limits: Limits) -> Result<(u64, bool), u16> {
    let mut framing = RequestFraming::new(Arc::new(limits));
    let mut requests = 0;
    for piece in pieces {
        let mut bytes = Bytes::copy_from_slice(piece);
        loop {
            let more = if framing.has_ended() {
                let head = framing.next_head(&mut bytes);
                head.map(|head| head.is_some()).inspect(|is_whole| requests += u64::from(*is_whole))
            } else {
                framing.next_of_body(&mut bytes).map(|part| part.is_some() || framing.has_ended())
            };
            if !more.map_err(|error| error.row().status.as_u16())? {
                break;
            }
        }
    }
    Ok((requests, framing.has_ended() && !framing.in_head()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proxy::framing::Framing;

    fn limits() -> Limits {
        Limits { header_bytes: 500, headers: 5, uri_bytes: 100, ..Limits::default() }
    }

    /// Fed whole and byte by byte, a stream must end the same way: between two requests, or within one.
    #[track_caller]
    fn check(bytes: &str, expected: Result<bool, u16>) {
        let outcome =
            |pieces: &mut dyn Iterator<Item = &[u8]>| read(pieces, limits()).map(|(_, ended)| ended);
        assert_eq!(outcome(&mut [bytes.as_bytes()].into_iter()), expected, "whole: {bytes:?}");
        assert_eq!(outcome(&mut bytes.as_bytes().chunks(1)), expected, "byte by byte: {bytes:?}");
        // What a server that reads its requests itself is told.
        let checked = Framing::new(Arc::new(limits())).check(bytes.as_bytes());
        assert_eq!(checked.is_ok(), expected.is_ok(), "checked: {bytes:?}");
    }

    #[test]
    fn requests_end_where_their_framing_says() {
        check("GET / HTTP/1.1\r\nHost: a\r\n\r\n", Ok(true));
        check("\r\nGET / HTTP/1.1\r\nHost: a\r\n\r\nGET / HTTP/1.0\r\n\r\n", Ok(true));
        check("GET / HTTP/1.1\r\nHost: a\r\n", Ok(false));
        check("PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabc", Ok(true));
        check("PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nab", Ok(false));
        let chunked = "PUT / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n";
        check(&format!("{chunked}3\r\nabc\r\nA;x=1\r\n0123456789\r\n0\r\n\r\n"), Ok(true));
        check(&format!("{chunked}0\r\nx-sum: 1\r\n\r\n"), Ok(true));
        check(&format!("{chunked}3\r\nabc\r\n"), Ok(false));
    }

    #[test]
    fn what_can_be_read_in_two_ways_is_refused() {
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
            check(&get(fields), Err(400));
        }
        check("GET / HTTP/1.1\r\n\r\n", Err(400));
        check("GET  / HTTP/1.1\r\nHost: a\r\n\r\n", Err(400));
        check("GET / HTTP/2.0\r\nHost: a\r\n\r\n", Err(400));
        check("GET / HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n", Err(400));
        check(&get("Transfer-Encoding: gzip, chunked"), Err(501));
        let chunked = "PUT / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n";
        for body in
            ["x\r\n", "3\nabc\r\n", "3\r\nabcd\r\n", "\r\n", "0\r\nbad\r\n\r\n", "fffffffffffffffff\r\n"]
        {
            check(&format!("{chunked}{body}"), Err(400));
        }
    }

    #[test]
    fn a_request_asks_one_host() {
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
            check(&request(target, host), Ok(true));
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
            check(&request(target, host), Err(400));
        }
        check("OPTIONS * HTTP/1.1\r\nHost: a\r\n\r\n", Ok(true));
        check("CONNECT a:80 HTTP/1.1\r\nHost: a:80\r\n\r\n", Err(501));
        check("TRACE / HTTP/1.1\r\nHost: a\r\n\r\n", Err(501));
    }

    #[test]
    fn only_one_expectation_is_understood() {
        check("GET / HTTP/1.1\r\nHost: a\r\nExpect: 100-Continue\r\n\r\n", Ok(true));
        check("GET / HTTP/1.1\r\nHost: a\r\nExpect: more\r\n\r\n", Err(417));
        check("GET / HTTP/1.0\r\nExpect: more\r\n\r\n", Ok(true));
    }

    #[test]
    fn a_head_says_what_becomes_of_its_connection() {
        for (head, keep_alive, expects_continue) in [
            ("GET / HTTP/1.1\r\nHost: a\r\n\r\n", true, false),
            ("GET / HTTP/1.1\r\nHost: a\r\nConnection: x, Close\r\n\r\n", false, false),
            ("GET / HTTP/1.0\r\nExpect: 100-continue\r\n\r\n", false, false),
            ("GET / HTTP/1.0\r\nConnection: Keep-Alive\r\n\r\n", true, false),
            ("PUT / HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\n", true, true),
        ] {
            let mut framing = RequestFraming::new(Arc::new(limits()));
            let head = framing.next_head(&mut Bytes::from_static(head.as_bytes())).unwrap().unwrap();
            assert_eq!((head.keep_alive, head.expects_continue), (keep_alive, expects_continue), "{head:?}");
        }
    }

    #[test]
    fn a_refusal_spares_the_request_before_it() {
        let mut framing = RequestFraming::new(Arc::new(limits()));
        let mut bytes = Bytes::from_static(b"GET /a HTTP/1.1\r\nHost: a\r\n\r\nGET / HTTP/1.1\n");
        assert_eq!(framing.next_head(&mut bytes).unwrap().unwrap().parts.uri, "/a");
        assert!(framing.next_head(&mut bytes).is_err());
    }

    #[test]
    fn a_head_has_bounds() {
        check(&format!("GET /{} HTTP/1.1\r\nHost: a\r\n\r\n", "x".repeat(100)), Err(414));
        check(&"G".repeat(165), Err(414));
        check(&format!("GET / HTTP/1.1\r\nHost: a\r\nX: {}\r\n\r\n", "x".repeat(500)), Err(431));
        check("GET / HTTP/1.1\r\nHost: a\r\na: 1\r\nb: 1\r\nc: 1\r\nd: 1\r\ne: 1\r\n\r\n", Err(431));
        check("\r\n\r\nGET / HTTP/1.1\r\nHost: a\r\n\r\n", Ok(true));
        check("\r\n\r\n\r\nGET / HTTP/1.1\r\nHost: a\r\n\r\n", Err(400));
    }

    #[test]
    fn what_comes_with_chunks_has_bounds() {
        let chunked = "PUT / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n";
        let chunk = |extension: usize| format!("1;{}\r\nx\r\n", "e".repeat(extension));
        check(&format!("{chunked}{}0\r\n\r\n", chunk(256)), Ok(true));
        check(&format!("{chunked}{}", chunk(257)), Err(400));
        check(&format!("{chunked}{}", chunk(200).repeat(41)), Err(400));
        check(&format!("{chunked}0\r\n{}\r\n", "x: 1\r\n".repeat(65)), Err(431));
        check(&format!("{chunked}0\r\nx: {}\r\n\r\n", "x".repeat(8 << 10)), Err(431));
    }
}
