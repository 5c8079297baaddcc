//! Builds every rustls configuration, for servers and for clients.
//!
//! Nodes and callers of the admin API are verified only against the configured CA. The system's trust store is used only for
//! external servers, such as services and ACME CAs. Error messages never contain key material.

mod direct;
pub mod self_signed;
mod subject;

use std::{path::Path, sync::Arc};

use gogate_config::{Refusal, certificates::Certified, named_file, pem, permissions::explain, saved_text};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::connect::HttpConnector;
use tokio_rustls::rustls::{
    self, CipherSuite, ClientConfig, DigitallySignedStruct, RootCertStore, ServerConfig, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{CryptoProvider, aws_lc_rs},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{ResolvesServerCert, WebPkiClientVerifier, danger::ClientCertVerifier},
    sign::SingleCertAndKey,
    version::{TLS12, TLS13},
};

use self::direct::Direct;
pub use self::subject::described;

/// Bytes of a file with CAs that a document names. Those of a whole system have some 200 KiB.
const CA_BYTES_MAX: u64 = 4 << 20;

/// Whether a server's clients show a certificate of a CA.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Clients<'a> {
    /// They do not.
    Unasked,
    /// They may.
    Asked(&'a Path),
    /// They must.
    Required(&'a Path),
}

/// A server that shows the certificate in `cert`.
///
/// # Errors
/// What is wrong with the files.
pub fn server(
    cert: &Path,
    key: &Path,
    clients: Clients<'_>,
    protocols: &[&str],
) -> Result<Arc<ServerConfig>, String> {
    let own = certified(cert, key)?;
    let clients = match clients {
        Clients::Unasked => None,
        Clients::Asked(ca) => Some((ca, text(ca)?, false)),
        Clients::Required(ca) => Some((ca, text(ca)?, true)),
    };
    let verifier = clients.as_ref().map(|(_, cas, is_required)| clients_of(cas, *is_required)).transpose();
    verifier
        .and_then(|clients| show(Arc::new(SingleCertAndKey::from(own.key)), clients, false, protocols))
        .map_err(|refusal| problem_of(&[clients.as_ref().map_or(cert, |(ca, ..)| ca)], refusal))
}

/// A listener's settings. `clients`: the CAs that clients' certificates must come from, in PEM, and whether a certificate is required.
///
/// # Errors
/// What is wrong with the CAs.
pub fn listener(
    certificates: Arc<dyn ResolvesServerCert>,
    clients: Option<(&str, bool)>,
    is_1_3_only: bool,
    protocols: &[&str],
) -> Result<Arc<ServerConfig>, Refusal> {
    let clients = clients.map(|(cas, is_required)| -> Result<Arc<dyn ClientCertVerifier>, Refusal> {
        Ok(Arc::new(direct(clients_of(cas, is_required)?, cas)?))
    });
    show(certificates, clients.transpose()?, is_1_3_only, protocols)
}

fn clients_of(cas: &str, is_required: bool) -> Result<Arc<dyn ClientCertVerifier>, Refusal> {
    let verifier = WebPkiClientVerifier::builder_with_provider(roots_of(cas)?.into(), provider());
    let verifier = if is_required { verifier } else { verifier.allow_unauthenticated() };
    verifier.build().map_err(|error| (error.to_string(), None))
}

fn direct<V: ?Sized>(first: Arc<V>, cas: &str) -> Result<Direct<V>, Refusal> {
    let algorithms = provider().signature_verification_algorithms;
    Ok(Direct { first, cas: pem::certificates(cas)?, algorithms })
}

fn show(
    certificates: Arc<dyn ResolvesServerCert>,
    clients: Option<Arc<dyn ClientCertVerifier>>,
    is_1_3_only: bool,
    protocols: &[&str],
) -> Result<Arc<ServerConfig>, Refusal> {
    let failed = |error: &dyn std::fmt::Display| (error.to_string(), None);
    let versions: &[_] = if is_1_3_only { &[&TLS13] } else { &[&TLS13, &TLS12] };
    let builder = ServerConfig::builder_with_provider(provider());
    let builder = builder.with_protocol_versions(versions).map_err(|error| failed(&error))?;
    let builder = match clients {
        None => builder.with_no_client_auth(),
        Some(verifier) => builder.with_client_cert_verifier(verifier),
    };
    let mut config = builder.with_cert_resolver(certificates);
    config.ignore_client_order = true;
    config.alpn_protocols = alpn(protocols);
    config.ticketer = aws_lc_rs::Ticketer::new().map_err(|error| failed(&error))?;
    // One is enough for a client that comes back, and each costs a write's bytes.
    config.send_tls13_tickets = 1;
    Ok(Arc::new(config))
}

/// A client that trusts the certificates in `ca`, which are in PEM, if not the system's CAs, and shows the certificate `own`.
///
/// # Errors
/// What is wrong with them.
pub fn for_service(
    verify: bool,
    ca: Option<&str>,
    own: Option<Certified>,
    protocols: &[&str],
) -> Result<Arc<ClientConfig>, Refusal> {
    let verifier: Arc<dyn ServerCertVerifier> = match ca {
        _ if !verify => Arc::new(Unverified(provider())),
        Some(ca) => Arc::new(direct(servers_of(Some(ca))?, ca)?),
        None => servers_of(None)?,
    };
    connect(verifier, own, protocols)
}

/// Of the CAs in `ca`, which are in PEM, if not the system's.
fn servers_of(ca: Option<&str>) -> Result<Arc<WebPkiServerVerifier>, Refusal> {
    let roots = match ca {
        Some(ca) => roots_of(ca)?,
        None => system_roots().map_err(|error| (error, None))?,
    };
    let verifier = WebPkiServerVerifier::builder_with_provider(roots.into(), provider());
    verifier.build().map_err(|error| (error.to_string(), None))
}

fn connect(
    verifier: Arc<dyn ServerCertVerifier>,
    own: Option<Certified>,
    protocols: &[&str],
) -> Result<Arc<ClientConfig>, Refusal> {
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| (error.to_string(), None))?;
    let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
    let mut config = match own {
        None => builder.with_no_client_auth(),
        Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own.key))),
    };
    config.alpn_protocols = alpn(protocols);
    Ok(Arc::new(config))
}

