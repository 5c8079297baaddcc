//! Decides which files of another version of a site stay available, so that open pages of that version keep working.

use crate::rules::{CanonicalPath, ProtectedPaths, RedirectRules};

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
        let extension = uncompressed.rsplit_once('.').unwrap_or_default().1;
        let is_public = |file: &str| {
            let path = format!("/{}", file.replace('%', "%25"));
            !self.protected.contains(&path) && self.redirects.find(&CanonicalPath::new(&path), true).is_none()
        };
        LOADED_BY_PAGES.split(' ').any(|own| own.eq_ignore_ascii_case(extension))
            && is_public(file)
            && is_public(uncompressed)
    }
}
