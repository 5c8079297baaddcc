//! Recognizes the headers that label a body with an encoding in which an extension cannot find text.
//!
//! Other labels are accepted, because senders use many that mean nothing, such as `Content-Encoding: UTF-8`.

use http::{HeaderName, HeaderValue};

/// Parts of the names of content codings. Some services also recognize a coding by a part of the header.
const CODING_FRAGMENTS: &[&str] =
    &["zip", "deflate", "zlib", "zstd", "brotli", "snappy", "lz", "base64", "gcm"];
const CODINGS: &[&str] = &["br", "compress", "dcb", "dcz", "sdch", "xz", "bz2", "s2", "exi"];

/// Parts of the names of character sets that change or interrupt ASCII text, without punctuation.
const CHARSET_FRAGMENTS: &[&str] =
    &["utf16", "utf32", "utf7", "ucs", "unicode", "10646", "2022", "ebcdic", "scsu", "bocu"];
/// The beginnings of further names that Python or Node.js accept as a character set.
const CHARSET_PREFIXES: &[&str] = &[
    "u16", "u32", "u7", "hz", "punycode", "idna", "base64", "hex", "rot13", "quo", "uu", "zip", "zlib", "bz2",
];

/// Returns whether this header hides the text of its message's body.
pub(super) fn is_opaque(name: &HeaderName, value: &HeaderValue) -> bool {
    let text = || String::from_utf8_lossy(value.as_bytes()).to_ascii_lowercase();
    match name.as_str() {
        // A CGI-style service treats `_` as `-`.
        "content-encoding" | "content_encoding" => {
            text().split(|c: char| !c.is_ascii_alphanumeric()).any(is_opaque_coding)
        }
        "grpc-encoding" | "connect-content-encoding" => !matches!(text().trim(), "" | "identity"),
        "content-type" => is_opaque_type(&text()),
        _ => false,
    }
}

fn is_opaque_coding(coding: &str) -> bool {
    CODINGS.contains(&coding) || CODING_FRAGMENTS.iter().any(|fragment| coding.contains(*fragment))
}

/// Checks every `charset` parameter, because parsers disagree on which of several applies.
fn is_opaque_type(content_type: &str) -> bool {
    let parameters = content_type.split([';', ',']).filter_map(|parameter| parameter.split_once('='));
    let mut charsets = parameters.filter(|(name, _)| name.trim_start().starts_with("charset"));
    // This variant of gRPC-Web uses Base64, and the value of `charset*` has an encoding of its own (RFC 2231).
    content_type.starts_with("application/grpc-web-text")
        || charsets.any(|(name, value)| name.contains('*') || is_opaque_charset(value))
}

fn is_opaque_charset(label: &str) -> bool {
    let charset: String = label.chars().filter(char::is_ascii_alphanumeric).collect();
    let mut numbers = label.split(|c: char| !c.is_ascii_digit()).chain(charset.split(char::is_alphabetic));
    CHARSET_FRAGMENTS.iter().any(|fragment| charset.contains(*fragment))
        || CHARSET_PREFIXES.iter().any(|prefix| charset.starts_with(*prefix))
        || numbers.any(|number| number.parse().is_ok_and(is_opaque_code_page))
}

/// Returns whether the number in a name such as `cp037` or `IBM500` denotes EBCDIC, UTF-16, UTF-32, ISO 2022 or UTF-7.
fn is_opaque_code_page(number: u32) -> bool {
    matches!(number, 37..=39 | 273..=297 | 420..=424 | 500 | 833..=838 | 870 | 871 | 875 | 880 | 905 | 918 | 924)
        || matches!(number, 930 | 933 | 935 | 937 | 939 | 1025..=1027 | 1047 | 1097 | 1112 | 1122 | 1123)
        || matches!(number, 1140..=1160 | 1166 | 1364..=1371 | 1388..=1390 | 1399)
        || matches!(number, 1200..=1205 | 1232..=1237 | 12_000 | 12_001 | 50_220..=50_229 | 65_000)
}
