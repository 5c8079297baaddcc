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
        self.renew_cookie(session, exchange, &mut reply);
        Ok(reply)
    }
}

impl<'a> Affinity<'a> {
    pub(super) fn read_cookie(&self, exchange: &mut Exchange<'_>) -> Session<'a> {
        let headers = &exchange.parts.headers;
        let mut session = Session::from_request(self.settings, self.service, headers, is_https(headers));
        exchange.pinned = session.pinned;
        if let Action::Canary(split) = &exchange.request.route.action
            && let Some(mark) = split.step_mark()
        {
            exchange.context.record.settlement.is_of_new_session = session.mark_if_new(mark);
        }
        session
    }

    pub(super) fn renew_cookie(&self, session: Session<'_>, exchange: &Exchange<'_>, reply: &mut Reply) {
        if let Some(endpoint) = exchange.responding_endpoint {
            let pin = self.service.sticky_cookie_value(endpoint);
            session.renew(pin, |other| is_in_use(other, exchange.view), &mut reply.head.headers);
        }
    }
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
