//! The rules of requests for those that HTTP/2 has framed.
//!
//! Job: [`Fields`] collects a field block, and makes of it what a head or trailers of HTTP/1.1 would have been, by the same rules.
//! Neighbours: `hpack` has judged each field by itself, `receive` asks.

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Uri, Version, header, request::Parts};

use crate::{
    config::document::Limits,
    proxy::{
        framing::{
            Head,
            http2::hpack::{Field, Pseudo},
            request::FIELDS_USUAL,
            target::{self, Authority},
        },
        worker::error::ProxyError,
    },
};

/// A request's head, and what it says of the body that follows it.
#[derive(Debug)]
pub(crate) struct RequestHead {
    pub(crate) parts: Parts,
    /// None: only its end says how long it is.
    pub(crate) length: Option<u64>,
    /// The client sends it once it is told to go on.
    pub(crate) expects_continue: bool,
    /// It has no body: the data of a WebSocket follows.
    pub(crate) opens_websocket: bool,
}

/// What has come of a field block.
#[derive(Debug, Default)]
pub(super) struct Fields {
    pseudo: [Option<Bytes>; Pseudo::ALL.len()],
    headers: HeaderMap,
    /// As SETTINGS_MAX_HEADER_LIST_SIZE counts it.
    pub(super) size: usize,
    /// The block is read to its end all the same: the next one builds on it.
    refusal: Option<ProxyError>,
}

/// Whether HTTP/2 forbids a field, because it says something of a connection (RFC 9113, section 8.2.2).
pub(super) fn is_of_connection(name: &HeaderName, value: &HeaderValue) -> bool {
    match name.as_str() {
        "connection" | "keep-alive" | "proxy-connection" | "transfer-encoding" | "upgrade" => true,
        "te" => value != "trailers",
        _ => false,
    }
}

// === impl Fields ===

impl Fields {
    pub(super) fn add(&mut self, field: Field, limits: &Limits) {
        self.size += field.size();
        if self.size > limits.header_bytes {
            self.refusal = Some(ProxyError::HeadTooLarge);
        } else if self.refusal.is_none() {
            self.refusal = self.keep(field).err();
        }
    }

    fn keep(&mut self, field: Field) -> Result<(), ProxyError> {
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
        if is_of_connection(&name, &value) {
            return Err(ProxyError::Malformed("a field is one of HTTP/1's connections"));
        }
        // Section 8.2.1: HTTP/1 would take it off, and somebody would have judged another value.
        if matches!(value.as_bytes(), [b' ' | b'\t', ..] | [.., b' ' | b'\t']) {
            return Err(ProxyError::Malformed("a field's value begins or ends with space"));
        }
        if self.headers.is_empty() {
            self.headers.reserve(FIELDS_USUAL);
        }
        self.headers.try_append(name, value).map(drop).map_err(|_| ProxyError::HeadTooLarge)
    }

    /// Whether no response to it has a body.
    pub(super) fn is_head(&self) -> bool {
        self.pseudo[Pseudo::Method as usize].as_deref() == Some(b"HEAD")
    }

    /// None: they are malformed or too large.
    pub(super) fn into_trailers(self) -> Option<HeaderMap> {
        (self.refusal.is_none() && self.pseudo.iter().all(Option::is_none)).then_some(self.headers)
    }

    /// Judges a head and gives it the form of HTTP/1.1's: a target in origin-form, one Host, one Cookie. `is_last`: no body follows.
    pub(super) fn into_request(self, is_last: bool, limits: &Limits) -> Result<RequestHead, ProxyError> {
        const NO_REQUEST: ProxyError =
            ProxyError::Malformed("the pseudo-header fields are not those of a request");
        let Self { pseudo, mut headers, refusal, .. } = self;
        refusal.map_or(Ok(()), Err)?;
        let [Some(method), scheme, authority, path, protocol, None] = pseudo else { return Err(NO_REQUEST) };
        let is_connect = method == "CONNECT";
        let (scheme, path) = match (scheme, path) {
            // Section 8.5.
            (None, None) if is_connect && protocol.is_none() => (Bytes::new(), Bytes::new()),
            (Some(scheme), Some(path))
                if is_connect == protocol.is_some() && is_scheme(&scheme) && is_path(&path) =>
            {
                (scheme, path)
            }
            _ => return Err(NO_REQUEST),
        };
        let opens_websocket = protocol.is_some_and(|protocol| protocol.eq_ignore_ascii_case(b"websocket"));
        // RFC 8441, section 5: it is what a GET with an Upgrade is to HTTP/1.1.
        let method = if opens_websocket { &b"GET"[..] } else { &method };
        let mut head = Head { http_11: true, ..Head::default() };
        head.target(method, &path, limits)?;
        match &authority {
            Some(authority) if headers.contains_key(header::HOST) => {
                head.authority = Some(Authority::new(authority, scheme == "https")?);
            }
            Some(authority) if !target::is_host(authority) => {
                return Err(ProxyError::Malformed(":authority is malformed"));
            }
            _ => {}
        }
        join_cookies(&mut headers);
        for (name, value) in &headers {
            head.field(name.as_str().as_bytes(), value.as_bytes(), limits.headers)?;
        }
        head.has_host |= authority.is_some();
        head.body()?;
        if is_last && head.content_length.is_some_and(|length| length > 0) {
            return Err(ProxyError::Malformed("the request ends before its body"));
        }
        if let Some(authority) = authority {
            headers.insert(header::HOST, HeaderValue::from_maybe_shared(authority).map_err(|_| NO_REQUEST)?);
        }
        let (mut parts, ()) = Request::new(()).into_parts();
        parts.method = Method::from_bytes(method).map_err(|_| NO_REQUEST)?;
        parts.uri = Uri::from_maybe_shared(path).map_err(|_| NO_REQUEST)?;
        (parts.version, parts.headers) = (Version::HTTP_2, headers);
        Ok(RequestHead {
            parts,
            length: head.content_length,
            expects_continue: head.expects_continue,
            opens_websocket,
        })
    }
}

