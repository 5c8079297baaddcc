//! Describes the client to the endpoint, with `X-Forwarded-*`, `X-Real-IP` and `Forwarded`.
//!
//! Forwarding headers from an untrusted peer are removed before any are added.

use std::{cell::Cell, net::IpAddr, path::PathBuf, rc::Rc, sync::Arc};

use bytes::Bytes;
use gogate_tls::ClientChain;
use http::{HeaderMap, HeaderName, HeaderValue, header};

use crate::head::{
    client_address::{
        FORWARDED, TrustedProxies, X_FORWARDED_FOR, forwarded_element_for_client, forwarded_parameter,
    },
    headers::{
        hop_by_hop::{prepare_request_framing, remove_if},
        protected::{X_FORWARDED, X_REAL_IP},
        request_id::{RequestId, X_REQUEST_ID},
    },
};

pub(crate) const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
/// The header with the host that the client requested.
pub const X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
/// The port that the client requested.
pub const X_FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
/// The header with the path prefix that a rewrite removed.
pub const X_FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");
/// Describes the client certificate in Envoy's format.
pub const X_FORWARDED_CLIENT_CERT: HeaderName = HeaderName::from_static("x-forwarded-client-cert");

const PORT_HTTP: HeaderValue = HeaderValue::from_static("80");
const PORT_HTTPS: HeaderValue = HeaderValue::from_static("443");
const HTTP: HeaderValue = HeaderValue::from_static("http");
const HTTPS: HeaderValue = HeaderValue::from_static("https");

/// Upper bound on the number of headers that the gateway adds to a request.
const ADDED_HEADERS_MAX: usize = 11;

/// The peer of a client connection, formatted for forwarding headers.
#[derive(Debug, Clone)]
pub struct Peer {
    /// The peer's IP address, formatted once for all requests of the connection.
    pub ip: HeaderValue,
    /// The details of the client's TLS handshake, or `None` for a plaintext connection.
    pub tls: Option<Rc<ClientTls>>,
}

/// Information from a client's TLS handshake.
#[derive(Debug)]
pub struct ClientTls {
    /// The client certificate as an `X-Forwarded-Client-Cert` value.
    pub certificate: Option<HeaderValue>,
    /// The client's certificate chain, which is verified again when the CAs change.
    pub chain: Option<Box<ClientChain>>,
    /// The inputs of the handshake.
    pub selection: TlsSelection,
    /// Whether a request was refused because the handshake would no longer succeed with the same result.
    pub is_outdated: Cell<bool>,
}

/// The inputs of a handshake that determine which hosts the connection may serve.
#[derive(Debug, Clone, Default)]
pub struct TlsSelection {
    /// The SNI, in lower case.
    pub server_name: Option<String>,
    /// The verification settings, or `None` if the client was not asked for a certificate.
    pub client_verification: Option<Arc<ClientVerification>>,
}

/// The settings with which client certificates are verified.
#[derive(Debug, PartialEq, Eq)]
pub struct ClientVerification {
    /// Whether a handshake without a certificate fails.
    pub is_required: bool,
    /// The file with the CAs that issue client certificates.
    pub ca_file: PathBuf,
}

/// The data from which the forwarding headers and `X-Request-Id` are generated.
#[derive(Debug, Clone, Copy)]
pub struct ClientFields<'a> {
    /// The peer of the connection.
    pub peer: &'a Peer,
    /// The id and the trace context of the request.
    pub request_id: &'a RequestId,
    /// The `Host` that the client sent.
    pub host: Option<&'a HeaderValue>,
}

