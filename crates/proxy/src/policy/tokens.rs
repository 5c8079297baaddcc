//! Applies the models, the token quota and the token rate of a consumer's plan.
//!
//! These limits are not a step of the route's policies, because the model and the estimate are known only after the `models`
//! action has read the body.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Instant,
};

use gogate_config::document::Plan;
use gogate_consumers::{
    Consumer, DEFAULT_OUTPUT_RESERVATION, Enforcer, ShortageCause, TokenEstimate, TokenLimitKind,
    TokenLimits, TokenReservation, TokenShortage,
};
use gogate_http::worker::{error::ProxyError, metrics::WorkerMetrics};

use crate::policy::plan::{partition_rule, plan_limit_names, plan_period_unit};

/// The token limits and the models of a document's plans, by the name of the plan.
#[derive(Debug, Default)]
pub(crate) struct TokenPlans(BTreeMap<String, TokenPlan>);

#[derive(Debug)]
struct TokenPlan {
    limits: TokenLimits,
    reserved_output_max: u64,
    /// The allowed models, or `None` if all are allowed.
    models: Option<BTreeSet<String>>,
    rate_name: Arc<str>,
    quota_name: Arc<str>,
}

/// A request's consumer with its plan. A request without a consumer has no limits, and its usage is not recorded.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TokenAccount<'a>(Option<(&'a Consumer, &'a TokenPlan)>);

/// The data of the 429 response to a request that exceeds a token limit.
#[derive(Debug, Clone)]
pub(crate) struct TokenRefusal {
    /// The name of the limit, such as `token_quota:team`.
    pub(crate) limit: Arc<str>,
    /// Whether the limit is the quota, rather than the rate.
    pub(crate) is_quota: bool,
    pub(crate) is_permanent: bool,
    pub(crate) retry_after_s: u64,
    pub(crate) message: &'static str,
}

impl TokenPlans {
    pub(crate) fn new(plans: &BTreeMap<String, Plan>) -> Self {
        Self(plans.iter().map(|(name, plan)| (name.clone(), TokenPlan::new(name, plan))).collect())
    }

    pub(crate) fn account<'a>(
        &'a self,
        consumer: Option<&'a Consumer>,
    ) -> Result<TokenAccount<'a>, ProxyError> {
        let Some(consumer) = consumer else { return Ok(TokenAccount(None)) };
        // The plan is missing if this node does not run the document that has added it.
        let plan = self.0.get(&*consumer.plan).ok_or(ProxyError::PartUnavailable)?;
        Ok(TokenAccount(Some((consumer, plan))))
    }
}

impl TokenPlan {
    fn new(name: &str, plan: &Plan) -> Self {
        let limits = TokenLimits {
            quota: plan.token_quota,
            unit: plan_period_unit(plan),
            is_quota_soft: plan.soft_quota,
            rate: plan.token_rate,
            on_partition: partition_rule(plan),
        };
        let [.., rate_name, quota_name] = plan_limit_names(name);
        let models = plan.models.as_ref().map(|models| models.iter().cloned().collect());
        let reserved_output_max = plan.reserved_output.unwrap_or(u64::MAX);
        Self { limits, reserved_output_max, models, rate_name, quota_name }
    }

    fn refusal(&self, TokenShortage { limit, cause, retry_after_s }: TokenShortage) -> TokenRefusal {
        use ShortageCause::{Partition, RequestTooLarge, Reserved, Used};
        use TokenLimitKind::{Quota, Rate};
        let message = match (limit, cause) {
            (Quota, RequestTooLarge) => "the request's input and max_tokens exceed the whole token quota",
            (Quota, Used) => "the rest of the token quota does not cover the request's input and max_tokens",
            (Quota, Reserved) => {
                "running requests have reserved the rest of the token quota; see Retry-After"
            }
            (Rate, RequestTooLarge) => {
                "the request's input and max_tokens exceed the tokens allowed per minute"
            }
            (Rate, Used) => "the limit of tokens per minute is exceeded; see Retry-After",
            (Rate, Reserved) => {
                "the max_tokens of running requests have reserved the rest of the tokens per minute; see Retry-After"
            }
            (_, Partition) => {
                "this node cannot reach its cluster and may admit no more tokens; see Retry-After"
            }
        };
        let is_quota = limit == Quota;
        let limit = Arc::clone(if is_quota { &self.quota_name } else { &self.rate_name });
        TokenRefusal { limit, is_quota, is_permanent: cause == RequestTooLarge, retry_after_s, message }
    }
}

impl TokenAccount<'_> {
    /// Returns whether the consumer's plan includes the model that a client has named.
    pub(crate) fn allows_model(self, model: &str) -> bool {
        self.0.and_then(|(_, plan)| plan.models.as_ref()).is_none_or(|models| models.contains(model))
    }

    /// Returns the largest input that the consumer's plan can ever admit together with this limit on the output.
    pub(crate) fn input_max(self, output_max: u64) -> u64 {
        let Some((_, plan)) = self.0 else { return u64::MAX };
        let limit = [plan.limits.quota, plan.limits.rate].into_iter().flatten().min().unwrap_or(u64::MAX);
        limit.saturating_sub(output_max.min(plan.reserved_output_max))
    }

    /// Reserves a request's estimated tokens, and counts the decision in the metrics. Returns `None` without a consumer.
    pub(crate) fn reserve(
        self,
        enforcer: &Arc<Enforcer>,
        model: &Arc<str>,
        estimate: TokenEstimate,
        now: Instant,
        metrics: &WorkerMetrics,
    ) -> Result<Option<TokenReservation>, TokenRefusal> {
        let Some((consumer, plan)) = self.0 else { return Ok(None) };
        let limits = &plan.limits;
        let below_default = Some(plan.reserved_output_max).filter(|most| *most < DEFAULT_OUTPUT_RESERVATION);
        let output_max =
            estimate.output_max.map(|tokens| tokens.min(plan.reserved_output_max)).or(below_default);
        let estimate = TokenEstimate { output_max, ..estimate };
        let reservation = TokenReservation::new(enforcer, consumer.id, model, limits, estimate, now);
        let reservation = reservation.map_err(|shortage| {
            let refusal = plan.refusal(shortage);
            metrics.count_rate_limit_decision(&refusal.limit, false, true);
            metrics.refused.count(&refusal.limit, consumer.id, || consumer.name.to_string(), now);
            refusal
        })?;
        if limits.quota.is_some() {
            let is_within_quota = !reservation.exceeds_soft_quota();
            metrics.count_rate_limit_decision(&plan.quota_name, is_within_quota, !limits.is_quota_soft);
        }
        if limits.rate.is_some() {
            metrics.count_rate_limit_decision(&plan.rate_name, true, true);
        }
        Ok(Some(reservation))
    }
}
