//! The state of a routed request, which the stages share.

use std::{mem, net::SocketAddr, rc::Rc, sync::Arc, time::Duration};

use bytes::Bytes;
use gogate_config::document::Balance;
use gogate_consumers::Consumer;
use gogate_http::head::protocol::Capabilities;
use gogate_models::api::KEY_HEADERS;
use http::{HeaderMap, header, request::Parts};

use super::{
    actions::forward::ForwardOptions,
    body::{grpc_web::GrpcWeb, reader::BodyReader, upload::Upload},
    client::Client,
    context::RequestContext,
    input::reader::ClientBody,
    lookup::find_route::PreflightAmbiguity,
    record::{Record, http_version_name},
    reroute::{client_target, resource_protection::ResourceProtection},
    routed::RoutedRequest,
    stages::models::dispatch::ModelDispatch,
};
use crate::{
    files::{request::FileRequest, route::FileRoute},
    policy::{Caller, PolicyInput, ResponsePolicies, RoutePolicies, Sender},
    routing::{action::Action, view::View},
    upstream::{
        LocalUpstream,
        balance::hash_key,
        body::RequestBody,
        fastcgi::variables::{CgiContext, ClientUrl, Script},
    },
};

/// A request between routing and its reply. The request exists in two forms:
///
/// | | as the client presented it | as it is forwarded |
/// |---|---|---|
/// | target | `parts.uri` | `request.uri` |
/// | headers | `request.presented_headers`, only on a route that needs them | `parts.headers` |
pub(super) struct Exchange<'a> {
    pub(super) client: &'a Rc<Client>,
    pub(super) view: &'a View,
    pub(super) parts: &'a mut Parts,
    pub(super) request: RoutedRequest<'a>,
    pub(super) context: &'a mut RequestContext,
    caller: Caller,
    /// The service that will receive the request. It is `None` for a local action, and until a split has selected one.
    pub(super) upstream: Option<&'a Rc<LocalUpstream>>,
    /// The endpoint that the client's sticky cookie selects.
    pub(super) pinned: Option<u64>,
    /// The addresses of the endpoints that an extension has picked.
    pub(super) picked: Option<Rc<[Box<str>]>>,
    /// The admitted request to a language model, until it is sent to its targets.
    pub(super) model: Option<Box<ModelDispatch<'a>>>,
    /// The address of the endpoint that has stored the conversation with a language model.
    pub(super) storing_endpoint: Option<&'a str>,
    /// The key for `consistent_hash`, if a stage has computed it before removing headers.
    pub(super) hash: Option<u64>,
    /// Whether another service receives the request if this one fails.
    pub(super) has_fallback: bool,
    /// Whether the cache replaces a failure of the service with a stale response.
    pub(super) has_stale_response: bool,
    /// The script that a route with `files.php` has found.
    pub(super) script: Option<Arc<Script>>,
    /// The state of internal redirects, if the request can have any.
    pub(super) protection: Option<&'a ResourceProtection<'a>>,
    /// The id of the endpoint that has responded.
    pub(super) responding_endpoint: Option<u64>,
    /// The client's body, until [`Self::begin_upload`] moves it into `upload`.
    pub(super) unread_body: Option<ClientBody>,
    pub(super) upload: Option<Rc<Upload>>,
    /// The body that the service will receive. It is valid after [`Self::begin_upload`].
    pub(super) body: RequestBody,
}

impl<'a> Exchange<'a> {
    #[inline]
    pub(super) fn new(
        client: &'a Rc<Client>,
        view: &'a View,
        parts: &'a mut Parts,
        request: RoutedRequest<'a>,
        body: Option<ClientBody>,
        context: &'a mut RequestContext,
    ) -> Self {
        if let Some(policies) = request.policies {
            context.policies = Some(ResponsePolicies::new(policies, parts, context.request_id()));
        }
        let upstream = match &request.route.action {
            Action::Send(target) => Some(&view.upstreams[target.upstream]),
            _ => None,
        };
        Self {
            client,
            view,
            parts,
            request,
            context,
            caller: Caller::default(),
            upstream,
            pinned: None,
            picked: None,
            model: None,
            storing_endpoint: None,
            hash: None,
            has_fallback: false,
            has_stale_response: false,
            script: None,
            protection: None,
            responding_endpoint: None,
            unread_body: body,
            upload: None,
            body: RequestBody::None,
        }
    }

