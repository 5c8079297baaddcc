//! A request whose route is known.
//!
//! Job: [`RoutedRequest`] has what the route and the client's head say of the request before any policy has a word in it.
//! Neighbours: `find_route` has the rules, `exchange` goes on with it, `admission` judges it.

use std::{rc::Rc, sync::Arc, time::Instant};

use http::{HeaderMap, HeaderValue, Uri, header, request::Parts};

use crate::config::document::Balance;
use crate::proxy::{
    exchange::{
        client::Client,
        context::RequestContext,
        find_route::{PreflightDoubt, Routed, Target, host_of},
        reader::ClientBody,
        upgrade::{self, UpgradeRequest},
    },
    head::{
        grpc,
        headers::{self, ClientFields, RequestId},
        origin,
        path::Readings,
    },
    policy::{self, RoutePolicies},
    routing::{
        action::{Action, CompiledRoute},
        view::View,
    },
    worker::error::ProxyError,
};

/// A request whose route is known.
pub(super) struct RoutedRequest<'a> {
    pub(super) route: &'a CompiledRoute,
    /// Those that the route has on this listener.
    pub(super) policies: Option<&'a Arc<RoutePolicies>>,
    pub(super) doubt: Option<PreflightDoubt>,
    /// As the endpoint will see it.
    pub(super) uri: Uri,
    /// Of its path, until a policy rewrites it.
    pub(super) readings: Readings,
    pub(super) host: Option<HeaderValue>,
    /// Nothing looks at the fields that the gateway adds, nor at those of the response: neither need be put into a map.
    pub(super) is_plain: bool,
    pub(super) body_bytes_min: u64,
    pub(super) body_bytes_max: Option<u64>,
    /// The end of the route's time, or of the client's if that is earlier.
    pub(super) until: Option<Instant>,
    /// The end of the client's own patience, which says nothing of an endpoint.
    pub(super) call_until: Option<Instant>,
    pub(super) upgrade: Option<UpgradeRequest>,
    /// A browser asks what it may ask.
    pub(super) is_preflight: bool,
}

impl<'a> RoutedRequest<'a> {
    /// Finds the route, and what it and the client have to say of the request's size and time.
    pub(super) fn find(
        client: &Client,
        view: &'a View,
        parts: &mut Parts,
        body: Option<&ClientBody>,
        context: &mut RequestContext,
    ) -> Result<Self, ProxyError> {
        let routing = &*view.table.routing;
        headers::remove_shadows(&mut parts.headers);
        let host = host_of(parts);
        let target = Target::of(parts, host.as_ref())?;
        let routes = view.table.routes(client.listener.id).ok_or(ProxyError::NoRoute)?;
        let Routed { place, uri, readings, doubt } = target.route(routing, routes)?;
        let (route, policies) = (&routing.routes[place], routes.policies(place));
        context.record.metrics = Rc::clone(&view.metrics[route.counted]);
        let body_bytes_min = body.and_then(ClientBody::length).unwrap_or(0);
        let own_bytes_max = policies.and_then(|policies| policies.body_bytes_max());
        let body_bytes_max = own_bytes_max.or(routing.limits.body_bytes);
        if own_bytes_max.is_none() && body_bytes_max.is_some_and(|bytes_max| body_bytes_min > bytes_max) {
            return Err(ProxyError::BodyTooLarge);
        }
        if policies.is_some_and(|policies| policies.takes_grpc_web()) {
            context.translate_grpc_web(&mut parts.headers);
        }
        let call_time = if context.is_grpc { grpc::timeout(&parts.headers) } else { None };
        let after = |time| context.record.started + time;
        Ok(Self {
            route,
            policies,
            doubt,
            uri,
            readings,
            host,
            is_plain: false,
            body_bytes_min,
            body_bytes_max,
            until: route.timeout.into_iter().chain(call_time).min().map(after),
            call_until: call_time.map(after),
            // Before `Connection` can name away what made it one: the route was chosen for that.
            upgrade: upgrade::asked(parts),
            is_preflight: policy::is_preflight(&parts.method, &parts.headers),
        })
    }

    /// Makes the client's head the endpoint's, as far as no policy has a word in it but the one that names the request.
    pub(super) fn prepare_head(
        &mut self,
        client: &Client,
        view: &View,
        parts: &mut Parts,
        context: &mut RequestContext,
    ) -> Result<(), ProxyError> {
        let (trusted, host) = (view.table.trusts(client.address), self.host.as_ref());
        if let Some(policies) = self.policies {
            let new = || RequestId::of(&HeaderMap::new(), || client.worker.random(), |_| false).id;
            if let Some(id) = policies.request_id(&parts.headers, trusted, context.id(), new) {
                context.rename(id);
            }
        }
        let trusted_proxies = &view.table.routing.trusted_proxies;
        let vouched = trusted.then(|| context.record.client_address(&parts.headers, trusted_proxies));
        if !self.route.reserved_fields.is_empty() {
            policy::strip(&mut parts.headers, &self.route.reserved_fields);
        }
        self.is_plain =
            !trusted && self.policies.is_none() && self.doubt.is_none() && only_forwards(self.route, view);
        if self.is_plain {
            headers::clean_request(&mut parts.headers, &context.request_id, false);
        } else {
            let fields = ClientFields { peer: &client.peer, request_id: &context.request_id, host };
            headers::prepare_request(&mut parts.headers, fields, vouched);
        }
        if view.table.routing.forwarded {
            headers::add_forwarded(&mut parts.headers, &client.peer, host);
        }
        match host {
            Some(host) if parts.uri.authority().is_some() => {
                parts.headers.insert(header::HOST, host.clone());
            }
            Some(_) => {}
            // HTTP/1.0 does without; HTTP/1.1, which the endpoint is spoken to in, does not.
            None => drop(parts.headers.insert(header::HOST, HeaderValue::from_static(""))),
        }
        // Only now is it known which host and scheme the client used.
        if self.doubt == Some(PreflightDoubt::NeedsOwnOrigin) && origin::is_foreign(&parts.headers) {
            return Err(ProxyError::OriginDenied);
        }
        Ok(())
    }
}

/// Whether a route sends requests to one service, which chooses endpoints without a look at them.
fn only_forwards(route: &CompiledRoute, view: &View) -> bool {
    let Action::Send(branch) = &route.action else { return false };
    let service = &view.upstreams[branch.upstream].plan.service;
    route.mirror.is_none()
        && service.sticky.is_none()
        && !matches!(service.balance, Balance::ConsistentHash(_))
}
