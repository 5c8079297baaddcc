//! Polls a background response until its provider reports the usage, which no client is obliged to fetch.

use std::{
    future::poll_fn,
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};

use gogate_backoff::Backoff;
use gogate_config::header_text::utf8_header_value;
use gogate_consumers::{
    PartitionRule, PeriodUnit, TokenEstimate, TokenLimits, TokenReservation, UsageTarget,
};
use gogate_http::{framing::response::ResponsePart, worker::metrics::RouteMetrics};
use gogate_models::{
    headers,
    reader::{BodyFormat, ResponseReader},
    usage::{Estimate, ResponseStatus, UsageTally},
};
use gogate_telemetry::clock::wall_clock_ms;
use http::{HeaderMap, HeaderName, Method, StatusCode};
use tokio::{
    task::{spawn_blocking, spawn_local},
    time::{sleep, timeout},
};
use tracing::warn;

use super::pending::{PendingFile, PendingResponse};
use crate::{
    exchange::{record::model_call::ModelCall, server::Server},
    upstream::{EndpointQuery, body::RequestBody, outcome::Status, outgoing::OutgoingRequest},
};

const INTERVAL_MIN: Duration = Duration::from_millis(250);
const INTERVAL_MAX: Duration = Duration::from_secs(2);
/// How long the deletion of a background response waits, so that the node that follows the response can still read its usage.
pub(super) const DELETION_DELAY: Duration = INTERVAL_MAX.saturating_mul(2);
const POLL_TIMEOUT: Duration = Duration::from_secs(30);
/// The age from which a response no longer counts for its consumer's rate, and is polled less often while it is queued. Thousands of
/// queued responses would otherwise use up the account's rate limit at the provider.
const LONG_WAIT: Duration = Duration::from_secs(60);
/// Maximum interval between two polls of a response that has been queued for longer than [`LONG_WAIT`].
const QUEUED_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// The node stops polling a background response, and charges an estimate, if no poll has succeeded for this long.
const FAILURE_TIME_MAX: Duration = Duration::from_secs(6 * 3600);
/// The node stops polling a background response, and charges an estimate, if the response is still unfinished at this age.
const AGE_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
/// The number of consecutive polls that must fail to find a response before the response counts as deleted.
const MISSES_MAX: u32 = 5;

/// The interval between searches for the responses of an earlier process, which may still be draining.
const RESUME_INTERVAL: Duration = Duration::from_secs(5);

struct Follower {
    server: Rc<Server>,
    call: Rc<ModelCall>,
    pending: PendingResponse,
}

/// Starts a task that ends with the response, after a time limit, or with the worker.
pub(super) fn follow(server: &Rc<Server>, call: &Rc<ModelCall>, pending: PendingResponse) {
    let directory = server.node.background_directory.get().cloned();
    let follower = Follower::new(server, Rc::clone(call), pending.clone());
    let saving = spawn_blocking(move || {
        let file = PendingFile::create(&directory?, &pending);
        file.inspect_err(
            |error| warn!(%error, "cannot save a background response; a restart would lose its usage"),
        )
        .ok()
    });
    spawn_local(async move { follower.run(saving.await.ok().flatten()).await });
}

/// Follows the responses that an earlier process has left. Runs until the worker drains.
pub(crate) async fn resume(server: Rc<Server>) {
    while !server.worker.is_draining() {
        // The first table ends the wait, so that the reservations are back when the first requests arrive.
        let is_starting = server.view().table.version() == 0;
        tokio::select! {
            () = server.node.table_replaced.notified(), if is_starting => {}
            () = sleep(RESUME_INTERVAL) => {}
        }
        let Some(directory) = server.node.background_directory.get().cloned() else { continue };
        let count_max =
            if server.view().table.version() == 0 { 0 } else { server.node.background_slots.free() };
        for (file, pending) in
            spawn_blocking(move || PendingFile::adopt(&directory, count_max)).await.unwrap_or_default()
        {
            spawn_local(Follower::new(&server, resumed_call(&server, &pending), pending).run(Some(file)));
        }
    }
}

/// Returns a call whose reservation cannot be refused, because its request has been admitted already.
fn resumed_call(server: &Server, pending: &PendingResponse) -> Rc<ModelCall> {
    let limits = TokenLimits {
        quota: Some(u64::MAX >> 16),
        unit: PeriodUnit::Month,
        is_quota_soft: true,
        rate: None,
        on_partition: PartitionRule::Allow,
    };
    let (model, (input, output)) = (Arc::from(&*pending.model), pending.estimate);
    let reserve = |consumer| {
        TokenReservation::new(
            &server.node.enforcer,
            consumer,
            &model,
            &limits,
            TokenEstimate { input, output_max: Some(output) },
            Instant::now(),
        )
        .ok()
    };
    let reservation = pending.consumer.and_then(reserve);
    let call = ModelCall::new(
        model,
        Estimate { input, output, is_background: true, ..Estimate::default() },
        false,
        reservation,
        Some(server.node.background_slots.take(pending.consumer)),
    );
    let target = UsageTarget { service: (*pending.service).into(), model: (*pending.target_model).into() };
    call.begin_attempt(Some((target, Rc::new(RouteMetrics::new(&Arc::default(), &Arc::default())))), false);
    call.mark_sent(0);
    Rc::new(call)
}

