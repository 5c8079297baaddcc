//! Accepts the minimal certificates of typical `openssl` one-liners, which webpki rejects for their form.
//!
//! If webpki rejects a certificate, it is still accepted if it is itself in the CA file, or if one of those
//! CAs signed it directly and it has no extensions except key identifiers. Its names and validity period are
//! still checked, and intermediates are not considered. This applies to services and to clients of listeners,
//! never to nodes or the admin API.

use std::{net::IpAddr, sync::Arc};

use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key},
    pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};
use x509_parser::{
    oid_registry::{OID_X509_EXT_AUTHORITY_KEY_IDENTIFIER, OID_X509_EXT_SUBJECT_KEY_IDENTIFIER},
    prelude::{FromDer, GeneralName, X509Certificate},
};

/// Wraps a webpki verifier, and also accepts certificates that the operator has listed or signed directly.
#[derive(Debug)]
pub(super) struct DirectTrustVerifier<V: ?Sized> {
    pub(super) webpki: Arc<V>,
    pub(super) cas: Vec<CertificateDer<'static>>,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl<V: ?Sized> DirectTrustVerifier<V> {
    /// Returns whether the certificate is directly trusted, currently valid and, if `name` is given, issued
    /// for that name.
    pub(super) fn is_trusted(
        &self,
        presented: &CertificateDer<'_>,
        name: Option<&ServerName<'_>>,
        now: UnixTime,
    ) -> bool {
        let Ok((_, parsed)) = X509Certificate::from_der(presented) else { return false };
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        let validity = parsed.validity();
        let is_in_time = (validity.not_before.timestamp()..=validity.not_after.timestamp()).contains(&now);
        is_in_time
            && name.is_none_or(|name| matches_name(&parsed, name))
            && (self.cas.contains(presented)
                || (has_only_key_id_extensions(&parsed) && self.is_signed_by_ca(&parsed)))
    }

    fn is_signed_by_ca(&self, certificate: &X509Certificate<'_>) -> bool {
        self.cas.iter().any(|ca| {
            let Ok((_, ca)) = X509Certificate::from_der(ca) else { return false };
            let key = &ca.public_key().subject_public_key.data;
            let (text, signature) = (certificate.tbs_certificate.as_ref(), &certificate.signature_value.data);
            // Skip CAs with name constraints, because only webpki enforces them.
            matches!(ca.name_constraints(), Ok(None))
                && ca.subject().as_raw() == certificate.issuer().as_raw()
                && self
                    .algorithms
                    .all
                    .iter()
                    .any(|algorithm| algorithm.verify_signature(key, text, signature).is_ok())
        })
    }

