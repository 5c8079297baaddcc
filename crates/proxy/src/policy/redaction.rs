//! Removes credentials from access log entries and mirrored requests.
//!
//! The credential locations of all policies in the document are used, because a rejected or unrouted request
//! can also contain a valid key.

use std::collections::{BTreeSet, HashSet};

use gogate_config::{
    document::{CredentialPlace, PolicyKind},
    header_text::utf8_header_value,
};
use gogate_http::head::{
    headers::remove_underscore_aliases_of,
    query::{decode_to_bytes, remove_parameters},
};
use http::{HeaderMap, HeaderName, HeaderValue, Uri, header};

#[derive(Debug, Default)]
pub(crate) struct CredentialRedactor {
    fields: HashSet<HeaderName>,
    /// The names of the query parameters that can hold credentials.
    parameters: BTreeSet<String>,
    /// The paths at which `oidc` policies receive authorization codes.
    callback_paths: BTreeSet<String>,
}

fn is_callback_secret(pair: &str) -> bool {
    pair.starts_with("code=") || pair.starts_with("state=")
}

impl CredentialRedactor {
    pub(crate) fn new<'a>(kinds: impl Iterator<Item = &'a PolicyKind> + Clone) -> CredentialRedactor {
        let locations: Vec<CredentialPlace> = kinds.clone().flat_map(PolicyKind::credential_places).collect();
        let parameter = |location: &CredentialPlace| match location {
            CredentialPlace::Query(name) => Some(name.clone()),
            _ => None,
        };
        let callback_path = |kind: &PolicyKind| match kind {
            PolicyKind::Oidc(oidc) => Some(oidc.callback_path.clone()),
            _ => None,
        };
        let tokens = kinds.clone().flat_map(|kind| match kind {
            PolicyKind::Oidc(oidc) => oidc.token_headers().cloned().collect(),
            _ => Vec::new(),
        });
        let always = [header::AUTHORIZATION, header::COOKIE].into_iter().chain(tokens);
        CredentialRedactor {
            fields: always.chain(locations.iter().filter_map(CredentialPlace::field)).collect(),
            parameters: locations.iter().filter_map(parameter).collect(),
            callback_paths: kinds.filter_map(callback_path).collect(),
        }
    }

    /// Removes credentials from the query of a request target.
    pub(crate) fn redact_query(&self, target: &mut Uri) {
        if self.callback_paths.contains(target.path()) {
            remove_parameters(target, is_callback_secret);
        }
        if !self.parameters.is_empty() {
            remove_parameters(target, |pair| self.contains_credential(pair));
        }
    }

    /// Removes the user information, and the credentials in the query and the fragment, from a header that may
    /// hold an absolute or relative URL. Returns `None` if the value cannot contain any of these.
    pub(crate) fn redact_url(&self, value: &HeaderValue) -> Option<HeaderValue> {
        memchr::memchr3(b'?', b'#', b'@', value.as_bytes())?;
        let text = String::from_utf8_lossy(value.as_bytes());
        let (location, parameters) = text.split_at(text.find(['?', '#']).unwrap_or(text.len()));
        // A scheme-relative URL, such as `//a.test/`, has an authority too.
        let authority_start =
            if location.starts_with("//") { 2 } else { location.find("://").map_or(0, |index| index + 3) };
        let (scheme, rest) = location.split_at(authority_start);
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let is_absolute = !scheme.is_empty() && !scheme.contains(' ');
        let host = authority.rsplit_once('@').filter(|_| is_absolute).map_or(authority, |(_, host)| host);
        let mut redacted = [scheme, host, path].concat();
        let is_callback = self.callback_paths.contains(path);
        let is_secret =
            |pair: &str| (is_callback && is_callback_secret(pair)) || self.contains_credential(pair);
        let (query, fragment) = parameters.split_at(parameters.find('#').unwrap_or(parameters.len()));
        for (delimiter, pairs) in [query, fragment].into_iter().filter_map(|part| part.split_at_checked(1)) {
            for (index, pair) in pairs.split('&').filter(|pair| !is_secret(pair)).enumerate() {
                redacted.extend([if index == 0 { delimiter } else { "&" }, pair]);
            }
        }
        Some(utf8_header_value(redacted).unwrap_or(HeaderValue::from_static("")))
    }

    pub(crate) fn is_credential_header(&self, name: &HeaderName) -> bool {
        self.fields.contains(name)
    }

    pub(crate) fn redact_headers(&self, headers: &mut HeaderMap) {
        for name in &self.fields {
            headers.remove(name);
        }
        remove_underscore_aliases_of(headers, || self.fields.iter());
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
    fn urls_in_headers_lose_only_their_credentials() {
        let credentials = CredentialRedactor {
            parameters: BTreeSet::from(["key".to_owned()]),
            callback_paths: BTreeSet::from(["/callback".to_owned()]),
            ..CredentialRedactor::default()
        };
        let redacted = |url| credentials.redact_url(&HeaderValue::from_static(url)).unwrap();
        assert_eq!(redacted("https://user:secret@a.test/@b?key=k&c#key=k&d"), "https://a.test/@b?c#d");
        assert_eq!(redacted("https://a.test/callback?code=c&state=s"), "https://a.test/callback");
        assert_eq!(redacted("//user:secret@a.test/b://c"), "//a.test/b://c");
        assert_eq!(redacted("//a.test/callback?code=c"), "//a.test/callback");
        assert_eq!(redacted("../a?key=k"), "../a");
        for harmless in
            ["login?next=1", "?1", "https://a.test/#/x?code=1", "ada@a.test", "bot (http://a.test; b@a.test)"]
        {
            assert_eq!(redacted(harmless), harmless);
        }
    }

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
