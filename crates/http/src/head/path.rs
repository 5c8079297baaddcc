//! Normalizes request paths for routing, and lists the other ways in which services could interpret them.
//!
//! Normalization is idempotent and leaves `%252F` unchanged. Two paths that a service could treat as equal
//! either share an interpretation or are rejected. The paths of routes use the same normal form.

use std::borrow::Cow;

use gogate_config::{
    percent::{decoded_fully, escapes},
    url_path::{is_normal, normalize_escapes, remove_dot_segments},
};
use http::{Uri, uri::InvalidUri};

/// The result of [`normalize`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NormalizedPath<'a> {
    /// The normalized path, which always begins with `/`. The `*` target of OPTIONS is never normalized.
    pub text: Cow<'a, str>,
    /// Whether the path contains `%2F`, which requires a route with `allow_encoded_slash`.
    pub encoded_slash: bool,
}

/// The ways in which services could interpret a path, starting with the normalized path. Empty if the path is
/// already normalized and unambiguous.
#[derive(Debug, Default)]
pub struct PathInterpretations {
    all: Vec<String>,
    /// Whether the path contained `..` or percent-encoded letters or digits. If so, services receive the
    /// normalized path.
    pub is_resolved: bool,
}

/// The error for a malformed or dangerously ambiguous path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BadPath;

impl NormalizedPath<'_> {
    /// Builds a request target from this path and `query`.
    pub fn into_uri_with_query(self, query: Option<&str>) -> Result<Uri, InvalidUri> {
        let target = match query {
            Some(query) => format!("{}?{query}", self.text),
            None => self.text.into_owned(),
        };
        target.try_into()
    }
}

/// Removes dot segments and repeated slashes, decodes unreserved characters (RFC 3986, section 2.3), and
/// percent-encodes disallowed characters in upper case. A path that is already normalized is borrowed.
///
/// Rejects NUL, invalid percent-encoding, and dot segments that only some endpoints would see: those next to
/// an encoded slash or backslash, before a servlet parameter (`..;`), or encoded more than once.
pub fn normalize(path: &str) -> Result<NormalizedPath<'_>, BadPath> {
    if is_normal(path.as_bytes()) {
        return Ok(NormalizedPath { text: path.into(), encoded_slash: false });
    }
    let (decoded, encoded_slash) = normalize_escapes(path).map_err(|_| BadPath)?;
    if decoded.split('/').any(hides_a_dot_segment) {
        return Err(BadPath);
    }
    Ok(NormalizedPath { text: remove_dot_segments(&decoded).into(), encoded_slash })
}

impl PathInterpretations {
    /// Returns whether the predicate holds for every way in which a service could interpret the path. `path`
    /// must be the original path.
    pub fn all_interpretations_satisfy(&self, path: &str, holds: impl Fn(&str) -> bool) -> bool {
        if self.all.is_empty() { holds(path) } else { self.all.iter().all(|reading| holds(reading)) }
    }

    /// Returns the normalized path. `path` must be the original path.
    pub fn normalized_path<'a>(&'a self, path: &'a str) -> &'a str {
        self.all.first().map_or(path, String::as_str)
    }
}

/// Maximum number of distinct paths that different servers could derive from one request path. A more
/// ambiguous path is rejected.
const INTERPRETATIONS_MAX: usize = 32;

/// Transformations that servers and frameworks apply to paths, in the order in which they would be combined.
/// Each returns `None` if it does not apply.
const PATH_TRANSFORMS: [fn(&str) -> Option<String>; 7] = [
    percent_decode_again,
    |path| path.contains("%2F").then(|| path.replace("%2F", "/")),
    |path| path.contains("%5C").then(|| path.replace("%5C", "/")),
    strip_segment_parameters,
    remove_single_dot_segments,
    without_authority,
    |path| path.contains("//").then(|| merge_slashes(path)),
];
/// The number of leading [`PATH_TRANSFORMS`] that can decode an encoded slash.
const SLASH_DECODING_TRANSFORM_COUNT: usize = 2;