impl ClientFields<'_> {
    /// Calls `put` with each generated header.
    pub fn for_each_header(&self, mut put: impl FnMut(HeaderName, &HeaderValue)) {
        let Self { peer, host, .. } = *self;
        put(X_FORWARDED_FOR, &peer.ip);
        put(X_REAL_IP, &peer.ip);
        put(X_FORWARDED_PROTO, &peer.scheme());
        put(X_FORWARDED_PORT, &port_requested_by_client(host, &peer.scheme()));
        host.inspect(|host| put(X_FORWARDED_HOST, host));
        self.for_each_gateway_header(put);
    }

    /// Emits the client certificate and request id headers, which are added even behind a trusted proxy.
    fn for_each_gateway_header(&self, mut put: impl FnMut(HeaderName, &HeaderValue)) {
        if let Some(certificate) = self.peer.tls.as_ref().and_then(|tls| tls.certificate.as_ref()) {
            put(X_FORWARDED_CLIENT_CERT, certificate);
        }
        put(X_REQUEST_ID, &self.request_id.id);
    }

    /// Appends the generated headers to `headers`.
    pub fn add_to(&self, headers: &mut HeaderMap) {
        self.for_each_header(|name, value| _ = headers.append(name, value.clone()));
    }
}

impl Peer {
    /// Describes the peer of a new connection.
    pub fn new(address: IpAddr, tls: Option<ClientTls>) -> Self {
        Self { ip: address_value(address), tls: tls.map(Rc::new) }
    }

    fn scheme(&self) -> HeaderValue {
        if self.tls.is_some() { HTTPS } else { HTTP }
    }
}

/// Removes the forwarding headers that a trusted proxy does not set itself, because its client could have
/// forged them. Call this before anything reads the headers.
pub fn remove_untrusted_forwarding_headers(headers: &mut HeaderMap, peer: IpAddr, trusted: &TrustedProxies) {
    let Some(sets) = trusted.headers_set_by_proxy(peer) else { return };
    let is_set = |name: &str| sets.iter().any(|set| set == name);
    // Keep `X-Forwarded-For` as the source of the client's address, unless the proxy sets `Forwarded`. Such a
    // proxy may pass on a forged `X-Forwarded-For` unchecked.
    let names_client = |name: &str| X_FORWARDED_FOR == name && !sets.contains(&FORWARDED);
    remove_if(headers, |name| {
        (name.starts_with(X_FORWARDED) || FORWARDED == name) && !is_set(name) && !names_client(name)
    });
}

/// Returns the `Host` header without its port, or an empty string if the header is missing.
pub fn host_name(headers: &HeaderMap) -> &str {
    headers.get(header::HOST).and_then(|host| host.to_str().ok()).map_or("", without_port)
}

/// Formats an IP address as a header value.
pub fn address_value(address: IpAddr) -> HeaderValue {
    let value = match address {
        // Format an IPv4 address by hand, because `Display` is slow and this runs for every connection.
        IpAddr::V4(address) => {
            let (mut text, mut length) = ([b'.'; 16], 0);
            for number in address.octets() {
                for place in [100, 10, 1] {
                    if number >= place || place == 1 {
                        text[length] = b'0' + number / place % 10;
                        length += 1;
                    }
                }
                length += 1;
            }
            HeaderValue::from_bytes(&text[..length - 1])
        }
        IpAddr::V6(address) => HeaderValue::try_from(address.to_string()),
    };
    value.unwrap_or(HeaderValue::from_static("unknown"))
}

/// Returns a `Host` value without its port.
pub fn without_port(host: &str) -> &str {
    match host.bytes().rposition(|byte| matches!(byte, b':' | b']')) {
        // Strip the port at the last colon, unless that colon is inside a bracketed IPv6 address.
        Some(colon) if host.as_bytes()[colon] == b':' => &host[..colon],
        _ => host,
    }
}

/// Returns whether the client used HTTPS. The headers must have passed through [`prepare_request`].
pub fn is_https(headers: &HeaderMap) -> bool {
    headers.get(X_FORWARDED_PROTO).is_some_and(|proto| proto == "https")
}

/// Rewrites request headers for the endpoint. `vouched` is the resolved client address if the peer is a
/// trusted proxy.
pub fn prepare_request(headers: &mut HeaderMap, fields: ClientFields<'_>, vouched: Option<IpAddr>) {
    // Reserve once to avoid repeated reallocation.
    headers.reserve(ADDED_HEADERS_MAX);
    sanitize_request_headers(headers, fields.request_id, vouched.is_some());
    let Some(client) = vouched else { return fields.add_to(headers) };
    extend_trusted_forwarding_headers(headers, fields.peer, client, fields.host);
    fields.for_each_gateway_header(|name, value| _ = headers.append(name, value.clone()));
}