    /// Returns the request as policies see it, the policies' state, and the record.
    pub(super) fn policy_input(
        &mut self,
        policies: &Arc<RoutePolicies>,
    ) -> (PolicyInput<'_>, &mut ResponsePolicies, &Record) {
        let RequestContext { request_id, record, policies: state, .. } = &mut *self.context;
        let (client, request) = (self.client, &mut self.request);
        let state = state.get_or_insert_with(|| ResponsePolicies::new(policies, self.parts, &request_id.id));
        let input = PolicyInput {
            client: record.client_address(&self.parts.headers, &self.view.table.routing.trusted_proxies),
            parts: self.parts,
            uri: &mut request.uri,
            readings: &request.readings,
            at: record.started,
            is_preflight: request.is_preflight,
            may_cache_preflight: request.ambiguity != Some(PreflightAmbiguity::Uncacheable),
            is_upgrade: request.upgrade.is_some(),
            sdk_key_headers: if request.route.models().is_some() { &KEY_HEADERS } else { &[] },
            body_bytes_min: request.body_bytes_min,
            metrics: &client.worker.metrics,
            request_id: &request_id.id,
            caller: &mut self.caller,
            sender: Sender::new(&client.server.node.enforcer, &client.identity, record.started),
        };
        (input, state, record)
    }

    /// Returns whether a policy has changed the host or the target that the service receives.
    #[inline]
    pub(super) fn is_rewritten(&self) -> bool {
        let Self { parts, request, context, .. } = self;
        (request.policies.is_some() || context.share_edits.is_some())
            && (parts.uri.path_and_query() != request.uri.path_and_query()
                || parts.headers.get(header::HOST) != request.host.as_ref())
    }

    /// Returns the consumer that authentication has identified.
    pub(super) fn consumer(&self) -> Option<&Arc<Consumer>> {
        self.caller.consumer.as_ref()
    }

    pub(super) fn has_body(&self) -> bool {
        self.unread_body.is_some() || !self.body.is_none()
    }

    pub(super) fn file_request<'e>(&'e self, route: &'e Arc<FileRoute>) -> FileRequest<'e> {
        FileRequest {
            route,
            head: self.parts,
            path: self.request.uri.path(),
            is_for_page: self.context.prefers_html,
            now: self.context.record.started,
            sources: &self.client.server.node.files,
            script_directories: self.view.table.script_directories(),
            cache: &self.client.server.files,
            guard: self.protection.map(|protection| protection as _),
        }
    }

    /// Returns what a FastCGI service needs to know in addition to the request's head.
    #[cold]
    pub(super) fn cgi_context(&self) -> CgiContext {
        let (client, address) = (self.client, self.client.request_address.get());
        // The port of a client behind a trusted proxy is unknown.
        let port = if address == client.address { client.ends.source.port() } else { 0 };
        CgiContext {
            client: Some(SocketAddr::new(address, port)),
            server: Some(client.ends.destination.ip().to_canonical()),
            protocol: Some(http_version_name(self.parts.version)),
            user: self.caller.basic_user.clone(),
            script: self.script.clone(),
            client_url: self.client_url(),
        }
    }

