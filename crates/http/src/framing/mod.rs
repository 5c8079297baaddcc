//! Strict parsers that determine where each message begins and ends.
//!
//! To prevent request smuggling (RFC 9112, section 11.2), [`request::RequestFraming`] rejects requests that
//! two parsers could read differently: Content-Length with Transfer-Encoding, a repeated Content-Length or
//! Host, obs-fold, a bare LF, whitespace before a colon, a malformed chunk, or a target that contradicts
//! Host. `http2` applies the same rules, and [`Framing`] applies them for servers with their own parser.
//! [`response::ResponseFraming`] also rejects ambiguity, but normalizes harmless irregularities.
//!
//! All parsers enforce size limits, and take linear time however the input is split. docs/operations/security.md
//! describes the rules for users.

pub mod client_hello;
pub mod proxy_protocol;

pub mod bodiless;
pub(crate) mod body;
pub mod fastcgi;
pub mod field_lines;
#[cfg(test)]
mod fuzz;
pub mod http2;
pub mod http3;
pub mod line;
pub mod local_body;
pub mod request;
pub mod response;
mod target;

use std::sync::Arc;

use gogate_config::document::Limits;

use self::{
    body::{BodyValidator, RemainingBody},
    line::{LineSplitter, ParseError, is_token_byte, parse_header_line, strip_line_ending},
    target::Authority,
};
use crate::worker::error::ProxyError;

/// Checks raw HTTP/1 request bytes for request smuggling and size limits, before another HTTP library parses
/// them.
#[derive(Debug)]
pub struct Framing {
    head: RequestHeadValidator,
    /// The framing state of the current request body.
    body: BodyValidator,
    limits: Arc<Limits>,
}

/// The validation state of the request head being parsed.
#[derive(Debug, Default)]
struct RequestHeadValidator {
    bytes: LineSplitter,
    lines: usize,
    fields: usize,
    empty_lines: usize,
    http_11: bool,
    /// The authority of the target, if the target is in absolute-form.
    authority: Option<Authority>,
    has_host: bool,
    has_authorization: bool,
    content_length: Option<u64>,
    chunked: bool,
    close: bool,
    keep_alive: bool,
    expects_continue: bool,
}

/// A validated line of a request head.
enum RequestHeadLine<'a> {
    Request { method: &'a [u8], target: &'a [u8] },
    Field { name: &'a [u8], value: &'a [u8] },
}

impl Framing {
    /// Creates a validator for a new connection.
    #[must_use]
    pub fn new(limits: Arc<Limits>) -> Self {
        Self { head: RequestHeadValidator::default(), body: BodyValidator::default(), limits }
    }

    /// Validates the next bytes from the client.
    ///
    /// # Errors
    /// Returns the reason if a request is malformed, ambiguous or too large. The caller must then close the
    /// connection.
    pub fn check(&mut self, bytes: &[u8]) -> Result<(), &'static str> {
        let mut rest = bytes;
        while !rest.is_empty() {
            if !self.body.has_ended() {
                rest =
                    self.body.consume(rest).map_err(|wrong| ProxyError::from(wrong).report_info().detail)?;
            } else if let Some(left) = self
                .head
                .consume_lines(&mut rest, &self.limits, |_| Ok(()))
                .map_err(|error| error.report_info().detail)?
            {
                self.body.start_body(left);
                self.head = RequestHeadValidator::default();
            }
        }
        Ok(())
    }
}

const INVALID_METHOD: ProxyError = ProxyError::Malformed("the method is not a token");
const METHOD_BYTES_MAX: usize = 32;
/// The length of a request line apart from method and target: two spaces, the version and CRLF.
const REQUEST_LINE_OVERHEAD_BYTES: usize = 12;
/// Maximum number of blank lines ignored before a request (RFC 9112, section 2.2). Old clients send one after
/// a body.
const LEADING_EMPTY_LINES_MAX: usize = 2;

impl RequestHeadValidator {
    /// Returns whether any byte of the head has arrived.
    fn has_begun(&self) -> bool {
        self.bytes.bytes > 0
    }

