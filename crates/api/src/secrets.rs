//! The secrets that the cluster stores: `/v1/secrets`.

use crate::macros::responses;

pub mod operations {
    use super::StoredSecret;
    use crate::operation::Operation;

    pub const LIST: Operation<Vec<StoredSecret>> = Operation::new("GET", "/v1/secrets");
    pub const SET: Operation<StoredSecret, 1> = Operation::new("PUT", "/v1/secrets/{name}");
    pub const UNDO: Operation<StoredSecret, 1> = Operation::new("POST", "/v1/secrets/{name}/undo");
    pub const DELETE: Operation<(), 1> = Operation::new("DELETE", "/v1/secrets/{name}");
}

responses! {
    /// The description of a stored secret. No call returns its value.
    pub struct StoredSecret => v1::StoredSecret {
        pub name: String,
        /// Starts at 1, and increases each time the secret is set.
        pub version: u64,
        #[schemars(extend("format" = "date-time"))]
        pub created_at: String,
        #[schemars(extend("format" = "date-time"))]
        pub updated_at: String,
        /// The caller who last set the secret.
        pub by: String,
        /// The part of the gateway document whose token may use the secret.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub part: Option<String>,
        /// The keys of the current document that refer to the secret.
        pub used_by: Vec<String>,
    }
}
