//! Follows a request to its one [`Outcome`], and passes that outcome on to billing and to the analysis of rollouts.

use std::{
    cell::Cell,
    rc::Rc,
    time::{Duration, Instant},
};

use gogate_http::{head::grpc, worker::metrics::RouteMetrics};
use gogate_telemetry::outcomes::{ErrorClass, Evidence};
use http::StatusCode;

use crate::{
    exchange::client::Client,
    policy::BilledRequest,
    upstream::outcome::{Billing, Outcome, Status},
};

/// The end of an older stream does not count against a change, because the stream may have begun long before that change.
const JUDGED_STREAM_AGE_MAX: Duration = Duration::from_secs(30);

/// A client that leaves sooner has probably cancelled its request, which is then not listed as a failure.
const LISTED_WAIT_MIN: Duration = Duration::from_millis(450);

/// The facts that decide how a request ends.
#[derive(Debug)]
pub(in crate::exchange) struct Settlement {
    /// The outcome for the client if the request ended now.
    outcome: Outcome,
    /// The outcome of the last attempt at the route's service, or `None` if there was no attempt.
    pub(in crate::exchange) last_attempt: Option<Outcome>,
    /// Whether any attempt may have delivered the request to the route's service.
    pub(in crate::exchange) was_sent: Cell<bool>,
    /// Whether the cache has responded, even if an error page has since replaced that response.
    pub(in crate::exchange) has_cache_responded: bool,
    /// Set while the client waits for the next part of the service's response body.
    body_wait: Option<BodyWait>,
    /// The deadline that the client has set with `grpc-timeout`.
    pub(in crate::exchange) grpc_deadline: Option<Instant>,
    /// The usage that the request has added, until it is refunded.
    pub(in crate::exchange) bill: Option<BilledRequest>,
    /// Whether the client's sticky session began during the current step of the route's canary.
    pub(in crate::exchange) is_of_new_session: bool,
    /// The version of the document under which a long-lived stream has opened.
    pub(in crate::exchange) stream_version: u64,
    /// The route whose login this request completes.
    pub(in crate::exchange) login_route: Option<Rc<RouteMetrics>>,
}

#[derive(Debug, Clone, Copy)]
struct BodyWait {
    since: Instant,
    /// Whether the body may be a feed without an end, which every client leaves at some time.
    may_be_endless: bool,
}

/// Counts a request as waiting for its service until the value is dropped.
pub(crate) struct OpenRequest<'a> {
    client: &'a Client,
    route: &'a Rc<RouteMetrics>,
}

impl Settlement {
    #[inline]
    pub(in crate::exchange) fn new() -> Self {
        Self {
            outcome: Outcome::Abandoned,
            last_attempt: None,
            was_sent: Cell::new(false),
            has_cache_responded: false,
            body_wait: None,
            grpc_deadline: None,
            bill: None,
            is_of_new_session: false,
            stream_version: 0,
            login_route: None,
        }
    }

    /// Records how the request ends unless something else happens. A failure at the client's own deadline is the client's doing.
    #[inline]
    pub(in crate::exchange) fn set_outcome(&mut self, outcome: Outcome) {
        let is_too_late = grpc::is_deadline_expired(self.grpc_deadline)
            && outcome.consequences().rollouts == Evidence::Response(Some(ErrorClass::Server));
        self.outcome = if is_too_late { Outcome::Abandoned } else { outcome };
    }

    /// Records the result of a gRPC call, unless the call has already failed in another way.
    pub(in crate::exchange) fn set_grpc_status(&mut self, status: u8) {
        if matches!(self.outcome, Outcome::Completed(_)) {
            self.set_outcome(Outcome::of_status(Status::Grpc(status)));
        }
    }

    #[inline]
    pub(in crate::exchange) fn outcome(&self) -> Outcome {
        match self.outcome {
            Outcome::Completed(_) if self.body_wait.is_some_and(|wait| !wait.may_be_endless) => {
                Outcome::Abandoned
            }
            outcome => outcome,
        }
    }

    /// Returns for how long the client of a request that has lasted for `duration` has been waiting for the gateway.
    fn time_waited(&self, client: &Client, duration: Duration) -> Duration {
        client.upload_pause.get().limit_wait(self.body_wait.map_or(duration, |wait| wait.since.elapsed()))
    }

    /// Returns whether the request has failed in a way that its HTTP status does not show. Leaving a stream that `has_flowed` is normal.
    pub(in crate::exchange) fn is_unfinished(
        &self,
        client: &Client,
        duration: Duration,
        has_flowed: bool,
    ) -> bool {
        let has_left = self.outcome == Outcome::Abandoned || (self.body_wait.is_some() && !has_flowed);
        matches!(self.outcome, Outcome::FailedAfterOutput | Outcome::ServerError(Status::Grpc(_)))
            || (has_left && self.time_waited(client, duration) >= LISTED_WAIT_MIN)
    }

