//! Keeps a client from hiding a body from an extension, by encoding the request or by requesting an encoded or partial response.

use gogate_http::head::headers::remove_underscore_aliases_of;
use http::{HeaderMap, HeaderName, HeaderValue, Method, header};

use crate::{
    decoder::{Decode, Decoder},
    extension::{message_decoder::MessageDecoder, opaque_labels::is_opaque},
};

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

/// The headers that become wrong when a body is decompressed.
const ENCODED_BYTES_HEADERS: &[&str] = &[
    "content-encoding",
    "grpc-encoding",
    "connect-content-encoding",
    "content-length",
    "content-md5",
    "digest",
    "content-digest",
    "repr-digest",
    "x-goog-hash",
    "x-amz-checksum-crc32",
    "x-amz-checksum-crc32c",
    "x-amz-checksum-crc64nvme",
    "x-amz-checksum-sha1",
    "x-amz-checksum-sha256",
];

/// Requests the whole response, because a client could read it in parts that are too small for a processor to recognize anything.
pub(crate) fn request_whole_response(method: &Method, headers: &mut HeaderMap) {
    // In an upload, a range is the position at which to write.
    if method == Method::PUT {
        return;
    }
    remove_underscore_aliases_of(headers, || PARTIAL_CONTENT_HEADERS.iter());
    for name in &PARTIAL_CONTENT_HEADERS {
        headers.remove(name);
    }
}

/// Replaces the encodings that the client accepts. The headers stay, because their absence permits every encoding.
pub(crate) fn request_plain_response(headers: &mut HeaderMap) {
    remove_underscore_aliases_of(headers, || NEGOTIATION_HEADERS.iter().map(|(name, _)| name));
    for (name, value) in &NEGOTIATION_HEADERS {
        if headers.contains_key(name) {
            headers.insert(name, HeaderValue::from_static(value));
        }
    }
}

/// Returns the decoder that makes a body readable, or `None` if it needs none. `message_bytes_max` limits a decompressed
/// gRPC message. The error is the header that makes the body unreadable, for the log.
pub(crate) fn select_decoder(
    headers: &HeaderMap,
    message_bytes_max: usize,
) -> Result<Option<Box<dyn Decode>>, String> {
    let mut selected: Option<Box<dyn Decode>> = None;
    for (name, value) in headers.iter().filter(|(name, value)| is_opaque(name, value)) {
        let is_only_coding = selected.is_none() && headers.get_all(name).iter().count() == 1;
        match (name.as_str(), Decoder::new(value.as_bytes()).filter(|_| is_only_coding)) {
            ("content-encoding", Some(decoder)) => selected = Some(Box::new(decoder)),
            ("grpc-encoding" | "connect-content-encoding", Some(decoder)) if has_framed_messages(headers) => {
                selected = Some(Box::new(MessageDecoder::new(decoder, message_bytes_max)));
            }
            _ => return Err(format!("{name}: {:.200}", String::from_utf8_lossy(value.as_bytes()))),
        }
    }
    Ok(selected)
}

/// Returns whether the body consists of messages with gRPC's prefix.
pub(crate) fn has_framed_messages(headers: &HeaderMap) -> bool {
    let content_type = headers.get(header::CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
    content_type.starts_with(b"application/grpc") || content_type.starts_with(b"application/connect+")
}

/// Returns whether a request body that an extension has read must be forwarded decompressed. Unlike gzip, a `deflate` stream
/// can also be valid JSON or Protobuf, so a service that ignores `Content-Encoding` would read other content than the extension.
pub(crate) fn is_ambiguous(headers: &HeaderMap) -> bool {
    headers
        .get(header::CONTENT_ENCODING)
        .is_some_and(|coding| coding.as_bytes().eq_ignore_ascii_case(b"deflate"))
}

pub(crate) fn describes_encoded_bytes(name: &HeaderName) -> bool {
    ENCODED_BYTES_HEADERS.contains(&name.as_str())
}

/// Removes the encoding, the length and the digests of a body that is decompressed.
pub(crate) fn mark_decoded(headers: &mut HeaderMap) {
    for name in ENCODED_BYTES_HEADERS {
        headers.remove(*name);
    }
}

/// Like [`select_decoder`], but refuses a compressed form. Parsers of forms ignore `Content-Encoding`, and would find fields in the
/// compressed bytes that the extension never sees.
pub(crate) fn select_request_decoder(
    headers: &HeaderMap,
    message_bytes_max: usize,
) -> Result<Option<Box<dyn Decode>>, String> {
    let is_form = |value: &HeaderValue| {
        let name = String::from_utf8_lossy(value.as_bytes()).to_ascii_lowercase();
        name.contains("x-www-form") || name.contains("multipart/")
    };
    match select_decoder(headers, message_bytes_max)? {
        Some(_) if headers.get_all(header::CONTENT_TYPE).iter().any(is_form) => {
            Err("content-encoding of a form".into())
        }
        decoder => Ok(decoder),
    }
}
