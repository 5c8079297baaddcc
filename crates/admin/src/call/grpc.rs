//! Messages and statuses of gRPC.
//!
//! Every message has a size limit, and every response ends with a status.

use std::{convert::Infallible, time::Duration};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use gogate_cluster::state::{Hold, Instance};
use gogate_proto::v1;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header, request::Parts};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use prost::Message;
use serde::Serialize;
use tonic::Code;

use crate::{
    error::ApiError,
    response::{Body, Response, json_bytes},
};

/// Size in bytes at which a status message is truncated. Clients accept 8 KiB of
/// trailers, and percent-encoding can triple the size.
const STATUS_MESSAGE_BYTES_MAX: usize = 2048;

const GRPC_CONTENT_TYPE: &str = "application/grpc";

const GRPC_STATUS_HEADER: HeaderName = HeaderName::from_static("grpc-status");
const GRPC_MESSAGE_HEADER: HeaderName = HeaderName::from_static("grpc-message");

/// Returns whether the request has a gRPC content type.
pub(crate) fn is_grpc(head: &Parts) -> bool {
    let kind = head.headers.get(header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(GRPC_CONTENT_TYPE.as_bytes()))
}

/// Strips the gRPC length prefix from a body that must contain exactly one uncompressed message.
pub(crate) fn strip_length_prefix(mut body: Bytes) -> Result<Bytes, ApiError> {
    let wrong = |problem: &str| Err(ApiError::Malformed(format!("the body is not one message: {problem}")));
    if body.len() < 5 {
        return wrong("it is too short");
    }
    match (body.get_u8(), body.get_u32()) {
        (0, length) if usize::try_from(length).is_ok_and(|length| length == body.len()) => Ok(body),
        (0, _) => wrong("its length is wrong"),
        _ => wrong("it is compressed, which is not supported"),
    }
}

/// Appends `message` to the buffer, with its gRPC length prefix.
pub(crate) fn encode_with_prefix(message: &impl Message, into: &mut BytesMut) {
    let length = message.encoded_len();
    into.reserve(5 + length);
    into.put_u8(0);
    into.put_u32(u32::try_from(length).expect("a response is smaller than 4 GiB"));
    message.encode(into).expect("the buffer has enough capacity");
}

/// Builds a successful unary response.
pub(crate) fn unary_reply(message: &impl Message) -> Response {
    let mut bytes = BytesMut::new();
    encode_with_prefix(message, &mut bytes);
    unary_response(bytes.freeze())
}

/// Returns a response with one framed message and the status OK.
fn unary_response(message: Bytes) -> Response {
    let frames = [Ok::<_, Infallible>(Frame::data(message)), Ok(status_trailers(None))];
    with_grpc_content_type(Response::new(Body::Stream(
        StreamBody::new(futures_util::stream::iter(frames)).boxed_unsync(),
    )))
}

/// Builds a trailers-only response with the status of `error`.
pub(crate) fn error_response(error: &ApiError) -> Response {
    let mut response = with_grpc_content_type(Response::new(Full::new(Bytes::new()).into()));
    let (code, detail) = grpc_code_and_message(error);
    response.headers_mut().insert(GRPC_STATUS_HEADER, HeaderValue::from(code as i32));
    response.headers_mut().insert(GRPC_MESSAGE_HEADER, detail);
    response
}

/// Sets the gRPC content type on a response.
pub(crate) fn with_grpc_content_type(mut response: Response) -> Response {
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(GRPC_CONTENT_TYPE));
    response
}

/// Returns the trailers that end a gRPC response, with the status of `error` or OK.
pub(crate) fn status_trailers(error: Option<&ApiError>) -> Frame<Bytes> {
    let mut trailers = HeaderMap::new();
    let Some(error) = error else {
        trailers.insert(GRPC_STATUS_HEADER, HeaderValue::from(Code::Ok as i32));
        return Frame::trailers(trailers);
    };
    let (code, detail) = grpc_code_and_message(error);
    trailers.insert(GRPC_STATUS_HEADER, HeaderValue::from(code as i32));
    trailers.insert(GRPC_MESSAGE_HEADER, detail);
    Frame::trailers(trailers)
}

