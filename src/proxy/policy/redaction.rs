//! Removes credentials from access log entries and mirrored requests.
//!
//! The credential locations of all policies in the document are used, because a rejected or unrouted request
//! can also contain a valid key.

use std::collections::{BTreeSet, HashSet};

use http::{HeaderMap, HeaderName, Uri, header};

use crate::{
    config::document::{CredentialPlace, Document, PolicyKind},
    proxy::{
        head::query::{decode_to_bytes, remove_parameters},
        policy::credential::remove_underscore_aliases,
    },
};

#[derive(Debug, Default)]
pub(crate) struct CredentialRedactor {
    fields: HashSet<HeaderName>,
    /// The names of the query parameters that can hold credentials.
    parameters: BTreeSet<String>,
    /// The paths at which `oidc` policies receive authorization codes.
    callback_paths: BTreeSet<String>,
}

impl CredentialRedactor {
    pub(crate) fn new(document: &Document) -> CredentialRedactor {
        let kinds = document.policies.values().flat_map(|policy| &policy.kinds);
        let locations: Vec<CredentialPlace> = kinds.clone().flat_map(PolicyKind::credential_places).collect();
        let parameter = |location: &CredentialPlace| match location {
            CredentialPlace::Query(name) => Some(name.clone()),
            _ => None,
        };
        let callback_path = |kind: &PolicyKind| match kind {
            PolicyKind::Oidc(oidc) => Some(oidc.callback_path.clone()),
            _ => None,
        };
        let always = [header::AUTHORIZATION, header::COOKIE];
        CredentialRedactor {
            fields: always.into_iter().chain(locations.iter().filter_map(CredentialPlace::field)).collect(),
            parameters: locations.iter().filter_map(parameter).collect(),
            callback_paths: kinds.filter_map(callback_path).collect(),
        }
    }

    /// Removes credentials from the query of a request target.
    pub(crate) fn redact_query(&self, target: &mut Uri) {
        if self.callback_paths.contains(target.path()) {
            remove_parameters(target, |pair| pair.starts_with("code=") || pair.starts_with("state="));
        }
        if !self.parameters.is_empty() {
            remove_parameters(target, |pair| self.contains_credential(pair));
        }
    }

    pub(crate) fn is_credential_header(&self, name: &HeaderName) -> bool {
        self.fields.contains(name)
    }

    pub(crate) fn redact_headers(&self, headers: &mut HeaderMap) {
        for name in &self.fields {
            headers.remove(name);
        }
        remove_underscore_aliases(headers, || self.fields.iter());
    }

    /// Returns whether a query parameter contains a credential. To also redact keys that a client sent
    /// incorrectly, this ignores case and searches after `?` or `;` and inside nested URLs.
    fn contains_credential(&self, pair: &str) -> bool {
        let is_key = |part: &[u8]| {
            let name = part.split(|byte| *byte == b'=').next().unwrap_or_default();
            self.parameters.iter().any(|parameter| name.eq_ignore_ascii_case(parameter.as_bytes()))
        };
        decode_to_bytes(pair).split(|byte| b"&;?".contains(byte)).any(is_key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misplaced_keys_are_also_redacted_from_the_query() {
        let parameters = BTreeSet::from(["key".to_owned(), "api.token".to_owned()]);
        let credentials = CredentialRedactor { parameters, ..CredentialRedactor::default() };
        for (target, expected) in [
            ("/a?b=1&key=k", "/a?b=1"),
            ("/a?key=k&b=%2F&c", "/a?b=%2F&c"),
            ("/a?%6bey=k", "/a"),
            ("/a?KEY=k&b", "/a?b"),
            ("/a?b=1;key=k&c", "/a?c"),
            ("/a?b=1?key=k", "/a"),
            ("/a?next=%2Fb%3Fkey%3Dk&c", "/a?c"),
            ("/a?Api.Token=k", "/a"),
            ("http://h/a?key=k", "http://h/a"),
            ("/%zz?key=k", "/%zz"),
            ("/a?keys=1&b=key", "/a?keys=1&b=key"),
            ("/key=1", "/key=1"),
        ] {
            let mut uri: Uri = target.parse().unwrap();
            credentials.redact_query(&mut uri);
            assert_eq!(uri, expected, "{target}");
        }
    }
}
