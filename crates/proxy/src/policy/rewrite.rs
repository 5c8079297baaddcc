//! The `replace_path`, `strip_prefix` and `add_prefix` policies.
//!
//! The query and the rest of the path keep the client's spelling; only the result of `replace_path` is
//! normalized. A path is rejected if its interpretation decides whether it is rewritten. No result begins
//! with `//`, which some services read as a host. A stripped prefix is sent in `X-Forwarded-Prefix`;
//! `Location` headers and cookies are not rewritten.

use std::{borrow::Cow, fmt::Write, sync::Arc};

use gogate_config::{document::PolicyKind, header_text::utf8_header_value, rewrite_regex};
use gogate_http::{
    head::{
        headers::X_FORWARDED_PREFIX,
        path::{self as paths, PathInterpretations},
    },
    worker::error::ProxyError,
};
use http::{HeaderMap, HeaderValue, Uri};
use regex::{Captures, Regex};

use crate::policy::step::RequestStep;

#[derive(Debug, Default)]
pub(super) struct Rewrite {
    replace: Option<(Arc<Regex>, String)>,
    /// The template of the query parameters that `replace_path` adds.
    query: Option<String>,
    /// Whether `replace_path` removes the client's query.
    drops_query: bool,
    strip: Option<(String, HeaderValue)>,
    add: Option<String>,
}

