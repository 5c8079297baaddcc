//! Tests the policies `ext_authz` and `ext_proc`. `tests/e2e/test_extensions.py` runs them against a real gRPC server.

mod authorization;
mod compression;
mod encoding;
mod endpoints;
mod internal_redirects;
mod large_bodies;
mod modes;
mod processing;
pub mod server;

use std::{net::SocketAddr, sync::mpsc};

use gogate::config::{
    check,
    document::{ExtAuthz, ExtProc, PolicyKind},
};

use self::server::{Answer, denial, header_of, immediately, start_authorizer, start_processor};
use crate::harness::upstream::{Gateway, Message, Peer, Upstream, yaml};

/// A service that responds with the request's body, and hands each request to the test.
struct Application {
    address: SocketAddr,
    requests: mpsc::Receiver<Message>,
}

impl Application {
    fn start() -> Self {
        let (sender, requests) = mpsc::channel();
        let upstream = Upstream::start(move |mut peer| {
            while let Some(request) = peer.request() {
                let body = request.text();
                drop(sender.send(request));
                let head = "HTTP/1.1 200 OK\r\nCache-Control: public, max-age=60\r\n";
                peer.send(&format!("{head}Content-Length: {}\r\n\r\n{body}", body.len()));
            }
        });
        Self { address: upstream.address, requests }
    }

    /// Returns the next request. The application hands it over before it responds.
    fn received(&self) -> Option<Message> {
        self.requests.try_recv().ok()
    }
}

/// Starts a gateway whose only route has `route` as its other keys. The extension is the service `ext`.
fn start_gateway(application: SocketAddr, extension: SocketAddr, policies: &str, route: &str) -> Gateway {
    Gateway::start(&yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ app: {{ endpoints: ['{application}'] }}, ext: {{ endpoints: ['{extension}'], protocol: h2c }} }}
policies: {{ {policies} }}
routes: [{{ name: r, service: app, {route} }}]"
    )))
}

/// Sends a request with the extra header `lines`, each terminated by CRLF.
fn send(client: &mut Peer, method_and_target: &str, lines: &str, body: &str) -> Message {
    let length = if body.is_empty() { String::new() } else { format!("Content-Length: {}\r\n", body.len()) };
    client.send(&format!("{method_and_target} HTTP/1.1\r\nHost: shop.test\r\n{lines}{length}\r\n{body}"));
    client.response()
}

#[test]
fn an_extension_needs_a_declared_service_with_http2() {
    for policy in ["ext_authz", "ext_proc"] {
        for (services, problem) in [("ext: {}", "does not use HTTP/2"), ("other: {}", "`ext`")] {
            let document =
                format!("services: {{ {services} }}\npolicies: {{ p: {{ {policy}: {{ service: ext }} }} }}");
            let problems = format!("{:?}", check::document(&document).unwrap_err());
            assert!(problems.contains(problem), "{problems}");
        }
    }
}

#[test]
fn the_constructors_return_the_defaults_of_the_document() {
    let document = yaml(
        "services: { ext: { protocol: h2c } }\npolicies: { p: { ext_authz: { service: ext }, ext_proc: { service: ext } } }",
    );
    let expected =
        [PolicyKind::ExtAuthz(ExtAuthz::new("ext".into())), PolicyKind::ExtProc(ExtProc::new("ext".into()))];
    assert_eq!(document.policies["p"].kinds, expected);
}

#[test]
fn a_client_cannot_forge_envoys_headers() {
    const NAMES: [&str; 3] = ["x-envoy-external-address", "x-envoy-internal", "x_envoy_original_path"];
    let (sender, seen) = mpsc::channel();
    let processor_sender = sender.clone();
    let authorizer = start_authorizer(move |check| {
        let headers = check.attributes.unwrap().request.unwrap().http.unwrap().headers;
        sender.send(NAMES.map(|name| headers.get(name).cloned())).unwrap();
        vec![denial(403, &[], ""), Answer::End(0)]
    });
    let processor = start_processor(move |request| {
        processor_sender.send(NAMES.map(|name| header_of(&request, name))).unwrap();
        vec![immediately(403, "")]
    });
    for (kind, extension) in [("ext_authz", authorizer), ("ext_proc", processor)] {
        let policy = format!("p: {{ {kind}: {{ service: ext }} }}");
        let gateway = start_gateway(Application::start().address, extension, &policy, "policies: [p]");
        for lines in [String::new(), NAMES.map(|name| format!("{name}: 192.0.2.9\r\n")).concat()] {
            send(&mut gateway.client(), "GET /", &lines, "");
            assert_eq!(seen.try_recv().unwrap(), [Some("127.0.0.1".to_owned()), None, None], "{kind}");
        }
    }
}

#[test]
fn a_grpc_client_receives_the_explanation_of_a_refusal() {
    let authorizer = start_authorizer(|_| vec![denial(429, &[], "100% used\n"), Answer::End(0)]);
    let processor = start_processor(|_| vec![immediately(429, "100% used\n")]);
    for (kind, extension) in [("ext_authz", authorizer), ("ext_proc", processor)] {
        let policy = format!("p: {{ grpc_web: true, {kind}: {{ service: ext }} }}");
        let gateway = start_gateway(Application::start().address, extension, &policy, "policies: [p]");
        let response =
            send(&mut gateway.client(), "POST /a.B/C", "Content-Type: application/grpc-web\r\n", "");
        let status = (response.status(), response.field("grpc-status"), response.field("grpc-message"));
        assert_eq!(status, (200, Some("14"), Some("100%25 used%0A")), "{kind}");
        assert!(response.field("content-type").unwrap().starts_with("application/grpc-web"), "{kind}");
    }
}
