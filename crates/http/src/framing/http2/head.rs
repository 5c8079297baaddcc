//! Validates HTTP/2 and HTTP/3 request headers and trailers.
//!
//! [`DecodedHeaders`] collects a decoded header block, applies the same rules as for HTTP/1.1, and converts the block
//! to the HTTP/1.1 form. `hpack` has already checked the characters of each header.

use bytes::Bytes;
use gogate_config::document::Limits;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Version, header, request::Parts};

use crate::{
    framing::{
        RequestHeadValidator,
        http2::hpack::{Field, PseudoHeader},
        request::{TYPICAL_HEADER_COUNT, reserve_head},
        target::{self, Authority},
    },
    memory::{Reservation, pressure},
    worker::error::ProxyError,
};

/// A validated request head, with information about the request body.
#[derive(Debug)]
pub struct RequestHead {
    /// The method, the target and the headers.
    pub parts: Parts,
    /// The Content-Length, if the request has one.
    pub length: Option<u64>,
    /// Whether the client waits for `100 Continue` before it sends the body.
    pub expects_continue: bool,
    /// Whether this is an extended CONNECT, whose DATA frames carry a WebSocket instead of a body.
    pub opens_websocket: bool,
    /// The memory of a large head, which is needed until the response begins.
    pub memory: Reservation,
}

/// The headers decoded so far from one header block.
#[derive(Debug, Default)]
pub struct DecodedHeaders {
    pseudo: [Option<Bytes>; PseudoHeader::ALL.len()],
    headers: HeaderMap,
    /// The size of the headers, as defined for SETTINGS_MAX_HEADER_LIST_SIZE.
    pub(super) size: usize,
    /// The reason to reject the request. Decoding continues after an error, to keep the HPACK table in sync.
    refusal: Option<ProxyError>,
}

/// Returns whether a header is connection-specific, and so forbidden in HTTP/2 (RFC 9113, section 8.2.2).
pub(crate) fn is_connection_specific(name: &HeaderName, value: &HeaderValue) -> bool {
    match name.as_str() {
        "connection" | "keep-alive" | "proxy-connection" | "transfer-encoding" | "upgrade" => true,
        "te" => value != "trailers",
        _ => false,
    }
}

impl DecodedHeaders {
    pub(crate) fn add(&mut self, field: Field, limits: &Limits) {
        self.size += field.size();
        if self.size > limits.header_bytes {
            self.refusal = Some(ProxyError::HeadTooLarge);
        } else if self.refusal.is_none() {
            self.refusal = self.validate_and_store(field).err();
        }
    }

    fn validate_and_store(&mut self, field: Field) -> Result<(), ProxyError> {
        let (name, value) = match field {
            Field::Regular(name, value) => (name, value),
            Field::Invalid { .. } => {
                return Err(ProxyError::Malformed("a header's name or value has a forbidden character"));
            }
            Field::Pseudo(name, value) => {
                let is_new = self.pseudo[name as usize].replace(value).is_none();
                let misplaced =
                    ProxyError::Malformed("a pseudo-header field is repeated or comes after another field");
                return if is_new && self.headers.is_empty() { Ok(()) } else { Err(misplaced) };
            }
        };
        if is_connection_specific(&name, &value) {
            return Err(ProxyError::Malformed("connection-specific headers are not allowed in HTTP/2"));
        }
        // Reject a header value with leading or trailing whitespace (RFC 9113, section 8.2.1). An HTTP/1
        // backend would trim it, and so see a different value than the gateway checked.
        if matches!(value.as_bytes(), [b' ' | b'\t', ..] | [.., b' ' | b'\t']) {
            return Err(ProxyError::Malformed("a field's value begins or ends with space"));
        }
        if self.headers.is_empty() {
            self.headers.reserve(TYPICAL_HEADER_COUNT);
        }
        self.headers.try_append(name, value).map(drop).map_err(|_| ProxyError::HeadTooLarge)
    }

    /// Returns whether the method is `HEAD`.
    pub fn is_head(&self) -> bool {
        self.pseudo[PseudoHeader::Method as usize].as_deref() == Some(b"HEAD")
    }

    /// Reserves the memory of large trailers, which wait until the body before them has been read.
    pub fn reserve(&self) -> Reservation {
        reserve_head(self.size, &self.headers)
    }

    /// Returns the headers as trailers, or `None` if they are malformed or too large.
    pub fn into_trailers(self) -> Option<HeaderMap> {
        (self.refusal.is_none() && self.pseudo.iter().all(Option::is_none)).then_some(self.headers)
    }

