//! Generates the private keys of certificates, and identifies their type.

use gogate_config::{certificates::ValidatedCertificate, document::KeyType};
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_RSA_SHA256, RsaKeySize};
use tokio::sync::Semaphore;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::failure::OrderFailure;

pub(super) async fn generate(key_type: Option<KeyType>) -> Result<KeyPair, OrderFailure> {
    /// An RSA key takes up to seconds of CPU time, so only one is generated at a time.
    static RSA_GENERATION: Semaphore = Semaphore::const_new(1);
    let size = match key_type {
        None | Some(KeyType::EcdsaP256) => return Ok(KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?),
        Some(KeyType::EcdsaP384) => return Ok(KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384)?),
        Some(KeyType::Rsa2048) => RsaKeySize::_2048,
        Some(KeyType::Rsa4096) => RsaKeySize::_4096,
    };
    let _permit = RSA_GENERATION.acquire().await;
    let generated =
        tokio::task::spawn_blocking(move || KeyPair::generate_rsa_for(&PKCS_RSA_SHA256, size)).await;
    Ok(generated.map_err(OrderFailure::refused)??)
}

/// Returns the type of a certificate's key, or `None` for a type that cannot be configured.
pub(super) fn type_of(certificate: &ValidatedCertificate) -> Option<KeyType> {
    let (_, parsed) = X509Certificate::from_der(certificate.key.cert.first()?).ok()?;
    let bits = parsed.public_key().parsed().ok()?.key_size();
    match bits {
        256 => Some(KeyType::EcdsaP256),
        384 => Some(KeyType::EcdsaP384),
        2048 => Some(KeyType::Rsa2048),
        4096 => Some(KeyType::Rsa4096),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_default_key_uses_p256() {
        for key_type in [None, Some(KeyType::EcdsaP256)] {
            let algorithm = generate(key_type).await.ok().map(|key| key.algorithm());
            assert_eq!(algorithm, Some(&PKCS_ECDSA_P256_SHA256));
        }
    }
}
