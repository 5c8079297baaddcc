//! Builds the messages to a processor, and turns its immediate response into a response for the client.

use bytes::Bytes;
use gogate_config::document::{BodyMode, ExtProc};
use gogate_http::framing::local_body::{LocalBody, LocalResponse};
use gogate_proto::extensions::{
    BodySendMode,
    common::{HeaderMap, HeaderValue, Metadata},
    ext_proc::{
        HttpHeaders, HttpTrailers, ImmediateResponse, ProcessingRequest, ProtocolConfiguration,
        processing_request::Request,
    },
};
use http::{StatusCode, header, response};

use super::flow::BodyMessage;
use crate::{
    exchange::stages::extension_call::{PresentedRequest, header_lines},
    extension::{
        call::CallFailure,
        grpc_refusal,
        header_edits::{self, DefaultAction, HeaderEdits},
    },
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Request,
    Response,
}

impl Direction {
    pub(super) fn opposite(self) -> Self {
        match self {
            Self::Request => Self::Response,
            Self::Response => Self::Request,
        }
    }
}

pub(super) fn request_head(
    request: PresentedRequest<'_>,
    has_body: bool,
    settings: &ExtProc,
    identity: Option<Metadata>,
) -> ProcessingRequest {
    let head = HttpHeaders { headers: Some(header_map(request.headers())), end_of_stream: !has_body };
    let [request_body_mode, response_body_mode] =
        [settings.request_body, settings.response_body].map(|mode| {
            i32::from(match mode {
                BodyMode::None => BodySendMode::None,
                BodyMode::Buffered => BodySendMode::Buffered,
                BodyMode::Streamed => BodySendMode::Streamed,
                BodyMode::FullDuplex => BodySendMode::FullDuplexStreamed,
            })
        });
    ProcessingRequest {
        request: Some(Request::RequestHeaders(head)),
        metadata_context: identity,
        protocol_config: Some(ProtocolConfiguration { request_body_mode, response_body_mode }),
    }
}

pub(super) fn response_head(
    head: &response::Parts,
    has_body: bool,
    served_by: Option<Metadata>,
) -> ProcessingRequest {
    let lines = [(":status", head.status.as_str().as_bytes())].into_iter().chain(header_lines(&head.headers));
    let head = HttpHeaders { headers: Some(header_map(lines)), end_of_stream: !has_body };
    ProcessingRequest {
        request: Some(Request::ResponseHeaders(head)),
        metadata_context: served_by,
        protocol_config: None,
    }
}

pub(super) fn body_part(direction: Direction, message: BodyMessage<'_>) -> ProcessingRequest {
    let trailers = |trailers| HttpTrailers { trailers: Some(header_map(header_lines(trailers))) };
    let request = match (direction, message) {
        (Direction::Request, BodyMessage::Chunk(chunk)) => Request::RequestBody(chunk),
        (Direction::Request, BodyMessage::Trailers(own)) => Request::RequestTrailers(trailers(own)),
        (Direction::Response, BodyMessage::Chunk(chunk)) => Request::ResponseBody(chunk),
        (Direction::Response, BodyMessage::Trailers(own)) => Request::ResponseTrailers(trailers(own)),
    };
    ProcessingRequest { request: Some(request), ..ProcessingRequest::default() }
}

fn header_map<'a>(lines: impl Iterator<Item = (&'a str, &'a [u8])>) -> HeaderMap {
    let line = |(name, value): (&str, &[u8])| HeaderValue {
        key: name.to_owned(),
        value: String::new(),
        raw_value: Bytes::copy_from_slice(value),
    };
    HeaderMap { headers: lines.map(line).collect() }
}

/// Returns the response that a processor sends in place of the service.
pub(super) fn immediate_response(
    immediate: ImmediateResponse,
    is_grpc: bool,
) -> Result<LocalResponse, CallFailure> {
    let status = match immediate.status.map_or(0, |status| status.code) {
        0 => StatusCode::OK,
        code => header_edits::final_status(code)
            .ok_or_else(|| CallFailure::invalid(format!("an immediate response has the status {code}")))?,
    };
    let (mut edits, mut headers) = (HeaderEdits::default(), http::HeaderMap::new());
    edits.set(&immediate.headers.unwrap_or_default().set_headers, DefaultAction::Append)?;
    edits.apply(&mut headers);
    let mut body = immediate.body;
    if is_grpc {
        if let Some(grpc) = immediate.grpc_status {
            headers.insert("grpc-status", grpc.status.into());
        }
        grpc_refusal::add_status(&mut headers, status, &body);
        body = Bytes::new();
    } else if !body.is_empty() {
        headers.entry(header::CONTENT_TYPE).or_insert(http::HeaderValue::from_static("text/plain"));
    }
    let mut response = LocalResponse::new(LocalBody::Full(body));
    (*response.status_mut(), *response.headers_mut()) = (status, headers);
    Ok(response)
}