    /// Validates the lines of a request head and passes each line to the `read` callback. Returns how the
    /// body is delimited, or `None` while the head is incomplete.
    fn consume_lines(
        &mut self,
        bytes: &mut &[u8],
        limits: &Limits,
        mut read: impl FnMut(RequestHeadLine<'_>) -> Result<(), ParseError>,
    ) -> Result<Option<RemainingBody>, ProxyError> {
        let mut lines = std::mem::take(&mut self.bytes);
        while let Some(line) = lines.next(bytes, limits.header_bytes)? {
            let line = strip_line_ending(line)?;
            if !line.is_empty() {
                read(self.parse_line(line, limits)?)?;
            } else if self.lines > 0 {
                return self.body_framing().map(Some);
            } else {
                self.skip_empty_line()?;
            }
        }
        if self.lines == 0 {
            let unfinished = lines.partial_line();
            if unfinished.len() > limits.uri_bytes + METHOD_BYTES_MAX + REQUEST_LINE_OVERHEAD_BYTES {
                return Err(ProxyError::UriTooLong);
            }
            // Reject other protocols, such as TLS, on the first byte, because such a client waits for a reply
            // and may never send a line feed.
            if unfinished.first().is_some_and(|first| !is_token_byte(*first) && *first != b'\r') {
                return Err(INVALID_METHOD);
            }
        }
        self.bytes = lines;
        Ok(None)
    }

    fn skip_empty_line(&mut self) -> Result<(), ProxyError> {
        self.empty_lines += 1;
        if self.empty_lines > LEADING_EMPTY_LINES_MAX {
            return Err(ProxyError::Malformed("too many empty lines come before the request"));
        }
        Ok(())
    }

    /// Parses the request line or a header line, given without its CRLF.
    fn parse_line<'a>(&mut self, line: &'a [u8], limits: &Limits) -> Result<RequestHeadLine<'a>, ProxyError> {
        self.lines += 1;
        if self.lines == 1 {
            return self.parse_request_line(line, limits);
        }
        let (name, value) = parse_header_line(line)?;
        self.validate_header(name, value, limits.headers)?;
        Ok(RequestHeadLine::Field { name, value })
    }

    /// Enforces the maximum number of headers, and checks the headers with special rules, such as Host and
    /// Content-Length.
    fn validate_header(&mut self, name: &[u8], value: &[u8], fields_max: usize) -> Result<(), ProxyError> {
        self.fields += 1;
        if self.fields > fields_max {
            return Err(ProxyError::HeadTooLarge);
        }
        match name.len() {
            4 if name.eq_ignore_ascii_case(b"host") => self.validate_host(value)?,
            6 if name.eq_ignore_ascii_case(b"expect") => self.validate_expect(value)?,
            13 if name.eq_ignore_ascii_case(b"authorization") => self.reject_duplicate_authorization()?,
            10 if name.eq_ignore_ascii_case(b"connection") => {
                for token in value.split(|byte| *byte == b',').map(<[u8]>::trim_ascii) {
                    self.close |= token.eq_ignore_ascii_case(b"close");
                    self.keep_alive |= token.eq_ignore_ascii_case(b"keep-alive");
                }
            }
            14 if name.eq_ignore_ascii_case(b"content-length") => self.validate_content_length(value)?,
            17 if name.eq_ignore_ascii_case(b"transfer-encoding") => {
                self.validate_transfer_encoding(value)?;
            }
            _ => {}
        }
        Ok(())
    }

    fn parse_request_line<'a>(
        &mut self,
        line: &'a [u8],
        limits: &Limits,
    ) -> Result<RequestHeadLine<'a>, ProxyError> {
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
        self.validate_target(method, target, limits)?;
        Ok(RequestHeadLine::Request { method, target })
    }

    /// Validates the method and the request target.
    fn validate_target(&mut self, method: &[u8], target: &[u8], limits: &Limits) -> Result<(), ProxyError> {
        if target.len() > limits.uri_bytes {
            return Err(ProxyError::UriTooLong);
        }
        if method.is_empty()
            || method.len() > METHOD_BYTES_MAX
            || !method.iter().all(|byte| is_token_byte(*byte))
        {
            return Err(INVALID_METHOD);
        }
        match method {
            b"CONNECT" => return Err(ProxyError::NotImplemented("CONNECT is for forward proxies")),
            // Reject TRACE, because its echo would show the client the headers that the gateway adds.
            b"TRACE" => return Err(ProxyError::NotImplemented("TRACE is not forwarded")),
            _ => {}
        }
        self.authority = target::validate_request_target(method, target)?;
        Ok(())
    }

    fn validate_host(&mut self, value: &[u8]) -> Result<(), ProxyError> {
        if std::mem::replace(&mut self.has_host, true) {
            return Err(ProxyError::Malformed("there is more than one Host"));
        }
        if !target::is_valid_host(value) {
            return Err(ProxyError::Malformed("Host is malformed"));
        }
        if self.authority.as_ref().is_some_and(|authority| !authority.matches_host(value)) {
            return Err(ProxyError::Malformed("Host and the request target name different hosts"));
        }
        Ok(())
    }

    /// Handles the Expect header, which is ignored in HTTP/1.0 (RFC 9110, section 10.1.1).
    fn validate_expect(&mut self, value: &[u8]) -> Result<(), ProxyError> {
        if self.http_11 && !value.eq_ignore_ascii_case(b"100-continue") {
            return Err(ProxyError::ExpectationFailed);
        }
        self.expects_continue = self.http_11;
        Ok(())
    }

    /// Rejects a second Authorization header, because the gateway could verify one while the service uses the
    /// other.
    fn reject_duplicate_authorization(&mut self) -> Result<(), ProxyError> {
        if std::mem::replace(&mut self.has_authorization, true) {
            return Err(ProxyError::Malformed("there is more than one Authorization"));
        }
        Ok(())
    }

    fn validate_content_length(&mut self, value: &[u8]) -> Result<(), ProxyError> {
        if self.content_length.is_some() {
            return Err(ProxyError::Malformed("there is more than one Content-Length"));
        }
        self.content_length = Some(line::parse_content_length(value)?);
        Ok(())
    }

    /// Accepts only a single `chunked` coding (RFC 9112, sections 6.1 and 6.3).
    fn validate_transfer_encoding(&mut self, value: &[u8]) -> Result<(), ProxyError> {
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

    /// Validates the complete head and returns how the body is delimited.
    fn body_framing(&self) -> Result<RemainingBody, ProxyError> {
        if self.http_11 && !self.has_host {
            return Err(ProxyError::Malformed("there is no Host"));
        }
        match (self.content_length, self.chunked) {
            (Some(_), true) => {
                Err(ProxyError::Malformed("there are both Content-Length and Transfer-Encoding"))
            }
            (None, true) => Ok(RemainingBody::CHUNKED_START),
            (length, false) => Ok(RemainingBody::from_content_length(length.unwrap_or(0))),
        }
    }
}
