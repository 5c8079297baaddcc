//! Applies the rate and the quota of a consumer's plan, and counts the consumer's usage.
//!
//! The rate is an ordinary cluster-wide budget with one bucket for each consumer. In response headers, metrics and statistics,
//! the two limits of the plan `free` are named `plan:free` and `quota:free`.

use std::{collections::BTreeMap, sync::Arc};

use gogate_config::{
    document::{Budget, OnPartition, Plan, QuotaPeriod},
    header_text::utf8_header_value,
};
use gogate_consumers::{Consumer, EnforcerView, PartitionRule, PeriodUnit, PlanQuota, Quota};
use gogate_http::worker::error::ProxyError;
use http::HeaderMap;

use crate::{
    limiter::Limiter,
    policy::{
        rate_limit::{RATELIMIT, RATELIMIT_POLICY, RateLimit, seconds_until_reset},
        step::{BilledRequest, PlanDecisions, PolicyInput, QuotaStatus, RequestStep, ResponseStep},
    },
};

/// The plans of a document, sorted by name.
#[derive(Debug)]
pub(super) struct Plans(Vec<CompiledPlan>);

#[derive(Debug)]
struct CompiledPlan {
    name: String,
    rate: Option<RateLimit>,
    quota: QuotaRules,
    counts_server_errors: bool,
}

/// The rules of a plan's quota, which also apply to a consumer's own quota.
#[derive(Debug)]
struct QuotaRules {
    name: Arc<str>,
    limit: Option<u64>,
    unit: PeriodUnit,
    on_partition: PartitionRule,
    is_soft: bool,
}

/// Returns the names of a plan's rate, quota, token rate and token quota. They cannot be the names of budgets, which never have exactly one colon.
pub(crate) fn plan_limit_names(plan: &str) -> [Arc<str>; 4] {
    ["plan", "quota", "token_rate", "token_quota"].map(|kind| format!("{kind}:{plan}").into())
}

/// Returns the length of the periods in which a plan counts usage.
pub fn plan_period_unit(plan: &Plan) -> PeriodUnit {
    match plan.quota_per {
        QuotaPeriod::Hour => PeriodUnit::Hour,
        QuotaPeriod::Day => PeriodUnit::Day,
        QuotaPeriod::Month => PeriodUnit::Month,
    }
}

/// Returns the quotas of a plan, as the cluster records them for ended periods.
pub fn plan_quota(plan: &Plan) -> PlanQuota {
    PlanQuota { unit: plan_period_unit(plan), requests: plan.quota, tokens: plan.token_quota }
}

pub(super) fn partition_rule(plan: &Plan) -> PartitionRule {
    match plan.on_partition {
        OnPartition::Floor | OnPartition::Share => PartitionRule::Share,
        OnPartition::Allow => PartitionRule::Allow,
        OnPartition::Deny => PartitionRule::Deny,
    }
}

impl Plans {
    /// Compiles the plans. `limiter` returns the node's limiter for a named budget.
    pub(super) fn new(
        plans: &BTreeMap<String, Plan>,
        mut limiter: impl FnMut(&str, &Budget) -> Arc<Limiter>,
    ) -> Self {
        let compiled = plans.iter().map(|(name, plan)| {
            let [rate_name, quota_name, ..] = plan_limit_names(name);
            let rate = plan.budget().map(|budget| RateLimit::new(&rate_name, limiter(&rate_name, &budget)));
            let quota = QuotaRules::new(quota_name, plan);
            CompiledPlan { name: name.clone(), rate, quota, counts_server_errors: plan.count_server_errors }
        });
        Self(compiled.collect())
    }

    pub(super) fn request_step(self: Arc<Self>) -> RequestStep {
        Box::new(move |request, state| {
            let Some(consumer) = &request.caller.consumer else { return Ok(None) };
            if state.earlier_charges.as_ref().is_some_and(|earlier| earlier.has_plan) {
                return Ok(None);
            }
            // The plan is missing if this node does not run the document that has added it.
            let index = self.0.binary_search_by(|plan| plan.name.as_str().cmp(&consumer.plan));
            let index = index.map_err(|_| ProxyError::PartUnavailable)?;
            let decisions = state.plan.insert(PlanDecisions { index, rate: None, quota: None, billed: None });
            let (plan, view) = (&self.0[index], request.sender.enforcer.view());
            plan.admit(consumer, &view, request, decisions)?;
            let counts_server_errors = plan.counts_server_errors;
            decisions.billed = Some(BilledRequest {
                consumer: consumer.id,
                hour: view.hour,
                revision: view.revision(),
                counts_server_errors,
            });
            Ok(None)
        })
    }

