//! What happens to header fields on their way through.
//!
//! Job: take away what concerns one hop only (RFC 9110, section 7.6.1), tell the endpoint who asked
//! (X-Forwarded-*, X-Real-IP), and give every request an id and a trace. Invariant: what an untrusted peer
//! says about itself is dropped before anything is added. Neighbours: `exchange` calls it in both directions.

use std::{net::IpAddr, rc::Rc, time::Duration};

use bytes::{BufMut, Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue, Version, header};

use crate::proxy::framing::field_lines::FieldLines;
use crate::proxy::head::{
    client_address::{FORWARDED, TrustedProxies, X_FORWARDED_FOR, forwarded_for, parameter},
    trace_context::{self, TRACEPARENT, TraceContext},
};

/// Named once; a lookup by constant costs no parse.
pub(crate) const X_REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
/// How the names of all fields begin in which a proxy describes its client.
const X_FORWARDED: &str = "x-forwarded-";
pub(crate) const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
pub(super) const X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const X_FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
pub(crate) const X_FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");
/// Envoy's field, as services know it.
const X_FORWARDED_CLIENT_CERT: HeaderName = HeaderName::from_static("x-forwarded-client-cert");
const X_REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");
const TRACESTATE: HeaderName = HeaderName::from_static("tracestate");
const KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");
const PROXY_CONNECTION: HeaderName = HeaderName::from_static("proxy-connection");

/// By the version in which a response came.
const VIA_1_0: HeaderValue = HeaderValue::from_static("1.0 gogate");
const VIA_1_1: HeaderValue = HeaderValue::from_static("1.1 gogate");
const VIA_2: HeaderValue = HeaderValue::from_static("2 gogate");
const PORT_HTTP: HeaderValue = HeaderValue::from_static("80");
const PORT_HTTPS: HeaderValue = HeaderValue::from_static("443");
const HTTP: HeaderValue = HeaderValue::from_static("http");
const HTTPS: HeaderValue = HeaderValue::from_static("https");
const CHUNKED: HeaderValue = HeaderValue::from_static("chunked");
const TRAILERS: HeaderValue = HeaderValue::from_static("trailers");
const TE: HeaderValue = HeaderValue::from_static("TE");

/// More than the gateway adds to a request.
const FIELDS_ADDED: usize = 11;
/// Longest request id that is kept.
const REQUEST_ID_MAX: usize = 128;

/// Who asked, as the endpoint is told.
#[derive(Debug, Clone)]
pub(crate) struct Peer {
    /// The client's address.
    pub(crate) ip: HeaderValue,
    /// None: it speaks in clear text.
    pub(crate) tls: Option<Rc<ClientTls>>,
}

/// What a client's TLS handshake has told.
#[derive(Debug)]
pub(crate) struct ClientTls {
    /// The certificate that it showed, as endpoints are told.
    pub(crate) certificate: Option<HeaderValue>,
}

/// A request's id and, where the client sent no valid trace, the trace that begins with it.
#[derive(Debug)]
pub(crate) struct RequestId {
    pub(crate) id: HeaderValue,
    traceparent: Option<HeaderValue>,
    /// The client's trace is one of a later version, and `traceparent` says the same in this one.
    is_translated: bool,
}

/// What an endpoint is told of a client that no proxy speaks for, and of its request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClientFields<'a> {
    pub(crate) peer: &'a Peer,
    pub(crate) request_id: &'a RequestId,
    pub(crate) host: Option<&'a HeaderValue>,
}

// === impl ClientFields ===

impl ClientFields<'_> {
    pub(crate) fn each(&self, mut put: impl FnMut(HeaderName, &HeaderValue)) {
        let Self { peer, host, .. } = *self;
        put(X_FORWARDED_FOR, &peer.ip);
        put(X_REAL_IP, &peer.ip);
        put(X_FORWARDED_PROTO, &peer.scheme());
        put(X_FORWARDED_PORT, &client_port(host, &peer.scheme()));
        host.inspect(|host| put(X_FORWARDED_HOST, host));
        self.each_own(put);
    }

    /// Those of them that no proxy can speak for.
    fn each_own(&self, mut put: impl FnMut(HeaderName, &HeaderValue)) {
        if let Some(certificate) = self.peer.tls.as_ref().and_then(|tls| tls.certificate.as_ref()) {
            put(X_FORWARDED_CLIENT_CERT, certificate);
        }
        put(X_REQUEST_ID, &self.request_id.id);
    }

    pub(crate) fn add_to(&self, headers: &mut HeaderMap) {
        self.each(|name, value| _ = headers.append(name, value.clone()));
    }
}

