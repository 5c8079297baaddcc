//! Validation tests for certificates and listener TLS settings.

use crate::{
    check::tests::{check, valid},
    document::{Certificate, ClientAuth, DnsProvider, TlsVersion},
};

/// A certificate for `a.example` and its key, in PEM, indented for a block.
fn generate_certificate_and_key(is_expired: bool) -> (String, String) {
    let mut params = rcgen::CertificateParams::new(vec!["a.example".to_owned()]).unwrap();
    if is_expired {
        params.not_before = rcgen::date_time_ymd(2001, 1, 1);
        params.not_after = rcgen::date_time_ymd(2002, 1, 1);
    }
    let key = rcgen::KeyPair::generate().unwrap();
    let indented = |text: String| text.lines().map(|line| format!("      {line}\n")).collect::<String>();
    (indented(params.self_signed(&key).unwrap().pem()), indented(key.serialize_pem()))
}

fn document_with_inline_certificate(cert: &str, key: &str) -> String {
    format!("certificates:\n  c:\n    cert: |\n{cert}    key: |\n{key}")
}

#[test]
fn every_key_of_a_listeners_tls_is_read() {
    let document = valid(
        "certificates: { a: { cert_file: a.pem, key_file: a.key } }\n\
         listeners:\n  web: { address: '127.0.0.1:1', tls: { certificates: [a], min_version: 1.3, client_auth: required, client_ca_file: ca.pem } }\n  old: { address: '127.0.0.1:2', tls: { certificates: [a] } }\n",
    );
    let expected = Certificate::Files { cert: "a.pem".into(), key: "a.key".into() };
    assert_eq!(document.certificates["a"], expected);
    let tls = document.listeners["web"].tls.clone().unwrap();
    assert_eq!((tls.certificates, tls.min_version), (vec!["a".to_owned()], TlsVersion::V1_3));
    assert_eq!((tls.client_auth, tls.client_ca_file), (ClientAuth::Required, Some("ca.pem".into())));
    let tls = document.listeners["old"].tls.clone().unwrap();
    assert_eq!((tls.min_version, tls.client_auth), (TlsVersion::V1_2, ClientAuth::None));
}

#[test]
fn listener_tls_requires_declared_certificates_and_consistent_keys() {
    check(
        "certificates: { shop: { cert_file: a, key_file: b } }
listeners:
  a: { address: '127.0.0.1:1', tls: {} }
  b: { address: '127.0.0.1:2', tls: { certificates: [shpo] } }
  c: { address: '127.0.0.1:3', tls: { certificates: [] } }
  d: { address: '127.0.0.1:4', tls: { certificates: [shop], client_auth: required } }
  e: { address: '127.0.0.1:5', tls: { certificates: [shop], client_ca_file: x } }
  f: { address: '127.0.0.1:6', protocol: tls_passthrough, service: s, tls: { certificates: [shop] } }
services: { s: {} }
",
        "f:3: listeners.a.tls: `certificates` is missing (add certificates: with names of some under `certificates`, the default first; or acme: {})
f:4: listeners.b.tls.certificates[0]: there is no certificate `shpo` (did you mean `shop`?)
f:5: listeners.c.tls.certificates: the list is empty, so there is nothing to show a client (name one under `certificates`)
f:6: listeners.d.tls: `client_ca_file` is missing (add client_ca_file: with the CAs whose clients are let in, in PEM)
f:7: listeners.e.tls.client_ca_file: clients are not asked for a certificate (add client_auth: required, or optional)
f:8: listeners.f.tls: `tls_passthrough` leaves TLS to the service (remove it, or protocol: tls_passthrough)",
    );
}

#[test]
fn certificate_and_key_must_both_be_files_or_both_inline() {
    check(
        "certificates:\n  a: {}\n  b: { cert_file: x }\n  c: { cert_file: x, key: y }\n",
        "f:2: certificates.a: neither `cert_file` nor `cert` is there (add cert_file: and key_file: with the paths of two files in PEM)
f:3: certificates.b: a certificate and its key must both be files or both be inline (set `cert_file` and `key_file`, or `cert` and `key`)
f:4: certificates.c: a certificate and its key must both be files or both be inline (set `cert_file` and `key_file`, or `cert` and `key`)",
    );
}

#[test]
fn inline_certificates_are_checked_for_key_mismatch_and_expiry() {
    let ((cert, key), (_, other)) =
        (generate_certificate_and_key(false), generate_certificate_and_key(false));
    let document = valid(&document_with_inline_certificate(&cert, &key));
    assert!(!format!("{document:?}").contains("PRIVATE"), "Debug output must not contain keys");
    check(
        &document_with_inline_certificate(&cert, &other),
        "f:4: certificates.c.cert: the private key does not belong to the certificate",
    );
    let (cert, key) = generate_certificate_and_key(true);
    let (_, warnings) =
        crate::check::document_and_warnings(&document_with_inline_certificate(&cert, &key)).unwrap();
    assert!(warnings[0].message().contains("expired"), "{warnings:?}");
}

