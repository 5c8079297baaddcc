//! Versions and parts of the gateway document: `/v1/config`.

use std::collections::BTreeMap;

use crate::{
    macros::{requests, responses},
    rollouts::{Decision, Impact},
    schema::NAME_PATTERN,
};

pub mod operations {
    use super::{Applied, DocumentMemory, DocumentStatus, NamedPart, Version};
    use crate::{operation::Operation, schema::AnyObject};

    pub const GET: Operation<AnyObject> = Operation::new("GET", "/v1/config");
    pub const APPLY: Operation<Applied> = Operation::new("PUT", "/v1/config");
    pub const PATCH: Operation<Applied> = Operation::new("PATCH", "/v1/config");
    pub const LIST_PARTS: Operation<Vec<NamedPart>> = Operation::new("GET", "/v1/config/parts");
    pub const GET_PART: Operation<AnyObject, 1> = Operation::new("GET", "/v1/config/parts/{part}");
    pub const APPLY_PART: Operation<Applied, 1> = Operation::new("PUT", "/v1/config/parts/{part}");
    pub const PATCH_PART: Operation<Applied, 1> = Operation::new("PATCH", "/v1/config/parts/{part}");
    pub const REMOVE_PART: Operation<Applied, 1> = Operation::new("DELETE", "/v1/config/parts/{part}");
    pub const SCHEMA: Operation<AnyObject> = Operation::new("GET", "/v1/config/schema");
    pub const LIST_VERSIONS: Operation<Vec<Version>> = Operation::new("GET", "/v1/config/versions");
    pub const DIFF: Operation<String> = Operation::new("GET", "/v1/config/diff");
    pub const STATUS: Operation<DocumentStatus> = Operation::new("GET", "/v1/config/status");
    pub const MEMORY: Operation<DocumentMemory> = Operation::new("GET", "/v1/config/memory");
    pub const ROLL_BACK: Operation<Applied> = Operation::new("POST", "/v1/config/rollback");
}

requests! {
    /// A request to apply an earlier version again.
    pub struct Rollback <= v1::RollbackConfigRequest(if_version, message) {
        pub version: u64,
        /// The name of a team's part of the gateway document. If set, only that part is rolled back.
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schemars(with = "String", extend("pattern" = NAME_PATTERN))]
        pub part: Option<String>,
    }
}

responses! {
    /// The result of applying a document.
    pub struct Applied => v1::ApplyConfigReply {
        pub version: u64,
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        pub dry_run: bool,
        /// False if the document equals the current version.
        pub changed: bool,
        /// The activation status of the gateway document, by node.
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        pub nodes: BTreeMap<String, String>,
        /// The effect on recent requests, in a dry run.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub impact: Option<Impact>,
        /// The hosts that Docker containers served before this change, and no longer serve.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        pub lost_container_hosts: Vec<String>,
        /// Names the withdrawn credentials that this rollback accepts again, or that a revert of this change would.
        #[serde(skip_serializing_if = "String::is_empty")]
        pub credentials_warning: String,
        /// The first 1,000 protections that the change removes, and withdrawn credentials that it accepts again.
        pub opens: Vec<Opening>,
    }

    /// Access that a change of the document grants, and that the version before it did not grant.
    #[non_exhaustive]
    pub struct Opening => v1::Opening {
        /// The route that was protected. It is empty if the protection belonged to a listener or to the whole gateway.
        pub route: String,
        /// The name of the policy, or else `respond`, `client_auth` or `trusted_proxies`. It is empty if the comparison failed.
        pub protection: String,
        /// The route that receives the requests now, if that is another route.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub served_by: Option<String>,
        /// A sentence that describes the opening.
        pub summary: String,
    }

    /// A stored version of the document.
    pub struct Version => v1::ConfigVersion {
        pub version: u64,
        #[schemars(extend("format" = "date-time"))]
        pub at: String,
        pub by: String,
        /// The size in bytes.
        pub size: u64,
        /// The decisions about this version's trial, and about canaries while this version was active.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        pub decisions: Vec<Decision>,
        /// The SHA-256 hash of the document as this caller receives it, after any redaction of secrets.
        pub sha256: String,
        pub current: bool,
        /// The author's description of the change.
        #[serde(skip_serializing_if = "String::is_empty")]
        pub message: String,
        /// The origin of the version. It is unknown for versions from a backup or from a release before 0.6.0.
        #[serde(skip_serializing_if = "String::is_empty")]
        #[schemars(extend("enum" = ["api", "rollback", "file", "revert", "restore", "discovery"]))]
        pub source: String,
    }

    /// A named group of entries in the gateway document, which one team can replace independently of the
    /// rest.
    pub struct NamedPart => v1::NamedPart {
        pub name: String,
        /// The document version in which this part last changed, or the oldest stored version if the change
        /// is older.
        pub version: u64,
        #[schemars(extend("format" = "date-time"))]
        pub at: String,
        pub by: String,
        pub entries: u64,
    }

    /// The current version of the gateway document, and its activation status on each node.
    pub struct DocumentStatus => v1::ConfigStatusReply {
        pub version: u64,
        pub nodes: BTreeMap<String, NodeConfig>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        pub containers: Vec<ContainerNotice>,
    }

    pub struct NodeConfig => v1::NodeConfig {
        #[schemars(extend("enum" = ["active", "pending", "failed", "unreachable", "stopped", "unknown"]))]
        pub state: String,
        /// The version of the gateway document that is active on the node.
        pub version: Option<u64>,
        /// The reason why the node cannot run the current version.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub error: Option<String>,
        /// The reason why the node's own `gateway.file` is refused.
        #[serde(skip_serializing_if = "String::is_empty")]
        pub file_error: String,
        /// The first 100 files and JWKS URLs that the node does not use as they are now.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        pub reload_problems: Vec<ReloadProblem>,
    }

    /// The memory that is available for changes of the gateway document, on the live node that has the least.
    #[non_exhaustive]
    pub struct DocumentMemory {
        pub node: String,
        pub limit_bytes: u64,
        /// The memory that is free without traffic, after room has been set aside for traffic and snapshots.
        pub free_bytes: u64,
        /// The memory for compiling the whole document, which every change of a listener or a certificate needs.
        pub compile_bytes: u64,
    }

    /// A file or JWKS URL whose latest reload failed or skipped unusable entries.
    pub struct ReloadProblem => v1::ReloadProblem {
        /// What uses the file or URL, such as `policy partners.api_key` or `admin.tokens_file`.
        pub source: String,
        pub problem: String,
        /// True if the previous content stays in use, so that withdrawn credentials may still be accepted.
        /// False if the new content is in use without its unusable entries.
        pub keeps_previous: bool,
        /// The time since which every reload has had a problem.
        #[schemars(extend("format" = "date-time"))]
        pub since: String,
    }

    /// A problem that prevents a container from being served as its labels specify.
    pub struct ContainerNotice => v1::ContainerNotice {
        /// The name of the container. It is empty if the problem affects all containers.
        pub container: String,
        /// The node that reports the problem.
        pub node: String,
        pub problem: String,
    }
}
