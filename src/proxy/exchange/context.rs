//! What is known of a request from its head to its response.
//!
//! Job: [`RequestContext`] has what phases find out and the response depends on. Neighbours: `exchange` makes one for
//! each request, `response` ends with it, `record` reports.

use std::rc::Rc;

use http::{HeaderMap, HeaderValue, StatusCode, request::Parts};

use crate::proxy::{
    exchange::{
        client::Client,
        grpc_web::GrpcWeb,
        record::{Record, Target},
    },
    head::{grpc, headers::RequestId},
    policy::ResponsePolicies,
    routing::view::View,
    worker::html::wants_page,
};

/// A request under way.
#[derive(Debug)]
pub(crate) struct RequestContext {
    pub(super) request_id: RequestId,
    pub(super) record: Record,
    /// It is a gRPC call.
    pub(super) is_grpc: bool,
    /// The call came by gRPC-Web.
    pub(super) web: Option<GrpcWeb>,
    /// Somebody reads the response in a browser.
    pub(super) wants_page: bool,
    /// None: the route has no policies.
    pub(super) policies: Option<Box<ResponsePolicies>>,
}

// === impl RequestContext ===

impl RequestContext {
    /// A request whose head is here.
    pub(super) fn new(client: &Rc<Client>, view: &View, parts: &Parts) -> Self {
        let worker = &client.worker;
        let started = worker.deadlines.now();
        let request_id = match &worker.spans {
            Some(spans) => RequestId::of(&parts.headers, || worker.random(), |id| spans.samples(id)),
            None => RequestId::without_trace(&parts.headers, || worker.random()),
        };
        let is_grpc = grpc::is_call(parts);
        let record = Record::begin(client, view, started, parts, &request_id, is_grpc);
        Self {
            request_id,
            record,
            is_grpc,
            web: None,
            wants_page: wants_page(&parts.headers),
            policies: None,
        }
    }

    /// What the request is called.
    pub(super) fn id(&self) -> &HeaderValue {
        &self.request_id.id
    }

    pub(super) fn rename(&mut self, id: HeaderValue) {
        self.record.renamed(&id);
        self.request_id.id = id;
    }

    /// Makes a call that came by gRPC-Web a call like any other; what is none stays as it is.
    pub(super) fn translate_grpc_web(&mut self, headers: &mut HeaderMap) {
        if let Some(web) = GrpcWeb::of(headers) {
            (self.web, self.is_grpc) = (Some(web), true);
            self.record.mark_grpc();
        }
    }

    /// The request will be among the worker's failures.
    pub(super) fn note_failure(&mut self, target: Target<'_>, status: StatusCode) {
        self.record.note_failure(&self.request_id.id, target, status);
    }
}
