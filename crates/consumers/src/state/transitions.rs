//! The latest changes of a consumer's plan, and the latest reset of its usage. They are stored since format 9.
//!
//! Nodes report requests and refunds some time after they have admitted the requests. A report names the revision of the state at
//! that time, which shows whether its requests came before or after each transition.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::consumer::ConsumerId;
use crate::{
    period::{Hour, Period, PeriodUnit},
    shared_map::SharedMap,
};

/// A request that outlasts more changes than this is billed under the oldest plan that is remembered.
const PLAN_CHANGES_MAX: usize = 8;

/// The transitions of all consumers that had any. A restore does not transfer them, because its revisions differ.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transitions(SharedMap<ConsumerId, Arc<ConsumerTransitions>>);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ConsumerTransitions {
    /// The revision of each change with the plan before it, oldest first.
    former_plans: Vec<(u64, Arc<str>)>,
    reset: Option<Reset>,
}

/// A credit of all usage in the period of the length `unit`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Reset {
    pub(super) revision: u64,
    pub(super) hour: Hour,
    pub(super) unit: PeriodUnit,
}

impl Transitions {
    pub(super) fn record_plan_change(&mut self, consumer: ConsumerId, former_plan: &Arc<str>, revision: u64) {
        self.change(consumer, |own| {
            if own.former_plans.len() == PLAN_CHANGES_MAX {
                own.former_plans.remove(0);
            }
            own.former_plans.push((revision, Arc::clone(former_plan)));
        });
    }

    pub(super) fn record_reset(&mut self, consumer: ConsumerId, reset: Reset) {
        self.change(consumer, |own| own.reset = Some(reset));
    }

    fn change(&mut self, consumer: ConsumerId, change: impl FnOnce(&mut ConsumerTransitions)) {
        let mut own = self.0.get(&consumer).cloned().unwrap_or_default();
        change(Arc::make_mut(&mut own));
        self.0.insert(consumer, own);
    }

    pub(super) fn remove(&mut self, consumer: ConsumerId) {
        self.0.remove(&consumer);
    }

    /// Returns the plan that the consumer had at `revision`, or `None` if the plan has not changed since.
    pub(super) fn former_plan_at(&self, consumer: ConsumerId, revision: u64) -> Option<Arc<str>> {
        let mut changes = self.0.get(&consumer)?.former_plans.iter();
        changes.find(|(changed_at, _)| revision < *changed_at).map(|(_, plan)| Arc::clone(plan))
    }

    fn reset_since(&self, consumer: ConsumerId, revision: u64) -> Option<Reset> {
        self.0.get(&consumer)?.reset.filter(|reset| revision < reset.revision)
    }

    /// Returns whether a reset has credited in `period` the requests that were admitted at `revision` in `hour`.
    pub(super) fn is_reset(
        &self,
        consumer: ConsumerId,
        (revision, hour): (u64, Hour),
        period: Period,
    ) -> bool {
        self.reset_since(consumer, revision).is_some_and(|reset| {
            period.unit >= reset.unit
                && hour <= reset.hour
                && hour.period(reset.unit) == reset.hour.period(reset.unit)
        })
    }

    pub(crate) fn has_any_since(&self, consumer: ConsumerId, revision: u64) -> bool {
        self.former_plan_at(consumer, revision).is_some() || self.reset_since(consumer, revision).is_some()
    }
}