#[test]
fn acme_listeners_cover_route_hosts_and_use_the_internal_ca_for_local_names() {
    let document = valid(
        "listeners:
  web: { address: '127.0.0.1:1' }
  secure: { address: '127.0.0.1:2', tls: { acme: {} } }
certificates: { own.example.com: { cert_file: a, key_file: b } }
routes:
  - { name: a, match: { host: Shop.example.com }, respond: {} }
  - { name: b, match: { host: own.example.com }, respond: {} }
  - { name: c, match: { host: '*.app.localhost' }, respond: {} }
  - { name: d, match: { host: 10.0.0.1 }, respond: {} }
  - { name: e, listeners: [web], match: { host: plain.example.com }, respond: {} }
",
    );
    let source = |(name, certificate): (&String, &Certificate)| match certificate {
        Certificate::Acme { acme, .. } => format!("{name} {}", acme.directories()[0]),
        _ => format!("{name} given"),
    };
    assert_eq!(
        document.certificates.iter().map(source).collect::<Vec<_>>(),
        [
            "*.app.localhost internal",
            "own.example.com given",
            "shop.example.com https://acme-v02.api.letsencrypt.org/directory"
        ]
    );
}

#[test]
fn invalid_acme_settings_are_rejected() {
    check(
        "certificates:
  a: { acme: {} }
  b: { acme: { domains: ['*.example.com'] } }
  c: { acme: { domains: [a.example.com, 10.0.0.0/8] } }
  d: { acme: { domains: [d], email: nobody } }
  e: { acme: { domains: [e], directory: 'http://ca.example.com/dir' } }
  f: { acme: { domains: [f], fallback: zerossl } }
  g: { acme: { domains: [g], account: { key_id: k, hmac: '!' } } }
listeners:
  a: { address: '127.0.0.1:1', tls: { acme: { domains: [a] } } }
  b: { address: '127.0.0.1:2', tls: { acme: { directory: internal } } }
  c: { address: '127.0.0.1:3', protocol: tcp, service: s, tls: { acme: {} } }
services: { s: {} }
routes:
  - { name: a, match: { host: a.example.com }, service: s }
  - { name: b, match: { host: '*.example.com' }, service: s }
",
        "f:2: certificates.a.acme: no domain is named (add domains: [shop.example.com])
f:3: certificates.b.acme.domains: CAs issue for `*.example.com` by dns-01 only (set challenge: dns-01 and `dns`, or name each host)
f:4: certificates.c.acme.domains[1]: `10.0.0.0/8` is not a domain (write shop.example.com or \"*.example.com\", without scheme and port)
f:5: certificates.d.acme.email: `nobody` is not an email address (write one such as ops@example.com, or leave it out)
f:6: certificates.e.acme.directory: a CA on another machine is reached by HTTPS (write https://, and set `ca_file` if the system does not trust it)
f:7: certificates.f.acme.fallback: `zerossl` is not a CA (write letsencrypt, letsencrypt-staging, internal, or https://HOST/directory)
f:8: certificates.g.acme.account.hmac: the key is not in base64url (copy it as the CA gave it)
f:10: listeners.a.tls.acme: a route names `*.example.com`, for which CAs issue by dns-01 only (set challenge: dns-01 and `dns`, or name each host)
f:10: listeners.a.tls.acme.domains: a listener orders for the hosts that its routes name (remove it, or declare a certificate with `acme` under `certificates`)
f:11: listeners.b.tls.acme: another listener orders the certificate for `a.example.com` in another way (give both the same `acme`)
f:12: listeners.c.tls.acme: a listener without routes has no hosts to order for (declare a certificate with `acme` and `domains`, and name it in `certificates`)",
    );
}

#[test]
fn dns_01_needs_a_name_server_with_its_key_or_a_command() {
    let document = valid(
        "certificates: { a: { acme: { domains: ['*.example.com'], dns: { server: '::1', key_name: Acme., key: c2VjcmV0 } } } }",
    );
    let Certificate::Acme { acme, .. } = &document.certificates["a"] else { panic!("{document:?}") };
    let Some(DnsProvider::Server(server)) = acme.dns.as_ref().map(|dns| &dns.provider) else {
        panic!("{acme:?}")
    };
    assert_eq!((&*server.address, &*server.key_name, &*server.key()), ("[::1]:53", "acme", &b"secret"[..]));
    assert!(!format!("{document:?}").contains("c2VjcmV0"), "Debug output must not contain keys");
    check(
        "certificates:
  a: { acme: { domains: [a], challenge: dns-01 } }
  b: { acme: { domains: [b], challenge: http-01, dns: { command: /bin/hook } } }
  c: { acme: { domains: [c], dns: { server: ns1 } } }
  d: { acme: { domains: [d], dns: { command: /bin/hook, server: ns1 } } }
  e: { acme: { domains: [e], dns: { server: ns1, key_name: a..b, key: '!' } } }
",
        "f:2: certificates.a.acme: `dns` is missing (add dns: with `provider`, with `server`, `key_name` and `key`, or with `command`)
f:3: certificates.b.acme.dns: http-01 has no use for it (remove it, or `challenge`)
f:4: certificates.c.acme.dns: `key_name` is missing (set `server`, `key_name` and `key` for updates by RFC 2136, or `provider`, or `command`)
f:5: certificates.d.acme.dns.server: this key cannot be combined with `command` (remove it, or `command`)
f:6: certificates.e.acme.dns.key_name: `a..b` is not the name of a key (write it like a domain, as the name server has it)
f:6: certificates.e.acme.dns.key: the key is not in base64 (copy the `secret` from the name server's settings)",
    );
}
