//! The stored secrets that a parsed document refers to.

use std::sync::Arc;

use super::auth::Secret;
use crate::{
    problem::{Place, Problem},
    secret_file::SecretFile,
};

/// All occurrences of `${secret:NAME}` in a document. Keep this value while the document runs, because it owns
/// the in-memory files of keys such as `ca_file`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SecretReferences(pub Vec<SecretReference>);

/// One occurrence of `${secret:NAME}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecretReference {
    /// The name of the stored secret.
    pub name: String,
    /// The top-level section that contains the reference, such as `policies`.
    pub section: String,
    /// The name of the policy, service, route, listener or certificate that contains the reference.
    pub entry: String,
    /// The keys that lead from the entry to the reference.
    pub keys: Vec<String>,
    /// Whether the gateway sends the value to another party.
    pub is_outbound: bool,
    /// The reason why the document holds a stand-in instead of the value. Such an entry must not run.
    pub failure: Option<String>,
    pub(crate) path: String,
    pub(crate) value: Option<Arc<Secret>>,
    pub(crate) file: Option<Arc<SecretFile>>,
}

impl SecretReferences {
    /// Returns the references whose secret is missing or unusable, each with the reason.
    pub fn unresolved(&self) -> impl Iterator<Item = (&SecretReference, &str)> {
        self.0.iter().filter_map(|reference| Some((reference, reference.failure.as_deref()?)))
    }

    /// Returns the references inside one entry of the document.
    pub fn of_entry<'a>(
        &'a self,
        section: &'a str,
        entry: &'a str,
    ) -> impl Iterator<Item = &'a SecretReference> {
        self.0.iter().filter(move |reference| reference.section == section && reference.entry == entry)
    }

    /// Returns whether an entry sends a stored secret to another party.
    #[must_use]
    pub fn is_sent_by(&self, section: &str, entry: &str) -> bool {
        self.of_entry(section, entry).any(|reference| reference.is_outbound)
    }

    /// Returns whether `lookup` returns another value for any secret than when the document was resolved.
    pub fn is_outdated(&self, lookup: impl Fn(&str) -> Option<Secret>) -> bool {
        self.0.iter().any(|reference| lookup(&reference.name).as_ref() != reference.value.as_deref())
    }
}

impl SecretReference {
    /// Returns the key path, such as `policies.login.jwt.secret`. It names a route instead of numbering it, so
    /// that it is the same in a part and in the whole document.
    #[must_use]
    pub fn location(&self) -> String {
        format!("{}.{}.{}", self.section, self.entry, self.keys.join("."))
    }

    /// Creates a problem at this reference. It has no line, because the caller may have submitted only a part of
    /// the document.
    #[must_use]
    pub fn problem(&self, problem: impl Into<String>) -> Problem {
        Problem::at(Place::default(), &self.location(), problem, None)
    }
}
