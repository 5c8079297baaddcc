//! `Upgrade`: WebSocket, and whatever else two ends agree on.
//!
//! Job: decide which protocols a request may ask an endpoint for, judge the endpoint's 101, and carry the tunnel
//! that follows with `relay`. Invariants: until a 101 that was requested, a request with `Upgrade` is a request as
//! any other, and its connection is read as HTTP only; nobody is offered another version of HTTP, which would
//! carry requests past the routes (RFC 9110, section 7.8). Neighbours: `exchange` asks, `http1` hands over,
//! `forward` sees the 101, `reader` keeps what the client sends before there is a response.

use std::{rc::Rc, time::Duration};

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, StatusCode, header, request::Parts, response};

use crate::proxy::{
    exchange::{
        client::Client, forward::UpstreamExchange, record::Record, stream::ClientStream,
        stream_tunnel::StreamRelay,
    },
    head::protocol::{Capabilities, TunnelMechanism},
    net::{
        io::Io,
        relay::{Carried, Relay},
    },
    policy::ResponsePolicies,
    upstream::{SelectedEndpoint, pool::StreamPlace},
    worker::error::ProxyError,
};

const UPGRADE: HeaderValue = HeaderValue::from_static("upgrade");

/// What a WebSocket's key is hashed with (RFC 6455, section 1.3).
const WEBSOCKET_GUID: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

/// The protocols that a request may switch to.
#[derive(Debug)]
pub(crate) struct UpgradeRequest {
    pub(crate) protocols: HeaderValue,
    /// The `Sec-WebSocket-Accept` that belongs to the gateway's own key. None: the key is the client's, who checks it.
    accept: Option<HeaderValue>,
}

/// An endpoint's side of a tunnel.
#[derive(Debug)]
pub(crate) struct Opened {
    /// As the endpoint granted them.
    protocols: HeaderValue,
    endpoint: Io,
    /// What the endpoint sent right behind its 101.
    early: Bytes,
    /// What is held of the endpoint to the tunnel's end.
    exchange: (StreamPlace, SelectedEndpoint),
    idle: Duration,
}

/// A tunnel whose client is told 101.
#[derive(Debug)]
pub(crate) struct Tunnel {
    pub(crate) opened: Opened,
    /// Counts the request at the tunnel's end.
    pub(crate) record: Record,
    /// Holds the places of `max_in_flight` until then.
    pub(crate) policies: Option<Box<ResponsePolicies>>,
}

/// Makes a request for a WebSocket over HTTP/2 (RFC 8441) an upgrade of HTTP/1.1.
pub(crate) fn ask_for_websocket(headers: &mut HeaderMap) {
    ask(headers, HeaderValue::from_static("websocket"));
    if let Ok(key) = HeaderValue::try_from(BASE64.encode(rand::random::<[u8; 16]>())) {
        headers.insert(header::SEC_WEBSOCKET_KEY, key);
    }
}

/// Whether the client waits for a WebSocket on a stream of HTTP/2, which itself has no `Upgrade`.
pub(crate) fn is_on_stream(parts: &Parts) -> bool {
    Capabilities::of(parts.version).tunnels == Some(TunnelMechanism::ExtendedConnect)
        && parts.headers.contains_key(header::UPGRADE)
}

/// The upgrade that is requested of the endpoint. None: the request is as any other.
pub(crate) fn asked(parts: &Parts) -> Option<UpgradeRequest> {
    // Nearly always it is not there.
    if !parts.headers.contains_key(header::UPGRADE) || Capabilities::of(parts.version).tunnels.is_none() {
        return None;
    }
    let connection = parts.headers.get_all(header::CONNECTION);
    if !connection.iter().flat_map(tokens).any(|token| token.eq_ignore_ascii_case(b"upgrade")) {
        return None;
    }
    let offered = |token: &&[u8]| !token.is_empty() && !is_http(token);
    let all = parts.headers.get_all(header::UPGRADE);
    let kept: Vec<&[u8]> = all.iter().flat_map(tokens).filter(offered).collect();
    if kept.is_empty() {
        return None;
    }
    let protocols = HeaderValue::from_bytes(&kept.join(&b", "[..])).ok()?;
    let own_key = parts.headers.get(header::SEC_WEBSOCKET_KEY).filter(|_| is_on_stream(parts));
    Some(UpgradeRequest { protocols, accept: own_key.and_then(accepted) })
}

/// The `Sec-WebSocket-Accept` for a key.
fn accepted(key: &HeaderValue) -> Option<HeaderValue> {
    let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, &[key.as_bytes(), WEBSOCKET_GUID].concat());
    HeaderValue::try_from(BASE64.encode(hash)).ok()
}

pub(crate) fn ask(headers: &mut HeaderMap, protocols: HeaderValue) {
    headers.insert(header::UPGRADE, protocols);
    headers.insert(header::CONNECTION, UPGRADE);
}

/// The endpoint's side after a 101 with these fields. None: nobody requested that.
pub(crate) fn open(
    asked: Option<UpgradeRequest>,
    response: &HeaderMap,
    exchange: UpstreamExchange,
    idle: Duration,
) -> Option<Opened> {
    let UpstreamExchange { pooled, selected } = exchange;
    let protocols = asked.and_then(|asked| granted(response, &asked));
    let opened = protocols.and_then(|protocols| Some((protocols, pooled.into_stream()?)));
    let Some((protocols, (endpoint, early, place))) = opened else {
        selected.gave_no_response(&ProxyError::UpstreamMalformed);
        return None;
    };
    Some(Opened { protocols, endpoint, early, exchange: (place, selected), idle })
}

