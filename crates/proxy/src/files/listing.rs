//! Renders directory listings.

use std::{collections::BTreeSet, fmt::Write};

use gogate_http::worker::html::escape;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

use super::tree::LISTED_NAMES_MAX;

const ESCAPED_IN_PATHS: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'.').remove(b'-').remove(b'_');

pub(super) fn encode_path(path: &[u8]) -> String {
    percent_encode(path, ESCAPED_IN_PATHS).to_string()
}

/// Renders the listing of the directory `path`. Its links are relative, so that they keep a stripped prefix.
pub(super) fn render(path: &[u8], names: &BTreeSet<Vec<u8>>) -> String {
    let title = escape(&String::from_utf8_lossy(path));
    let mut page = format!(
        "<!doctype html><html lang=en><meta charset=utf-8><meta name=viewport content=\"width=device-width\">\
         <meta name=color-scheme content=\"light dark\"><title>Index of /{title}</title><h1>Index of /{title}</h1><ul>\n"
    );
    if !path.is_empty() {
        page.push_str("<li><a href=\"../\">../</a>\n");
    }
    for name in names.iter().take(LISTED_NAMES_MAX) {
        let _ = writeln!(
            page,
            "<li><a href=\"./{}\">{}</a>",
            encode_path(name),
            escape(&String::from_utf8_lossy(name))
        );
    }
    page.push_str("</ul>");
    if names.len() > LISTED_NAMES_MAX {
        let _ = write!(page, "<p>Only {LISTED_NAMES_MAX} entries are listed.</p>");
    }
    page + "</html>\n"
}
