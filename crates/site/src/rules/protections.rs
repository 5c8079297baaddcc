//! Finds the paths that a site's `_headers` or `_redirects` protect with `Basic-Auth`, with `Role` or with a forced 401 or 403.
//!
//! gogate cannot verify Netlify's passwords and roles, so it denies these paths to all clients. A malformed rule is not skipped, because
//! that would publish its paths. The parser then protects at least the paths that the rule may mean.

use gogate_config::saved_text;

use super::{
    PATTERNS_MAX,
    pattern::{CanonicalPath, Pattern},
};

/// The paths of a site that must not be served.
#[derive(Debug, Default)]
pub struct ProtectedPaths(Vec<Pattern>);

/// Returns whether the words of a line in `_redirects` restrict access to its source.
pub(super) fn restricts_access(words: &[&str]) -> bool {
    let has_role = words.iter().any(|word| word.to_ascii_lowercase().starts_with("role="));
    words.iter().any(|word| matches!(*word, "401!" | "403!") || (has_role && matches!(*word, "200" | "200!")))
}

pub(super) fn begins_header_block(line: &str) -> bool {
    line.starts_with(['/', '*']) || line.starts_with("https://") || line.starts_with("http://")
}

/// Netlify ignores the case of paths.
fn lower_case_text(bytes: &[u8]) -> String {
    saved_text::decode(bytes).map_or_else(
        |_| String::from_utf8_lossy(bytes).to_ascii_lowercase(),
        |text| text.to_ascii_lowercase(),
    )
}

/// Returns a pattern for at least the paths that `source` stands for, on any host and with any query.
fn widest_pattern(source: &str) -> Option<Pattern> {
    let path =
        source.split_once("://").map_or(source, |(_, rest)| rest.split_once('/').unwrap_or_default().1);
    let path = path.split(['?', '#']).next()?.trim().trim_start_matches('/');
    let start = path.split(['*', ':', '%']).next()?;
    Pattern::parse(&format!("/{path}")).or_else(|_| Pattern::parse(&format!("/{start}*"))).ok()
}

impl ProtectedPaths {
    /// Parses the files `_redirects` and `_headers`.
    pub fn parse(redirects: &[u8], headers: &[u8]) -> Self {
        let (redirects, headers, mut sources) =
            (lower_case_text(redirects), lower_case_text(headers), Vec::new());
        for line in redirects.split(['\r', '\n']) {
            let words: Vec<_> = line.split_whitespace().take_while(|word| !word.starts_with('#')).collect();
            sources.extend(words.first().copied().filter(|_| restricts_access(&words)));
        }
        let mut block = "/*";
        for line in headers.split(['\r', '\n']).map(str::trim) {
            if begins_header_block(line) {
                block = line;
            } else if line.starts_with("basic-auth") {
                sources.push(block);
            }
        }
        if sources.len() > PATTERNS_MAX {
            sources = vec!["/*"];
        }
        Self(sources.into_iter().filter_map(widest_pattern).collect())
    }

    /// Returns whether the site protects no path.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether `path`, which may be percent-encoded, is protected.
    pub fn contains(&self, path: &str) -> bool {
        if self.is_empty() {
            return false;
        }
        let path = CanonicalPath::new(&path.to_ascii_lowercase());
        self.0.iter().any(|pattern| pattern.captures(&path).is_some())
    }
}
