//! Routes and routing decisions: `/v1/routes` and `/v1/explain`.

use std::collections::BTreeMap;

use crate::macros::responses;

pub mod operations {
    use super::{Explanation, Routes};
    use crate::operation::Operation;

    pub const LIST: Operation<Routes> = Operation::new("GET", "/v1/routes");
    pub const EXPLAIN: Operation<Explanation> = Operation::new("GET", "/v1/explain");
}

responses! {
    pub struct Routes {
        /// The version of the document, or 0 if there is no document.
        pub version: u64,
        pub routes: Vec<Route>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        pub listeners: Vec<Listener>,
    }

    pub struct Listener {
        pub name: String,
        /// The address in the document. A node's own settings may override it.
        pub address: String,
        #[schemars(extend("enum" = ["http", "tcp", "tls_passthrough", "udp"]))]
        pub protocol: String,
        /// Whether the listener terminates TLS.
        pub tls: bool,
        pub policies: Vec<String>,
        /// The services of a listener for TCP streams.
        pub services: Vec<String>,
    }

    pub struct Route {
        pub name: String,
        /// The names of the route's listeners. Empty if the route applies on all HTTP listeners.
        pub listeners: Vec<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub host: Option<String>,
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        pub one_level: bool,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub host_regex: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub path: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub path_prefix: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub path_regex: Option<String>,
        pub methods: Vec<String>,
        /// The names of the headers that the route matches on.
        pub headers: Vec<String>,
        /// The names of the query parameters that the route matches on.
        pub query: Vec<String>,
        /// The names of the cookies that the route matches on.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        pub cookies: Vec<String>,
        /// The number of items in `match.not`.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub exclusions: Option<u64>,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub priority: Option<u32>,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub path_rank: Option<u32>,
        /// The route's own policies and the policies that it inherits from its listeners.
        pub policies: Vec<String>,
        pub services: Vec<String>,
        /// The steps of the policies, in execution order.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        pub steps: Vec<PolicyStep>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        pub split: Vec<SplitShare>,
        /// The status of the route's redirect or fixed response.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub status: Option<u16>,
        /// The origin of the route's static files, such as `site shop` or `directory /srv/www`.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub files: Option<String>,
        /// Whether only internal redirects reach the route.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        pub internal: bool,
        /// Whether the route's service may name an internal route in `X-Accel-Redirect`.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        pub accel_redirect: bool,
        /// Whether the gateway follows the route's redirect itself.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        pub follow_redirect: bool,
        /// The targets of each language model that the route serves, in the order in which they are tried.
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        pub models: BTreeMap<String, Vec<ModelTarget>>,
    }

    /// A service that can answer the requests for a model.
    pub struct ModelTarget {
        pub service: String,
        /// The name under which the service knows the model, if the route renames it.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub model: Option<String>,
    }

    /// The routing decision for a hypothetical request.
    pub struct Explanation {
        /// The version of the document.
        pub version: u64,
        pub listener: String,
        /// The address of the listener on this node.
        pub address: String,
        /// The name of the matching route. Null if no route matches.
        pub route: Option<String>,
        /// The service that would receive the request. Null if the gateway responds itself, or if the route
        /// splits traffic among services.
        pub service: Option<String>,
        pub split: Vec<SplitShare>,
        /// The path that the service receives.
        pub path: Option<String>,
        pub policies: Vec<String>,
        /// The checks and changes that policies would apply to the request, in execution order.
        pub steps: Vec<PolicyStep>,
        /// The names of the policies that are attached to the listener.
        pub listener_policies: Vec<String>,
        /// The listener's policies that the route excludes.
        pub without: Vec<String>,
        pub response: Option<OwnResponse>,
        /// The routes that come closest to matching.
        pub rejected: Vec<RejectedRoute>,
    }

    pub struct SplitShare {
        pub service: String,
        pub percent: f64,
    }

    pub struct PolicyStep {
        pub policy: String,
        pub kind: String,
        /// Whether the policy is attached to the listener or to the route.
        #[schemars(extend("enum" = ["listener", "route"]))]
        pub from: String,
        /// For an `any_of` policy, the alternative policies, of which one must accept the request.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        pub members: Vec<String>,
        /// For `forward_auth`, `ext_authz` and `ext_proc`, the service that the policy calls.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub service: Option<String>,
        /// Whether requests pass while that service fails.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        pub fail_open: bool,
    }

    /// A response that the gateway generates itself.
    #[schemars(inline)]
    pub struct OwnResponse {
        pub status: u16,
        pub reason: Option<String>,
        pub detail: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub allow: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub location: Option<String>,
    }

    pub struct RejectedRoute {
        pub route: String,
        pub because: String,
    }
}
