//! Tests extensions on a route that passes its requests on to another route.

use std::net::SocketAddr;

use gogate_proto::extensions::ext_authz::OkHttpResponse;

use super::{
    Application,
    compression::{gzip, post, start_uppercasing_processor},
    server::{Answer, allow, allow_with_headers, denial, headers, start_authorizer},
};
use crate::harness::upstream::{Gateway, yaml};

/// Starts a gateway in which `/` has the policy `first`, and is redirected to a route with the policy `next`. That policy
/// limits the body to 9 bytes, and its authorization service denies the body `EVIL`.
fn start_gateway(application: SocketAddr, extension: SocketAddr, first: &str) -> Gateway {
    let authorizer = start_authorizer(|check| {
        if check.attributes.unwrap().request.unwrap().http.unwrap().body == "EVIL" {
            vec![denial(403, &[], ""), Answer::End(0)]
        } else {
            allow_with_headers(&[])
        }
    });
    Gateway::start(&yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services:
  app: {{ endpoints: ['{application}'] }}
  ext: {{ endpoints: ['{extension}'], protocol: h2c }}
  opa: {{ endpoints: ['{authorizer}'], protocol: h2c }}
policies:
  first: {{ {first} }}
  next: {{ ext_authz: {{ service: opa, timeout: 60s, body: 999 }}, body_limit: 9 }}
routes:
  - {{ name: old, match: {{ path: / }}, redirect: {{ to: /new }}, follow_redirect: true, policies: [first] }}
  - {{ name: new, match: {{ path: /new }}, service: app, policies: [next] }}"
    )))
}

#[test]
fn the_next_route_checks_and_forwards_a_body_that_an_extension_has_read() {
    let (application, processor) = (Application::start(), start_uppercasing_processor());
    let authorizer = start_authorizer(|_| allow_with_headers(&[]));
    for (extension, first) in [
        (authorizer, "ext_authz: { service: ext, timeout: 60s, body: 999 }"),
        (processor, "ext_proc: { service: ext, timeout: 60s, request_body: buffered }"),
        (processor, "ext_proc: { service: ext, timeout: 60s, request_body: streamed }"),
    ] {
        let gateway = start_gateway(application.address, extension, first);
        assert_eq!(post(&gateway, "", b"ORDER").text(), "ORDER", "{first}");
        assert_eq!(post(&gateway, "", b"EVIL").status(), 403, "{first}");
        assert_eq!(post(&gateway, "", b"A LONG ORDER").status(), 413, "{first}");
    }
}

#[test]
fn a_decompressed_body_loses_its_encoding_on_the_next_route() {
    let (application, processor) = (Application::start(), start_uppercasing_processor());
    let first = "ext_proc: { service: ext, timeout: 60s, request_body: buffered }";
    let gateway = start_gateway(application.address, processor, first);
    assert_eq!(post(&gateway, "Content-Encoding: gzip\r\n", &gzip("order")).text(), "ORDER");
    assert_eq!(application.received().unwrap().field("content-encoding"), None);
}

#[test]
fn a_cookie_from_the_first_routes_authorization_service_reaches_the_client() {
    let authorizer = start_authorizer(|_| {
        let response_headers_to_add = headers(&[("set-cookie", "session=refreshed")]);
        allow(OkHttpResponse { response_headers_to_add, ..OkHttpResponse::default() })
    });
    let application = Application::start();
    let gateway = start_gateway(application.address, authorizer, "ext_authz: { service: ext, timeout: 60s }");
    assert_eq!(gateway.client().get("/").field("set-cookie"), Some("session=refreshed"));
}
