//! Cluster-wide rate limits: `/v1/budgets`.

use crate::{macros::responses, schema::Id};

pub mod operations {
    use super::Budget;
    use crate::operation::Operation;

    pub const LIST: Operation<Vec<Budget>> = Operation::new("GET", "/v1/budgets");
    pub const GET: Operation<Budget, 1> = Operation::new("GET", "/v1/budgets/{name}");
}

responses! {
    /// A cluster-wide rate limit.
    pub struct Budget => v1::Budget {
        pub name: String,
        /// The number of requests per `per_ms`.
        pub rate: u64,
        pub per_ms: u64,
        pub burst: u64,
        /// The maximum number of concurrent requests, if the budget limits concurrency instead of a rate.
        /// Each node's `lease` and `demand` then count concurrent requests too.
        pub in_flight: Option<u64>,
        pub key: String,
        #[schemars(extend("enum" = ["floor", "allow", "deny"]))]
        pub on_partition: String,
        /// If false, requests above the limit are counted but admitted.
        pub enforce: bool,
        pub nodes: Vec<BudgetShare>,
    }

    /// One node's share of a cluster-wide rate limit. The numbers are null if the node does not respond.
    pub struct BudgetShare => v1::BudgetShare {
        #[schemars(with = "Id")]
        pub id: u64,
        pub node: String,
        /// The requests per second that the node may admit.
        pub lease: Option<f64>,
        /// The requests per second that recently arrived at the node.
        pub demand: Option<f64>,
        pub admitted: Option<u64>,
        pub refused: Option<u64>,
        /// How long the node has been without a share of the rate limit from the leader. Meanwhile it applies
        /// the limit's `on_partition` setting.
        pub floor_ms: Option<u64>,
    }
}