    /// Returns `None` if the target that is forwarded is the client's own.
    pub(super) fn client_url(&self) -> Option<Box<ClientUrl>> {
        let redirect = self.protection.filter(|protection| protection.was_redirected());
        let (requested, forwarded) = (redirect.map_or(&self.parts.uri, |own| &own.target), &self.request.uri);
        if redirect.is_none() && requested.path_and_query() == forwarded.path_and_query() {
            return None;
        }
        // Routing must see the headers as they were before the policies.
        let head = self.protection.map_or(&*self.parts, |protection| &protection.head);
        let prefix = client_target::stripped_prefix(requested.path(), forwarded.path());
        let is_explained = |prefix: &String| match prefix.is_empty() {
            true => redirect.is_some() || requested.query() == forwarded.query(),
            false => self.request.policies.is_some_and(|policies| policies.strips_prefix(prefix)),
        };
        Some(Box::new(ClientUrl {
            target: client_target::as_written(head, &self.request, self.client, self.view)?,
            stripped_prefix: prefix.filter(is_explained),
        }))
    }

    pub(super) fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Returns the address of the endpoint that has responded.
    pub(super) fn responding_address(&self) -> Option<&str> {
        let (id, endpoints) = (self.responding_endpoint?, &self.upstream?.plan.endpoints);
        endpoints.iter().find(|endpoint| endpoint.target.id == id).map(|endpoint| &*endpoint.target.address)
    }

    /// Takes the body that the service would receive. The caller must then set [`Self::body`] or call [`Self::replace_body`].
    /// The timeouts are those of `fallback` if the route has no service.
    pub(super) fn take_body_reader(&mut self, fallback: &LocalUpstream) -> BodyReader {
        let upload = self.begin_upload(self.upstream.map_or(fallback, |upstream| upstream));
        let body = mem::replace(&mut self.body, RequestBody::None);
        BodyReader::new(body, upload, &self.client.deadline, self.request.until)
    }

    /// Returns a reader of the client's body, for a stage that may not need it. If the stage does read, it must call
    /// [`Self::replace_body`] or fail. The timeouts are those of `fallback` if the service is not known yet.
    pub(super) fn optional_body_reader(&self, fallback: &LocalUpstream) -> Option<BodyReader> {
        let upload =
            self.new_upload(self.unread_body.clone()?, self.upstream.map_or(fallback, |upstream| upstream));
        let body = RequestBody::StreamingBody(Rc::clone(&upload) as _);
        Some(BodyReader::new(body, Some(upload), &self.client.deadline, self.request.until))
    }

    /// Makes the service receive `whole`. Whatever the client has not sent yet is never read.
    pub(super) fn replace_body(&mut self, whole: Bytes) {
        self.set_complete_body(RequestBody::from_buffered(whole));
    }

    /// Like [`Self::replace_body`]. A body on disk keeps the upload, whose timeout restarts whenever the service takes a chunk.
    pub(super) fn set_complete_body(&mut self, body: RequestBody) {
        self.parts.headers.insert(header::CONTENT_LENGTH, body.length().unwrap_or(0).into());
        self.parts.headers.remove(header::TRANSFER_ENCODING);
        self.upload.take_if(|_| !matches!(body, RequestBody::StreamingBody(_)));
        (self.unread_body, self.body) = (None, body);
    }

    /// Returns whether the bodies to and from `upstream` pass through the spool.
    #[inline]
    pub(super) fn spools_bodies(&self, upstream: &LocalUpstream) -> bool {
        let setting = self.request.policies.and_then(|policies| policies.spool);
        setting.unwrap_or(upstream.plan.transport.fastcgi.is_some()) && !self.is_grpc_stream(upstream)
    }

    /// Returns the upload of the client's body to `upstream`, which is created on the first call. Returns `None` if the
    /// request has no body.
    #[inline]
    pub(super) fn begin_upload(&mut self, upstream: &LocalUpstream) -> Option<Rc<Upload>> {
        if let Some(body) = self.unread_body.take() {
            let upload = self.upload.insert(self.new_upload(body, upstream));
            self.body = RequestBody::StreamingBody(Rc::clone(upload) as _);
        }
        self.upload.clone()
    }

