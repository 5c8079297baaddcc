//! The `plans` section, which defines the rates, the quotas and the models of each consumer.

use std::{collections::BTreeMap, time::Duration};

use super::{
    super::{
        field::{Field, Section},
        kind::{BOOLEAN, DAY, duration_range, integer_range, keywords, list},
        table::{Table, open, section},
    },
    budget::{Budget, BudgetKey, OnPartition, PARTITION_BEHAVIOR_NAMES, check_rate},
    models::MODEL_NAME,
};
use crate::collect::CollectBTree;

section! {
    /// The limits of each consumer that has this plan.
    pub struct Plan: Default => PlanSpec {
        /// The number of requests that a consumer may send in each `per` period.
        rate: Option<u64> = open(integer_range(1, 1_000_000_000)),
        /// The time in which `rate` requests are allowed.
        per: Duration = open(duration_range(Duration::from_millis(1), DAY)).or("1s"),
        /// Maximum burst of requests after an idle period; by default equal to `rate`.
        burst: Option<u64> = open(integer_range(1, 1_000_000_000)),
        /// The number of requests that a consumer may send in each `quota_per` period.
        quota: Option<u64> = open(integer_range(1, 1_000_000_000_000)),
        /// The number of tokens that a consumer may use on `models` routes in each `quota_per` period.
        token_quota: Option<u64> = open(integer_range(1, 1_000_000_000_000_000)),
        /// The number of tokens that a consumer may use on `models` routes per minute.
        token_rate: Option<u64> = open(integer_range(1, 1_000_000_000_000)),
        /// The most output tokens that a running request reserves from the token limits; by default its whole `max_tokens`.
        reserved_output: Option<u64> = open(integer_range(1, 1_000_000_000)),
        /// The models that a consumer may use on `models` routes; by default all.
        models: Option<Vec<String>> = open(list("names of models", MODEL_NAME).unique()),
        /// The calendar period of the quotas and of usage reports, in UTC.
        quota_per: QuotaPeriod as Option<String> = open(keywords(&QUOTA_PERIOD_NAMES)).or("month"),
        /// Whether requests beyond a quota are served and reported as overage, instead of being refused.
        soft_quota: bool = open(BOOLEAN).or("false"),
        /// Whether a request counts as usage if the service has received it and the client gets a 5xx status.
        count_server_errors: bool = open(BOOLEAN).or("true"),
        /// How a node behaves while it is partitioned from the cluster.
        on_partition: OnPartition as Option<String> = open(keywords(&PARTITION_BEHAVIOR_NAMES)).or("floor"),
    }
}

/// The calendar period after which a quota is reset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QuotaPeriod {
    /// The quota is reset at every full hour.
    Hour,
    /// The quota is reset at midnight UTC.
    Day,
    /// The quota is reset on the first day of each month, at midnight UTC.
    Month,
}

const QUOTA_PERIOD_NAMES: [(&str, QuotaPeriod); 3] =
    [("hour", QuotaPeriod::Hour), ("day", QuotaPeriod::Day), ("month", QuotaPeriod::Month)];

impl Plan {
    /// Returns the plan's rate as a budget for each consumer, or `None` if the plan has no rate.
    #[must_use]
    pub fn budget(&self) -> Option<Budget> {
        let rate = self.rate?;
        let (per, burst, on_partition) = (self.per, self.burst.unwrap_or(rate), self.on_partition);
        Some(Budget { per, burst, on_partition, ..Budget::new(rate, BudgetKey::Consumer) })
    }
}

/// Parses the plans. An invalid entry gets a placeholder, so that references to it cause no further errors.
pub(super) fn parse_plans(top: &Section<'_>) -> BTreeMap<String, Plan> {
    let named = top.get("plans").and_then(Field::named_entries).unwrap_or_default();
    named
        .into_iter()
        .map(|(name, field)| (name.to_owned(), parse_plan(&field).unwrap_or_default()))
        .collect_btree()
}

fn parse_plan(field: &Field<'_>) -> Option<Plan> {
    let section = field.section(Plan::keys())?;
    let plan = Plan::read(&section)?;
    if let Some(budget) = plan.budget() {
        check_rate(field, &budget);
    }
    for key in ["per", "burst"] {
        if let Some(field) = section.get(key).filter(|_| section.get("rate").is_none()) {
            field.problem(
                format!("`{key}` requires `rate`"),
                Some("add `rate`; the period of a quota is `quota_per`".into()),
            );
        }
    }
    if let Some(field) = section.get("reserved_output")
        && plan.token_quota.or(plan.token_rate).is_none()
    {
        field.problem("`reserved_output` requires `token_quota` or `token_rate`", None);
    }
    Some(plan)
}
