//! Tests the `server_names` of listeners and the `subject_alt_names` of services.

use std::{fs, io::Read, sync::Arc};

use gogate::config::{check, document::Document};
use serde_json::json;
use tokio_rustls::rustls::{ClientConfig, HandshakeKind};

use super::tls::{TlsFixture, connect, get};
use crate::{
    admin::certificates::Authority,
    harness::{
        TestCluster, json,
        upstream::{Gateway, yaml},
    },
};

/// Returns a document whose listener has the default certificate `a`, and these entries in `server_names`.
fn with_names(site: &TlsFixture, names: &str) -> String {
    site.document_text("").replace("[a, b] }", &format!("[a] }}, server_names: {{ {names} }}"))
}

/// Returns a document in which only `b.example` requires a client certificate, from `ca`.
fn with_client_ca(site: &TlsFixture, ca: &Authority) -> Document {
    let keys = format!("certificates: [b], client_auth: required, client_ca_file: '{}'", ca.file());
    yaml(&with_names(site, &format!("b.example: {{ {keys} }}")))
}

#[test]
fn an_isolated_name_shares_no_connection_with_other_names() {
    let site = TlsFixture::new();
    site.ca.issue("b", "*.w.example", false);
    let names = "'*.w.example': { certificates: [b] }, own.w.example: { certificates: [b], isolated: true }";
    let gateway = Gateway::start(&yaml(&with_names(&site, names)));
    let mut client = ClientConfig::clone(&site.client_config(None));
    client.max_fragment_size = Some(64);
    for (server_name, host, status) in [
        ("own.w.example", "OWN.w.example:443", 200),
        ("own.w.example", "x.w.example", 421),
        ("own.w.example", "a.example", 421),
        ("x.w.example", "own.w.example", 421),
        ("x.w.example", "a.example", 200),
        ("a.example", "x.w.example", 200),
    ] {
        let mut connection = connect(gateway.address(), &Arc::new(client.clone()), server_name);
        assert_eq!(get(&mut connection, host).0, status, "{server_name} {host}");
    }
    assert_eq!(gateway.client().get("/").status(), 400, "plain HTTP gets an explanation");
}

#[test]
fn a_host_with_client_auth_is_reachable_only_with_a_certificate() {
    let site = TlsFixture::new();
    let gateway = Gateway::start(&with_client_ca(&site, &site.ca));
    let (anonymous, known) = (site.client_config(None), site.client_config(Some("a")));
    for kind in [HandshakeKind::Full, HandshakeKind::Resumed] {
        let mut client = connect(gateway.address(), &known, "b.example");
        assert!(get(&mut client, "b.example").1.contains("Subject=\"CN=a\""));
        assert_eq!(client.0.get_ref().conn.handshake_kind(), Some(kind));
    }
    let refusal = connect(gateway.address(), &anonymous, "b.example").0.read(&mut [0]).unwrap_err();
    assert!(refusal.to_string().contains("CertificateRequired"), "{refusal}");
    let mut without_sni = ClientConfig::clone(&site.client_config(None));
    without_sni.enable_sni = false;
    for config in [anonymous, Arc::new(without_sni)] {
        for (host, status) in [("a.example", 200), ("b.example", 421), ("B.Example.:443", 421)] {
            assert_eq!(get(&mut connect(gateway.address(), &config, "a.example"), host).0, status, "{host}");
        }
    }
}

#[test]
fn an_open_connection_is_refused_only_after_its_client_ca_changes() {
    let site = TlsFixture::new();
    let gateway = Gateway::start(&with_client_ca(&site, &site.ca));
    let mut client = connect(gateway.address(), &site.client_config(Some("a")), "b.example");
    for (ca, status) in [(&site.ca, 200), (&site.ca, 200), (&Authority::new(site.folder.path(), "new"), 421)]
    {
        gateway.publish(&with_client_ca(&site, ca));
        assert_eq!(get(&mut client, "b.example").0, status);
    }
}

#[test]
fn an_open_connection_survives_another_ca_file_that_still_accepts_its_client() {
    let site = TlsFixture::new();
    let (other, both) = (Authority::new(site.folder.path(), "new"), site.folder.path().join("both.pem"));
    fs::write(&both, [site.ca.file(), other.file()].map(|file| fs::read_to_string(file).unwrap()).concat())
        .unwrap();
    let keys = format!("certificates: [b], client_auth: required, client_ca_file: '{}'", both.display());
    let gateway = Gateway::start(&with_client_ca(&site, &site.ca));
    let mut client = connect(gateway.address(), &site.client_config(Some("a")), "b.example");
    assert_eq!(get(&mut client, "b.example").0, 200);
    gateway.publish(&yaml(&with_names(&site, &format!("b.example: {{ {keys} }}"))));
    assert_eq!(get(&mut client, "b.example").0, 200);
    gateway.publish(&with_client_ca(&site, &other));
    assert_eq!(get(&mut client, "b.example").0, 421);
}

