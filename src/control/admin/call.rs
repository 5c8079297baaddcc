//! An entry in the table of calls, and the requests that its HTTP and gRPC handlers receive.

use std::{borrow::Cow, pin::Pin, time::Duration};

use bytes::Bytes;
use http::{Method, request::Parts};
use prost::Message;
use schemars::{JsonSchema, Schema, SchemaGenerator};

use super::{
    body::Incoming,
    context::Context,
    error::ApiError,
    invocation::Invocation,
    query::{Parameter, Query},
    response::Response,
    server::auth::Caller,
};
use crate::{config::percent::decode_strict, config::tokens::Role};

/// Bytes of an id, a name, a tag, a key or a value of the metadata.
pub(crate) const TEXT_MAX: usize = 255;

/// A call that there is.
#[derive(Debug)]
pub struct Call {
    /// Its method; a `GET` may be a `HEAD` too.
    pub method: &'static str,
    /// Its path, with a name in braces for any segment.
    pub path: &'static str,
    /// The least role that it requires; none: no credential.
    pub role: Option<Role>,
    pub(crate) handler: Handler,
    pub(crate) grpc: Option<Rpc>,
    /// The id of the operation in the OpenAPI document; empty: it is not there.
    pub(crate) id: &'static str,
    /// Under which heading it stands there.
    pub(crate) tag: &'static str,
    pub(crate) summary: &'static str,
    pub(crate) description: &'static str,
    /// None: it ignores its query.
    pub(crate) parameters: &'static [Parameter],
    pub(crate) body: Option<RequestBody>,
    pub(crate) responses: &'static [Success],
    /// The statuses of errors, beside those that follow from the rest of the row.
    pub(crate) errors: &'static [u16],
    /// Whether it is sent again and again, and mostly changes nothing.
    is_heartbeat: bool,
}

/// A response that is no error, as the OpenAPI document has it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Success {
    pub(crate) status: u16,
    pub(crate) description: &'static str,
    /// Content types; none: it has no body.
    pub(crate) kinds: &'static [&'static str],
    pub(crate) schema: SchemaOf,
    /// Each header, and its name in the document.
    pub(crate) headers: &'static [(&'static str, &'static str)],
}

/// The body of a request, as the OpenAPI document describes it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestBody {
    pub(crate) is_required: bool,
    /// The accepted content types.
    pub(crate) kinds: &'static [&'static str],
    pub(crate) schema: SchemaOf,
    /// An example in JSON.
    pub(crate) example: Option<&'static str>,
}

/// The gRPC method of a call.
#[derive(Debug)]
pub(crate) struct Rpc {
    /// The name as `Service/Method`, followed by any names from earlier releases.
    pub(crate) names: &'static [&'static str],
    pub(crate) handler: GrpcHandler,
}

type SchemaOf = fn(&mut SchemaGenerator) -> Schema;

type GrpcHandler = for<'a> fn(GrpcRequest<'a>) -> Handled<'a>;

pub(crate) type Handler = for<'a> fn(Request<'a>) -> Handled<'a>;
type Handled<'a> = Pin<Box<dyn Future<Output = Result<Response, ApiError>> + Send + 'a>>;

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

pub(crate) const fn get(path: &'static str, role: Option<Role>, handler: Handler) -> Call {
    Call::new("GET", path, role, handler)
}

pub(crate) const fn post(path: &'static str, role: Option<Role>, handler: Handler) -> Call {
    Call::new("POST", path, role, handler)
}

pub(crate) const fn put(path: &'static str, role: Option<Role>, handler: Handler) -> Call {
    Call::new("PUT", path, role, handler)
}

pub(crate) const fn patch(path: &'static str, role: Option<Role>, handler: Handler) -> Call {
    Call::new("PATCH", path, role, handler)
}

pub(crate) const fn delete(path: &'static str, role: Option<Role>, handler: Handler) -> Call {
    Call::new("DELETE", path, role, handler)
}

pub(crate) const fn json<T: JsonSchema>(status: u16, description: &'static str) -> Success {
    content::<T>(status, description, &["application/json"])
}

pub(crate) const fn plain(status: u16, description: &'static str) -> Success {
    content::<String>(status, description, &["text/plain"])
}

pub(crate) const fn empty(status: u16, description: &'static str) -> Success {
    content::<()>(status, description, &[])
}

pub(crate) const fn content<T: JsonSchema>(
    status: u16,
    description: &'static str,
    kinds: &'static [&'static str],
) -> Success {
    Success { status, description, kinds, schema: SchemaGenerator::subschema_for::<T>, headers: &[] }
}

/// Describes a required JSON body.
pub(crate) const fn body<T: JsonSchema>() -> RequestBody {
    let schema = SchemaGenerator::subschema_for::<T>;
    RequestBody { is_required: true, kinds: &["application/json"], schema, example: None }
}

fn segments(path: &str) -> impl Iterator<Item = &str> {
    path.trim_start_matches('/').split('/')
}

// === impl Call ===

