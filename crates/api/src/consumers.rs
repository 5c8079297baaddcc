//! Consumers, their keys and their usage: `/v1/consumers` and `/v1/usage`.

use std::collections::BTreeMap;

use gogate_proto::v1;

use crate::{
    macros::{requests, responses},
    proto::IntoProto,
};

pub mod operations {
    use super::{Consumer, ConsumerKey, CreditResult, ImportSummary, Plan, Usage};
    use crate::operation::Operation;

    pub const LIST: Operation<Vec<Consumer>> = Operation::new("GET", "/v1/consumers");
    pub const IMPORT: Operation<ImportSummary> = Operation::new("POST", "/v1/consumers");
    pub const GET: Operation<Consumer, 1> = Operation::new("GET", "/v1/consumers/{name}");
    pub const SET: Operation<Consumer, 1> = Operation::new("PUT", "/v1/consumers/{name}");
    pub const DELETE: Operation<(), 1> = Operation::new("DELETE", "/v1/consumers/{name}");
    pub const CREATE_KEY: Operation<ConsumerKey, 1> = Operation::new("POST", "/v1/consumers/{name}/keys");
    pub const REVOKE_KEY: Operation<(), 2> = Operation::new("DELETE", "/v1/consumers/{name}/keys/{id}");
    pub const UPDATE_KEY: Operation<ConsumerKey, 2> =
        Operation::new("PATCH", "/v1/consumers/{name}/keys/{id}");
    pub const CREDIT_USAGE: Operation<CreditResult, 2> =
        Operation::new("PUT", "/v1/consumers/{name}/credits/{id}");
    pub const GET_USAGE: Operation<Usage, 1> = Operation::new("GET", "/v1/consumers/{name}/usage");
    pub const LIST_USAGE: Operation<Vec<Usage>> = Operation::new("GET", "/v1/usage");
    pub const WATCH_USAGE: Operation<Usage> = Operation::new("GET", "/v1/usage/watch");
    pub const LIST_PLANS: Operation<Vec<Plan>> = Operation::new("GET", "/v1/plans");
}

