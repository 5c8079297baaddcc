//! The stage that sends a client to the endpoint of its sticky cookie, and sets that cookie.

use std::sync::Arc;

use gogate_config::document::Sticky;
use gogate_http::{head::headers::is_https, worker::error::ProxyError};

use crate::{
    exchange::{
        reply::Reply,
        stage::{Next, Stage},
        state::Exchange,
    },
    routing::{action::Action, view::View},
    upstream::{plan::Upstream, sticky::Session},
};

pub(in crate::exchange) struct Affinity<'a> {
    settings: &'a Sticky,
    service: &'a Upstream,
}

impl<'a> Stage<'a> for Affinity<'a> {
    fn select(exchange: &Exchange<'a>) -> Option<Self> {
        let service = &*exchange.upstream?.plan;
        Some(Self { settings: service.service.sticky.as_ref()?, service })
    }

    async fn run(self, exchange: &mut Exchange<'a>, next: Next) -> Result<Reply, ProxyError> {
        let session = self.read_cookie(exchange);
        let mut reply = next.run(exchange).await?;
        let endpoint = exchange.responding_endpoint.or_else(|| endpoint_after_cache_hit(exchange));
        self.renew_cookie(session, endpoint, exchange.view, &mut reply);
        Ok(reply)
    }
}

impl<'a> Affinity<'a> {
    pub(super) fn read_cookie(&self, exchange: &mut Exchange<'_>) -> Session<'a> {
        let (headers, is_secure) = (exchange.session_headers(), is_https(&exchange.parts.headers));
        let mut session = Session::from_request(self.settings, self.service, headers, is_secure);
        exchange.pinned = session.pinned;
        if let Action::Canary(split) = &exchange.request.route.action
            && let Some(mark) = split.step_mark()
        {
            exchange.context.record.settlement.is_of_new_session = session.mark_if_new(mark);
        }
        session
    }

    pub(super) fn renew_cookie(
        &self,
        session: Session<'_>,
        endpoint: Option<u64>,
        view: &View,
        reply: &mut Reply,
    ) {
        // A request that fails at every endpoint must not take its session away from the endpoint that has the session's state.
        let is_failed_retry = session.pinned.is_some() && reply.head.status.is_server_error();
        if let Some(endpoint) = endpoint.filter(|_| !is_failed_retry) {
            let pin = self.service.sticky_cookie_value(endpoint);
            session.renew(pin, |other| is_in_use(other, view), &mut reply.head.headers);
        }
    }
}

/// Selects an endpoint for a new client whom the cache has answered, so that the client stays on the side of a canary whose page it
/// has received. The endpoint that produced the page would not do, because all new clients would go there.
fn endpoint_after_cache_hit(exchange: &mut Exchange<'_>) -> Option<u64> {
    let is_new = exchange.pinned.is_none() && exchange.context.record.settlement.has_cache_responded;
    let upstream = exchange.upstream.filter(|_| is_new)?;
    upstream.choose_for_session(exchange.forward_options(upstream).hash, exchange.context.record.started)
}

/// Returns whether a pin belongs to a service that receives requests, or is the mark of a running step. The pins of a replaced
/// release must be dropped, because they would send all returning clients to a later canary at the same addresses.
fn is_in_use(pin: u64, view: &View) -> bool {
    let (upstreams, routes) = (&view.table.upstreams, &view.table.routing.routes);
    let mut owners =
        upstreams.iter().filter(|upstream| upstream.endpoint_index_for_sticky_value(pin).is_some());
    view.table.canaries().iter().any(|split| split.step_mark() == Some(pin))
        || owners.any(|owner| {
            routes.iter().any(|route| match route.models() {
                Some(models) => {
                    models.targets().any(|own| Arc::ptr_eq(&upstreams[own.service.upstream], owner))
                }
                None => route.action.sends_to(owner, upstreams),
            })
        })
}