impl Call {
    const fn new(method: &'static str, path: &'static str, role: Option<Role>, handler: Handler) -> Self {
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
            errors: &[],
            is_heartbeat: false,
        }
    }

    pub(crate) const fn named(self, tag: &'static str, id: &'static str, summary: &'static str) -> Self {
        Self { tag, id, summary, ..self }
    }

    pub(crate) const fn described(self, description: &'static str) -> Self {
        Self { description, ..self }
    }

    pub(crate) const fn takes(self, parameters: &'static [Parameter]) -> Self {
        Self { parameters, ..self }
    }

    pub(crate) const fn with_body(self, body: RequestBody) -> Self {
        Self { body: Some(body), ..self }
    }

    pub(crate) const fn responds(self, responses: &'static [Success]) -> Self {
        Self { responses, ..self }
    }

    pub(crate) const fn fails(self, errors: &'static [u16]) -> Self {
        Self { errors, ..self }
    }

    pub(crate) const fn heartbeat(self) -> Self {
        Self { is_heartbeat: true, ..self }
    }

    pub(crate) const fn grpc(self, names: &'static [&'static str], handler: GrpcHandler) -> Self {
        Self { grpc: Some(Rpc { names, handler }), ..self }
    }

    pub(crate) fn is_at(&self, path: &str) -> bool {
        let mut own = segments(self.path);
        let fits = |own: &str, segment: &str| own.starts_with('{') || own == segment;
        segments(path).all(|segment| own.next().is_some_and(|own| fits(own, segment))) && own.next().is_none()
    }

    /// Whether it may come by any name of this node: probes tell nothing that another page could use.
    pub(crate) fn is_probe(&self) -> bool {
        ["/livez", "/readyz", "/health"].contains(&self.path)
    }

    /// Whether it is worth a line in the audit log: it changes something, or hands everything out.
    pub(crate) fn is_audited(&self) -> bool {
        let is_change = self.method != "GET" && !self.is_heartbeat;
        is_change || self.path == "/v1/cluster/backup"
    }

    /// Whether a caller may make it so many times a second only: it is read, compiled or agreed on by all nodes.
    /// A node can always be drained.
    pub(crate) fn is_rate_limited(&self) -> bool {
        self.method != "GET" && self.role >= Some(Role::Write) && self.path != "/v1/node/drain"
    }

    /// Refuses a caller whose role does not cover it.
    pub(crate) fn check_role(&self, caller: &Caller) -> Result<(), ApiError> {
        let Self { method, path, role, .. } = self;
        match role {
            Some(role) if caller.role() < *role => {
                Err(caller.refusal(&format!("{method} {path} requires the role {}", role.word())))
            }
            // These two check which part it is. So a new call is closed to tokens of a part.
            _ if ["/v1/config/parts/{part}", "/v1/config/rollback"].contains(path) => Ok(()),
            Some(role) if *role > Role::Read => caller.check_part(None),
            _ => Ok(()),
        }
    }

    /// Whether a node that was removed from its cluster still takes it. What it knows of the cluster is old, and gets
    /// older: a client that has more addresses goes on to the next.
    pub(crate) fn is_about_this_node(&self) -> bool {
        !self.path.starts_with("/v1/") || self.path == "/v1/node/drain"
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
        (self.handler)(Request { context, caller, head, query, body, invocation, call: self }).await
    }
}

// === impl Success ===

impl Success {
    pub(crate) const fn with(self, headers: &'static [(&'static str, &'static str)]) -> Self {
        Self { headers, ..self }
    }
}

// === impl Request ===

impl<'a> Request<'a> {
    /// What stands for the name in braces in the path. A longer one than any instance can have is refused before it
    /// reaches the log.
    pub(crate) fn id(&self) -> Result<Cow<'a, str>, ApiError> {
        let mut both = segments(self.call.path).zip(segments(self.head.uri.path()));
        let segment = both.find(|(own, _)| own.starts_with('{')).map(|(_, segment)| segment);
        let id = segment.and_then(decode_strict).filter(|id| (1..=TEXT_MAX).contains(&id.len()));
        id.ok_or_else(|| {
            ApiError::Malformed(format!(
                "the id in the path is empty, badly encoded or longer than {TEXT_MAX} bytes"
            ))
        })
    }

    pub(crate) fn is_head(&self) -> bool {
        self.head.method == Method::HEAD
    }
}

// === impl GrpcRequest ===

impl<'a> GrpcRequest<'a> {
    pub(crate) fn message<M: Message + Default>(&self) -> Result<M, ApiError> {
        M::decode(self.message.clone())
            .map_err(|error| ApiError::Malformed(format!("the message cannot be read: {error}")))
    }

    pub(crate) fn invocation(self) -> Invocation<'a> {
        Invocation::new(self.context, self.caller, self.head, self.timeout)
    }

    /// Returns the invocation of a call on the resource `id`. The id is inserted into the path, because the audit log and
    /// idempotency keys identify a resource by its path.
    pub(crate) fn invocation_on(self, id: &str) -> Result<Invocation<'a>, ApiError> {
        let malformed = || ApiError::Malformed(format!("the id is empty or longer than {TEXT_MAX} bytes"));
        if !(1..=TEXT_MAX).contains(&id.len()) {
            return Err(malformed());
        }
        if let Some(variable) = segments(self.call.path).find(|segment| segment.starts_with('{')) {
            let path = self.call.path.replace(variable, &gogate_client::encode(id));
            self.head.uri = path.parse().map_err(|_| malformed())?;
        }
        Ok(self.invocation())
    }
}
