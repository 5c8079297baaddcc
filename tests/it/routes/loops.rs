//! Tests routes that lead back to the gateway.

use std::io::Write;

use serde_json::json;

use crate::harness::{
    TestCluster, TestService, call, free_address, get,
    paced::app_document,
    upstream::{Gateway, Peer, yaml},
};

#[test]
fn request_that_returns_to_the_gateway_ends_with_508() {
    let (cluster, app) = (TestCluster::start(1), TestService::start("app"));
    let listeners = json!({ "web": { "address": "127.0.0.1:0" } });
    cluster.apply(0, &json!({ "listeners": listeners }).to_string());
    let address = cluster.web(0);
    let document = json!({
        "listeners": listeners,
        "services": { "itself": { "endpoints": [address] }, "app": { "endpoints": [app.address] } },
        "policies": {
            "auth": { "forward_auth": { "service": "itself", "path": "/auth" } },
            "pages": { "error_service": { "service": "itself", "path": "/pages", "statuses": ["404"] } },
        },
        "routes": [
            { "name": "app", "match": { "path": "/app" }, "service": "app" },
            { "name": "auth", "match": { "path": "/auth" }, "service": "app", "policies": ["auth"] },
            { "name": "pages", "match": { "path": "/pages" }, "respond": { "status": 404 }, "policies": ["pages"] },
            { "name": "loop", "service": "itself" },
        ],
    });
    cluster.apply(0, &document.to_string());
    let response = get(address, "/").unwrap();
    assert_eq!(response.status, 508);
    assert!(response.text().contains("leads back to the gateway"), "{}", response.text());
    assert!(get(address, "/auth").unwrap().status >= 500);
    assert_eq!(get(address, "/pages").unwrap().status, 404);

    let chain = [("X-Request-ID", "one"), ("CDN-Loop", "cloudflare, gogate, gogate")];
    assert_eq!(call(address, "GET", "/app", &chain, "").unwrap().text(), "app");
}

#[test]
fn no_policy_multiplies_the_requests_of_a_loop() {
    for (policy, route) in [
        ("request_headers: { remove: [X-Request-ID] }", ""),
        ("request_headers: { remove: [X-Request-ID, CDN-Loop] }", ""),
        ("error_service: { service: app, statuses: ['500-599'] }", ""),
        ("body_limit: 1KiB", "retries: { attempts: 3, on: ['508'], backoff: 0ms },"),
    ] {
        let gateway = Gateway::start(&app_document(&[], "", ""));
        gateway.publish(&yaml(&format!(
            "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ app: {{ endpoints: ['{}'] }} }}
policies: {{ own: {{ {policy} }} }}
routes: [{{ {route} name: app, service: app, policies: [own] }}]",
            gateway.address()
        )));
        assert_eq!(gateway.client().get("/").status(), 508, "{policy}");
        let requests: u64 = gateway.runtime.block_on(gateway.proxy.traffic()).requests.values().sum();
        assert!(requests <= 24, "{requests} requests with {policy}");
    }
}

#[test]
fn a_stream_that_returns_through_another_listener_is_refused() {
    let [first, second] = [free_address(), free_address()];
    let gateway = Gateway::start(&yaml(&format!(
        "listeners:
  web: {{ address: '{first}', protocol: tcp, service: to-second }}
  second: {{ address: '{second}', protocol: tcp, service: to-first }}
services: {{ to-first: {{ endpoints: ['{first}'] }}, to-second: {{ endpoints: ['{second}'] }} }}"
    )));
    assert!(Peer::connect(first).is_closed());
    gateway.await_metric("gogate_rejections_total{reason=\"loop_detected\"} 1");
}

#[test]
fn a_stream_that_returns_to_its_listener_is_refused() {
    let hello = crate::https::tls_passthrough::client_hello(Some("app.test"), 1 << 14);
    for listener in ["protocol: tcp, service: app", "protocol: tls_passthrough, sni: { app.test: app }"] {
        let document = |endpoints: &str| {
            yaml(&format!(
                "listeners: {{ web: {{ address: '127.0.0.1:0', {listener} }} }}\nservices: {{ app: {{ endpoints: [{endpoints}] }} }}"
            ))
        };
        let gateway = Gateway::start(&document(""));
        gateway.publish(&document(&format!("'{}'", gateway.address())));
        let mut client = gateway.client();
        client.0.get_mut().write_all(&hello).unwrap();
        assert!(client.is_closed(), "{listener}");
        gateway.await_metric("gogate_rejections_total{reason=\"loop_detected\"} 1");
    }
}
