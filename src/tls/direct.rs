//! Certificates as people make them with two lines of `openssl`, which webpki refuses for their form.
//!
//! Job: [`Direct`] asks webpki first. What that refuses counts all the same if it is itself in the file of CAs, or if one of these
//! has signed it directly and no extension says what it is for. Invariants: names and dates hold for these as well; none of them
//! vouches for another; nodes and the admin API are never judged here. Neighbour: `certificates` uses it for services, and for
//! clients of listeners.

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

/// Webpki's judgement `first`, and beyond it certificates that the operator has named or signed.
#[derive(Debug)]
pub(super) struct Direct<V: ?Sized> {
    pub(super) first: Arc<V>,
    pub(super) cas: Vec<CertificateDer<'static>>,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

// === impl Direct ===

impl<V: ?Sized> Direct<V> {
    /// `name`: whom it must be for; none: anybody.
    fn knows(&self, shown: &CertificateDer<'_>, name: Option<&ServerName<'_>>, now: UnixTime) -> bool {
        let Ok((_, parsed)) = X509Certificate::from_der(shown) else { return false };
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        let validity = parsed.validity();
        let is_in_time = (validity.not_before.timestamp()..=validity.not_after.timestamp()).contains(&now);
        is_in_time
            && name.is_none_or(|name| is_for(&parsed, name))
            && (self.cas.contains(shown) || (says_nothing(&parsed) && self.have_signed(&parsed)))
    }

    fn have_signed(&self, certificate: &X509Certificate<'_>) -> bool {
        self.cas.iter().any(|ca| {
            let Ok((_, ca)) = X509Certificate::from_der(ca) else { return false };
            let key = &ca.public_key().subject_public_key.data;
            let (text, signature) = (certificate.tbs_certificate.as_ref(), &certificate.signature_value.data);
            // Only webpki holds a CA to the names that it is limited to.
            matches!(ca.name_constraints(), Ok(None))
                && ca.subject().as_raw() == certificate.issuer().as_raw()
                && self
                    .algorithms
                    .all
                    .iter()
                    .any(|known| known.verify_signature(key, text, signature).is_ok())
        })
    }

    /// The same for the handshake's own signature, whose key webpki reads from no certificate that it refuses.
    fn verify_12(
        &self,
        message: &[u8],
        shown: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let (_, parsed) = X509Certificate::from_der(shown).map_err(|_| CertificateError::BadEncoding)?;
        let key = &parsed.public_key().subject_public_key.data;
        let of_scheme = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        let is_valid = of_scheme
            .flat_map(|(_, known)| *known)
            .any(|known| known.verify_signature(key, message, signed.signature()).is_ok());
        if is_valid {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_13(
        &self,
        message: &[u8],
        shown: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let (_, parsed) = X509Certificate::from_der(shown).map_err(|_| CertificateError::BadEncoding)?;
        let key = SubjectPublicKeyInfoDer::from(parsed.public_key().raw);
        verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
    }
}

/// Whether it has no extensions but those that name keys. One for clients alone, for example, is for no server.
fn says_nothing(certificate: &X509Certificate<'_>) -> bool {
    let keys = [OID_X509_EXT_AUTHORITY_KEY_IDENTIFIER, OID_X509_EXT_SUBJECT_KEY_IDENTIFIER];
    certificate.extensions().iter().all(|extension| keys.contains(&extension.oid))
}

/// By its subject alternative names, or, if it has none, by its common name, as clients once did.
fn is_for(certificate: &X509Certificate<'_>, name: &ServerName<'_>) -> bool {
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

impl ServerCertVerifier for Direct<WebPkiServerVerifier> {
    fn verify_server_cert(
        &self,
        shown: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let judged = self.first.verify_server_cert(shown, intermediates, name, ocsp, now);
        if judged.is_err() && self.knows(shown, Some(name), now) {
            return Ok(ServerCertVerified::assertion());
        }
        judged
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        shown: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let judged = self.first.verify_tls12_signature(message, shown, signed);
        judged.or_else(|_| self.verify_12(message, shown, signed))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        shown: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let judged = self.first.verify_tls13_signature(message, shown, signed);
        judged.or_else(|_| self.verify_13(message, shown, signed))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.first.supported_verify_schemes()
    }
}

impl ClientCertVerifier for Direct<dyn ClientCertVerifier> {
    fn offer_client_auth(&self) -> bool {
        self.first.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.first.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.first.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        shown: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let judged = self.first.verify_client_cert(shown, intermediates, now);
        if judged.is_err() && self.knows(shown, None, now) {
            return Ok(ClientCertVerified::assertion());
        }
        judged
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        shown: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let judged = self.first.verify_tls12_signature(message, shown, signed);
        judged.or_else(|_| self.verify_12(message, shown, signed))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        shown: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let judged = self.first.verify_tls13_signature(message, shown, signed);
        judged.or_else(|_| self.verify_13(message, shown, signed))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.first.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, GeneralSubtree, Issuer, KeyPair, NameConstraints};
    use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;

    use super::*;

    #[test]
    fn a_ca_that_is_limited_to_names_vouches_for_no_other_by_a_certificate_without_extensions() {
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
            let direct = Direct {
                first: Arc::new(()),
                cas,
                algorithms: default_provider().signature_verification_algorithms,
            };
            let name = ServerName::try_from("bank.test").unwrap();
            assert_eq!(direct.knows(leaf.der(), Some(&name), UnixTime::now()), expected);
        }
    }
}
