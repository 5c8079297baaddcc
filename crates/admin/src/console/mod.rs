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

const HTML_CONTENT_TYPE: &str = "text/html; charset=utf-8";
const SCRIPT_CONTENT_TYPE: &str = "text/javascript; charset=utf-8";
const STYLE_CONTENT_TYPE: &str = "text/css; charset=utf-8";

macro_rules! files {
    ($($kind:ident $name:literal,)*) => {
        &[$(File { name: $name, kind: $kind, content: include_bytes!($name) }),*]
    };
}

const FILES: &[File] = files![
    HTML_CONTENT_TYPE "index.html",
    STYLE_CONTENT_TYPE "style.css",
    STYLE_CONTENT_TYPE "diagrams.css",
    SCRIPT_CONTENT_TYPE "actions.js",
    SCRIPT_CONTENT_TYPE "addresses.js",
    SCRIPT_CONTENT_TYPE "api.js",
    SCRIPT_CONTENT_TYPE "app.js",
    SCRIPT_CONTENT_TYPE "apply_options.js",
    SCRIPT_CONTENT_TYPE "attribution.js",
    SCRIPT_CONTENT_TYPE "bans.js",
    SCRIPT_CONTENT_TYPE "budgets.js",
    SCRIPT_CONTENT_TYPE "certificates.js",
    SCRIPT_CONTENT_TYPE "chart.js",
    SCRIPT_CONTENT_TYPE "cluster.js",
    SCRIPT_CONTENT_TYPE "compare.js",
    SCRIPT_CONTENT_TYPE "configuration.js",
    SCRIPT_CONTENT_TYPE "consumers.js",
    SCRIPT_CONTENT_TYPE "definitions.js",
    SCRIPT_CONTENT_TYPE "diff.js",
    SCRIPT_CONTENT_TYPE "dom.js",
    SCRIPT_CONTENT_TYPE "draft.js",
    SCRIPT_CONTENT_TYPE "editor.js",
    SCRIPT_CONTENT_TYPE "events.js",
    SCRIPT_CONTENT_TYPE "explain.js",
    SCRIPT_CONTENT_TYPE "failures.js",
    SCRIPT_CONTENT_TYPE "flow.js",
    SCRIPT_CONTENT_TYPE "forms.js",
    SCRIPT_CONTENT_TYPE "highlight.js",
    SCRIPT_CONTENT_TYPE "history.js",
    SCRIPT_CONTENT_TYPE "insertion.js",
    SCRIPT_CONTENT_TYPE "instance.js",
    SCRIPT_CONTENT_TYPE "listeners.js",
    SCRIPT_CONTENT_TYPE "navigation.js",
    SCRIPT_CONTENT_TYPE "new_route.js",
    SCRIPT_CONTENT_TYPE "overlaps.js",
    SCRIPT_CONTENT_TYPE "overview.js",
    SCRIPT_CONTENT_TYPE "parts.js",
    SCRIPT_CONTENT_TYPE "policies.js",
    SCRIPT_CONTENT_TYPE "quorum.js",
    SCRIPT_CONTENT_TYPE "reloads.js",
    SCRIPT_CONTENT_TYPE "rollouts.js",
    SCRIPT_CONTENT_TYPE "route.js",
    SCRIPT_CONTENT_TYPE "routes.js",
    SCRIPT_CONTENT_TYPE "secrets.js",
    SCRIPT_CONTENT_TYPE "services.js",
    SCRIPT_CONTENT_TYPE "session.js",
    SCRIPT_CONTENT_TYPE "purge.js",
    SCRIPT_CONTENT_TYPE "sites.js",
    SCRIPT_CONTENT_TYPE "sso.js",
    SCRIPT_CONTENT_TYPE "table.js",
    SCRIPT_CONTENT_TYPE "text.js",
    SCRIPT_CONTENT_TYPE "traffic.js",
    SCRIPT_CONTENT_TYPE "yaml_reader.js",
    SCRIPT_CONTENT_TYPE "yaml_writer.js",
];

/// Looks up an embedded file by name.
#[must_use]
pub fn file(name: &str) -> Option<&'static File> {
    FILES.iter().find(|file| file.name == name)
}
