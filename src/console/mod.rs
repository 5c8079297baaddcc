//! The static files of the web console, embedded in the binary.
//!
//! The files contain no cluster data, so they are served without authentication. The pages call the admin API
//! like any other client. [`POLICY`] restricts their scripts, styles and connections to the same origin.

/// The `Content-Security-Policy` of every file.
pub const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
                          img-src 'self' data:; frame-ancestors 'none'; base-uri 'none'; form-action 'none'";

/// The name of the file served at the root of the admin address.
pub const PAGE: &str = "index.html";

/// An embedded static file of the console.
#[derive(Debug)]
pub struct File {
    name: &'static str,
    /// The file's `Content-Type`.
    pub kind: &'static str,
    /// The file's bytes, uncompressed.
    pub content: &'static [u8],
}

const HTML: &str = "text/html; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";
const STYLE: &str = "text/css; charset=utf-8";

macro_rules! files {
    ($($kind:ident $name:literal,)*) => {
        &[$(File { name: $name, kind: $kind, content: include_bytes!($name) }),*]
    };
}

const FILES: &[File] = files![
    HTML "index.html",
    STYLE "style.css",
    SCRIPT "api.js",
    SCRIPT "app.js",
    SCRIPT "budgets.js",
    SCRIPT "certificates.js",
    SCRIPT "compare.js",
    SCRIPT "configuration.js",
    SCRIPT "diff.js",
    SCRIPT "dom.js",
    SCRIPT "draft.js",
    SCRIPT "editor.js",
    SCRIPT "events.js",
    SCRIPT "explain.js",
    SCRIPT "failures.js",
    SCRIPT "history.js",
    SCRIPT "overlaps.js",
    SCRIPT "overview.js",
    SCRIPT "parts.js",
    SCRIPT "routes.js",
    SCRIPT "services.js",
    SCRIPT "session.js",
    SCRIPT "table.js",
    SCRIPT "text.js",
    SCRIPT "traffic.js",
];

/// Looks up an embedded file by name.
#[must_use]
pub fn file(name: &str) -> Option<&'static File> {
    FILES.iter().find(|file| file.name == name)
}
