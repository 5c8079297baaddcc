//! The paths under which clients can reach one file. A protection of any of these paths applies to all of them.

use gogate_config::document::{Coding, Files};
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};

/// The extensions of precompressed files. If a client accepts several equally, the last is preferred.
pub(super) const PRECOMPRESSED: [(Coding, &str); 3] =
    [(Coding::Gzip, ".gz"), (Coding::Zstd, ".zst"), (Coding::Brotli, ".br")];

/// The script that runs for missing paths, unless the route has `fallback`.
pub(super) const FRONT_CONTROLLER: &str = "/index.php";

/// The characters that are percent-encoded in the paths of routes.
const ESCAPED: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'#')
    .add(b'%')
    .add(b'<')
    .add(b'>')
    .add(b'?')
    .add(b'\\')
    .add(b'`')
    .add(b'{')
    .add(b'}');

/// The percent-encoded paths of a file below its root.
#[derive(Debug, Default)]
pub(crate) struct OtherNames {
    /// The path that reaches the file without an index, a rule or a fallback. For a script, it includes `PATH_INFO`.
    pub(crate) canonical: String,
    others: Vec<(String, NameKind)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NameKind {
    /// The canonical path.
    File,
    /// Another spelling of the file's name, such as `/report` for `/report.html`.
    Spelling,
    /// The file's own path, to which the client has appended `PATH_INFO` or the extension of a precompressed copy.
    Stem,
    /// The page that the client has named behind the front controller, such as `/admin` for `/index.php/admin`.
    Page,
    /// A path that may as well belong to another application, such as the directory of an index file.
    Related,
}

/// The reason why a file is about to be served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Usage {
    Requested,
    /// The file stands for all missing paths, so it is not the page that its other names stand for.
    Fallback,
    ErrorPage,
}

/// Decides whether the route of a request may serve a file.
pub(crate) trait FileGuard {
    /// `rewritten` is the request's path below the root. If the result is `false`, the request may be passed on to another route.
    fn permits(&self, rewritten: &str, names: &OtherNames, usage: Usage) -> bool;
}

/// Returns the decoded path of the file or script that stands for missing paths.
pub(crate) fn fallback_of(settings: &Files) -> Option<&str> {
    settings.fallback.as_deref().or(settings.php.as_ref().map(|_| FRONT_CONTROLLER))
}

fn encode(path: &[u8]) -> String {
    percent_encode(path, ESCAPED).to_string()
}

impl OtherNames {
    /// `file` is a path in a tree.
    pub(super) fn of_file(file: &[u8], settings: &Files) -> Self {
        let (canonical, mut others) = (format!("/{}", encode(file)), Vec::new());
        let uncompressed = PRECOMPRESSED.iter().find_map(|(_, extension)| canonical.strip_suffix(extension));
        let path = uncompressed.unwrap_or(&canonical);
        let page = path.strip_suffix(".html").filter(|_| settings.pages);
        others.extend(uncompressed.map(|name| (name.to_owned(), NameKind::Stem)));
        others.extend(page.map(|name| (name.to_owned(), NameKind::Spelling)));
        if let Some((directory, name)) = path.rsplit_once('/')
            && settings.index.iter().any(|index| encode(index.as_bytes()) == name)
        {
            others.push((format!("{directory}/"), NameKind::Related));
            others.extend((!directory.is_empty()).then(|| (directory.to_owned(), NameKind::Related)));
        }
        Self { canonical, others }
    }

    /// `directory` is a path in a tree, which is empty for the root.
    pub(super) fn of_listing(directory: &[u8]) -> Self {
        let canonical =
            if directory.is_empty() { "/".to_owned() } else { format!("/{}/", encode(directory)) };
        Self { canonical, others: Vec::new() }
    }

    /// `script` begins with a slash, and `path_info` is the rest of the request's path as it was encoded.
    pub(super) fn of_script(script: &[u8], path_info: &str, settings: &Files) -> Self {
        let mut names = Self::of_file(script.strip_prefix(b"/").unwrap_or(script), settings);
        if path_info.is_empty() {
            return names;
        }
        let is_front_controller = fallback_of(settings).is_some_and(|own| own.as_bytes() == script);
        if is_front_controller || !names.others.is_empty() {
            // The front controller serves many pages, of which only the start page is its directory.
            names.others.retain(|_| !is_front_controller);
            let (directory, _) = names.canonical.rsplit_once('/').unwrap_or_default();
            names.others.push(([directory, path_info].concat(), NameKind::Page));
        }
        names.others.insert(0, (names.canonical.clone(), NameKind::Stem));
        names.canonical.push_str(path_info);
        names
    }

    pub(crate) fn iter(&self, usage: Usage) -> impl Iterator<Item = (&str, NameKind)> {
        let others = self
            .others
            .iter()
            .filter(move |_| usage != Usage::Fallback)
            .map(|(name, kind)| (name.as_str(), *kind));
        Some((self.canonical.as_str(), NameKind::File))
            .filter(|(name, _)| !name.is_empty())
            .into_iter()
            .chain(others)
    }
}
