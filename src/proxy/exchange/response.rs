//! How a client is responded to, whoever has the response.
//!
//! Job: turn what an exchange came to into a head and a body: an endpoint's, the route's own, or a failure in the words
//! that the client understands. Invariant: a route's policies finish every head. Neighbours: `exchange` calls,
//! `worker::error` words failures, `http1` and `http2` write what is made here.

use std::rc::Rc;

use http::{HeaderValue, Response, StatusCode, header, request, response};

use crate::proxy::{
    exchange::{
        client::Client,
        context::RequestContext,
        forward::UpstreamExchange,
        record::Target,
        response_body::ResponseBody,
        upgrade::{self, Opened, Tunnel},
        upload::Upload,
    },
    framing::{
        field_lines::FieldLines,
        local_body::{LocalBody, LocalResponse},
    },
    head::headers::{self, X_REQUEST_ID},
    upstream::connection::Connection,
    worker::{
        deadline::Limit,
        error::{Blame, ProxyError},
    },
};

/// What a client is told, and what follows it instead of HTTP.
pub(crate) type Responded = (Response<Box<ResponseBody>>, Option<Box<Tunnel>>);

/// What a request came to.
pub(super) enum Outcome {
    Endpoint(EndpointResponse),
    /// Another protocol follows this head.
    Upgraded(response::Parts, Opened),
    /// The route's own, or a policy's.
    Local(LocalResponse),
}

/// An endpoint's response, its body still to come.
pub(super) struct EndpointResponse {
    pub(super) head: response::Parts,
    pub(super) exchange: UpstreamExchange,
    /// How long the body may stand still.
    pub(super) limit: Limit,
    /// What the client still sends.
    pub(super) upload: Option<Rc<Upload>>,
}

fn is_event_stream(head: &response::Parts) -> bool {
    head.headers.get(header::CONTENT_TYPE).is_some_and(|kind| headers::is_event_stream(kind.as_bytes()))
}

// === impl Outcome ===

impl Outcome {
    pub(super) fn status(&self) -> StatusCode {
        match self {
            Self::Endpoint(endpoint) => endpoint.head.status,
            Self::Upgraded(head, _) => head.status,
            Self::Local(response) => response.status(),
        }
    }
}

// === impl RequestContext ===

impl RequestContext {
    /// Ends the exchange with a response. `request`: what failed, if nobody has said so yet.
    pub(super) fn respond(
        self,
        client: &Rc<Client>,
        outcome: Result<Outcome, ProxyError>,
        request: &request::Parts,
    ) -> Responded {
        let mut close = client.is_leaving();
        let mut response = match outcome {
            Ok(Outcome::Endpoint(endpoint)) => {
                // What follows on the client's connection is not known to be a request.
                close |= endpoint.upload.as_ref().is_some_and(|upload| !upload.is_read());
                self.pass_on(client, endpoint)
            }
            Ok(Outcome::Upgraded(head, opened)) => return self.switch_protocols(client, head, opened),
            Ok(Outcome::Local(response)) => self.respond_by_route(client, response),
            Err(error) => self.refuse(client, &error, request),
        };
        if close {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        (response, None)
    }

    fn pass_on(mut self, client: &Rc<Client>, endpoint: EndpointResponse) -> Response<Box<ResponseBody>> {
        let EndpointResponse { mut head, mut exchange, limit, upload } = endpoint;
        let mut lines = exchange.pooled.connection().and_then(Connection::take_lines);
        self.finish_endpoints_head(&mut head, lines.as_mut());
        let web = self.web.take().filter(|web| web.respond(&mut head.headers));
        let length = exchange.pooled.data_left();
        if length.is_none() && is_event_stream(&head) {
            self.record.begin_stream();
        }
        // The messages of a gRPC call are compressed one by one, if at all.
        let compressor = match &self.policies {
            Some(policies) if length != Some(0) && !self.is_grpc => {
                policies.compress(head.status, &mut head.headers, length)
            }
            _ => None,
        };
        let mut body = ResponseBody::endpoint(exchange, limit, upload, client, self).for_browser(web);
        body.lines = lines;
        if let Some(compressor) = compressor {
            body = body.compressed(compressor);
        }
        Response::from_parts(head, body)
    }

    fn switch_protocols(
        mut self,
        client: &Rc<Client>,
        mut head: response::Parts,
        opened: Opened,
    ) -> Responded {
        self.finish_endpoints_head(&mut head, None);
        upgrade::grant(&mut head.headers, &opened);
        self.record.begin_stream();
        let tunnel = Tunnel { opened, record: self.record, policies: self.policies };
        (Response::from_parts(head, ResponseBody::empty(client)), Some(Box::new(tunnel)))
    }

    fn finish_endpoints_head(&mut self, head: &mut response::Parts, lines: Option<&mut FieldLines>) {
        self.record.responded(head.status);
        self.record.grpc_said(&head.headers);
        match lines {
            Some(lines) => headers::prepare_response_in_lines(&mut head.headers, lines),
            None => headers::prepare_response(&mut head.headers, head.version),
        }
        if head.status == StatusCode::NO_CONTENT {
            // RFC 9110, section 8.6. Over HTTP/2, some clients take it for a promise that is not kept.
            head.headers.remove(header::CONTENT_LENGTH);
        }
        if head.status.is_server_error() {
            // `gogate failures` finds the request by it.
            head.headers.entry(X_REQUEST_ID).or_insert_with(|| self.id().clone());
        }
        if let Some(policies) = &self.policies {
            policies.finish(&mut head.headers);
        }
    }

    fn respond_by_route(
        mut self,
        client: &Rc<Client>,
        mut response: LocalResponse,
    ) -> Response<Box<ResponseBody>> {
        self.record.responded_by_route(response.status());
        response.headers_mut().entry(X_REQUEST_ID).or_insert_with(|| self.id().clone());
        self.respond_ourselves(client, response)
    }

    /// The request is refused or has failed, whoever words the response.
    pub(super) fn count_failure(&mut self, client: &Client, error: &ProxyError, request: &request::Parts) {
        let row = error.row();
        self.record.failed(&row);
        let host = request.headers.get(header::HOST).and_then(|host| host.to_str().ok());
        let host = host.or_else(|| request.uri.host()).unwrap_or_default();
        self.note_failure(Target { host, path: request.uri.path() }, row.status);
        client.worker.metrics.reject(row.reason);
        if row.blame == Blame::Upstream {
            tracing::debug!(reason = row.reason, service = %self.record.metrics.names().1, "request failed");
        }
    }

    fn refuse(
        mut self,
        client: &Rc<Client>,
        error: &ProxyError,
        request: &request::Parts,
    ) -> Response<Box<ResponseBody>> {
        self.count_failure(client, error, request);
        let mut response = if self.is_grpc {
            error.grpc_response(self.id()).map(LocalBody::Full)
        } else if self.wants_page {
            let mut page = error.page(self.id()).map(LocalBody::Full);
            if let Some(policies) = &self.policies {
                policies.put_page(&mut page, error, self.id());
            }
            page
        } else {
            error.response(self.id()).map(LocalBody::Full)
        };
        self.record.grpc_said(response.headers());
        if let Some(web) = self.web.take() {
            web.respond(response.headers_mut());
        }
        self.respond_ourselves(client, response)
    }

    fn respond_ourselves(
        self,
        client: &Rc<Client>,
        mut response: LocalResponse,
    ) -> Response<Box<ResponseBody>> {
        if let Some(policies) = &self.policies {
            policies.finish(response.headers_mut());
        }
        response.map(|body| ResponseBody::local(body, client, self))
    }
}