/// Like [`prepare_request`], but does not add the [`ClientFields`]. Forwarding headers remain only if
/// `is_trusted` is set.
pub fn sanitize_request_headers(headers: &mut HeaderMap, request_id: &RequestId, is_trusted: bool) {
    prepare_request_framing(headers);
    // Remove all `X-Forwarded-*` headers, because endpoints also trust some that the gateway does not set,
    // such as `X-Forwarded-User`.
    let is_of_proxy = |name: &str| {
        name.starts_with(X_FORWARDED) || name == FORWARDED.as_str() || name == X_REAL_IP.as_str()
    };
    remove_if(headers, |name| name == X_REQUEST_ID.as_str() || (!is_trusted && is_of_proxy(name)));
    request_id.apply_trace_context(headers);
}

/// Returns the port in `host`, or the scheme's default port. The listener's port is not used, because it may
/// differ behind a load balancer or a container's port mapping.
fn port_requested_by_client(host: Option<&HeaderValue>, scheme: &HeaderValue) -> HeaderValue {
    let named = host.and_then(|host| {
        let colon = host.as_bytes().iter().rposition(|byte| !byte.is_ascii_digit())?;
        let port = &host.as_bytes()[colon + 1..];
        let is_port = !port.is_empty() && host.as_bytes()[colon] == b':';
        is_port.then(|| HeaderValue::from_bytes(port).ok())?
    });
    named.unwrap_or(if scheme == "https" { PORT_HTTPS } else { PORT_HTTP })
}

/// Keeps a trusted proxy's forwarding headers, appends this hop, and adds any missing headers.
fn extend_trusted_forwarding_headers(
    headers: &mut HeaderMap,
    peer: &Peer,
    client: IpAddr,
    host: Option<&HeaderValue>,
) {
    if !headers.contains_key(X_FORWARDED_FOR) && headers.contains_key(FORWARDED) {
        translate_forwarded_to_x_forwarded(headers, client);
    }
    headers.append(X_FORWARDED_FOR, peer.ip.clone());
    // Always overwrite `X-Real-IP` with the resolved address. Many proxies pass that header on from their
    // client, and the first address in `X-Forwarded-For` can be forged too.
    headers.insert(X_REAL_IP, HeaderValue::try_from(client.to_string()).unwrap_or_else(|_| peer.ip.clone()));
    let scheme = headers.entry(X_FORWARDED_PROTO).or_insert_with(|| peer.scheme()).clone();
    if let Some(host) = host {
        headers.entry(X_FORWARDED_HOST).or_insert(host.clone());
    }
    if !headers.contains_key(X_FORWARDED_PORT) {
        let port = port_requested_by_client(headers.get(X_FORWARDED_HOST), &scheme);
        headers.insert(X_FORWARDED_PORT, port);
    }
}

/// Derives the `X-Forwarded-*` headers, which most services read, from a `Forwarded` header.
fn translate_forwarded_to_x_forwarded(headers: &mut HeaderMap, client: IpAddr) {
    let Some(item) = forwarded_element_for_client(headers, client) else { return };
    let forwarded = |name| HeaderValue::from_bytes(forwarded_parameter(item, name)?).ok();
    let (proto, host) = (forwarded(b"proto"), forwarded(b"host"));
    for (name, value) in [(X_FORWARDED_PROTO, proto), (X_FORWARDED_HOST, host)] {
        if let Some(value) = value {
            headers.entry(name).or_insert(value);
        }
    }
    if let Ok(client) = HeaderValue::try_from(client.to_string()) {
        headers.insert(X_FORWARDED_FOR, client);
    }
}

