//! Charges each attempt of a request to a language model exactly once, by the attempt's outcome.
//!
//! The request's record and the body of its response share a [`ModelCall`]. The body settles the call before the client
//! receives the end of the response. If the response never ends, the record settles the call with an estimate.

use std::{
    cell::{RefCell, RefMut},
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};

use gogate_consumers::{PricedTokens, TokenReservation, UsageTarget};
use gogate_http::worker::metrics::RouteMetrics;
use gogate_models::usage::{Estimate, ResponseStatus, UsageTally, Work};
use gogate_telemetry::access_log::ModelFields;
use http::StatusCode;
use opentelemetry::KeyValue;

use crate::{
    exchange::stages::models::background_slots::BackgroundSlot,
    upstream::outcome::{HealthEffect, Outcome},
};

/// A connection that breaks sooner, and before any output, was probably closed before the provider accepted the request.
const ACCEPTED_AFTER: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(in crate::exchange) struct ModelCall {
    /// The name of the model, as the client sent it.
    pub(in crate::exchange) model: Arc<str>,
    pub(in crate::exchange) estimate: Estimate,
    pub(in crate::exchange) is_stream: bool,
    _background_slot: Option<BackgroundSlot>,
    state: RefCell<CallState>,
}

#[derive(Debug, Default)]
struct CallState {
    reservation: Option<TokenReservation>,
    attempt: Attempt,
    /// The endpoints of the current target that have received the request.
    tried_endpoints: Vec<u64>,
    charges: Vec<(UsageTarget, PricedTokens)>,
    is_estimated: bool,
    /// Whether a task waits for the usage of a background response, and will settle the call.
    is_followed: bool,
}

#[derive(Debug, Default)]
struct Attempt {
    /// The target and its counters, until the attempt is charged.
    target: Option<(UsageTarget, Rc<RouteMetrics>)>,
    sent_at: Option<Instant>,
    first_output_at: Option<Instant>,
    /// The attempt counts as abandoned until it has an outcome.
    outcome: Option<Outcome>,
    tally: UsageTally,
}

impl Attempt {
    /// Adds the final state of a background response. A response that was cancelled or has failed may have no usage.
    fn merge_final_state(&mut self, last: UsageTally) {
        let has_streamed_more =
            self.tally.seen_output() > last.seen_output() && last.reported_total().is_none();
        let has_failed = last.fault.is_some() && !last.has_output;
        let has_never_run = (self.tally.status, last.status, last.seen_output())
            == (ResponseStatus::Queued, ResponseStatus::Cancelled, 0);
        let is_refused = (has_failed || has_never_run) && !has_streamed_more;
        self.outcome =
            Some(if is_refused { Outcome::Declined(StatusCode::BAD_GATEWAY) } else { Outcome::Abandoned });
        if has_streamed_more {
            self.tally.status = last.status;
        } else {
            // The model has worked unseen until now.
            (self.tally, self.first_output_at) = (last, None);
        }
    }

    fn work(&self, is_stream: bool) -> Work {
        let Some(sent_at) = self.sent_at else { return Work::Refused };
        let silence = || self.first_output_at.unwrap_or_else(Instant::now) - sent_at;
        match self.outcome.unwrap_or(Outcome::Abandoned) {
            Outcome::Completed(_) => Work::Complete,
            Outcome::NotSent(_)
            | Outcome::Unreachable
            | Outcome::Declined(_)
            | Outcome::Refused(_)
            | Outcome::ServerError(_) => Work::Refused,
            Outcome::FailedBeforeOutput if silence() < ACCEPTED_AFTER && !self.tally.awaits_usage => {
                Work::Refused
            }
            // A stream that times out before its first output has probably waited in the provider's queue.
            Outcome::Unanswered if is_stream => Work::Interrupted { unseen: Duration::ZERO },
            Outcome::Unanswered
            | Outcome::Abandoned
            | Outcome::FailedBeforeOutput
            | Outcome::FailedAfterOutput => Work::Interrupted { unseen: silence() },
        }
    }
}

fn totals(charges: &[(UsageTarget, PricedTokens)]) -> (u64, u64) {
    charges.iter().fold((0, 0), |(input, output), (_, own)| (input + own.input, output + own.output))
}

impl ModelCall {
    pub(in crate::exchange) fn new(
        model: Arc<str>,
        estimate: Estimate,
        is_stream: bool,
        reservation: Option<TokenReservation>,
        background_slot: Option<BackgroundSlot>,
    ) -> Self {
        Self {
            model,
            estimate,
            is_stream,
            _background_slot: background_slot,
            state: RefCell::new(CallState { reservation, ..CallState::default() }),
        }
    }

    /// Charges the previous attempt, and begins the next. Without a `target`, the attempt is free whatever its response reports.
    pub(in crate::exchange) fn begin_attempt(
        &self,
        target: Option<(UsageTarget, Rc<RouteMetrics>)>,
        reads_names: bool,
    ) {
        let state = &mut *self.state.borrow_mut();
        self.charge_attempt(state);
        state.attempt = Attempt { target, ..Attempt::default() };
        state.attempt.tally.names = reads_names.then(Box::default);
    }

    pub(in crate::exchange) fn mark_sent(&self, endpoint: u64) {
        let mut state = self.state.borrow_mut();
        state.attempt.sent_at = Some(Instant::now());
        state.tried_endpoints.push(endpoint);
    }

    pub(in crate::exchange) fn sent_at(&self) -> Option<Instant> {
        self.state.borrow().attempt.sent_at
    }

    pub(in crate::exchange) fn mark_first_output(&self) {
        self.state.borrow_mut().attempt.first_output_at = Some(Instant::now());
    }

