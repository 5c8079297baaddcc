//! The interface of route actions that respond without a service.

use bytes::Bytes;
use gogate_http::{
    framing::local_body::{LocalBody, LocalResponse},
    worker::error::ProxyError,
};
use http::{HeaderMap, HeaderValue, Response, StatusCode, Uri, header};

/// A request that has passed the policies of its route.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ActionRequest<'a> {
    pub(crate) headers: &'a HeaderMap,
    /// The target after rewriting, with a normalized path.
    pub(crate) uri: &'a Uri,
    /// The scheme of the client's connection, or the scheme that a trusted proxy reports.
    pub(crate) scheme: &'a str,
}

pub(crate) trait LocalAction: std::fmt::Debug + Send + Sync {
    /// Generates the response. This must have no side effects, because the `explain` dry run also calls it.
    fn respond(&self, request: &ActionRequest<'_>) -> Result<LocalResponse, ProxyError>;

    /// Returns whether this action is a redirect. `explain` shows `Location` only for redirects, because the
    /// headers of other actions may contain secrets.
    fn is_redirect(&self) -> bool {
        false
    }
}

pub(crate) fn empty_response(status: StatusCode) -> LocalResponse {
    let mut response = Response::new(LocalBody::Full(Bytes::new()));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_LENGTH, HeaderValue::from_static("0"));
    response
}

/// An action that rejects every request. It replaces the action of a route whose configuration cannot be used
/// on this node.
#[derive(Debug)]
pub(super) struct UnavailableAction;

impl LocalAction for UnavailableAction {
    fn respond(&self, _: &ActionRequest<'_>) -> Result<LocalResponse, ProxyError> {
        Err(ProxyError::PartUnavailable)
    }
}