// === impl Peer ===

impl Peer {
    pub(crate) fn new(address: IpAddr, tls: Option<ClientTls>) -> Self {
        let ip = match address {
            // Without `Display`, whose formatting would run for every connection.
            IpAddr::V4(address) => {
                let mut text = Vec::with_capacity(16);
                for number in address.octets() {
                    text.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
                    text.push(b'.');
                }
                HeaderValue::from_bytes(&text[..text.len() - 1])
            }
            IpAddr::V6(address) => HeaderValue::try_from(address.to_string()),
        };
        Self { ip: ip.unwrap_or(HeaderValue::from_static("unknown")), tls: tls.map(Rc::new) }
    }

    fn scheme(&self) -> HeaderValue {
        if self.tls.is_some() { HTTPS } else { HTTP }
    }
}

// === impl RequestId ===

impl RequestId {
    /// The client's id if it is well-formed, else one of `random`'s 192 bits. `samples`: whether a trace that begins here is
    /// recorded, by the last half of its id.
    pub(crate) fn of(
        headers: &HeaderMap,
        mut random: impl FnMut() -> u64,
        samples: impl FnOnce(u64) -> bool,
    ) -> Self {
        let kept = headers.get(X_REQUEST_ID).filter(|id| is_well_formed_id(id.as_bytes()));
        let mut traces = headers.get_all(TRACEPARENT).iter();
        let is_one = traces.next().is_some_and(|trace| trace_context::is_well_formed(trace.as_bytes()));
        let traced = is_one && traces.next().is_none();
        if let (Some(id), true) = (kept, traced) {
            return Self { id: id.clone(), traceparent: None, is_translated: false };
        }
        let later = if traced || headers.get_all(TRACEPARENT).iter().count() > 1 {
            None
        } else {
            TraceContext::of(headers)
        };
        // One allocation holds both: the request's id is the trace's.
        let mut text = BytesMut::with_capacity(trace_context::LENGTH);
        text.put_slice(b"00-");
        text.put_slice(&hex(random()));
        let last = random();
        text.put_slice(&hex(last));
        text.put_slice(b"-");
        text.put_slice(&hex(random()));
        text.put_slice(if samples(last) { b"-01" } else { b"-00" });
        let text = text.freeze();
        let made = |bytes: Bytes| HeaderValue::from_maybe_shared(bytes).unwrap_or(HTTP);
        Self {
            id: kept.cloned().unwrap_or_else(|| made(text.slice(3..35))),
            traceparent: (!traced).then(|| later.map_or_else(|| made(text), |later| later.value())),
            is_translated: later.is_some(),
        }
    }

    /// The same where nothing is traced: no trace begins, and what the client says of one goes on as it came.
    pub(crate) fn without_trace(headers: &HeaderMap, mut random: impl FnMut() -> u64) -> Self {
        let kept = headers.get(X_REQUEST_ID).filter(|id| is_well_formed_id(id.as_bytes())).cloned();
        let made = || {
            let id = [hex(random()), hex(random())];
            HeaderValue::from_bytes(id.as_flattened()).unwrap_or(HTTP)
        };
        Self { id: kept.unwrap_or_else(made), traceparent: None, is_translated: false }
    }

    /// The trace that begins here, if one does.
    pub(crate) fn begun_trace(&self) -> Option<TraceContext> {
        TraceContext::parse(self.traceparent.as_ref().filter(|_| !self.is_translated)?)
    }

    /// The trace's id: of the one that begins here, or of the client's.
    pub(crate) fn trace_id(&self, headers: &HeaderMap) -> Option<HeaderValue> {
        let theirs = || headers.get(TRACEPARENT).filter(|trace| TraceContext::parse(trace).is_some());
        let trace = self.traceparent.as_ref().or_else(theirs)?;
        HeaderValue::from_bytes(trace.as_bytes().get(3..35)?).ok()
    }
}