impl Follower {
    fn new(server: &Rc<Server>, call: Rc<ModelCall>, pending: PendingResponse) -> Self {
        call.begin_following();
        Self { server: Rc::clone(server), call, pending }
    }

    async fn run(self, file: Option<PendingFile>) {
        let last = self.wait_for_end().await;
        // A file that stays would be resumed, and then charged again.
        if let Some(file) = file
            && let Ok(Err(error)) = spawn_blocking(|| file.remove()).await
        {
            return warn!(%error, "cannot remove the file of a background response; its usage is recorded later");
        }
        self.call.end_following(last);
    }

    /// Returns the final state of the response, or `None` if the provider does not reveal that state.
    async fn wait_for_end(&self) -> Option<UsageTally> {
        let (mut interval, mut misses, mut found_at) = (INTERVAL_MIN, 0, Instant::now());
        loop {
            let age = Duration::from_millis(wall_clock_ms().saturating_sub(self.pending.started_ms));
            if age >= LONG_WAIT {
                self.call.release_from_rate();
            }
            sleep(interval).await;
            // The client's own stream has reported the usage.
            if self.call.tally().reported_total().is_some() {
                return None;
            }
            match Box::pin(timeout(POLL_TIMEOUT, self.fetch())).await.ok().flatten() {
                Some((status, tally)) if status.is_success() && tally.status.is_final() => {
                    return Some(tally);
                }
                Some((status, tally)) if status.is_success() => {
                    self.call.record_status(tally.status);
                    (misses, found_at) = (0, Instant::now());
                }
                Some((
                    StatusCode::BAD_REQUEST | StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED,
                    _,
                )) => misses += 1,
                _ => {}
            }
            if misses == MISSES_MAX || found_at.elapsed() > FAILURE_TIME_MAX || age > AGE_MAX {
                let PendingResponse { service, model, .. } = &self.pending;
                warn!(service, model, "cannot read the usage of a background response; charging an estimate");
                return None;
            }
            let is_waiting = age >= LONG_WAIT && self.call.tally().status == ResponseStatus::Queued;
            let interval_max = if is_waiting { QUEUED_INTERVAL_MAX } else { INTERVAL_MAX };
            interval = Backoff::new(INTERVAL_MIN, interval_max).delay_after(interval);
        }
    }

    async fn fetch(&self) -> Option<(StatusCode, UsageTally)> {
        let (server, pending, now) = (&self.server, &self.pending, Instant::now());
        let view = server.view();
        let named = view.table.upstream_index(&pending.service).and_then(|index| view.upstreams.get(index));
        let renamed =
            || view.upstreams.iter().find(|own| own.plan.index_of_address(&pending.endpoint).is_some());
        let Some(upstream) = named.or_else(renamed) else {
            return Some((StatusCode::NOT_FOUND, UsageTally::default()));
        };
        let selected = upstream
            .select_address(&pending.endpoint, now)
            .unwrap_or_else(|| upstream.choose(&EndpointQuery::any(now)))
            .ok()?;

        let (service, pool) = (&upstream.plan.service, selected.pool());
        let policies = view.table.routing.policies_of(&pending.listener, &pending.route);
        let mut fields: HeaderMap =
            policies.iter().flat_map(|own| &own.added_request_headers).cloned().collect();
        for (name, value) in &pending.headers {
            fields.insert(name.parse::<HeaderName>().ok()?, utf8_header_value(value).ok()?);
        }
        headers::prepare_request(&mut fields, service.provider.as_ref());
        let (scratch, transport) = (&server.worker.buffers.scratch, &upstream.plan.transport);
        let mut request = OutgoingRequest::new(
            Method::GET,
            &pending.uri.parse().ok()?,
            &fields,
            None,
            RequestBody::None,
            scratch,
            transport,
        );
        request.set_provider_host(service, &pool.target.host);

        let mut pooled = match pool.take_idle(&service.pool, now, true) {
            Some(pooled) => pooled,
            None => pool.take(&service.pool).await.ok()?,
        };
        if pooled.connection().is_none() {
            pooled.connect(None, &server.worker, &server.node.forbidden).await.ok()?;
        }
        let connection = pooled.connection()?;
        connection.begin(&request);
        let status = poll_fn(|cx| connection.poll_head(cx, drop)).await.ok()?.status;
        // A failed poll does not count against the endpoint, because the polls of one response would keep its breaker open for all.
        if status.is_success() {
            selected.record_response_head(Status::Http(status), Instant::now());
        } else {
            selected.log_failure(
                &format!("a poll for the usage of a background response has received {status}"),
                None,
            );
        }
        let (mut reader, mut tally) = (ResponseReader::new(BodyFormat::Whole), UsageTally::default());
        while let Some(ResponsePart::Body(frame)) = poll_fn(|cx| connection.poll_part(cx)).await.ok()? {
            reader.read(frame.into_data().unwrap_or_default(), &mut tally);
        }
        pooled.give_back();
        Some((status, tally))
    }
}
