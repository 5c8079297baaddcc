//! Tests how gogate addresses the endpoints of an extension, and tracks their health.

use std::net::SocketAddr;

use super::server::{
    Answer, denial, immediately, start_authorizer, start_failing_authorizer, start_processor,
};
use crate::harness::{
    TestCluster,
    upstream::{Gateway, Peer, yaml},
};

/// Starts a gateway whose only route has a policy of this `kind`. `keys` are further keys of the extension's service.
fn start_gateway(kind: &str, extension: SocketAddr, keys: &str) -> Gateway {
    Gateway::start(&yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ app: {{}}, ext: {{ endpoints: ['{extension}'], {keys} }} }}
policies: {{ p: {{ {kind}: {{ service: ext, timeout: 30s }} }} }}
routes: [{{ name: r, service: app, policies: [p] }}]"
    )))
}

#[test]
fn an_expired_deadline_counts_as_a_timeout_of_the_endpoint() {
    const DEADLINE_EXCEEDED: u16 = 4;
    let in_head = start_failing_authorizer(DEADLINE_EXCEEDED);
    let in_trailers = start_authorizer(|_| vec![Answer::End(DEADLINE_EXCEEDED)]);
    for extension in [in_head, in_trailers] {
        let keys = "protocol: h2c, circuit_breaker: { failures: 1, open_for: 1h }";
        let gateway = start_gateway("ext_authz", extension, keys);
        assert_eq!(gateway.client().get("/").status(), 503);
        gateway.await_metric(r#"gogate_rejections_total{reason="extension_timeout"} 1"#);
        gateway.await_metric(&format!(
            r#"gogate_circuit_breaker_state{{service="ext",endpoint="{extension}"}} 2"#
        ));
    }
}

#[test]
fn a_proxy_that_routes_by_host_is_explained_and_then_reached_with_host() {
    let authorizer = start_authorizer(|_| vec![denial(429, &[], ""), Answer::End(0)]);
    let processor = start_processor(|_| vec![immediately(429, ""), Answer::End(0)]);
    for (kind, extension) in [("ext_authz", authorizer), ("ext_proc", processor)] {
        let proxy = Gateway::start(&yaml(&format!(
            "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ s: {{ endpoints: ['{extension}'], protocol: h2c }} }}
routes: [{{ name: r, match: {{ host: ext.example }}, service: s }}]"
        )));
        let cluster = TestCluster::start(1);
        let cases = [("ext", "", 503), ("ext", ", host: 'ext.example:8443'", 429), ("ext.example", "", 429)];
        for (service, keys, status) in cases {
            let document = format!(
                "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ {service}: {{ endpoints: ['{}'], protocol: h2c }} }}
policies: {{ p: {{ {kind}: {{ service: {service}, timeout: 30s{keys} }} }} }}
routes: [{{ name: r, service: {service}, policies: [p] }}]",
                proxy.address()
            );
            cluster.apply(0, &document);
            assert_eq!(Peer::connect(cluster.web(0)).get("/").status(), status, "{kind} {service}{keys}");
        }
        cluster.await_log(0, &["for the host `ext`", "set the policy's `host`"], 1);
    }
}
