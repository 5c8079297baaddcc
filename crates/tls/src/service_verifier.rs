//! Verifies a service's certificate against `subject_alt_names` instead of the name that was sent as SNI.

use std::sync::Arc;

use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor,
    },
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use super::direct::{DirectTrustVerifier, matches_name};

#[derive(Debug)]
pub(super) struct AltNameVerifier {
    pub(super) roots: Arc<RootCertStore>,
    pub(super) trust: DirectTrustVerifier<WebPkiServerVerifier>,
    /// DNS names and URIs, of which the certificate must contain one.
    pub(super) names: Vec<String>,
}

fn has_alt_name(certificate: &X509Certificate<'_>, wanted: &str) -> bool {
    let Ok(Some(names)) = certificate.subject_alternative_name() else { return false };
    if let Ok(host) = ServerName::try_from(wanted) {
        return matches_name(certificate, &host);
    }
    names.value.general_names.iter().any(|name| match name {
        GeneralName::URI(uri) => *uri == wanted,
        GeneralName::DNSName(wildcard) => wanted.starts_with("*.") && wildcard.eq_ignore_ascii_case(wanted),
        _ => false,
    })
}

impl ServerCertVerifier for AltNameVerifier {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if !self.trust.is_trusted(presented, None, now) {
            let (parsed, algorithms) = (ParsedCertificate::try_from(presented)?, self.trust.algorithms.all);
            verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, algorithms)?;
        }
        let (_, certificate) =
            X509Certificate::from_der(presented).map_err(|_| CertificateError::BadEncoding)?;
        if !self.names.iter().any(|name| has_alt_name(&certificate, name)) {
            return Err(CertificateError::ApplicationVerificationFailure.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.trust.verify_tls12_signature(message, presented, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.trust.verify_tls13_signature(message, presented, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.trust.supported_verify_schemes()
    }
}
