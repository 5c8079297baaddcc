//! Which periods are final, and which quotas the plans had at the end of each period.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};

use super::period_records::PeriodRecords;
use crate::period::{Hour, Period, PeriodUnit};

/// The quotas of each plan of the gateway document.
pub type PlanQuotas = BTreeMap<String, PlanQuota>;

/// The quotas of one plan. This type is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanQuota {
    /// The length of the plan's periods.
    pub unit: PeriodUnit,
    /// The number of requests in each period.
    pub requests: Option<u64>,
    /// The number of tokens in each period.
    pub tokens: Option<u64>,
}

/// The leader's command that makes periods final and records the current quotas. This type is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CalendarStep {
    /// The current hour.
    pub now: Hour,
    /// The first hour that is not final.
    pub final_before: Hour,
    /// The quotas in the active gateway document.
    pub quotas: PlanQuotas,
}

/// The cluster's record of ended periods.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Calendar {
    final_before: Hour,
    /// The current quotas, or `None` before the first step.
    quotas: Option<Arc<PlanQuotas>>,
    earlier_quotas: PeriodRecords<Arc<PlanQuotas>>,
}

impl Calendar {
    /// Returns the first hour whose usage can still change.
    #[must_use]
    pub fn final_before(&self) -> Hour {
        self.final_before
    }

    /// Returns whether the usage, plans and quotas of `period` can no longer change.
    #[must_use]
    pub fn is_final(&self, period: Period) -> bool {
        period < self.final_before.period(period.unit)
    }

    /// Returns the quotas at the end of `period`, or `None` if no quotas have been recorded.
    #[must_use]
    pub fn quotas_at_end_of(&self, period: Period) -> Option<&PlanQuotas> {
        self.earlier_quotas.first_after(period).or(self.quotas.as_ref()).map(|quotas| &**quotas)
    }

    pub(super) fn current_quotas(&self) -> Option<&PlanQuotas> {
        self.quotas.as_deref()
    }

    /// Returns whether `step` would change the calendar.
    #[must_use]
    pub fn needs(&self, step: &CalendarStep) -> bool {
        self.final_before_after(step) != self.final_before || self.quotas.as_deref() != Some(&step.quotas)
    }

    fn final_before_after(&self, step: &CalendarStep) -> Hour {
        // If the current hour is final, the cluster's clock was set back. The periods open again, because quotas
        // would otherwise not be enforced until the clock has caught up.
        if step.now < self.final_before { step.now } else { self.final_before.max(step.final_before) }
    }

    pub(super) fn advance(&mut self, step: CalendarStep) {
        self.final_before = self.final_before_after(&step);
        if let Some(previous) = self.quotas.as_ref().filter(|previous| ***previous != step.quotas) {
            for unit in PeriodUnit::ALL {
                self.earlier_quotas.newest(step.now.period(unit), || previous.clone());
            }
        }
        self.quotas = Some(Arc::new(step.quotas));
    }
}
