//! Decides whether a body is decompressed for a processor, and in which form it is forwarded.

use gogate_http::worker::error::{ExtensionFault, ProxyError};
use http::{HeaderMap, HeaderName};

use super::{
    flow::{BodyContent, Flow},
    messages::Direction,
};
use crate::{
    exchange::body::decoding::{DecodedBody, Decoding},
    extension::encoding,
    policy::ExtProc,
};

/// The words in the names of headers that sign a body, such as `x-amz-content-sha256`.
const DIGEST_WORDS: [&str; 7] = ["sha", "sign", "hmac", "hash", "digest", "checksum", "authorization"];

/// Classifies a body. The decoding is `Some` if the body is compressed and the processor may read it.
pub(super) fn inspect(
    policy: &ExtProc,
    direction: Direction,
    headers: &HeaderMap,
    has_body: bool,
    bytes_max: Option<u64>,
) -> (BodyContent, Option<Box<Decoding>>) {
    if !has_body {
        return (BodyContent::Absent, None);
    }
    let may_read = match direction {
        Direction::Request => policy.may_read_request_body(),
        Direction::Response => policy.may_read_response_body(),
    };
    if !may_read || policy.settings.allow_encoded {
        return (BodyContent::Readable, None);
    }
    let message_bytes_max = policy.extension.message_bytes_max;
    let select = if direction == Direction::Request {
        encoding::select_request_decoder
    } else {
        encoding::select_decoder
    };
    let decoder = match select(headers, message_bytes_max) {
        Ok(Some(decoder)) => decoder,
        Ok(None) => return (BodyContent::Readable, None),
        Err(label) => return (BodyContent::Encoded(label), None),
    };
    let is_ambiguous = direction == Direction::Request && encoding::is_ambiguous(headers);
    // Without a copy of the original, the body is forwarded decompressed.
    let original_bytes_max = if is_ambiguous { 0 } else { message_bytes_max };
    let mut decoding = Decoding::new(decoder, bytes_max.unwrap_or(u64::MAX), original_bytes_max);
    if direction == Direction::Response {
        decoding.size_error = policy.extension.error(ExtensionFault::ResponseTooLarge);
        decoding.format_error = ProxyError::UpstreamUnparsable("the compressed body is truncated or corrupt");
    }
    (BodyContent::Readable, Some(Box::new(decoding)))
}

/// Returns to the compressed bytes if the processor has not changed the body and no longer can, so that digests and
/// signatures stay valid. Call this when the head is ready.
pub(super) fn restore_if_unchanged<B>(flow: &mut Flow, body: &mut DecodedBody<B>) {
    let Some(original) = body.decoding.as_mut().and_then(|decoding| decoding.take_original()) else { return };
    // A digest or an encoding that the processor has set describes the bytes that it has read.
    let describes_body = |name: &HeaderName| {
        encoding::describes_encoded_bytes(name)
            || DIGEST_WORDS.iter().any(|word| name.as_str().contains(word))
    };
    let is_relabelled = !original.is_empty() && flow.edits.names().any(describes_body);
    if flow.stays_unchanged() && !is_relabelled {
        body.decoding = None;
        flow.replace_output_data(original);
    }
}