/// Two digits at a time: three of them are made for most requests.
fn hex(value: u64) -> [u8; 16] {
    static PAIRS: [[u8; 2]; 256] = {
        let (digits, mut pairs, mut byte) = (b"0123456789abcdef", [[0; 2]; 256], 0);
        while byte < pairs.len() {
            pairs[byte] = [digits[byte >> 4], digits[byte & 15]];
            byte += 1;
        }
        pairs
    };
    let mut text = [0; 16];
    for (pair, byte) in text.chunks_exact_mut(2).zip(value.to_be_bytes()) {
        pair.copy_from_slice(&PAIRS[usize::from(byte)]);
    }
    text
}

/// Whether an id that came with a request can be kept.
pub(crate) fn is_well_formed_id(id: &[u8]) -> bool {
    let allowed = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_.:+/=@|;~".contains(byte);
    (1..=REQUEST_ID_MAX).contains(&id.len()) && id.iter().all(allowed)
}

// === requests ===

/// Takes away what a trusted proxy has only passed on from its client, before anything reads it.
pub(crate) fn remove_unvouched(headers: &mut HeaderMap, peer: IpAddr, trusted: &TrustedProxies) {
    let Some(sets) = trusted.sets(peer) else { return };
    let is_set = |name: &str| sets.iter().any(|set| set == name);
    // A proxy that names its client in Forwarded may leave the other field to that client.
    let names_client = |name: &str| X_FORWARDED_FOR == name && !sets.contains(&FORWARDED);
    remove_if(headers, |name| {
        (name.starts_with(X_FORWARDED) || FORWARDED == name) && !is_set(name) && !names_client(name)
    });
}

/// Returns the `Host` header without its port, or an empty string if the header is missing.
pub(crate) fn host_name(headers: &HeaderMap) -> &str {
    headers.get(header::HOST).and_then(|host| host.to_str().ok()).map_or("", without_port)
}

pub(crate) fn without_port(host: &str) -> &str {
    match host.rfind(':') {
        // An IPv6 address keeps its colons.
        Some(colon) if !host[colon..].contains(']') => &host[..colon],
        _ => host,
    }
}

/// Whether the client speaks HTTPS, as the endpoint is told. For what [`prepare_request`] has made.
pub(crate) fn is_https(headers: &HeaderMap) -> bool {
    headers.get(X_FORWARDED_PROTO).is_some_and(|proto| proto == "https")
}

/// Makes a client's head the endpoint's. `vouched`: the peer is a proxy whose word is believed, and the client's
/// address is this as far as trusted proxies vouch for it.
pub(crate) fn prepare_request(headers: &mut HeaderMap, fields: ClientFields<'_>, vouched: Option<IpAddr>) {
    // Once, not by doubling again and again.
    headers.reserve(FIELDS_ADDED);
    clean_request(headers, fields.request_id, vouched.is_some());
    let Some(client) = vouched else { return fields.add_to(headers) };
    forward_as_trusted(headers, fields.peer, client, fields.host);
    fields.each_own(|name, value| _ = headers.append(name, value.clone()));
}

/// The same, but for the [`ClientFields`]: there is none of them afterwards, unless a trusted proxy has written it.
pub(crate) fn clean_request(headers: &mut HeaderMap, request_id: &RequestId, is_trusted: bool) {
    let chunked = headers.contains_key(header::TRANSFER_ENCODING);
    let takes_trailers = takes_trailers(headers);
    remove_hop_by_hop(headers);
    if chunked {
        headers.insert(header::TRANSFER_ENCODING, CHUNKED);
    }
    if takes_trailers {
        headers.insert(header::TE, TRAILERS);
        // RFC 9110, section 10.1.4.
        headers.insert(header::CONNECTION, TE);
    }
    // Endpoints believe more of them than what is written anew here, `X-Forwarded-User` for one.
    let is_of_proxy = |name: &str| {
        name.starts_with(X_FORWARDED) || name == FORWARDED.as_str() || name == X_REAL_IP.as_str()
    };
    remove_if(headers, |name| name == X_REQUEST_ID.as_str() || (!is_trusted && is_of_proxy(name)));
    if let Some(traceparent) = &request_id.traceparent {
        headers.insert(TRACEPARENT, traceparent.clone());
        if !request_id.is_translated {
            headers.remove(TRACESTATE);
        }
    }
}

