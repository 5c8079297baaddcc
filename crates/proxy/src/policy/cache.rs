//! The `cache` policy's view of the other policies of its route. `exchange::caching` uses the result.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
};

use gogate_config::document::{Cache, CredentialPlace, Document, HeaderEdit, PolicyKind};
use http::{HeaderName, header};

#[derive(Debug)]
pub(crate) struct CachePolicy {
    pub(crate) settings: Cache,
    /// A hash of the settings that affect stored responses. Responses survive a change of the document only
    /// if it stays the same.
    pub(crate) fingerprint: u64,
    /// Whether a policy of the route may identify the user.
    pub(crate) authenticates: bool,
    /// The headers from which the route's policies read credentials.
    pub(crate) credential_headers: Arc<[HeaderName]>,
    pub(crate) compresses: bool,
}

impl CachePolicy {
    pub(super) fn new(settings: &Cache, kinds: &[(&str, &PolicyKind)], document: &Document) -> Self {
        let (mut hasher, mut authenticates) = (DefaultHasher::new(), false);
        for (_, kind) in kinds {
            match kind {
                PolicyKind::Cache(_)
                | PolicyKind::ReplacePath(_)
                | PolicyKind::StripPrefix(_)
                | PolicyKind::AddPrefix(_) => {
                    format!("{kind:?}").hash(&mut hasher);
                }
                // Header values are hashed directly, because `Debug` omits sensitive values.
                PolicyKind::RequestHeaders(HeaderEdit { set, add, remove, replace }) => {
                    (set, add, remove, format!("{replace:?}")).hash(&mut hasher);
                }
                PolicyKind::RequestId(_)
                | PolicyKind::IpAllow(_)
                | PolicyKind::IpDeny(_)
                | PolicyKind::Cors(_)
                | PolicyKind::MaxInFlight(_)
                | PolicyKind::InFlightOf(_)
                | PolicyKind::RateLimit(_)
                | PolicyKind::BodyLimit(_)
                | PolicyKind::Buffer(_)
                | PolicyKind::ResponseHeaders(_)
                | PolicyKind::Compress(_)
                | PolicyKind::GrpcWeb
                | PolicyKind::HttpsOnly
                | PolicyKind::ErrorPages(_)
                | PolicyKind::ErrorService(_) => {}
                // Every other kind counts as authentication, so that a new kind is safe without being listed.
                _ => authenticates = true,
            }
        }
        authenticates.hash(&mut hasher);
        let compresses = kinds.iter().any(|(_, kind)| matches!(kind, PolicyKind::Compress(_)));
        let methods = kinds.iter().flat_map(|(name, kind)| kind.ways(name, &document.policies));
        let places = methods.flat_map(|(_, method)| method.credential_places());
        let credential_headers = places
            .filter_map(|place| match place {
                CredentialPlace::Cookie(_) => Some(header::COOKIE),
                place => place.field(),
            })
            .collect();
        Self {
            settings: settings.clone(),
            fingerprint: hasher.finish(),
            authenticates,
            credential_headers,
            compresses,
        }
    }
}
