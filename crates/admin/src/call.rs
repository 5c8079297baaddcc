//! Defines `Call`, which describes one operation of the admin API, and the request types that its HTTP and
//! gRPC handlers receive.

pub(crate) mod audit;
pub(crate) mod body;
pub(crate) mod grpc;
pub(crate) mod invocation;
pub(crate) mod once;
pub(crate) mod query;
pub(crate) mod trial_options;

use std::{borrow::Cow, pin::Pin, time::Duration};

use bytes::Bytes;
use gogate_api::internal::Operation;
use gogate_config::{percent::decode_strict, tokens::Role};
use http::{Method, request::Parts};
use prost::Message;
use schemars::{JsonSchema, Schema, SchemaGenerator};

use self::{
    body::Incoming,
    grpc::is_grpc,
    invocation::Invocation,
    query::{Parameter, Query},
    trial_options::{DENY_OPENING, TrialOptions},
};
use super::{context::Context, error::ApiError, response::Response};
use crate::auth::Caller;

/// Maximum length in bytes of an id, a name, a tag, or a metadata key or value.
pub(crate) const TEXT_BYTES_MAX: usize = 255;

/// The OpenAPI tag of exactly those calls that the role `consumers` may make.
pub(crate) const CONSUMERS_TAG: &str = "consumers";

/// The OpenAPI tag of the calls for bans. `admin.change_rate` does not limit them, because an attack causes many bans at once.
pub(crate) const BANS_TAG: &str = "bans";

pub(crate) const INDEX_HEADERS: &[(&str, &str)] = &[("X-Gogate-Index", "Index")];
pub(crate) const UNREACHED_HEADERS: &[(&str, &str)] = &[("X-Gogate-Unreached", "Unreached")];

/// An operation of the admin API, with its route, required role, handlers and OpenAPI description.
#[derive(Debug, Clone, Copy)]
pub struct Call {
    /// The HTTP method. A `GET` call also accepts `HEAD`.
    pub method: &'static str,
    /// The path template. A name in braces matches any one segment.
    pub path: &'static str,
    /// The minimum role, or `None` if the call requires no credential.
    pub role: Option<Role>,
    pub(crate) handler: Handler,
    pub(crate) grpc: Option<Rpc>,
    /// The OpenAPI operation id. A call with an empty id is omitted from the OpenAPI document.
    pub(crate) id: &'static str,
    /// The OpenAPI tag under which the operation is grouped.
    pub(crate) tag: &'static str,
    pub(crate) summary: &'static str,
    pub(crate) description: &'static str,
    /// The accepted parameters. A call without parameters ignores its query string.
    pub(crate) parameters: &'static [Parameter],
    pub(crate) body: Option<RequestBody>,
    pub(crate) responses: &'static [SuccessResponse],
    /// The schema of the body of each successful response.
    pub(crate) response_schema: SchemaFn,
    /// Error statuses to document in addition to those implied by the role, method, parameters and body.
    pub(crate) errors: &'static [u16],
    /// Heartbeats are excluded from the audit log, because they are frequent and rarely change anything.
    is_heartbeat: bool,
    is_audited_read: bool,
    is_node_local: bool,
    is_served_while_behind: bool,
    is_reviewable: bool,
    is_part_checked_by_handler: bool,
}

/// The OpenAPI description of a successful response.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SuccessResponse {
    pub(crate) status: u16,
    pub(crate) description: &'static str,
    /// The content types. The list is empty if the response has no body.
    pub(crate) content_types: &'static [&'static str],
    /// Pairs of a header name and the name of its OpenAPI component.
    pub(crate) headers: &'static [(&'static str, &'static str)],
}

/// The body of a request, as the OpenAPI document describes it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestBody {
    pub(crate) is_required: bool,
    /// The accepted content types.
    pub(crate) content_types: &'static [&'static str],
    pub(crate) schema: SchemaFn,
    /// An example in JSON.
    pub(crate) example: Option<&'static str>,
}

