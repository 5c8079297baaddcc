//! Tests TLS termination and TLS to endpoints: certificate selection, client certificates and reloads.

use std::{
    io::{BufReader, Read, Write},
    net::{SocketAddr, TcpStream},
    sync::Arc,
};

use gogate::config::document::{Document, Protocol};
use tempfile::TempDir;
use tokio_rustls::rustls::{
    ClientConfig, ClientConnection, HandshakeKind, RootCertStore, StreamOwned,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
    version::TLS12,
};

use crate::{
    admin::certificates::Authority,
    harness::{
        tls_client_builder, tls_client_builder_for,
        upstream::{Gateway, Peer, TIMEOUT, Upstream, eventually, yaml},
    },
    traffic::protocols::{POSTGRES_GSSAPI_REQUEST, POSTGRES_SSL_REQUEST},
};

pub type TlsPeer = Peer<StreamOwned<ClientConnection, TcpStream>>;

/// A temporary directory with a CA and certificates, and an echo endpoint.
pub struct TlsFixture {
    pub folder: TempDir,
    pub ca: Authority,
    upstream: Upstream,
}

impl TlsFixture {
    pub fn new() -> TlsFixture {
        let folder = tempfile::tempdir().unwrap();
        let ca = Authority::new(folder.path(), "ca");
        for name in ["a", "b"] {
            ca.issue(name, &format!("{name}.example"), false);
        }
        TlsFixture { folder, ca, upstream: Upstream::echo() }
    }

    /// Returns a document whose listener has the certificates `a` and `b`, appending `keys` to its `tls`
    /// section.
    pub fn document(&self, keys: &str) -> Document {
        yaml(&self.document_text(keys))
    }

    pub fn document_text(&self, keys: &str) -> String {
        let file = |name: &str| self.folder.path().join(name).display().to_string();
        format!(
            "certificates:\n  a: {{ cert_file: '{}', key_file: '{}' }}\n  b: {{ cert_file: '{}', key_file: '{}' }}\n\
             listeners: {{ web: {{ address: '127.0.0.1:0', tls: {{ certificates: [a, b]{keys} }} }} }}\n\
             services: {{ s: {{ endpoints: ['{}'] }} }}\nroutes: [{{ name: all, service: s }}]\n",
            file("a.pem"),
            file("a.key"),
            file("b.pem"),
            file("b.key"),
            self.upstream.address,
        )
    }

    /// Returns a trust store with the CA.
    pub fn roots(&self) -> RootCertStore {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(self.ca.file()).unwrap()).unwrap();
        roots
    }

    /// Returns a client configuration that trusts the CA and presents the named certificate, if any.
    pub fn client_config(&self, presented: Option<&str>) -> Arc<ClientConfig> {
        let config = tls_client_builder().with_root_certificates(self.roots());
        let read = |name: &str| {
            let file = |end: &str| self.folder.path().join(format!("{name}.{end}"));
            let certificate = CertificateDer::from_pem_file(file("pem")).unwrap();
            (vec![certificate], PrivateKeyDer::from_pem_file(file("key")).unwrap())
        };
        Arc::new(match presented.map(read) {
            Some((chain, key)) => config.with_client_auth_cert(chain, key).unwrap(),
            None => config.with_no_client_auth(),
        })
    }
}

/// Opens a TLS connection. The handshake happens with the first request.
pub fn connect(address: SocketAddr, config: &Arc<ClientConfig>, name: &str) -> TlsPeer {
    wrap_in_tls(TcpStream::connect(address).unwrap(), config, name)
}

fn wrap_in_tls(tcp: TcpStream, config: &Arc<ClientConfig>, name: &str) -> TlsPeer {
    tcp.set_read_timeout(Some(TIMEOUT)).unwrap();
    let name = ServerName::try_from(name.to_owned()).unwrap();
    let session = ClientConnection::new(Arc::clone(config), name).unwrap();
    Peer(BufReader::new(StreamOwned::new(session, tcp)))
}

