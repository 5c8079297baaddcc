//! Reads what a consumer is billed for in one period.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{
    account::BillingSettings,
    amounts::Amounts,
    catalog::Catalog,
    consumer::{Consumer, ConsumerId},
    usage::{PAST_PERIODS_MAX, Usage},
};
use crate::period::{Hour, Period};

/// The usage and the settings of one consumer in one period. A statement of a final period never changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Statement {
    /// The settings at the end of the period, or now if the period has not ended.
    pub settings: BillingSettings,
    /// The usage under all plans, after credits.
    pub used: Amounts,
    /// The usage that credits have subtracted.
    pub credited: Amounts,
    /// The usage under each plan that the consumer had. The plan in `settings` is the last.
    pub by_plan: Vec<(Arc<str>, Amounts)>,
    /// Whether the consumer was deleted before the period ended.
    pub is_deleted: bool,
}

impl Catalog {
    /// Returns the statement of a current or deleted consumer.
    #[must_use]
    pub fn statement(&self, consumer: &Consumer, period: Period) -> Statement {
        let account = self.ledger.accounts.get(&consumer.id);
        let earlier = account.and_then(|account| account.settings_at_end_of(period));
        let settings = earlier.cloned().unwrap_or_else(|| self.billing_settings(consumer));
        let used = self.amounts_used(consumer.id, period);
        let mut by_plan: Vec<(Arc<str>, Amounts)> = Vec::new();
        for (plan, used) in
            self.former_plans(consumer.id, period).iter().filter(|(plan, _)| *plan != settings.plan)
        {
            match by_plan.iter_mut().find(|(own, _)| own == plan) {
                Some((_, sum)) => *sum = sum.plus(*used),
                None => by_plan.push((Arc::clone(plan), *used)),
            }
        }
        let remainder = by_plan.iter().fold(used, |remainder, (_, former)| remainder.minus(*former));
        by_plan.push((settings.plan.clone(), remainder));
        let last = self.ledger.lifetime(consumer.id).last;
        Statement {
            settings,
            used,
            credited: account.map(|account| account.credited(period)).unwrap_or_default(),
            by_plan,
            is_deleted: last != Hour::MAX && last.period(period.unit) <= period,
        }
    }

    /// Returns the usage under each plan that the consumer has left during `period`, in the order of leaving. A plan can appear several times.
    #[doc(hidden)]
    #[must_use]
    pub fn former_plans(&self, consumer: ConsumerId, period: Period) -> &[(Arc<str>, Amounts)] {
        self.ledger.accounts.get(&consumer).map_or(&[], |account| account.former_plans(period))
    }

    /// Returns whether a consumer belongs in the export of `period`. A consumer that was deleted during the period belongs
    /// there only if it has usage.
    #[must_use]
    pub fn is_billed_in(&self, consumer: &Consumer, period: Period) -> bool {
        let lifetime = self.ledger.lifetime(consumer.id);
        let exists_at_end = lifetime.first.period(period.unit) <= period
            && (lifetime.last == Hour::MAX || period < lifetime.last.period(period.unit));
        exists_at_end || self.amounts_used(consumer.id, period) != Amounts::default()
    }

    /// Returns the current and the deleted consumers whose names sort after `name`, in that order. Among consumers with
    /// the same name, the current consumer is the last.
    pub fn current_and_deleted_after<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Arc<Consumer>> {
        let (mut current, mut deleted) =
            (self.directory.after(name).peekable(), self.ledger.deleted.after(name).peekable());
        std::iter::from_fn(move || {
            let next_name = current.peek().map(|next| &next.name);
            deleted
                .next_if(|deleted| next_name.is_none_or(|next| deleted.name <= *next))
                .or_else(|| current.next())
        })
    }

    /// Returns the deleted consumers that had this name, oldest first.
    pub fn deleted_named<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Arc<Consumer>> {
        self.ledger.deleted.named(name)
    }

    /// Returns a consumer's usage of each model in `period`, sorted by name. Credits do not reduce it.
    #[must_use]
    pub fn usage_by_model(&self, consumer: ConsumerId, period: Period) -> Vec<(Arc<str>, Amounts)> {
        let models = self.ledger.models.used(consumer, period);
        models.into_iter().map(|(model, counts)| (model, Amounts::from_counts(counts))).collect()
    }

    /// Returns the retained periods before `current` in which a consumer had requests or tokens, newest first.
    #[must_use]
    pub fn amounts_before(&self, consumer: ConsumerId, current: Period) -> Vec<(Period, Amounts)> {
        let mut periods = BTreeMap::<Period, [u64; 3]>::new();
        for (index, usage) in self.usage_by_unit().into_iter().enumerate() {
            for (period, count) in usage.before(consumer, current) {
                periods.entry(period).or_default()[index] = count;
            }
        }
        let newest = periods.into_iter().rev().take(PAST_PERIODS_MAX);
        newest.map(|(period, counts)| (period, Amounts::from_counts(counts))).collect()
    }

    /// Returns the usage that a consumer's credit with this id has subtracted, or `None` if there is no such credit.
    #[must_use]
    pub fn subtracted_by_credit(&self, consumer: ConsumerId, id: &str) -> Option<Amounts> {
        Some(self.ledger.accounts.get(&consumer)?.find_credit(id)?.subtracted)
    }

    /// Returns the counts of requests, of input tokens and of output tokens.
    fn usage_by_unit(&self) -> [&Usage; 3] {
        [&self.usage, &self.ledger.input_tokens, &self.ledger.output_tokens]
    }

    /// Returns the current consumers whose number of requests or tokens may differ from that in `earlier`.
    pub fn with_usage_since<'a>(&'a self, earlier: &'a Self) -> impl Iterator<Item = &'a Arc<Consumer>> {
        let pairs = self.usage_by_unit().into_iter().zip(earlier.usage_by_unit());
        let changed: BTreeSet<_> = pairs.flat_map(|(usage, earlier)| usage.changed_since(earlier)).collect();
        changed.into_iter().filter_map(|id| self.directory.with_id(id))
    }

    pub(super) fn billing_settings(&self, consumer: &Consumer) -> BillingSettings {
        let quota = self.ledger.own_quota(consumer.id);
        BillingSettings { plan: consumer.plan.clone(), metadata: consumer.metadata.clone(), quota }
    }

    /// Returns the recorded usage of a consumer in `period`, after credits.
    #[must_use]
    pub fn amounts_used(&self, consumer: ConsumerId, period: Period) -> Amounts {
        Amounts {
            requests: self.usage.used(consumer, period),
            input_tokens: self.ledger.input_tokens.used(consumer, period),
            output_tokens: self.ledger.output_tokens.used(consumer, period),
        }
    }
}