impl Rewrite {
    /// Combines a route's `replace_path`, `strip_prefix` and `add_prefix` policies into one rewrite, so that
    /// ambiguous paths can be checked against their combined effect.
    pub(super) fn new<'a>(kinds: impl Iterator<Item = &'a PolicyKind>) -> Self {
        let mut rewrite = Self::default();
        for kind in kinds {
            match kind {
                // Compiling the regular expression cannot fail, because configuration validation has already
                // checked it.
                PolicyKind::ReplacePath(replace) => {
                    (rewrite.query, rewrite.drops_query) = (replace.query.clone(), !replace.keep_query);
                    rewrite.replace = rewrite_regex::compile(&replace.regex)
                        .ok()
                        .map(|regex| (regex, replace.with.clone()));
                }
                PolicyKind::StripPrefix(prefix) => {
                    rewrite.strip = utf8_header_value(prefix).ok().map(|value| (prefix.clone(), value));
                }
                PolicyKind::AddPrefix(prefix) => rewrite.add = Some(prefix.clone()),
                _ => {}
            }
        }
        rewrite
    }

    pub(super) fn strips_prefix(&self, prefix: &str) -> bool {
        self.strip.as_ref().is_some_and(|(own, _)| own.trim_end_matches('/') == prefix)
    }

    /// Returns `None` if the rewrite does anything else than stripping a prefix.
    pub(super) fn only_stripped_prefix(&self) -> Option<&str> {
        let (prefix, _) = self.strip.as_ref().filter(|_| self.replace.is_none() && self.add.is_none())?;
        Some(prefix.trim_end_matches('/'))
    }

    pub(super) fn into_request_step(self: Arc<Self>) -> RequestStep {
        Box::new(move |request, _| {
            self.apply(request.uri, request.readings, &mut request.parts.headers).map(|()| None)
        })
    }

    /// Rewrites the path of `uri`. `readings` lists the ways in which backend servers could parse that path,
    /// so that an ambiguous path can be rejected.
    pub(super) fn apply(
        &self,
        uri: &mut Uri,
        readings: &PathInterpretations,
        headers: &mut HeaderMap,
    ) -> Result<(), ProxyError> {
        // `OPTIONS *` has no path.
        if uri.path() == "*" {
            return Ok(());
        }
        let original = uri.path();
        let normal = readings.normalized_path(original);
        let replaced = self.replaced_path(normal)?;
        let path = replaced.as_deref().unwrap_or(normal);
        let is_stripped = self.path_without_prefix(path).is_some();
        let is_alike = |reading: &str| match self.replaced_path(reading) {
            Ok(Some(other)) => {
                replaced.is_some() && self.path_without_prefix(&other).is_some() == is_stripped
            }
            Ok(None) => replaced.is_none() && self.path_without_prefix(reading).is_some() == is_stripped,
            Err(_) => false,
        };
        if !readings.all_interpretations_satisfy(original, is_alike) {
            return Err(INVALID_PATH_ERROR);
        }
        if replaced.is_none() && !is_stripped && self.add.is_none() {
            return Ok(());
        }
        // Start from the raw path to preserve the client's percent-encoding. The normalized path is used only
        // if the prefix to strip does not match the raw path.
        let path = replaced.as_deref().unwrap_or(original);
        let path = if is_stripped {
            self.path_without_prefix(path).or_else(|| self.path_without_prefix(normal))
        } else {
            Some(path)
        };
        let path = path.unwrap_or("/").trim_start_matches('/');
        let prefix = self.add.as_deref().unwrap_or_default().trim_end_matches('/');
        let query = if replaced.is_some() {
            self.replaced_query(normal, uri.query())
        } else {
            uri.query().map(Cow::Borrowed)
        };
        // `concat` allocates once, and the exact length lets the URI take over the buffer.
        let target = match query {
            Some(query) => [prefix, "/", path, "?", &query].concat(),
            None => [prefix, "/", path].concat(),
        };
        if let Some((_, header)) = self.strip.as_ref().filter(|_| is_stripped) {
            headers.append(X_FORWARDED_PREFIX, header.clone());
        }
        *uri = target.try_into().map_err(|_| INVALID_PATH_ERROR)?;
        Ok(())
    }

    /// Returns the normalized result of `replace_path`, or `None` if it does not apply.
    fn replaced_path(&self, path: &str) -> Result<Option<String>, ProxyError> {
        let Some((regex, with)) = &self.replace else { return Ok(None) };
        let Cow::Owned(mut replaced) = regex.replace_all(path, with) else { return Ok(None) };
        if !replaced.starts_with('/') {
            replaced.insert(0, '/');
        }
        let normal = paths::normalize(&replaced).map_err(|_| INVALID_PATH_ERROR)?;
        // Reject a replacement that introduces `%2F`, because routing checked only the original path for
        // encoded slashes.
        if normal.encoded_slash && !path.contains("%2F") {
            return Err(INVALID_PATH_ERROR);
        }
        Ok(Some(normal.text.into_owned()))
    }

    /// Returns the query of a request whose `path` the expression of `replace_path` matches.
    fn replaced_query<'a>(&self, path: &str, original: Option<&'a str>) -> Option<Cow<'a, str>> {
        let original = original.filter(|_| !self.drops_query);
        let (Some(template), Some((regex, _))) = (&self.query, &self.replace) else {
            return original.map(Cow::Borrowed);
        };
        let mut query = expand_query(template, &regex.captures(path)?);
        if let Some(original) = original.filter(|original| !original.is_empty()) {
            query.extend(["&", original]);
        }
        Some(query.into())
    }

    fn path_without_prefix<'a>(&self, path: &'a str) -> Option<&'a str> {
        self.strip.as_ref().and_then(|(prefix, _)| strip_path_prefix(path, prefix))
    }
}

/// Fills in a query template. The captures are already percent-encoded as a path, so only the characters that
/// are special in a query need encoding.
fn expand_query(template: &str, captures: &Captures<'_>) -> String {
    const SPECIAL: [char; 5] = ['&', '=', '+', ';', '"'];
    let (mut query, mut expanded) = (String::new(), String::new());
    for chunk in template.split_inclusive(SPECIAL) {
        let text = chunk.trim_end_matches(SPECIAL);
        captures.expand(text, &mut expanded);
        for c in expanded.drain(..) {
            if SPECIAL.contains(&c) {
                write!(query, "%{:02X}", u32::from(c)).expect("writing to a String cannot fail");
            } else {
                query.push(c);
            }
        }
        query.push_str(&chunk[text.len()..]);
    }
    query
}

const INVALID_PATH_ERROR: ProxyError = ProxyError::Malformed("the path cannot be rewritten to a valid one");

