//! Tests which stored certificate a handshake gets, and how the leader schedules orders.

use std::{fs, os::unix::fs::MetadataExt};

use serde_json::json;

use super::{AcmeFixture, HOST, TIMEOUT, served_certificate};
use crate::harness::{eventually, get};

fn declare(site: &AcmeFixture, certificates: &[(&str, &str)]) {
    let entry = |(name, domains): &(&str, &str)| {
        format!("  {name}: {{ acme: {{ domains: [{domains}], directory: '{}' }} }}\n", site.ca.directory())
    };
    let names: Vec<&str> = certificates.iter().map(|(name, _)| *name).collect();
    site.apply_tls(
        &format!("certificates: {names:?}"),
        "",
        &format!("certificates:\n{}", certificates.iter().map(entry).collect::<String>()),
    );
}

#[test]
fn renaming_or_splitting_a_certificate_keeps_it_in_service() {
    let (mut site, both) = (AcmeFixture::start(1), format!("{HOST}, www.example.com"));
    declare(&site, &[("a", &both)]);
    site.await_state("active");
    let first = site.served_certificate(0);
    declare(&site, &[("a", "www.example.com")]);
    site.await_state("active");
    site.ca.state().is_down = true;
    declare(&site, &[("a", "www.example.com"), ("b", HOST)]);
    assert_eq!(site.served_certificate(0), first);
    site.restart(0);
    assert_eq!(site.served_certificate(0), first);
    declare(&site, &[("renamed", &both)]);
    site.await_state("active");
    assert_eq!((site.served_certificate(0), site.ca.request_count("/new-order")), (first, 2));
}

#[test]
fn a_host_keeps_its_certificate_while_a_wildcard_is_not_issued() {
    let mut site = AcmeFixture::start(1);
    site.apply("", "");
    site.await_state("active");
    let (first, ca) = (site.served_certificate(0), format!("directory: '{}'", site.ca.directory()));
    site.ca.state().is_down = true;
    let wildcard = format!(
        "certificates: {{ all: {{ acme: {{ domains: ['*.example.com'], {ca}, dns: {{ command: /none }} }} }} }}"
    );
    site.apply_tls(&format!("certificates: [all], acme: {{ {ca} }}"), "", &wildcard);
    site.restart(0);
    assert_eq!(site.served_certificate(0), first);
}

#[test]
fn a_wildcard_route_covers_its_hosts_and_an_expired_certificate_is_skipped() {
    let (site, key) =
        (AcmeFixture::start(1), rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
    let mut params = rcgen::CertificateParams::new([HOST.to_owned()]).unwrap();
    params.not_after = rcgen::date_time_ymd(2001, 1, 1);
    let expired = json!({ "cert": params.self_signed(&key).unwrap().pem(), "key": key.serialize_pem() });
    let route = ", { name: all, match: { host: '*.example.com' }, respond: {} }";
    site.apply_tls(
        "certificates: [old], acme: { directory: internal }",
        route,
        &format!("certificates: {{ old: {expired} }}"),
    );
    assert_eq!(site.await_state("active")["name"], "*.example.com");
    assert!(site.served_certificate(0).issuer.contains("internal CA"));
    assert!(
        !get(site.cluster.admin(0), "/v1/certificates")
            .unwrap()
            .json()
            .as_array()
            .unwrap()
            .iter()
            .any(|one| one["name"] == HOST)
    );
}

#[test]
fn stalled_orders_block_neither_other_hosts_nor_a_requested_renewal() {
    let site = AcmeFixture::start(1);
    site.ca.state().stalls = Some("/order/0");
    site.apply("", "");
    site.await_requests("/order/0", 1);
    assert_eq!(site.request_renewal(0).0, 200);
    site.ca.state().stalls = Some("/order");
    let routes: String = (0..20)
        .map(|n| format!(", {{ name: r{n}, match: {{ host: h{n}.example.com }}, respond: {{}} }}"))
        .collect();
    site.apply("", &routes);
    site.await_requests("/new-order", 22);
}

#[test]
fn a_restarted_node_logs_why_a_certificate_is_missing() {
    let mut site = AcmeFixture::start(1);
    site.ca.state().refuses = Some((429, "rateLimited", 3600));
    site.apply("", "");
    site.await_state("failing");
    site.restart(0);
    site.cluster.await_log(0, &["the latest certificate order failed", "it is rateLimited"], 1);
}

#[test]
fn an_rsa_certificate_for_an_address_is_served_without_sni_and_can_be_exported() {
    let site = AcmeFixture::start(1);
    let declared = "certificates:\n  a: { acme: { domains: [127.0.0.1], key_type: rsa-2048, directory: internal } }\n  \
                    b: { acme: { domains: [b.test], directory: internal } }";
    site.apply_tls("certificates: [b, a]", "", declared);
    site.await_state("active");
    let (_, root, _) = site.cluster.cli(None, &["certificate", "root"]);
    let served = eventually(TIMEOUT, "the address is covered", || {
        served_certificate(site.secure[0], "127.0.0.1", Some(&root))
    });
    let dir = site.cluster.dir.path().join("mail");
    let export =
        |name: &str| site.cluster.cli(None, &["certificate", "export", name, "--dir", dir.to_str().unwrap()]);
    assert!(export("a").1.contains("true") && export("a").1.contains("false"));
    let [chain, key] =
        ["fullchain.pem", "privkey.pem"].map(|file| fs::read_to_string(dir.join(file)).unwrap());
    assert_eq!(gogate::config::pem::certificates(&chain).unwrap()[0].to_vec(), served.der);
    assert_eq!(rcgen::KeyPair::from_pem(&key).unwrap().algorithm(), &rcgen::PKCS_RSA_SHA256);
    assert_eq!(fs::metadata(dir.join("privkey.pem")).unwrap().mode() & 0o777, 0o600);
    site.apply_tls(
        "certificates: [a]",
        "",
        &format!("certificates: {{ a: {} }}", json!({ "cert": chain, "key": key })),
    );
    assert!(export("a").2.contains("is not ordered by gogate"));
}
