//! Shares the verifier for client certificates among all configurations that trust the same CAs.
//!
//! A listener has a configuration for each certificate of its server names, and a bundle of CAs can be much larger than a certificate.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError, Weak},
};

use gogate_config::{Refusal, sha256};
use tokio_rustls::rustls::server::danger::ClientCertVerifier;

/// The hash of a CA file's text, and whether a client certificate is required.
type VerifierKey = ([u8; 32], bool);

/// The verifiers that configurations use. The unused ones are removed when another one is added.
static VERIFIERS: Mutex<BTreeMap<VerifierKey, Weak<dyn ClientCertVerifier>>> = Mutex::new(BTreeMap::new());

/// Returns the verifier that is already in use for these settings, or else the one that `build` returns.
pub(super) fn shared_verifier(
    cas: &str,
    is_required: bool,
    build: impl FnOnce() -> Result<Arc<dyn ClientCertVerifier>, Refusal>,
) -> Result<Arc<dyn ClientCertVerifier>, Refusal> {
    let key = (sha256(cas.as_bytes()), is_required);
    let lock = || VERIFIERS.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(verifier) = lock().get(&key).and_then(Weak::upgrade) {
        return Ok(verifier);
    }
    let verifier = build()?;
    let mut verifiers = lock();
    verifiers.retain(|_, other| other.strong_count() > 0);
    verifiers.insert(key, Arc::downgrade(&verifier));
    Ok(verifier)
}

#[cfg(test)]
mod tests {
    use tokio_rustls::rustls::server::ResolvesServerCertUsingSni;

    use super::*;
    use crate::listener_with_client_cas;

    #[test]
    fn configurations_share_a_verifier_only_if_their_cas_and_modes_are_equal() {
        let [ca, other_ca] =
            ["a", "b"].map(|name| rcgen::generate_simple_self_signed([name.to_owned()]).unwrap().cert.pem());
        let verifier = |cas: &str, is_required| {
            let certificates = Arc::new(ResolvesServerCertUsingSni::new());
            let (_, cas) =
                listener_with_client_cas(certificates, Some((cas, is_required)), false, &[]).unwrap();
            cas.unwrap().verifier
        };
        let first = verifier(&ca, true);
        assert!(Arc::ptr_eq(&first, &verifier(&ca, true)));
        assert!(!Arc::ptr_eq(&first, &verifier(&other_ca, true)));
        assert!(first.client_auth_mandatory() && !verifier(&ca, false).client_auth_mandatory());
        assert_eq!(Arc::strong_count(&first), 1, "the map keeps no verifier alive");
    }
}
