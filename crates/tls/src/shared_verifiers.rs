//! Shares the verifier for client certificates among all configurations that trust the same CAs.
//!
//! A listener has a configuration for each certificate of its server names, and a bundle of CAs can be much larger than a certificate.

use std::sync::Arc;

use gogate_config::{
    Refusal,
    weak_cache::{WeakCache, source_hash},
};
use tokio_rustls::rustls::server::danger::ClientCertVerifier;

/// Returns the verifier that is already in use for these settings, or else the one that `build` returns.
pub(super) fn shared_verifier(
    cas: &str,
    is_required: bool,
    build: impl FnOnce() -> Result<Arc<dyn ClientCertVerifier>, Refusal>,
) -> Result<Arc<dyn ClientCertVerifier>, Refusal> {
    static VERIFIERS: WeakCache<dyn ClientCertVerifier> = WeakCache::new();
    VERIFIERS.get_or_build(source_hash([cas, if is_required { "required" } else { "optional" }]), build)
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
        assert_eq!(Arc::strong_count(&first), 1, "the cache keeps no verifier alive");
    }
}