/// Returns every way in which a service could interpret `path`. If `encoded_slashes` is set, this includes
/// decoding `%2F` to a slash.
pub fn interpretations_of(path: &str, encoded_slashes: bool) -> Result<PathInterpretations, BadPath> {
    let normal = match normalize(path)?.text {
        Cow::Borrowed(_) => return Ok(PathInterpretations::default()),
        Cow::Owned(normal) => normal,
    };
    let (literal, _) = normalize_escapes(path).map_err(|_| BadPath)?;
    let is_resolved = literal.split('/').any(|segment| segment == "..") || has_encoded_alphanumerics(path);
    let mut all = vec![normal];
    if !is_resolved && literal != all[0] {
        all.push(literal);
    }
    for transform in &PATH_TRANSFORMS[if encoded_slashes { 0 } else { SLASH_DECODING_TRANSFORM_COUNT }..] {
        let mut index = 0;
        while let Some(reading) = all.get(index) {
            if let Some(other) = transform(reading).filter(|other| !all.contains(other)) {
                all.push(other);
            }
            index += 1;
            if all.len() > INTERPRETATIONS_MAX {
                return Err(BadPath);
            }
        }
    }
    Ok(PathInterpretations { all, is_resolved })
}

/// Replaces the percent-encoded punctuation that a path may also contain literally, such as `%40` for `@`.
/// Returns `None` if the path has none.
pub fn replace_encoded_delimiters(path: &str, replacement: fn(u8) -> char) -> Option<String> {
    let used = "!$&'()*+,;=:@[]".bytes().filter(|byte| escapes(path).any(|escape| escape == Some(*byte)));
    used.fold(None, |replaced: Option<String>, byte| {
        let escape = percent_encoding::percent_encode_byte(byte);
        Some(replaced.as_deref().unwrap_or(path).replace(escape, replacement(byte).encode_utf8(&mut [0; 4])))
    })
}

/// Detects percent-encoded letters and digits, whose only use is to evade filters.
fn has_encoded_alphanumerics(path: &str) -> bool {
    escapes(path).flatten().any(|byte| byte.is_ascii_alphanumeric())
}

fn percent_decode_again(path: &str) -> Option<String> {
    let (mut once, mut rest) = (String::with_capacity(path.len()), path);
    while let Some(index) = rest.find("%25") {
        let after = &rest[index + 3..];
        let is_encoding =
            after.as_bytes().get(..2).is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit));
        once.push_str(&rest[..index]);
        once.push_str(if is_encoding { "%" } else { "%25" });
        rest = after;
    }
    once.push_str(rest);
    if once == path { None } else { normalize_escapes(&once).ok().map(|(path, _)| path) }
}

/// Strips `;` parameters from each segment, as servlet containers do.
fn strip_segment_parameters(path: &str) -> Option<String> {
    let name = |segment: &'_ str| {
        let end = [segment.find(';'), segment.find("%3B")].into_iter().flatten().min();
        segment[..end.unwrap_or(segment.len())].to_owned()
    };
    let has_some = path.contains(';') || path.contains("%3B");
    has_some.then(|| path.split('/').map(name).collect::<Vec<_>>().join("/"))
}

fn remove_single_dot_segments(path: &str) -> Option<String> {
    let mut segments: Vec<&str> = path.split('/').collect();
    if !segments.contains(&".") {
        return None;
    }
    if let Some(last) = segments.last_mut().filter(|last| **last == ".") {
        *last = "";
    }
    segments.retain(|segment| *segment != ".");
    Some(segments.join("/"))
}

/// Interprets `//host/path` as a scheme-relative URL and returns its path.
fn without_authority(path: &str) -> Option<String> {
    let rest = path.strip_prefix("//")?.trim_start_matches('/');
    Some(rest.find('/').map_or("/", |end| &rest[end..]).to_owned())
}