responses! {
    /// A customer of an API.
    pub struct Consumer => v1::Consumer {
        pub name: String,
        pub plan: String,
        pub metadata: BTreeMap<String, String>,
        /// Whether the consumer's requests are refused.
        pub disabled: bool,
        pub keys: Vec<ConsumerKey>,
        /// The number of admitted requests in the current period.
        pub used: u64,
        /// The consumer's own quota, or else that of the plan. Null if there is none.
        pub quota: Option<u64>,
        /// Whether `quota` overrides the quota of the plan.
        pub has_own_quota: bool,
        #[schemars(extend("format" = "date-time"))]
        pub period_end: String,
        /// The tokens of language models in the current period.
        pub tokens: Tokens,
        /// The plan's limit on input and output tokens together. Null if there is none.
        pub token_quota: Option<u64>,
    }

    /// A number of tokens of language models.
    #[derive(Copy, Eq)]
    pub struct Tokens => v1::Tokens {
        /// The tokens that were sent to the models, including cached tokens.
        pub input: u64,
        /// The tokens that the models have generated.
        pub output: u64,
    }

    /// An API key of a consumer.
    pub struct ConsumerKey => v1::ConsumerKey {
        pub id: String,
        /// The key itself. It is present only in the response to the call that generates it.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub key: Option<String>,
        #[schemars(extend("format" = "date-time"))]
        pub created_at: String,
        /// Null if the key does not expire.
        #[schemars(extend("format" = "date-time"))]
        pub expires_at: Option<String>,
        pub label: Option<String>,
        /// The time of the last request with this key, which can be up to a minute too early. Null if none was recorded.
        #[schemars(extend("format" = "date-time"))]
        pub last_used_at: Option<String>,
    }

    /// The admitted requests and the tokens of a consumer in one period.
    pub struct Usage => v1::Usage {
        pub consumer: String,
        /// The plan at the end of the period, or the current plan if the period has not ended.
        pub plan: String,
        /// The requests under all plans, after credits.
        pub used: u64,
        /// The quota at the end of the period, or null if there was none for periods of this length.
        pub quota: Option<u64>,
        #[schemars(extend("format" = "date-time"))]
        pub period_start: String,
        #[schemars(extend("format" = "date-time"))]
        pub period_end: String,
        /// Up to 13 earlier periods, newest first. Periods without usage are omitted.
        pub previous: Vec<PastUsage>,
        /// The usage under each plan that the consumer had in the period. `plan` is the last.
        pub plans: Vec<PlanUsage>,
        /// The requests that credits have subtracted from `used`.
        pub credited: u64,
        /// The requests beyond `quota`.
        pub overage: u64,
        /// Whether the period's figures can no longer change.
        pub r#final: bool,
        /// Whether the consumer was deleted before the period ended.
        pub deleted: bool,
        /// The requested metadata, as it was at the end of the period.
        pub metadata: BTreeMap<String, String>,
        /// The tokens under all plans, after credits.
        pub tokens: Tokens,
        /// The token quota at the end of the period, or null if there was none for periods of this length.
        pub token_quota: Option<u64>,
        /// The tokens that credits have subtracted from `tokens`.
        pub credited_tokens: Tokens,
        /// The tokens beyond `token_quota`.
        pub token_overage: u64,
        /// The usage of each model, sorted by name. Credits do not reduce it.
        pub models: Vec<ModelUsage>,
        /// The same tokens as in `models`, divided by the service and the model that have processed them.
        pub targets: Vec<TargetUsage>,
    }

    /// A consumer's usage of one model.
    pub struct ModelUsage => v1::ModelUsage {
        /// The name that clients use, or `(other)` for all models beyond the consumer's first 100.
        pub model: String,
        /// The requests for which tokens were recorded.
        pub requests: u64,
        pub tokens: Tokens,
    }

    /// A consumer's usage of one model at one provider.
    #[non_exhaustive]
    pub struct TargetUsage => v1::TargetUsage {
        /// The provider's service. It is `(other)` for all targets beyond the consumer's first 100, and `(unknown)` for usage
        /// that was recorded without a target.
        pub service: String,
        /// The provider's name of the model, or `(other)` or `(unknown)` like `service`.
        pub model: String,
        /// The requests for which tokens of this target were recorded. One request can count for several targets.
        pub requests: u64,
        pub tokens: Tokens,
        /// The part of `tokens.input` that the provider has read from its cache.
        pub cached_input_tokens: u64,
        /// The part of `tokens.input` that the provider has written to its cache.
        pub cache_write_tokens: u64,
    }

    /// The usage of a consumer under one plan.
    pub struct PlanUsage => v1::PlanUsage {
        pub plan: String,
        pub used: u64,
        pub tokens: Tokens,
        /// This plan's part of the period's `overage`.
        pub overage: u64,
        /// This plan's part of the period's `token_overage`.
        pub token_overage: u64,
    }

    /// The result of a credit.
    pub struct CreditResult => v1::CreditResult {
        /// The requests that the credit has subtracted, which are fewer than requested if the consumer had used fewer.
        pub credited: u64,
        /// Whether an earlier call had already applied the credit.
        pub repeated: bool,
        /// The tokens that the credit has subtracted.
        pub credited_tokens: Tokens,
    }

    /// The usage of a consumer in an earlier period.
    pub struct PastUsage => v1::PastUsage {
        pub used: u64,
        #[schemars(extend("format" = "date-time"))]
        pub period_start: String,
        #[schemars(extend("format" = "date-time"))]
        pub period_end: String,
        pub tokens: Tokens,
    }

    /// The result of importing consumers or bans.
    pub struct ImportSummary {
        pub created: u64,
        /// The number of consumers that already existed.
        pub updated: u64,
        /// Names the deleted consumers that return or are skipped, and the settings that are removed or replaced.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        pub warnings: Vec<String>,
    }

    /// A plan of the gateway document.
    pub struct Plan => v1::Plan {
        pub name: String,
        /// The number of requests per `per_ms`, or null if the rate is unlimited.
        pub rate: Option<u64>,
        pub per_ms: u64,
        pub quota: Option<u64>,
        #[schemars(extend("enum" = ["hour", "day", "month"]))]
        pub quota_per: String,
        /// The number of consumers with this plan.
        pub consumers: u64,
        /// Whether requests beyond the quota are served.
        pub soft_quota: bool,
        /// The number of tokens per `quota_per`.
        pub token_quota: Option<u64>,
        /// The number of tokens per minute.
        pub token_rate: Option<u64>,
        /// The allowed models, or null if all are allowed.
        pub models: Option<Vec<String>>,
    }
}