pub fn get(peer: &mut TlsPeer, host: &str) -> (u16, String) {
    peer.send(&format!("GET / HTTP/1.1\r\nHost: {host}\r\n\r\n"));
    let response = peer.response();
    (response.status(), response.text())
}

#[test]
fn certificate_is_selected_by_sni_and_forwarded_proto_is_https() {
    let site = TlsFixture::new();
    let gateway = Gateway::start(&site.document(""));
    let trust = site.client_config(None);
    for host in ["a.example", "b.example"] {
        let mut client = connect(gateway.address(), &trust, host);
        for _ in 0..2 {
            let (status, seen) = get(&mut client, host);
            assert_eq!(status, 200);
            assert!(seen.contains("x-forwarded-proto: https\n"), "{seen}");
        }
    }
    gateway.await_metric(r#"gogate_tls_handshakes_total{listener="web",version="1.3",result="ok"} 2"#);
    gateway.await_metric(r#"gogate_certificate_not_after_seconds{certificate="a"}"#);
}

#[test]
fn only_a_listener_with_http3_advertises_it() {
    let site = TlsFixture::new();
    for (keys, expected) in [("http3: true", Some("h3=\":443\"")), ("http3: false", None)] {
        let text = site.document_text("").replace("tls: {", &format!("{keys}, tls: {{"));
        let gateway = Gateway::start(&yaml(&text));
        let mut client = connect(gateway.address(), &site.client_config(None), "a.example");
        client.send("GET / HTTP/1.1\r\nHost: a.example\r\n\r\n");
        assert_eq!(client.response().field("alt-svc"), expected);
    }
}

#[test]
fn a_connection_carries_requests_for_every_host_of_its_listener() {
    let site = TlsFixture::new();
    let gateway = Gateway::start(&site.document(""));
    let mut client = connect(gateway.address(), &site.client_config(None), "a.example");
    assert_eq!(get(&mut client, "A.example:443").0, 200);
    assert_eq!(get(&mut client, "b.example").0, 200, "proxies name no host in the handshake, or one");
    assert_eq!(get(&mut client, "elsewhere.example").0, 200, "no certificate is for it");
}

#[test]
fn plaintext_before_a_corrupt_record_does_not_leak_into_another_connection() {
    let site = TlsFixture::new();
    let gateway = Gateway::start_with(1, std::time::Duration::ZERO, &site.document(""));
    let [mut first, mut second] =
        [(); 2].map(|()| connect(gateway.address(), &site.client_config(None), "a.example"));
    for client in [&mut first, &mut second] {
        assert_eq!(get(client, "a.example").0, 200);
    }
    let (StreamOwned { conn, sock }, mut records) = (first.0.get_mut(), Vec::new());
    // The second record exceeds one TLS read, so the first record is decrypted before the corruption is
    // detected.
    for text in [&b"GET /first HTTP/1.1\r\nX-Rest: "[..], &[0; 6_000]] {
        conn.writer().write_all(text).unwrap();
        conn.write_tls(&mut records).unwrap();
    }
    *records.last_mut().unwrap() ^= 1;
    sock.write_all(&records).unwrap();
    drop(sock.read_to_end(&mut Vec::new()));
    let (_, seen) = get(&mut second, "a.example");
    assert!(seen.starts_with("GET / HTTP/1.1\n"), "{seen}");
}

#[test]
fn postgresql_ssl_request_is_accepted_and_tls_is_terminated() {
    let site = TlsFixture::new();
    let mut document = site.document("");
    document.routes.clear();
    document.listeners.get_mut("web").unwrap().protocol = Protocol::Tcp { service: "s".to_owned() };
    let gateway = Gateway::start(&document);
    let mut client = TcpStream::connect(gateway.address()).unwrap();
    for (request, expected) in [(POSTGRES_GSSAPI_REQUEST, b'N'), (POSTGRES_SSL_REQUEST, b'S')] {
        client.write_all(&request).unwrap();
        let mut response = [0];
        client.read_exact(&mut response).unwrap();
        assert_eq!(response, [expected]);
    }
    let mut client = wrap_in_tls(client, &site.client_config(None), "a.example");
    assert_eq!(get(&mut client, "a.example").0, 200, "what follows is the service's");
}

#[test]
fn a_client_that_comes_back_resumes_its_session() {
    let site = TlsFixture::new();
    let gateway = Gateway::start(&site.document(""));
    let trust = site.client_config(None);
    for expected in [HandshakeKind::Full, HandshakeKind::Resumed] {
        let mut client = connect(gateway.address(), &trust, "a.example");
        assert_eq!(get(&mut client, "a.example").0, 200);
        assert_eq!(client.0.get_ref().conn.handshake_kind(), Some(expected));
    }
}

#[test]
fn certificate_reload_preserves_open_connections() {
    let site = TlsFixture::new();
    let gateway = Gateway::start(&site.document(""));
    let trust = site.client_config(None);
    let mut existing = connect(gateway.address(), &trust, "a.example");
    assert_eq!(get(&mut existing, "a.example").0, 200);
    site.ca.issue("a", "a.example", false);
    let new = CertificateDer::from_pem_file(site.folder.path().join("a.pem")).unwrap();
    eventually("the new certificate is shown", || {
        let mut client = connect(gateway.address(), &site.client_config(None), "a.example");
        assert_eq!(get(&mut client, "a.example").0, 200);
        let presented = client.0.get_ref().conn.peer_certificates().unwrap()[0].clone();
        if presented == new { Ok(()) } else { Err("the old one".to_owned()) }
    });
    assert_eq!(get(&mut existing, "a.example").0, 200);
}

#[test]
fn client_certificate_header_is_forwarded_and_cannot_be_spoofed() {
    let site = TlsFixture::new();
    let keys = |auth: &str| format!(", client_auth: {auth}, client_ca_file: '{}'", site.ca.file());
    let gateway = Gateway::start(&site.document(&keys("optional")));
    let ask = |presented: Option<&str>| {
        let mut client = connect(gateway.address(), &site.client_config(presented), "a.example");
        client.send(
            "GET / HTTP/1.1\r\nHost: a.example\r\nX-Forwarded-Client-Cert: Subject=\"CN=boss\"\r\n\r\n",
        );
        client.response().text()
    };
    let seen = ask(Some("b"));
    assert!(seen.contains("x-forwarded-client-cert: Hash=") && seen.contains("Subject=\"CN=b\""), "{seen}");
    assert!(!seen.contains("boss"), "{seen}");
    assert!(!ask(None).contains("x-forwarded-client-cert"));
    gateway.publish(&site.document(&keys("required")));
    let mut client = connect(gateway.address(), &site.client_config(None), "a.example");
    assert_eq!(get(&mut client, "a.example").0, 0, "nobody is let in without one");
    let mut client = connect(gateway.address(), &site.client_config(Some("a")), "a.example");
    assert_eq!(get(&mut client, "a.example").0, 200);
}

#[test]
fn tls_1_2_is_accepted_unless_min_version_forbids_it() {
    let site = TlsFixture::new();
    let trust = site.client_config(None);
    let old = tls_client_builder_for(&[&TLS12]);
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(site.ca.file()).unwrap()).unwrap();
    let old = Arc::new(old.with_root_certificates(roots).with_no_client_auth());
    for (keys, expected) in [("", 200), (", min_version: '1.3'", 0)] {
        let gateway = Gateway::start(&site.document(keys));
        assert_eq!(get(&mut connect(gateway.address(), &old, "a.example"), "a.example").0, expected);
        assert_eq!(get(&mut connect(gateway.address(), &trust, "a.example"), "a.example").0, 200);
    }
}

#[test]
fn certificate_may_be_inline_in_the_document() {
    let site = TlsFixture::new();
    let text = |name: &str| {
        let text = std::fs::read_to_string(site.folder.path().join(name)).unwrap();
        serde_json::to_string(&text).unwrap()
    };
    let gateway = Gateway::start(&yaml(&format!(
        "certificates: {{ a: {{ cert: {}, key: {} }} }}\nservices: {{ s: {{ endpoints: ['{}'] }} }}\n\
         listeners: {{ web: {{ address: '127.0.0.1:0', tls: {{ certificates: [a] }} }} }}\n\
         routes: [{{ name: all, service: s }}]\n",
        text("a.pem"),
        text("a.key"),
        site.upstream.address,
    )));
    assert_eq!(
        get(&mut connect(gateway.address(), &site.client_config(None), "a.example"), "a.example").0,
        200
    );
}

#[test]
fn plaintext_request_to_a_tls_listener_gets_an_https_hint() {
    let site = TlsFixture::new();
    let gateway = Gateway::start(&site.document(""));
    let response = gateway.client().get("/");
    assert_eq!(response.status(), 400);
    assert!(response.text().contains("https://"), "{}", response.text());
}

#[test]
fn large_bodies_and_upgrades_work_over_tls() {
    let site = TlsFixture::new();
    let gateway = Gateway::start(&site.document(""));
    let mut client = connect(gateway.address(), &site.client_config(None), "a.example");
    let body = "0123456789abcdef".repeat(60_000);
    client
        .send(&format!("POST / HTTP/1.1\r\nHost: a.example\r\nContent-Length: {}\r\n\r\n{body}", body.len()));
    let response = client.response();
    assert!(response.whole && response.text().ends_with(&body));

    let upstream = Upstream::start(|mut peer| {
        peer.request();
        peer.send("HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n");
        let mut word = [0; 5];
        peer.0.read_exact(&mut word).unwrap();
        peer.0.get_mut().write_all(&word).unwrap();
    });
    let mut document = site.document("");
    document.services.get_mut("s").unwrap().endpoints[0].address = upstream.address.to_string();
    gateway.publish(&document);
    client.send("GET / HTTP/1.1\r\nHost: a.example\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n");
    assert_eq!(client.response().status(), 101);
    client.send("hello");
    let mut received = String::new();
    client.0.read_to_string(&mut received).unwrap();
    assert_eq!(received, "hello", "the stream ends with close_notify");
}

#[test]
fn a_stream_is_decrypted_for_its_service() {
    let site = TlsFixture::new();
    let upstream = Upstream::start(|mut peer| {
        let mut word = String::new();
        peer.0.read_to_string(&mut word).unwrap();
        peer.send(&word.to_uppercase());
    });
    let mut document = site.document("");
    document.services.get_mut("s").unwrap().endpoints[0].address = upstream.address.to_string();
    document.listeners.get_mut("web").unwrap().protocol = Protocol::Tcp { service: "s".to_owned() };
    let gateway = Gateway::start(&document);
    let mut client = connect(gateway.address(), &site.client_config(None), "a.example");
    client.send("hello");
    client.0.get_mut().conn.send_close_notify();
    client.0.get_mut().flush().unwrap();
    let mut received = String::new();
    client.0.read_to_string(&mut received).unwrap();
    assert_eq!(received, "HELLO");
}

#[test]
fn load_error_names_the_certificate_and_file() {
    let site = TlsFixture::new();
    let document = site.document("");
    std::fs::copy(site.folder.path().join("a.key"), site.folder.path().join("b.key")).unwrap();
    let compile = || {
        let previous = gogate::proxy::RoutingTable::default();
        let table = gogate::proxy::RoutingTable::compile(1, &document, &Default::default(), &previous);
        table.map(|_| ()).unwrap_err().to_string()
    };
    let message = compile();
    assert!(message.starts_with("certificate b: ") && message.contains("b.key"), "{message}");
    assert!(message.contains("does not belong to the certificate"), "{message}");
    std::fs::remove_file(site.folder.path().join("b.key")).unwrap();
    assert!(compile().contains("cannot read"), "{}", compile());
}

/// Starts a gateway in front of `endpoint`, with the service settings in `keys`. `$CA` in `keys` is replaced
/// by the CA's path.
fn front_gateway(site: &TlsFixture, endpoint: SocketAddr, keys: &str) -> Gateway {
    Gateway::start(&yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}\nroutes: [{{ name: all, service: s }}]\n\
         services: {{ s: {{ endpoints: ['{endpoint}'], {} }} }}\n",
        keys.replace("$CA", &site.ca.file())
    )))
}