/// RFC 3986, section 3.1.
fn is_scheme(scheme: &[u8]) -> bool {
    scheme.first().is_some_and(u8::is_ascii_alphabetic)
        && scheme.iter().all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(byte))
}

/// Not a whole URI, which HTTP/1.1 would take.
fn is_path(path: &[u8]) -> bool {
    matches!(path, [b'/', ..] | b"*")
}

/// RFC 9113, section 8.2.3: a cookie may come in crumbs, which HTTP/1.1 does not know.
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

    type Line = (&'static str, &'static str);

    const GET: [Line; 4] = [(":method", "GET"), (":scheme", "https"), (":authority", "a"), (":path", "/")];

    fn read(lines: &[Line]) -> Result<RequestHead, u16> {
        let limits = Limits { headers: 5, uri_bytes: 30, ..Limits::default() };
        let mut fields = Fields::default();
        for (name, value) in lines {
            fields.add(Field::named(name.as_bytes()).with(value.as_bytes()), &limits);
        }
        fields.into_request(false, &limits).map_err(|error| error.row().status.as_u16())
    }

    /// A good request with these lines, in place of its own where it has them.
    fn with(lines: &[Line]) -> Result<RequestHead, u16> {
        let own = GET.iter().filter(|(name, _)| lines.iter().all(|(other, _)| other != name));
        read(&own.chain(lines).copied().collect::<Vec<_>>())
    }

    #[test]
    fn a_head_becomes_one_of_http_1() {
        let lines =
            [(":authority", "a.example:8443"), (":path", "/x?y=1"), ("cookie", "a=1"), ("cookie", "b=2")];
        let RequestHead { parts, length, expects_continue, .. } = with(&lines).unwrap();
        assert_eq!(parts.uri, "/x?y=1");
        assert_eq!(parts.headers["host"], "a.example:8443");
        assert_eq!(parts.headers["cookie"], "a=1; b=2");
        assert_eq!((length, expects_continue), (None, false));
        let head = with(&[("content-length", "7"), ("expect", "100-continue")]).unwrap();
        assert_eq!((head.length, head.expects_continue), (Some(7), true));
        assert!(with(&[("cookie", "a=1"); 9]).is_ok(), "the crumbs of a cookie are one field");
    }

    #[test]
    fn no_input_panics_and_what_is_let_through_names_one_host() {
        const LINES: [Line; 20] = [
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
                choices.iter().take(6).map(|choice| LINES[usize::from(choice % 20)]).collect();
            if let Ok(RequestHead { parts, .. }) = with(&lines) {
                assert!(parts.uri.authority().is_none(), "{parts:?}");
                for name in [header::HOST, header::COOKIE] {
                    let most = parts.headers.get_all(&name).iter().count();
                    assert!(most == 1 || (most == 0 && name == header::COOKIE), "{parts:?}");
                }
            }
        });
    }

    #[test]
    fn the_rules_of_requests_hold() {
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
            assert_eq!(with(lines).map(drop), Err(expected), "{lines:?}");
        }
        assert_eq!(read(&[GET[0], GET[1], GET[3]]).map(drop), Err(400));
        assert_eq!(read(&[(":method", "CONNECT"), (":authority", "a:80")]).map(drop), Err(501));
        assert!(with(&[("host", "A:443")]).is_ok());
    }
}
