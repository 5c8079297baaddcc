//! Purging the response cache: `/v1/cache/purge`.

use crate::macros::{requests, responses};

pub mod operations {
    use super::CachePurgeResult;
    use crate::operation::Operation;

    pub const PURGE: Operation<CachePurgeResult> = Operation::new("POST", "/v1/cache/purge");
}

requests! {
    /// The cached responses to remove. Exactly one field must be set.
    #[schemars(extend("examples" = [{ "prefix": "https://example.com/blog/" }]))]
    pub struct CachePurge <= v1::PurgeCacheRequest {
        /// An absolute URL, with its query.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub url: Option<String>,
        /// The beginning of absolute URLs, with a complete host.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub prefix: Option<String>,
        /// A tag from the response header `Cache-Tag` or `Surrogate-Key`.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub tag: Option<String>,
        /// `true` selects all responses.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub all: Option<bool>,
    }
}

responses! {
    /// The result of a purge.
    pub struct CachePurgeResult => v1::PurgeCacheReply {
        /// The nodes that could not be reached. They apply the purge when they return.
        pub unreached: Vec<String>,
    }
}
