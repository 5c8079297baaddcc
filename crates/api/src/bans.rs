//! Bans of clients: `/v1/bans`.

use crate::macros::{requests, responses};

pub mod operations {
    use super::Ban;
    use crate::{consumers::ImportSummary, operation::Operation};

    pub const LIST: Operation<Vec<Ban>> = Operation::new("GET", "/v1/bans");
    pub const ADD: Operation<Ban> = Operation::new("POST", "/v1/bans");
    pub const IMPORT: Operation<ImportSummary> = Operation::new("PATCH", "/v1/bans");
    pub const LIFT: Operation<(), 1> = Operation::new("DELETE", "/v1/bans/{id}");
}

responses! {
    /// A ban. Exactly one of `network`, `consumer`, `subject` and `jwt_id` is present.
    pub struct Ban => v1::Ban {
        pub id: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub network: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub consumer: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub subject: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub jwt_id: Option<String>,
        pub reason: String,
        /// The author of the ban.
        pub by: String,
        #[schemars(extend("format" = "date-time"))]
        pub created_at: String,
        /// Null if the ban lasts until it is lifted.
        #[schemars(extend("format" = "date-time"))]
        pub expires_at: Option<String>,
    }
}

requests! {
    /// A ban to add. Set exactly one of `network`, `consumer`, `subject` and `jwt_id`.
    pub struct NewBan <= v1::AddBanRequest {
        /// An IP address, or a network such as `203.0.113.0/24`.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub network: Option<String>,
        /// The name of a consumer, or of an API key in the gateway document.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub consumer: Option<String>,
        /// The `sub` claim of tokens.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub subject: Option<String>,
        /// The `jti` claim of a token.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub jwt_id: Option<String>,
        /// A duration such as `1h`. By default the ban lasts until it is lifted.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub duration: Option<String> as "for" => for_ms,
        /// A note for operators. Clients do not see it.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub reason: Option<String>,
    }

    /// Up to 1,000 bans, which are added together or not at all.
    pub struct BanImport <= v1::ImportBansRequest {
        pub bans: Vec<NewBan>,
    }
}