/// The gRPC method of a call.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rpc {
    /// The gRPC method's name as `Service/Method`, followed by any aliases that earlier releases used.
    pub(crate) names: &'static [&'static str],
    pub(crate) handler: GrpcHandler,
}

type SchemaFn = fn(&mut SchemaGenerator) -> Schema;

type GrpcHandler = for<'a> fn(GrpcRequest<'a>) -> HandlerFuture<'a>;

pub(crate) type Handler = for<'a> fn(Request<'a>) -> HandlerFuture<'a>;
type HandlerFuture<'a> = Pin<Box<dyn Future<Output = Result<Response, ApiError>> + Send + 'a>>;

/// An authorized HTTP request.
pub(crate) struct Request<'a> {
    pub(crate) context: &'a Context,
    pub(crate) caller: &'a Caller,
    pub(crate) head: &'a Parts,
    pub(crate) query: Query<'a>,
    pub(crate) body: Incoming,
    pub(crate) invocation: Invocation<'a>,
    call: &'static Call,
}

/// An authorized gRPC request.
pub(crate) struct GrpcRequest<'a> {
    pub(crate) context: &'a Context,
    pub(crate) caller: &'a Caller,
    pub(crate) head: &'a mut Parts,
    pub(crate) call: &'static Call,
    pub(crate) timeout: Option<Duration>,
    pub(crate) message: Bytes,
}

/// Declares a `GET` call of Consul's API, which has no operation in `gogate_api`.
pub(crate) const fn get(path: &'static str, role: Option<Role>, handler: Handler) -> Call {
    Call::at("GET", path, role, handler)
}

/// Declares a `PUT` call of Consul's API, which has no operation in `gogate_api`.
pub(crate) const fn put(path: &'static str, role: Option<Role>, handler: Handler) -> Call {
    Call::at("PUT", path, role, handler)
}

pub(crate) const fn json_success(status: u16, description: &'static str) -> SuccessResponse {
    success_with_content_types(status, description, &["application/json"])
}

pub(crate) const fn text_success(status: u16, description: &'static str) -> SuccessResponse {
    success_with_content_types(status, description, &["text/plain"])
}

pub(crate) const fn empty_success(status: u16, description: &'static str) -> SuccessResponse {
    success_with_content_types(status, description, &[])
}

pub(crate) const fn success_with_content_types(
    status: u16,
    description: &'static str,
    content_types: &'static [&'static str],
) -> SuccessResponse {
    SuccessResponse { status, description, content_types, headers: &[] }
}

/// Describes a required JSON body.
pub(crate) const fn json_request_body<T: JsonSchema>() -> RequestBody {
    let schema = SchemaGenerator::subschema_for::<T>;
    RequestBody { is_required: true, content_types: &["application/json"], schema, example: None }
}

fn path_segments(path: &str) -> impl Iterator<Item = &str> {
    path.trim_start_matches('/').split('/')
}

impl Call {
    pub(crate) const fn new<R: JsonSchema, const N: usize>(
        operation: Operation<R, N>,
        role: Option<Role>,
        handler: Handler,
    ) -> Self {
        Self {
            response_schema: SchemaGenerator::subschema_for::<R>,
            ..Self::at(operation.method, operation.path, role, handler)
        }
    }

    const fn at(method: &'static str, path: &'static str, role: Option<Role>, handler: Handler) -> Self {
        Self {
            method,
            path,
            role,
            handler,
            grpc: None,
            id: "",
            tag: "",
            summary: "",
            description: "",
            parameters: &[],
            body: None,
            responses: &[],
            response_schema: SchemaGenerator::subschema_for::<()>,
            errors: &[],
            is_heartbeat: false,
            is_audited_read: false,
            is_node_local: false,
            is_served_while_behind: false,
            is_reviewable: false,
            is_part_checked_by_handler: false,
        }
    }

    pub(crate) const fn named(self, tag: &'static str, id: &'static str, summary: &'static str) -> Self {
        Self { tag, id, summary, ..self }
    }

