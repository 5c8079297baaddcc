//! Verifies a service's certificate against the name that was sent as SNI, or against `subject_alt_names` instead.

use std::sync::Arc;

use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, Error, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor,
    },
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use crate::{direct::matches_name, service_trust::ServiceTrust};

#[derive(Debug)]
pub(super) struct ServiceVerifier {
    pub(super) trust: Arc<ServiceTrust>,
    /// DNS names and URIs, of which the certificate must contain one in place of the SNI.
    pub(super) alt_names: Option<Vec<String>>,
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

impl ServerCertVerifier for ServiceVerifier {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let ServiceTrust { roots, verifier } = &*self.trust;
        let Some(alt_names) = &self.alt_names else {
            return verifier.verify_server_cert(presented, intermediates, server_name, ocsp, now);
        };
        if !verifier.is_trusted(presented, None, now) {
            let (parsed, algorithms) = (ParsedCertificate::try_from(presented)?, verifier.algorithms.all);
            verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, algorithms)?;
        }
        let (_, certificate) =
            X509Certificate::from_der(presented).map_err(|_| CertificateError::BadEncoding)?;
        if !alt_names.iter().any(|name| has_alt_name(&certificate, name)) {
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
        self.trust.verifier.verify_tls12_signature(message, presented, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.trust.verifier.verify_tls13_signature(message, presented, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.trust.verifier.supported_verify_schemes()
    }
}
