//! The earlier settings, the usage under earlier plans, and the credits of one consumer.
//!
//! Only a consumer that was changed or credited has an account. The usage under a period's last plan is not stored, because
//! it is the remainder of the period's total.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{amounts::Amounts, consumer::Metadata, period_records::PeriodRecords, usage::PAST_PERIODS_MAX};
use crate::period::{Hour, Period, PeriodUnit};

/// Maximum number of credits of one consumer in one month.
pub const CREDITS_PER_MONTH_MAX: usize = 100;

/// Beyond this number of changes of the plan in one period, the usage is added to the plan's latest entry.
const FORMER_PLANS_MAX: usize = 64;

/// The approximate encoded size of a record or a credit without its strings.
const RECORD_BYTES: usize = 32;

/// The settings of a consumer that appear on a bill.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BillingSettings {
    /// The name of the plan.
    pub plan: Arc<str>,
    /// The metadata.
    pub metadata: Metadata,
    /// The consumer's own quota, which overrides that of the plan.
    pub quota: Option<u64>,
}

/// A correction of a consumer's current usage. This type is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credit {
    /// The caller's name for the credit. A second credit with the same id has no effect.
    pub id: Arc<str>,
    /// The usage to subtract, or `None` to subtract all usage of the period.
    pub amounts: Option<Amounts>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Account {
    periods: PeriodRecords<AccountPeriod>,
    /// The hour of the last change or credit. A later command is never dated earlier, even if its node's clock is behind.
    pub(super) latest_hour: Hour,
    last_plan_change: Option<PlanChange>,
    credits: Vec<AppliedCredit>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct AccountPeriod {
    settings_at_start: Arc<BillingSettings>,
    /// The usage under each plan that the consumer has left during the period, in the order of leaving.
    former_plans: Vec<(Arc<str>, Amounts)>,
    credited: Amounts,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct PlanChange {
    former_plan: Arc<str>,
    /// The revision of the state that first contained the change.
    revision: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AppliedCredit {
    pub(super) credit: Credit,
    pub(super) month: Period,
    /// The usage that was subtracted, which is less than the credit if the consumer had used less.
    pub(super) subtracted: Amounts,
}

impl AccountPeriod {
    fn former_total(&self) -> Amounts {
        self.former_plans.iter().fold(Amounts::default(), |sum, (_, used)| sum.plus(*used))
    }
}

impl Account {
    /// Returns the settings at the end of `period`, or `None` if they are the current settings.
    pub(super) fn settings_at_end_of(&self, period: Period) -> Option<&BillingSettings> {
        self.periods.first_after(period).map(|next| &*next.settings_at_start)
    }

    pub(super) fn former_plans(&self, period: Period) -> &[(Arc<str>, Amounts)] {
        self.periods.get(period).map_or(&[], |record| &record.former_plans)
    }

    pub(super) fn credited(&self, period: Period) -> Amounts {
        self.periods.get(period).map(|record| record.credited).unwrap_or_default()
    }

    fn record(&mut self, period: Period, settings: &Arc<BillingSettings>) -> &mut AccountPeriod {
        self.periods.newest(period, || AccountPeriod {
            settings_at_start: settings.clone(),
            former_plans: Vec::new(),
            credited: Amounts::default(),
        })
    }

    /// Saves the settings that a change in `hour` replaces.
    pub(super) fn save_settings(&mut self, hour: Hour, settings: &Arc<BillingSettings>) {
        self.latest_hour = hour;
        for unit in PeriodUnit::ALL {
            self.record(hour.period(unit), settings);
        }
    }

    /// Assigns the usage since the last change of the plan to the plan in `settings`. `totals` has the usage of the
    /// hour, day and month. Without `keeps_order`, as in format 8, a plan that the consumer leaves again gets no second entry.
    pub(super) fn leave_plan(
        &mut self,
        settings: &Arc<BillingSettings>,
        totals: [Amounts; 3],
        revision: u64,
        keeps_order: bool,
    ) {
        for (unit, total) in PeriodUnit::ALL.into_iter().zip(totals) {
            let record = self.record(self.latest_hour.period(unit), settings);
            let used = total.minus(record.former_total());
            let searched =
                if keeps_order && record.former_plans.len() < FORMER_PLANS_MAX { 1 } else { usize::MAX };
            match record.former_plans.iter_mut().rev().take(searched).find(|(plan, _)| *plan == settings.plan)
            {
                Some((_, earlier)) => *earlier = earlier.plus(used),
                None => record.former_plans.push((settings.plan.clone(), used)),
            }
        }
        self.last_plan_change = Some(PlanChange { former_plan: settings.plan.clone(), revision });
    }

    /// Returns whether a node whose state had this revision still applied the consumer's former plan.
    pub(super) fn has_changed_plan_since(&self, revision: u64) -> bool {
        self.last_plan_change.as_ref().is_some_and(|change| revision < change.revision)
    }

    pub(super) fn last_former_plan(&self) -> Option<Arc<str>> {
        self.last_plan_change.as_ref().map(|change| Arc::clone(&change.former_plan))
    }

    /// Corrects the usage under a former plan, because a node admitted requests under that plan and reported them after the change.
    pub(super) fn correct_former_plan(
        &mut self,
        plan: &str,
        period: Period,
        correct: impl FnOnce(Amounts) -> Amounts,
    ) {
        let former = self.periods.get_mut(period).into_iter().flat_map(|record| &mut record.former_plans);
        let terms: Vec<_> = former.filter(|(own, _)| **own == *plan).map(|(_, used)| used).collect();
        // The latest term of the plan takes the difference, and earlier terms the rest of a larger reduction.
        let (mut left, count) =
            (correct(terms.iter().fold(Amounts::default(), |sum, used| sum.plus(**used))), terms.len());
        for (position, used) in (1..).zip(terms) {
            *used = if position == count { left } else { used.at_most(left) };
            left = left.minus(*used);
        }
    }

    /// Corrects the credited usage of a period that has had a credit.
    pub(super) fn correct_credited(&mut self, period: Period, correct: impl FnOnce(Amounts) -> Amounts) {
        if let Some(record) = self.periods.get_mut(period) {
            record.credited = correct(record.credited);
        }
    }

    /// Reduces the usage under former plans, the latest plan first, until it fits into the reduced `total` of the period.
    pub(super) fn limit_former_plans(&mut self, period: Period, mut total: Amounts) {
        for (_, used) in self.periods.get_mut(period).into_iter().flat_map(|record| &mut record.former_plans)
        {
            *used = used.at_most(total);
            total = total.minus(*used);
        }
    }

    pub(super) fn add_credited(&mut self, period: Period, settings: &Arc<BillingSettings>, amounts: Amounts) {
        let record = self.record(period, settings);
        record.credited = record.credited.plus(amounts);
    }

    pub(super) fn find_credit(&self, id: &str) -> Option<&AppliedCredit> {
        self.credits.iter().find(|applied| *applied.credit.id == *id)
    }

    pub(super) fn count_credits(&self, month: Period) -> usize {
        self.credits.iter().filter(|applied| applied.month == month).count()
    }

    /// Remembers a credit for as long as the usage of its month is retained.
    pub(super) fn remember_credit(&mut self, applied: AppliedCredit) {
        let oldest = applied.month.earlier(PAST_PERIODS_MAX as u32);
        self.credits.retain(|earlier| earlier.month >= oldest);
        self.credits.push(applied);
    }

    /// Returns a copy for a restore, after which the revisions of the backup's cluster have no meaning.
    pub(super) fn without_revision(&self) -> Self {
        Self { last_plan_change: None, ..self.clone() }
    }

    /// Returns an estimate of the encoded size.
    pub(super) fn bytes(&self) -> usize {
        let periods = self.periods.iter().map(|record| {
            let metadata =
                record.settings_at_start.metadata.iter().map(|(name, value)| name.len() + value.len());
            RECORD_BYTES * (1 + record.former_plans.len()) + metadata.sum::<usize>()
        });
        periods.chain(self.credits.iter().map(|applied| RECORD_BYTES + applied.credit.id.len())).sum()
    }
}
