//! Builds the client's response from an endpoint's response, a cached or locally generated response, or an error.
//!
//! The route's response policies are applied in all cases.

use std::rc::Rc;

use gogate_http::{
    framing::{
        field_lines::FieldLines,
        local_body::{LocalBody, LocalResponse},
    },
    head::{
        alt_svc,
        cache_control::cancel_lifetime,
        grpc,
        headers::{self, X_REQUEST_ID},
    },
    worker::{
        deadline::TimeLimit,
        error::{ErrorOrigin, ProxyError},
    },
};
use http::{HeaderMap, HeaderValue, Response, StatusCode, header, request, response};

use crate::{
    exchange::{
        caching::fill::FillReader,
        client::Client,
        context::RequestContext,
        forward::UpstreamExchange,
        record::Target,
        response_body::ResponseBody,
        upgrade::{self, Tunnel, UpgradedConnection},
        upload::Upload,
    },
    upstream::connection::Connection,
};

/// The response for the client, and the tunnel that follows it after an upgrade.
pub(crate) type ClientResponse = (Response<Box<ResponseBody>>, Option<Box<Tunnel>>);

/// The result of a request that did not fail.
pub(super) enum Outcome {
    Endpoint(EndpointResponse),
    /// An endpoint's response whose body is being read into the cache.
    Filling(response::Parts, Box<FillReader>),
    Cached(LocalResponse),
    /// The endpoint has switched to another protocol.
    Upgraded(response::Parts, UpgradedConnection),
    /// A route action or a policy has generated the response.
    Local(LocalResponse),
    /// The response of a `files` route, which may be compressed.
    File(LocalResponse),
}

/// An endpoint's response whose body has not been read yet.
pub(super) struct EndpointResponse {
    pub(super) head: response::Parts,
    pub(super) exchange: UpstreamExchange,
    /// The idle timeout and deadline for the response body.
    pub(super) limit: TimeLimit,
    /// The request body, which the client may still be sending.
    pub(super) upload: Option<Rc<Upload>>,
}

fn is_event_stream(head: &response::Parts) -> bool {
    head.headers.get(header::CONTENT_TYPE).is_some_and(|kind| headers::is_event_stream(kind.as_bytes()))
}

impl Outcome {
    pub(super) fn headers_mut(&mut self) -> &mut HeaderMap {
        match self {
            Self::Endpoint(endpoint) => &mut endpoint.head.headers,
            Self::Upgraded(head, _) | Self::Filling(head, _) => &mut head.headers,
            Self::Cached(response) | Self::Local(response) | Self::File(response) => response.headers_mut(),
        }
    }

    pub(super) fn status(&self) -> StatusCode {
        match self {
            Self::Endpoint(endpoint) => endpoint.head.status,
            Self::Upgraded(head, _) | Self::Filling(head, _) => head.status,
            Self::Cached(response) | Self::Local(response) | Self::File(response) => response.status(),
        }
    }
}