fn grpc_code_and_message(error: &ApiError) -> (Code, HeaderValue) {
    let code = match error.status() {
        StatusCode::BAD_REQUEST | StatusCode::PAYLOAD_TOO_LARGE | StatusCode::UNPROCESSABLE_ENTITY => {
            Code::InvalidArgument
        }
        StatusCode::UNAUTHORIZED => Code::Unauthenticated,
        StatusCode::FORBIDDEN => Code::PermissionDenied,
        StatusCode::NOT_FOUND => Code::NotFound,
        StatusCode::CONFLICT | StatusCode::PRECONDITION_FAILED => Code::FailedPrecondition,
        StatusCode::GONE => Code::OutOfRange,
        StatusCode::TOO_MANY_REQUESTS => Code::ResourceExhausted,
        StatusCode::NOT_IMPLEMENTED => Code::Unimplemented,
        StatusCode::SERVICE_UNAVAILABLE => Code::Unavailable,
        StatusCode::GATEWAY_TIMEOUT => Code::DeadlineExceeded,
        _ => Code::Unknown,
    };
    let mut detail = error.to_string();
    if detail.len() > STATUS_MESSAGE_BYTES_MAX {
        let end = (0..=STATUS_MESSAGE_BYTES_MAX).rev().find(|end| detail.is_char_boundary(*end));
        detail.truncate(end.unwrap_or(0));
        detail.push_str("...");
    }
    if let ApiError::Invalid(problems) = error {
        for problem in problems {
            let problem = problem.to_string();
            if detail.len() + problem.len() > STATUS_MESSAGE_BYTES_MAX {
                detail.push_str("; and more");
                break;
            }
            detail.push_str(&format!("; {problem}"));
        }
    }
    // gRPC requires `grpc-message` to be percent-encoded.
    let detail = HeaderValue::try_from(gogate_client::encode(&detail));
    (code, detail.unwrap_or(HeaderValue::from_static("")))
}

/// Converts an instance to its protobuf message.
pub(crate) fn instance_to_proto(instance: &Instance, expires_in_ms: Option<u64>) -> v1::Instance {
    let Instance { id, name, address, ttl_ms, weight, metadata, tags, epoch, held } = instance;
    v1::Instance {
        id: id.to_string(),
        name: name.to_string(),
        address: address.clone(),
        ttl_ms: *ttl_ms,
        weight: *weight,
        metadata: metadata.clone().into_iter().collect(),
        tags: tags.clone(),
        epoch: *epoch,
        expires_in_ms,
        held_back: held
            .map(|Hold { reason, until_ms }| v1::HeldBack { reason: reason.word().into(), until_ms }),
    }
}

/// Returns the bytes that identify a request for its idempotency key. They must remain JSON with sorted keys, so that a
/// node of another release recognizes a retry.
pub(crate) fn idempotency_fingerprint(request: &impl Serialize) -> Vec<u8> {
    json_bytes(&serde_json::json!(request))
}

/// Returns `None` for an empty string, which is how proto3 represents an absent string.
pub(crate) fn non_empty(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

pub(crate) fn check_size(text: &str, limit: usize) -> Result<&[u8], ApiError> {
    if text.len() > limit { Err(ApiError::TooLarge { limit }) } else { Ok(text.as_bytes()) }
}

/// Rejects a number above `i64::MAX`, as the HTTP API does.
pub(crate) fn check_fits_i64(name: &str, number: Option<u64>) -> Result<Option<u64>, ApiError> {
    check_at_most(name, number, i64::MAX as u128)
}

pub(crate) fn bounded_duration_from_ms(
    name: &str,
    ms: Option<u64>,
    max: Duration,
) -> Result<Option<Duration>, ApiError> {
    Ok(check_at_most(name, ms, max.as_millis())?.map(Duration::from_millis))
}

fn check_at_most(name: &str, number: Option<u64>, max: u128) -> Result<Option<u64>, ApiError> {
    if number.is_some_and(|number| u128::from(number) > max) {
        return Err(ApiError::Malformed(format!("`{name}` must be at most {max}")));
    }
    Ok(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_status_message_is_truncated_at_a_character_boundary() {
        let (_, message) = grpc_code_and_message(&ApiError::NotFound("€".repeat(10_000)));
        let expected = format!("{}...", "%E2%82%AC".repeat(STATUS_MESSAGE_BYTES_MAX / 3));
        assert_eq!(message.to_str().unwrap(), expected);
    }

    #[test]
    fn a_body_must_contain_exactly_one_uncompressed_message() {
        assert_eq!(strip_length_prefix(Bytes::from_static(b"\0\0\0\0\x02ab")), Ok(Bytes::from_static(b"ab")));
        for bad in [&b""[..], b"\0\0\0\0", b"\0\0\0\0\x02a", b"\0\0\0\0\x01ab", b"\x01\0\0\0\x01a"] {
            let refused = strip_length_prefix(Bytes::copy_from_slice(bad));
            assert!(matches!(refused, Err(ApiError::Malformed(_))), "{refused:?}");
        }
    }
}