#[test]
fn one_port_terminates_some_names_and_passes_others_through() {
    let site = TlsFixture::new();
    let inner =
        Gateway::start(&yaml(&site.document_text("").replace("service: s", "respond: { body: inner }")));
    let names =
        "b.example: { passthrough: true, service: inner }, a.example: { certificates: [a], service: s }";
    let service = format!("services: {{ inner: {{ endpoints: ['{}'] }},", inner.address());
    let http = with_names(&site, names).replace("services: {", &service);
    let streams = http.replace("routes:", "#");
    let tcp = streams.replace("tls: { certificates: [a] }", "tls: {}, protocol: tcp, split: [{ weight: 1 }]");
    let passthrough = streams.replace("tls: { certificates: [a] }", "protocol: tls_passthrough");
    for text in [http, tcp, passthrough] {
        let gateway = Gateway::start(&yaml(&text));
        let body = |name| get(&mut connect(gateway.address(), &site.client_config(None), name), "h").1;
        assert_eq!(body("b.example"), "inner");
        assert_eq!(body("a.example").to_lowercase(), "get / http/1.1\nhost: h\n\n");
    }
}

#[test]
fn contradictory_server_names_are_rejected() {
    let site = TlsFixture::new();
    for (names, expected) in [
        ("x.test: { passthrough: true }", "`service` is missing"),
        ("x.test: { passthrough: true, service: s, client_auth: required }", "TLS is not terminated"),
        ("x.test: { client_auth: required }", "`client_ca_file` is missing"),
        ("x.test: { client_ca_file: ca.pem }", "clients are not asked"),
        ("x.test: { certificates: [c] }", "there is no certificate"),
        ("x.test: { split: [{ service: t, weight: 1 }] }", "there is no service"),
        ("x.test: { service: s, split: [{ weight: 1 }] }", "`service` and `split`"),
        ("x.test: {}, X.test: {}", "`x.test` is there already"),
    ] {
        let problems = check::document(&with_names(&site, names)).unwrap_err();
        assert!(problems.len() == 1 && problems[0].problem.starts_with(expected), "{names}: {problems:?}");
    }
}

#[test]
fn a_thousand_certificates_and_a_client_ca_come_from_stored_secrets() {
    let (site, cluster) = (TlsFixture::new(), TestCluster::start(1));
    let (cert, key) = site.ca.issue("b", "*.w.example", false);
    for (name, file) in [("cert", cert), ("key", key), ("ca", site.ca.file())] {
        assert_eq!(
            json(cluster.admin(0), "PUT", &format!("/v1/secrets/{name}"), &fs::read_to_string(file).unwrap())
                .0,
            200
        );
    }
    let (mut certificates, mut names) = (json!({}), json!({}));
    for host in (0..1000).map(|index| format!("h{index}.w.example")) {
        certificates[&host] = json!({ "cert": "${secret:cert}", "key": "${secret:key}" });
        names[&host] =
            json!({ "certificates": [host], "client_auth": "required", "client_ca_file": "${secret:ca}" });
    }
    let listeners = json!({ "web": { "address": cluster.web(0), "tls": {}, "server_names": names } });
    let routes = json!([{ "name": "all", "respond": {} }]);
    cluster.apply(
        0,
        &json!({ "certificates": certificates, "listeners": listeners, "routes": routes }).to_string(),
    );
    let mut client = connect(cluster.web(0), &site.client_config(Some("a")), "h999.w.example");
    assert_eq!(get(&mut client, "h999.w.example").0, 200);
}

#[test]
fn an_endpoint_needs_a_trusted_certificate_with_one_of_the_alternative_names() {
    let site = TlsFixture::new();
    let mut certificate = rcgen::CertificateParams::new(["a.example".to_owned()]).unwrap();
    certificate.subject_alt_names.push(rcgen::SanType::URI("spiffe://test/a".try_into().unwrap()));
    site.ca.sign("a", &certificate);
    let (inner, other_ca) = (Gateway::start(&site.document("")), Authority::new(site.folder.path(), "other"));
    for (ca, server_name, names, status) in [
        (&site.ca, "x.example", "y.example, a.example", 200),
        (&site.ca, "x.example", "'spiffe://test/a'", 200),
        (&site.ca, "a.example", "y.example, 'spiffe://test/b'", 502),
        (&other_ca, "a.example", "a.example", 502),
    ] {
        let gateway = Gateway::start(&yaml(&format!("listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ s: {{ endpoints: ['{}'], tls: {{ ca_file: '{}', server_name: {server_name}, subject_alt_names: [{names}] }} }} }}
routes: [{{ name: all, service: s }}]", inner.address(), ca.file())));
        assert_eq!(gateway.client().get("/").status(), status, "{names}");
    }
}
