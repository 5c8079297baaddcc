//! Encodes requests for endpoints.
//!
//! [`OutgoingRequest`] encodes the head once for all attempts. Content-Length and Transfer-Encoding are derived from
//! the actual body, and never copied from the client.

use std::{rc::Rc, time::Duration};

use gogate_config::{document::Service, header_text::utf8_header_value};
use gogate_http::{
    head::{
        connection_login, grpc,
        headers::ClientFields,
        trace_context::{TRACEPARENT, TraceContext, is_well_formed},
    },
    net::sending::{Framing, write_field},
    worker::reuse::SharedBuffer,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Uri, header};

pub(crate) use crate::upstream::response_error::ResponseError;
use crate::upstream::{
    body::RequestBody,
    fastcgi::variables::{CgiContext, CgiRequest},
    transport::Transport,
};

/// A request that is ready to be sent to an endpoint.
#[derive(Debug)]
pub(crate) struct OutgoingRequest {
    pub(crate) method: Method,
    pub(crate) head: EncodedRequestHead,
    pub(crate) body: RequestBody,
    pub(crate) framing: Framing,
    /// Whether the request uses connection-based authentication, such as NTLM.
    pub(crate) authenticates_connection: bool,
    /// Whether the response headers may be forwarded as raw bytes instead of being parsed into a map. This
    /// requires an HTTP/1 client and no policy that reads them.
    pub(crate) keeps_lines: bool,
}

/// A request head, encoded for the endpoint's protocol.
#[derive(Debug)]
pub(crate) enum EncodedRequestHead {
    Http1(Rc<[u8]>),
    Http2(Box<Request<()>>),
    /// The head is encoded for each attempt. The number is the length of the body, which FastCGI needs in advance.
    FastCgi(Box<CgiRequest>, u64),
}

