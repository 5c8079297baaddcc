//! Tests behaviour that browsers depend on: CORS preflights, shared sticky cookies and readable error
//! responses.

use std::{
    collections::BTreeSet,
    io::{Read, Write},
    time::Duration,
};

use crate::{
    authentication::keys_and_passwords::{gateway_with_policy, get_with_headers},
    harness::upstream::{Gateway, Message, Upstream, yaml},
};

fn send(gateway: &Gateway, start: &str, lines: &str) -> Message {
    let mut client = gateway.client();
    client.send(&format!("{start} HTTP/1.1\r\nHost: gate.example\r\n{lines}\r\n"));
    client.response()
}

fn preflight_headers(origin: &str, fields: &str) -> String {
    format!(
        "Origin: {origin}\r\nAccess-Control-Request-Method: PUT\r\nAccess-Control-Request-Headers: {fields}\r\n"
    )
}

/// Starts a gateway with one route per API version, plus `more` unrelated routes. Versions 2 and 3 each allow
/// one CORS origin, and version 1 allows none.
fn versioned_api(more: usize) -> (Gateway, Upstream) {
    let echo = Upstream::echo();
    let route = |number| {
        format!(
            "  - {{ name: t{number}, match: {{ headers: {{ X-Version: 't{number}' }} }}, service: api }}\n"
        )
    };
    let document = yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ api: {{ endpoints: ['{}'] }} }}
policies:
  a: {{ cors: {{ allowed_origins: ['https://a.example'] }} }}
  b: {{ cors: {{ allowed_origins: ['https://b.example'] }} }}
routes:
{}  - {{ name: v2, match: {{ headers: {{ X-Version: '2' }} }}, service: api, policies: [a] }}
  - {{ name: v3, match: {{ headers: {{ X-Version: '3' }} }}, service: api, policies: [b] }}
  - {{ name: web, match: {{ headers: {{ Content-Type: application/grpc-web }} }}, service: api, policies: [a] }}
  - {{ name: v1, service: api }}",
        echo.address,
        (0..more).map(route).collect::<String>()
    ));
    (Gateway::start(&document), echo)
}

#[test]
fn preflight_matches_a_route_by_header_names() {
    for more in [0, 20] {
        let (gateway, _echo) = versioned_api(more);
        for origin in ["https://a.example", "https://b.example"] {
            let response = send(&gateway, "OPTIONS /", &preflight_headers(origin, "x-other, X-Version"));
            assert_eq!(
                (response.status(), response.field("access-control-allow-origin")),
                (204, Some(origin))
            );
            // The browser must not cache this CORS preflight, otherwise it would also allow a PUT without
            // `X-Version`, which matches another route.
            assert_eq!(response.field("access-control-max-age"), Some("0"));
        }
        for lines in [
            preflight_headers("https://a.example", "x-other"),
            preflight_headers("https://c.example", "x-version"),
        ] {
            let response = send(&gateway, "OPTIONS /", &lines);
            assert!(
                response.text().starts_with("OPTIONS / "),
                "the preflight is forwarded to version 1: {response:?}"
            );
        }
    }
}

#[test]
fn preflight_for_one_route_does_not_authorize_another() {
    for more in [0, 20] {
        let (gateway, _echo) = versioned_api(more);
        for (origin, lines, status) in [
            ("https://a.example", "X-Version: 2\r\n", 200),
            ("https://a.example", "X-Version: 1\r\n", 403),
            ("https://a.example", "X-Version: 3\r\n", 403),
            ("https://a.example", "X-Version: t1\r\n", 403),
            ("https://a.example", "X-Version: 1\r\nX-Forwarded-Host: a.example\r\n", 403),
            ("https://a.example", "Content-Type: application/json\r\n", 403),
            ("https://a.example", "Content-Type: text/plain; a=\"\"\r\n", 403),
            ("https://c.example", "X-Version: 2\r\n", 403),
            // Browsers send the following requests without a preflight.
            ("http://gate.example", "X-Version: 1\r\n", 200),
            ("https://a.example", "Content-Type: application/x-www-form-urlencoded\r\n", 200),
            ("https://a.example", "", 200),
        ] {
            let response = send(&gateway, "POST /", &format!("Origin: {origin}\r\n{lines}"));
            assert_eq!(response.status(), status, "{origin} {lines}");
        }
    }
}

#[test]
fn cors_wildcards_also_work_with_credentials() {
    let (gateway, _echo) = gateway_with_policy(
        "cors: { allowed_origins: ['https://a.example'], credentials: true,
                 allowed_headers: ['*'], allowed_methods: ['*'], exposed_headers: ['*'] }",
    );
    let response =
        send(&gateway, "OPTIONS /", &preflight_headers("https://a.example", "authorization,x-own"));
    let allowed =
        ["methods", "headers", "origin"].map(|what| response.field(&format!("access-control-allow-{what}")));
    assert_eq!(allowed, ["PUT", "authorization,x-own", "https://a.example"].map(Some));
    let response = send(&gateway, "OPTIONS /", &preflight_headers("https://b.example", "x-own"));
    assert!(!response.fields.iter().any(|(name, _)| name.starts_with("access-control-")), "{response:?}");
    let response = send(&gateway, "GET /", "Origin: https://a.example\r\n");
    assert!(response.field("access-control-expose-headers").unwrap().contains("via"), "{response:?}");
}