impl RequestContext {
    /// Turns the outcome into a response. `request` supplies the host and path for the list of recent
    /// failures.
    pub(super) fn respond(
        self,
        client: &Rc<Client>,
        outcome: Result<Outcome, ProxyError>,
        request: &request::Parts,
    ) -> ClientResponse {
        let mut close = client.should_close();
        let log = self.record.log_fields().cloned();
        let mut response = match outcome {
            Ok(Outcome::Endpoint(endpoint)) => {
                // The connection cannot be reused while part of the request body is unread.
                close |= endpoint.upload.as_ref().is_some_and(|upload| !upload.is_fully_read());
                self.respond_from_endpoint(client, endpoint)
            }
            Ok(Outcome::Filling(head, body)) => self.respond_while_filling(client, head, body),
            Ok(Outcome::Upgraded(head, opened)) => return self.switch_protocols(client, head, opened),
            Ok(Outcome::Local(response)) => self.respond_from_action_or_policy(client, response),
            Ok(Outcome::Cached(response) | Outcome::File(response)) => {
                self.respond_with_stored_content(client, response)
            }
            Err(error) => self.respond_with_error(client, &error, request),
        };
        if close {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        if let Some(log) = log {
            log.record_response_headers(client, &response);
        }
        (response, None)
    }

    fn respond_from_endpoint(
        mut self,
        client: &Rc<Client>,
        endpoint: EndpointResponse,
    ) -> Response<Box<ResponseBody>> {
        let EndpointResponse { mut head, mut exchange, limit, upload } = endpoint;
        let mut lines = exchange.pooled.connection().and_then(Connection::take_raw_header_lines);
        self.prepare_endpoint_response_head(&mut head, lines.as_mut());
        let web = self.web.take().filter(|web| web.translate_response(&mut head.headers));
        let length = exchange.pooled.data_left();
        if length.is_none() && is_event_stream(&head) {
            self.record.count_as_long_lived_stream();
        }
        // gRPC compresses individual messages, so HTTP compression does not apply.
        let compressor = match &self.policies {
            Some(policies) if length != Some(0) && !self.is_grpc => {
                policies.compress(head.status, &mut head.headers, length)
            }
            _ => None,
        };
        let mut body = ResponseBody::from_endpoint(exchange, limit, upload, client, self).with_grpc_web(web);
        body.lines = lines;
        if let Some(compressor) = compressor {
            body = body.with_compressor(compressor);
        }
        Response::from_parts(head, body)
    }

    #[inline(never)]
    fn respond_while_filling(
        mut self,
        client: &Rc<Client>,
        mut head: response::Parts,
        body: Box<FillReader>,
    ) -> Response<Box<ResponseBody>> {
        self.prepare_endpoint_response_head(&mut head, None);
        self.respond_compressed(head, body.bytes_left(), |context| {
            ResponseBody::from_fill(body, client, context)
        })
    }

    #[inline(never)]
    fn respond_with_stored_content(
        mut self,
        client: &Rc<Client>,
        response: LocalResponse,
    ) -> Response<Box<ResponseBody>> {
        let (mut head, body) = response.into_parts();
        self.record.record_local_response(head.status);
        self.finish_response_headers(&mut head.headers);
        if matches!(head.status, StatusCode::PRECONDITION_FAILED | StatusCode::RANGE_NOT_SATISFIABLE) {
            cancel_lifetime(&mut head.headers);
        }
        let length = body.length();
        self.respond_compressed(head, length, |context| ResponseBody::from_local_body(body, client, context))
    }

    /// Builds a response, and compresses its body if the route has `compress`.
    fn respond_compressed(
        self,
        mut head: response::Parts,
        length: Option<u64>,
        into_body: impl FnOnce(Self) -> Box<ResponseBody>,
    ) -> Response<Box<ResponseBody>> {
        let policies = self.policies.as_ref().filter(|_| length != Some(0));
        let body =
            match policies.and_then(|policies| policies.compress(head.status, &mut head.headers, length)) {
                Some(compressor) => into_body(self).with_compressor(compressor),
                None => into_body(self),
            };
        Response::from_parts(head, body)
    }

    fn switch_protocols(
        mut self,
        client: &Rc<Client>,
        mut head: response::Parts,
        opened: UpgradedConnection,
    ) -> ClientResponse {
        self.prepare_endpoint_response_head(&mut head, None);
        upgrade::restore_upgrade_headers(&mut head.headers, &opened);
        self.record.count_as_long_lived_stream();
        let response = Response::from_parts(head, ResponseBody::empty(client));
        if let Some(log) = self.record.log_fields() {
            log.record_response_headers(client, &response);
        }
        let tunnel = Tunnel { opened, record: self.record, policies: self.policies };
        (response, Some(Box::new(tunnel)))
    }

    fn prepare_endpoint_response_head(&mut self, head: &mut response::Parts, lines: Option<&mut FieldLines>) {
        self.record.record_endpoint_response(head.status);
        self.record.record_grpc_status(&head.headers);
        match lines {
            Some(lines) => headers::prepare_raw_response_headers(&mut head.headers, lines),
            None => headers::prepare_response(&mut head.headers, head.version),
        }
        if head.status == StatusCode::NO_CONTENT {
            // A 204 must not have a length (RFC 9110, section 8.6). Some HTTP/2 clients would expect a body.
            head.headers.remove(header::CONTENT_LENGTH);
        }
        if head.status.is_server_error() {
            // Add the request id to the error response, so that an operator can find the request with
            // `gogate failures`.
            head.headers.entry(X_REQUEST_ID).or_insert_with(|| self.request_id().clone());
        }
        self.finish_response_headers(&mut head.headers);
    }

    /// Announces HTTP/3 and applies the response policies, in this order so that a policy can change `Alt-Svc`.
    #[inline]
    fn finish_response_headers(&self, response: &mut HeaderMap) {
        if let Some(port) = self.http3_port {
            alt_svc::announce(response, port);
        }
        if let Some(edits) = &self.share_edits {
            edits.edit_response(response);
        }
        if let Some(policies) = &self.policies {
            policies.apply_response_policies(response);
        }
    }

    fn respond_from_action_or_policy(
        mut self,
        client: &Rc<Client>,
        mut response: LocalResponse,
    ) -> Response<Box<ResponseBody>> {
        self.record.record_local_response(response.status());
        if self.is_grpc && grpc::translate_http_error(&mut response) {
            self.record.record_grpc_status(response.headers());
            if let Some(web) = self.web.take() {
                web.translate_response(response.headers_mut());
            }
        }
        response.headers_mut().entry(X_REQUEST_ID).or_insert_with(|| self.request_id().clone());
        self.respond_locally(client, response)
    }

    /// Records a failed or rejected request, including a rejection that an authorization service has
    /// generated.
    pub(super) fn count_failure(&mut self, client: &Client, error: &ProxyError, request: &request::Parts) {
        let row = error.report_info();
        self.record.record_error(&row);
        let host = request.headers.get(header::HOST).and_then(|host| host.to_str().ok());
        let host = host.or_else(|| request.uri.host()).unwrap_or_default();
        self.mark_for_failure_log(Target { host, path: request.uri.path() }, row.status);
        client.worker.metrics.count_rejection(row.reason);
        if row.blame == ErrorOrigin::Upstream {
            tracing::debug!(reason = row.reason, service = %self.record.metrics.route_and_service_names().1, "request failed");
        }
    }

    fn respond_with_error(
        mut self,
        client: &Rc<Client>,
        error: &ProxyError,
        request: &request::Parts,
    ) -> Response<Box<ResponseBody>> {
        self.count_failure(client, error, request);
        let mut response = if self.is_grpc {
            error.grpc_response(self.request_id()).map(LocalBody::Full)
        } else if self.prefers_html {
            let mut page = error.html_response(self.request_id()).map(LocalBody::Full);
            if let Some(policies) = &self.policies {
                policies.apply_error_page(&mut page, error, self.request_id());
            }
            page
        } else {
            error.response(self.request_id()).map(LocalBody::Full)
        };
        self.record.record_grpc_status(response.headers());
        if let Some(web) = self.web.take() {
            web.translate_response(response.headers_mut());
        }
        let mut response = self.respond_locally(client, response);
        cancel_lifetime(response.headers_mut());
        response
    }

    fn respond_locally(
        self,
        client: &Rc<Client>,
        mut response: LocalResponse,
    ) -> Response<Box<ResponseBody>> {
        self.finish_response_headers(response.headers_mut());
        response.map(|body| ResponseBody::from_local_body(body, client, self))
    }
}