impl OutgoingRequest {
    /// Encodes a request, using `scratch` as a temporary buffer. `target` must be in origin-form.
    pub(crate) fn new(
        method: Method,
        target: &Uri,
        headers: &HeaderMap,
        client: Option<ClientFields<'_>>,
        body: RequestBody,
        scratch: &SharedBuffer,
        transport: &Transport,
    ) -> Self {
        let (authenticates_connection, keeps_lines) = (connection_login::is_sent(headers), false);
        if transport.is_http2 || transport.fastcgi.is_some() {
            let head = if let Some(settings) = &transport.fastcgi {
                let mut head = CgiRequest::new(target.clone(), headers.clone(), settings);
                client.inspect(|client| client.add_to(&mut head.headers));
                // The buffer stage has read a body of unknown length.
                EncodedRequestHead::FastCgi(Box::new(head), body.length().unwrap_or(0))
            } else {
                let mut head =
                    build_http2_head(&method, target, headers, body.length(), transport.tls.is_some());
                client.inspect(|client| client.add_to(head.headers_mut()));
                EncodedRequestHead::Http2(Box::new(head))
            };
            return Self {
                method,
                head,
                body,
                framing: Framing::Plain,
                authenticates_connection,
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
        client.inspect(|client| client.for_each_header(|name, value| field(name.as_str(), value.as_bytes())));
        let length = body.length();
        match length {
            Some(0) if has_zero_content_length(headers) => field("content-length", b"0"),
            Some(0) => {}
            Some(length) => field("content-length", itoa::Buffer::new().format(length).as_bytes()),
            None => field("transfer-encoding", b"chunked"),
        }
        head.extend_from_slice(b"\r\n");
        let framing = if length.is_none() { Framing::chunks(headers) } else { Framing::Plain };
        Self {
            method,
            head: EncodedRequestHead::Http1(Rc::from(&head[..])),
            body,
            framing,
            authenticates_connection,
            keeps_lines,
        }
    }

    /// Updates the `traceparent` header, unless a policy has removed it or made it invalid.
    pub(crate) fn continue_trace(&mut self, context: &TraceContext) {
        let value = context.value();
        match &mut self.head {
            EncodedRequestHead::Http1(head) => {
                const TRACEPARENT_LINE_PREFIX: &[u8] = b"\r\ntraceparent: ";
                let Some(offset) = memchr::memmem::find(head, TRACEPARENT_LINE_PREFIX) else { return };
                let (begins, mut changed) = (offset + TRACEPARENT_LINE_PREFIX.len(), head.to_vec());
                // A valid `traceparent` has a fixed length, so it can be overwritten in place.
                if let Some(old) = changed.get_mut(begins..begins + value.len())
                    && is_well_formed(old)
                {
                    old.copy_from_slice(value.as_bytes());
                    *head = Rc::from(changed);
                }
            }
            EncodedRequestHead::Http2(request) => replace_traceparent(request.headers_mut(), value),
            EncodedRequestHead::FastCgi(request, _) => replace_traceparent(&mut request.headers, value),
        }
    }

    /// Updates the `grpc-timeout` of a call that has waited or is retried.
    pub(crate) fn set_grpc_timeout(&mut self, left: Duration) {
        if let EncodedRequestHead::Http2(request) = &mut self.head {
            grpc::set_timeout(request.headers_mut(), left);
        }
    }

    /// Completes a request to a FastCGI service. `context` is not called for other protocols.
    #[inline]
    pub(crate) fn set_cgi_context(&mut self, context: impl FnOnce() -> CgiContext) {
        if let EncodedRequestHead::FastCgi(request, _) = &mut self.head {
            request.context = context();
        }
    }

    /// Replaces the host with an endpoint's `host:port`, without the default port of the scheme.
    pub(crate) fn set_provider_host(&mut self, service: &Service, endpoint: &str) {
        let endpoint = service.provider.as_ref().and_then(|own| own.host.as_deref()).unwrap_or(endpoint);
        let is_secure = service.tls.is_some();
        let host = endpoint.strip_suffix(if is_secure { ":443" } else { ":80" }).unwrap_or(endpoint);
        match &mut self.head {
            EncodedRequestHead::Http1(head) => {
                const HOST_LINE_PREFIX: &[u8] = b"\r\nhost: ";
                let Some(offset) = memchr::memmem::find(head, HOST_LINE_PREFIX) else { return };
                let (before, rest) = head.split_at(offset + HOST_LINE_PREFIX.len());
                let after = &rest[memchr::memchr(b'\r', rest).unwrap_or(0)..];
                *head = Rc::from([before, host.as_bytes(), after].concat());
            }
            EncodedRequestHead::Http2(request) => {
                let target = request.uri().path_and_query().map_or("/", |target| target.as_str());
                let uri = Uri::builder().scheme(if is_secure { "https" } else { "http" }).authority(host);
                if let Ok(uri) = uri.path_and_query(target).build() {
                    *request.uri_mut() = uri;
                }
            }
            EncodedRequestHead::FastCgi(request, _) => {
                if let Ok(host) = utf8_header_value(host) {
                    request.headers.insert(header::HOST, host);
                }
            }
        }
    }

    pub(crate) fn is_http1(&self) -> bool {
        matches!(self.head, EncodedRequestHead::Http1(_))
    }

    /// Returns the host that is sent to the endpoint.
    pub(crate) fn host(&self) -> &str {
        match &self.head {
            EncodedRequestHead::Http1(_) | EncodedRequestHead::FastCgi(..) => {
                self.header("host").unwrap_or_default()
            }
            EncodedRequestHead::Http2(request) => request.uri().authority().map_or("", |host| host.as_str()),
        }
    }

    /// Returns the first value of a header that is sent to the endpoint.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        match &self.head {
            EncodedRequestHead::Http1(head) => {
                let lines =
                    head.split(|byte| *byte == b'\n').filter_map(|line| line.split_at_checked(name.len()));
                let mut named = lines.filter(|(start, _)| start.eq_ignore_ascii_case(name.as_bytes()));
                std::str::from_utf8(named.find_map(|(_, rest)| rest.strip_prefix(b":"))?.trim_ascii()).ok()
            }
            EncodedRequestHead::Http2(request) => request.headers().get(name)?.to_str().ok(),
            EncodedRequestHead::FastCgi(request, _) => request.headers.get(name)?.to_str().ok(),
        }
    }

