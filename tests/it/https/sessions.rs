//! Tests TLS session resumption across nodes, restarts and listeners.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    sync::Arc,
    time::Duration,
};

use gogate::proxy::TicketKeys;
use tokio_rustls::rustls::{
    ClientConfig, ClientConnection, HandshakeKind, RootCertStore, StreamOwned, SupportedProtocolVersion,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    version::{TLS12, TLS13},
};

use crate::{
    admin::certificates::Authority,
    harness::{
        TestCluster, eventually, tls_client_builder_for,
        upstream::{Gateway, yaml},
    },
};

const TIMEOUT: Duration = Duration::from_secs(60);

const HOST: &str = "shop.example";

/// A CA and one certificate that both listeners and clients present.
struct TlsFixture {
    ca: Authority,
    cert: String,
    key: String,
}

impl TlsFixture {
    fn new(folder: &std::path::Path) -> Self {
        let ca = Authority::new(folder, "ca");
        let (cert, key) = ca.issue("shop", HOST, false);
        Self { ca, cert, key }
    }

    /// Returns a document with one TLS listener, appending `keys` to its `tls` section.
    fn document(&self, listener: &str, address: &str, keys: &str) -> String {
        let Self { cert, key, .. } = self;
        format!(
            "certificates: {{ shop: {{ cert_file: '{cert}', key_file: '{key}' }} }}\n\
             listeners: {{ {listener}: {{ address: '{address}', tls: {{ certificates: [shop]{keys} }} }} }}\n\
             routes: [{{ name: all, respond: {{ status: 200 }} }}]\n"
        )
    }

    /// Returns a client configuration, which caches sessions by host name regardless of the address.
    fn client(&self, version: &'static SupportedProtocolVersion, has_certificate: bool) -> Arc<ClientConfig> {
        self.client_with(version, has_certificate.then_some((&self.cert, &self.key)))
    }

    /// Returns a client configuration that presents the certificate and key files in `own`, if any.
    fn client_with(
        &self,
        version: &'static SupportedProtocolVersion,
        own: Option<(&String, &String)>,
    ) -> Arc<ClientConfig> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(self.ca.file()).unwrap()).unwrap();
        let config = tls_client_builder_for(&[version]).with_root_certificates(roots);
        let Some((cert, key)) = own else { return Arc::new(config.with_no_client_auth()) };
        let chain = vec![CertificateDer::from_pem_file(cert).unwrap()];
        Arc::new(config.with_client_auth_cert(chain, PrivateKeyDer::from_pem_file(key).unwrap()).unwrap())
    }
}

/// Sends a request on a new connection and returns whether the handshake was full or resumed.
fn request_handshake_kind(address: SocketAddr, client: &Arc<ClientConfig>) -> Result<HandshakeKind, String> {
    let request = || {
        let tcp = TcpStream::connect(address)?;
        tcp.set_read_timeout(Some(TIMEOUT))?;
        let session = ClientConnection::new(Arc::clone(client), HOST.try_into().unwrap()).unwrap();
        let (mut stream, mut status) = (StreamOwned::new(session, tcp), [0; 12]);
        write!(stream, "GET / HTTP/1.1\r\nHost: {HOST}\r\n\r\n")?;
        stream.read_exact(&mut status)?;
        if &status == b"HTTP/1.1 421" {
            return Err(std::io::Error::other("the certificate expired after the handshake"));
        }
        assert_eq!(&status, b"HTTP/1.1 200");
        std::io::Result::Ok(stream.conn.handshake_kind().unwrap())
    };
    request().map_err(|error| error.to_string())
}

