//! Polls a background response until its provider reports the usage, which no client is obliged to fetch.

use std::{
    future::poll_fn,
    rc::Rc,
    task::Poll,
    time::{Duration, Instant},
};

use gogate_http::memory::{Kind, Reservation};
use http::{HeaderMap, Method, StatusCode, Uri, header};
use http_body_util::BodyExt;

use crate::{
    exchange::{
        client::Client,
        forward::{ForwardOptions, forward},
        model_call::ModelCall,
        record::Record,
        reply::Reply,
        response_body::DetachedBody,
    },
    models::{
        fault::Fault,
        reader::{BodyFormat, ResponseReader},
        usage::UsageTally,
    },
    upstream::{LocalUpstream, body::RequestBody, outcome::Status, outgoing::OutgoingRequest},
};

/// Maximum number of responses that one worker follows. Further responses are charged by their estimate.
const FOLLOWED_MAX: usize = 1024;
const TASK_BYTES: usize = 8 << 10;

const INTERVAL_MIN: Duration = Duration::from_millis(250);
const INTERVAL_MAX: Duration = Duration::from_secs(2);
/// How long the deletion of a background response waits, so that the node that follows the response can still read its usage.
pub(super) const DELETION_DELAY: Duration = INTERVAL_MAX.saturating_mul(2);
const POLL_TIMEOUT: Duration = Duration::from_secs(30);
const FOLLOWING_TIME_MAX: Duration = Duration::from_secs(6 * 3600);

/// Dropping the value settles the call.
pub(super) struct BackgroundResponse {
    pub(super) call: Rc<ModelCall>,
    pub(super) upstream: Rc<LocalUpstream>,
    pub(super) endpoint: Box<str>,
    pub(super) uri: Uri,
    /// The headers of the request that has created the response, with the provider's key.
    pub(super) headers: HeaderMap,
}

impl BackgroundResponse {
    /// Starts a task that ends with the response, after a time limit, or when the worker drains.
    pub(super) fn follow(mut self, client: &Client) {
        let slot = Rc::clone(&client.server.background_responses);
        if Rc::strong_count(&slot) > FOLLOWED_MAX {
            return;
        }
        self.headers.remove(header::CONTENT_LENGTH);
        self.call.begin_following();
        let record = Record::for_background_request(client.clone_for_stream());
        tokio::task::spawn_local(async move {
            let _held = (slot, Reservation::new(Kind::Requests, TASK_BYTES));
            let last = self.wait_for_end(&record).await;
            self.call.end_following(last);
        });
    }

    /// Returns the final state of the response, or `None` if the provider does not reveal that state.
    async fn wait_for_end(&self, record: &Record) -> Option<UsageTally> {
        let (client, mut interval) = (record.client(), INTERVAL_MIN);
        while record.started.elapsed() < FOLLOWING_TIME_MAX {
            let due = Instant::now() + interval;
            poll_fn(|cx| {
                if client.worker.is_draining() || client.deadline.is_reached(due, cx) {
                    Poll::Ready(())
                } else {
                    Poll::Pending
                }
            })
            .await;
            if client.worker.is_draining() || !self.call.is_followed() {
                break;
            }
            match Box::pin(self.fetch(record)).await {
                Some((status, tally)) if status.is_success() && tally.has_final_status => return Some(tally),
                Some((status, _))
                    if matches!(Fault::of_status(status), Some(Fault::Client | Fault::Account)) =>
                {
                    break;
                }
                _ => interval = (interval * 2).min(INTERVAL_MAX),
            }
        }
        None
    }

    async fn fetch(&self, record: &Record) -> Option<(StatusCode, UsageTally)> {
        let (client, upstream) = (record.client(), &self.upstream);
        let (scratch, transport) = (&client.worker.buffers.scratch, &upstream.plan.transport);
        let mut request = OutgoingRequest::new(
            Method::GET,
            &self.uri,
            &self.headers,
            None,
            RequestBody::None,
            scratch,
            transport,
        );
        let options = ForwardOptions {
            picked: Some(std::slice::from_ref(&self.endpoint)),
            is_for_model: true,
            ..ForwardOptions::for_subrequest(upstream, POLL_TIMEOUT, None)
        };
        let response = forward(client, upstream, &mut request, &options, record).await.ok()?;
        response.exchange.selected.record_response_head(Status::Http(response.head.status), Instant::now());
        let Reply { mut head, body, filters } = Reply::from_subrequest(response, POLL_TIMEOUT.into());
        let mut body = DetachedBody::new(body, filters, &mut head, client);
        let (mut reader, mut tally) = (ResponseReader::new(BodyFormat::Whole), UsageTally::default());
        while let Some(frame) = body.frame().await {
            reader.read(frame.ok()?.into_data().unwrap_or_default(), &mut tally);
        }
        Some((head.status, tally))
    }
}

impl Drop for BackgroundResponse {
    fn drop(&mut self) {
        self.call.end_following(None);
    }
}