/// Accepts every server: the operator has set `verify: false`.
#[derive(Debug)]
struct Unverified(Arc<CryptoProvider>);

impl ServerCertVerifier for Unverified {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

fn roots_of(cas: &str) -> Result<RootCertStore, Refusal> {
    let mut roots = RootCertStore::empty();
    for ca in pem::certificates(cas)? {
        roots.add(ca).map_err(|error| (format!("a certificate in it is no CA: {error}"), None))?;
    }
    Ok(roots)
}

/// A client that believes servers of the CA in `ca`, and shows the certificate and key of `own`.
///
/// # Errors
/// What is wrong with the files.
pub fn client(
    ca: &Path,
    own: Option<(&Path, &Path)>,
    protocols: &[&str],
) -> Result<Arc<ClientConfig>, String> {
    let own = own.map(|(cert, key)| certified(cert, key)).transpose()?;
    let cas = text(ca)?;
    let connected = servers_of(Some(&cas)).and_then(|verifier| connect(verifier, own, protocols));
    connected.map_err(|refusal| problem_of(&[ca], refusal))
}

/// How to reach a server that others run, over HTTP/1.1 or HTTP/2, and where `is_https` over TLS: it is verified by the CAs
/// in `ca_file`, or else by those that the system trusts.
///
/// # Errors
/// What is wrong with the file, or that the system trusts nobody.
pub fn connector(
    is_https: bool,
    ca_file: Option<&Path>,
    is_http2: bool,
) -> Result<HttpsConnector<HttpConnector>, String> {
    let tls = match (is_https, ca_file) {
        (true, None) => for_service(true, None, None, &[]).map_err(|(problem, _)| problem)?,
        (true, Some(file)) => {
            let cas = named_file::read(file, CA_BYTES_MAX);
            let (cas, _) = cas.map_err(|error| format!("cannot read {}: {error}", file.display()))?;
            let connected = servers_of(Some(&cas)).and_then(|verifier| connect(verifier, None, &[]));
            connected.map_err(|refusal| problem_of(&[file], refusal))?
        }
        // Clear text needs no CAs, of which a small container may have none.
        (false, _) => {
            let builder = ClientConfig::builder_with_provider(provider());
            let builder = builder.with_safe_default_protocol_versions().map_err(|error| error.to_string())?;
            builder.with_root_certificates(RootCertStore::empty()).with_no_client_auth().into()
        }
    };
    let builder = HttpsConnectorBuilder::new().with_tls_config(Arc::unwrap_or_clone(tls)).https_or_http();
    Ok(if is_http2 { builder.enable_http2().build() } else { builder.enable_http1().build() })
}

/// Ciphers and groups are in the order in which servers choose. AES with keys of 128 bits is safe and costs the least.
/// No client whose first guess is a good one has to send another key: those that know `X25519MLKEM768` send one for it,
/// and all others one for X25519.
fn provider() -> Arc<CryptoProvider> {
    let kx_groups = vec![
        aws_lc_rs::kx_group::X25519MLKEM768,
        aws_lc_rs::kx_group::X25519,
        aws_lc_rs::kx_group::SECP256R1,
        aws_lc_rs::kx_group::SECP384R1,
    ];
    let default = aws_lc_rs::default_provider();
    let mut cipher_suites = default.cipher_suites;
    cipher_suites.sort_by_key(|suite| {
        !matches!(
            suite.suite(),
            CipherSuite::TLS13_AES_128_GCM_SHA256
                | CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256
                | CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256
        )
    });
    Arc::new(CryptoProvider { kx_groups, cipher_suites, ..default })
}

/// The CAs where `SSL_CERT_FILE` and `SSL_CERT_DIR` say, or else where distributions keep them.
fn system_roots() -> Result<RootCertStore, String> {
    let found = rustls_native_certs::load_native_certs();
    let mut roots = RootCertStore::empty();
    // One that cannot be used is no reason to trust none of the others.
    roots.add_parsable_certificates(found.certs);
    if !roots.is_empty() {
        return Ok(roots);
    }
    let reason = found.errors.first().map_or_else(String::new, |error| format!(" ({error})"));
    Err(format!(
        "this system trusts no CA{reason}: install ca-certificates, set SSL_CERT_FILE, or name a `ca_file`"
    ))
}

/// The certificate in `cert` with its key.
///
/// # Errors
/// What is wrong with the files.
pub fn certified(cert: &Path, key: &Path) -> Result<Certified, String> {
    Certified::new(&text(cert)?, &text(key)?).map_err(|refusal| problem_of(&[cert, key], refusal))
}

/// Of a file that the operator names, who may use a pipe.
fn text(file: &Path) -> Result<String, String> {
    let bytes = std::fs::read(file)
        .map_err(|error| format!("cannot read {}: {}", file.display(), explain(&error)))?;
    saved_text::decode(&bytes).map(str::to_owned).map_err(|error| format!("{}: {error}", file.display()))
}

fn problem_of(files: &[&Path], (problem, remedy): Refusal) -> String {
    let files = files.iter().map(|file| file.display().to_string()).collect::<Vec<_>>().join(" and ");
    let remedy = remedy.map_or_else(String::new, |remedy| format!(" ({remedy})"));
    format!("{files}: {problem}{remedy}")
}

fn alpn(protocols: &[&str]) -> Vec<Vec<u8>> {
    protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect()
}
