//! Routes a gRPC request for a method of `proto/gogate/v1/control.proto` to its handler, and reads the
//! request message.
//!
//! Each gRPC method has an equivalent HTTP call, with which it shares the required role, the rate limit and
//! the audit log line. The message is read only after the caller is authorized.

use std::time::Duration;

use gogate_api::internal as operations;
use gogate_config::tokens::Role;
use gogate_http::{head::grpc::parse_timeout, memory::Claim};
use http::{HeaderMap, HeaderName, Uri, request::Parts};
use tokio::time::Instant;

use super::calls::CALLS;
use crate::{
    auth::Caller,
    call::{
        Call, GrpcRequest, Rpc,
        body::{Incoming, read_body},
        grpc::strip_length_prefix,
        query::TIMEOUT_MAX,
    },
    context::Context,
    error::ApiError,
    resources::services::instance_sets,
    response::Response,
    work::claim_memory,
};

/// Maximum size in bytes of a gRPC request that needs only the `read` or `register` role.
const MESSAGE_BYTES_MAX: usize = 64 << 10;

/// Maximum size in bytes of a request message for calls that require the write or admin role, which may carry
/// a document.
const DOCUMENT_MESSAGE_BYTES_MAX: usize = gogate_config::TEXT_BYTES_MAX + MESSAGE_BYTES_MAX;

/// A list of instances or consumers needs this many times the size of its message while it is decoded and applied.
const DECODED_LIST_FACTOR: usize = 12;

const GRPC_TIMEOUT_HEADER: HeaderName = HeaderName::from_static("grpc-timeout");

/// A gRPC method and the admin API operation that it invokes.
#[derive(Clone, Copy)]
pub(crate) struct GrpcCall {
    call: &'static Call,
    rpc: &'static Rpc,
}

fn all() -> impl Iterator<Item = GrpcCall> {
    CALLS.iter().filter_map(|call| Some(GrpcCall { call, rpc: call.grpc.as_ref()? }))
}

impl GrpcCall {
    /// Finds the gRPC method for a request. Rewrites the method and path in `head` to those of the equivalent
    /// HTTP call, because authorization and the audit log are based on them.
    pub(crate) fn find(head: &mut Parts) -> Result<Self, ApiError> {
        let name = head.uri.path().strip_prefix("/gogate.v1.").unwrap_or_default();
        let found = all().find(|found| found.rpc.names.contains(&name)).ok_or(ApiError::NotImplemented)?;
        head.method = found.call.method.parse().expect("the table has methods");
        head.uri = Uri::from_static(found.call.path);
        Ok(found)
    }

    /// Reads the message and calls the method's handler.
    pub(crate) async fn handle(
        self,
        context: &Context,
        caller: &Caller,
        head: &mut Parts,
        body: Incoming,
    ) -> Result<Response, ApiError> {
        let Self { call, rpc } = self;
        let limit = match call.role {
            Some(Role::Write | Role::Admin) => DOCUMENT_MESSAGE_BYTES_MAX,
            Some(Role::Consumers) => gogate_api::IMPORT_BYTES_MAX,
            _ if call.path == operations::services::REPLACE_SET.path => instance_sets::BODY_BYTES_MAX,
            _ => MESSAGE_BYTES_MAX,
        };
        let message = strip_length_prefix(read_body(body, limit, Instant::now() + TIMEOUT_MAX).await?)?;
        // A document stays one text when it is decoded, and its handler makes room for compiling it.
        let is_list =
            call.path == operations::services::REPLACE_SET.path || call.role == Some(Role::Consumers);
        let decoded_bytes = if is_list { message.len() * DECODED_LIST_FACTOR } else { 0 };
        let _memory = match Claim::is_guaranteed(decoded_bytes) {
            true => None,
            false => Some(claim_memory("the message is too large for this node", decoded_bytes).await?),
        };
        let timeout = parse_grpc_timeout(&head.headers)?
            .map(|timeout| timeout.clamp(Duration::from_millis(1), TIMEOUT_MAX));
        (rpc.handler)(GrpcRequest { context, caller, head, call, timeout, message }).await
    }
}

/// Returns whether a gRPC service with this full name exists, such as `gogate.v1.Registry`.
pub(crate) fn has_service(name: &str) -> bool {
    let own = name.strip_prefix("gogate.v1.");
    own.is_some() && all().any(|call| call.rpc.names.iter().any(|name| name.split('/').next() == own))
}

/// Returns the client's `grpc-timeout`, or `None` if the header is absent.
fn parse_grpc_timeout(headers: &HeaderMap) -> Result<Option<Duration>, ApiError> {
    match parse_timeout(headers) {
        None if headers.contains_key(GRPC_TIMEOUT_HEADER) => {
            Err(ApiError::Malformed("`grpc-timeout` is not a duration".into()))
        }
        timeout => Ok(timeout),
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[track_caller]
    fn assert_malformed(result: &Result<impl std::fmt::Debug, ApiError>) {
        assert!(matches!(result, Err(ApiError::Malformed(_))), "{result:?}");
    }

    #[test]
    fn every_grpc_method_maps_to_the_http_call_named_in_the_proto_file() {
        let (mut service, mut line, mut found) = ("", "", 0);
        for text in include_str!("../../../../proto/gogate/v1/control.proto").lines().map(str::trim) {
            if let Some(text) = text.strip_prefix("service ") {
                service = text.trim_end_matches(" {");
            } else if let Some(text) = text.strip_prefix("// ") {
                line = text.split(": ").next().unwrap();
            } else if let Some(text) = text.strip_prefix("rpc ") {
                let name = format!("/gogate.v1.{service}/{}", text.split('(').next().unwrap());
                let (mut head, ()) = http::Request::builder().uri(&name).body(()).unwrap().into_parts();
                GrpcCall::find(&mut head).unwrap_or_else(|_| panic!("{name} is not in the table"));
                assert_eq!(format!("{} {}", head.method, head.uri), line, "{name}");
                found += 1;
            }
        }
        assert_eq!(found, all().map(|call| call.rpc.names.len()).sum::<usize>());
    }

    #[test]
    fn grpc_timeout_is_parsed_and_malformed_values_are_rejected() {
        let read = |text: &'static str| {
            parse_grpc_timeout(&HeaderMap::from_iter([(
                GRPC_TIMEOUT_HEADER,
                HeaderValue::from_bytes(text.as_bytes()).unwrap(),
            )]))
        };
        assert_eq!(read("250m"), Ok(Some(Duration::from_millis(250))));
        assert_eq!(read("2S"), Ok(Some(Duration::from_secs(2))));
        assert_eq!(read("99999999H"), Ok(Some(Duration::from_secs(99_999_999 * 3600))));
        ["", "5", "S", "1x", "-1S", "123456789S", "é"]
            .into_iter()
            .for_each(|bad| assert_malformed(&read(bad)));
    }
}