    /// Validates the request and converts it to the HTTP/1.1 form, with an origin-form target, one Host and
    /// at most one Cookie header. `is_last` is the END_STREAM flag.
    pub fn into_request(self, is_last: bool, limits: &Limits) -> Result<RequestHead, ProxyError> {
        const BAD_PSEUDO_HEADERS: ProxyError =
            ProxyError::Malformed("the pseudo-header fields are not those of a request");
        let Self { pseudo, mut headers, size, refusal } = self;
        refusal.map_or(Ok(()), Err)?;
        if pressure::refuses_head(size) {
            return Err(ProxyError::OutOfMemory);
        }
        let [Some(method), scheme, authority, path, protocol, None] = pseudo else {
            return Err(BAD_PSEUDO_HEADERS);
        };
        let is_connect = method == "CONNECT";
        let (scheme, path) = match (scheme, path) {
            // A plain CONNECT has neither scheme nor path (RFC 9113, section 8.5).
            (None, None) if is_connect && protocol.is_none() => (Bytes::new(), Bytes::new()),
            (Some(scheme), Some(path))
                if is_connect == protocol.is_some() && is_valid_scheme(&scheme) && is_valid_path(&path) =>
            {
                (scheme, path)
            }
            _ => return Err(BAD_PSEUDO_HEADERS),
        };
        let opens_websocket = protocol.is_some_and(|protocol| protocol.eq_ignore_ascii_case(b"websocket"));
        // An extended CONNECT corresponds to an HTTP/1.1 GET with Upgrade (RFC 8441, section 5).
        let method = if opens_websocket { &b"GET"[..] } else { &method };
        let mut head = RequestHeadValidator { http_11: true, ..RequestHeadValidator::default() };
        head.validate_target(method, &path, limits)?;
        match &authority {
            Some(authority) if headers.contains_key(header::HOST) => {
                head.authority = Some(Authority::new(authority, scheme == "https")?);
            }
            Some(authority) if !target::is_valid_host(authority) => {
                return Err(ProxyError::Malformed(":authority is malformed"));
            }
            _ => {}
        }
        join_cookies(&mut headers);
        for (name, value) in &headers {
            head.validate_header(name.as_str().as_bytes(), value.as_bytes(), limits.headers)?;
        }
        head.has_host |= authority.is_some();
        head.body_framing()?;
        if is_last && head.content_length.is_some_and(|length| length > 0) {
            return Err(ProxyError::Malformed("the request ends before its body"));
        }
        if let Some(authority) = authority {
            headers.insert(
                header::HOST,
                HeaderValue::from_maybe_shared(authority).map_err(|_| BAD_PSEUDO_HEADERS)?,
            );
        }
        let (mut parts, ()) = Request::new(()).into_parts();
        parts.method = Method::from_bytes(method).map_err(|_| BAD_PSEUDO_HEADERS)?;
        parts.uri = target::parse_target(path).ok_or(BAD_PSEUDO_HEADERS)?;
        (parts.version, parts.headers) = (Version::HTTP_2, headers);
        Ok(RequestHead {
            memory: reserve_head(size, &parts.headers),
            parts,
            length: head.content_length,
            expects_continue: head.expects_continue,
            opens_websocket,
        })
    }
}

/// Checks the syntax of a URI scheme (RFC 3986, section 3.1).
fn is_valid_scheme(scheme: &[u8]) -> bool {
    scheme.first().is_some_and(u8::is_ascii_alphabetic)
        && scheme.iter().all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(byte))
}

/// Checks that `:path` is an absolute path or `*`. Unlike HTTP/1.1, HTTP/2 does not allow a full URI here.
fn is_valid_path(path: &[u8]) -> bool {
    matches!(path, [b'/', ..] | b"*")
}

