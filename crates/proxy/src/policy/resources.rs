//! The keys and files that `jwt`, `api_key`, `basic_auth` and `error_pages` load.
//!
//! They are loaded once per policy and reused by later routing tables while the policy is unchanged.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    slice,
    sync::Arc,
};

use gogate_config::document::{Document, Policy, PolicyKind};

use crate::{
    auth::{jwt::Jwt, oidc::OidcPolicy},
    policy::{api_key::ApiKey, basic_auth::BasicAuth, error_pages::ErrorPages},
    reloading::refresher::{NamedRefreshable, Refreshable},
};

/// Limits on the number and total size of policy files, which are held in memory and checked every second.
const FILES_MAX: usize = 1_000;
const TOTAL_FILE_BYTES_MAX: u64 = 64 << 20;

/// The credential verifiers and error page templates that policies have loaded, by policy name.
#[derive(Debug, Default)]
pub(crate) struct PolicyResources(BTreeMap<String, Arc<[(PolicyKind, Resource)]>>);

#[derive(Debug, Clone)]
enum Resource {
    CredentialVerifier(CredentialVerifier),
    Pages(Arc<ErrorPages>),
    Oidc(Arc<OidcPolicy>),
}

/// A verifier of credentials, shared by all routes that use its policy.
#[derive(Debug, Clone)]
pub(super) enum CredentialVerifier {
    Jwt(Arc<Jwt>),
    ApiKey(Arc<ApiKey>),
    Basic(Arc<BasicAuth>),
}

/// A policy whose files cannot be used.
#[derive(Debug)]
pub(crate) struct PolicyLoadError {
    pub(crate) policy: String,
    /// The error page files that caused the failure, if any.
    pub(crate) pages: Vec<PathBuf>,
    pub(crate) reason: String,
}

fn unusable_error_page_files(kind: &PolicyKind) -> Vec<PathBuf> {
    let PolicyKind::ErrorPages(pages) = kind else { return Vec::new() };
    let unusable = pages.iter().filter(|page| ErrorPages::new(slice::from_ref(page)).is_err());
    unusable.map(|page| page.file.clone()).collect()
}

impl PolicyResources {
    /// Loads the resources of all policies, and reuses those of policies that are unchanged since `previous`.
    pub(crate) fn compile(
        document: &Document,
        previous: &PolicyResources,
    ) -> Result<PolicyResources, PolicyLoadError> {
        Self::default().load(document.policies.iter(), document, previous)
    }

    /// Replaces the resources of the `changed` policies with those that the `excerpt` of a document specifies. None of these
    /// policies may have `oidc`, which depends on the whole document.
    pub(crate) fn update(
        &self,
        excerpt: &Document,
        changed: &BTreeSet<String>,
    ) -> Result<Self, PolicyLoadError> {
        let mut unchanged = self.0.clone();
        unchanged.retain(|name, _| !changed.contains(name));
        Self(unchanged).load(
            changed.iter().filter_map(|name| excerpt.policies.get_key_value(name)),
            excerpt,
            self,
        )
    }

    /// Returns whether replacing the policy `name` with `new` can change any resource.
    pub(crate) fn is_affected_by(&self, name: &str, new: Option<&Policy>) -> bool {
        self.0.contains_key(name) || new.is_some_and(|policy| policy.kinds.iter().any(Resource::is_needed_by))
    }

    /// Iterates over the settings of all policies that have resources, which include all that read credentials.
    pub(crate) fn kinds(&self) -> impl Iterator<Item = &PolicyKind> + Clone {
        self.0.values().flat_map(|resources| resources.iter().map(|(kind, _)| kind))
    }

