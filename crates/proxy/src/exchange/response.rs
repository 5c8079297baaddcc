//! Prepares the pipeline's reply or error for the client.
//!
//! The route's response policies are applied in all cases, and then the body filters of the stages.

use std::rc::Rc;

use gogate_http::{
    framing::{bodiless, field_lines::FieldLines, local_body::LocalBody},
    head::{
        alt_svc,
        cache_control::cancel_lifetime,
        grpc,
        headers::{self, X_REQUEST_ID},
    },
    worker::error::{ErrorOrigin, ProxyError},
    worker::metrics::RouteMetrics,
};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header, request, response};

use super::{
    actions::upgrade::{self, Tunnel},
    body::response::ResponseBody,
    client::Client,
    context::RequestContext,
    record::{
        redirect_loops::{self, UrlHash},
        request_summary::Target,
    },
    reply::{BodyOrigin, EndpointBody, PolicyResponse, Reply, ReplyBody, TransformedBody},
};
use crate::upstream::connection::Connection;

/// The response for the client, and the tunnel that follows it after an upgrade.
pub(crate) type ClientResponse = (Response<Box<ResponseBody>>, Option<Box<Tunnel>>);

fn is_event_stream(head: &response::Parts) -> bool {
    head.headers.get(header::CONTENT_TYPE).is_some_and(|kind| headers::is_event_stream(kind.as_bytes()))
}

/// A request whose response is a redirect. Policies may still change the `Location`.
struct RedirectedRequest {
    url: UrlHash,
    route: Rc<RouteMetrics>,
    is_cache_hit: bool,
}

impl RedirectedRequest {
    #[cold]
    fn count_if_loop(&self, client: &Client, location: Option<&str>) {
        let (recent, address) = (&client.server.redirects, client.request_address.get());
        if location.is_some_and(|location| recent.closes_loop(address, self.url, location)) {
            client.worker.metrics.count_redirect_loop(&self.route, self.is_cache_hit);
        }
    }
}

