//! A request after routing and before its policies run, with the limits and deadlines that apply to it.

use std::{rc::Rc, sync::Arc, time::Instant};

use gogate_config::document::{Balance, ServiceProtocol};
use gogate_http::{
    head::{
        grpc,
        headers::{self, ClientFields, RequestId},
        loops, origin,
        path::PathInterpretations,
    },
    worker::error::ProxyError,
};
use http::{HeaderMap, HeaderValue, Uri, header, request::Parts};

use super::{
    actions::upgrade::{self, UpgradeRequest},
    client::Client,
    context::RequestContext,
    input::reader::ClientBody,
    lookup::find_route::{PreflightAmbiguity, RouteMatch, Target, preflight_method, request_host},
};
use crate::{
    auth::credential::remove_reserved_headers,
    policy::{self, RoutePolicies},
    routing::{
        action::{Action, CompiledRoute},
        listener_routes::ListenerRoutes,
        route_match::LookupResult,
        view::View,
    },
};

pub(super) struct RoutedRequest<'a> {
    pub(super) route: &'a CompiledRoute,
    /// The route's policies, including those inherited from this listener.
    pub(super) policies: Option<&'a Arc<RoutePolicies>>,
    pub(super) ambiguity: Option<PreflightAmbiguity>,
    /// The target that the endpoint will receive.
    pub(super) uri: Uri,
    /// The ways in which backend servers could decode and normalize the path. They describe the path before
    /// any rewrite.
    pub(super) readings: PathInterpretations,
    pub(super) host: Option<HeaderValue>,
    /// Whether forwarding headers and response headers can be written as raw text instead of through a
    /// `HeaderMap`. This fast path applies if nothing on the route inspects them.
    pub(super) is_plain: bool,
    /// The number of times that the request is recorded to have passed through gogate.
    pub(super) hops: u8,
    pub(super) body_bytes_min: u64,
    pub(super) body_bytes_max: Option<u64>,
    /// The earlier of the route's deadline and the gRPC deadline.
    pub(super) until: Option<Instant>,
    /// The deadline from `grpc-timeout`. Its expiry is not counted as an endpoint failure.
    pub(super) grpc_deadline: Option<Instant>,
    pub(super) upgrade: Option<UpgradeRequest>,
    /// Whether the request is a CORS preflight.
    pub(super) is_preflight: bool,
    /// The headers for mirrors, if the policies of a split's share have since edited the request's own.
    pub(super) mirrored_headers: Option<Box<HeaderMap>>,
    /// The headers before the gateway removed or added any. They are copied only for a route with `cache`.
    pub(super) presented_headers: Option<Box<HeaderMap>>,
}

impl<'a> RoutedRequest<'a> {
    /// Finds the route, and determines the request's body size limit and deadlines.
    pub(super) fn from_route_lookup(
        client: &Client,
        view: &'a View,
        parts: &mut Parts,
        body: Option<&ClientBody>,
        context: &mut RequestContext,
    ) -> Result<Self, ProxyError> {
        let routing = &*view.table.routing;
        headers::remove_underscore_aliases(&mut parts.headers);
        let host = request_host(parts);
        let target = Target::from_request(parts, host.as_ref())?;
        let routes = view.table.routes(client.listener.id).ok_or(ProxyError::ListenerClosed)?;
        if client.worker.sampler.is_due() {
            sample_request(client, view, routes, &target, parts);
        }
        let found = target.route(routing, routes)?;
        Self::new((routes, found), host, client, view, parts, body, context)
    }