    fn new_upload(&self, body: ClientBody, upstream: &LocalUpstream) -> Rc<Upload> {
        let Self { request, context, .. } = self;
        let pace = (!self.is_grpc_stream(upstream)).then_some(&*self.view.table.routing.limits);
        let (response_timeout, idle) = self.timeouts(upstream);
        let upload = Upload::new(body, &context.record, request.body_bytes_max, pace, idle, response_timeout);
        if request.policies.is_some_and(|policies| !policies.keeps_trailers())
            || context.share_edits.is_some()
            || !request.route.reserved_fields.is_empty()
        {
            upload.drop_trailers();
        }
        if context.web == Some(GrpcWeb::Text) {
            upload.enable_base64_decoding();
        }
        // Buffer the body for a retry, because an HTTP/2 endpoint may refuse a stream after it has received some
        // of the body.
        if Capabilities::for_service_protocol(upstream.plan.service.protocol).can_refuse_streams {
            upload.enable_replay_buffer();
        }
        upload
    }

    /// Returns whether the request is a gRPC call, which may pause between messages. The service must support gRPC too,
    /// because any client can send a gRPC content type.
    fn is_grpc_stream(&self, upstream: &LocalUpstream) -> bool {
        self.context.is_grpc
            && Capabilities::for_service_protocol(upstream.plan.service.protocol).carries_grpc
    }

    /// Returns the timeout of one attempt, and the idle timeout of the bodies.
    fn timeouts(&self, upstream: &LocalUpstream) -> (Duration, Duration) {
        let (route, timeouts) = (self.request.route, &upstream.plan.service.timeouts);
        let (request_time, idle) = if self.is_grpc_stream(upstream) {
            (timeouts.stream, timeouts.stream)
        } else {
            (timeouts.request, timeouts.idle)
        };
        let response_timeout = route.timeout.unwrap_or(request_time);
        if self.has_fallback || route.retries.as_ref().is_some_and(|retries| retries.on.timeout) {
            // A timeout is retried, so cap each attempt at the service's request timeout. Otherwise the
            // first attempt could use up the route's overall timeout.
            return (response_timeout.min(request_time), idle);
        }
        (response_timeout, idle)
    }

    #[inline]
    pub(super) fn forward_options(&mut self, upstream: &LocalUpstream) -> ForwardOptions<'a> {
        let (response_timeout, idle) = self.timeouts(upstream);
        let (request, headers) = (&self.request, &self.parts.headers);
        let hash = match &upstream.plan.service.balance {
            Balance::ConsistentHash(_) if self.hash.is_some() => self.hash,
            Balance::ConsistentHash(on) => hash_key(on, headers, request.uri.path(), || {
                self.context.record.client_address(headers, &self.view.table.routing.trusted_proxies)
            }),
            _ => None,
        };
        ForwardOptions {
            hash,
            pinned: self.pinned,
            picked: None,
            storing_endpoint: self.storing_endpoint,
            retries: request.route.retries.as_ref(),
            response_timeout,
            idle,
            until: request.until,
            queue_until: None,
            grpc_deadline: request.grpc_deadline,
            is_grpc: self.context.is_grpc,
            is_subrequest: false,
            is_exempt_from_limit: false,
            has_stale_response: self.has_stale_response,
            is_for_model: self.context.is_for_model,
            is_for_extension: false,
            upload: None,
            has_timed_out: None,
        }
    }

    /// Returns the headers with the client's sticky cookie. A route with `cache` often removes `Cookie` so that `ttl` applies to all
    /// visitors, which must not end their sessions.
    pub(super) fn session_headers(&self) -> &HeaderMap {
        let presented = self.request.presented_headers.as_deref();
        presented.filter(|_| !self.parts.headers.contains_key(header::COOKIE)).unwrap_or(&self.parts.headers)
    }

    /// Frees the request head before the wait for the endpoint, because freeing is cheaper while the memory is still in
    /// the CPU cache.
    #[inline]
    pub(super) fn free_head(&mut self) {
        let request = &mut self.request;
        drop((
            mem::take(&mut self.parts.uri),
            mem::take(&mut self.parts.headers),
            mem::take(&mut request.uri),
        ));
        (request.host, request.presented_headers, request.mirrored_headers) = (None, None, None);
        if request.policies.is_some() {
            self.caller = Caller::default();
        }
    }
}