    /// Adds the resources of `policies`.
    fn load<'a>(
        self,
        policies: impl Iterator<Item = (&'a String, &'a Policy)>,
        document: &Document,
        previous: &PolicyResources,
    ) -> Result<PolicyResources, PolicyLoadError> {
        let mut resources = self.0;
        let sizes =
            resources.values().flat_map(|own| own.iter()).filter_map(|(_, resource)| resource.file_size());
        let (mut files, mut bytes) = sizes.fold((0, 0), |(files, bytes), more| (files + 1, bytes + more));
        for (name, policy) in policies {
            let before = previous.0.get(name).map_or(&[][..], |before| before);
            let mut compiled = Vec::new();
            for kind in policy.kinds.iter().filter(|kind| Resource::is_needed_by(kind)) {
                let unchanged =
                    before.iter().find(|(loaded, _)| loaded == kind).map(|(_, resource)| resource);
                let resource = match (kind, unchanged) {
                    // An `oidc` policy is always compiled, because its sessions also serve other policies.
                    (PolicyKind::Oidc(settings), _) => {
                        let unchanged = unchanged.and(previous.oidc_policy(name)).map(|policy| &**policy);
                        OidcPolicy::new(name, settings, document, unchanged)
                            .map(|policy| Some(Resource::Oidc(Arc::new(policy))))
                    }
                    (_, Some(resource)) => Ok(Some(resource.clone())),
                    (_, None) => Resource::new(name, kind, previous.credential_verifier_for(name, kind)),
                };
                let resource = resource.map_err(|reason| PolicyLoadError {
                    policy: name.clone(),
                    pages: unusable_error_page_files(kind),
                    reason,
                })?;
                if let Some(more) = resource.as_ref().and_then(Resource::file_size) {
                    (files, bytes) = (files + 1, bytes + more);
                }
                if files > FILES_MAX || bytes > TOTAL_FILE_BYTES_MAX {
                    let reason = format!(
                        "the policies up to this one name {files} files of {bytes} bytes, and may name {FILES_MAX} of \
                         {TOTAL_FILE_BYTES_MAX}: put keys and users into fewer files"
                    );
                    return Err(PolicyLoadError { policy: name.clone(), pages: Vec::new(), reason });
                }
                compiled.extend(resource.map(|resource| (kind.clone(), resource)));
            }
            if !compiled.is_empty() {
                resources.insert(name.clone(), compiled.into());
            }
        }
        Ok(PolicyResources(resources))
    }

    pub(super) fn credential_verifier_for(
        &self,
        policy: &str,
        kind: &PolicyKind,
    ) -> Option<&CredentialVerifier> {
        self.0.get(policy)?.iter().find_map(|(loaded, resource)| match resource {
            Resource::CredentialVerifier(auth) if loaded.name() == kind.name() => Some(auth),
            Resource::CredentialVerifier(_) | Resource::Pages(_) | Resource::Oidc(_) => None,
        })
    }

    pub(super) fn error_pages_of(&self, policy: &str) -> Option<Arc<ErrorPages>> {
        self.0.get(policy)?.iter().find_map(|(_, resource)| match resource {
            Resource::CredentialVerifier(_) | Resource::Oidc(_) => None,
            Resource::Pages(pages) => Some(Arc::clone(pages)),
        })
    }

    pub(crate) fn oidc_policy(&self, policy: &str) -> Option<&Arc<OidcPolicy>> {
        self.0.get(policy)?.iter().find_map(|(_, resource)| match resource {
            Resource::Oidc(oidc) => Some(oidc),
            Resource::CredentialVerifier(_) | Resource::Pages(_) => None,
        })
    }

    pub(crate) fn has_oidc(&self) -> bool {
        self.0.keys().any(|policy| self.oidc_policy(policy).is_some())
    }

    /// Returns all files and key sets that need periodic refreshing.
    pub(crate) fn refreshables(&self) -> Vec<NamedRefreshable> {
        let mut all = Vec::new();
        for (policy, resources) in &self.0 {
            for (kind, resource) in resources.iter() {
                all.extend(
                    resource.refreshable().map(|value| (format!("policy {policy}.{}", kind.name()), value)),
                );
            }
        }
        all
    }
}

