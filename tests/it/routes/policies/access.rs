//! Tests `https_only`, `ip_allow` and `ip_deny`.

use super::{document_with_policy, gateway_with_policy, get_with_headers};
use crate::harness::upstream::{Gateway, Upstream, yaml};

#[test]
fn a_request_in_clear_text_is_redirected_unless_a_trusted_proxy_received_it_by_https() {
    let secure = "X-Forwarded-Proto: https\r\n";
    for (trusted, lines, status) in
        [("127.0.0.1", "", 308), ("127.0.0.1", secure, 200), ("10.0.0.1", secure, 308)]
    {
        let (gateway, _upstream) =
            gateway_with_policy("{ https_only: true }", &format!("trusted_proxies: [{trusted}]"));
        let response = get_with_headers(&mut gateway.client(), "/a%20b?c=d", lines);
        assert_eq!(response.status(), status, "{trusted} {lines}");
        assert_eq!(response.field("location"), (status == 308).then_some("https://gate.example/a%20b?c=d"));
    }
}

#[test]
fn ip_allow_and_ip_deny_filter_clients() {
    let (gateway, _upstream) = gateway_with_policy(
        "{ ip_allow: [10.0.0.0/8], ip_deny: [10.0.0.13] }",
        "trusted_proxies: [127.0.0.1]",
    );
    let mut client = gateway.client();
    for (forwarded_for, status) in
        [("10.0.0.1", 200), ("10.0.0.13", 403), ("192.0.2.1", 403), ("10.0.0.1, 192.0.2.1", 403)]
    {
        let response = get_with_headers(&mut client, "/", &format!("X-Forwarded-For: {forwarded_for}\r\n"));
        assert_eq!(response.status(), status, "{forwarded_for}: {response:?}");
    }
    gateway.await_metric("gogate_rejections_total{reason=\"ip_denied\"} 3");
}

#[test]
fn a_client_must_be_in_every_allow_list_and_in_no_deny_list() {
    let upstream = Upstream::echo();
    let policies = "{ ip_allow: [10.0.0.0/8] }, q: { ip_allow: [10.0.0.0/16], ip_deny: [10.0.0.7] }";
    let document =
        document_with_policy(&upstream, policies, "trusted_proxies: [127.0.0.1]").replace("[p]", "[p, q]");
    let gateway = Gateway::start(&yaml(&document));
    for (address, status) in [("10.0.0.1", 200), ("10.0.0.7", 403), ("10.1.0.1", 403), ("192.0.2.1", 403)] {
        let response =
            get_with_headers(&mut gateway.client(), "/", &format!("X-Forwarded-For: {address}\r\n"));
        assert_eq!(response.status(), status, "{address}");
    }
}

#[test]
fn an_untrusted_peer_cannot_choose_its_address() {
    let (gateway, _upstream) = gateway_with_policy("{ ip_allow: [10.0.0.0/8] }", "");
    assert_eq!(get_with_headers(&mut gateway.client(), "/", "X-Forwarded-For: 10.0.0.1\r\n").status(), 403);
}
