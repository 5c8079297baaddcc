//! The standard gRPC services for health checking and reflection.
//!
//! Health checks have the access rules of `/readyz`, and reflection has those of `/`. A health check
//! reports the same decision as `/readyz`.

use std::{convert::Infallible, time::Duration};

use bytes::BytesMut;
use futures_util::stream::{self, StreamExt};
use gogate_config::problem::shown;
use http::{Method, Request, Uri, request::Parts};
use http_body::Frame;
use http_body_util::{BodyExt, BodyStream, Limited, StreamBody};
use prost::Message;
use tokio::{sync::Semaphore, time::Instant};
use tonic::codegen::Service;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus};
use tonic_reflection::server::Builder;

use super::grpc_calls::has_service;
use crate::{
    call::{
        body::{Incoming, read_body},
        grpc::{
            encode_with_prefix, status_trailers, strip_length_prefix, unary_reply, with_grpc_content_type,
        },
        query::TIMEOUT_DEFAULT,
    },
    context::SharedStartupState,
    error::ApiError,
    resources::node::health,
    response::{Body, Response},
};

/// Maximum size of a health check request in bytes.
const HEALTH_REQUEST_BYTES_MAX: usize = 4 << 10;

/// Maximum total size in bytes of the requests on one reflection stream.
const REFLECTION_STREAM_BYTES_MAX: usize = 64 << 10;

/// Interval at which a gRPC health `Watch` stream checks whether this node is ready.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Limits the number of concurrent gRPC health `Watch` streams, because their callers need no token.
static HEALTH_WATCH_PERMITS: Semaphore = Semaphore::const_new(1000);

/// A call of the gRPC health or reflection service.
pub(crate) enum StandardCall {
    Check,
    Watch,
    /// A reflection call, with its original request head.
    Reflect(Box<Parts>),
}

impl StandardCall {
    /// Recognizes a health or reflection call, and rewrites `head` to the HTTP call whose access rules apply.
    pub(crate) fn find(head: &mut Parts) -> Option<Self> {
        let (call, line) = match head.uri.path() {
            "/grpc.health.v1.Health/Check" => (Self::Check, "/readyz"),
            "/grpc.health.v1.Health/Watch" => (Self::Watch, "/readyz"),
            path if path.starts_with("/grpc.reflection.") => (Self::Reflect(Box::new(head.clone())), "/"),
            _ => return None,
        };
        (head.method, head.uri) = (Method::GET, Uri::from_static(line));
        Some(call)
    }

    pub(crate) async fn respond(
        self,
        start: &SharedStartupState,
        body: Incoming,
    ) -> Result<Response, ApiError> {
        if let Self::Reflect(head) = self {
            return Ok(serve_reflection(Request::from_parts(*head, body)).await);
        }
        let message = read_body(body, HEALTH_REQUEST_BYTES_MAX, Instant::now() + TIMEOUT_DEFAULT).await?;
        let request = HealthCheckRequest::decode(strip_length_prefix(message)?);
        let service = request.map_err(|error| ApiError::Malformed(error.to_string()))?.service;
        let is_known = service.is_empty() || has_service(&service);
        match self {
            Self::Check if !is_known => {
                Err(ApiError::NotFound(format!("there is no service `{}`", shown(&service))))
            }
            Self::Check => Ok(unary_reply(&health_message(serving_status(start).await))),
            _ => stream_health_status(start.clone(), is_known),
        }
    }
}

/// Serves a gRPC reflection request.
async fn serve_reflection(request: Request<Incoming>) -> Response {
    let request = request.map(|body| Limited::new(body, REFLECTION_STREAM_BYTES_MAX));
    let builder = Builder::configure()
        .register_encoded_file_descriptor_set(gogate_proto::CONTROL_DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET);
    let valid = "the descriptors were made by the compiler";
    // Serve both versions of the reflection protocol, because older clients support only `v1alpha`.
    let Ok(response) = if request.uri().path().starts_with("/grpc.reflection.v1alpha.") {
        builder.build_v1alpha().expect(valid).call(request).await
    } else {
        builder.build_v1().expect(valid).call(request).await
    };
    response.map(|body| {
        let frames = BodyStream::new(body).map(|frame| {
            let failed = |status: tonic::Status| {
                status_trailers(Some(&ApiError::Unknown(status.message().to_owned())))
            };
            Ok::<_, Infallible>(frame.unwrap_or_else(failed))
        });
        Body::Stream(StreamBody::new(frames).boxed_unsync())
    })
}

async fn serving_status(start: &SharedStartupState) -> ServingStatus {
    match start.context.get() {
        Some(context) if health::is_ready(context).await => ServingStatus::Serving,
        _ => ServingStatus::NotServing,
    }
}

fn health_message(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}

/// Streams this node's health status, initially and after every change, until the node stops.
fn stream_health_status(start: SharedStartupState, is_known: bool) -> Result<Response, ApiError> {
    let Ok(permit) = HEALTH_WATCH_PERMITS.try_acquire() else {
        return Err(ApiError::Unavailable(
            "this node's health already has too many watchers: use `Check`".into(),
        ));
    };
    let changes = stream::unfold((start, permit, None), move |(start, permit, last_sent)| async move {
        loop {
            let status = if is_known { serving_status(&start).await } else { ServingStatus::ServiceUnknown };
            if last_sent != Some(status) {
                let mut message = BytesMut::new();
                encode_with_prefix(&health_message(status), &mut message);
                return Some((Frame::data(message.freeze()), (start, permit, Some(status))));
            }
            if start.context.get().is_some_and(|context| context.watches.is_closed()) {
                return None;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    });
    let stopping = status_trailers(Some(&ApiError::Unavailable("this node is stopping".into())));
    let frames = changes.chain(stream::iter([stopping])).map(Ok::<_, Infallible>);
    Ok(with_grpc_content_type(Response::new(Body::Stream(StreamBody::new(frames).boxed_unsync()))))
}
