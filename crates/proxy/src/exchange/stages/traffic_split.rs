//! The stage that selects the service of a route with `split` or `canary`.

use std::{rc::Rc, sync::Arc, time::Duration};

use gogate_http::worker::error::ProxyError;

use crate::{
    exchange::{
        reply::Reply,
        stage::{Next, Stage},
        state::Exchange,
    },
    routing::action::{
        Action,
        canary::CanarySplit,
        local::empty_response,
        service::ServiceTarget,
        split::{Branch, Split},
    },
    upstream::{health::usability::look_for_recovery, outcome::Outcome},
};

pub(in crate::exchange) enum TrafficSplit<'a> {
    Weights(&'a Split),
    Canary(&'a CanarySplit),
}

impl<'a> Stage<'a> for TrafficSplit<'a> {
    fn select(exchange: &Exchange<'a>) -> Option<Self> {
        match &exchange.request.route.action {
            Action::Split(split) => Some(Self::Weights(split)),
            Action::Canary(split) => Some(Self::Canary(split)),
            Action::Send(_) | Action::Local(_) | Action::Files(..) | Action::Models(_) => None,
        }
    }

    async fn run(self, exchange: &mut Exchange<'a>, next: Next) -> Result<Reply, ProxyError> {
        let view = exchange.view;
        let (target, edits) = match self {
            Self::Canary(split) => (select_side(split, exchange), None),
            Self::Weights(split) => match split.select(&view.table.upstreams, exchange.session_headers()) {
                Branch::Service(target, edits) => (target, edits.as_ref()),
                Branch::Status(status) => return Ok(Reply::generated(empty_response(*status))),
            },
        };
        if let Some(edits) = edits {
            let (request, headers) = (&mut exchange.request, &mut exchange.parts.headers);
            request.mirrored_headers = (!request.route.mirrors.is_empty()).then(|| Box::new(headers.clone()));
            edits.edit_request(headers);
            exchange.context.share_edits = Some(Arc::clone(edits));
        }
        exchange.context.record.metrics = Rc::clone(&view.metrics[target.counted]);
        exchange.upstream = Some(&view.upstreams[target.upstream]);
        next.run(exchange).await
    }
}

fn select_side<'a>(split: &'a CanarySplit, exchange: &Exchange<'_>) -> &'a ServiceTarget {
    let Exchange { client, view, .. } = exchange;
    let upstreams = &view.table.upstreams;
    let choice = split.select(upstreams, exchange.session_headers());
    if choice.avoids_broken_canary {
        let evidence = Outcome::Unreachable.consequences().rollouts;
        client.worker.metrics.count_outcome(&view.metrics[split.canary.counted], evidence, Duration::ZERO);
    }
    for other in
        split.wanted_services(upstreams).filter(|own| !Arc::ptr_eq(own, &upstreams[choice.target.upstream]))
    {
        look_for_recovery(other, &client.server.node.forbidden);
    }
    choice.target
}
