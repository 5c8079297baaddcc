//! Policies that ask who it is and respond themselves: `jwt`, `api_key`, `basic_auth`; and `error_pages`, which
//! has files as they do.
//!
//! Job: their state for a table: compiled once a policy, carried over from table to table
//! while the document says the same, so that fetched keys and read files live on.
//! Neighbours: `guard` calls, `table` compiles, `refresher` keeps fresh.

use std::{collections::BTreeMap, path::PathBuf, slice, sync::Arc};

use crate::{
    config::document::{Document, PolicyKind},
    proxy::policy::{
        api_key::ApiKey, basic_auth::BasicAuth, error_pages::ErrorPages, jwt::Jwt, refresher::Kept,
    },
};

/// Files that the policies of a document may name, and their bytes: all of them are in memory, and looked at each second.
const FILES_MAX: usize = 1_000;
const FILES_BYTES_MAX: u64 = 64 << 20;

/// The state of every policy that asks who it is, or has pages, by the policy's name.
#[derive(Debug, Default)]
pub(crate) struct Auths(BTreeMap<String, Vec<(PolicyKind, Opened)>>);

/// What a policy's files are for.
#[derive(Debug, Clone)]
enum Opened {
    Auth(Auth),
    Pages(Arc<ErrorPages>),
}

/// A policy that asks; cloned into every route that names it.
#[derive(Debug, Clone)]
pub(super) enum Auth {
    Jwt(Arc<Jwt>),
    ApiKey(Arc<ApiKey>),
    Basic(Arc<BasicAuth>),
}

/// A policy whose files cannot be used.
#[derive(Debug)]
pub(crate) struct Unusable {
    pub(crate) policy: String,
    /// Its error pages that are at fault, if it is they.
    pub(crate) pages: Vec<PathBuf>,
    pub(crate) reason: String,
}

fn unusable_pages(kind: &PolicyKind) -> Vec<PathBuf> {
    let PolicyKind::ErrorPages(pages) = kind else { return Vec::new() };
    let unusable = pages.iter().filter(|page| ErrorPages::new(slice::from_ref(page)).is_err());
    unusable.map(|page| page.file.clone()).collect()
}

// === impl Auths ===

impl Auths {
    /// Reads files; what equals `previous`'s is carried over and reads none.
    pub(crate) fn compile(document: &Document, previous: &Auths) -> Result<Auths, Unusable> {
        let mut auths = BTreeMap::new();
        let (mut files, mut bytes) = (0, 0);
        for (name, policy) in &document.policies {
            let before = previous.0.get(name).map_or(&[][..], Vec::as_slice);
            let mut compiled = Vec::new();
            for kind in &policy.kinds {
                let opened = match before.iter().find(|(known, _)| known == kind) {
                    Some((_, opened)) => Some(opened.clone()),
                    None => Opened::new(name, kind).map_err(|reason| Unusable {
                        policy: name.clone(),
                        pages: unusable_pages(kind),
                        reason,
                    })?,
                };
                if let Some(more) = opened.as_ref().and_then(Opened::kept).and_then(|kept| kept.file_bytes())
                {
                    (files, bytes) = (files + 1, bytes + more);
                }
                if files > FILES_MAX || bytes > FILES_BYTES_MAX {
                    let reason = format!(
                        "the policies up to this one name {files} files of {bytes} bytes, and may name {FILES_MAX} of \
                         {FILES_BYTES_MAX}: put keys and users into fewer files"
                    );
                    return Err(Unusable { policy: name.clone(), pages: Vec::new(), reason });
                }
                compiled.extend(opened.map(|opened| (kind.clone(), opened)));
            }
            if !compiled.is_empty() {
                auths.insert(name.clone(), compiled);
            }
        }
        Ok(Auths(auths))
    }

    pub(super) fn of(&self, policy: &str, kind: &PolicyKind) -> Option<&Auth> {
        self.0.get(policy)?.iter().find_map(|(known, opened)| match opened {
            Opened::Auth(auth) if known.name() == kind.name() => Some(auth),
            Opened::Auth(_) | Opened::Pages(_) => None,
        })
    }

    pub(super) fn pages_of(&self, policy: &str) -> Option<Arc<ErrorPages>> {
        self.0.get(policy)?.iter().find_map(|(_, opened)| match opened {
            Opened::Auth(_) => None,
            Opened::Pages(pages) => Some(Arc::clone(pages)),
        })
    }

    /// What must be kept fresh for all of them.
    pub(crate) fn kept(&self) -> Vec<Arc<dyn Kept>> {
        self.0.values().flatten().filter_map(|(_, opened)| opened.kept()).collect()
    }
}

// === impl Opened ===

impl Opened {
    fn new(name: &str, kind: &PolicyKind) -> Result<Option<Self>, String> {
        Ok(Some(Self::Auth(match kind {
            PolicyKind::Jwt(policy) => Auth::Jwt(Arc::new(Jwt::new(name, policy)?)),
            PolicyKind::ApiKey(policy) => Auth::ApiKey(Arc::new(ApiKey::new(policy)?)),
            PolicyKind::BasicAuth(policy) => Auth::Basic(Arc::new(BasicAuth::new(policy)?)),
            PolicyKind::ErrorPages(policy) => {
                return Ok(Some(Self::Pages(Arc::new(ErrorPages::new(policy)?))));
            }
            _ => return Ok(None),
        })))
    }

    /// What must be kept fresh for it.
    fn kept(&self) -> Option<Arc<dyn Kept>> {
        match self {
            Self::Auth(Auth::Jwt(jwt)) => jwt.kept(),
            Self::Auth(Auth::ApiKey(api_key)) => api_key.kept(),
            Self::Auth(Auth::Basic(basic_auth)) => basic_auth.kept(),
            Self::Pages(pages) => Some(pages.kept()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_document_names_a_bounded_number_of_files() {
        let folder = tempfile::tempdir().unwrap();
        let keys = folder.path().join("keys");
        std::fs::write(&keys, format!("a:{}", "0".repeat(64))).unwrap();
        let compiled = |files: usize| {
            let policies: String = (0..files)
                .map(|n| format!("  p{n:04}: {{ api_key: {{ keys_file: {} }} }}\n", keys.display()))
                .collect();
            let document = crate::config::check::document(&format!("policies:\n{policies}")).unwrap();
            Auths::compile(&document, &Auths::default()).map(|auths| auths.kept().len())
        };
        assert_eq!(compiled(FILES_MAX).unwrap(), FILES_MAX);
        let Unusable { policy, reason, .. } = compiled(FILES_MAX + 1).unwrap_err();
        assert_eq!(policy, "p1000", "{reason}");
        assert!(reason.contains("name 1001 files"), "{reason}");
    }
}
