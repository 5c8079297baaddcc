//! Tests route policies. This file has the helpers that the modules share.

mod access;
mod compress;
mod cors;
mod errors;
mod headers;
mod limits;
mod requests;

use crate::harness::upstream::{Gateway, Message, Peer, Upstream, yaml};

/// Starts an echo server behind a gateway whose only route has `policy`. `rest` is appended to the document.
fn gateway_with_policy(policy: &str, rest: &str) -> (Gateway, Upstream) {
    let upstream = Upstream::echo();
    (Gateway::start(&yaml(&document_with_policy(&upstream, policy, rest))), upstream)
}

fn document_with_policy(upstream: &Upstream, policy: &str, rest: &str) -> String {
    format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ api: {{ endpoints: [{{ address: '{}' }}] }} }}
routes: [{{ name: a, match: {{ methods: [GET, POST, PUT, HEAD] }}, service: api, policies: [p] }}]
policies: {{ p: {policy} }}
{rest}",
        upstream.address
    )
}

/// Sends a GET with the extra header `lines`, each terminated by CRLF, and returns the response.
fn get_with_headers(client: &mut Peer, path: &str, lines: &str) -> Message {
    client.send(&format!("GET {path} HTTP/1.1\r\nHost: gate.example\r\n{lines}\r\n"));
    client.response()
}

/// Starts an endpoint that responds with the CRLF-terminated header lines in `head`, and `body`.
fn fixed_response(head: &'static str, body: &'static str) -> Upstream {
    Upstream::start(move |mut peer| {
        while let Some(request) = peer.request() {
            peer.send(&format!("HTTP/1.1 200 OK\r\n{head}Content-Length: {}\r\n\r\n", body.len()));
            if !request.start.starts_with("HEAD") {
                peer.send(body);
            }
        }
    })
}
