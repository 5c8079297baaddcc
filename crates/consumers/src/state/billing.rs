//! The changes that involve the ledger. None of them alters a final period, because each is dated no earlier than the
//! calendar's first open hour.

use std::sync::Arc;

use super::{
    account::{AppliedCredit, CREDITS_PER_MONTH_MAX, Credit},
    amounts::Amounts,
    calendar::CalendarStep,
    catalog::Catalog,
    consumer::{Consumer, ConsumerId},
    ledger::Lifetime,
    refusal::ConsumerRefusal,
    token_report::TokenReport,
    usage::{BatchDetails, PAST_PERIODS_MAX, UsageReport},
};
use crate::period::{Hour, Period, PeriodUnit};

/// Maximum number of deleted consumers that one calendar step erases, so that applying it takes little time.
const ERASURES_PER_STEP_MAX: usize = 10_000;

impl Catalog {
    pub(super) fn record_creation(&mut self, consumer: ConsumerId, hour: Hour) {
        let first = self.ledger.effective_hour(consumer, hour);
        self.ledger.lifetimes.insert(consumer, Lifetime { first, ..Lifetime::UNLIMITED });
    }

    /// Saves the current settings of `consumer` before they change. `revision` is that of the change. `keeps_order` is set since format 9.
    pub(super) fn save_settings(
        &mut self,
        consumer: &Consumer,
        next_plan: &str,
        hour: Hour,
        revision: u64,
        keeps_order: bool,
    ) {
        let hour = self.ledger.effective_hour(consumer.id, hour);
        let settings = Arc::new(self.billing_settings(consumer));
        let totals = PeriodUnit::ALL.map(|unit| self.amounts_used(consumer.id, hour.period(unit)));
        self.ledger.change_account(consumer.id, |account| {
            account.save_settings(hour, &settings);
            if *settings.plan != *next_plan {
                account.leave_plan(&settings, totals, revision, keeps_order);
            }
        });
    }

    /// Retains the usage of a consumer that has left the directory.
    pub(super) fn retain_deleted(&mut self, consumer: &Consumer, hour: Hour) {
        let last = self.ledger.effective_hour(consumer.id, hour);
        let lifetime = Lifetime { last, ..self.ledger.lifetime(consumer.id) };
        self.ledger.lifetimes.insert(consumer.id, lifetime);
        self.ledger.deleted.insert(consumer, last);
        consumer.keys.iter().for_each(|key| self.ledger.forget_key(key));
        while let Some((_, oldest)) =
            self.ledger.deleted.oldest().filter(|_| self.ledger.deleted.is_over_limit())
        {
            self.erase(&oldest);
        }
    }

    /// Removes the usage and the history of a consumer that has left the directory.
    pub(super) fn erase(&mut self, consumer: &Consumer) {
        self.usage.remove(consumer.id);
        self.ledger.forget_consumer(consumer);
    }

    pub(super) fn advance_calendar(&mut self, step: CalendarStep) {
        let oldest_month = step.now.period(PeriodUnit::Month).earlier(PAST_PERIODS_MAX as u32);
        Arc::make_mut(&mut self.ledger.calendar).advance(step);
        for _ in 0..ERASURES_PER_STEP_MAX {
            match self.ledger.deleted.oldest() {
                Some((hour, consumer)) if hour.period(PeriodUnit::Month) < oldest_month => {
                    self.erase(&consumer);
                }
                _ => break,
            }
        }
    }