/// Appends this hop to the `Forwarded` header (RFC 7239).
pub fn append_forwarded_header(headers: &mut HeaderMap, peer: &Peer, host: Option<&HeaderValue>) {
    let mut text = Vec::with_capacity(96);
    // An IPv6 address must be quoted because it contains colons.
    let ip = peer.ip.as_bytes();
    let (open, close): (&[u8], &[u8]) = if ip.contains(&b':') { (b"\"[", b"]\"") } else { (b"", b"") };
    for piece in [b"for=", open, ip, close] {
        text.extend_from_slice(piece);
    }
    if let Some(host) = host {
        for piece in [b";host=\"", host.as_bytes(), b"\""] {
            text.extend_from_slice(piece);
        }
    }
    text.extend_from_slice(b";proto=");
    text.extend_from_slice(peer.scheme().as_bytes());
    if let Ok(value) = HeaderValue::from_maybe_shared(Bytes::from(text)) {
        headers.append(FORWARDED, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prepared_headers(fields: &[(&'static str, &'static str)], vouched: Option<[u8; 4]>) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in fields {
            headers.append(*name, HeaderValue::from_static(value));
        }
        let peer = Peer { ip: HeaderValue::from_static("192.0.2.7"), tls: None };
        let id = RequestId::with_trace(&headers, || 0xabc, |_| true);
        let host = headers.get(header::HOST).cloned();
        prepare_request(
            &mut headers,
            ClientFields { peer: &peer, request_id: &id, host: host.as_ref() },
            vouched.map(IpAddr::from),
        );
        headers
    }

    fn header_values(headers: &HeaderMap, name: &str) -> Vec<String> {
        headers.get_all(name).iter().map(|value| value.to_str().unwrap().to_owned()).collect()
    }

    #[test]
    fn headers_listed_in_connection_are_removed() {
        let headers = prepared_headers(
            &[
                ("host", "a"),
                ("connection", "close, X-Secret"),
                ("connection", "host"),
                ("x-secret", "1"),
                ("keep-alive", "5"),
                ("te", "gzip, trailers"),
                ("upgrade", "h2c"),
            ],
            None,
        );
        assert_eq!(header_values(&headers, "connection"), ["TE"]);
        for gone in ["x-secret", "keep-alive", "upgrade"] {
            assert!(!headers.contains_key(gone), "{gone}");
        }
        assert_eq!(header_values(&headers, "te"), ["trailers"]);
        assert_eq!(header_values(&headers, "host"), ["a"], "a client cannot take the host away");
    }

    #[test]
    fn forwarding_headers_from_an_untrusted_peer_are_replaced() {
        let headers = prepared_headers(
            &[
                ("host", "a"),
                ("x-forwarded-for", "10.0.0.1"),
                ("x-forwarded-proto", "https"),
                ("x-real-ip", "10.0.0.1"),
                ("forwarded", "for=10.0.0.1"),
                ("x-forwarded-user", "root"),
                ("x-forwarded-scheme", "https"),
                ("proxy", "http://192.0.2.66"),
            ],
            None,
        );
        assert_eq!(header_values(&headers, "x-forwarded-for"), ["192.0.2.7"]);
        assert_eq!(header_values(&headers, "x-real-ip"), ["192.0.2.7"]);
        assert_eq!(header_values(&headers, "x-forwarded-proto"), ["http"]);
        assert_eq!(header_values(&headers, "x-forwarded-host"), ["a"]);
        assert_eq!(header_values(&headers, "x-forwarded-port"), ["80"]);
        for gone in ["forwarded", "x-forwarded-user", "x-forwarded-scheme", "proxy"] {
            assert!(!headers.contains_key(gone), "{gone}");
        }
        assert!(!headers.contains_key("via"), "some services do not compress for proxies");
    }

    #[test]
    fn forwarding_headers_from_a_trusted_proxy_are_extended() {
        let headers = prepared_headers(
            &[
                ("host", "a"),
                ("x-forwarded-for", "10.0.0.1"),
                ("x-forwarded-proto", "https"),
                ("via", "1.1 edge"),
            ],
            Some([10, 0, 0, 1]),
        );
        assert_eq!(header_values(&headers, "x-forwarded-for"), ["10.0.0.1", "192.0.2.7"]);
        assert_eq!(header_values(&headers, "x-real-ip"), ["10.0.0.1"]);
        assert_eq!(header_values(&headers, "x-forwarded-proto"), ["https"]);
        assert_eq!(header_values(&headers, "via"), ["1.1 edge"]);
    }

    #[test]
    fn forwarded_from_a_trusted_proxy_is_translated_to_x_forwarded() {
        let forwarded = "for=10.0.0.1;proto=https;host=\"shop.example:8443\"";
        let headers = prepared_headers(&[("host", "a"), ("forwarded", forwarded)], Some([10, 0, 0, 1]));
        for (name, expected) in
            [("for", "10.0.0.1"), ("proto", "https"), ("host", "shop.example:8443"), ("port", "8443")]
        {
            assert_eq!(header_values(&headers, &format!("x-forwarded-{name}"))[0], expected);
        }
    }

    #[test]
    fn x_forwarded_port_is_the_port_that_the_client_used() {
        for (fields, vouched, expected) in [
            (&[("host", "a")][..], None, "80"),
            (&[("host", "a:8443")], None, "8443"),
            (&[("host", "[::1]")], None, "80"),
            (&[("host", "a"), ("x-forwarded-proto", "https")], Some([10, 0, 0, 1]), "443"),
            (&[("host", "in:1"), ("x-forwarded-host", "a:81")], Some([10, 0, 0, 1]), "81"),
            (&[("host", "a"), ("x-forwarded-port", "82")], Some([10, 0, 0, 1]), "82"),
        ] {
            assert_eq!(
                header_values(&prepared_headers(fields, vouched), "x-forwarded-port"),
                [expected],
                "{fields:?}"
            );
        }
    }

    #[test]
    fn forwarded_quotes_hosts_and_ipv6_addresses() {
        for (ip, expected) in [
            ("192.0.2.7", "for=192.0.2.7;host=\"a:80\";proto=http"),
            ("2001:db8::1", "for=\"[2001:db8::1]\";host=\"a:80\";proto=http"),
        ] {
            let peer = Peer { ip: HeaderValue::from_static(ip), tls: None };
            let mut headers = HeaderMap::new();
            append_forwarded_header(&mut headers, &peer, Some(&HeaderValue::from_static("a:80")));
            assert_eq!(header_values(&headers, "forwarded"), [expected]);
        }
    }

    #[test]
    fn ids_and_traces_are_kept_if_well_formed_and_generated_otherwise() {
        const SAMPLE_TRACEPARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        let headers =
            prepared_headers(&[("x-request-id", "order-7"), ("traceparent", SAMPLE_TRACEPARENT)], None);
        assert_eq!(header_values(&headers, "x-request-id"), ["order-7"]);
        assert_eq!(header_values(&headers, "traceparent"), [SAMPLE_TRACEPARENT]);
        let later: &'static str = (SAMPLE_TRACEPARENT.replacen("00", "01", 1) + "-more").leak();
        let headers = prepared_headers(&[("traceparent", later), ("tracestate", "a=1")], None);
        assert_eq!(
            (header_values(&headers, "traceparent"), header_values(&headers, "tracestate")),
            (vec![SAMPLE_TRACEPARENT.into()], vec!["a=1".into()])
        );
        let headers = prepared_headers(&[("x-request-id", "a b\"<"), ("traceparent", "00-zz")], None);
        let id = header_values(&headers, "x-request-id").remove(0);
        assert_eq!(id, "0000000000000abc0000000000000abc");
        assert_eq!(header_values(&headers, "traceparent"), [format!("00-{id}-0000000000000abc-01")]);
    }

    #[test]
    fn every_octet_of_an_address_is_formatted_without_leading_zeros() {
        for address in (0..=255).map(|octet| IpAddr::from([octet, 255, 100, octet])) {
            assert_eq!(address_value(address), address.to_string());
        }
    }
}
