//! Reads consumers, plans and usage. A call works on a copy of the state that takes constant time to make, so that a search or
//! an export holds no lock.

use std::sync::Arc;

use gogate_api as api;
use gogate_config::{document::Plan, problem::shown};
use gogate_consumers::{Catalog, Consumer, ConsumerRefusal, Hour, Key, PAST_PERIODS_MAX, PeriodUnit};
use gogate_control::search::contains;
use gogate_proxy::{RoutingTable, plan_period_unit};

use crate::{
    context::Context,
    error::ApiError,
    invocation::Invocation,
    time::rfc3339,
    work::{acquire_full_scan_permit, run_on_blocking_thread},
};

const PAGE_SIZE_DEFAULT: u64 = 1000;
const PAGE_SIZE_MAX: u64 = 10_000;

const UNIT_NAMES: [(&str, PeriodUnit); 3] =
    [("hour", PeriodUnit::Hour), ("day", PeriodUnit::Day), ("month", PeriodUnit::Month)];

/// The consumers, usage, bans and plans at one moment.
pub(crate) struct ConsumerSnapshot {
    pub(super) catalog: Catalog,
    pub(super) table: Arc<RoutingTable>,
    hour: Hour,
}

/// The filters and the page of `GET /v1/consumers`. An empty text does not filter.
pub(crate) struct ConsumerQuery {
    pub(crate) search: String,
    pub(crate) plan: String,
    pub(crate) after: String,
    pub(crate) limit: Option<u64>,
}

/// The period for which usage is reported.
#[derive(Clone, Copy, Default)]
pub(crate) struct PeriodChoice {
    /// The length of the period, or `None` for that of each consumer's plan.
    unit: Option<PeriodUnit>,
    /// The number of periods before the current one.
    ago: u32,
}

/// Validates the `limit` of a list.
pub(crate) fn page_size(limit: Option<u64>) -> Result<usize, ApiError> {
    match limit.unwrap_or(PAGE_SIZE_DEFAULT) {
        size @ ..=PAGE_SIZE_MAX => Ok(size as usize),
        _ => Err(ApiError::Malformed(format!(
            "`limit` is at most {PAGE_SIZE_MAX}: request further pages with `after`"
        ))),
    }
}

/// Formats the end of a key or ban, or returns `None` if it has no end.
pub(super) fn describe_end(expires_ms: u64) -> Option<String> {
    (expires_ms != u64::MAX).then(|| rfc3339(expires_ms))
}

pub(super) fn describe_key(key: &Key) -> api::ConsumerKey {
    api::ConsumerKey {
        id: format!("{:08x}", key.id),
        key: None,
        created_at: rfc3339(u64::from(key.created_s) * 1000),
        expires_at: describe_end(key.expires_ms),
    }
}

impl PeriodChoice {
    pub(crate) fn parse(per: &str, ago: u64) -> Result<Self, ApiError> {
        let unit = UNIT_NAMES.iter().find(|(name, _)| *name == per).map(|(_, unit)| *unit);
        if unit.is_none() && !per.is_empty() {
            return Err(ApiError::Malformed(format!("`per` is hour, day or month, not `{}`", shown(per))));
        }
        if ago > PAST_PERIODS_MAX as u64 {
            return Err(ApiError::Malformed(format!(
                "`ago` is at most {PAST_PERIODS_MAX}, because older usage is not stored"
            )));
        }
        Ok(Self { unit, ago: ago as u32 })
    }
}

impl ConsumerSnapshot {
    /// Returns a snapshot that is as consistent as the call requests.
    pub(crate) async fn read(call: Invocation<'_>) -> Result<Self, ApiError> {
        call.ensure_consistent().await?;
        Ok(Self::local(call.context))
    }

    pub(super) fn local(context: &Context) -> Self {
        let catalog = context.cluster.read(|state| state.consumers().catalog().clone());
        Self { catalog, table: context.proxy.table(), hour: context.proxy.enforcer().view().hour }
    }

