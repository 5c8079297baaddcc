//! The web console's own files, as they are in this folder and built into the binary.
//!
//! Invariants: they hold no data, so whoever reaches a node may have them; [`POLICY`] keeps the pages from loading
//! anything from elsewhere, and from running or styling anything but these files. The pages call the admin API like
//! anybody else. Neighbour: `control::admin` sends them.

/// The `Content-Security-Policy` of every file.
pub const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
                          img-src 'self' data:; frame-ancestors 'none'; base-uri 'none'; form-action 'none'";

/// What a browser gets that opens the address.
pub const PAGE: &str = "index.html";

/// One of them.
#[derive(Debug)]
pub struct File {
    name: &'static str,
    /// Its `Content-Type`.
    pub kind: &'static str,
    /// All of it.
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

/// The file of this name.
#[must_use]
pub fn file(name: &str) -> Option<&'static File> {
    FILES.iter().find(|file| file.name == name)
}
