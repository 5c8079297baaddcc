//! The files `_redirects` and `_headers`, as Netlify and Cloudflare Pages define them.
//!
//! The command line parses them to report the lines that have no effect, and the proxy parses them to apply the others.

mod headers;
mod pattern;
mod protections;
mod redirects;

use gogate_config::saved_text;

pub use self::{
    headers::HeaderRules,
    pattern::CanonicalPath,
    protections::ProtectedPaths,
    redirects::{Redirect, RedirectRules},
};

/// The path of the file with redirects and rewrites.
pub const REDIRECTS_FILE: &str = "_redirects";
/// The path of the file with response headers.
pub const HEADERS_FILE: &str = "_headers";
/// The name of the page for missing paths.
pub const NOT_FOUND_FILE: &str = "404.html";

/// Maximum size of a file with rules. A reader must read one byte more, so that the parser notices a larger file.
pub const RULES_BYTES_MAX: usize = 1 << 20;

/// Maximum number of rules with a splat or a placeholder in one file, because each request is compared with all of them.
const PATTERNS_MAX: usize = 500;

/// A line that has no effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IgnoredLine {
    /// The number of the line from 1, or 0 if the whole file is ignored.
    pub line: usize,
    /// The reason.
    pub problem: String,
}

/// Calls `parse` with each line that is neither empty nor a comment, and collects its errors.
fn parse_lines(bytes: &[u8], mut parse: impl FnMut(&str) -> Result<(), String>) -> Vec<IgnoredLine> {
    if bytes.len() > RULES_BYTES_MAX {
        return vec![IgnoredLine {
            line: 0,
            problem: format!("the file is larger than {} MiB", RULES_BYTES_MAX >> 20),
        }];
    }
    let text = match saved_text::decode(bytes) {
        Ok(text) => saved_text::with_line_ends(text),
        Err(error) => return vec![IgnoredLine { line: 0, problem: error.to_string() }],
    };
    let lines =
        (1..).zip(text.lines().map(str::trim)).filter(|(_, text)| !text.is_empty() && !text.starts_with('#'));
    lines.filter_map(|(line, text)| Some(IgnoredLine { line, problem: parse(text).err()? })).collect()
}