    pub(crate) fn find(&self, name: &str) -> Result<&Consumer, ApiError> {
        let consumer = self.catalog.directory.get(name).map(|consumer| &**consumer);
        consumer.ok_or_else(|| ConsumerRefusal::UnknownConsumer(shown(name).into()).into())
    }

    pub(crate) fn describe(&self, consumer: &Consumer) -> api::Consumer {
        let api::Usage { consumer: name, plan, used, quota, period_end, .. } =
            self.usage(consumer, PeriodChoice::default());
        api::Consumer {
            name,
            plan,
            metadata: consumer
                .metadata
                .iter()
                .map(|(name, value)| (name.to_string(), value.to_string()))
                .collect(),
            disabled: consumer.is_disabled,
            keys: consumer.keys.iter().map(describe_key).collect(),
            used,
            quota,
            period_end,
        }
    }

    pub(crate) fn usage(&self, consumer: &Consumer, choice: PeriodChoice) -> api::Usage {
        let plan = self.table.routing.plans.get(&*consumer.plan);
        let plan_unit = plan.map_or(PeriodUnit::Month, plan_period_unit);
        let unit = choice.unit.unwrap_or(plan_unit);
        let period = self.hour.period(unit).earlier(choice.ago);
        let previous =
            self.catalog.usage.before(consumer.id, period).into_iter().map(|(period, used)| api::PastUsage {
                used,
                period_start: rfc3339(period.start_ms()),
                period_end: rfc3339(period.end_ms()),
            });
        api::Usage {
            consumer: consumer.name.to_string(),
            plan: consumer.plan.to_string(),
            used: self.catalog.usage.used(consumer.id, period),
            quota: plan.and_then(|plan| plan.quota).filter(|_| unit == plan_unit),
            period_start: rfc3339(period.start_ms()),
            period_end: rfc3339(period.end_ms()),
            previous: previous.collect(),
        }
    }

    /// Returns the usage of up to `limit` consumers whose names sort after `after`.
    pub(crate) fn usage_page(&self, choice: PeriodChoice, after: &str, limit: usize) -> Vec<api::Usage> {
        self.catalog.directory.after(after).take(limit).map(|consumer| self.usage(consumer, choice)).collect()
    }

    /// Returns a page of consumers, and the number of matches on all pages.
    pub(crate) async fn list(self, query: ConsumerQuery) -> Result<(Vec<api::Consumer>, u64), ApiError> {
        let (limit, search) = (page_size(query.limit)?, query.search.to_lowercase());
        let _permit = acquire_full_scan_permit().await;
        run_on_blocking_thread("the consumers could not be listed", move || {
            let directory = &self.catalog.directory;
            let has_plan = |plan: &str| query.plan.is_empty() || query.plan == plan;
            let matches = |consumer: &&Arc<Consumer>| {
                let mut texts = consumer.metadata.iter().map(|(_, value)| &**value).chain([&*consumer.name]);
                has_plan(&consumer.plan) && texts.any(|text| contains(text, &search))
            };
            let total: usize = match search.is_empty() {
                true => directory.plans().filter(|(plan, _)| has_plan(plan)).map(|(_, count)| count).sum(),
                false => directory.after("").filter(matches).count(),
            };
            let page = directory.after(&query.after).filter(matches).take(limit.min(total));
            (page.map(|consumer| self.describe(consumer)).collect::<Vec<_>>(), total as u64)
        })
        .await
    }

    pub(crate) fn plans(&self) -> Vec<api::Plan> {
        let describe = |(name, plan): (&String, &Plan)| api::Plan {
            name: name.clone(),
            rate: plan.rate,
            per_ms: plan.per.as_millis() as u64,
            quota: plan.quota,
            quota_per: UNIT_NAMES[plan_period_unit(plan) as usize].0.to_owned(),
            consumers: self
                .catalog
                .directory
                .plans()
                .find(|(used, _)| *used == name.as_str())
                .map_or(0, |(_, count)| count as u64),
        };
        self.table.routing.plans.iter().map(describe).collect()
    }
}
