//! Where one message ends and the next begins, read strictly and once.
//!
//! Job: [`request::RequestFraming`] reads requests out of a client's bytes, and [`response::ResponseFraming`] responses
//! out of an endpoint's. Both refuse what two parsers could read in two ways (RFC 9112, section 11.2): Content-Length
//! with Transfer-Encoding, two Content-Lengths, obs-fold, a bare LF, space before the colon, a broken chunk, more than
//! one Host, a target that names another host. They also hold the bounds on a head. [`Framing`] checks the same for a
//! server that reads its requests itself; `line`, `body` and `target` are what all of them are made of. `http2` holds its
//! requests to the same rules. Invariant: the
//! cost is linear in the bytes, however they are cut into pieces. Neighbours: `reader` and `connection` feed them,
//! `control::admin` has its own calls checked; docs/security.md has the rules for users.

pub(super) mod client_hello;
pub(super) mod proxy_protocol;

pub(crate) mod body;
pub(crate) mod field_lines;
#[cfg(test)]
mod fuzz;
pub(crate) mod http2;
pub(crate) mod line;
pub(crate) mod local_body;
pub(crate) mod request;
pub(crate) mod response;
mod target;

use std::sync::Arc;

use self::{
    body::{Body, Left},
    line::{Lines, Wrong, field, is_token, without_end},
    target::Authority,
};
use crate::{config::document::Limits, proxy::worker::error::ProxyError};

/// The place in a client's stream of bytes, for a server that reads them itself.
#[derive(Debug)]
pub struct Framing {
    head: Head,
    /// Ended, unless one is under way.
    body: Body,
    limits: Arc<Limits>,
}

/// The head being read.
#[derive(Debug, Default)]
struct Head {
    bytes: Lines,
    lines: usize,
    fields: usize,
    empty_lines: usize,
    http_11: bool,
    /// Of a target in absolute-form.
    authority: Option<Authority>,
    has_host: bool,
    has_authorization: bool,
    content_length: Option<u64>,
    chunked: bool,
    close: bool,
    keep_alive: bool,
    expects_continue: bool,
}

/// A line of a head that holds the rules.
enum Line<'a> {
    Request { method: &'a [u8], target: &'a [u8] },
    Field { name: &'a [u8], value: &'a [u8] },
}

// === impl Framing ===

impl Framing {
    /// Of a connection that begins.
    #[must_use]
    pub fn new(limits: Arc<Limits>) -> Self {
        Self { head: Head::default(), body: Body::default(), limits }
    }

    /// Takes the next bytes.
    ///
    /// # Errors
    /// What two parsers could read in two ways; what follows is no better.
    pub fn check(&mut self, bytes: &[u8]) -> Result<(), &'static str> {
        let mut rest = bytes;
        while !rest.is_empty() {
            if !self.body.has_ended() {
                rest = self.body.take(rest).map_err(|wrong| ProxyError::from(wrong).row().detail)?;
            } else if let Some(left) =
                self.head.take(&mut rest, &self.limits, |_| Ok(())).map_err(|error| error.row().detail)?
            {
                self.body.begin(left);
                self.head = Head::default();
            }
        }
        Ok(())
    }
}

// === impl Head ===

const NO_METHOD: ProxyError = ProxyError::Malformed("the method is not a token");
const METHOD_BYTES_MAX: usize = 32;
/// Two spaces, the version and CRLF.
const VERSION_BYTES: usize = 12;
/// RFC 9112, section 2.2: at least one empty line before a request line is passed over. Old clients send one
/// after a body.
const EMPTY_LINES_MAX: usize = 2;

impl Head {
    /// Whether any of it is here.
    fn has_begun(&self) -> bool {
        self.bytes.bytes > 0
    }

