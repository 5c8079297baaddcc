//! Refreshes a stale response in the background, for `stale-while-revalidate`.

use std::{rc::Rc, sync::Arc};

use http::{HeaderMap, Method, StatusCode, Uri};

use super::storing;
use crate::{
    cache::{conditional::make_unconditional, response::StoredResponse, store::Fetch},
    exchange::{
        client::Client,
        forward::{ForwardOptions, UpstreamResponse, forward},
        record::Record,
    },
    upstream::{LocalUpstream, body::RequestBody, outgoing::OutgoingRequest},
};

pub(super) struct Refresh {
    pub(super) fetch: Box<Fetch>,
    pub(super) stale: Arc<StoredResponse>,
    pub(super) upstream: Rc<LocalUpstream>,
}

impl Refresh {
    /// Sends a copy of a client's request in a task that is bounded by the route's timeouts.
    pub(super) fn start(
        self,
        client: &Client,
        target: &Uri,
        mut headers: HeaderMap,
        options: &ForwardOptions<'_>,
    ) {
        make_unconditional(&mut headers);
        self.stale.head.add_validators(&mut headers);
        let (scratch, transport) = (&client.worker.buffers.scratch, &self.upstream.plan.transport);
        let mut request =
            OutgoingRequest::new(Method::GET, target, &headers, None, RequestBody::None, scratch, transport);
        // The task needs a timer of its own, because it outlives the client's request.
        let record = Record::for_background_request(client.clone_for_stream());
        let ForwardOptions { hash, response_timeout, idle, until, .. } = *options;
        let retries = options.retries.cloned();
        tokio::task::spawn_local(async move {
            let options = ForwardOptions {
                hash,
                pinned: None,
                retries: retries.as_ref(),
                response_timeout,
                idle,
                until,
                grpc_deadline: None,
                is_grpc: false,
                upload: None,
            };
            match forward(record.client(), &self.upstream, &mut request, &options, &record).await {
                Ok(response) => self.finish(response, &options),
                Err(_) => self.fetch.fail(),
            }
        });
    }

    fn finish(self, response: UpstreamResponse, options: &ForwardOptions<'_>) {
        response.exchange.selected.count(response.head.status);
        match response.head.status {
            status if status.is_server_error() => self.fetch.fail(),
            StatusCode::NOT_MODIFIED => drop(storing::renew(*self.fetch, &self.stale, response)),
            _ => drop(storing::offer(self.fetch, &response.head, response.exchange, options.idle)),
        }
    }
}
