//! A call of the admin API: what the table says of it, and what its handler gets.
//!
//! Neighbours: `calls` has the table; `openapi` describes it; the router checks the role before a handler runs.

use std::{borrow::Cow, pin::Pin};

use http::{Method, request::Parts};

use super::{
    auth::Caller,
    body::Incoming,
    context::Context,
    error::ApiError,
    grpc::Rpc,
    query::{Parameter, Query, decode},
    response::Response,
};
use crate::{config::tokens::Role, control::watch::Form};

/// Bytes of an id, a name, a tag, a key or a value of the metadata.
pub(super) const TEXT_MAX: usize = 255;

/// A call that there is.
#[derive(Debug)]
pub struct Call {
    /// Its method; a `GET` may be a `HEAD` too.
    pub method: &'static str,
    /// Its path, with a name in braces for any segment.
    pub path: &'static str,
    /// The least role that it requires; none: no credential.
    pub role: Option<Role>,
    pub(super) handler: Handler,
    pub(super) grpc: Option<Rpc>,
    /// The id of the operation in the OpenAPI document; empty: it is not there.
    pub(super) id: &'static str,
    /// Under which heading it stands there.
    pub(super) tag: &'static str,
    pub(super) summary: &'static str,
    pub(super) description: &'static str,
    /// None: it ignores its query.
    pub(super) parameters: &'static [Parameter],
    /// Among the request bodies of the document.
    pub(super) body: Option<&'static str>,
    pub(super) responses: &'static [Success],
    /// The statuses of errors, beside those that follow from the rest of the row.
    pub(super) errors: &'static [u16],
    /// Whether it is sent again and again, and mostly changes nothing.
    is_heartbeat: bool,
}

/// A response that is no error, as the OpenAPI document has it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Success {
    pub(super) status: u16,
    pub(super) description: &'static str,
    /// Content types; none: it has no body.
    pub(super) kinds: &'static [&'static str],
    /// A JSON Schema, or `Name` or `[Name]` of one that is in the document.
    pub(super) schema: &'static str,
    /// Each header, and its name in the document.
    pub(super) headers: &'static [(&'static str, &'static str)],
}

pub(super) type Handler = for<'a> fn(Request<'a>) -> Handled<'a>;
type Handled<'a> = Pin<Box<dyn Future<Output = Result<Response, ApiError>> + Send + 'a>>;

/// What a handler gets.
pub(super) struct Request<'a> {
    pub(super) context: &'a Context,
    pub(super) caller: &'a Caller,
    pub(super) head: &'a Parts,
    pub(super) query: Query<'a>,
    pub(super) body: Incoming,
    call: &'static Call,
}

pub(super) const fn get(path: &'static str, role: Option<Role>, handler: Handler) -> Call {
    Call::new("GET", path, role, handler)
}

pub(super) const fn post(path: &'static str, role: Option<Role>, handler: Handler) -> Call {
    Call::new("POST", path, role, handler)
}

pub(super) const fn put(path: &'static str, role: Option<Role>, handler: Handler) -> Call {
    Call::new("PUT", path, role, handler)
}

pub(super) const fn patch(path: &'static str, role: Option<Role>, handler: Handler) -> Call {
    Call::new("PATCH", path, role, handler)
}

pub(super) const fn delete(path: &'static str, role: Option<Role>, handler: Handler) -> Call {
    Call::new("DELETE", path, role, handler)
}

pub(super) const fn json(status: u16, description: &'static str, schema: &'static str) -> Success {
    content(status, description, &["application/json"], schema)
}