    /// Verifies a TLS 1.2 handshake signature, for a certificate from which webpki refuses to read the key.
    fn verify_tls12_with_raw_key(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let (_, parsed) = X509Certificate::from_der(presented).map_err(|_| CertificateError::BadEncoding)?;
        let key = &parsed.public_key().subject_public_key.data;
        let of_scheme = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        let is_valid = of_scheme
            .flat_map(|(_, algorithm)| *algorithm)
            .any(|algorithm| algorithm.verify_signature(key, message, signed.signature()).is_ok());
        if is_valid {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_with_raw_key(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let (_, parsed) = X509Certificate::from_der(presented).map_err(|_| CertificateError::BadEncoding)?;
        let key = SubjectPublicKeyInfoDer::from(parsed.public_key().raw);
        verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
    }
}

/// Returns whether the certificate has no extensions except key identifiers. Other extensions may restrict
/// its use, and this verifier would not enforce them.
fn has_only_key_id_extensions(certificate: &X509Certificate<'_>) -> bool {
    let keys = [OID_X509_EXT_AUTHORITY_KEY_IDENTIFIER, OID_X509_EXT_SUBJECT_KEY_IDENTIFIER];
    certificate.extensions().iter().all(|extension| keys.contains(&extension.oid))
}

/// Matches `name` against the subject alternative names, or against the common name if there are none.
pub(super) fn matches_name(certificate: &X509Certificate<'_>, name: &ServerName<'_>) -> bool {
    let (host, address) = match name {
        ServerName::DnsName(host) => (host.as_ref().to_ascii_lowercase(), None),
        ServerName::IpAddress(address) => {
            let address = IpAddr::from(*address);
            (address.to_string(), Some(address))
        }
        _ => return false,
    };
    let is_host = |named: &str| {
        let named = named.to_ascii_lowercase();
        let parent = host.split_once('.').map(|(_, parent)| parent).filter(|_| address.is_none());
        named == host || named.strip_prefix("*.").is_some_and(|named| Some(named) == parent)
    };
    let is_address = |bytes: &[u8]| match address {
        Some(IpAddr::V4(address)) => address.octets() == bytes,
        Some(IpAddr::V6(address)) => address.octets() == bytes,
        None => false,
    };
    match certificate.subject_alternative_name() {
        Ok(Some(names)) => names.value.general_names.iter().any(|name| match name {
            GeneralName::DNSName(named) => address.is_none() && is_host(named),
            GeneralName::IPAddress(bytes) => is_address(bytes),
            _ => false,
        }),
        Ok(None) => certificate.subject().iter_common_name().any(|name| name.as_str().is_ok_and(is_host)),
        Err(_) => false,
    }
}

impl ServerCertVerifier for DirectTrustVerifier<WebPkiServerVerifier> {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let result = self.webpki.verify_server_cert(presented, intermediates, name, ocsp, now);
        if result.is_err() && self.is_trusted(presented, Some(name), now) {
            return Ok(ServerCertVerified::assertion());
        }
        result
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let result = self.webpki.verify_tls12_signature(message, presented, signed);
        result.or_else(|_| self.verify_tls12_with_raw_key(message, presented, signed))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let result = self.webpki.verify_tls13_signature(message, presented, signed);
        result.or_else(|_| self.verify_tls13_with_raw_key(message, presented, signed))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.webpki.supported_verify_schemes()
    }
}

impl ClientCertVerifier for DirectTrustVerifier<dyn ClientCertVerifier> {
    fn offer_client_auth(&self) -> bool {
        self.webpki.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.webpki.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.webpki.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        presented: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let result = self.webpki.verify_client_cert(presented, intermediates, now);
        if result.is_err() && self.is_trusted(presented, None, now) {
            return Ok(ClientCertVerified::assertion());
        }
        result
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let result = self.webpki.verify_tls12_signature(message, presented, signed);
        result.or_else(|_| self.verify_tls12_with_raw_key(message, presented, signed))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        presented: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let result = self.webpki.verify_tls13_signature(message, presented, signed);
        result.or_else(|_| self.verify_tls13_with_raw_key(message, presented, signed))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.webpki.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, GeneralSubtree, Issuer, KeyPair, NameConstraints};
    use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;

    use super::*;

    #[test]
    fn name_constraints_cannot_be_bypassed_by_a_certificate_without_extensions() {
        let limit = NameConstraints {
            permitted_subtrees: vec![GeneralSubtree::DnsName("shop.test".into())],
            excluded_subtrees: Vec::new(),
        };
        for (constraints, expected) in [(None, true), (Some(limit), false)] {
            let (mut ca, mut leaf, key) =
                (CertificateParams::default(), CertificateParams::default(), KeyPair::generate().unwrap());
            ca.name_constraints = constraints;
            leaf.distinguished_name.push(DnType::CommonName, "bank.test");
            let cas = vec![ca.self_signed(&key).unwrap().der().clone()];
            let leaf = leaf.signed_by(&KeyPair::generate().unwrap(), &Issuer::new(ca, key)).unwrap();
            let direct = DirectTrustVerifier {
                webpki: Arc::new(()),
                cas,
                algorithms: default_provider().signature_verification_algorithms,
            };
            let name = ServerName::try_from("bank.test").unwrap();
            assert_eq!(direct.is_trusted(leaf.der(), Some(&name), UnixTime::now()), expected);
        }
    }
}
