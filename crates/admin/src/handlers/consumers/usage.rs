//! Describes the usage of consumers in one period, with the plans, quotas and metadata that they had at its end.

use std::sync::Arc;

use gogate_api as api;
use gogate_config::{check_name, problem::shown};
use gogate_consumers::{BillingSettings, Consumer, PAST_PERIODS_MAX, Period, PeriodUnit};
use gogate_proxy::plan_period_unit;

use super::{
    input::METADATA_ENTRIES_MAX,
    snapshot::{ConsumerSnapshot, UNIT_NAMES},
};
use crate::{
    error::ApiError,
    time::rfc3339,
    work::{acquire_full_scan_permit, run_on_blocking_thread},
};

/// The period, the consumers and the metadata that a caller has requested.
#[derive(Clone, Default)]
pub(crate) struct UsageQuery {
    /// The length of the period, or `None` for that of each consumer's plan.
    unit: Option<PeriodUnit>,
    /// The number of periods before the current one.
    ago: u32,
    /// The names of the metadata to include.
    pub(super) metadata: Vec<String>,
    /// The percentage of its quota that a consumer must have used to be included.
    above: Option<u64>,
}

impl UsageQuery {
    pub(crate) fn parse(
        per: &str,
        ago: u64,
        metadata: Vec<String>,
        above: Option<u64>,
    ) -> Result<Self, ApiError> {
        let unit = UNIT_NAMES.iter().find(|(name, _)| *name == per).map(|(_, unit)| *unit);
        let invalid_name = metadata.iter().find_map(|name| Some((name, check_name(name).err()?)));
        let problem = if unit.is_none() && !per.is_empty() {
            format!("`per` is hour, day or month, not `{}`", shown(per))
        } else if ago > PAST_PERIODS_MAX as u64 {
            format!("`ago` is at most {PAST_PERIODS_MAX}, because older usage is not stored")
        } else if metadata.len() > METADATA_ENTRIES_MAX {
            format!("`metadata` can be given at most {METADATA_ENTRIES_MAX} times")
        } else if let Some((name, rule)) = invalid_name {
            format!(
                "`{}` is not the name of metadata: {rule}; repeat `metadata` for several names",
                shown(name)
            )
        } else {
            return Ok(Self { unit, ago: ago as u32, metadata, above });
        };
        Err(ApiError::Malformed(problem))
    }
}

impl ConsumerSnapshot {
    pub(super) fn period_of(&self, consumer: &Consumer, query: &UsageQuery) -> Period {
        self.hour.period(query.unit.unwrap_or_else(|| self.plan_unit(&consumer.plan))).earlier(query.ago)
    }

    /// Returns the quota that `settings` gave a consumer in `period`, or `None` if it had none for periods of this length.
    fn quota_in(&self, settings: &BillingSettings, period: Period) -> Option<u64> {
        let has_ended = period < self.hour.period(period.unit());
        let (unit, quota) =
            match self.catalog.ledger.calendar().quotas_at_end_of(period).filter(|_| has_ended) {
                Some(recorded) => *recorded.get(&*settings.plan)?,
                None => self
                    .table
                    .routing
                    .plans
                    .get(&*settings.plan)
                    .map(|plan| (plan_period_unit(plan), plan.quota))?,
            };
        settings.quota.or(quota).filter(|_| unit == period.unit())
    }

    /// Returns whether a consumer belongs in the result of `query`.
    pub(super) fn is_selected(&self, consumer: &Consumer, query: &UsageQuery) -> bool {
        let period = self.period_of(consumer, query);
        let Some(percent) = query.above else { return self.catalog.is_billed_in(consumer, period) };
        let statement = self.catalog.statement(consumer, period);
        let has_reached =
            |quota| u128::from(statement.used.requests) * 100 >= u128::from(quota) * u128::from(percent);
        !statement.is_deleted
            && self.catalog.is_billed_in(consumer, period)
            && self.quota_in(&statement.settings, period).is_some_and(has_reached)
    }

    /// Returns the usage of the consumer that had this name in the period, even if that consumer was since deleted.
    pub(crate) fn usage_by_name(&self, name: &str, query: &UsageQuery) -> Result<api::Usage, ApiError> {
        let candidates = self
            .catalog
            .deleted_named(name)
            .filter(|_| query.ago > 0)
            .chain(self.catalog.directory.get(name));
        match candidates.filter(|consumer| self.is_selected(consumer, query)).last() {
            Some(consumer) => Ok(self.usage(consumer, query)),
            None => Ok(self.usage(self.find(name)?, query)),
        }
    }

    pub(super) fn usage(&self, consumer: &Consumer, query: &UsageQuery) -> api::Usage {
        let period = self.period_of(consumer, query);
        let statement = self.catalog.statement(consumer, period);
        let (used, quota) = (statement.used.requests, self.quota_in(&statement.settings, period));
        let previous =
            self.catalog.usage.before(consumer.id, period).into_iter().map(|(period, used)| api::PastUsage {
                used,
                period_start: rfc3339(period.start_ms()),
                period_end: rfc3339(period.end_ms()),
            });
        // After a downgrade, the requests under earlier plans can exceed a quota that did not apply to them.
        let used_under_last_plan = statement.by_plan.last().map_or(0, |(_, used)| used.requests);
        let plans = statement
            .by_plan
            .iter()
            .map(|(plan, used)| api::PlanUsage { plan: plan.to_string(), used: used.requests });
        let metadata =
            statement.settings.metadata.iter().map(|(name, value)| (name.to_string(), value.to_string()));
        api::Usage {
            consumer: consumer.name.to_string(),
            plan: statement.settings.plan.to_string(),
            used,
            quota,
            period_start: rfc3339(period.start_ms()),
            period_end: rfc3339(period.end_ms()),
            previous: previous.collect(),
            plans: plans.collect(),
            credited: statement.credited.requests,
            overage: quota.map_or(0, |quota| used.saturating_sub(quota).min(used_under_last_plan)),
            r#final: self.catalog.ledger.calendar().is_final(period),
            deleted: statement.is_deleted,
            metadata: metadata.filter(|(name, _)| query.metadata.contains(name)).collect(),
        }
    }

    /// Returns the usage of `limit` selected consumers whose names sort after `after`, or of fewer if there are no more.
    /// Consumers with the same name stay on one page, which can therefore be longer.
    pub(crate) async fn usage_page(
        &self,
        query: &UsageQuery,
        after: &str,
        limit: usize,
    ) -> Result<Vec<api::Usage>, ApiError> {
        let (snapshot, query, after) = (self.clone(), query.clone(), after.to_owned());
        let _permit = acquire_full_scan_permit().await;
        run_on_blocking_thread("the usage could not be listed", move || {
            let mut page: Vec<api::Usage> = Vec::new();
            let is_selected = |consumer: &&Arc<Consumer>| snapshot.is_selected(consumer, &query);
            for consumer in snapshot.catalog.current_and_deleted_after(&after).filter(is_selected) {
                if page.len() >= limit && page.last().is_none_or(|last| *last.consumer != *consumer.name) {
                    break;
                }
                page.push(snapshot.usage(consumer, &query));
            }
            page
        })
        .await
    }
}