    pub(super) fn response_step(self: Arc<Self>) -> ResponseStep {
        Box::new(move |state, headers| {
            let Some(decisions) = &state.plan else { return };
            let plan = &self.0[decisions.index];
            if let Some((limit, decision)) = plan.rate.as_ref().zip(decisions.rate) {
                limit.add_headers(&decision, headers);
            }
            if let Some(status) = decisions.quota {
                plan.quota.add_headers(status, headers);
            }
        })
    }
}

impl CompiledPlan {
    /// Counts a request as usage if both limits admit it.
    fn admit(
        &self,
        consumer: &Consumer,
        view: &EnforcerView,
        request: &PolicyInput<'_>,
        decisions: &mut PlanDecisions,
    ) -> Result<(), ProxyError> {
        let QuotaRules { ref name, limit, unit, on_partition, is_soft } = self.quota;
        let Some(limit) = view.catalog.ledger.own_quota(consumer.id).or(limit) else {
            return self.charge_rate(consumer, request, decisions).map(|()| view.count(consumer.id));
        };
        let mut rate = None;
        let decision = view.admit(consumer.id, Quota { limit, unit, on_partition }, || {
            rate.insert(self.charge_rate(consumer, request, decisions)).is_ok()
        });
        let reset_s =
            decision.period.end_ms().saturating_sub(view.clock.unix_ms_at(request.at)).div_ceil(1000).max(1);
        decisions.quota = Some(QuotaStatus { decision, limit, reset_s });
        if is_soft && !decision.is_admitted {
            rate.unwrap_or_else(|| self.charge_rate(consumer, request, decisions))?;
            view.count(consumer.id);
            request.metrics.count_rate_limit_decision(name, decision.remaining > 0, false);
            return Ok(());
        }
        rate.transpose()?;
        // If some of the quota remains, only this node's share during a partition is used up, and a retry may succeed soon.
        let retry_after_s = if decision.remaining > 0 { 1 } else { reset_s };
        record_decision(name, consumer, request, decision.is_admitted);
        if decision.is_admitted {
            Ok(())
        } else {
            Err(ProxyError::QuotaExceeded(Arc::clone(name), retry_after_s))
        }
    }

    fn charge_rate(
        &self,
        consumer: &Consumer,
        request: &PolicyInput<'_>,
        decisions: &mut PlanDecisions,
    ) -> Result<(), ProxyError> {
        let Some(limit) = &self.rate else { return Ok(()) };
        let decision = limit.limiter.spend(consumer.id, request.at);
        decisions.rate = Some(decision);
        record_decision(&limit.name, consumer, request, decision.allowed);
        if decision.allowed {
            Ok(())
        } else {
            Err(ProxyError::RateLimited(Arc::clone(&limit.name), seconds_until_reset(&decision)))
        }
    }
}

/// Counts the decision of a limit in the metrics.
fn record_decision(limit: &Arc<str>, consumer: &Consumer, request: &PolicyInput<'_>, is_admitted: bool) {
    request.metrics.count_rate_limit_decision(limit, is_admitted, true);
    if !is_admitted {
        request.metrics.refused.count(limit, consumer.id, || consumer.name.to_string(), request.at);
    }
}

impl QuotaRules {
    fn new(name: Arc<str>, plan: &Plan) -> Self {
        let on_partition = partition_rule(plan);
        Self { name, limit: plan.quota, unit: plan_period_unit(plan), on_partition, is_soft: plan.soft_quota }
    }

    fn add_headers(&self, QuotaStatus { decision, limit, reset_s }: QuotaStatus, headers: &mut HeaderMap) {
        let window_s = (decision.period.end_ms() - decision.period.start_ms()) / 1000;
        for (header, [(first, amount), (second, seconds)]) in [
            (RATELIMIT_POLICY, [("\";q=", limit), (";w=", window_s)]),
            (RATELIMIT, [("\";r=", decision.remaining), (";t=", reset_s)]),
        ] {
            let (mut amount_text, mut seconds_text) = (itoa::Buffer::new(), itoa::Buffer::new());
            let text =
                ["\"", &*self.name, first, amount_text.format(amount), second, seconds_text.format(seconds)];
            if let Ok(value) = utf8_header_value(text.concat()) {
                headers.append(header, value);
            }
        }
    }
}
