//! Commits a change of consumers or bans, and waits until every live node enforces it.

use std::time::Instant;

use gogate_cluster::{
    CONSUMERS_TOPIC,
    state::{CONSUMERS_SINCE, Command, LEDGER_SINCE, Outcome, State},
};
use gogate_consumers::{ConsumerChange, Hour, Receipt};
use gogate_control::state_memory::for_record;
use serde::Serialize;

use crate::{
    call::{audit::AuditSubject, invocation::Invocation, once::IdempotencyKey, query::time_left},
    context::Context,
    error::ApiError,
    resources::common::{
        outcome_to_error, required_format::require_format, state_growth::check_state_growth,
    },
    response::{Response, json_bytes, with_unreached_header},
};

/// The result of a committed change.
pub(crate) struct ChangeResult<T> {
    pub(super) value: T,
    /// The names of the nodes that did not confirm the change.
    unreached: Vec<String>,
    /// The details for the audit log that the path does not contain.
    subject: Option<String>,
}

impl<T> ChangeResult<T> {
    /// Returns the result of a call that has changed nothing.
    pub(super) fn uncommitted(value: T) -> Self {
        Self { value, unreached: Vec::new(), subject: Some("no change".to_owned()) }
    }

    pub(super) fn with<U>(self, value: U, subject: String) -> ChangeResult<U> {
        ChangeResult { value, unreached: self.unreached, subject: Some(subject) }
    }

    /// Encodes the value, and adds the unreached nodes and the audit log's subject.
    pub(crate) fn respond(self, encode: impl FnOnce(T) -> Response) -> Response {
        let mut response = with_unreached_header(encode(self.value), &self.unreached);
        if let Some(subject) = self.subject {
            response.extensions_mut().insert(AuditSubject(subject));
        }
        response
    }
}

/// Returns the Unix time on which the nodes agree.
pub(super) fn cluster_time_ms(context: &Context) -> u64 {
    context.proxy.enforcer().view().clock.unix_ms_at(Instant::now())
}

/// Commits `changes` together, with the hour in which they are billed. Without a ledger, only one change can be committed.
pub(super) async fn commit_dated(
    call: Invocation<'_>,
    changes: Vec<ConsumerChange>,
    request: &(impl Serialize + Sync),
) -> Result<ChangeResult<Receipt>, ApiError> {
    if call.context.cluster.read(State::format) < LEDGER_SINCE {
        if let [change] = &changes[..]
            && !change.needs_ledger()
        {
            return commit(call, change.clone(), request).await;
        }
        require_format(
            call,
            LEDGER_SINCE,
            "credits, quotas of single consumers, erasures, labels and changes of keys",
        )
        .await?;
    }
    commit(call, ConsumerChange::Dated(Hour::at(cluster_time_ms(call.context)), changes), request).await
}

/// Commits `change`. A retry with the same idempotency key must have the same `request`.
pub(super) async fn commit(
    call: Invocation<'_>,
    change: ConsumerChange,
    request: &(impl Serialize + Sync),
) -> Result<ChangeResult<Receipt>, ApiError> {
    let cluster = &call.context.cluster;
    if cluster.read(State::format) < CONSUMERS_SINCE {
        require_format(call, CONSUMERS_SINCE, "consumers and bans").await?;
    }
    check_state_growth(call.context, |state| added_bytes(state, &change)).await?;
    let command =
        IdempotencyKey::wrap_command(call.idempotency_key(&json_bytes(request))?, Command::Consumers(change));
    match cluster.propose(command, time_left(call.deadline)).await? {
        Outcome::ConsumersChanged(receipt) => {
            let unreached = cluster.wait_until_enforced(CONSUMERS_TOPIC, receipt.revision).await;
            Ok(ChangeResult { value: receipt, unreached, subject: None })
        }
        outcome => Err(outcome_to_error(outcome)),
    }
}

/// Returns the memory of the consumers, keys and metadata that `change` adds. A change that withdraws access is never refused.
fn added_bytes(state: &State, change: &ConsumerChange) -> usize {
    let with_metadata = |metadata: &[(Box<str>, Box<str>)]| {
        for_record(metadata.iter().map(|(name, value)| (name, value)), &[])
    };
    match change {
        ConsumerChange::Put { updates, .. } => updates
            .iter()
            .map(|update| {
                let before = state.consumers().catalog().directory.get(&update.name);
                if before.is_some() && update.is_disabled == Some(true) {
                    return 0;
                }
                let after = with_metadata(update.metadata.as_deref().unwrap_or_default());
                after.saturating_sub(before.map_or(0, |own| with_metadata(&own.metadata)))
                    + size_of_val(&*update.keys)
            })
            .sum(),
        ConsumerChange::Dated(_, changes) => changes.iter().map(|change| added_bytes(state, change)).sum(),
        _ => 0,
    }
}