impl Tokens {
    /// Returns the sum of the input and the output, which is what a token quota limits.
    #[must_use]
    pub fn total(self) -> u64 {
        self.input.saturating_add(self.output)
    }
}

impl IntoProto<Option<v1::Tokens>> for Tokens {
    fn into_proto(self) -> Option<v1::Tokens> {
        Some(IntoProto::<v1::Tokens>::into_proto(self))
    }
}

requests! {
    /// The settings of a consumer. An omitted setting keeps its value.
    pub struct ConsumerSettings <= v1::PutConsumerRequest(name) {
        /// The name of a plan in the gateway document.
        pub plan: String,
        /// Up to 16 values that policies can forward to services. They replace all earlier values.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub metadata: Option<BTreeMap<String, String>>,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub disabled: Option<bool>,
        /// A quota for this consumer, which overrides that of its plan.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub quota: Option<u64>,
        /// True removes the consumer's own quota, so that the quota of its plan applies.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub plan_quota: Option<bool>,
    }

    /// The changes to an existing key. An omitted setting keeps its value.
    pub struct KeySettings <= v1::UpdateKeyRequest(name, id) {
        /// The time from now after which the key is refused, such as `24h`.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub expires_in: Option<String> => expires_in_ms,
        /// A text of up to 64 bytes. An empty text removes the label.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub label: Option<String>,
    }

    /// A correction of a consumer's usage in the current period of its plan. Set either amounts or `reset`.
    pub struct NewCredit <= v1::CreditUsageRequest(name, id) {
        /// The number of requests to subtract.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub requests: Option<u64>,
        /// The number of input tokens to subtract.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub input_tokens: Option<u64>,
        /// The number of output tokens to subtract.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub output_tokens: Option<u64>,
        /// True subtracts all requests and tokens.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub reset: Option<bool>,
        /// A text for the audit log.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub reason: Option<String>,
    }

    /// A key to generate or to import.
    pub struct NewKey <= v1::NewKey {
        /// A duration such as `720h`. By default the key does not expire.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub expires_in: Option<String> => expires_in_ms,
        /// The SHA-256 of an existing key, in hexadecimal. Without it, a key is generated.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub sha256: Option<String>,
        /// A text of up to 64 bytes, such as the name of the client that uses the key.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub label: Option<String>,
    }

    /// A consumer with its existing keys.
    pub struct ImportedConsumer <= v1::ImportedConsumer {
        pub name: String,
        pub plan: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub metadata: Option<BTreeMap<String, String>>,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub disabled: Option<bool>,
        /// The keys to add, each with `sha256`.
        pub keys: Vec<NewKey> = default,
        /// A quota for this consumer, which overrides that of its plan.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub quota: Option<u64>,
    }

    /// Up to 1,000 consumers, which are stored together or not at all.
    pub struct ConsumerImport <= v1::ImportConsumersRequest {
        pub consumers: Vec<ImportedConsumer>,
    }
}

/// Maximum number of consumers or bans in one import call.
pub const IMPORT_ITEMS_MAX: usize = 1000;

/// Maximum size in bytes of the body of one import call.
pub const IMPORT_BYTES_MAX: usize = 1 << 20;

/// The released message implements `Copy`, so it cannot hold the warnings. The node logs them.
impl IntoProto<v1::ImportSummary> for ImportSummary {
    fn into_proto(self) -> v1::ImportSummary {
        v1::ImportSummary { created: self.created, updated: self.updated }
    }
}