    pub(crate) const fn with_description(self, description: &'static str) -> Self {
        Self { description, ..self }
    }

    pub(crate) const fn with_parameters(self, parameters: &'static [Parameter]) -> Self {
        Self { parameters, ..self }
    }

    pub(crate) const fn with_body(self, body: RequestBody) -> Self {
        Self { body: Some(body), ..self }
    }

    pub(crate) const fn with_responses(self, responses: &'static [SuccessResponse]) -> Self {
        Self { responses, ..self }
    }

    pub(crate) const fn with_error_statuses(self, errors: &'static [u16]) -> Self {
        Self { errors, ..self }
    }

    pub(crate) const fn heartbeat(self) -> Self {
        Self { is_heartbeat: true, ..self }
    }

    /// Writes the call to the audit log although it changes nothing.
    pub(crate) const fn audited(self) -> Self {
        Self { is_audited_read: true, ..self }
    }

    /// Declares that the call concerns only this node, although its path is below `/v1/`.
    pub(crate) const fn about_this_node(self) -> Self {
        Self { is_node_local: true, ..self }
    }

    /// Lets a node serve the call before it has caught up with its cluster.
    pub(crate) const fn served_while_behind(self) -> Self {
        Self { is_served_while_behind: true, ..self }
    }

    /// Lets a caller who may only read make the call as a dry run. The handler must check the role.
    pub(crate) const fn reviewable(self) -> Self {
        Self { is_reviewable: true, ..self }
    }

    /// Admits tokens that may change only one named part of the document. The handler must check the part.
    pub(crate) const fn handler_checks_part(self) -> Self {
        Self { is_part_checked_by_handler: true, ..self }
    }

    pub(crate) const fn grpc(self, names: &'static [&'static str], handler: GrpcHandler) -> Self {
        Self { grpc: Some(Rpc { names, handler }), ..self }
    }

    pub(crate) fn matches_path(&self, path: &str) -> bool {
        let mut own = path_segments(self.path);
        let fits = |own: &str, segment: &str| own.starts_with('{') || own == segment;
        path_segments(path).all(|segment| own.next().is_some_and(|own| fits(own, segment)))
            && own.next().is_none()
    }

    /// Returns whether this is a health probe. Probes skip the `Host` check, because they reveal nothing that
    /// a malicious web page could use.
    pub(crate) fn is_health_probe(&self) -> bool {
        ["/livez", "/readyz", "/health"].contains(&self.path)
    }

    /// Returns whether the call is always written to the audit log, because it changes state or exports a
    /// backup.
    pub(crate) fn is_audited(&self) -> bool {
        let is_change = self.method != "GET" && !self.is_heartbeat && self.role.is_some();
        is_change || self.is_audited_read
    }

    /// Returns whether this call counts against the rate limit `admin.change_rate`. That applies to
    /// configuration and cluster changes, except for draining a node.
    pub(crate) fn is_rate_limited(&self) -> bool {
        self.method != "GET" && self.role >= Some(Role::Write) && self.tag != BANS_TAG && !self.is_node_local
    }

    /// Returns whether this may be a dry run by a caller who can only read. The handler must then check the role
    /// itself, because gRPC has the `dry_run` flag in the message.
    pub(crate) fn is_review(&self, caller: &Caller, head: &Parts) -> bool {
        let has_flag =
            || Query::new(head.uri.query(), self.parameters).and_then(|query| query.flag("dry_run"));
        self.is_reviewable
            && (Role::Read..Role::Write).contains(&caller.role())
            && (is_grpc(head) || has_flag() == Ok(true))
    }

    /// Returns an error if the caller's role does not permit this call.
    pub(crate) fn check_role(&self, caller: &Caller) -> Result<(), ApiError> {
        let Self { method, path, role, .. } = self;
        match role {
            _ if caller.role() == Role::Consumers && self.tag == CONSUMERS_TAG => Ok(()),
            Some(role) if !caller.role().permits(*role) => {
                Err(caller
                    .permission_denied_error(&format!("{method} {path} requires the role {}", role.word())))
            }
            // Some tokens may change only one named part of the configuration. The next arm denies them every
            // write whose handler does not check the part.
            _ if self.is_part_checked_by_handler => Ok(()),
            Some(role) if *role != Role::Read => caller.check_may_change_part(None),
            _ => Ok(()),
        }
    }

    /// Returns whether the call concerns only this node. A removed node refuses all other calls, because its
    /// cluster state is stale and the client should try another node.
    pub(crate) fn is_about_this_node(&self) -> bool {
        !self.path.starts_with("/v1/") || self.is_node_local
    }

    /// Returns whether the call is served only by a node that has caught up with its cluster. The exceptions let an
    /// operator inspect the node and repair the membership.
    pub(crate) fn needs_current_state(&self) -> bool {
        !self.is_about_this_node() && !self.is_served_while_behind
    }

    pub(crate) async fn handle(
        &'static self,
        context: &Context,
        caller: &Caller,
        head: &Parts,
        body: Incoming,
    ) -> Result<Response, ApiError> {
        let query = Query::new(head.uri.query(), self.parameters)?;
        let timeout = query.get("timeout")?.map(|_| query.timeout()).transpose()?;
        let invocation = Invocation::new(context, caller, head, timeout).with_stale(query.flag("stale")?);
        let mut invocation = invocation.with_trial(TrialOptions::from_query(&query)?);
        invocation.denies_opening |= query.flag(DENY_OPENING.name)?;
        (self.handler)(Request { context, caller, head, query, body, invocation, call: self }).await
    }
}

