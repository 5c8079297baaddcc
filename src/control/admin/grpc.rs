//! Messages and statuses of gRPC.
//!
//! Every message has a size limit, and every response ends with a status.

use std::convert::Infallible;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use gogate_cluster::state::{Hold, Instance};
use gogate_proto::v1;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header, request::Parts};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use prost::Message;
use tonic::Code;

use super::{
    error::ApiError,
    response::{Body, Response},
};

/// Bytes that an error may say: clients take 8 KiB of trailers, in which a byte may need three.
const DETAIL_MAX: usize = 2048;

/// The content type of messages.
const KIND: &str = "application/grpc";

const STATUS: HeaderName = HeaderName::from_static("grpc-status");
const MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

/// Whether a request is a call over gRPC.
pub(crate) fn is_grpc(head: &Parts) -> bool {
    let kind = head.headers.get(header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(KIND.as_bytes()))
}

/// The one message of a body.
pub(crate) fn unframed(mut body: Bytes) -> Result<Bytes, ApiError> {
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

/// `message` with its length before it.
pub(crate) fn framed(message: &impl Message, into: &mut BytesMut) {
    let length = message.encoded_len();
    into.reserve(5 + length);
    into.put_u8(0);
    into.put_u32(u32::try_from(length).expect("no response has 4 GiB"));
    message.encode(into).expect("there is room");
}

/// A response of one message.
pub(crate) fn reply(message: &impl Message) -> Response {
    let mut bytes = BytesMut::new();
    framed(message, &mut bytes);
    unary(bytes.freeze())
}

/// Returns a response with one framed message and the status OK.
fn unary(message: Bytes) -> Response {
    let frames = [Ok::<_, Infallible>(Frame::data(message)), Ok(end(None))];
    with_kind(Response::new(Body::Stream(StreamBody::new(futures_util::stream::iter(frames)).boxed_unsync())))
}

/// A response that says what is wrong and no more.
pub(crate) fn refusal(error: &ApiError) -> Response {
    let mut response = with_kind(Response::new(Full::new(Bytes::new()).into()));
    let (code, detail) = status(error);
    response.headers_mut().insert(STATUS, HeaderValue::from(code as i32));
    response.headers_mut().insert(MESSAGE, detail);
    response
}

/// The same response, detail to be gRPC's.
pub(crate) fn with_kind(mut response: Response) -> Response {
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(KIND));
    response
}

/// The end of a response.
pub(crate) fn end(error: Option<&ApiError>) -> Frame<Bytes> {
    let mut trailers = HeaderMap::new();
    let Some(error) = error else {
        trailers.insert(STATUS, HeaderValue::from(Code::Ok as i32));
        return Frame::trailers(trailers);
    };
    let (code, detail) = status(error);
    trailers.insert(STATUS, HeaderValue::from(code as i32));
    trailers.insert(MESSAGE, detail);
    Frame::trailers(trailers)
}

fn status(error: &ApiError) -> (Code, HeaderValue) {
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
    if let ApiError::Invalid(problems) = error {
        for problem in problems {
            let problem = problem.to_string();
            if detail.len() + problem.len() > DETAIL_MAX {
                detail.push_str("; and more");
                break;
            }
            detail.push_str(&format!("; {problem}"));
        }
    }
    // Percent-encoded, as gRPC has it.
    let detail = HeaderValue::try_from(gogate_client::encode(&detail));
    (code, detail.unwrap_or(HeaderValue::from_static("")))
}

/// An instance as messages show it.
pub(crate) fn instance(instance: &Instance, expires_in_ms: Option<u64>) -> v1::Instance {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_body_is_one_message() {
        assert_eq!(unframed(Bytes::from_static(b"\0\0\0\0\x02ab")), Ok(Bytes::from_static(b"ab")));
        for bad in [&b""[..], b"\0\0\0\0", b"\0\0\0\0\x02a", b"\0\0\0\0\x01ab", b"\x01\0\0\0\x01a"] {
            let refused = unframed(Bytes::copy_from_slice(bad));
            assert!(matches!(refused, Err(ApiError::Malformed(_))), "{refused:?}");
        }
    }
}