    /// Like [`Self::from_route_lookup`], for a route that has been found already.
    #[inline]
    pub(super) fn new(
        (routes, RouteMatch { index, uri, readings, ambiguity }): (&'a ListenerRoutes, RouteMatch),
        host: Option<HeaderValue>,
        client: &Client,
        view: &'a View,
        parts: &mut Parts,
        body: Option<&ClientBody>,
        context: &mut RequestContext,
    ) -> Result<Self, ProxyError> {
        let routing = &*view.table.routing;
        let (route, policies) = (&routing.routes[index], routes.policies(index));
        context.record.metrics = Rc::clone(&view.metrics[route.counted]);
        context.is_for_model = route.models().is_some();
        if context.is_for_model {
            gogate_models::headers::remove_account_headers(&mut parts.headers);
        }
        let body_bytes_min = body.and_then(ClientBody::length).unwrap_or(0);
        let own_bytes_max = policies.and_then(|policies| policies.body_bytes_max());
        let body_bytes_max = own_bytes_max
            // The route that receives a followed redirect may allow a larger body.
            .or(routing.limits.body_bytes.filter(|_| !route.matches.follows_own_redirect()));
        if own_bytes_max.is_none() && body_bytes_max.is_some_and(|bytes_max| body_bytes_min > bytes_max) {
            return Err(ProxyError::BodyTooLarge);
        }
        if policies.is_some_and(|policies| policies.accepts_grpc_web()) {
            context.translate_grpc_web(&mut parts.headers);
        }
        let call_time = if context.is_grpc { grpc::parse_timeout(&parts.headers) } else { None };
        let started = context.record.started;
        let after = |time| started + time;
        context.record.settlement.grpc_deadline = call_time.map(after);
        client.has_grpc_deadline.set(call_time.is_some());
        Ok(Self {
            route,
            policies,
            ambiguity,
            uri,
            readings,
            host,
            is_plain: false,
            hops: 0,
            mirrored_headers: None,
            presented_headers: policies
                .and_then(|policies| policies.cache())
                .map(|_| Box::new(parts.headers.clone())),
            body_bytes_min,
            body_bytes_max,
            until: route.timeout.into_iter().chain(call_time).min().map(after),
            grpc_deadline: call_time.map(after),
            // Detect a protocol upgrade now, because the headers listed in `Connection` are removed after
            // routing.
            upgrade: upgrade::requested_upgrade(parts),
            is_preflight: policy::is_preflight(&parts.method, &parts.headers),
        })
    }

    /// Selects the request id, removes hop-by-hop and reserved headers, and adds the forwarding headers.
    pub(super) fn prepare_request_headers(
        &mut self,
        client: &Client,
        view: &View,
        parts: &mut Parts,
        context: &mut RequestContext,
    ) -> Result<(), ProxyError> {
        self.hops = loops::record_hop(&mut parts.headers)?;
        let (trusted, host) = (view.table.is_trusted_proxy(client.address), self.host.as_ref());
        if let Some(policies) = self.policies {
            let new = || RequestId::with_trace(&HeaderMap::new(), || client.worker.random(), |_| false).id;
            if let Some(id) = policies.request_id(&parts.headers, trusted, context.request_id(), new) {
                context.set_request_id(id);
            }
        }
        let trusted_proxies = &view.table.routing.trusted_proxies;
        let vouched = trusted.then(|| context.record.client_address(&parts.headers, trusted_proxies));
        client.request_address.set(vouched.unwrap_or(client.address));
        client.identity.take();
        if !self.route.reserved_fields.is_empty() {
            remove_reserved_headers(&mut parts.headers, &self.route.reserved_fields);
        }
        self.is_plain = !trusted
            && self.policies.is_none()
            && self.ambiguity.is_none()
            && self.route.matches.redirects.is_none()
            && (forwards_without_reading_headers(self.route, view)
                || matches!(self.route.action, Action::Files(_, None)));
        if self.is_plain {
            headers::sanitize_request_headers(&mut parts.headers, &context.request_id, false);
        } else {
            let fields = ClientFields { peer: &client.peer, request_id: &context.request_id, host };
            headers::prepare_request(&mut parts.headers, fields, vouched);
        }
        if view.table.routing.forwarded {
            headers::append_forwarded_header(&mut parts.headers, &client.peer, host);
        }
        match host {
            Some(host) if parts.uri.authority().is_some() => {
                parts.headers.insert(header::HOST, host.clone());
            }
            Some(_) => {}
            // HTTP/1.0 clients may omit `Host`, but HTTP/1.1 to the endpoint requires it.
            None => drop(parts.headers.insert(header::HOST, HeaderValue::from_static(""))),
        }
        // Reject a cross-origin request whose CORS preflight may have been approved by a different route.
        // This check reads `X-Forwarded-Host` and `X-Forwarded-Proto`, so they must be set first.
        if self.ambiguity == Some(PreflightAmbiguity::RequiresSameOrigin)
            && origin::is_cross_origin(&parts.headers)
        {
            return Err(ProxyError::OriginDenied);
        }
        Ok(())
    }
}

#[cold]
fn sample_request(client: &Client, view: &View, routes: &ListenerRoutes, target: &Target<'_>, parts: &Parts) {
    // A CORS preflight is sampled with the method that it announces, because that method decides its route.
    let method = preflight_method(parts).unwrap_or_else(|| parts.method.clone());
    let (listener, request) = (client.listener.name.borrow(), target.route_query(&method));
    let sample = view.table.routing.sampled_conditions.sample(&listener, &request, || {
        match routes.index.find(&request) {
            LookupResult::Route(index) => Some(&view.table.routing.routes[index].matches),
            LookupResult::OtherMethods(_) | LookupResult::Nothing => None,
        }
    });
    client.worker.sampler.add(sample, client.worker.random());
}

/// Returns whether a route forwards to one service without needing the headers for balancing, mirroring or FastCGI.
fn forwards_without_reading_headers(route: &CompiledRoute, view: &View) -> bool {
    let Action::Send(branch) = &route.action else { return false };
    let service = &view.upstreams[branch.upstream].plan.service;
    route.mirrors.is_empty()
        && service.sticky.is_none()
        && service.protocol != ServiceProtocol::FastCgi
        && !matches!(service.balance, Balance::ConsistentHash(_))
}
