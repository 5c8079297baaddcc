//! Expresses an extension's own response as the status of a gRPC call.

use gogate_config::header_text::utf8_header_value;
use gogate_http::head::grpc;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use percent_encoding::{AsciiSet, CONTROLS, percent_encode};

/// The characters that are percent-encoded in `grpc-message`.
const MESSAGE_ESCAPES: &AsciiSet = &CONTROLS.add(b'%');
/// Maximum number of bytes of a body that become `grpc-message`, because clients limit the size of trailers.
const MESSAGE_BYTES_MAX: usize = 1 << 10;

/// Adds the gRPC status that corresponds to `status`, unless the extension has set one, and `body` as its message.
pub(crate) fn add_status(headers: &mut HeaderMap, status: StatusCode, body: &[u8]) {
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    let code = u16::from(grpc::status_from_http_status(status.as_u16()));
    headers.entry("grpc-status").or_insert_with(|| code.into());
    let message = percent_encode(&body[..body.len().min(MESSAGE_BYTES_MAX)], MESSAGE_ESCAPES).to_string();
    // HTTP/2 forbids whitespace around a value.
    if !body.is_empty()
        && let Ok(message) = utf8_header_value(message.trim())
    {
        headers.insert("grpc-message", message);
    }
}
