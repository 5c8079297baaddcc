//! Consumers, their keys and their usage: `/v1/consumers` and `/v1/usage`.

use std::collections::BTreeMap;

use crate::macros::{requests, responses};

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
        /// The quota of the plan, or null if it has none.
        pub quota: Option<u64>,
        #[schemars(extend("format" = "date-time"))]
        pub period_end: String,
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
    }

    /// The admitted requests of a consumer in one period.
    pub struct Usage => v1::Usage {
        pub consumer: String,
        /// The consumer's current plan.
        pub plan: String,
        pub used: u64,
        /// The quota of the plan, or null if it has none for periods of this length.
        pub quota: Option<u64>,
        #[schemars(extend("format" = "date-time"))]
        pub period_start: String,
        #[schemars(extend("format" = "date-time"))]
        pub period_end: String,
        /// Up to 13 earlier periods, newest first. Periods without requests are omitted.
        pub previous: Vec<PastUsage>,
    }

    /// The admitted requests of a consumer in an earlier period.
    pub struct PastUsage => v1::PastUsage {
        pub used: u64,
        #[schemars(extend("format" = "date-time"))]
        pub period_start: String,
        #[schemars(extend("format" = "date-time"))]
        pub period_end: String,
    }

    /// The result of importing consumers or bans.
    pub struct ImportSummary => v1::ImportSummary {
        pub created: u64,
        /// The number of consumers that already existed.
        pub updated: u64,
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
    }

    /// A key to generate or to import.
    pub struct NewKey <= v1::NewKey {
        /// A duration such as `720h`. By default the key does not expire.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub expires_in: Option<String> => expires_in_ms,
        /// The SHA-256 of an existing key, in hexadecimal. Without it, a key is generated.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub sha256: Option<String>,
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