/// Joins multiple Cookie headers, because HTTP/1.1 allows only one (RFC 9113, section 8.2.3).
fn join_cookies(headers: &mut HeaderMap) {
    if headers.get_all(header::COOKIE).iter().nth(1).is_none() {
        return;
    }
    let crumbs: Vec<&[u8]> = headers.get_all(header::COOKIE).iter().map(HeaderValue::as_bytes).collect();
    if let Ok(whole) = HeaderValue::from_maybe_shared(Bytes::from(crumbs.join(&b"; "[..]))) {
        headers.insert(header::COOKIE, whole);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type HeaderPair = (&'static str, &'static str);

    const GET_PSEUDO_HEADERS: [HeaderPair; 4] =
        [(":method", "GET"), (":scheme", "https"), (":authority", "a"), (":path", "/")];

    fn parse_request(lines: &[HeaderPair]) -> Result<RequestHead, u16> {
        let limits = Limits { headers: 5, uri_bytes: 30, ..Limits::default() };
        let mut fields = DecodedHeaders::default();
        for (name, value) in lines {
            fields.add(Field::from_name(name.as_bytes()).with_value(value.as_bytes()), &limits);
        }
        fields.into_request(false, &limits).map_err(|error| error.report_info().status.as_u16())
    }

    /// Parses a valid GET request after adding or overriding the given headers.
    fn parse_get_with_headers(lines: &[HeaderPair]) -> Result<RequestHead, u16> {
        let own = GET_PSEUDO_HEADERS.iter().filter(|(name, _)| lines.iter().all(|(other, _)| other != name));
        parse_request(&own.chain(lines).copied().collect::<Vec<_>>())
    }

    #[test]
    fn a_request_head_is_converted_to_the_http1_form() {
        let lines =
            [(":authority", "a.example:8443"), (":path", "/x?y=1"), ("cookie", "a=1"), ("cookie", "b=2")];
        let RequestHead { parts, length, expects_continue, .. } = parse_get_with_headers(&lines).unwrap();
        assert_eq!(parts.uri, "/x?y=1");
        assert_eq!(parts.headers["host"], "a.example:8443");
        assert_eq!(parts.headers["cookie"], "a=1; b=2");
        assert_eq!((length, expects_continue), (None, false));
        let head = parse_get_with_headers(&[("content-length", "7"), ("expect", "100-continue")]).unwrap();
        assert_eq!((head.length, head.expects_continue), (Some(7), true));
        assert!(
            parse_get_with_headers(&[("cookie", "a=1"); 9]).is_ok(),
            "the crumbs of a cookie are one field"
        );
    }

    #[test]
    fn no_input_panics_and_accepted_requests_have_one_host() {
        const SAMPLE_HEADERS: [HeaderPair; 20] = [
            (":method", "CONNECT"),
            (":protocol", "websocket"),
            (":authority", "[::1]:80"),
            (":authority", "a@b"),
            (":path", "*"),
            (":path", "https://b/"),
            (":path", "//b/x?y"),
            (":status", "200"),
            ("host", "a"),
            ("host", "A:443"),
            ("host", ""),
            ("cookie", "a=1"),
            ("cookie", "b"),
            ("content-length", "0"),
            ("content-length", "1,1"),
            ("expect", "100-continue"),
            ("transfer-encoding", "chunked"),
            ("x", "\u{e4}"),
            ("te", "trailers"),
            ("authorization", "x"),
        ];
        bolero::check!().for_each(|choices: &[u8]| {
            let lines: Vec<_> =
                choices.iter().take(6).map(|choice| SAMPLE_HEADERS[usize::from(choice % 20)]).collect();
            if let Ok(RequestHead { parts, .. }) = parse_get_with_headers(&lines) {
                assert!(parts.uri.authority().is_none(), "{parts:?}");
                for name in [header::HOST, header::COOKIE] {
                    let most = parts.headers.get_all(&name).iter().count();
                    assert!(most == 1 || (most == 0 && name == header::COOKIE), "{parts:?}");
                }
            }
        });
    }

    #[test]
    fn invalid_requests_are_rejected_with_the_right_status() {
        for (lines, expected) in [
            (&[("host", "b")][..], 400),
            (&[("host", "a"), ("host", "a")], 400),
            (&[("x", " a")], 400),
            (&[("x", "a\x1b")], 400),
            (&[("X", "a")], 400),
            (&[(":method", "GE T")], 400),
            (&[(":authority", "a:b@c")], 400),
            (&[(":path", "/a#b")], 400),
            (&[(":protocol", "websocket")], 400),
            (&[("authorization", "a"), ("authorization", "b")], 400),
            (&[("content-length", "+3")], 400),
            (&[("expect", "x")], 417),
            (&[(":path", "/0123456789012345678901234567890123456789")], 414),
            (&[(":method", "CONNECT"), (":protocol", "other")], 501),
            (&[(":method", "TRACE")], 501),
            (&[("x", "1"); 6], 431),
        ] {
            assert_eq!(parse_get_with_headers(lines).map(drop), Err(expected), "{lines:?}");
        }
        assert_eq!(
            parse_request(&[GET_PSEUDO_HEADERS[0], GET_PSEUDO_HEADERS[1], GET_PSEUDO_HEADERS[3]]).map(drop),
            Err(400)
        );
        assert_eq!(parse_request(&[(":method", "CONNECT"), (":authority", "a:80")]).map(drop), Err(501));
        assert!(parse_get_with_headers(&[("host", "A:443")]).is_ok());
    }
}