impl Resource {
    fn is_needed_by(kind: &PolicyKind) -> bool {
        use PolicyKind::{ApiKey, BasicAuth, ErrorPages, Jwt, Oidc};
        matches!(kind, Jwt(_) | ApiKey(_) | BasicAuth(_) | ErrorPages(_) | Oidc(_))
    }

    fn file_size(&self) -> Option<u64> {
        self.refreshable()?.total_file_size()
    }

    fn new(
        name: &str,
        kind: &PolicyKind,
        previous: Option<&CredentialVerifier>,
    ) -> Result<Option<Self>, String> {
        Ok(Some(Self::CredentialVerifier(match kind {
            PolicyKind::Jwt(policy) => {
                let previous =
                    if let Some(CredentialVerifier::Jwt(jwt)) = previous { Some(&**jwt) } else { None };
                CredentialVerifier::Jwt(Arc::new(Jwt::new(name, policy, previous)?))
            }
            PolicyKind::ApiKey(policy) => CredentialVerifier::ApiKey(Arc::new(ApiKey::new(policy)?)),
            PolicyKind::BasicAuth(policy) => CredentialVerifier::Basic(Arc::new(BasicAuth::new(policy)?)),
            PolicyKind::ErrorPages(policy) => {
                return Ok(Some(Self::Pages(Arc::new(ErrorPages::new(policy)?))));
            }
            _ => return Ok(None),
        })))
    }

    fn refreshable(&self) -> Option<Arc<dyn Refreshable>> {
        match self {
            Self::CredentialVerifier(CredentialVerifier::Jwt(jwt)) => jwt.refreshable(),
            Self::CredentialVerifier(CredentialVerifier::ApiKey(api_key)) => api_key.refreshable(),
            Self::CredentialVerifier(CredentialVerifier::Basic(basic_auth)) => basic_auth.refreshable(),
            Self::Pages(pages) => Some(pages.refreshable()),
            Self::Oidc(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_edited_jwt_policy_keeps_its_fetched_keys_unless_their_source_changes() {
        let compile = |url: &str, audience: &str, previous: &PolicyResources| {
            let jwt =
                format!("jwks_url: 'http://127.0.0.1:9/{url}', algorithms: [RS256], audience: {audience}");
            let document =
                gogate_config::check::document(&format!("policies: {{ p: {{ jwt: {{ {jwt} }} }} }}"))
                    .unwrap();
            PolicyResources::compile(&document, previous).unwrap()
        };
        let first = compile("keys", "a", &PolicyResources::default());
        let shares_keys =
            |next: PolicyResources| Arc::ptr_eq(&first.refreshables()[0].1, &next.refreshables()[0].1);
        assert!(shares_keys(compile("keys", "b", &first)));
        assert!(!shares_keys(compile("other", "a", &first)));
    }

    #[test]
    fn the_number_of_policy_files_is_limited() {
        let directory = tempfile::tempdir().unwrap();
        let keys = directory.path().join("keys");
        std::fs::write(&keys, format!("a:{}", "0".repeat(64))).unwrap();
        let compiled = |files: usize| {
            let policies: String = (0..files)
                .map(|n| format!("  p{n:04}: {{ api_key: {{ keys_file: {} }} }}\n", keys.display()))
                .collect();
            let document = gogate_config::check::document(&format!("policies:\n{policies}")).unwrap();
            PolicyResources::compile(&document, &PolicyResources::default())
                .map(|resources| resources.refreshables().len())
        };
        assert_eq!(compiled(FILES_MAX).unwrap(), FILES_MAX);
        let PolicyLoadError { policy, reason, .. } = compiled(FILES_MAX + 1).unwrap_err();
        assert_eq!(policy, "p1000", "{reason}");
        assert!(reason.contains("name 1001 files"), "{reason}");
    }
}
