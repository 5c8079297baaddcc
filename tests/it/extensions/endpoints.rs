//! Tests how gogate addresses the endpoints of an extension, and tracks their health.

use std::net::SocketAddr;

use super::server::{Answer, start_authorizer, start_failing_authorizer};
use crate::upstream::{Gateway, yaml};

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