    /// Returns whether the model has generated output for the current attempt, which is therefore charged.
    pub(in crate::exchange) fn has_generated(&self) -> bool {
        let tally = self.tally();
        tally.has_output || tally.awaits_usage
    }

    pub(in crate::exchange) fn tried_endpoints(&self) -> RefMut<'_, Vec<u64>> {
        RefMut::map(self.state.borrow_mut(), |state| &mut state.tried_endpoints)
    }

    pub(in crate::exchange) fn tally(&self) -> RefMut<'_, UsageTally> {
        RefMut::map(self.state.borrow_mut(), |state| &mut state.attempt.tally)
    }

    /// Sets the outcome of the current attempt, unless the attempt has one.
    pub(in crate::exchange) fn end_attempt(&self, outcome: Outcome) {
        self.state.borrow_mut().attempt.outcome.get_or_insert(outcome);
    }

    pub(in crate::exchange) fn outcome(&self) -> Option<Outcome> {
        self.state.borrow().attempt.outcome
    }

    pub(in crate::exchange) fn has_failed(&self) -> bool {
        self.outcome().is_some_and(|outcome| outcome.consequences().health == HealthEffect::Failure)
    }

    fn charge_attempt(&self, CallState { attempt, charges, is_estimated, .. }: &mut CallState) {
        let Some((target, metrics)) = attempt.target.take() else { return };
        let work = attempt.work(self.is_stream);
        attempt.tally.has_broken |=
            matches!(attempt.outcome, Some(Outcome::FailedBeforeOutput | Outcome::FailedAfterOutput));
        if work == Work::Refused && attempt.tally.reported_total().is_none() {
            // Anthropic reports the input before it knows whether it has the capacity to respond.
            attempt.tally.forget_counts();
        }
        let (usage, earlier) = (attempt.tally.usage(self.estimate, work), charges.len());
        let at_service =
            |(model, tokens)| (UsageTarget { service: Arc::clone(&target.service), model }, tokens);
        charges.extend(attempt.tally.other_models().map(at_service));
        charges.extend((usage.tokens != PricedTokens::default()).then_some((target, usage.tokens)));
        if charges.len() > earlier {
            let (input, output) = totals(&charges[earlier..]);
            metrics.count_tokens(&self.model, input, output, usage.is_estimated);
            *is_estimated |= usage.is_estimated;
        }
    }

    /// Records the usage of all attempts, and releases the reservation. Further calls have no effect.
    pub(in crate::exchange) fn settle(&self) {
        let state = &mut *self.state.borrow_mut();
        if state.is_followed {
            return;
        }
        self.charge_attempt(state);
        if let Some(reservation) = state.reservation.take().filter(|_| !state.charges.is_empty()) {
            reservation.settle_by_target(&state.charges);
        }
    }

    /// Makes the current attempt free because the gateway has cut it short, unless the provider has reported its usage.
    pub(in crate::exchange) fn waive_attempt(&self) {
        let CallState { attempt, is_followed, .. } = &mut *self.state.borrow_mut();
        if !*is_followed && attempt.outcome.is_none() && attempt.tally.reported_total().is_none() {
            attempt.target = None;
        }
    }

    /// Postpones the charge until [`Self::end_following`].
    pub(in crate::exchange) fn begin_following(&self) {
        self.state.borrow_mut().is_followed = true;
    }

    /// Records the status of an unfinished background response. The time in the provider's queue costs no tokens.
    pub(in crate::exchange) fn record_status(&self, status: ResponseStatus) {
        let attempt = &mut self.state.borrow_mut().attempt;
        attempt.tally.status = status;
        if status == ResponseStatus::Queued {
            attempt.sent_at = Some(Instant::now());
        }
    }

    pub(in crate::exchange) fn release_from_rate(&self) {
        self.state.borrow_mut().reservation.iter_mut().for_each(TokenReservation::release_from_rate);
    }

    /// Settles the call by the final state of its background response, or else by an estimate.
    pub(in crate::exchange) fn end_following(self: &Rc<Self>, last: Option<UsageTally>) {
        self.state.borrow_mut().is_followed = false;
        if let Some(tally) = last {
            self.state.borrow_mut().attempt.merge_final_state(tally);
        } else if Rc::strong_count(self) > 1 {
            // The client still reads the stream, which will report the usage.
            return;
        }
        self.settle();
    }

    pub(in crate::exchange) fn log_fields(&self) -> ModelFields<'_> {
        let state = self.state.borrow();
        let ((input_tokens, output_tokens), usage) = match &state.charges[..] {
            _ if state.is_followed => ((self.estimate.input, self.estimate.output), "estimated"),
            [] => ((0, 0), "none"),
            charges => (totals(charges), if state.is_estimated { "estimated" } else { "reported" }),
        };
        ModelFields { name: &self.model, input_tokens, output_tokens, usage }
    }

    /// Returns the span attributes that describe the response.
    pub(in crate::exchange) fn response_attributes(&self) -> Vec<KeyValue> {
        let ModelFields { input_tokens, output_tokens, usage, .. } = self.log_fields();
        if input_tokens + output_tokens == 0 {
            return Vec::new();
        }
        let mut attributes = vec![
            KeyValue::new("gen_ai.usage.input_tokens", input_tokens.cast_signed()),
            KeyValue::new("gen_ai.usage.output_tokens", output_tokens.cast_signed()),
            KeyValue::new("gogate.usage.estimated", usage == "estimated"),
        ];
        if let Some(names) = self.tally().names.take() {
            attributes.extend(names.id.map(|id| KeyValue::new("gen_ai.response.id", id)));
            attributes.extend(names.model.map(|model| KeyValue::new("gen_ai.response.model", model)));
        }
        attributes
    }
}
