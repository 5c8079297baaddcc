//! Negotiates protocol upgrades, such as WebSocket, and runs the resulting tunnel.
//!
//! A connection is parsed as HTTP until the endpoint sends a 101 for a requested protocol. Upgrades to
//! another HTTP version are never offered, because later requests would bypass routing (RFC 9110, section
//! 7.8).

use std::{pin::pin, rc::Rc, time::Duration};

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use bytes::Bytes;
use gogate_http::{
    head::protocol::{Capabilities, TunnelMechanism},
    memory::{Kind, Reservation},
    net::{
        io::Io,
        relay::{Relay, RelayStats},
    },
    worker::error::ProxyError,
};
use http::{HeaderMap, HeaderValue, StatusCode, header, request::Parts, response};

use super::{forward::UpstreamExchange, stream_tunnel::StreamRelay};
use crate::{
    exchange::{admission::bans::until_banned, client::Client, input::stream::ClientStream, record::Record},
    policy::ResponsePolicies,
    upstream::{SelectedEndpoint, pool::StreamPermit},
};

const UPGRADE: HeaderValue = HeaderValue::from_static("upgrade");

/// The constant that is hashed together with `Sec-WebSocket-Key` (RFC 6455, section 1.3).
const WEBSOCKET_GUID: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

/// The estimated memory of a tunnel on an HTTP/1 connection, apart from data in transit.
const TUNNEL_STATE_BYTES: usize = 2 << 10;

/// The protocols that a request may switch to.
#[derive(Debug)]
pub(crate) struct UpgradeRequest {
    pub(crate) protocols: HeaderValue,
    /// The `Sec-WebSocket-Accept` value that the endpoint must return. It is `None` if the client supplied
    /// `Sec-WebSocket-Key` and verifies the response itself.
    accept: Option<HeaderValue>,
}

/// An endpoint's side of a tunnel.
#[derive(Debug)]
pub(crate) struct UpgradedConnection {
    /// The protocols that the endpoint accepted.
    protocols: HeaderValue,
    endpoint: Io,
    /// The bytes that arrived together with the endpoint's 101 response.
    early: Bytes,
    /// Holds the pool slot and the endpoint's load count until the tunnel ends.
    exchange: (StreamPermit, SelectedEndpoint),
    idle: Duration,
}

/// An accepted upgrade, which is relayed once the client has received the response.
#[derive(Debug)]
pub(crate) struct Tunnel {
    pub(crate) opened: UpgradedConnection,
    /// Logs the request when the tunnel ends.
    pub(crate) record: Record,
    /// Holds the `max_in_flight` permits until the tunnel ends.
    pub(crate) policies: Option<Box<ResponsePolicies>>,
}

/// Converts an HTTP/2 WebSocket request (RFC 8441) into an HTTP/1.1 upgrade.
pub(crate) fn convert_extended_connect(headers: &mut HeaderMap) {
    set_upgrade_headers(headers, HeaderValue::from_static("websocket"));
    if let Ok(key) = HeaderValue::try_from(BASE64.encode(rand::random::<[u8; 16]>())) {
        headers.insert(header::SEC_WEBSOCKET_KEY, key);
    }
}

/// Returns whether this is an HTTP/2 WebSocket request (RFC 8441) that the gateway has converted to an
/// HTTP/1.1 upgrade. HTTP/2 clients cannot send the `Upgrade` header themselves.
pub(crate) fn is_extended_connect(parts: &Parts) -> bool {
    Capabilities::for_http_version(parts.version).tunnels == Some(TunnelMechanism::ExtendedConnect)
        && parts.headers.contains_key(header::UPGRADE)
}

/// Returns the upgrade to request from the endpoint, or `None` for an ordinary request.
pub(crate) fn requested_upgrade(parts: &Parts) -> Option<UpgradeRequest> {
    if !parts.headers.contains_key(header::UPGRADE)
        || Capabilities::for_http_version(parts.version).tunnels.is_none()
    {
        return None;
    }
    let connection = parts.headers.get_all(header::CONNECTION);
    if !connection.iter().flat_map(comma_separated_tokens).any(|token| token.eq_ignore_ascii_case(b"upgrade"))
    {
        return None;
    }
    let offered = |token: &&[u8]| !token.is_empty() && !is_http_version_token(token);
    let all = parts.headers.get_all(header::UPGRADE);
    let allowed: Vec<&[u8]> = all.iter().flat_map(comma_separated_tokens).filter(offered).collect();
    if allowed.is_empty() {
        return None;
    }
    let protocols = HeaderValue::from_bytes(&allowed.join(&b", "[..])).ok()?;
    let own_key = parts.headers.get(header::SEC_WEBSOCKET_KEY).filter(|_| is_extended_connect(parts));
    Some(UpgradeRequest { protocols, accept: own_key.and_then(websocket_accept) })
}