impl SuccessResponse {
    pub(crate) const fn with_headers(self, headers: &'static [(&'static str, &'static str)]) -> Self {
        Self { headers, ..self }
    }
}

impl<'a> Request<'a> {
    /// Returns the decoded path parameter. An id longer than [`TEXT_BYTES_MAX`] is rejected before it can reach the
    /// Raft log.
    pub(crate) fn path_parameter(&self) -> Result<Cow<'a, str>, ApiError> {
        let mut both = path_segments(self.call.path).zip(path_segments(self.head.uri.path()));
        let segment = both.find(|(own, _)| own.starts_with('{')).map(|(_, segment)| segment);
        let id = segment.and_then(decode_strict).filter(|id| (1..=TEXT_BYTES_MAX).contains(&id.len()));
        id.ok_or_else(|| {
            ApiError::Malformed(format!(
                "the id in the path is empty, badly encoded or longer than {TEXT_BYTES_MAX} bytes"
            ))
        })
    }

    pub(crate) fn is_head(&self) -> bool {
        self.head.method == Method::HEAD
    }
}

impl<'a> GrpcRequest<'a> {
    pub(crate) fn decode_message<M: Message + Default>(&self) -> Result<M, ApiError> {
        M::decode(self.message.clone())
            .map_err(|error| ApiError::Malformed(format!("the message cannot be read: {error}")))
    }

    pub(crate) fn into_invocation(self) -> Invocation<'a> {
        Invocation::new(self.context, self.caller, self.head, self.timeout)
    }

    /// Converts this gRPC request to a handler's input for the resource `id`. The id is inserted into the
    /// equivalent HTTP path, because the audit log and idempotency keys identify a resource by its path.
    pub(crate) fn invocation_for_resource(self, id: &str) -> Result<Invocation<'a>, ApiError> {
        let malformed =
            || ApiError::Malformed(format!("the id is empty or longer than {TEXT_BYTES_MAX} bytes"));
        if !(1..=TEXT_BYTES_MAX).contains(&id.len()) {
            return Err(malformed());
        }
        if let Some(variable) = path_segments(self.call.path).find(|segment| segment.starts_with('{')) {
            let path = self.call.path.replace(variable, &gogate_client::encode(id));
            self.head.uri = path.parse().map_err(|_| malformed())?;
        }
        Ok(self.into_invocation())
    }
}
