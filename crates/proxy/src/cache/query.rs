//! Selects the query parameters that identify a cached response.

use std::borrow::Cow;

use gogate_http::head::query::decoded;

/// The query parameters that a route leaves out of a response's URL.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct QueryFilter {
    /// The patterns of `ignore_query`.
    ignored: Vec<String>,
    /// The parameters from which the route's policies read credentials.
    credentials: Vec<String>,
}

impl QueryFilter {
    pub(crate) fn new(ignored: Vec<String>, credentials: Vec<String>) -> Self {
        Self { ignored, credentials }
    }

    /// Returns the query without the ignored parameters. Requests share a response only if this query is the same.
    pub(crate) fn significant_query<'a>(&self, query: Option<&'a str>) -> Option<Cow<'a, str>> {
        if self.ignored.is_empty() {
            return query.map(Cow::Borrowed);
        }
        without_parameters(query?, |pair| self.is_ignored(pair) && !self.is_credential(pair))
    }

    /// Returns the query without the ignored parameters and the credentials, so that one purge covers all users.
    pub(crate) fn public_query<'a>(&self, query: Option<&'a str>) -> Option<Cow<'a, str>> {
        without_parameters(query?, |pair| self.is_ignored(pair) || self.is_credential(pair))
    }

    /// Returns the URL under which the route stores the responses for `url`, or `None` if that is `url` itself.
    pub(super) fn stored_url(&self, url: &str) -> Option<String> {
        let (resource, query) = url.split_once('?')?;
        match self.public_query(Some(query)) {
            Some(Cow::Borrowed(_)) => None,
            Some(Cow::Owned(query)) => Some(format!("{resource}?{query}")),
            None => Some(resource.to_owned()),
        }
    }

    fn is_ignored(&self, pair: &str) -> bool {
        let name = parameter_name(pair);
        let matches = |pattern: &String| match pattern.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => name == pattern,
        };
        // Some services also split a query at `;`. A client could otherwise hide a parameter that changes the response
        // inside an ignored one, and have that response stored for everybody.
        self.ignored.iter().any(matches) && !pair.contains(';')
    }

    fn is_credential(&self, pair: &str) -> bool {
        self.credentials.iter().any(|name| decoded(parameter_name(pair)).eq(name.bytes()))
    }
}

fn parameter_name(pair: &str) -> &str {
    pair.split_once('=').map_or(pair, |(name, _)| name)
}

/// Returns `None` if no parameter remains.
fn without_parameters(query: &str, is_removed: impl Fn(&str) -> bool) -> Option<Cow<'_, str>> {
    if !query.split('&').any(&is_removed) {
        return Some(query.into());
    }
    let remaining: Vec<&str> = query.split('&').filter(|pair| !is_removed(pair)).collect();
    (!remaining.is_empty()).then(|| remaining.join("&").into())
}