pub(super) const fn plain(status: u16, description: &'static str) -> Success {
    content(status, description, &["text/plain"], r#"{ "type": "string" }"#)
}

pub(super) const fn empty(status: u16, description: &'static str) -> Success {
    content(status, description, &[], "")
}

pub(super) const fn content(
    status: u16,
    description: &'static str,
    kinds: &'static [&'static str],
    schema: &'static str,
) -> Success {
    Success { status, description, kinds, schema, headers: &[] }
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

    pub(super) const fn named(self, tag: &'static str, id: &'static str, summary: &'static str) -> Self {
        Self { tag, id, summary, ..self }
    }

    pub(super) const fn described(self, description: &'static str) -> Self {
        Self { description, ..self }
    }

    pub(super) const fn takes(self, parameters: &'static [Parameter]) -> Self {
        Self { parameters, ..self }
    }

    pub(super) const fn with_body(self, body: &'static str) -> Self {
        Self { body: Some(body), ..self }
    }

    pub(super) const fn responds(self, responses: &'static [Success]) -> Self {
        Self { responses, ..self }
    }

    pub(super) const fn fails(self, errors: &'static [u16]) -> Self {
        Self { errors, ..self }
    }

    pub(super) const fn heartbeat(self) -> Self {
        Self { is_heartbeat: true, ..self }
    }

    pub(super) const fn grpc(self, rpc: Rpc) -> Self {
        Self { grpc: Some(rpc), ..self }
    }

    /// What stands in braces in the path, with them.
    pub(super) fn variable(&self) -> Option<&'static str> {
        segments(self.path).find(|segment| segment.starts_with('{'))
    }

    pub(super) fn is_at(&self, path: &str) -> bool {
        let mut own = segments(self.path);
        let fits = |own: &str, segment: &str| own.starts_with('{') || own == segment;
        segments(path).all(|segment| own.next().is_some_and(|own| fits(own, segment))) && own.next().is_none()
    }

    /// Whether it may come by any name of this node: probes tell nothing that another page could use.
    pub(super) fn is_probe(&self) -> bool {
        ["/livez", "/readyz", "/health"].contains(&self.path)
    }

    /// Whether it is worth a line in the audit log: it changes something, or hands everything out.
    pub(super) fn is_audited(&self) -> bool {
        let is_change = self.method != "GET" && !self.is_heartbeat;
        is_change || self.path == "/v1/cluster/backup"
    }

    /// Whether a caller may make it so many times a second only: it is read, compiled or agreed on by all nodes.
    /// A node can always be drained.
    pub(super) fn is_rate_limited(&self) -> bool {
        self.method != "GET" && self.role >= Some(Role::Write) && self.path != "/v1/node/drain"
    }

    /// Refuses a caller whose role does not cover it.
    pub(super) fn check_role(&self, caller: &Caller) -> Result<(), ApiError> {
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
    pub(super) fn is_about_this_node(&self) -> bool {
        !self.path.starts_with("/v1/") || self.path == "/v1/node/drain"
    }

    pub(super) async fn handle(
        &'static self,
        context: &Context,
        caller: &Caller,
        head: &Parts,
        body: Incoming,
    ) -> Result<Response, ApiError> {
        let query = Query::new(head.uri.query(), self.parameters)?;
        (self.handler)(Request { context, caller, head, query, body, call: self }).await
    }
}

// === impl Success ===

impl Success {
    pub(super) const fn with(self, headers: &'static [(&'static str, &'static str)]) -> Self {
        Self { headers, ..self }
    }
}

// === impl Request ===

impl<'a> Request<'a> {
    /// What stands for the name in braces in the path. A longer one than any instance can have is refused before it
    /// reaches the log.
    pub(super) fn id(&self) -> Result<Cow<'a, str>, ApiError> {
        let mut both = segments(self.call.path).zip(segments(self.head.uri.path()));
        let segment = both.find(|(own, _)| own.starts_with('{')).map(|(_, segment)| segment);
        let id = segment.and_then(decode).filter(|id| (1..=TEXT_MAX).contains(&id.len()));
        id.ok_or_else(|| {
            ApiError::Malformed(format!(
                "the id in the path is empty, badly encoded or longer than {TEXT_MAX} bytes"
            ))
        })
    }

    pub(super) fn is_head(&self) -> bool {
        self.head.method == Method::HEAD
    }

    /// How the response is to be written.
    pub(super) fn form(&self) -> Form {
        self.head.extensions.get().copied().unwrap_or_default()
    }
}