    /// Adds a report. Usage of a final hour is billed in the first hour that is not final, so that it is not lost.
    pub(super) fn add_usage(&mut self, report: &UsageReport, details: Option<&BatchDetails>) {
        let first_open = self.ledger.calendar.final_before();
        let (hour, ledger) = (report.hour.max(first_open), &self.ledger);
        let exists = |id| self.directory.with_id(id).is_some() || ledger.lifetimes.get(&id).is_some();
        self.usage.add(hour, &report.counts, exists);
        let Some(details) = details else { return };
        let requests = report.counts.iter().map(|&(id, requests)| (id, Amounts::of_requests(requests)));
        self.assign_to_former_plans(hour, details.revision, requests.clone());
        for (consumer, amounts) in requests {
            self.credit_if_reset(consumer, (details.revision, hour), amounts);
        }
        if let Some(tokens) = &details.tokens {
            self.add_tokens(hour, details.revision, tokens);
            self.ledger.reservations.replace(report.reporter, tokens);
        }
        for (hour, refunds) in
            [(hour, &details.refunds), (report.hour.previous().max(first_open), &details.late_refunds)]
        {
            for (consumer, requests) in refunds {
                self.refund(*consumer, (details.revision, hour), Amounts::of_requests(*requests));
            }
        }
        for (key, used_s) in details.key_uses.iter().filter(|(key, _)| self.directory.has_key(*key)) {
            let latest = self.ledger.key_uses.get(key).map_or(*used_s, |earlier| *earlier.max(used_s));
            self.ledger.key_uses.insert(*key, latest);
        }
    }

    /// Returns `false` if the consumer was erased, or never existed.
    pub(super) fn is_current_or_deleted(&self, consumer: ConsumerId) -> bool {
        self.directory.with_id(consumer).is_some() || self.ledger.lifetimes.get(&consumer).is_some()
    }

    fn add_tokens(&mut self, hour: Hour, revision: u64, report: &TokenReport) {
        let mut totals = report.totals();
        totals.retain(|id, _| self.is_current_or_deleted(*id));
        let (input, output): (Vec<_>, Vec<_>) =
            totals.iter().map(|(id, used)| ((*id, used.input_tokens), (*id, used.output_tokens))).unzip();
        self.ledger.input_tokens.add(hour, &input, |_| true);
        self.ledger.output_tokens.add(hour, &output, |_| true);
        for (model, usage) in &report.models {
            let usage = usage.iter().filter(|(id, _)| totals.contains_key(id));
            let usage: Vec<_> = usage.map(|(id, used)| (*id, used.counts())).collect();
            self.ledger.models.add(hour, model, &usage);
        }
        self.assign_to_former_plans(hour, revision, totals.into_iter());
        let now_us = report.at_ms.saturating_mul(1000);
        for (id, cost) in report.rate_costs.iter().filter(|(id, _)| self.directory.with_id(*id).is_some()) {
            let bucket = self.ledger.token_bucket(*id).charged(*cost, now_us);
            self.ledger.token_buckets.insert(*id, bucket);
        }
    }

    /// Assigns usage to the former plan of each consumer whose plan has changed since `revision`.
    fn assign_to_former_plans(
        &mut self,
        hour: Hour,
        revision: u64,
        usage: impl Iterator<Item = (ConsumerId, Amounts)>,
    ) {
        for (id, amounts) in usage {
            if self.ledger.has_changed_plan_since(id, revision) {
                let plan = self.ledger.transitions.former_plan_at(id, revision);
                self.ledger.change_account(id, |account| {
                    let Some(plan) = plan.or_else(|| account.last_former_plan()) else { return };
                    for unit in PeriodUnit::ALL {
                        account.correct_former_plan(&plan, hour.period(unit), |used| used.plus(amounts));
                    }
                });
            }
        }
    }

    /// Credits requests that were admitted before a reset, but reported after it.
    fn credit_if_reset(&mut self, consumer: ConsumerId, (revision, hour): (u64, Hour), amounts: Amounts) {
        if !self.ledger.transitions.has_any_since(consumer, revision) {
            return;
        }
        for period in PeriodUnit::ALL.map(|unit| hour.period(unit)) {
            if self.ledger.transitions.is_reset(consumer, (revision, hour), period) {
                self.subtract_as_admitted(consumer, revision, period, amounts);
                self.ledger.change_account(consumer, |account| {
                    account.correct_credited(period, |sum| sum.plus(amounts));
                });
            }
        }
    }