/// The port that a client used: that of the host that it named, or else its scheme's. The listener's own may be another one, behind a
/// balancer or a container's published port.
fn client_port(host: Option<&HeaderValue>, scheme: &HeaderValue) -> HeaderValue {
    let named = host.and_then(|host| {
        let colon = memchr::memrchr(b':', host.as_bytes())?;
        let port = &host.as_bytes()[colon + 1..];
        let is_port = !port.is_empty() && port.iter().all(u8::is_ascii_digit);
        is_port.then(|| HeaderValue::from_bytes(port).ok())?
    });
    named.unwrap_or(if scheme == "https" { PORT_HTTPS } else { PORT_HTTP })
}

/// Whether whoever sent this request reads trailers (RFC 9110, section 10.1.4).
pub(crate) fn takes_trailers(headers: &HeaderMap) -> bool {
    headers.get(header::TE).is_some_and(|te| has_token(te.as_bytes(), b"trailers"))
}

/// A trusted proxy's account is kept and continued.
fn forward_as_trusted(headers: &mut HeaderMap, peer: &Peer, client: IpAddr, host: Option<&HeaderValue>) {
    if !headers.contains_key(X_FORWARDED_FOR) && headers.contains_key(FORWARDED) {
        translate_forwarded(headers, client);
    }
    headers.append(X_FORWARDED_FOR, peer.ip.clone());
    // Never the list's first address: whoever is not trusted may have begun the list. Nor what the field said: many proxies add to
    // X-Forwarded-For alone, and pass on whatever their client wrote here.
    headers.insert(X_REAL_IP, HeaderValue::try_from(client.to_string()).unwrap_or_else(|_| peer.ip.clone()));
    let scheme = headers.entry(X_FORWARDED_PROTO).or_insert_with(|| peer.scheme()).clone();
    if let Some(host) = host {
        headers.entry(X_FORWARDED_HOST).or_insert(host.clone());
    }
    if !headers.contains_key(X_FORWARDED_PORT) {
        let port = client_port(headers.get(X_FORWARDED_HOST), &scheme);
        headers.insert(X_FORWARDED_PORT, port);
    }
}

/// Says what a proxy has said in the standard's words alone in those that services read.
fn translate_forwarded(headers: &mut HeaderMap, client: IpAddr) {
    let Some(item) = forwarded_for(headers, client) else { return };
    let said = |name| HeaderValue::from_bytes(parameter(item, name)?).ok();
    let (proto, host) = (said(b"proto"), said(b"host"));
    for (name, value) in [(X_FORWARDED_PROTO, proto), (X_FORWARDED_HOST, host)] {
        if let Some(value) = value {
            headers.entry(name).or_insert(value);
        }
    }
    if let Ok(client) = HeaderValue::try_from(client.to_string()) {
        headers.insert(X_FORWARDED_FOR, client);
    }
}

