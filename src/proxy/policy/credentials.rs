//! Where clients put their credentials, as far as the document says so.
//!
//! Job: keep them out of what is not the request itself: lines of the access log and mirrored copies. Invariant: all
//! policies of the document count, not the route's alone: what comes with a request that is refused, or that no route
//! takes, is a key as well. Neighbours: `record` and `mirror` ask, `table` has one for each document.

use std::collections::{BTreeSet, HashSet};

use http::{HeaderMap, HeaderName, Uri, header};

use crate::{
    config::document::{CredentialPlace, Document, PolicyKind},
    proxy::{
        head::query::{leave_out, whole},
        policy::credential::remove_underscore_aliases,
    },
};

#[derive(Debug, Default)]
pub(crate) struct Credentials {
    fields: HashSet<HeaderName>,
    /// Names of query parameters.
    parameters: BTreeSet<String>,
}

// === impl Credentials ===

impl Credentials {
    pub(crate) fn new(document: &Document) -> Credentials {
        let kinds = document.policies.values().flat_map(|policy| &policy.kinds);
        let places: Vec<CredentialPlace> = kinds.flat_map(PolicyKind::credential_places).collect();
        let parameter = |place: &CredentialPlace| match place {
            CredentialPlace::Query(name) => Some(name.clone()),
            _ => None,
        };
        let always = [header::AUTHORIZATION, header::COOKIE];
        Credentials {
            fields: always.into_iter().chain(places.iter().filter_map(CredentialPlace::field)).collect(),
            parameters: places.iter().filter_map(parameter).collect(),
        }
    }

    /// Takes them out of a target.
    pub(crate) fn leave_target(&self, target: &mut Uri) {
        if !self.parameters.is_empty() {
            leave_out(target, |pair| self.has_key(pair));
        }
    }

    /// Takes them out of a head.
    pub(crate) fn leave_headers(&self, headers: &mut HeaderMap) {
        for name in &self.fields {
            headers.remove(name);
        }
        remove_underscore_aliases(headers, || self.fields.iter());
    }

    /// A key that was sent wrongly is refused, and is a key all the same: in other letters, after another `?` or a `;`,
    /// or within an address that a parameter has.
    fn has_key(&self, pair: &str) -> bool {
        let is_key = |part: &[u8]| {
            let name = part.split(|byte| *byte == b'=').next().unwrap_or_default();
            self.parameters.iter().any(|known| name.eq_ignore_ascii_case(known.as_bytes()))
        };
        whole(pair).split(|byte| b"&;?".contains(byte)).any(is_key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_left_out_of_a_target_however_it_was_sent() {
        let parameters = BTreeSet::from(["key".to_owned(), "api.token".to_owned()]);
        let credentials = Credentials { parameters, ..Credentials::default() };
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
            credentials.leave_target(&mut uri);
            assert_eq!(uri, expected, "{target}");
        }
    }
}
