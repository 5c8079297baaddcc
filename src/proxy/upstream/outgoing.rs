//! A request as an endpoint reads it, and why it may have no response.
//!
//! Job: [`Outgoing`] is a head in bytes, written once for however many attempts, and the body that follows it.
//! Invariant: what frames the body is this gateway's own word, made from the body; fields that say otherwise are left
//! out. Neighbours: `exchange` makes it, `forward` decides where it goes, `connection` sends it.

use std::rc::Rc;

use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Uri, header};

use crate::proxy::{
    head::{
        connection_login,
        headers::ClientFields,
        trace_context::{TRACEPARENT, TraceContext, is_well_formed},
    },
    net::sending::{Framing, write_field},
    upstream::{body::RequestBody, transport::Transport},
    worker::reuse::SharedBuffer,
};

/// A request that can be sent.
#[derive(Debug)]
pub(crate) struct Outgoing {
    pub(crate) method: Method,
    pub(crate) head: Head,
    pub(crate) body: RequestBody,
    pub(crate) framing: Framing,
    /// It logs in the connection that it is sent on.
    pub(crate) logs_in: bool,
    /// Its response goes on over HTTP/1, and no policy looks at it: see `field_lines`.
    pub(crate) keeps_lines: bool,
}

/// A request's head as its endpoint reads it.
#[derive(Debug)]
pub(crate) enum Head {
    Http1(Rc<[u8]>),
    Http2(Box<Request<()>>),
}

/// Why there is no response, or no more of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResponseError {
    /// The connection ended.
    Closed,
    /// What the endpoint sent is no response.
    Malformed,
    /// Its head has no end, or not soon enough.
    TooLarge,
    /// It is another protocol's; says what to write in the document.
    OtherProtocol(&'static str),
    /// The request's body failed; it knows why.
    Body,
}

// === impl Outgoing ===

impl Outgoing {
    /// `target` is in origin-form; the head is put together in `scratch`.
    pub(crate) fn new(
        method: Method,
        target: &Uri,
        headers: &HeaderMap,
        client: Option<ClientFields<'_>>,
        body: RequestBody,
        scratch: &SharedBuffer,
        transport: &Transport,
    ) -> Self {
        let (logs_in, keeps_lines) = (connection_login::is_sent(headers), false);
        if transport.is_http2 {
            let mut head = http2_head(&method, target, headers, body.length(), transport.tls.is_some());
            client.inspect(|client| client.add_to(head.headers_mut()));
            return Self {
                method,
                head: Head::Http2(Box::new(head)),
                body,
                framing: Framing::Plain,
                logs_in,
                keeps_lines,
            };
        }
        let mut head = scratch.borrow_empty();
        let target = target.path_and_query().map_or("/", |target| target.as_str());
        for piece in [method.as_str(), " ", target, " HTTP/1.1\r\n"] {
            head.extend_from_slice(piece.as_bytes());
        }
        let mut field = |name: &str, value: &[u8]| write_field(&mut head, name, value);
        for (name, value) in headers {
            if *name != header::CONTENT_LENGTH && *name != header::TRANSFER_ENCODING {
                field(name.as_str(), value.as_bytes());
            }
        }
        client.inspect(|client| client.each(|name, value| field(name.as_str(), value.as_bytes())));
        let length = body.length();
        match length {
            Some(0) if says_nothing_follows(headers) => field("content-length", b"0"),
            Some(0) => {}
            Some(length) => field("content-length", itoa::Buffer::new().format(length).as_bytes()),
            None => field("transfer-encoding", b"chunked"),
        }
        head.extend_from_slice(b"\r\n");
        let framing = if length.is_none() { Framing::chunks(headers) } else { Framing::Plain };
        Self { method, head: Head::Http1(Rc::from(&head[..])), body, framing, logs_in, keeps_lines }
    }

    /// Says to which trace it belongs, unless a policy has taken the field away or written something else there.
    pub(crate) fn continue_trace(&mut self, context: &TraceContext) {
        let value = context.value();
        match &mut self.head {
            Head::Http1(head) => {
                const BEFORE: &[u8] = b"\r\ntraceparent: ";
                let Some(place) = memchr::memmem::find(head, BEFORE) else { return };
                let (begins, mut changed) = (place + BEFORE.len(), head.to_vec());
                // What is well-formed is as long as this.
                if let Some(old) = changed.get_mut(begins..begins + value.len())
                    && is_well_formed(old)
                {
                    old.copy_from_slice(value.as_bytes());
                    *head = Rc::from(changed);
                }
            }
            Head::Http2(request) => {
                if let Some(old) = request.headers_mut().get_mut(TRACEPARENT)
                    && is_well_formed(old.as_bytes())
                {
                    *old = value;
                }
            }
        }
    }