    /// Records that the service has not sent the next part of its body yet.
    pub(in crate::exchange) fn begin_body_wait(
        &mut self,
        client: &Client,
        route: &Rc<RouteMetrics>,
        may_be_endless: bool,
    ) {
        if self.body_wait.is_none() && self.was_sent.get() {
            self.body_wait = Some(BodyWait { since: Instant::now(), may_be_endless });
            client.worker.metrics.count_open_requests(route, 1);
        }
    }

    #[inline]
    pub(in crate::exchange) fn end_body_wait(&mut self, client: &Client, route: &Rc<RouteMetrics>) {
        if self.body_wait.take().is_some() {
            client.worker.metrics.count_open_requests(route, -1);
        }
    }

    /// Ends a request that has been counted. `stream_duration` is set if that happened when the request opened a long-lived stream.
    #[inline]
    pub(in crate::exchange) fn finish(
        &mut self,
        client: &Client,
        route: &Rc<RouteMetrics>,
        stream_duration: Option<Duration>,
    ) {
        self.refund_if_free(client);
        // A stream that the previous version has opened often breaks because its old service is stopped.
        let is_judged = |age: &Duration| {
            *age < JUDGED_STREAM_AGE_MAX && self.stream_version == client.server.view().table.version()
        };
        if self.body_wait.is_some_and(|wait| wait.may_be_endless) {
            self.count_silence(client, route);
        } else if let Some(age) = stream_duration.filter(is_judged) {
            client.worker.metrics.count_stream_end(route, self.outcome.consequences().rollouts, age);
        }
        self.end_body_wait(client, route);
    }

    /// Counts how long a feed has been silent at its end. The feed has counted as a success, but long silences can show that it hangs.
    pub(in crate::exchange) fn count_silence(&self, client: &Client, route: &Rc<RouteMetrics>) {
        if let Some(wait) = self.body_wait {
            let silence = client.upload_pause.get().limit_wait(wait.since.elapsed());
            client.worker.metrics.count_stream_end(route, Evidence::Abandonment, silence);
        }
    }

    /// Takes the request out of its consumer's usage if its outcome is free.
    #[inline]
    pub(in crate::exchange) fn refund_if_free(&mut self, client: &Client) {
        let Some(bill) = &self.bill else { return };
        let is_billed = match self.outcome().consequences().billing {
            Billing::Always => true,
            Billing::IfSent => self.was_sent.get(),
            Billing::IfSentAndErrorsCount => self.was_sent.get() && bill.counts_server_errors,
        };
        if !is_billed && !self.has_cache_responded {
            bill.refund(&client.server.node.enforcer);
            self.bill = None;
        }
    }

    /// Counts the request for the analysis of changes and canaries, from which the cache must not hide a failing service.
    #[inline]
    pub(in crate::exchange) fn count_for_rollouts(
        &self,
        client: &Client,
        route: &Rc<RouteMetrics>,
        status: u16,
        duration: Duration,
    ) {
        let counters = &client.worker.metrics;
        let outcome = match self.last_attempt {
            _ if !self.has_cache_responded => self.outcome(),
            Some(outcome) => outcome,
            None => return counters.count_cached_outcome(route, status),
        };
        let evidence = outcome.consequences().rollouts;
        let duration =
            if evidence == Evidence::Abandonment { self.time_waited(client, duration) } else { duration };
        if self.is_of_new_session {
            counters.count_new_session_outcome(route, evidence, duration);
        }
        match &self.login_route {
            None => counters.count_outcome(route, evidence, duration),
            // Anybody can request a callback without having begun a login.
            Some(_)
                if matches!(
                    outcome,
                    Outcome::NotSent(StatusCode::BAD_REQUEST | StatusCode::METHOD_NOT_ALLOWED)
                ) => {}
            Some(route) => counters.count_login_outcome(route, evidence, duration),
        }
    }
}

impl<'a> OpenRequest<'a> {
    #[inline]
    pub(in crate::exchange) fn new(client: &'a Client, route: &'a Rc<RouteMetrics>) -> Self {
        client.worker.metrics.count_open_requests(route, 1);
        Self { client, route }
    }
}

impl Drop for OpenRequest<'_> {
    #[inline]
    fn drop(&mut self) {
        self.client.worker.metrics.count_open_requests(self.route, -1);
    }
}