/// Says once more who asked, in the standard's words (RFC 7239), after what trusted proxies said.
pub(crate) fn add_forwarded(headers: &mut HeaderMap, peer: &Peer, host: Option<&HeaderValue>) {
    let mut text = Vec::with_capacity(96);
    // IPv6 has colons, which only a quoted value may.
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

/// Takes away fields that an endpoint which reads `_` as `-` (CGI and what follows its rules) would take for
/// ones that the gateway or its policies speak for: `X_Forwarded_For` for `X-Forwarded-For`.
pub(crate) fn remove_shadows(headers: &mut HeaderMap) {
    let underscored = headers.keys().filter(|name| name.as_str().contains('_'));
    let shadows = underscored.filter(|name| {
        let name = name.as_str().replace('_', "-");
        is_spoken_for(&name) || headers.contains_key(&*name)
    });
    let shadows: Vec<HeaderName> = shadows.cloned().collect();
    for name in shadows {
        headers.remove(name);
    }
}

/// Whether a name stands for one that the gateway speaks for.
fn is_shadow(name: &str) -> bool {
    name.contains('_') && is_spoken_for(&name.replace('_', "-"))
}

fn is_spoken_for(name: &str) -> bool {
    name.starts_with(X_FORWARDED) || SPOKEN_FOR.iter().any(|known| known.as_str() == name)
}

fn remove_if(headers: &mut HeaderMap, is_one: impl Fn(&str) -> bool) {
    let names: Vec<HeaderName> = headers.keys().filter(|name| is_one(name.as_str())).cloned().collect();
    for name in names {
        headers.remove(name);
    }
}

/// What no client's field with another spelling stands for, beside [`X_FORWARDED`].
static SPOKEN_FOR: [HeaderName; 20] = [
    X_REAL_IP,
    X_REQUEST_ID,
    FORWARDED,
    TRACEPARENT,
    TRACESTATE,
    KEEP_ALIVE,
    PROXY_CONNECTION,
    header::AUTHORIZATION,
    header::CONNECTION,
    header::CONTENT_LENGTH,
    header::CONTENT_TYPE,
    header::COOKIE,
    header::EXPECT,
    header::HOST,
    header::PROXY_AUTHORIZATION,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
    header::VIA,
];

// === trailers ===

/// Beside [`SPOKEN_FOR`]: what says how a message is to be read or kept.
static ONLY_IN_HEADS: [HeaderName; 5] = [
    header::CACHE_CONTROL,
    header::CONTENT_ENCODING,
    header::CONTENT_RANGE,
    header::MAX_FORWARDS,
    header::SET_COOKIE,
];

/// Takes out of trailers what belongs into a head: whoever merges them would believe it (RFC 9110, section
/// 6.5.1). Of what remains, only fields that the head announced are sent.
pub(crate) fn prepare_trailers(trailers: &mut HeaderMap) {
    let is_known = |name: &str| ONLY_IN_HEADS.iter().any(|known| known.as_str() == name);
    remove_if(trailers, |name| is_known(name) || is_spoken_for(name) || is_shadow(name));
}

// === responses ===

/// Makes an endpoint's head the client's.
pub(crate) fn prepare_response(headers: &mut HeaderMap, version: Version) {
    remove_hop_by_hop(headers);
    let via = match version {
        Version::HTTP_2 => VIA_2,
        Version::HTTP_10 => VIA_1_0,
        _ => VIA_1_1,
    };
    headers.append(header::VIA, via);
}

/// The same for one of HTTP/1.1 whose other fields have stayed lines.
pub(crate) fn prepare_response_in_lines(headers: &mut HeaderMap, lines: &mut FieldLines) {
    remove_hop_by_hop(headers);
    lines.add(header::VIA.as_str(), VIA_1_1.as_bytes());
}

/// Whether the gateway acts on a field of a successful response where the route has no policy.
pub(crate) fn is_read_in_response(name: &[u8], value: &[u8]) -> bool {
    is_hop_by_hop(name) || name == b"trailer" || (name == b"content-type" && is_event_stream(value))
}

/// Whether a Content-Type is that of server-sent events.
pub(crate) fn is_event_stream(kind: &[u8]) -> bool {
    kind.starts_with(b"text/event-stream")
}

// === both ===

/// Fields that Connection may not name away: they address the message and frame it.
static END_TO_END: [HeaderName; 2] = [header::HOST, header::CONTENT_LENGTH];

/// What concerns one hop only, beside Connection and what it names. Expect is handled by the gateway itself. No honest client sends Proxy:
/// CGI makes `HTTP_PROXY` of it, by which programs choose their own proxy (CVE-2016-5385).
fn is_hop_by_hop(name: &[u8]) -> bool {
    matches!(
        name,
        b"keep-alive"
            | b"proxy"
            | b"transfer-encoding"
            | b"upgrade"
            | b"proxy-connection"
            | b"proxy-authenticate"
            | b"proxy-authorization"
            | b"te"
            | b"expect"
    )
}

fn remove_hop_by_hop(headers: &mut HeaderMap) {
    if headers.contains_key(header::CONNECTION) {
        remove_named_in_connection(headers);
    }
    remove_if(headers, |name| is_hop_by_hop(name.as_bytes()));
}

fn remove_named_in_connection(headers: &mut HeaderMap) {
    let header::Entry::Occupied(connection) = headers.entry(header::CONNECTION) else { return };
    let (_, values) = connection.remove_entry_mult();
    let mut named: Vec<HeaderName> = Vec::new();
    for value in values {
        for token in value.as_bytes().split(|byte| *byte == b',').map(<[u8]>::trim_ascii) {
            // What nearly every Connection says names no field.
            if token.eq_ignore_ascii_case(b"keep-alive") || token.eq_ignore_ascii_case(b"close") {
                continue;
            }
            named.extend(HeaderName::from_bytes(token).ok().filter(|name| !END_TO_END.contains(name)));
        }
    }
    for name in named {
        headers.remove(name);
    }
}

/// How long the other side keeps the connection when it is idle, if it says so.
pub(crate) fn keep_alive_timeout(headers: &HeaderMap) -> Option<Duration> {
    let value = headers.get(KEEP_ALIVE)?.to_str().ok()?;
    let seconds = value.split(',').find_map(|item| {
        let (name, value) = item.split_once('=')?;
        name.trim().eq_ignore_ascii_case("timeout").then(|| value.trim().parse().ok())?
    });
    seconds.map(Duration::from_secs)
}

fn has_token(list: &[u8], token: &[u8]) -> bool {
    list.split(|byte| *byte == b',').any(|item| item.trim_ascii().eq_ignore_ascii_case(token))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prepared(fields: &[(&'static str, &'static str)], vouched: Option<[u8; 4]>) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in fields {
            headers.append(*name, HeaderValue::from_static(value));
        }
        let peer = Peer { ip: HeaderValue::from_static("192.0.2.7"), tls: None };
        let id = RequestId::of(&headers, || 0xabc, |_| true);
        let host = headers.get(header::HOST).cloned();
        prepare_request(
            &mut headers,
            ClientFields { peer: &peer, request_id: &id, host: host.as_ref() },
            vouched.map(IpAddr::from),
        );
        headers
    }

    fn all(headers: &HeaderMap, name: &str) -> Vec<String> {
        headers.get_all(name).iter().map(|value| value.to_str().unwrap().to_owned()).collect()
    }

    #[test]
    fn what_connection_names_goes_with_it() {
        let headers = prepared(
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
        assert_eq!(all(&headers, "connection"), ["TE"]);
        for gone in ["x-secret", "keep-alive", "upgrade"] {
            assert!(!headers.contains_key(gone), "{gone}");
        }
        assert_eq!(all(&headers, "te"), ["trailers"]);
        assert_eq!(all(&headers, "host"), ["a"], "a client cannot take the host away");
    }

    #[test]
    fn an_untrusted_peer_does_not_speak_for_others() {
        let headers = prepared(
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
        assert_eq!(all(&headers, "x-forwarded-for"), ["192.0.2.7"]);
        assert_eq!(all(&headers, "x-real-ip"), ["192.0.2.7"]);
        assert_eq!(all(&headers, "x-forwarded-proto"), ["http"]);
        assert_eq!(all(&headers, "x-forwarded-host"), ["a"]);
        assert_eq!(all(&headers, "x-forwarded-port"), ["80"]);
        for gone in ["forwarded", "x-forwarded-user", "x-forwarded-scheme", "proxy"] {
            assert!(!headers.contains_key(gone), "{gone}");
        }
        assert!(!headers.contains_key("via"), "some services do not compress for proxies");
    }

    #[test]
    fn a_trusted_proxy_is_continued() {
        let headers = prepared(
            &[
                ("host", "a"),
                ("x-forwarded-for", "10.0.0.1"),
                ("x-forwarded-proto", "https"),
                ("via", "1.1 edge"),
            ],
            Some([10, 0, 0, 1]),
        );
        assert_eq!(all(&headers, "x-forwarded-for"), ["10.0.0.1", "192.0.2.7"]);
        assert_eq!(all(&headers, "x-real-ip"), ["10.0.0.1"]);
        assert_eq!(all(&headers, "x-forwarded-proto"), ["https"]);
        assert_eq!(all(&headers, "via"), ["1.1 edge"]);
    }

    #[test]
    fn a_connections_time_is_read_from_keep_alive() {
        for (value, expected) in
            [("timeout=5", Some(5)), ("max=100, Timeout = 2", Some(2)), ("timeout=x", None), ("max=5", None)]
        {
            let headers = HeaderMap::from_iter([(KEEP_ALIVE, HeaderValue::from_static(value))]);
            assert_eq!(keep_alive_timeout(&headers), expected.map(Duration::from_secs), "{value}");
        }
    }

    #[test]
    fn what_a_trusted_proxy_says_in_forwarded_alone_counts() {
        let said = "for=10.0.0.1;proto=https;host=\"shop.example:8443\"";
        let headers = prepared(&[("host", "a"), ("forwarded", said)], Some([10, 0, 0, 1]));
        for (name, expected) in
            [("for", "10.0.0.1"), ("proto", "https"), ("host", "shop.example:8443"), ("port", "8443")]
        {
            assert_eq!(all(&headers, &format!("x-forwarded-{name}"))[0], expected);
        }
    }

    #[test]
    fn the_port_is_the_one_that_the_client_used() {
        for (fields, vouched, expected) in [
            (&[("host", "a")][..], None, "80"),
            (&[("host", "a:8443")], None, "8443"),
            (&[("host", "[::1]")], None, "80"),
            (&[("host", "a"), ("x-forwarded-proto", "https")], Some([10, 0, 0, 1]), "443"),
            (&[("host", "in:1"), ("x-forwarded-host", "a:81")], Some([10, 0, 0, 1]), "81"),
            (&[("host", "a"), ("x-forwarded-port", "82")], Some([10, 0, 0, 1]), "82"),
        ] {
            assert_eq!(all(&prepared(fields, vouched), "x-forwarded-port"), [expected], "{fields:?}");
        }
    }

    #[test]
    fn forwarded_quotes_what_is_no_token() {
        for (ip, expected) in [
            ("192.0.2.7", "for=192.0.2.7;host=\"a:80\";proto=http"),
            ("2001:db8::1", "for=\"[2001:db8::1]\";host=\"a:80\";proto=http"),
        ] {
            let peer = Peer { ip: HeaderValue::from_static(ip), tls: None };
            let mut headers = HeaderMap::new();
            add_forwarded(&mut headers, &peer, Some(&HeaderValue::from_static("a:80")));
            assert_eq!(all(&headers, "forwarded"), [expected]);
        }
    }

    #[test]
    fn a_name_with_underscores_does_not_stand_for_another() {
        let mut headers = HeaderMap::new();
        for name in ["x_forwarded_for", "x-forwarded_user", "content_length", "x-user", "x_user", "api_key"] {
            headers.append(name, HeaderValue::from_static("1"));
        }
        remove_shadows(&mut headers);
        let mut left: Vec<_> = headers.keys().map(HeaderName::as_str).collect();
        left.sort_unstable();
        assert_eq!(left, ["api_key", "x-user"]);
    }

    #[test]
    fn ids_and_traces_are_kept_if_well_formed_and_made_otherwise() {
        const TRACE: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        let headers = prepared(&[("x-request-id", "order-7"), ("traceparent", TRACE)], None);
        assert_eq!(all(&headers, "x-request-id"), ["order-7"]);
        assert_eq!(all(&headers, "traceparent"), [TRACE]);
        let later: &'static str = (TRACE.replacen("00", "01", 1) + "-more").leak();
        let headers = prepared(&[("traceparent", later), ("tracestate", "a=1")], None);
        assert_eq!(
            (all(&headers, "traceparent"), all(&headers, "tracestate")),
            (vec![TRACE.into()], vec!["a=1".into()])
        );
        let headers = prepared(&[("x-request-id", "a b\"<"), ("traceparent", "00-zz")], None);
        let id = all(&headers, "x-request-id").remove(0);
        assert_eq!(id, "0000000000000abc0000000000000abc");
        assert_eq!(all(&headers, "traceparent"), [format!("00-{id}-0000000000000abc-01")]);
    }
}
