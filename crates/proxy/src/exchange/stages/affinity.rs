//! The stage that sends a client to the endpoint of its sticky cookie, and sets that cookie.

use gogate_config::document::Sticky;
use gogate_http::{head::headers::is_https, worker::error::ProxyError};

use crate::{
    exchange::{
        reply::Reply,
        stage::{Next, Stage},
        state::Exchange,
    },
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
        let headers = &exchange.parts.headers;
        let session = Session::from_request(self.settings, self.service, headers, is_https(headers));
        exchange.pinned = session.pinned;
        let mut reply = next.run(exchange).await?;
        if let Some(endpoint) = exchange.responding_endpoint {
            let pin = self.service.sticky_cookie_value(endpoint);
            session.renew(pin, &exchange.view.table.upstreams, &mut reply.head.headers);
        }
        Ok(reply)
    }
}