fn merge_slashes(path: &str) -> String {
    let mut merged = String::with_capacity(path.len());
    for c in path.chars() {
        if c != '/' || !merged.ends_with('/') {
            merged.push(c);
        }
    }
    merged
}

fn hides_a_dot_segment(segment: &str) -> bool {
    // Sequences that can disguise a `.` or `..` segment, as in `..;` or `..%2F`.
    const SEGMENT_TERMINATORS: [&str; 5] = [";", "%25", "%2F", "%3B", "%5C"];
    // Skip decoding if the segment contains no suspicious sequence, or is a literal `.` or `..`, which
    // normalization resolves.
    if matches!(segment, "." | "..") || !SEGMENT_TERMINATORS.iter().any(|end| segment.contains(end)) {
        return false;
    }
    let decoded = decoded_fully(segment);
    let mut parts = decoded.split(|byte| matches!(byte, b'/' | b'\\'));
    parts.any(|part| matches!(part.split(|byte| *byte == b';').next(), Some(b"." | b"..")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_normalized_or_rejected() {
        for (path, expected) in [
            ("/", Some("/")),
            ("/a/b", Some("/a/b")),
            ("/.well-known/x", Some("/.well-known/x")),
            ("/a//b///c", Some("/a/b/c")),
            ("/a/./b/../c", Some("/a/c")),
            ("/a/..", Some("/")),
            ("/a/b/..", Some("/a/")),
            ("/../../etc", Some("/etc")),
            ("/%2e%2E/x", Some("/x")),
            ("/%7euser/%41", Some("/~user/A")),
            ("/a%20b%3f", Some("/a%20b%3F")),
            ("/a/", Some("/a/")),
            ("/a/.", Some("/a/")),
            ("/..a/.b./c..", Some("/..a/.b./c..")),
            ("/a\\b", Some("/a%5Cb")),
            ("/a;x=1/b;..", Some("/a;x=1/b;..")),
            ("/...;/..a;", Some("/...;/..a;")),
            ("/a%5c\"{b}|^`", Some("/a%5C%22%7Bb%7D%7C%5E%60")),
            ("/ä", Some("/%C3%A4")),
            ("/%c3%a4", Some("/%C3%A4")),
            ("/a%252fb", Some("/a%252fb")),
            ("/100%25/%252e%252ea/...%253b", Some("/100%25/%252e%252ea/...%253b")),
            ("/a%00", None),
            ("/a%zz", None),
            ("/a\\..\\b", None),
            ("/a/..%5cb", None),
            ("/.%5Cb", None),
            ("/a/..;/b", None),
            ("/.;x/b", None),
            ("/a/%2e%2e;", None),
            ("/a/..%3b/b", None),
            ("/a/%252e%252E/b", None),
            ("/a/%252e", None),
            ("/a/.%25252e/b", None),
            ("/a%255c..%255cb", None),
            ("/a%2", None),
            ("/a%", None),
            ("/a\u{0}", None),
        ] {
            let normal = normalize(path);
            assert_eq!(normal.as_ref().ok().map(|normal| &*normal.text), expected, "{path}");
            if let Ok(normal) = normal {
                assert!(!normal.encoded_slash, "{path}");
                assert_eq!(
                    normalize(&normal.text),
                    Ok(normal.clone()),
                    "{path}: normalization is not idempotent"
                );
            }
        }
    }

    #[test]
    fn an_encoded_slash_is_flagged_and_rejected_next_to_a_dot_segment() {
        for (path, expected) in [
            ("/a%2fb/%2F", Some("/a%2Fb/%2F")),
            ("/a%2fb/../c", Some("/c")),
            ("/a%2f...", Some("/a%2F...")),
            ("/a%2fb%252fc", Some("/a%2Fb%252fc")),
            ("/a%252f..%252fb%2f", None),
            ("/a%2f..", None),
            ("/a/%2e%2E%2fetc", None),
            ("/x/.%2Fy", None),
        ] {
            let normal = normalize(path).ok();
            assert_eq!(normal.as_ref().map(|normal| &*normal.text), expected, "{path}");
            assert!(normal.is_none_or(|normal| normal.encoded_slash), "{path}");
        }
    }

    #[test]
    fn ambiguous_paths_list_every_interpretation() {
        for (path, expected) in [
            ("/a/b.c", &[][..]),
            ("/%7Ea%20b", &["/~a%20b"]),
            ("/a//b", &["/a/b", "/a//b"]),
            ("/a/./b/.", &["/a/b/", "/a/./b/."]),
            ("/a/../b//c", &["/b/c"]),
            ("/%61//b", &["/a/b"]),
            ("/a%2fb", &["/a%2Fb", "/a/b"]),
            ("/a%5Cb", &["/a%5Cb", "/a/b"]),
            ("/a%252Fb", &["/a%252Fb", "/a%2Fb", "/a/b"]),
            ("/a;b/c", &["/a;b/c", "/a/c"]),
            ("//h/a", &["/h/a", "//h/a", "/a"]),
        ] {
            let found = interpretations_of(path, true).unwrap();
            assert_eq!(found.all, expected, "{path}");
            assert_eq!(found.is_resolved, path.contains("..") || path.contains("%61"), "{path}");
        }
        assert_eq!(interpretations_of("/a%2Fb//c", false).unwrap().all, ["/a%2Fb/c", "/a%2Fb//c"]);
        assert_eq!(interpretations_of("/a%2F..", true).err(), Some(BadPath));
        assert_eq!(interpretations_of(&format!("/%{}41", "25".repeat(100)), true).err(), Some(BadPath));
    }

    #[test]
    fn a_normal_path_is_borrowed() {
        let normal = normalize("/v1/orders/7.json").unwrap();
        assert!(matches!(normal.text, Cow::Borrowed(_)));
    }

    #[track_caller]
    fn check_normalization(path: &str) {
        let Ok(normal) = normalize(path) else { return };
        let text = &*normal.text;
        assert!(text.starts_with('/') && !text.contains("//"), "{path:?}: {text:?}");
        assert!(
            !text.contains("%00") && text.bytes().all(|byte| byte.is_ascii_graphic()),
            "{path:?}: {text:?}"
        );
        // No dot segment may appear even if an endpoint decodes slashes or decodes repeatedly.
        let decoded = decoded_fully(text);
        let mut parts = decoded.split(|byte| b"/\\".contains(byte));
        let climbs = parts.any(|part| matches!(part.split(|byte| *byte == b';').next(), Some(b"." | b"..")));
        assert!(!climbs && !text.contains("%2e") && !text.contains("%2E"), "{path:?}: {text:?}");
        assert!(normal.encoded_slash || !text.contains("%2F"), "{path:?}: {text:?}");
        let again = normalize(text).map(|again| again.text.into_owned());
        assert_eq!(again.as_deref(), Ok(text), "{path:?}: normalization is not idempotent");
    }

    #[test]
    fn normalization_is_safe_and_idempotent() {
        const PATH_FRAGMENTS: [&str; 24] = [
            "/", "/", "//", ".", "..", "/.", "/..", "%2e", "%2E", "%2f", "%2F", "%5c", "\\", "%", "%25",
            "2e", "2f", "a", "%61", "%00", ";", "~", "%7e", "ä",
        ];
        bolero::check!().with_iterations(5000).for_each(|bytes: &[u8]| {
            if let Ok(path) = std::str::from_utf8(bytes) {
                check_normalization(path);
            }
            let choices =
                bytes.iter().take(24).map(|byte| PATH_FRAGMENTS[usize::from(*byte) % PATH_FRAGMENTS.len()]);
            check_normalization(&choices.collect::<String>());
        });
    }
}