    /// Returns the path that is sent to the endpoint, without the query.
    pub(crate) fn path(&self) -> &str {
        self.target().split('?').next().unwrap_or_default()
    }

    /// Returns the path and the query that are sent to the endpoint.
    pub(crate) fn target(&self) -> &str {
        match &self.head {
            EncodedRequestHead::Http1(head) => {
                let target = head.split(|byte| *byte == b' ').nth(1).unwrap_or_default();
                std::str::from_utf8(target).unwrap_or_default()
            }
            EncodedRequestHead::Http2(request) => {
                request.uri().path_and_query().map_or("/", |target| target.as_str())
            }
            EncodedRequestHead::FastCgi(request, _) => {
                request.target.path_and_query().map_or("/", |target| target.as_str())
            }
        }
    }

    /// Returns whether the request is idempotent (RFC 9110, section 9.2.2) and its body can be replayed.
    pub(crate) fn is_repeatable(&self) -> bool {
        self.method.is_idempotent() && self.body.is_replayable()
    }
}

fn replace_traceparent(headers: &mut HeaderMap, value: HeaderValue) {
    if let Some(old) = headers.get_mut(TRACEPARENT).filter(|old| is_well_formed(old.as_bytes())) {
        *old = value;
    }
}

/// Returns whether the client sent `Content-Length: 0`. That header is forwarded, because some servers
/// respond with 411 without it.
fn has_zero_content_length(headers: &HeaderMap) -> bool {
    headers.get(header::CONTENT_LENGTH).is_some_and(|length| length == "0")
}

/// Builds an HTTP/2 request head, without the connection and framing headers of HTTP/1.
fn build_http2_head(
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
    // Without a valid host, send only the path.
    *request.uri_mut() = uri.build().unwrap_or_else(|_| target.clone());
    *request.method_mut() = method.clone();
    let is_left_out = |name: &HeaderName| {
        [header::HOST, header::CONNECTION, header::CONTENT_LENGTH, header::TRANSFER_ENCODING, header::UPGRADE]
            .contains(name)
    };
    let fields = headers.iter().filter(|(name, _)| !is_left_out(name));
    request.headers_mut().extend(fields.map(|(name, value)| (name.clone(), value.clone())));
    if let Some(length) = length.filter(|length| *length > 0 || has_zero_content_length(headers)) {
        request.headers_mut().insert(header::CONTENT_LENGTH, HeaderValue::from(length));
    }
    request
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http::HeaderValue;

    use super::*;

    fn encode_http1_head(
        method: Method,
        fields: &[(&'static str, &'static str)],
        body: &'static str,
    ) -> String {
        let mut headers = HeaderMap::new();
        for (name, value) in fields {
            headers.append(*name, HeaderValue::from_static(value));
        }
        let body = RequestBody::from_buffered(Bytes::from_static(body.as_bytes()));
        let (target, scratch) = (Uri::from_static("/a?b"), SharedBuffer::default());
        let outgoing =
            OutgoingRequest::new(method, &target, &headers, None, body, &scratch, &Transport::default());
        let EncodedRequestHead::Http1(head) = outgoing.head else { panic!("expected an HTTP/1 head") };
        String::from_utf8(head.to_vec()).unwrap()
    }

    #[test]
    fn framing_headers_are_derived_from_the_body() {
        let fields = [
            ("host", "a"),
            ("content-length", "7"),
            ("transfer-encoding", "chunked"),
            ("x", "1"),
            ("x", "2"),
        ];
        let expected = "POST /a?b HTTP/1.1\r\nhost: a\r\nx: 1\r\nx: 2\r\ncontent-length: 3\r\n\r\n";
        assert_eq!(encode_http1_head(Method::POST, &fields, "abc"), expected);
        assert_eq!(
            encode_http1_head(Method::GET, &fields, ""),
            "GET /a?b HTTP/1.1\r\nhost: a\r\nx: 1\r\nx: 2\r\n\r\n"
        );
        let expected = "POST /a?b HTTP/1.1\r\ncontent-length: 0\r\n\r\n";
        assert_eq!(encode_http1_head(Method::POST, &[("content-length", "0")], ""), expected);
    }
}
