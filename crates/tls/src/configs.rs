//! Builds every rustls configuration, for servers and for clients.
//!
//! Nodes and callers of the admin API are verified only against the configured CA. The system's trust store is used only for
//! external servers, such as services and ACME CAs. Error messages never contain key material.

use std::{path::Path, sync::Arc};

use gogate_config::{
    Refusal,
    certificates::ValidatedCertificate,
    named_file, pem,
    permissions::explain,
    saved_text::{self, is_blank},
};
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
    server::{NoServerSessionStorage, ResolvesServerCert, WebPkiClientVerifier, danger::ClientCertVerifier},
    sign::SingleCertAndKey,
    version::{TLS12, TLS13},
};

use crate::{
    client_trust::ClientCas,
    direct::DirectTrustVerifier,
    no_clients::NoTrustedClients,
    service_trust::{ServiceTrust, root_store},
    service_verifier::ServiceVerifier,
    shared_verifiers::shared_verifier,
};

/// Maximum size of a CA file. A system's whole bundle has about 200 KiB.
const CA_BYTES_MAX: u64 = 4 << 20;

/// How a server authenticates clients by certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Clients<'a> {
    /// No client certificate is requested.
    Unasked,
    /// A client certificate is optional, and is verified against this CA file.
    Asked(&'a Path),
    /// A client certificate is required, and is verified against this CA file.
    Required(&'a Path),
}

/// Builds a server configuration from certificate and key files.
///
/// # Errors
/// Fails if a file cannot be read or is invalid.
pub fn server(
    cert: &Path,
    key: &Path,
    clients: Clients<'_>,
    protocols: &[&str],
) -> Result<Arc<ServerConfig>, String> {
    let own = certified(cert, key)?;
    let clients = match clients {
        Clients::Unasked => None,
        Clients::Asked(ca) => Some((ca, read_text(ca)?, false)),
        Clients::Required(ca) => Some((ca, read_text(ca)?, true)),
    };
    let verifier =
        clients.as_ref().map(|(_, cas, is_required)| client_verifier(cas, *is_required)).transpose();
    verifier
        .and_then(|clients| {
            // A resumed session is not verified again, and would outlast the client's certificate.
            let has_tickets = clients.is_none();
            let config = server_config(Arc::new(SingleCertAndKey::from(own.key)), clients, false, protocols)?;
            if has_tickets { with_session_tickets(config) } else { Ok(Arc::new(config)) }
        })
        .map_err(|refusal| file_error(&[clients.as_ref().map_or(cert, |(ca, ..)| ca)], refusal))
}

/// Builds a listener's server configuration. `clients` holds the CAs for client certificates in PEM, and
/// whether a client certificate is required.
///
/// # Errors
/// Fails if the CAs are invalid.
pub fn listener(
    certificates: Arc<dyn ResolvesServerCert>,
    clients: Option<(&str, bool)>,
    is_1_3_only: bool,
    protocols: &[&str],
) -> Result<Arc<ServerConfig>, Refusal> {
    listener_with_client_cas(certificates, clients, is_1_3_only, protocols).map(|(config, _)| config)
}

/// Like [`listener`], but also returns the CAs, with which open connections can be verified again.
pub fn listener_with_client_cas(
    certificates: Arc<dyn ResolvesServerCert>,
    clients: Option<(&str, bool)>,
    is_1_3_only: bool,
    protocols: &[&str],
) -> Result<(Arc<ServerConfig>, Option<ClientCas>), Refusal> {
    let verifier = clients.map(|(cas, is_required)| {
        shared_verifier(cas, is_required, || {
            let verifier = client_verifier(cas, is_required)?;
            let cas = &without_comments(cas);
            Ok(if is_blank(cas) { verifier } else { Arc::new(direct_trust_verifier(verifier, cas)?) })
        })
    });
    let cas = verifier.transpose()?.map(ClientCas::new);
    let verifier = cas.as_ref().map(|cas| Arc::clone(&cas.verifier));
    Ok((with_session_tickets(server_config(certificates, verifier, is_1_3_only, protocols)?)?, cas))
}

/// Loads the CAs of a server at which a client certificate is optional.
pub fn optional_client_cas(file: &Path) -> Result<ClientCas, String> {
    client_verifier(&read_text(file)?, false)
        .map(ClientCas::new)
        .map_err(|refusal| file_error(&[file], refusal))
}

/// A blank CA file is valid and trusts no client, so that the last CA can be withdrawn.
fn client_verifier(cas: &str, is_required: bool) -> Result<Arc<dyn ClientCertVerifier>, Refusal> {
    if is_blank(cas) {
        let schemes = provider().signature_verification_algorithms.supported_schemes();
        return Ok(Arc::new(NoTrustedClients { is_required, schemes }));
    }
    let cas = without_comments(cas);
    for problem in
        gogate_config::certificates::client_ca_warnings(&cas, UnixTime::now().as_secs().cast_signed())
    {
        tracing::warn!("check a file of client CAs: {problem}");
    }
    let verifier = WebPkiClientVerifier::builder_with_provider(root_store(&cas)?.into(), provider());
    let verifier = if is_required { verifier } else { verifier.allow_unauthenticated() };
    verifier.build().map_err(|error| (error.to_string(), None))
}

/// Empties the lines that begin with `#`, so that a client CA can be withdrawn by commenting it out.
fn without_comments(cas: &str) -> String {
    cas.lines().flat_map(|line| [if line.trim_start().starts_with('#') { "" } else { line }, "\n"]).collect()
}

fn direct_trust_verifier<V: ?Sized>(webpki: Arc<V>, cas: &str) -> Result<DirectTrustVerifier<V>, Refusal> {
    let algorithms = provider().signature_verification_algorithms;
    Ok(DirectTrustVerifier { webpki, cas: pem::certificates(cas)?, algorithms })
}

fn server_config(
    certificates: Arc<dyn ResolvesServerCert>,
    clients: Option<Arc<dyn ClientCertVerifier>>,
    is_1_3_only: bool,
    protocols: &[&str],
) -> Result<ServerConfig, Refusal> {
    let asks_for_certificates = clients.is_some();
    let versions: &[_] = if is_1_3_only { &[&TLS13] } else { &[&TLS13, &TLS12] };
    let builder = ServerConfig::builder_with_provider(provider());
    let builder = builder.with_protocol_versions(versions).map_err(|error| (error.to_string(), None))?;
    let builder = match clients {
        None => builder.with_no_client_auth(),
        Some(verifier) => builder.with_client_cert_verifier(verifier),
    };
    let mut config = builder.with_cert_resolver(certificates);
    config.ignore_client_order = true;
    config.alpn_protocols = alpn_protocol_ids(protocols);
    if asks_for_certificates {
        // A session that TLS 1.2 resumes by its id never expires, even if the client's certificate does.
        config.session_storage = Arc::new(NoServerSessionStorage {});
    }
    Ok(config)
}

fn with_session_tickets(mut config: ServerConfig) -> Result<Arc<ServerConfig>, Refusal> {
    config.ticketer = aws_lc_rs::Ticketer::new().map_err(|error| (error.to_string(), None))?;
    // One session ticket is enough for resumption, and each further ticket enlarges the handshake.
    config.send_tls13_tickets = 1;
    Ok(Arc::new(config))
}

/// Builds a client configuration that trusts the PEM certificates in `ca`, or else the system's CAs. `own` is
/// the client certificate.
///
/// # Errors
/// Fails if the CAs are invalid or the system has none.
pub fn for_service(
    verify: bool,
    ca: Option<&str>,
    own: Option<ValidatedCertificate>,
    protocols: &[&str],
) -> Result<Arc<ClientConfig>, Refusal> {
    let verifier: Arc<dyn ServerCertVerifier> = if verify {
        Arc::new(ServiceVerifier { trust: ServiceTrust::of(ca, provider())?, alt_names: None })
    } else {
        Arc::new(NoVerification(provider()))
    };
    client_config(verifier, own, protocols)
}

/// Like [`for_service`], but the server's certificate must contain one of `names` instead of the SNI.
pub fn for_service_with_alt_names(
    names: &[String],
    ca: Option<&str>,
    own: Option<ValidatedCertificate>,
    protocols: &[&str],
) -> Result<Arc<ClientConfig>, Refusal> {
    let verifier =
        ServiceVerifier { trust: ServiceTrust::of(ca, provider())?, alt_names: Some(names.to_vec()) };
    client_config(Arc::new(verifier), own, protocols)
}

/// Builds a server verifier from the PEM certificates in `cas`, which trusts no certificate directly.
fn server_verifier(cas: &str) -> Result<Arc<WebPkiServerVerifier>, Refusal> {
    let roots = root_store(cas)?;
    let verifier = WebPkiServerVerifier::builder_with_provider(roots.into(), provider());
    verifier.build().map_err(|error| (error.to_string(), None))
}

fn client_config(
    verifier: Arc<dyn ServerCertVerifier>,
    own: Option<ValidatedCertificate>,
    protocols: &[&str],
) -> Result<Arc<ClientConfig>, Refusal> {
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| (error.to_string(), None))?;
    let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
    let mut config = match own {
        None => builder.with_no_client_auth(),
        Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own.key))),
    };
    config.alpn_protocols = alpn_protocol_ids(protocols);
    Ok(Arc::new(config))
}

