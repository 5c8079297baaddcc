//! Reads consumers and plans. A call works on a copy of the state that takes constant time to make, so that a search or
//! an export holds no lock.

use std::sync::Arc;

use gogate_api as api;
use gogate_cluster::Cluster;
use gogate_config::{document::Plan, problem::shown};
use gogate_consumers::{Amounts, Catalog, Consumer, ConsumerRefusal, Hour, Key, PeriodUnit};
use gogate_control::search::contains;
use gogate_proxy::{Proxy, RoutingTable, plan_period_unit};

use crate::{
    call::invocation::Invocation,
    context::Context,
    error::ApiError,
    resources::common::time::rfc3339,
    work::{acquire_full_scan_permit, run_on_blocking_thread},
};

const PAGE_SIZE_DEFAULT: u64 = 1000;
const PAGE_SIZE_MAX: u64 = 10_000;

pub(super) const UNIT_NAMES: [(&str, PeriodUnit); 3] =
    [("hour", PeriodUnit::Hour), ("day", PeriodUnit::Day), ("month", PeriodUnit::Month)];

/// The consumers, usage, bans and plans at one moment.
#[derive(Clone)]
pub(crate) struct ConsumerSnapshot {
    pub(super) catalog: Catalog,
    pub(super) table: Arc<RoutingTable>,
    pub(super) hour: Hour,
    /// Changes whenever a consumer's plan or own quota may have changed.
    pub(super) restriction_revision: u64,
}

/// The filters and the page of `GET /v1/consumers`. An empty text does not filter.
pub(crate) struct ConsumerQuery {
    pub(crate) search: String,
    pub(crate) plan: String,
    pub(crate) after: String,
    pub(crate) limit: Option<u64>,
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

pub(super) fn describe_tokens(amounts: Amounts) -> api::Tokens {
    api::Tokens { input: amounts.input_tokens, output: amounts.output_tokens }
}

impl ConsumerSnapshot {
    /// Returns a snapshot that is as consistent as the call requests.
    pub(crate) async fn read(call: Invocation<'_>) -> Result<Self, ApiError> {
        call.ensure_consistent().await?;
        Ok(Self::local(call.context))
    }

    pub(super) fn local(context: &Context) -> Self {
        Self::of_node(&context.cluster, &context.proxy)
    }

    pub(super) fn of_node(cluster: &Cluster, proxy: &Proxy) -> Self {
        let (catalog, restriction_revision) = cluster
            .read(|state| (state.consumers().catalog().clone(), state.consumers().restriction_revision()));
        Self { catalog, table: proxy.table(), hour: proxy.enforcer().view().hour, restriction_revision }
    }

    pub(crate) fn find(&self, name: &str) -> Result<&Consumer, ApiError> {
        let consumer = self.catalog.directory.get(name).map(|consumer| &**consumer);
        consumer.ok_or_else(|| ConsumerRefusal::UnknownConsumer(shown(name).into()).into())
    }

    /// Returns the length of the periods in which a plan counts usage.
    pub(super) fn plan_unit(&self, plan: &str) -> PeriodUnit {
        self.table.routing.plans.get(plan).map_or(PeriodUnit::Month, plan_period_unit)
    }

    /// Returns the quota that now applies to a consumer.
    pub(super) fn quota(&self, consumer: &Consumer) -> Option<u64> {
        self.catalog
            .ledger
            .own_quota(consumer.id)
            .or_else(|| self.table.routing.plans.get(&*consumer.plan)?.quota)
    }

    pub(crate) fn describe(&self, consumer: &Consumer) -> api::Consumer {
        let period = self.hour.period(self.plan_unit(&consumer.plan));
        let used = self.catalog.amounts_used(consumer.id, period);
        api::Consumer {
            name: consumer.name.to_string(),
            plan: consumer.plan.to_string(),
            metadata: consumer
                .metadata
                .iter()
                .map(|(name, value)| (name.to_string(), value.to_string()))
                .collect(),
            disabled: consumer.is_disabled,
            keys: consumer.keys.iter().map(|key| self.describe_key(key)).collect(),
            used: used.requests,
            quota: self.quota(consumer),
            has_own_quota: self.catalog.ledger.own_quota(consumer.id).is_some(),
            period_end: rfc3339(period.end_ms()),
            tokens: describe_tokens(used),
            token_quota: self.table.routing.plans.get(&*consumer.plan).and_then(|plan| plan.token_quota),
        }
    }

    pub(super) fn describe_key(&self, key: &Key) -> api::ConsumerKey {
        let (ledger, time) = (&self.catalog.ledger, |unix_s: u32| rfc3339(u64::from(unix_s) * 1000));
        api::ConsumerKey {
            id: format!("{:08x}", key.id),
            key: None,
            created_at: time(key.created_s),
            expires_at: describe_end(key.expires_ms),
            label: ledger.key_label(key).map(str::to_owned),
            last_used_at: ledger.key_last_used_s(key).map(time),
        }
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
            soft_quota: plan.soft_quota,
            token_quota: plan.token_quota,
            token_rate: plan.token_rate,
            models: plan.models.clone(),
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