    pub(crate) fn is_http1(&self) -> bool {
        matches!(self.head, Head::Http1(_))
    }

    /// Its host, as the endpoint reads it.
    pub(crate) fn host(&self) -> &str {
        match &self.head {
            Head::Http1(head) => {
                let mut lines = head.split(|byte| *byte == b'\n').filter_map(|line| line.split_at_checked(5));
                let host = lines.find(|(name, _)| name.eq_ignore_ascii_case(b"host:"));
                host.and_then(|(_, host)| std::str::from_utf8(host.trim_ascii()).ok()).unwrap_or_default()
            }
            Head::Http2(request) => request.uri().authority().map_or("", |host| host.as_str()),
        }
    }

    /// Its target without the query, as the endpoint reads it.
    pub(crate) fn path(&self) -> &str {
        match &self.head {
            Head::Http1(head) => {
                let target = head.split(|byte| *byte == b' ').nth(1).unwrap_or_default();
                let path = target.split(|byte| *byte == b'?').next().unwrap_or_default();
                std::str::from_utf8(path).unwrap_or_default()
            }
            Head::Http2(request) => request.uri().path(),
        }
    }

    /// Whether it may be sent once more after it was: RFC 9110, section 9.2.2.
    pub(crate) fn is_repeatable(&self) -> bool {
        self.method.is_idempotent() && self.body.can_begin_again()
    }
}

/// Some servers want to hear that a request has no body (411).
fn says_nothing_follows(headers: &HeaderMap) -> bool {
    headers.get(header::CONTENT_LENGTH).is_some_and(|length| length == "0")
}

/// The fields of HTTP/1's framing are left out: HTTP/2 frames by itself.
fn http2_head(
    method: &Method,
    target: &Uri,
    headers: &HeaderMap,
    length: Option<u64>,
    is_secure: bool,
) -> Request<()> {
    let mut request = Request::new(());
    let host = headers.get(header::HOST).map_or(&b""[..], HeaderValue::as_bytes);
    let scheme = if is_secure { "https" } else { "http" };
    let uri = Uri::builder()
        .scheme(scheme)
        .authority(host)
        .path_and_query(target.path_and_query().map_or("/", |target| target.as_str()));
    // Without a host there is only a path, as in HTTP/1.
    *request.uri_mut() = uri.build().unwrap_or_else(|_| target.clone());
    *request.method_mut() = method.clone();
    let is_left_out = |name: &HeaderName| {
        [header::HOST, header::CONNECTION, header::CONTENT_LENGTH, header::TRANSFER_ENCODING, header::UPGRADE]
            .contains(name)
    };
    let fields = headers.iter().filter(|(name, _)| !is_left_out(name));
    request.headers_mut().extend(fields.map(|(name, value)| (name.clone(), value.clone())));
    if let Some(length) = length.filter(|length| *length > 0 || says_nothing_follows(headers)) {
        request.headers_mut().insert(header::CONTENT_LENGTH, HeaderValue::from(length));
    }
    request
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http::HeaderValue;

    use super::*;

    fn head(method: Method, fields: &[(&'static str, &'static str)], body: &'static str) -> String {
        let mut headers = HeaderMap::new();
        for (name, value) in fields {
            headers.append(*name, HeaderValue::from_static(value));
        }
        let body = RequestBody::whole(Bytes::from_static(body.as_bytes()));
        let (target, scratch) = (Uri::from_static("/a?b"), SharedBuffer::default());
        let outgoing = Outgoing::new(method, &target, &headers, None, body, &scratch, &Transport::default());
        let Head::Http1(head) = outgoing.head else { panic!("it is HTTP/1") };
        String::from_utf8(head.to_vec()).unwrap()
    }

    #[test]
    fn a_head_is_framed_by_what_follows_it() {
        let fields = [
            ("host", "a"),
            ("content-length", "7"),
            ("transfer-encoding", "chunked"),
            ("x", "1"),
            ("x", "2"),
        ];
        let expected = "POST /a?b HTTP/1.1\r\nhost: a\r\nx: 1\r\nx: 2\r\ncontent-length: 3\r\n\r\n";
        assert_eq!(head(Method::POST, &fields, "abc"), expected);
        assert_eq!(head(Method::GET, &fields, ""), "GET /a?b HTTP/1.1\r\nhost: a\r\nx: 1\r\nx: 2\r\n\r\n");
        let expected = "POST /a?b HTTP/1.1\r\ncontent-length: 0\r\n\r\n";
        assert_eq!(head(Method::POST, &[("content-length", "0")], ""), expected);
    }
}
