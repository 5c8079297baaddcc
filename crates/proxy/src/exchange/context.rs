//! Per-request state that is collected along the pipeline and needed to build the response.

use std::{num::NonZeroU16, rc::Rc, sync::Arc};

use gogate_http::{
    head::{
        alt_svc, grpc,
        headers::{self, ClientFields, RequestId},
    },
    worker::html::prefers_html,
};
use http::{HeaderMap, HeaderValue, StatusCode, request::Parts};

use super::{
    body::grpc_web::GrpcWeb,
    client::Client,
    lookup::find_route::request_host,
    record::{Record, redirect_loops::UrlHash, request_summary::Target},
};
use crate::{
    policy::{ResponsePolicies, ShareEdits},
    routing::view::View,
};

#[derive(Debug)]
pub(crate) struct RequestContext {
    pub(super) request_id: RequestId,
    pub(super) record: Record,
    /// The port to announce in `Alt-Svc`, if the listener serves HTTP/3.
    pub(super) http3_port: Option<NonZeroU16>,
    pub(super) is_grpc: bool,
    /// The gRPC-Web encoding, if the client uses gRPC-Web.
    pub(super) web: Option<GrpcWeb>,
    /// Whether errors should be rendered as HTML for a browser.
    pub(super) prefers_html: bool,
    /// Whether errors need the member that the SDKs of language models display.
    pub(super) is_for_model: bool,
    /// The request's policy state, or `None` if the route has no policies.
    pub(super) policies: Option<Box<ResponsePolicies>>,
    /// The header edits of the selected share of a traffic split.
    pub(super) share_edits: Option<Arc<ShareEdits>>,
    /// The requested URL, if the request's head was freed and the response is or may be a redirect.
    pub(super) url: Option<UrlHash>,
}

impl RequestContext {
    /// Sets the forwarding headers of a request that has no route, so that they describe the URL that the client has requested.
    pub(super) fn set_forwarding_headers(&mut self, client: &Client, view: &View, parts: &mut Parts) {
        let (host, trusted_proxies) = (request_host(parts), &view.table.routing.trusted_proxies);
        let is_proxied = view.table.is_trusted_proxy(client.address);
        let vouched = is_proxied.then(|| self.record.client_address(&parts.headers, trusted_proxies));
        let fields = ClientFields { peer: &client.peer, request_id: &self.request_id, host: host.as_ref() };
        headers::prepare_request(&mut parts.headers, fields, vouched);
    }

    pub(super) fn new(client: &Rc<Client>, view: &View, parts: &Parts) -> Self {
        let worker = &client.worker;
        let started = worker.deadlines.now();
        let request_id = match &worker.spans {
            Some(spans) => RequestId::with_trace(&parts.headers, || worker.random(), |id| spans.samples(id)),
            None => RequestId::without_trace(&parts.headers, || worker.random()),
        };
        let is_grpc = grpc::is_grpc_request(parts);
        let record = Record::new(client, view, started, parts, &request_id, is_grpc);
        Self {
            request_id,
            record,
            http3_port: if client.listener.serves_http3.get() {
                alt_svc::client_port(&parts.headers)
            } else {
                None
            },
            is_grpc,
            web: None,
            prefers_html: prefers_html(&parts.headers),
            is_for_model: false,
            policies: None,
            share_edits: None,
            url: None,
        }
    }

    pub(super) fn request_id(&self) -> &HeaderValue {
        &self.request_id.id
    }

    pub(super) fn set_request_id(&mut self, id: HeaderValue) {
        self.record.set_request_id(&id);
        self.request_id.id = id;
    }

    /// Converts a gRPC-Web request into a gRPC call. Other requests are not changed.
    pub(super) fn translate_grpc_web(&mut self, headers: &mut HeaderMap) {
        if let Some(web) = GrpcWeb::translate_request(headers) {
            (self.web, self.is_grpc) = (Some(web), true);
            self.record.mark_grpc();
        }
    }

    pub(super) fn mark_for_failure_log(&mut self, target: Target<'_>, status: StatusCode) {
        self.record.mark_for_failure_log(&self.request_id.id, target, status);
    }
}