/// Computes `Sec-WebSocket-Accept` for a key.
fn websocket_accept(key: &HeaderValue) -> Option<HeaderValue> {
    let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, &[key.as_bytes(), WEBSOCKET_GUID].concat());
    HeaderValue::try_from(BASE64.encode(hash)).ok()
}

pub(crate) fn set_upgrade_headers(headers: &mut HeaderMap, protocols: HeaderValue) {
    headers.insert(header::UPGRADE, protocols);
    headers.insert(header::CONNECTION, UPGRADE);
}

/// Takes over the endpoint's connection after a 101. Returns `None` if that upgrade was not requested.
pub(crate) fn take_upgraded_connection(
    requested: Option<UpgradeRequest>,
    response: &HeaderMap,
    exchange: UpstreamExchange,
    idle: Duration,
) -> Option<UpgradedConnection> {
    let UpstreamExchange { pooled, selected } = exchange;
    let protocols = requested.and_then(|requested| accepted_protocols(response, &requested));
    let opened = protocols.and_then(|protocols| Some((protocols, pooled.into_stream()?)));
    let Some((protocols, (endpoint, early, slot))) = opened else {
        selected.settle_error(&ProxyError::UpstreamMalformed);
        return None;
    };
    selected.settle_as_announced();
    Some(UpgradedConnection { protocols, endpoint, early, exchange: (slot, selected), idle })
}

/// Returns the protocols of a 101 response, if all of them were requested.
fn accepted_protocols(response: &HeaderMap, requested: &UpgradeRequest) -> Option<HeaderValue> {
    if requested.accept.is_some() && response.get(header::SEC_WEBSOCKET_ACCEPT) != requested.accept.as_ref() {
        return None;
    }
    let mut fields = response.get_all(header::UPGRADE).iter();
    let (Some(granted), None) = (fields.next(), fields.next()) else { return None };
    let was_requested = |protocol: &[u8]| {
        comma_separated_tokens(&requested.protocols).any(|requested| requested.eq_ignore_ascii_case(protocol))
    };
    comma_separated_tokens(granted).all(was_requested).then(|| granted.clone())
}

/// Restores the upgrade headers of a 101 response after hop-by-hop headers have been removed.
pub(crate) fn restore_upgrade_headers(headers: &mut HeaderMap, opened: &UpgradedConnection) {
    // A 1xx response must not have a length (RFC 9110, section 8.6).
    headers.remove(header::CONTENT_LENGTH);
    set_upgrade_headers(headers, opened.protocols.clone());
}

/// Turns a 101 into the 200 that opens a WebSocket over HTTP/2.
pub(crate) fn accept_extended_connect(head: &mut response::Parts) {
    head.status = StatusCode::OK;
    for name in [header::UPGRADE, header::CONNECTION, header::SEC_WEBSOCKET_ACCEPT] {
        head.headers.remove(name);
    }
}

/// Relays a tunnel until it ends. `first` holds the bytes that the client sent before the 101.
pub(crate) async fn relay_tunnel(client: &Client, io: Io, first: Bytes, tunnel: Box<Tunnel>) {
    let Tunnel { opened, mut record, policies: _policies } = *tunnel;
    let is_websocket = opened.protocols.as_bytes().eq_ignore_ascii_case(b"websocket");
    let UpgradedConnection { endpoint, early, exchange, idle, .. } = opened;
    let _memory = Reservation::new(Kind::Connections, TUNNEL_STATE_BYTES);
    let (worker, listener) = (Rc::clone(&client.worker), Rc::clone(&client.listener));
    let mut relay = Relay::new(worker, listener, Rc::clone(&client.deadline), idle, io, endpoint);
    if is_websocket {
        relay.scan_websocket_frames();
    }
    relay.queue_for_endpoint(first.into());
    relay.queue_for_client(early.into());
    let carried = Rc::new(RelayStats::default());
    relay.report_stats_to(Rc::clone(&carried));
    let ended = until_banned(pin!(relay.run()), || client.is_newly_banned()).await;
    // Close the sockets before `exchange` releases its slot in the endpoint's connection limit.
    drop(relay);
    if let Err(error) = &ended {
        client.worker.metrics.count_rejection(error.report_info().reason);
    }
    record.record_tunnel_result(&carried, &ended);
    drop(exchange);
}

