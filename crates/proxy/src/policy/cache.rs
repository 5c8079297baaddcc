//! The `cache` policy's view of the other policies of its route. The cache stage uses the result.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
};

use gogate_config::document::{Cache, CredentialPlace, Document, HeaderEdit, PolicyKind};
use http::{HeaderName, header};

use crate::cache::query::QueryFilter;

#[derive(Debug)]
pub(crate) struct CachePolicy {
    pub(crate) settings: Arc<Cache>,
    /// A hash of the settings that affect the contents of stored responses. Responses survive a change of the document only
    /// if it stays the same.
    pub(crate) fingerprint: u64,
    /// Whether a policy of the route may identify the user.
    pub(crate) authenticates: bool,
    /// Whether the path that the service receives may differ between requests for the same URL.
    pub(crate) has_variable_path: bool,
    /// The headers from which the route's policies read credentials.
    pub(crate) credential_headers: Arc<[HeaderName]>,
    pub(crate) query: QueryFilter,
    /// Whether a policy of the route may transform a stored body on its way to the client.
    pub(crate) transforms_body: bool,
}

impl CachePolicy {
    pub(super) fn new(settings: &Cache, kinds: &[(&str, &PolicyKind)], document: &Document) -> Self {
        let effects = kinds.iter().map(|(_, kind)| kind.effects());
        let has_variable_path = effects.clone().any(|effects| effects.rewrites_each_request);
        // A processor may identify the user, and remove the credential before the cache sees it.
        let authenticates = has_variable_path || effects.clone().any(|effects| effects.identifies_caller);
        let mut hasher = DefaultHasher::new();
        (&settings.ignore_query, authenticates).hash(&mut hasher);
        for (_, kind) in kinds {
            let effects = kind.effects();
            if let PolicyKind::RequestHeaders(HeaderEdit { set, add, remove, replace }) = kind {
                // Header values are hashed directly, because `Debug` omits sensitive values.
                (set, add, remove, format!("{replace:?}")).hash(&mut hasher);
            } else if effects.changes_target || effects.changes_request_headers {
                format!("{kind:?}").hash(&mut hasher);
            }
        }
        let methods = kinds.iter().flat_map(|(name, kind)| kind.ways(name, &document.policies));
        let (mut headers, mut parameters) = (Vec::new(), Vec::new());
        for place in methods.flat_map(|(_, method)| method.credential_places()) {
            match place {
                CredentialPlace::Cookie(_) => headers.push(header::COOKIE),
                CredentialPlace::Query(name) => parameters.push(name),
                place => headers.extend(place.field()),
            }
        }
        Self {
            settings: Arc::new(settings.clone()),
            fingerprint: hasher.finish(),
            authenticates,
            has_variable_path,
            credential_headers: headers.into(),
            query: QueryFilter::new(settings.ignore_query.clone(), parameters),
            transforms_body: effects.clone().any(|effects| effects.changes_response_body),
        }
    }
}
