//! Decides which files of another version of a site stay available, so that open pages of that version keep working.

use crate::{
    manifest::Manifest,
    rules::{CanonicalPath, HEADERS_FILE, ProtectedPaths, REDIRECTS_FILE, RedirectRules},
};

/// Maximum number of files that a hint names.
const NAMED_FILES_MAX: usize = 5;

/// The extensions of the files that pages load by themselves. Other files, such as documents and archives, leave with their version.
const LOADED_BY_PAGES: &str = "js mjs cjs css wasm json txt rsc data bin webmanifest pagefind pf_meta pf_index pf_fragment pf_filter \
    woff woff2 ttf otf eot svg png jpg jpeg gif webp avif ico mp3 mp4 m4a m4s ogg wav webm m3u8 vtt glb gltf";

/// The rules of the version whose files are examined.
pub struct Retention {
    redirects: RedirectRules,
    protected: ProtectedPaths,
}

impl Retention {
    /// Parses the version's `_redirects` and `_headers`.
    pub fn new(redirects: &[u8], headers: &[u8]) -> Self {
        Self {
            redirects: RedirectRules::parse(redirects).0,
            protected: ProtectedPaths::parse(redirects, headers),
        }
    }

    /// Returns whether a page may load the file with this path in the manifest, and the version's own rules do not hide the file.
    pub fn retains(&self, file: &str) -> bool {
        let uncompressed =
            [".gz", ".br", ".zst"].iter().find_map(|extension| file.strip_suffix(extension)).unwrap_or(file);
        let name = uncompressed.rsplit('/').next().unwrap_or_default();
        // Some generators write images and data to files without an extension.
        let may_be_loaded = name.rsplit_once('.').is_none_or(|(_, extension)| {
            LOADED_BY_PAGES.split(' ').any(|own| own.eq_ignore_ascii_case(extension))
        });
        let is_public = |file: &str| {
            let path = format!("/{}", file.replace('%', "%25"));
            !self.protected.contains(&path) && self.redirects.find(&CanonicalPath::new(&path), true).is_none()
        };
        may_be_loaded
            && ![REDIRECTS_FILE, HEADERS_FILE].contains(&uncompressed)
            && is_public(file)
            && is_public(uncompressed)
    }
}

/// Returns a hint that names the files which `new` removes from `current`, but which may stay available. Scripts and styles are left
/// out, because nearly every release replaces some of them.
pub fn hint_at_retained_files(current: &Manifest, new: &Manifest) -> Option<String> {
    let (retention, paths) = (Retention::new(&[], &[]), current.files().map(|(path, _)| path));
    let is_code = |path: &str| path.split('.').skip(1).any(|own| matches!(own, "js" | "mjs" | "cjs" | "css"));
    let mut retained = paths.filter(|path| !new.contains(path) && !is_code(path) && retention.retains(path));
    let named: Vec<_> = retained.by_ref().take(NAMED_FILES_MAX).collect();
    let others = match retained.count() {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    (!named.is_empty()).then(|| {
        format!(
            "removed files stay available for a day, unless a rule has hidden them: {}{others}; to withdraw one now, publish an \
             empty file at its path",
            named.join(", ")
        )
    })
}
