//! Describes the usage of consumers in one period, with the plans, quotas and metadata that they had at its end.

use std::sync::Arc;

use gogate_api as api;
use gogate_config::{check_name, problem::shown};
use gogate_consumers::{
    BillingSettings, Consumer, PAST_PERIODS_MAX, Period, PeriodUnit, PlanQuota, PricedTokens, Statement,
    UsageTarget,
};
use gogate_proxy::plan_quota;

use super::{
    input::METADATA_ENTRIES_MAX,
    snapshot::{ConsumerSnapshot, UNIT_NAMES, describe_tokens},
};
use crate::{
    error::ApiError,
    resources::common::time::rfc3339,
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
    /// The percentage of its quota or its token quota that a consumer must have used to be included.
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

fn describe_target((target, requests, tokens): &(UsageTarget, u64, PricedTokens)) -> api::TargetUsage {
    let mut usage = api::TargetUsage::default();
    usage.service = target.service.to_string();
    usage.model = target.model.to_string();
    usage.requests = *requests;
    usage.tokens = api::Tokens { input: tokens.input, output: tokens.output };
    usage.cached_input_tokens = tokens.cached_input;
    usage.cache_write_tokens = tokens.cache_writes;
    usage
}

impl ConsumerSnapshot {
    pub(super) fn period_of(&self, consumer: &Consumer, query: &UsageQuery) -> Period {
        self.hour.period(query.unit.unwrap_or_else(|| self.plan_unit(&consumer.plan))).earlier(query.ago)
    }

    /// Returns the quotas of requests and of tokens that `settings` gave a consumer in `period`. Both are `None` if its plan
    /// had periods of another length.
    fn quotas_in(&self, settings: &BillingSettings, period: Period) -> [Option<u64>; 2] {
        self.plan_in(&settings.plan, period)
            .map_or([None; 2], |plan| [settings.quota.or(plan.requests), plan.tokens])
    }

    /// Returns the quotas of a plan at the end of `period`, or `None` if the plan had periods of another length.
    fn plan_in(&self, name: &str, period: Period) -> Option<PlanQuota> {
        let has_ended = period < self.hour.period(period.unit());
        let plan = match self.catalog.ledger.calendar().quotas_at_end_of(period).filter(|_| has_ended) {
            Some(recorded) => recorded.get(name).copied(),
            None => self.table.routing.plans.get(name).map(plan_quota),
        };
        plan.filter(|plan| plan.unit == period.unit())
    }

    fn usage_by_plan(
        &self,
        consumer: &Consumer,
        statement: &Statement,
        period: Period,
    ) -> Vec<api::PlanUsage> {
        let plans = statement.by_plan.iter().map(|(plan, used)| {
            let [overage, token_overage] =
                self.catalog.overage(consumer, (plan, period), |name, period| self.plan_in(name, period));
            api::PlanUsage {
                plan: plan.to_string(),
                used: used.requests,
                tokens: describe_tokens(*used),
                overage,
                token_overage,
            }
        });
        plans.collect()
    }

    /// Returns whether a consumer belongs in the result of `query`.
    pub(super) fn is_selected(&self, consumer: &Consumer, query: &UsageQuery) -> bool {
        let period = self.period_of(consumer, query);
        let Some(percent) = query.above else { return self.catalog.is_billed_in(consumer, period) };
        self.catalog.is_billed_in(consumer, period)
            && self.reached_quotas(consumer, period, percent).contains(&true)
    }

    /// Returns whether a consumer has reached the percentage of `query` in a quota in which it had not reached it in `earlier`.
    pub(super) fn has_crossed_since(&self, earlier: &Self, consumer: &Consumer, query: &UsageQuery) -> bool {
        let (period, percent) = (self.period_of(consumer, query), query.above.unwrap_or(0));
        let before = earlier.catalog.directory.get(&consumer.name);
        let before = before.filter(|before| earlier.period_of(before, query) == period);
        let had_reached = before.map_or([false; 2], |before| earlier.reached_quotas(before, period, percent));
        self.reached_quotas(consumer, period, percent)
            .into_iter()
            .zip(had_reached)
            .any(|(has, had)| has && !had)
    }

    /// Returns whether a consumer has used `percent` of its quota of requests, and of its quota of tokens.
    fn reached_quotas(&self, consumer: &Consumer, period: Period, percent: u64) -> [bool; 2] {
        let statement = self.catalog.statement(consumer, period);
        let [quota, token_quota] = self.quotas_in(&statement.settings, period);
        [(statement.used.requests, quota), (statement.used.tokens(), token_quota)].map(|(used, quota)| {
            !statement.is_deleted
                && quota
                    .is_some_and(|quota| u128::from(used) * 100 >= u128::from(quota) * u128::from(percent))
        })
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
        let (used, [quota, token_quota]) = (statement.used, self.quotas_in(&statement.settings, period));
        let previous = self.catalog.amounts_before(consumer.id, period).into_iter().map(|(period, used)| {
            api::PastUsage {
                used: used.requests,
                period_start: rfc3339(period.start_ms()),
                period_end: rfc3339(period.end_ms()),
                tokens: describe_tokens(used),
            }
        });
        let plans = self.usage_by_plan(consumer, &statement, period);
        let models = self.catalog.usage_by_model(consumer.id, period).into_iter().map(|(model, used)| {
            api::ModelUsage {
                model: model.to_string(),
                requests: used.requests,
                tokens: describe_tokens(used),
            }
        });
        let metadata =
            statement.settings.metadata.iter().map(|(name, value)| (name.to_string(), value.to_string()));
        api::Usage {
            consumer: consumer.name.to_string(),
            plan: statement.settings.plan.to_string(),
            used: used.requests,
            quota,
            period_start: rfc3339(period.start_ms()),
            period_end: rfc3339(period.end_ms()),
            previous: previous.collect(),
            credited: statement.credited.requests,
            overage: plans.iter().map(|plan| plan.overage).sum(),
            r#final: self.catalog.ledger.calendar().is_final(period),
            deleted: statement.is_deleted,
            metadata: metadata.filter(|(name, _)| query.metadata.contains(name)).collect(),
            tokens: describe_tokens(used),
            token_quota,
            credited_tokens: describe_tokens(statement.credited),
            token_overage: plans.iter().map(|plan| plan.token_overage).sum(),
            plans,
            models: models.collect(),
            targets: self.catalog.usage_by_target(consumer.id, period).iter().map(describe_target).collect(),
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