    /// Takes back requests that were admitted at `revision` in `hour`. If a reset has done so already, only its credit shrinks.
    fn refund(&mut self, consumer: ConsumerId, (revision, hour): (u64, Hour), amounts: Amounts) {
        for period in PeriodUnit::ALL.map(|unit| hour.period(unit)) {
            if self.ledger.transitions.is_reset(consumer, (revision, hour), period) {
                self.ledger.change_account(consumer, |account| {
                    account.correct_credited(period, |sum| sum.minus(amounts));
                });
            } else {
                self.subtract_as_admitted(consumer, revision, period, amounts);
            }
        }
    }

    /// Subtracts usage from the plan that the consumer had at `revision`.
    fn subtract_as_admitted(
        &mut self,
        consumer: ConsumerId,
        revision: u64,
        period: Period,
        amounts: Amounts,
    ) {
        if let Some(plan) = self.ledger.transitions.former_plan_at(consumer, revision) {
            self.ledger.change_account(consumer, |account| {
                account.correct_former_plan(&plan, period, |used| used.minus(amounts));
            });
        }
        self.subtract(consumer, period, amounts);
    }

    /// Subtracts usage from one period, and returns the amounts that were really subtracted.
    fn subtract(&mut self, consumer: ConsumerId, period: Period, amounts: Amounts) -> Amounts {
        let used = self.amounts_used(consumer, period);
        let subtracted = amounts.at_most(used);
        self.usage.subtract(consumer, period, subtracted.requests);
        self.ledger.input_tokens.subtract(consumer, period, subtracted.input_tokens);
        self.ledger.output_tokens.subtract(consumer, period, subtracted.output_tokens);
        self.ledger.additions.overage.limit_adjustment(
            consumer,
            period,
            used.minus(subtracted).requests_and_tokens(),
        );
        if self.ledger.accounts.get(&consumer).is_some() {
            self.ledger.change_account(consumer, |account| {
                account.limit_former_plans(period, used.minus(subtracted));
            });
        }
        subtracted
    }

    /// Subtracts a credit from the current period of the length `unit`, and from the longer periods that contain it.
    /// Returns the subtracted amounts, and whether the credit is new.
    pub(super) fn credit(
        &mut self,
        consumer: &Consumer,
        credit: Credit,
        unit: PeriodUnit,
        hour: Hour,
    ) -> Result<(Amounts, bool), ConsumerRefusal> {
        let hour = self.ledger.effective_hour(consumer.id, hour);
        let month = hour.period(PeriodUnit::Month);
        if let Some(account) = self.ledger.accounts.get(&consumer.id) {
            match account.find_credit(&credit.id) {
                Some(earlier) if earlier.credit == credit => return Ok((earlier.subtracted, false)),
                Some(_) => return Err(ConsumerRefusal::CreditIdTaken(credit.id)),
                None if account.count_credits(month) >= CREDITS_PER_MONTH_MAX => {
                    return Err(ConsumerRefusal::TooManyCredits { max: CREDITS_PER_MONTH_MAX });
                }
                None => {}
            }
        }
        let used = self.amounts_used(consumer.id, hour.period(unit));
        let subtracted = credit.amounts.map_or(used, |amounts| amounts.at_most(used));
        let settings = Arc::new(self.billing_settings(consumer));
        for period in PeriodUnit::ALL.into_iter().filter(|other| *other >= unit).map(|unit| hour.period(unit))
        {
            let amounts = self.subtract(consumer.id, period, subtracted);
            self.ledger
                .change_account(consumer.id, |account| account.add_credited(period, &settings, amounts));
        }
        self.ledger.change_account(consumer.id, |account| {
            account.latest_hour = hour;
            account.remember_credit(AppliedCredit { credit, month, subtracted });
        });
        Ok((subtracted, true))
    }
}