#[test]
fn services_are_reached_by_tls_over_both_versions_of_http() {
    let site = TlsFixture::new();
    let behind = Gateway::start(&site.document(""));
    for protocol in ["http1", "h2"] {
        let keys = format!("protocol: {protocol}, tls: {{ ca_file: '$CA', server_name: a.example }}");
        let gateway = front_gateway(&site, behind.address(), &keys);
        let mut client = gateway.client();
        for _ in 0..3 {
            client.send("POST /x HTTP/1.1\r\nHost: a.example\r\nContent-Length: 5\r\n\r\nhello");
            let response = client.response();
            assert_eq!(response.status(), 200, "{protocol}: {}", response.text());
            assert!(response.text().starts_with("POST /x HTTP/1.1\n"), "{}", response.text());
            assert!(response.text().ends_with("\nhello"), "{}", response.text());
        }
        gateway.await_metric(r#"gogate_upstream_connections{service="s",state="idle"} 1"#);
    }
    behind.await_metric(r#"gogate_connections_total{listener="web"} 2"#);
}

#[test]
fn an_endpoint_with_the_wrong_certificate_is_sent_nothing() {
    let site = TlsFixture::new();
    let behind = Gateway::start(&site.document(""));
    for (keys, expected) in [
        ("tls: { ca_file: '$CA', server_name: other.example }", "tls_certificate_error"),
        ("tls: { server_name: a.example }", "tls_certificate_error"),
        ("tls: { ca_file: '$CA' }", "tls_certificate_error"),
    ] {
        let gateway = front_gateway(&site, behind.address(), keys);
        let response = gateway.client().get("/");
        assert_eq!(response.status(), 502, "{keys}");
        assert!(response.field("proxy-status").unwrap().contains(expected), "{keys}: {response:?}");
    }
    let gateway = front_gateway(&site, behind.address(), "tls: { verify: false, server_name: a.example }");
    assert_eq!(gateway.client().get("/").status(), 200);
    let gateway = front_gateway(&site, site.upstream.address, "tls: { verify: false }");
    let response = gateway.client().get("/");
    assert!(response.field("proxy-status").unwrap().contains("tls_protocol_error"), "{response:?}");
}

#[test]
fn client_certificate_is_presented_in_requests_and_health_checks() {
    let site = TlsFixture::new();
    let keys = format!(", client_auth: required, client_ca_file: '{}'", site.ca.file());
    let behind = Gateway::start(&site.document(&keys));
    let file = |name: &str| site.folder.path().join(name).display().to_string();
    let keys = format!(
        "protocol: h2, health_check: {{ interval: 50ms }}, tls: {{ ca_file: '$CA', server_name: a.example, cert_file: '{}', key_file: '{}' }}",
        file("b.pem"),
        file("b.key")
    );
    let gateway = front_gateway(&site, behind.address(), &keys);
    let seen = gateway.client().get("/").text();
    assert!(seen.contains("Subject=\"CN=b\""), "{seen}");
    eventually("the probe passes", || {
        let metrics = gateway.metrics();
        let line = metrics.lines().find(|line| line.starts_with("gogate_backend_health")).unwrap_or("");
        if line.ends_with(" 1") { Ok(()) } else { Err(line.to_owned()) }
    });
}

/// Uses the files in `tests/data/openssl`: a self-signed certificate, and a CA-signed one without extensions.
#[test]
fn minimal_openssl_certificates_are_accepted_only_for_their_name_and_ca() {
    const OPENSSL_DATA_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/openssl");
    let (upstream, site) = (Upstream::echo(), TlsFixture::new());
    let shows = |name: &str, clients: &str| {
        Gateway::start(&yaml(&format!(
            "certificates: {{ c: {{ cert_file: {OPENSSL_DATA_DIR}/{name}.pem, key_file: {OPENSSL_DATA_DIR}/{name}.key }} }}
listeners: {{ web: {{ address: '127.0.0.1:0', tls: {{ certificates: [c]{clients} }} }} }}
services: {{ s: {{ endpoints: ['{}'] }} }}\nroutes: [{{ name: all, service: s }}]",
            upstream.address
        )))
    };
    for (presented, ca, host, status) in [
        ("own", "own", "localhost", 200),
        ("v1", "ca", "localhost", 200),
        ("own", "own", "other.example", 502),
        ("v1", "ca", "other.example", 502),
        ("v1", "own", "localhost", 502),
        ("own", "ca", "localhost", 502),
    ] {
        let behind = shows(presented, "");
        let keys = format!("tls: {{ ca_file: {OPENSSL_DATA_DIR}/{ca}.pem, server_name: {host} }}");
        let response = front_gateway(&site, behind.address(), &keys).client().get("/");
        assert_eq!(response.status(), status, "{presented} by {ca} for {host}: {response:?}");
    }
    let behind = shows("own", &format!(", client_auth: required, client_ca_file: {OPENSSL_DATA_DIR}/ca.pem"));
    for (own, status) in [("v1", 200), ("own", 502)] {
        let keys = format!(
            "tls: {{ ca_file: {OPENSSL_DATA_DIR}/own.pem, server_name: localhost, cert_file: {OPENSSL_DATA_DIR}/{own}.pem, key_file: {OPENSSL_DATA_DIR}/{own}.key }}"
        );
        assert_eq!(front_gateway(&site, behind.address(), &keys).client().get("/").status(), status, "{own}");
    }
}

#[test]
fn a_client_that_offers_only_http_1_0_is_served() {
    let site = TlsFixture::new();
    let gateway = Gateway::start(&site.document(""));
    for (offered, selected) in [(&["http/1.0"][..], "http/1.0"), (&["http/1.0", "http/1.1"], "http/1.1")] {
        let mut config = Arc::unwrap_or_clone(site.client_config(None));
        config.alpn_protocols = offered.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
        let mut client = connect(gateway.address(), &Arc::new(config), "a.example");
        client.send("GET / HTTP/1.0\r\nHost: a.example\r\n\r\n");
        assert_eq!(client.response().status(), 200);
        assert_eq!(client.0.get_ref().conn.alpn_protocol(), Some(selected.as_bytes()));
    }
}

#[test]
fn a_client_receives_the_certificate_whose_key_type_it_supports() {
    use tokio_rustls::rustls::crypto::{CryptoProvider, aws_lc_rs as provider};

    let fixture = TlsFixture::new();
    let mut roots = RootCertStore::empty();
    for (name, algorithm) in [("a", &rcgen::PKCS_ECDSA_P256_SHA256), ("b", &rcgen::PKCS_RSA_SHA256)] {
        let key = rcgen::KeyPair::generate_for(algorithm).unwrap();
        let certificate =
            rcgen::CertificateParams::new(["a.example".to_owned()]).unwrap().self_signed(&key).unwrap();
        std::fs::write(fixture.folder.path().join(format!("{name}.pem")), certificate.pem()).unwrap();
        std::fs::write(fixture.folder.path().join(format!("{name}.key")), key.serialize_pem()).unwrap();
        roots.add(certificate.der().clone()).unwrap();
    }
    let gateway = Gateway::start(&fixture.document(""));
    for suite in [
        provider::cipher_suite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
        provider::cipher_suite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
    ] {
        let provider = CryptoProvider { cipher_suites: vec![suite], ..provider::default_provider() };
        let builder =
            ClientConfig::builder_with_provider(provider.into()).with_protocol_versions(&[&TLS12]).unwrap();
        let config = builder.with_root_certificates(roots.clone()).with_no_client_auth();
        let mut client = ClientConnection::new(config.into(), "a.example".try_into().unwrap()).unwrap();
        client.complete_io(&mut TcpStream::connect(gateway.address()).unwrap()).unwrap();
        assert_eq!(client.negotiated_cipher_suite(), Some(suite));
    }
}