impl RequestContext {
    /// Turns the pipeline's result into a response. `request` supplies the method, and the host and path for the list of
    /// recent failures.
    pub(super) fn respond(
        mut self,
        client: &Rc<Client>,
        result: Result<Reply, ProxyError>,
        request: &request::Parts,
    ) -> ClientResponse {
        let (is_error, log) = (result.is_err(), self.record.log_fields().cloned());
        let Reply { mut head, body, filters } =
            result.unwrap_or_else(|error| self.error_reply(client, &error, request));
        let (mut close, mut tunnel) = (client.should_close(), None);
        let is_stored = matches!(body, ReplyBody::Stored(_));
        let redirect =
            if head.status.is_redirection() { self.redirected_request(client, request) } else { None };
        let mut body = match body {
            ReplyBody::Endpoint(endpoint) => {
                // The connection cannot be reused while part of the request body is unread.
                close |= endpoint.upload.as_ref().is_some_and(|upload| !upload.is_fully_read());
                self.relay_endpoint_body(client, &mut head, endpoint)
            }
            ReplyBody::Filling(reader) => {
                self.prepare_endpoint_response_head(&mut head, None);
                ResponseBody::from_fill(reader, client, self)
            }
            ReplyBody::Tunnel(opened) => {
                self.prepare_endpoint_response_head(&mut head, None);
                upgrade::restore_upgrade_headers(&mut head.headers, &opened);
                self.record.count_as_long_lived_stream();
                let (record, policies) = (self.record, self.policies);
                (close, tunnel) = (false, Some(Box::new(Tunnel { opened: *opened, record, policies })));
                ResponseBody::empty(client)
            }
            ReplyBody::Generated(body) if is_error => self.send_error(client, &mut head, body),
            ReplyBody::Generated(body) => self.send_generated_content(client, &mut head, body),
            ReplyBody::Transformed(body) => self.send_transformed_content(client, &mut head, body),
            ReplyBody::Stored(body) => self.send_stored_content(client, &mut head, body),
        };
        body.is_omitted = !bodiless::has_body(request.method == Method::HEAD, head.status);
        if !filters.is_empty() {
            body.begin_filters(filters, &mut head);
        }
        if body.is_omitted {
            remove_content_headers(&mut head, is_stored);
        }
        if close {
            head.headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        if let Some(redirect) = redirect {
            redirect.count_if_loop(client, redirect_loops::location(&head.headers, body.lines.as_ref()));
        }
        if let Some(log) = log {
            log.record_response_headers(client, &head.headers, || body.sent_length());
        }
        (Response::from_parts(head, body), tunnel)
    }

    /// Returns `None` unless the client would repeat the same method, because a redirect after a POST is no loop.
    #[cold]
    fn redirected_request(
        &self,
        client: &Client,
        request: &request::Parts,
    ) -> Option<Box<RedirectedRequest>> {
        matches!(request.method, Method::GET | Method::HEAD).then(|| {
            Box::new(RedirectedRequest {
                url: self.url.unwrap_or_else(|| UrlHash::of_request(&client.peer, request)),
                route: Rc::clone(&self.record.metrics),
                is_cache_hit: self.record.is_cache_hit(),
            })
        })
    }

    fn relay_endpoint_body(
        mut self,
        client: &Rc<Client>,
        head: &mut response::Parts,
        EndpointBody { mut exchange, limit, upload }: EndpointBody,
    ) -> Box<ResponseBody> {
        let mut lines = exchange.pooled.connection().and_then(Connection::take_raw_header_lines);
        self.prepare_endpoint_response_head(head, lines.as_mut());
        let web = self.web.take().filter(|web| web.translate_response(&mut head.headers));
        if exchange.pooled.data_left().is_none() && is_event_stream(head) {
            self.record.count_as_long_lived_stream();
        }
        let mut body = ResponseBody::from_endpoint(exchange, limit, upload, client, self).with_grpc_web(web);
        body.lines = lines;
        body
    }

    #[inline(never)]
    fn send_transformed_content(
        mut self,
        client: &Rc<Client>,
        head: &mut response::Parts,
        transformed: TransformedBody,
    ) -> Box<ResponseBody> {
        if transformed.origin == BodyOrigin::Service {
            self.prepare_endpoint_response_head(head, None);
        } else {
            self.record.record_local_response(head.status);
            if transformed.origin == BodyOrigin::Generated {
                head.headers.entry(X_REQUEST_ID).or_insert_with(|| self.request_id().clone());
            }
            self.finish_response_headers(&mut head.headers);
        }
        let web = self.web.take().filter(|web| web.translate_response(&mut head.headers));
        if transformed.body.size_hint().exact().is_none() && is_event_stream(head) {
            self.record.count_as_long_lived_stream();
        }
        ResponseBody::from_transformed(transformed, client, self).with_grpc_web(web)
    }

    #[inline(never)]
    fn send_stored_content(
        mut self,
        client: &Rc<Client>,
        head: &mut response::Parts,
        body: LocalBody,
    ) -> Box<ResponseBody> {
        self.record.record_local_response(head.status);
        self.finish_response_headers(&mut head.headers);
        // An error page of a `files` route is the gateway's own error, whereas a cached 404 is the service's.
        if matches!(head.status, StatusCode::PRECONDITION_FAILED | StatusCode::RANGE_NOT_SATISFIABLE)
            || (head.status.is_client_error() && !self.record.is_from_cache())
        {
            cancel_lifetime(&mut head.headers);
        }
        ResponseBody::from_local_body(body, client, self)
    }

    #[inline(never)]
    fn send_generated_content(
        mut self,
        client: &Rc<Client>,
        head: &mut response::Parts,
        mut body: LocalBody,
    ) -> Box<ResponseBody> {
        self.record.record_local_response(head.status);
        if self.is_grpc && head.extensions.get::<PolicyResponse>().is_some() {
            // A processor's response already has its gRPC status. It has kept its HTTP status for the metrics.
            head.status = StatusCode::OK;
            self.report_grpc_status(&mut head.headers);
        } else if self.is_grpc {
            let mut response = Response::from_parts(head.clone(), body);
            if grpc::translate_http_error(&mut response) {
                self.report_grpc_status(response.headers_mut());
            }
            (*head, body) = response.into_parts();
        }
        head.headers.entry(X_REQUEST_ID).or_insert_with(|| self.request_id().clone());
        self.finish_response_headers(&mut head.headers);
        ResponseBody::from_local_body(body, client, self)
    }

    #[inline(never)]
    fn send_error(
        self,
        client: &Rc<Client>,
        head: &mut response::Parts,
        body: LocalBody,
    ) -> Box<ResponseBody> {
        self.finish_response_headers(&mut head.headers);
        cancel_lifetime(&mut head.headers);
        ResponseBody::from_local_body(body, client, self)
    }

    fn prepare_endpoint_response_head(&mut self, head: &mut response::Parts, lines: Option<&mut FieldLines>) {
        self.record.record_endpoint_response(head.status);
        self.record.record_grpc_status(&head.headers);
        match lines {
            Some(lines) => headers::prepare_raw_response_headers(&mut head.headers, lines),
            None => headers::prepare_response(&mut head.headers, head.version),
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
        if self.is_for_model {
            gogate_models::headers::prevent_long_retry(response);
        }
        if let Some(edits) = &self.share_edits {
            edits.edit_response(response);
        }
        if let Some(policies) = &self.policies {
            policies.apply_response_policies(response);
        }
    }

    /// Records the gRPC status that the gateway has generated, and translates it for a gRPC-Web client.
    fn report_grpc_status(&mut self, response: &mut HeaderMap) {
        self.record.record_grpc_status(response);
        if let Some(web) = self.web.take() {
            web.translate_response(response);
        }
    }

    /// Records a failed or rejected request, including one whose response a stage has fetched from another service.
    pub(super) fn count_failure(&mut self, client: &Client, error: &ProxyError, request: &request::Parts) {
        let row = error.report_info();
        self.record.record_error(error);
        self.mark_for_failure_log(
            Target::of_client(request.headers.get(header::HOST), &request.uri),
            row.status,
        );
        client.worker.metrics.count_rejection(row.reason);
        if row.blame == ErrorOrigin::Upstream {
            tracing::debug!(reason = row.reason, service = %self.record.metrics.route_and_service_names().1, "request failed");
        }
    }

    #[cold]
    fn error_reply(&mut self, client: &Client, error: &ProxyError, request: &request::Parts) -> Reply {
        self.count_failure(client, error, request);
        let mut response = if self.is_grpc {
            error.grpc_response(self.request_id()).map(LocalBody::Full)
        } else if self.prefers_html && !error.has_own_body() {
            let mut page = error.html_response(self.request_id()).map(LocalBody::Full);
            if let Some(policies) = &self.policies {
                policies.apply_error_page(&mut page, error, self.request_id());
            }
            page
        } else if self.is_for_model {
            let is_stream = self.record.model_call.as_ref().is_some_and(|call| call.is_stream);
            let mut response = gogate_models::errors::error_response(error, self.request_id(), is_stream);
            // An extension has failed on the model's answer. A repetition would be charged again, and would probably fail again.
            if matches!(error, ProxyError::Extension(..))
                && self.record.model_call.as_ref().is_some_and(|call| call.has_generated())
            {
                gogate_models::headers::prevent_retry(response.headers_mut());
            }
            response.map(LocalBody::Full)
        } else {
            error.response(self.request_id()).map(LocalBody::Full)
        };
        self.report_grpc_status(response.headers_mut());
        Reply::generated(response)
    }
}

/// Removes the headers that a response without a body must not have. A service's own 304 is passed on as it is.
fn remove_content_headers(head: &mut response::Parts, is_stored: bool) {
    if !bodiless::may_declare_length(head.status) {
        head.headers.remove(header::CONTENT_LENGTH);
    } else if is_stored && head.status == StatusCode::NOT_MODIFIED {
        for name in
            [header::CONTENT_ENCODING, header::CONTENT_LANGUAGE, header::CONTENT_LENGTH, header::CONTENT_TYPE]
        {
            head.headers.remove(name);
        }
    }
}
