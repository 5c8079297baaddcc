//! Fuzz tests of the HTTP/1 parsers. The result must not depend on how the input is split, and hyper must
//! agree on every message that we accept.
//!
//! Each check runs on raw bytes (with a corpus in `__fuzz__`, and coverage-guided under `cargo bolero`) and
//! on random sequences of HTTP tokens, because random bytes rarely form a valid message.

use std::{
    cell::Cell,
    convert::Infallible,
    io,
    pin::{Pin, pin},
    rc::Rc,
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use gogate_config::document::Limits;
use http::{Method, Request, Response};
use http_body_util::{BodyExt, Empty};
use hyper::{client, rt, server, service::service_fn};

use crate::framing::{
    request,
    response::{ResponseKind, parse_response_body},
};

/// A mock socket that yields fixed input, never reaches EOF and discards writes.
struct MockSocket {
    bytes: Bytes,
    /// Blocks reads until the first write, so that a response does not arrive before its request.
    awaits_write: bool,
}

impl rt::Read for MockSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        mut buf: rt::ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        if self.awaits_write || self.bytes.is_empty() {
            return Poll::Pending;
        }
        let taken = buf.remaining().min(self.bytes.len());
        buf.put_slice(&self.bytes.split_to(taken));
        Poll::Ready(Ok(()))
    }
}

