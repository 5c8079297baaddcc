//! Self-signed certificates, as placeholders until a CA has issued a certificate and for tls-alpn-01
//! challenges.

use std::sync::Arc;

use gogate_config::sha256;
use rcgen::{CertificateParams, CustomExtension, DistinguishedName, DnType, KeyPair};
use tokio_rustls::rustls::{
    crypto::aws_lc_rs::sign::any_supported_type, pki_types::PrivatePkcs8KeyDer, sign::CertifiedKey,
};

/// The common name of a placeholder certificate, which browsers display in their warning.
const PLACEHOLDER_COMMON_NAME: &str = "gogate: self-signed until the CA has issued a certificate";

/// Creates the certificate that is served until the CA has issued the real one.
///
/// # Errors
/// Fails if a domain is not valid in a certificate.
pub fn placeholder(domains: &[String]) -> Result<Arc<CertifiedKey>, String> {
    generate_certificate(domains, PLACEHOLDER_COMMON_NAME, Vec::new())
}

/// Creates the certificate that answers a tls-alpn-01 challenge (RFC 8737, section 3).
///
/// # Errors
/// Fails if the domain is not valid in a certificate.
pub fn challenge(domain: &str, key_authorization: &str) -> Result<Arc<CertifiedKey>, String> {
    let proof = CustomExtension::new_acme_identifier(sha256(key_authorization.as_bytes()).as_ref());
    generate_certificate(&[domain.to_owned()], "gogate: tls-alpn-01", vec![proof])
}

fn generate_certificate(
    domains: &[String],
    name: &str,
    extensions: Vec<CustomExtension>,
) -> Result<Arc<CertifiedKey>, String> {
    let failed = |error: &dyn std::fmt::Display| format!("cannot make a self-signed certificate: {error}");
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(|error| failed(&error))?;
    let mut params = CertificateParams::new(domains).map_err(|error| failed(&error))?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.custom_extensions = extensions;
    let certificate = params.self_signed(&key).map_err(|error| failed(&error))?;
    let key = any_supported_type(&PrivatePkcs8KeyDer::from(key.serialize_der()).into());
    Ok(Arc::new(CertifiedKey::new(vec![certificate.der().clone()], key.map_err(|error| failed(&error))?)))
}
