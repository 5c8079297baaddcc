//! Performs a full TLS handshake to learn which certificate a proxy presents, and whether it has the private
//! key.

use std::{
    io,
    net::{SocketAddr, TcpStream},
    sync::Arc,
    time::Duration,
};

use rustls::{
    ClientConfig, ClientConnection, ConfigBuilder, DigitallySignedStruct, Error, SignatureScheme,
    WantsVerifier,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_name,
    },
    crypto::{WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
};

use crate::history::{Observation, Outcome, content_hash};

/// Part of the name of the cluster's internal CA, which appears in every certificate that this CA issues.
const INTERNAL_CA_NAME: &[u8] = b"gogate internal CA";

/// Verifies the host name and the handshake signature. It ignores the issuer, and also the validity period
/// because a node's clock may be wrong.
#[derive(Debug)]
struct AnyIssuerVerifier(WebPkiSupportedAlgorithms);

/// Begins the TLS configuration of a client, with the default protocol versions.
pub(crate) fn tls_client_builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder_with_provider(aws_lc_rs::default_provider().into())
        .with_safe_default_protocol_versions()
        .expect("the default provider supports the default versions")
}

pub(super) fn tls_handshake(address: SocketAddr, host: &str, timeout: Duration) -> Outcome {
    let error = match fetch_certificate(address, host, timeout) {
        Ok(seen) => return Outcome::Ok { seen },
        Err(error) => error,
    };
    match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
        Some(refusal) => Outcome::Ok { seen: Observation::BadHandshake { reason: refusal.to_string() } },
        None => Outcome::Fail { status: None, reason: error.to_string() },
    }
}

fn fetch_certificate(address: SocketAddr, host: &str, timeout: Duration) -> io::Result<Observation> {
    let verifier = AnyIssuerVerifier(aws_lc_rs::default_provider().signature_verification_algorithms);
    // Use a new configuration for each handshake, so that no session is resumed.
    let config = tls_client_builder().dangerous().with_custom_certificate_verifier(Arc::new(verifier));
    let name = ServerName::try_from(host.to_owned()).expect("the host is a valid DNS name");
    let mut tls = ClientConnection::new(Arc::new(config.with_no_client_auth()), name)
        .expect("the default TLS settings are valid");
    let mut stream = TcpStream::connect_timeout(&address, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    while tls.is_handshaking() {
        tls.complete_io(&mut stream)?;
    }
    let leaf = tls
        .peer_certificates()
        .and_then(<[_]>::first)
        .expect("a completed handshake has a server certificate");
    let hex: String = leaf.iter().map(|byte| format!("{byte:02x}")).collect();
    let is_issued = leaf.windows(INTERNAL_CA_NAME.len()).any(|bytes| bytes == INTERNAL_CA_NAME);
    Ok(Observation::Certificate { fingerprint: content_hash([&*hex]), is_issued })
}

impl ServerCertVerifier for AnyIssuerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        verify_server_name(&ParsedCertificate::try_from(leaf)?, name)
            .map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, leaf, signature, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, leaf, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::{net::TcpListener, thread};

    use rustls::{
        ServerConfig, ServerConnection,
        pki_types::PrivatePkcs8KeyDer,
        sign::{CertifiedKey, SingleCertAndKey},
    };

    use super::*;

    #[test]
    fn handshake_detects_a_mismatched_key_or_host_name() {
        let make = || rcgen::generate_simple_self_signed(["a.test".to_owned()]).unwrap();
        let (leaf, other) = (make(), make());
        for (key, host, is_good) in
            [(&leaf, "a.test", true), (&other, "a.test", false), (&leaf, "b.test", false)]
        {
            let key = PrivatePkcs8KeyDer::from(key.signing_key.serialize_der()).into();
            let key = aws_lc_rs::sign::any_supported_type(&key).unwrap();
            let shown = SingleCertAndKey::from(CertifiedKey::new(vec![leaf.cert.der().clone()], key));
            let config = ServerConfig::builder_with_provider(aws_lc_rs::default_provider().into())
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_no_client_auth()
                .with_cert_resolver(Arc::new(shown));
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let address = listener.local_addr().unwrap();
            thread::spawn(move || {
                ServerConnection::new(Arc::new(config)).unwrap().complete_io(&mut listener.accept()?.0)
            });
            match tls_handshake(address, host, Duration::from_secs(60)) {
                Outcome::Ok { seen: Observation::Certificate { is_issued: false, .. } } if is_good => {}
                Outcome::Ok { seen: Observation::BadHandshake { .. } } if !is_good => {}
                other => panic!("{host}, {is_good}: {other:?}"),
            }
        }
    }
}