impl rt::Write for MockSocket {
    fn poll_write(mut self: Pin<&mut Self>, _: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.awaits_write = false;
        Poll::Ready(Ok(buf.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

// === Fuzzing the request parser ===

fn parse_requests(pieces: &mut dyn Iterator<Item = &[u8]>) -> Result<(u64, bool), u16> {
    request::count_parsed_requests(pieces, Limits { headers: 20, ..Limits::default() })
}

fn assert_requests_parse_like_hyper(bytes: &[u8]) {
    let whole = parse_requests(&mut [bytes].into_iter());
    assert_eq!(whole, parse_requests(&mut bytes.chunks(1)), "whole or byte by byte");
    assert_eq!(whole, parse_requests(&mut bytes.chunks(7)), "whole or in pieces");
    let Ok((expected, true)) = whole else { return };
    let (seen, broken) = (Rc::new(Cell::new(0)), Rc::new(Cell::new(false)));
    let closes = Rc::new(Cell::new(false));
    let service = service_fn(|request: Request<hyper::body::Incoming>| {
        let (seen, broken, closes) = (Rc::clone(&seen), Rc::clone(&broken), Rc::clone(&closes));
        async move {
            seen.set(seen.get() + 1);
            let may_end = request.version() == http::Version::HTTP_10
                || request.headers().contains_key(http::header::CONNECTION);
            closes.set(closes.get() || may_end);
            broken.set(broken.get() || request.into_body().collect().await.is_err());
            Ok::<_, Infallible>(Response::new(Empty::<Bytes>::new()))
        }
    });
    let io = MockSocket { bytes: Bytes::copy_from_slice(bytes), awaits_write: false };
    let mut connection = pin!(server::conn::http1::Builder::new().serve_connection(io, service));
    let mut cx = Context::from_waker(Waker::noop());
    // Poll repeatedly, because hyper may yield before it has consumed all input.
    let ended = (0..100).find_map(|_| match connection.as_mut().poll(&mut cx) {
        Poll::Ready(ended) => Some(ended),
        Poll::Pending => None,
    });
    assert!(!broken.get(), "hyper finds the body broken");
    if !closes.get() {
        assert!(!matches!(ended, Some(Err(_))), "hyper: {ended:?} for {:?}", String::from_utf8_lossy(bytes));
        assert_eq!(seen.get(), expected, "hyper reads another number of requests");
    }
}

const HTTP_FRAGMENTS: [&str; 48] = [
    "GET / HTTP/1.1\r\n",
    "POST /a?b HTTP/1.1\r\n",
    "PUT http://a/ HTTP/1.1\r\n",
    "OPTIONS * HTTP/1.1\r\n",
    "GET / HTTP/1.0\r\n",
    "Host: a\r\n",
    "Host: a\r\n\r\n",
    "Content-Length: 3\r\n",
    "Content-Length: 0\r\n",
    "Content-Length: ",
    "Transfer-Encoding: chunked\r\n",
    "Transfer-Encoding: ",
    "Connection: close\r\n",
    "Expect: 100-continue\r\n",
    "Authorization: x\r\n",
    "X: 1\r\n",
    "\r\n",
    "\n",
    "\r",
    "\r\n\r\n",
    "0\r\n\r\n",
    "0\r\n",
    "3\r\nabc\r\n",
    "3\r\n",
    "3;a=b\r\n",
    "a",
    "abc",
    ":",
    " ",
    "\t",
    ",",
    ";",
    "\0",
    "\u{7f}",
    "/",
    "%2e",
    "..",
    "chunked",
    "3",
    "0",
    "HTTP/1.1 200 OK\r\n",
    "HTTP/1.1 204\r\n\r\n",
    "HTTP/1.1 100 Continue\r\n\r\n",
    "HTTP/1.1 304 Not Modified\r\n",
    "HTTP/1.0 200 OK\r\n",
    "HTTP/1.1 101 x\r\n\r\n",
    "HTTP/1.1 ",
    "200",
];

/// Builds fuzz input from fragments of HTTP messages. Each byte of `choices` selects one fragment.
fn join_http_fragments(choices: &[u8]) -> Vec<u8> {
    choices
        .iter()
        .flat_map(|choice| HTTP_FRAGMENTS[usize::from(*choice) % HTTP_FRAGMENTS.len()].bytes())
        .collect()
}

#[test]
fn requests_parse_consistently() {
    bolero::check!().with_iterations(2000).for_each(assert_requests_parse_like_hyper);
}

#[test]
fn request_tokens_parse_consistently() {
    bolero::check!().with_iterations(5000).for_each(|choices: &[u8]| {
        let choices = &choices[..choices.len().min(24)];
        assert_requests_parse_like_hyper(&join_http_fragments(choices));
        // Also test the random fragments after a valid request line, because most random input is rejected on
        // its first line.
        assert_requests_parse_like_hyper(
            &[b"POST / HTTP/1.1\r\nHost: a\r\n", &join_http_fragments(choices)[..]].concat(),
        );
        assert_requests_parse_like_hyper(
            &[
                b"POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n",
                &join_http_fragments(choices)[..],
            ]
            .concat(),
        );
    });
}

// === Fuzzing the response parser ===

fn assert_response_parses_like_hyper(bytes: &[u8], kind: ResponseKind) {
    let whole = parse_response_body(&mut [bytes].into_iter(), kind);
    // Compare the parse results without their error values. If a response has two defects, the one reported
    // depends on how the input is split.
    let found = |pieces: &mut dyn Iterator<Item = &[u8]>| parse_response_body(pieces, kind).map_err(drop);
    let expected = whole.clone().map_err(drop);
    assert_eq!(expected, found(&mut bytes.chunks(1)), "whole or byte by byte");
    assert_eq!(expected, found(&mut bytes.chunks(7)), "whole or in pieces");
    let Ok(Some(data)) = whole else { return };
    // Our parser found the end of the response, so hyper must find it too, without waiting for EOF.
    let mut cx = Context::from_waker(Waker::noop());
    let io = MockSocket { bytes: Bytes::copy_from_slice(bytes), awaits_write: true };
    let mut builder = client::conn::http1::Builder::new();
    // Like our parser, accept whitespace before the colon in response headers (RFC 9112, section 5.1).
    builder.allow_spaces_after_header_name_in_responses(true);
    let mut handshake = pin!(builder.handshake::<_, Empty<Bytes>>(io));
    let Poll::Ready(Ok((mut sender, connection))) = handshake.as_mut().poll(&mut cx) else {
        panic!("the handshake waits")
    };
    let mut request = Request::new(Empty::new());
    if kind == ResponseKind::ResponseToHead {
        *request.method_mut() = Method::HEAD;
    }
    let mut response = pin!(async { sender.send_request(request).await?.into_body().collect().await });
    let mut connection = pin!(connection);
    let mut open = true;
    for _ in 0..1000 {
        if let Poll::Ready(response) = response.as_mut().poll(&mut cx) {
            let seen = response.map(|response| response.to_bytes());
            let text = String::from_utf8_lossy(bytes);
            assert_eq!(seen.expect(&text), data, "hyper reads other data in {text:?}");
            return;
        }
        open = open && connection.as_mut().poll(&mut cx).is_pending();
    }
    panic!("hyper waits for more of {:?}", String::from_utf8_lossy(bytes));
}

#[test]
fn responses_parse_consistently() {
    bolero::check!().with_iterations(2000).for_each(|bytes: &[u8]| {
        assert_response_parses_like_hyper(bytes, ResponseKind::Response);
        assert_response_parses_like_hyper(bytes, ResponseKind::ResponseToHead);
    });
}

#[test]
fn response_tokens_parse_consistently() {
    bolero::check!().with_iterations(5000).for_each(|choices: &[u8]| {
        let choices = &choices[..choices.len().min(24)];
        for kind in [ResponseKind::Response, ResponseKind::ResponseToHead] {
            assert_response_parses_like_hyper(&join_http_fragments(choices), kind);
            assert_response_parses_like_hyper(
                &[b"HTTP/1.1 200 OK\r\n", &join_http_fragments(choices)[..]].concat(),
                kind,
            );
            let chunked = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
            assert_response_parses_like_hyper(&[chunked, &join_http_fragments(choices)[..]].concat(), kind);
        }
    });
}
