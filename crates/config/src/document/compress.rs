//! The `compress` policy.

use super::super::{
    field::{Field, Section},
    kind::{fn_parser, keywords, list, size_range, text_schema},
    problem::shown,
    table::{Size, open, section},
};

section! {
    /// Settings for response compression.
    pub struct Compress: Default => CompressSpec {
        /// The content codings to offer. If a client accepts several equally, the first is used.
        codings: Vec<Coding> as Vec<String> = open(list("codings", keywords(&CODINGS)).unique()).or("[zstd, br, gzip]"),
        /// Bodies smaller than this are not compressed.
        min_bytes: u64 as Option<Size> = open(size_range(0, 1 << 30)).or("1KiB"),
        /// The media types to compress; `*` is a wildcard at the start or end.
        types: Vec<String> = open(list("media types", fn_parser(parse_media_type, text_schema))).or(DEFAULT_MEDIA_TYPES),
    }
}

const DEFAULT_MEDIA_TYPES: &str = r#"["text/*", application/json, application/javascript, application/xml, application/wasm, image/svg+xml, "*+json", "*+xml"]"#;

const CODINGS: [(&str, Coding); 3] = [("zstd", Coding::Zstd), ("br", Coding::Brotli), ("gzip", Coding::Gzip)];

/// A content coding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Coding {
    /// gzip (RFC 1952).
    Gzip,
    /// Brotli (RFC 7932).
    Brotli,
    /// Zstandard (RFC 8878).
    Zstd,
}

impl Coding {
    /// Returns the name used in `Content-Encoding`.
    #[must_use]
    pub fn name(self) -> &'static str {
        CODINGS.iter().find(|(_, coding)| *coding == self).map_or("identity", |(name, _)| name)
    }
}

// === parsing and validation ===

/// Replaces empty `codings` and `types` lists with their defaults.
pub(super) fn fill_compression_defaults(mut compress: Compress, _: &Section<'_>) -> Option<Compress> {
    let default = Compress::default();
    if compress.codings.is_empty() {
        compress.codings = default.codings;
    }
    if compress.types.is_empty() {
        compress.types = default.types;
    }
    Some(compress)
}

fn parse_media_type(field: &Field<'_>) -> Option<String> {
    let text = field.text_as("a media type such as text/html or text/*")?;
    let stars = text.matches('*').count();
    let is_type = text.bytes().all(|b| b.is_ascii_alphanumeric() || b"/+-._*".contains(&b));
    if !is_type || stars > 1 || (stars == 1 && !text.starts_with('*') && !text.ends_with('*')) {
        let suggestion = "write one such as text/html, text/* or *+json";
        field.problem(format!("`{}` is not a media type", shown(text)), Some(suggestion.into()));
        return None;
    }
    Some(text.to_ascii_lowercase())
}