/// Accepts every server certificate, for `verify: false`.
#[derive(Debug)]
struct NoVerification(Arc<CryptoProvider>);

impl ServerCertVerifier for NoVerification {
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

/// Builds a client configuration that trusts only the CA file `ca`. `own` names the client's certificate and
/// key files.
///
/// # Errors
/// Fails if a file cannot be read or is invalid.
pub fn client(
    ca: &Path,
    own: Option<(&Path, &Path)>,
    protocols: &[&str],
) -> Result<Arc<ClientConfig>, String> {
    let own = own.map(|(cert, key)| certified(cert, key)).transpose()?;
    let cas = read_text(ca)?;
    let config = server_verifier(&cas).and_then(|verifier| client_config(verifier, own, protocols));
    config.map_err(|refusal| file_error(&[ca], refusal))
}

/// Builds a hyper connector for an external server. With `is_https`, the server is verified against
/// `ca_file`, or else the system's CAs.
///
/// # Errors
/// Fails if the CA file is unusable or the system has no CAs.
pub fn connector(
    is_https: bool,
    ca_file: Option<&Path>,
    is_http2: bool,
) -> Result<HttpsConnector<HttpConnector>, String> {
    let builder =
        HttpsConnectorBuilder::new().with_tls_config(for_external_server(is_https, ca_file)?).https_or_http();
    Ok(if is_http2 { builder.enable_http2().build() } else { builder.enable_http1().build() })
}

/// Builds the TLS configuration for the gateway's own requests, which trusts `ca_file` or else the system's CAs.
pub(crate) fn for_external_server(is_https: bool, ca_file: Option<&Path>) -> Result<ClientConfig, String> {
    let tls = match (is_https, ca_file) {
        (true, None) => for_service(true, None, None, &[]).map_err(|(problem, _)| problem)?,
        (true, Some(file)) => {
            let cas = named_file::read(file, CA_BYTES_MAX);
            let (cas, _) = cas.map_err(|error| format!("cannot read {}: {error}", file.display()))?;
            let config = server_verifier(&cas).and_then(|verifier| client_config(verifier, None, &[]));
            config.map_err(|refusal| file_error(&[file], refusal))?
        }
        // Do not load CAs for plain HTTP, because a minimal container may have none.
        (false, _) => {
            let builder = ClientConfig::builder_with_provider(provider());
            let builder = builder.with_safe_default_protocol_versions().map_err(|error| error.to_string())?;
            builder.with_root_certificates(RootCertStore::empty()).with_no_client_auth().into()
        }
    };
    Ok(Arc::unwrap_or_clone(tls))
}

/// Returns the cipher suites and key exchange groups in the server's order of preference. AES-128 comes
/// first, because it is secure and cheapest. The groups match the key shares that clients send first, which
/// avoids a `HelloRetryRequest`.
pub(super) fn provider() -> Arc<CryptoProvider> {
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

/// Loads a certificate chain and its key from PEM files.
///
/// # Errors
/// Fails if a file cannot be read or is invalid, or if the key does not match.
pub fn certified(cert: &Path, key: &Path) -> Result<ValidatedCertificate, String> {
    ValidatedCertificate::new(&read_text(cert)?, &read_text(key)?)
        .map_err(|refusal| file_error(&[cert, key], refusal))
}

/// Reads a text file. Unlike `named_file::read`, this accepts pipes, because the path comes from the local
/// operator.
fn read_text(file: &Path) -> Result<String, String> {
    let bytes = std::fs::read(file)
        .map_err(|error| format!("cannot read {}: {}", file.display(), explain(&error)))?;
    saved_text::decode(&bytes).map(str::to_owned).map_err(|error| format!("{}: {error}", file.display()))
}

fn file_error(files: &[&Path], (problem, remedy): Refusal) -> String {
    let files = files.iter().map(|file| file.display().to_string()).collect::<Vec<_>>().join(" and ");
    let remedy = remedy.map_or_else(String::new, |remedy| format!(" ({remedy})"));
    format!("{files}: {problem}{remedy}")
}

fn alpn_protocol_ids(protocols: &[&str]) -> Vec<Vec<u8>> {
    protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect()
}