#[test]
fn a_session_resumes_on_every_node_and_after_all_have_restarted() {
    let mut cluster = TestCluster::start(3);
    let site = TlsFixture::new(cluster.dir.path());
    cluster.apply(0, &site.document("web", "127.0.0.1:8443", ""));
    // Returns a client whose TLS session was created on one node and then resumed on the other nodes.
    let travelled = |cluster: &TestCluster, version| {
        eventually(TIMEOUT, "the session resumes on the other nodes", || {
            let client = site.client(version, false);
            let kinds = [0, 1, 2].map(|node| request_handshake_kind(cluster.web(node), &client));
            let expected = [HandshakeKind::Full, HandshakeKind::Resumed, HandshakeKind::Resumed].map(Ok);
            if kinds == expected { Ok(client) } else { Err(format!("{kinds:?}")) }
        })
    };
    let clients = [&TLS13, &TLS12].map(|version| travelled(&cluster, version));
    (0..3).for_each(|node| cluster.kill(node));
    (0..3).for_each(|node| cluster.start_node(node));
    travelled(&cluster, &TLS13);
    for client in clients {
        assert_eq!(request_handshake_kind(cluster.web(1), &client), Ok(HandshakeKind::Resumed));
    }
}

#[test]
fn session_resumes_only_on_the_same_listener_with_the_same_client_auth() {
    let folder = tempfile::tempdir().unwrap();
    let site = TlsFixture::new(folder.path());
    let both = folder.path().join("both.pem");
    let cas = [site.ca.file(), Authority::new(folder.path(), "other").file()];
    std::fs::write(&both, cas.map(|file| std::fs::read_to_string(file).unwrap()).concat()).unwrap();
    let demands = |auth: &str, cas: &str| format!(", client_auth: {auth}, client_ca_file: '{cas}'");
    let listeners = [
        ("web", String::new()),
        ("other", String::new()),
        ("web", demands("optional", &site.ca.file())),
        ("web", demands("required", &site.ca.file())),
        ("web", demands("required", both.to_str().unwrap())),
    ];
    let start = |(name, keys): &(&str, String)| {
        let gateway = Gateway::start(&yaml(&site.document(name, "127.0.0.1:0", keys)));
        gateway.proxy.use_ticket_keys(Some(TicketKeys::new(&[7; 32], &[])));
        (gateway.proxy.addresses()[*name], gateway)
    };
    let (here, there) = (listeners.each_ref().map(start), listeners.each_ref().map(start));
    for version in [&TLS13, &TLS12] {
        for (first, begins) in here.iter().enumerate() {
            for (second, goes_on) in there.iter().enumerate() {
                let client = site.client(version, true);
                assert_eq!(request_handshake_kind(begins.0, &client), Ok(HandshakeKind::Full));
                let expected = if first == second { HandshakeKind::Resumed } else { HandshakeKind::Full };
                assert_eq!(request_handshake_kind(goes_on.0, &client), Ok(expected), "{first} then {second}");
            }
        }
        for open in [0, 2] {
            let client = site.client(version, false);
            request_handshake_kind(here[open].0, &client).unwrap();
            request_handshake_kind(there[3].0, &client).unwrap_err();
        }
    }
}

#[test]
fn a_client_that_keeps_resuming_is_refused_once_its_certificate_has_expired() {
    let folder = tempfile::tempdir().unwrap();
    let site = TlsFixture::new(folder.path());
    let keys = format!(", client_auth: required, client_ca_file: '{}'", site.ca.file());
    let gateway = Gateway::start(&yaml(&site.document("web", "127.0.0.1:0", &keys)));
    let client = eventually(TIMEOUT, "a session resumes while the certificate lasts", || {
        let (cert, key) = site.ca.issue_for("client", Duration::from_secs(2));
        let client = site.client_with(&TLS13, Some((&cert, &key)));
        request_handshake_kind(gateway.address(), &client)?;
        assert_eq!(request_handshake_kind(gateway.address(), &client)?, HandshakeKind::Resumed);
        Ok(client)
    });
    eventually(TIMEOUT, "it is refused", || match request_handshake_kind(gateway.address(), &client) {
        Ok(kind) => Err(format!("{kind:?}")),
        Err(_) => Ok(()),
    });
}
