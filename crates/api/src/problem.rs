//! Error responses.

use std::collections::BTreeMap;

use crate::{macros::responses, schema::Id};

responses! {
    /// An error response, as specified by RFC 9457.
    pub struct Problem {
        /// A URN that names the kind of problem, such as `urn:gogate:problem:stale`.
        pub r#type: String,
        pub title: String,
        pub status: u16,
        /// A description of the failure and of how to resolve it.
        pub detail: String,
        /// The id of the leader, where the call can be retried.
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schemars(with = "Id")]
        pub leader: Option<u64>,
        /// The current version of the document, if the status is 412.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub current: Option<u64>,
        /// The version that is not yet active on every node, if the status is 504.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub version: Option<u64>,
        /// The activation status of the gateway document, by node.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub nodes: Option<BTreeMap<String, String>>,
        /// All validation errors, if the status is 422.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub problems: Option<Vec<InputProblem>>,
        /// The reason of each node that has refused a change of the document, if the status is 409. `source` names the node.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        pub refusals: Vec<InputProblem>,
        /// True if the same request can succeed later. After a 504, repeat a write only with its `Idempotency-Key`.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        pub retryable: bool,
    }

    /// A validation error in a request body.
    pub struct InputProblem {
        #[serde(skip_serializing_if = "Option::is_none")]
        pub line: Option<u32>,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub column: Option<u32>,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub source: Option<String>,
        /// The key, such as `services.api.endpoints[0].address`. It is empty if the error concerns the whole body.
        pub path: String,
        pub problem: String,
        pub suggestion: Option<String>,
        #[schemars(extend("enum" = ["invalid", "too-large", "out-of-memory", "needs-upgrade", "cannot-run"]))]
        pub code: String,
        /// The entry that a node cannot run, such as `listeners.web`.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub entry: Option<String>,
    }
}
