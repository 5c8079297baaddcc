//! Keeps a client from hiding a body from an extension, by encoding the request or by requesting an encoded or partial response.

use http::{HeaderMap, HeaderName, HeaderValue, header};

use crate::policy::remove_underscore_aliases;

/// The headers that request a part of a response, or its difference from an earlier version.
static PARTIAL_CONTENT_HEADERS: [HeaderName; 4] = [
    header::RANGE,
    HeaderName::from_static("request-range"),
    HeaderName::from_static("x-ms-range"),
    HeaderName::from_static("a-im"),
];

/// The headers that negotiate the encoding of a response, each with the value that requests a readable body.
static NEGOTIATION_HEADERS: [(HeaderName, &str); 4] = [
    (header::ACCEPT_ENCODING, "identity"),
    (HeaderName::from_static("grpc-accept-encoding"), "identity"),
    (HeaderName::from_static("connect-accept-encoding"), "identity"),
    (header::ACCEPT_CHARSET, "utf-8"),
];

/// The beginnings of the names of character sets in which ASCII text keeps its bytes, without punctuation.
const READABLE_CHARSETS: [&str; 17] = [
    "utf8",
    "usascii",
    "ascii",
    "binary",
    "iso8859",
    "latin",
    "windows125",
    "cp125",
    "windows31j",
    "windows874",
    "tis620",
    "koi8",
    "gb",
    "big5",
    "euc",
    "shiftjis",
    "sjis",
];

/// Requests the whole response, because a client could read it in parts that are too small for a processor to recognize anything.
pub(crate) fn request_whole_response(headers: &mut HeaderMap) {
    remove_underscore_aliases(headers, || PARTIAL_CONTENT_HEADERS.iter());
    for name in &PARTIAL_CONTENT_HEADERS {
        headers.remove(name);
    }
}

/// Replaces the encodings that the client accepts. The headers stay, because their absence permits every encoding.
pub(crate) fn request_plain_response(headers: &mut HeaderMap) {
    remove_underscore_aliases(headers, || NEGOTIATION_HEADERS.iter().map(|(name, _)| name));
    for (name, value) in &NEGOTIATION_HEADERS {
        if headers.contains_key(name) {
            headers.insert(name, HeaderValue::from_static(value));
        }
    }
}

/// Returns whether the receiver of a message with these headers would decode the body before reading it.
pub(crate) fn is_encoded(headers: &HeaderMap) -> bool {
    headers.iter().any(|(name, value)| match name.as_str() {
        // A CGI-style service treats `_` as `-`.
        "content-encoding" | "content_encoding" | "grpc-encoding" | "connect-content-encoding" => {
            let mut codings = value.as_bytes().split(|byte| *byte == b',').map(<[u8]>::trim_ascii);
            codings.any(|coding| !coding.is_empty() && !coding.eq_ignore_ascii_case(b"identity"))
        }
        "content-type" => is_encoded_type(&String::from_utf8_lossy(value.as_bytes()).to_ascii_lowercase()),
        _ => false,
    })
}

/// Checks every `charset` parameter, because parsers disagree on which of several applies.
fn is_encoded_type(content_type: &str) -> bool {
    let parameters = content_type.split([';', ',']).filter_map(|parameter| parameter.split_once('='));
    let mut charsets = parameters.filter(|(name, _)| name.trim_start().starts_with("charset"));
    // This variant of gRPC-Web uses Base64.
    content_type.starts_with("application/grpc-web-text")
        || charsets.any(|(name, value)| {
            let charset: String = value.chars().filter(char::is_ascii_alphanumeric).collect();
            // The value of `charset*` has an encoding of its own (RFC 2231).
            name.contains('*') || !READABLE_CHARSETS.iter().any(|known| charset.starts_with(*known))
        })
}