    /// Takes lines and hands each to `read`, up to the empty one that ends the head: then it says what follows.
    fn take(
        &mut self,
        bytes: &mut &[u8],
        limits: &Limits,
        mut read: impl FnMut(Line<'_>) -> Result<(), Wrong>,
    ) -> Result<Option<Left>, ProxyError> {
        let mut lines = std::mem::take(&mut self.bytes);
        while let Some(line) = lines.next(bytes, limits.header_bytes)? {
            let line = without_end(line)?;
            if !line.is_empty() {
                read(self.line(line, limits)?)?;
            } else if self.lines > 0 {
                return self.body().map(Some);
            } else {
                self.empty_line()?;
            }
        }
        if self.lines == 0 {
            let unfinished = lines.unfinished();
            if unfinished.len() > limits.uri_bytes + METHOD_BYTES_MAX + VERSION_BYTES {
                return Err(ProxyError::UriTooLong);
            }
            // Who speaks another protocol here, TLS for one, waits for a word after its first one.
            if unfinished.first().is_some_and(|first| !is_token(*first) && *first != b'\r') {
                return Err(NO_METHOD);
            }
        }
        self.bytes = lines;
        Ok(None)
    }

    fn empty_line(&mut self) -> Result<(), ProxyError> {
        self.empty_lines += 1;
        if self.empty_lines > EMPTY_LINES_MAX {
            return Err(ProxyError::Malformed("too many empty lines come before the request"));
        }
        Ok(())
    }

    /// Takes one line without its end.
    fn line<'a>(&mut self, line: &'a [u8], limits: &Limits) -> Result<Line<'a>, ProxyError> {
        self.lines += 1;
        if self.lines == 1 {
            return self.request_line(line, limits);
        }
        let (name, value) = field(line)?;
        self.field(name, value, limits.headers)?;
        Ok(Line::Field { name, value })
    }

    /// Takes a field, whose form is judged.
    fn field(&mut self, name: &[u8], value: &[u8], fields_max: usize) -> Result<(), ProxyError> {
        self.fields += 1;
        if self.fields > fields_max {
            return Err(ProxyError::HeadTooLarge);
        }
        match name.len() {
            4 if name.eq_ignore_ascii_case(b"host") => self.host(value)?,
            6 if name.eq_ignore_ascii_case(b"expect") => self.expect(value)?,
            13 if name.eq_ignore_ascii_case(b"authorization") => self.authorization()?,
            10 if name.eq_ignore_ascii_case(b"connection") => {
                for token in value.split(|byte| *byte == b',').map(<[u8]>::trim_ascii) {
                    self.close |= token.eq_ignore_ascii_case(b"close");
                    self.keep_alive |= token.eq_ignore_ascii_case(b"keep-alive");
                }
            }
            14 if name.eq_ignore_ascii_case(b"content-length") => self.content_length(value)?,
            17 if name.eq_ignore_ascii_case(b"transfer-encoding") => self.transfer_encoding(value)?,
            _ => {}
        }
        Ok(())
    }

    fn request_line<'a>(&mut self, line: &'a [u8], limits: &Limits) -> Result<Line<'a>, ProxyError> {
        let mut parts = line.split(|byte| *byte == b' ');
        let (Some(method), Some(target), Some(version), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(ProxyError::Malformed("the request line is not `METHOD target HTTP/1.1`"));
        };
        self.http_11 = match version {
            b"HTTP/1.1" => true,
            b"HTTP/1.0" => false,
            _ => return Err(ProxyError::Malformed("the version is not HTTP/1.1 or HTTP/1.0")),
        };
        self.target(method, target, limits)?;
        Ok(Line::Request { method, target })
    }

    /// Takes what is asked for, and how.
    fn target(&mut self, method: &[u8], target: &[u8], limits: &Limits) -> Result<(), ProxyError> {
        if target.len() > limits.uri_bytes {
            return Err(ProxyError::UriTooLong);
        }
        if method.is_empty() || method.len() > METHOD_BYTES_MAX || !method.iter().all(|byte| is_token(*byte))
        {
            return Err(NO_METHOD);
        }
        match method {
            b"CONNECT" => return Err(ProxyError::NotImplemented("CONNECT is for forward proxies")),
            // It would show the client the fields that are added on the way.
            b"TRACE" => return Err(ProxyError::NotImplemented("TRACE is not forwarded")),
            _ => {}
        }
        self.authority = target::target(method, target)?;
        Ok(())
    }

    fn host(&mut self, value: &[u8]) -> Result<(), ProxyError> {
        if std::mem::replace(&mut self.has_host, true) {
            return Err(ProxyError::Malformed("there is more than one Host"));
        }
        if !target::is_host(value) {
            return Err(ProxyError::Malformed("Host is malformed"));
        }
        if self.authority.as_ref().is_some_and(|authority| !authority.is(value)) {
            return Err(ProxyError::Malformed("Host and the request target name different hosts"));
        }
        Ok(())
    }

    /// RFC 9110, section 10.1.1; HTTP/1.0 does not know it.
    fn expect(&mut self, value: &[u8]) -> Result<(), ProxyError> {
        if self.http_11 && !value.eq_ignore_ascii_case(b"100-continue") {
            return Err(ProxyError::ExpectationFailed);
        }
        self.expects_continue = self.http_11;
        Ok(())
    }

    /// What checks the first and what serves by the last would let another one in.
    fn authorization(&mut self) -> Result<(), ProxyError> {
        if std::mem::replace(&mut self.has_authorization, true) {
            return Err(ProxyError::Malformed("there is more than one Authorization"));
        }
        Ok(())
    }

    fn content_length(&mut self, value: &[u8]) -> Result<(), ProxyError> {
        if self.content_length.is_some() {
            return Err(ProxyError::Malformed("there is more than one Content-Length"));
        }
        self.content_length = Some(line::content_length(value)?);
        Ok(())
    }

    /// RFC 9112, sections 6.1 and 6.3.
    fn transfer_encoding(&mut self, value: &[u8]) -> Result<(), ProxyError> {
        if self.chunked || !self.http_11 {
            return Err(ProxyError::Malformed("Transfer-Encoding is repeated or not allowed in HTTP/1.0"));
        }
        if !value.eq_ignore_ascii_case(b"chunked") {
            let mut codings = value.split(|byte| *byte == b',').map(<[u8]>::trim_ascii).rev();
            let chunked_last = codings.next().is_some_and(|last| last.eq_ignore_ascii_case(b"chunked"));
            let chunked_before = codings.any(|coding| coding.eq_ignore_ascii_case(b"chunked"));
            return Err(if value.is_empty() || chunked_before || (value.contains(&b',') && !chunked_last) {
                ProxyError::Malformed("chunked is not the last transfer coding, or is repeated")
            } else {
                ProxyError::NotImplemented("the only supported transfer coding is chunked")
            });
        }
        self.chunked = true;
        Ok(())
    }

    /// What follows this head.
    fn body(&self) -> Result<Left, ProxyError> {
        if self.http_11 && !self.has_host {
            return Err(ProxyError::Malformed("there is no Host"));
        }
        match (self.content_length, self.chunked) {
            (Some(_), true) => {
                Err(ProxyError::Malformed("there are both Content-Length and Transfer-Encoding"))
            }
            (None, true) => Ok(Left::CHUNKS),
            (length, false) => Ok(Left::length(length.unwrap_or(0))),
        }
    }
}