/// What a 101 grants, if all of it was requested.
fn granted(response: &HeaderMap, asked: &UpgradeRequest) -> Option<HeaderValue> {
    if asked.accept.is_some() && response.get(header::SEC_WEBSOCKET_ACCEPT) != asked.accept.as_ref() {
        return None;
    }
    let mut fields = response.get_all(header::UPGRADE).iter();
    let (Some(granted), None) = (fields.next(), fields.next()) else { return None };
    let was_asked =
        |protocol: &[u8]| tokens(&asked.protocols).any(|asked| asked.eq_ignore_ascii_case(protocol));
    tokens(granted).all(was_asked).then(|| granted.clone())
}

/// Has the cleaned fields of a 101 say what was granted.
pub(crate) fn grant(headers: &mut HeaderMap, opened: &Opened) {
    // RFC 9110, section 8.6: there is no body.
    headers.remove(header::CONTENT_LENGTH);
    ask(headers, opened.protocols.clone());
}

/// Turns a 101 into the 200 that opens a WebSocket over HTTP/2.
pub(crate) fn grant_on_stream(head: &mut response::Parts) {
    head.status = StatusCode::OK;
    for name in [header::UPGRADE, header::CONNECTION, header::SEC_WEBSOCKET_ACCEPT] {
        head.headers.remove(name);
    }
}

/// Carries a tunnel to its end. `first`: what the client sent before it knew of the 101.
pub(crate) async fn carry(client: &Client, io: Io, first: Bytes, tunnel: Box<Tunnel>) {
    let Tunnel { opened, mut record, policies: _policies } = *tunnel;
    let Opened { endpoint, early, exchange, idle, .. } = opened;
    let (worker, listener) = (Rc::clone(&client.worker), Rc::clone(&client.listener));
    let mut relay = Relay::new(worker, listener, Rc::clone(&client.deadline), idle, io, endpoint);
    relay.send_first(first.into());
    relay.send_back_first(early.into());
    let carried = Rc::new(Carried::default());
    relay.count_in(Rc::clone(&carried));
    let ended = relay.run().await;
    if let Err(error) = &ended {
        client.worker.metrics.reject(error.row().reason);
    }
    record.carried(&carried, &ended);
    drop(exchange);
}

/// The same on a stream of HTTP/2.
pub(crate) async fn carry_on_stream(client: &Client, stream: &ClientStream, tunnel: Box<Tunnel>) {
    let Tunnel { opened, mut record, policies: _policies } = *tunnel;
    let Opened { endpoint, early, exchange, idle, .. } = opened;
    let relay = StreamRelay::new(client, stream, &endpoint, early);
    let carried = Rc::clone(&relay.carried);
    let ended = relay.run(idle).await;
    if let Err(error) = &ended {
        client.worker.metrics.reject(error.row().reason);
    }
    record.carried(&carried, &ended);
    drop(exchange);
}

fn tokens(list: &HeaderValue) -> impl Iterator<Item = &[u8]> {
    list.as_bytes().split(|byte| *byte == b',').map(<[u8]>::trim_ascii)
}

/// `h2c`, `HTTP/2.0` and their like.
fn is_http(protocol: &[u8]) -> bool {
    let name = protocol.split(|byte| *byte == b'/').next().unwrap_or(protocol);
    [&b"h2c"[..], b"h2", b"h3", b"http"].iter().any(|http| name.eq_ignore_ascii_case(http))
}

#[cfg(test)]
mod tests {
    use http::{Request, Version};

    use super::*;

    fn asked_for(fields: &[(&str, &str)]) -> Option<String> {
        let mut request = Request::new(());
        for (name, value) in fields {
            let name = header::HeaderName::try_from(*name).unwrap();
            request.headers_mut().append(name, value.parse().unwrap());
        }
        asked(&request.into_parts().0).map(|asked| asked.protocols.to_str().unwrap().to_owned())
    }

    #[test]
    fn an_upgrade_is_asked_for_in_both_fields_and_is_never_to_http() {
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
            assert_eq!(asked_for(fields).as_deref(), expected, "{fields:?}");
        }
        let mut parts = Request::new(()).into_parts().0;
        ask(&mut parts.headers, HeaderValue::from_static("websocket"));
        assert!(asked(&parts).is_some());
        parts.version = Version::HTTP_10;
        assert!(asked(&parts).is_none());
    }

    #[test]
    fn only_what_was_asked_for_is_granted() {
        let asked = UpgradeRequest { protocols: HeaderValue::from_static("chat/2, websocket"), accept: None };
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
            let protocols = crate::proxy::exchange::upgrade::granted(&response, &asked);
            assert_eq!(protocols.is_some(), expected, "{granted:?}");
        }
    }

    #[test]
    fn a_key_of_this_gateway_has_to_be_answered() {
        let (mut parts, ()) = Request::new(()).into_parts();
        parts.version = Version::HTTP_2;
        ask_for_websocket(&mut parts.headers);
        // The pair that RFC 6455 has as its example.
        parts.headers.insert(header::SEC_WEBSOCKET_KEY, "dGhlIHNhbXBsZSBub25jZQ==".parse().unwrap());
        let asked = asked(&parts).unwrap();
        for (accept, expected) in
            [(Some("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="), true), (Some("x"), false), (None, false)]
        {
            let mut response =
                HeaderMap::from_iter([(header::UPGRADE, HeaderValue::from_static("websocket"))]);
            response.extend(
                accept.map(|accept| (header::SEC_WEBSOCKET_ACCEPT, HeaderValue::from_static(accept))),
            );
            assert_eq!(granted(&response, &asked).is_some(), expected, "{accept:?}");
        }
    }
}
