//! Loads the CAs against which services are verified, and shares them among all configurations that trust the same CAs.
//!
//! Services have one configuration for each server name. A bundle of CAs, and above all the system's trust store, is much larger than the
//! rest of a configuration.

use std::{
    sync::{Arc, Mutex, PoisonError, Weak},
    time::{Duration, Instant},
};

use gogate_config::{
    Refusal, pem, sha256,
    weak_cache::{WeakCache, source_hash},
};
use tokio_rustls::rustls::{
    RootCertStore, client::WebPkiServerVerifier, crypto::CryptoProvider, pki_types::CertificateDer,
};

use crate::direct::DirectTrustVerifier;

/// The system's trust store is read at most once in this time. Reading it takes milliseconds, and one document can need it for
/// thousands of services.
const SYSTEM_STORE_REUSE_TIME: Duration = Duration::from_secs(1);

/// One set of trusted CAs.
#[derive(Debug)]
pub(super) struct ServiceTrust {
    pub(super) roots: Arc<RootCertStore>,
    pub(super) verifier: DirectTrustVerifier<WebPkiServerVerifier>,
}

impl ServiceTrust {
    /// Returns the trust in the PEM certificates `cas`, or else in the system's CAs.
    pub(super) fn of(cas: Option<&str>, provider: Arc<CryptoProvider>) -> Result<Arc<Self>, Refusal> {
        static OF_FILES: WeakCache<ServiceTrust> = WeakCache::new();
        let Some(cas) = cas else { return Self::of_system(provider) };
        OF_FILES.get_or_build(source_hash([cas]), || {
            Self::new(root_store(cas)?, pem::certificates(cas)?, provider)
        })
    }

    /// Loads the CAs from `SSL_CERT_FILE` and `SSL_CERT_DIR`, or else from the distribution's trust store.
    fn of_system(provider: Arc<CryptoProvider>) -> Result<Arc<Self>, Refusal> {
        static OF_SYSTEM: WeakCache<ServiceTrust> = WeakCache::new();
        static LATEST: Mutex<Option<(Instant, Weak<ServiceTrust>)>> = Mutex::new(None);
        let latest = || LATEST.lock().unwrap_or_else(PoisonError::into_inner);
        let recent = latest().clone().filter(|(read_at, _)| read_at.elapsed() < SYSTEM_STORE_REUSE_TIME);
        if let Some(trust) = recent.and_then(|(_, trust)| trust.upgrade()) {
            return Ok(trust);
        }
        let found = rustls_native_certs::load_native_certs();
        let source = sha256(Vec::from_iter(found.certs.iter().flat_map(sha256)));
        let trust =
            OF_SYSTEM.get_or_build(source, || Self::new(system_roots(found)?, Vec::new(), provider))?;
        *latest() = Some((Instant::now(), Arc::downgrade(&trust)));
        Ok(trust)
    }

    /// `listed` has the certificates that are also trusted directly.
    fn new(
        roots: RootCertStore,
        listed: Vec<CertificateDer<'static>>,
        provider: Arc<CryptoProvider>,
    ) -> Result<Self, Refusal> {
        let (roots, algorithms) = (Arc::new(roots), provider.signature_verification_algorithms);
        let webpki = WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), provider).build();
        let webpki = webpki.map_err(|error| (error.to_string(), None))?;
        Ok(Self { roots, verifier: DirectTrustVerifier { webpki, cas: listed, algorithms } })
    }
}

pub(super) fn root_store(cas: &str) -> Result<RootCertStore, Refusal> {
    let mut roots = RootCertStore::empty();
    for ca in pem::certificates(cas)? {
        roots.add(ca).map_err(|error| (format!("a certificate in it is no CA: {error}"), None))?;
    }
    Ok(roots)
}

fn system_roots(found: rustls_native_certs::CertificateResult) -> Result<RootCertStore, Refusal> {
    let mut roots = RootCertStore::empty();
    // Skip invalid certificates, so that one bad CA does not disable the others.
    roots.add_parsable_certificates(found.certs);
    if !roots.is_empty() {
        return Ok(roots);
    }
    let reason = found.errors.first().map_or_else(String::new, |error| format!(" ({error})"));
    let advice = "install ca-certificates, set SSL_CERT_FILE, or name a `ca_file`";
    Err((format!("this system trusts no CA{reason}: {advice}"), None))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{configs::provider, for_service, for_service_with_alt_names};

    /// Returns by how many holders the trust in `cas` grows with one configuration of each kind.
    fn holders_among_two_configurations(cas: Option<&str>) -> usize {
        let trust = ServiceTrust::of(cas, provider()).unwrap();
        let before = Arc::strong_count(&trust);
        let _plain = for_service(true, cas, None, &[]).unwrap();
        let _with_names = for_service_with_alt_names(&["a.test".into()], cas, None, &[]).unwrap();
        Arc::strong_count(&trust) - before
    }

    #[test]
    fn services_share_their_cas_only_if_these_are_equal() {
        let [ca, other_ca] =
            ["a", "b"].map(|name| rcgen::generate_simple_self_signed([name.to_owned()]).unwrap().cert.pem());
        assert_eq!(holders_among_two_configurations(Some(&ca)), 2);
        let [one, other] = [ca, other_ca].map(|cas| ServiceTrust::of(Some(&cas), provider()).unwrap());
        assert!(!Arc::ptr_eq(&one, &other));
    }

    #[test]
    fn services_share_the_system_store() {
        assert_eq!(holders_among_two_configurations(None), 2);
    }
}
