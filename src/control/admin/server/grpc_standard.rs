//! The services that gRPC's own tools expect of every server: health checks and reflection.
//!
//! Invariants: each stands for a call of the admin API, `/readyz` or `/`, and is for the same callers; a health check says
//! what `/readyz` says. Neighbours: `super` asks who calls; `grpc_calls` has gogate's own services.

use std::{convert::Infallible, time::Duration};

use bytes::BytesMut;
use futures_util::stream::{self, StreamExt};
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
    config::problem::shown,
    control::admin::{
        body::{Incoming, read_body},
        context::Starting,
        error::ApiError,
        grpc::{end, framed, reply, unframed, with_kind},
        handlers::health,
        query::TIMEOUT_DEFAULT,
        response::{Body, Response},
    },
};

/// Bytes of a health check, which names a service.
const CHECK_MAX: usize = 4 << 10;

/// Bytes of all questions of a call of reflection, which name symbols and files.
const REFLECTION_MAX: usize = 64 << 10;

/// How often `Watch` checks whether this node is ready.
const LOOK: Duration = Duration::from_millis(500);

/// Concurrent `Watch` streams. They are bounded, because their callers need no token.
static WATCHERS: Semaphore = Semaphore::const_new(1000);

/// A call of one of these services.
pub(crate) enum StandardCall {
    Check,
    Watch,
    /// With its head as it came.
    Reflect(Box<Parts>),
}

// === impl StandardCall ===

impl StandardCall {
    /// The call that `head` names, if it is one of these; `head` becomes that of the call that it stands for.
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

    pub(crate) async fn respond(self, start: &Starting, body: Incoming) -> Result<Response, ApiError> {
        if let Self::Reflect(head) = self {
            return Ok(reflect(Request::from_parts(*head, body)).await);
        }
        let message = read_body(body, CHECK_MAX, Instant::now() + TIMEOUT_DEFAULT).await?;
        let request = HealthCheckRequest::decode(unframed(message)?);
        let service = request.map_err(|error| ApiError::Malformed(error.to_string()))?.service;
        let is_known = service.is_empty() || has_service(&service);
        match self {
            Self::Check if !is_known => {
                Err(ApiError::NotFound(format!("there is no service `{}`", shown(&service))))
            }
            Self::Check => Ok(reply(&health_message(status(start)))),
            _ => watch(start.clone(), is_known),
        }
    }
}

/// Describes the services of this port.
async fn reflect(request: Request<Incoming>) -> Response {
    let request = request.map(|body| Limited::new(body, REFLECTION_MAX));
    let builder = Builder::configure()
        .register_encoded_file_descriptor_set(gogate_proto::CONTROL_DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET);
    let valid = "the descriptors were made by the compiler";
    // Older clients know `v1alpha` only.
    let Ok(response) = if request.uri().path().starts_with("/grpc.reflection.v1alpha.") {
        builder.build_v1alpha().expect(valid).call(request).await
    } else {
        builder.build_v1().expect(valid).call(request).await
    };
    response.map(|body| {
        let frames = BodyStream::new(body).map(|frame| {
            let failed = |status: tonic::Status| end(Some(&ApiError::Unknown(status.message().to_owned())));
            Ok::<_, Infallible>(frame.unwrap_or_else(failed))
        });
        Body::Stream(StreamBody::new(frames).boxed_unsync())
    })
}

fn status(start: &Starting) -> ServingStatus {
    let is_ready = start.context.get().is_some_and(health::is_ready);
    if is_ready { ServingStatus::Serving } else { ServingStatus::NotServing }
}

fn health_message(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}

/// Says whether this node is ready, and again whenever that changes, until it stops.
fn watch(start: Starting, is_known: bool) -> Result<Response, ApiError> {
    let Ok(permit) = WATCHERS.try_acquire() else {
        return Err(ApiError::Unavailable(
            "this node's health already has too many watchers: use `Check`".into(),
        ));
    };
    let changes = stream::unfold((start, permit, None), move |(start, permit, said)| async move {
        loop {
            let status = if is_known { status(&start) } else { ServingStatus::ServiceUnknown };
            if said != Some(status) {
                let mut message = BytesMut::new();
                framed(&health_message(status), &mut message);
                return Some((Frame::data(message.freeze()), (start, permit, Some(status))));
            }
            if start.context.get().is_some_and(|context| context.watches.is_closed()) {
                return None;
            }
            tokio::time::sleep(LOOK).await;
        }
    });
    let stopping = end(Some(&ApiError::Unavailable("this node is stopping".into())));
    let frames = changes.chain(stream::iter([stopping])).map(Ok::<_, Infallible>);
    Ok(with_kind(Response::new(Body::Stream(StreamBody::new(frames).boxed_unsync()))))
}