/// Returns the rest of the path if `prefix` matches at a segment boundary.
fn strip_path_prefix<'a>(path: &'a str, prefix: &str) -> Option<&'a str> {
    let rest = path.strip_prefix(prefix)?;
    match rest.as_bytes().first() {
        None => Some("/"),
        Some(b'/') => Some(rest),
        Some(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn assert_rewrite(rewrite: &Rewrite, from: &str, to: &str) -> HeaderMap {
        let (mut uri, mut headers) = (Uri::try_from(from).unwrap(), HeaderMap::new());
        let readings = paths::interpretations_of(uri.path(), true).unwrap_or_default();
        rewrite.apply(&mut uri, &readings, &mut headers).unwrap();
        assert_eq!(uri, to, "{from}");
        headers
    }

    fn regex_rewrite(regex: &str, with: &str) -> Rewrite {
        Rewrite {
            replace: Some((rewrite_regex::compile(regex).unwrap(), with.to_owned())),
            ..Rewrite::default()
        }
    }

    #[test]
    fn a_prefix_is_stripped_by_segments() {
        let strip = Some(("/v1".to_owned(), HeaderValue::from_static("/v1")));
        let rewrite = Rewrite { strip, ..Rewrite::default() };
        assert_eq!(assert_rewrite(&rewrite, "/v1/a/b?q=1", "/a/b?q=1")["x-forwarded-prefix"], "/v1");
        assert_rewrite(&rewrite, "/v1", "/");
        assert_rewrite(&rewrite, "/v1/?x", "/?x");
        assert!(assert_rewrite(&rewrite, "/v10/a", "/v10/a").is_empty());
        assert_rewrite(&rewrite, "*", "*");
        assert_rewrite(&rewrite, "/v1/https://a/%7Eb%2fc;d?x", "/https://a/%7Eb%2fc;d?x");
        assert_rewrite(&rewrite, "/%76%31//%7Eb", "/~b");
        assert_rewrite(&rewrite, "/v1//evil.example/a", "/evil.example/a");
        for path in ["//v1/a", "/v1%2Fa", "/v1;x/a"] {
            let (mut uri, readings) =
                (Uri::try_from(path).unwrap(), paths::interpretations_of(path, true).unwrap());
            let refused = rewrite.apply(&mut uri, &readings, &mut HeaderMap::new());
            assert!(refused.is_err(), "{path} may have the prefix or not: {uri}");
        }
    }

    #[test]
    fn groups_of_the_regex_are_in_the_new_path() {
        assert_rewrite(&regex_rewrite("^/users/([^/]+)/(.*)$", "/u-${1}/$2"), "/users/7/x/y?z", "/u-7/x/y?z");
        assert_rewrite(&regex_rewrite("^/a$", "/b"), "/c", "/c");
        assert_rewrite(&regex_rewrite("o", "0"), "/foo/o", "/f00/0");
    }

    #[test]
    fn a_replaced_path_is_normalized() {
        assert_rewrite(&regex_rewrite("^/x", "a//b/../c"), "/x/d", "/a/c/d");
        assert_rewrite(&regex_rewrite("^/.*", ""), "/x", "/");
        let mut uri = Uri::from_static("/x/2Fb");
        let refused = regex_rewrite("^/x/", "/%").apply(
            &mut uri,
            &PathInterpretations::default(),
            &mut HeaderMap::new(),
        );
        assert!(refused.is_err(), "{uri}");
    }

    #[test]
    fn replacing_comes_before_stripping_before_adding() {
        let rewrite = Rewrite {
            replace: Some((rewrite_regex::compile("^/old").unwrap(), "/v1".to_owned())),
            strip: Some(("/v1".to_owned(), HeaderValue::from_static("/v1"))),
            add: Some("/api".to_owned()),
            ..Rewrite::default()
        };
        assert_rewrite(&rewrite, "/old/x", "/api/x");
        assert_rewrite(&rewrite, "/other", "/api/other");
    }
}