/// Relays a tunnel on an HTTP/2 stream until it ends.
pub(crate) async fn relay_http2_tunnel(client: &Client, stream: &ClientStream, tunnel: Box<Tunnel>) {
    let Tunnel { opened, mut record, policies: _policies } = *tunnel;
    let UpgradedConnection { endpoint, early, exchange, idle, .. } = opened;
    let relay = StreamRelay::new(client, stream, &endpoint, early);
    let carried = Rc::clone(&relay.carried);
    let ended = relay.run(idle).await;
    if let Err(error) = &ended {
        client.worker.metrics.count_rejection(error.report_info().reason);
    }
    record.record_tunnel_result(&carried, &ended);
    drop(exchange);
}

fn comma_separated_tokens(list: &HeaderValue) -> impl Iterator<Item = &[u8]> {
    list.as_bytes().split(|byte| *byte == b',').map(<[u8]>::trim_ascii)
}

/// Returns whether an upgrade token names an HTTP version, such as `h2c` or `HTTP/2.0`.
fn is_http_version_token(protocol: &[u8]) -> bool {
    let name = protocol.split(|byte| *byte == b'/').next().unwrap_or(protocol);
    [&b"h2c"[..], b"h2", b"h3", b"http"].iter().any(|http| name.eq_ignore_ascii_case(http))
}

#[cfg(test)]
mod tests {
    use http::{Request, Version};

    use super::*;

    fn requested_protocols(fields: &[(&str, &str)]) -> Option<String> {
        let mut request = Request::new(());
        for (name, value) in fields {
            let name = header::HeaderName::try_from(*name).unwrap();
            request.headers_mut().append(name, value.parse().unwrap());
        }
        requested_upgrade(&request.into_parts().0)
            .map(|requested| requested.protocols.to_str().unwrap().to_owned())
    }

    #[test]
    fn an_upgrade_needs_both_headers_and_excludes_http_versions() {
        for (fields, expected) in [
            (&[("upgrade", "websocket"), ("connection", "Upgrade")][..], Some("websocket")),
            (&[("upgrade", "websocket"), ("connection", "keep-alive, upgrade")], Some("websocket")),
            (&[("upgrade", "a/1,, b"), ("upgrade", "c"), ("connection", "upgrade")], Some("a/1, b, c")),
            (&[("upgrade", "h2c, websocket"), ("connection", "upgrade")], Some("websocket")),
            (&[("upgrade", "H2C"), ("connection", "upgrade, http2-settings")], None),
            (&[("upgrade", "HTTP/2.0"), ("connection", "upgrade")], None),
            (&[("upgrade", "websocket")], None),
            (&[("upgrade", "websocket"), ("connection", "upgrades")], None),
            (&[("upgrade", ""), ("connection", "upgrade")], None),
            (&[("connection", "upgrade")], None),
        ] {
            assert_eq!(requested_protocols(fields).as_deref(), expected, "{fields:?}");
        }
        let mut parts = Request::new(()).into_parts().0;
        set_upgrade_headers(&mut parts.headers, HeaderValue::from_static("websocket"));
        assert!(requested_upgrade(&parts).is_some());
        parts.version = Version::HTTP_10;
        assert!(requested_upgrade(&parts).is_none());
    }

    #[test]
    fn a_101_may_name_only_requested_protocols() {
        let requested =
            UpgradeRequest { protocols: HeaderValue::from_static("chat/2, websocket"), accept: None };
        for (granted, expected) in [
            (Some("WebSocket"), true),
            (Some("chat/2, websocket"), true),
            (Some("chat"), false),
            (Some("websocket, h2c"), false),
            (Some(""), false),
            (None, false),
        ] {
            let mut response = HeaderMap::new();
            response.extend(granted.map(|granted| (header::UPGRADE, HeaderValue::from_static(granted))));
            let protocols = accepted_protocols(&response, &requested);
            assert_eq!(protocols.is_some(), expected, "{granted:?}");
        }
    }

    #[test]
    fn a_generated_websocket_key_requires_the_matching_accept_header() {
        let (mut parts, ()) = Request::new(()).into_parts();
        parts.version = Version::HTTP_2;
        convert_extended_connect(&mut parts.headers);
        // This key and its hash are the example from RFC 6455.
        parts.headers.insert(header::SEC_WEBSOCKET_KEY, "dGhlIHNhbXBsZSBub25jZQ==".parse().unwrap());
        let requested = requested_upgrade(&parts).unwrap();
        for (accept, expected) in
            [(Some("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="), true), (Some("x"), false), (None, false)]
        {
            let mut response =
                HeaderMap::from_iter([(header::UPGRADE, HeaderValue::from_static("websocket"))]);
            response.extend(
                accept.map(|accept| (header::SEC_WEBSOCKET_ACCEPT, HeaderValue::from_static(accept))),
            );
            assert_eq!(accepted_protocols(&response, &requested).is_some(), expected, "{accept:?}");
        }
    }
}