#[test]
fn two_services_of_one_site_share_a_sticky_cookie() {
    let servers = ["1", "2", "3", "4", "5", "6"].map(|name| {
        crate::authentication::keys_and_passwords::auth_service(move |_| {
            format!("HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\n{name}")
        })
    });
    let document = |shop: &[Upstream]| {
        let list = |servers: &[Upstream]| {
            servers.iter().map(|server| server.address.to_string()).collect::<Vec<_>>()
        };
        yaml(&format!(
            "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services:
  shop: {{ endpoints: {:?}, sticky: {{ cookie: sid }} }}
  cart: {{ endpoints: {:?}, sticky: {{ cookie: sid }} }}
routes: [{{ name: shop, service: shop }}, {{ name: cart, match: {{ path: /cart }}, service: cart }}]",
            list(shop),
            list(&servers[4..])
        ))
    };
    let gateway = Gateway::start(&document(&servers[..2]));
    let (mut client, mut cookie, mut carts) = (gateway.client(), String::new(), BTreeSet::new());
    for round in 0..6 {
        // Replace the shop's endpoints. The client must stay on the same cart endpoint.
        gateway.publish(&document(&servers[round % 2 * 2..][..2]));
        let mut shops = BTreeSet::new();
        for turn in 0..8 {
            let (path, served) = if turn % 2 == 0 { ("/", &mut shops) } else { ("/cart", &mut carts) };
            let response = get_with_headers(&mut client, path, &format!("Cookie: {cookie}\r\n"));
            served.insert(response.text());
            if let Some(set) = response.field("set-cookie") {
                cookie = set.split(';').next().unwrap().to_owned();
            }
        }
        assert_eq!((shops.len(), carts.len(), cookie.split('.').count()), (1, 1, 2), "{cookie}");
    }
}

#[test]
fn client_that_uploads_before_reading_receives_the_413() {
    const UPLOAD_CHUNKS: usize = 12;
    let (gateway, _echo) = gateway_with_policy("body_limit: 1KiB");
    let mut client = gateway.client();
    client.send(&format!(
        "POST / HTTP/1.1\r\nHost: gate.example\r\nContent-Length: {}\r\n\r\n",
        UPLOAD_CHUNKS << 16
    ));
    for _ in 0..UPLOAD_CHUNKS {
        // Simulate a slow link, so that the client is still uploading long after the gateway has sent the
        // 413.
        std::thread::sleep(Duration::from_millis(200));
        client.0.get_mut().write_all(&vec![0; 1 << 16]).unwrap();
    }
    assert_eq!(client.response().status(), 413);
}

#[test]
fn http2_tolerates_a_burst_of_cancellations_but_not_a_flood() {
    const HEADERS_FRAME_TYPE: u8 = 1;
    let (gateway, _echo) = gateway_with_policy("body_limit: 1KiB");
    let frame = |kind: u8, flags: u8, stream: u32, payload: &[u8]| {
        [&[0, 0, u8::try_from(payload.len()).unwrap(), kind, flags][..], &stream.to_be_bytes()[..], payload]
            .concat()
    };
    let send = |cancelled: u32, headers: &[u8]| {
        let get =
            |stream| frame(HEADERS_FRAME_TYPE, 5, stream, &[b"\x82\x86\x84\x01\x01x", headers].concat());
        let mut bytes = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frame(4, 0, 0, b"")].concat();
        for stream in (1..2 * cancelled).step_by(2) {
            bytes.extend([get(stream), frame(3, 0, stream, &[0, 0, 0, 8])].concat());
        }
        bytes.extend(get(2 * cancelled + 1));
        let mut client = gateway.client();
        // The write can fail if the gateway has already closed the connection.
        let _ = client.0.get_mut().write_all(&bytes);
        client
    };
    // A gRPC client cancels every call that misses its deadline, so it may cancel more.
    let deadline = b"\x00\x0cgrpc-timeout\x0350m";
    for (floods, (headers, burst, flood)) in (1..).zip([(&[][..], 100, 1000), (deadline, 2000, 50_000)]) {
        let (mut client, mut head) = (send(burst, headers), [0_u8; 9]);
        while head[3] != HEADERS_FRAME_TYPE || head[5..] != (2 * burst + 1).to_be_bytes() {
            client.0.read_exact(&mut head).unwrap();
            client.0.read_exact(&mut vec![0; usize::from(u16::from_be_bytes([head[1], head[2]]))]).unwrap();
        }
        let _flood = send(flood, headers);
        gateway.await_metric(&format!("gogate_rejections_total{{reason=\"http2_resets\"}} {floods}"));
    }
}

#[test]
fn request_id_is_returned_with_upstream_errors_and_direct_responses() {
    let failing = Upstream::replying("HTTP/1.1 500 No\r\nContent-Length: 0\r\n\r\n");
    let gateway = Gateway::start(&yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ api: {{ endpoints: ['{}'] }} }}
routes:
  - {{ name: api, service: api }}
  - {{ name: own, match: {{ path: /own }}, respond: {{}} }}
  - {{ name: to, match: {{ path: /to }}, redirect: {{ to: /own }} }}",
        failing.address
    )));
    for path in ["/", "/own", "/to"] {
        let response = get_with_headers(&mut gateway.client(), path, "X-Request-ID: |a;b~1\r\n");
        assert_eq!(response.field("x-request-id"), Some("|a;b~1"), "{path}");
    }
}
