//! Impact previews, versions on trial and canaries: `?dry_run`, `/v1/rollouts` and `/v1/canaries`.

use crate::macros::responses;

pub mod operations {
    use super::{Canary, Confirmation, Rollouts};
    use crate::operation::Operation;

    pub const CONFIRM: Operation<Confirmation> = Operation::new("POST", "/v1/config/confirm");
    pub const GET: Operation<Rollouts> = Operation::new("GET", "/v1/rollouts");
    pub const LIST_CANARIES: Operation<Vec<Canary>> = Operation::new("GET", "/v1/canaries");
    pub const PROMOTE_CANARY: Operation<Canary, 1> = Operation::new("POST", "/v1/canaries/{route}/promote");
    pub const ABORT_CANARY: Operation<Canary, 1> = Operation::new("POST", "/v1/canaries/{route}/abort");
    pub const RETRY_CANARY: Operation<Canary, 1> = Operation::new("POST", "/v1/canaries/{route}/retry");
}

responses! {
    /// The effect that a document would have had on a sample of recent requests.
    #[schemars(inline)]
    pub struct Impact => v1::Impact {
        /// The number of sampled requests of all nodes.
        pub sampled: u64,
        /// The differences, at most 100. Those that remove authentication come first, and then the largest.
        pub changed: Vec<ImpactChange>,
        /// The routes with new header or query conditions. The samples hold no values to test these conditions
        /// with, so the preview assumes that no request meets them.
        pub untested_routes: Vec<String>,
        /// The nodes that did not respond.
        pub missing: Vec<String>,
    }

    /// A group of sampled requests that would be handled differently.
    pub struct ImpactChange => v1::ImpactChange {
        pub from: RequestHandling,
        pub to: RequestHandling,
        /// The share of all recent requests, from 0 to 1.
        pub share: f64,
        /// The method and path of one request. Null if the caller may not change
        /// the request's current route.
        pub example: Option<String>,
        /// The difference as a sentence.
        pub summary: String,
    }

    /// The way in which a document handles a request.
    #[derive(Eq, PartialOrd, Ord)]
    pub struct RequestHandling => v1::RequestHandling {
        /// Null if no route matches.
        pub route: Option<String>,
        /// The service, or the services of a split separated by commas. Null if the gateway responds itself.
        pub service: Option<String>,
        /// The status, if the gateway responds itself with a fixed status.
        pub status: Option<u32>,
        /// Whether the request needs authentication.
        pub authenticated: bool,
    }

    /// The changes that are being checked, and the results of earlier checks.
    pub struct Rollouts => v1::Rollouts {
        pub trials: Vec<Trial>,
        pub regressions: Vec<Regression>,
        /// The last 256 decisions, newest first.
        pub decisions: Vec<Decision>,
    }

    /// A version that awaits a confirmation or whose errors are watched.
    pub struct Trial => v1::Trial {
        pub version: u64,
        /// The version whose content a revert restores.
        pub previous: u64,
        /// The parts of the document that the version changed.
        pub parts: Vec<String>,
        /// The time left for a confirmation. Null if no confirmation is required.
        pub confirm_left_ms: Option<u64>,
        /// The remaining time of the watch. Null if the errors are not watched.
        pub watch_left_ms: Option<u64>,
        pub reverting: bool,
        /// The responses before and after the change, as a sentence. Empty if the errors are not watched.
        pub comparison: String,
    }

    /// An increase of errors that began with a recent version and still lasts.
    pub struct Regression => v1::Regression {
        pub version: u64,
        /// The version to roll back to.
        pub previous: u64,
        /// The part to roll back, or null for the whole document.
        pub part: Option<String>,
        /// The affected route, or null for requests that match no route.
        pub route: Option<String>,
        pub reason: String,
    }

    /// A decision about a version on trial or about a canary.
    #[schemars(inline)]
    pub struct Decision => v1::Decision {
        #[schemars(extend("format" = "date-time"))]
        pub at: String,
        /// The version on trial. For a canary, it is the version that was active at the time.
        pub version: u64,
        /// The route of the canary. Null for a decision about a version.
        pub route: Option<String>,
        #[schemars(extend("enum" = ["accepted", "superseded", "reverted", "revert_failed", "advanced", "promoted", "failed", "aborted", "restarted"]))]
        pub verdict: String,
        #[schemars(extend("enum" = ["operator", "unconfirmed", "errors", "latency", "healthy", "deadline"]))]
        pub cause: String,
        /// The reason with its figures.
        pub reason: String,
        /// The secret, for a decision about a watched rotation. `version` is 0 then.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub secret: Option<String>,
    }

    pub struct Confirmation => v1::ConfirmConfigReply {
        /// The confirmed version.
        pub version: u64,
    }

    /// The progress of a route's canary.
    pub struct Canary => v1::Canary {
        pub route: String,
        pub service: String,
        pub stable_service: String,
        #[schemars(extend("enum" = ["running", "promoted", "failed", "aborted"]))]
        pub state: String,
        /// The percentage of requests that the canary receives while it has endpoints. It is 0 for a promoted canary without any.
        pub percent: u32,
        pub steps: Vec<u32>,
        /// The figures of the current step, or the reason for the final state.
        pub reason: String,
        /// The release that the canary tests, such as `shop[version=3]`.
        #[serde(default)]
        pub release: String,
        /// The promoted release before this one, which is the stable side instead of the route's own service.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub last_good_release: Option<String>,
    }
}

/// Protobuf represents a nested message as an `Option`, even if it is always present.
impl crate::proto::IntoProto<Option<gogate_proto::v1::RequestHandling>> for RequestHandling {
    fn into_proto(self) -> Option<gogate_proto::v1::RequestHandling> {
        Some(crate::proto::IntoProto::<gogate_proto::v1::RequestHandling>::into_proto(self))
    }
}
