//! The operations of the admin API and their request and response bodies, shared by its handlers, its gRPC service and
//! the command line. Each resource has a module that begins with its operations.
//!
//! The schemas of the OpenAPI document are generated from these types, and the doc comments become their descriptions.
//! To add a field to a request or a response, add it here and, if the type names a gRPC message, to `control.proto`.
//!
//! During an upgrade, a client may receive responses from older and newer nodes. Therefore a missing field gets its
//! default, an unknown field is ignored, and states are strings instead of enums.

#![forbid(unsafe_code)]
#![allow(
    missing_docs,
    reason = "a field whose name explains it needs no description in the OpenAPI document"
)]

mod backends;
mod bans;
mod budgets;
mod cache;
mod certificates;
mod cluster;
mod config;
mod consumers;
mod json;
mod login;
mod macros;
mod node;
mod operation;
mod problem;
mod proto;
pub mod request;
mod rollouts;
mod routes;
pub mod schema;
mod secrets;
mod services;
mod sites;
mod traffic;

pub use self::{
    backends::{Backends, Endpoint, EndpointState, EndpointUse, NodeEndpointUse, Service, StateGroup},
    bans::{Ban, BanImport, NewBan},
    budgets::{Budget, BudgetShare},
    cache::{CachePurge, CachePurgeResult},
    certificates::{
        AcmeAccount, AcmeAccountKey, Certificate, CertificateWithKey, ExportedCertificate,
        ImportedCertificate, NodeCertificate,
    },
    cluster::{
        COMPACT_BACKUP_HEADER, Cluster, ClusterNode, EXTEND_TIMEOUT_HEADER, FormatHold, KeptWithdrawals,
        Leader, Member, NewLeader, NewMember, RestoreStatus, Restored, Snapshots, list_examples,
    },
    config::{
        Applied, ContainerNotice, DocumentMemory, DocumentStatus, NamedPart, NodeConfig, Opening,
        ReloadProblem, Rollback, Version,
    },
    consumers::{
        Consumer, ConsumerImport, ConsumerKey, ConsumerSettings, CreditResult, IMPORT_BYTES_MAX,
        IMPORT_ITEMS_MAX, ImportSummary, ImportedConsumer, KeySettings, ModelUsage, NewCredit, NewKey,
        PastUsage, Plan, PlanUsage, TargetUsage, Tokens, Usage,
    },
    json::from_json,
    login::{LoginCallback, LoginOptions, LoginRedirect, LoginSession, SessionToken},
    node::{
        Bytes, Caller, Drain, NodeBackends, NodeEndpoint, NodeEndpointStats, NodeLatencies, NodeService,
        NodeServiceStats, NodeStats, NodeTotals, Pool,
    },
    problem::{InputProblem, Problem},
    proto::{FromProto, IntoProto},
    rollouts::{
        Canary, Confirmation, Decision, Impact, ImpactChange, Regression, RequestHandling, Rollouts, Trial,
    },
    routes::{
        Explanation, Listener, ModelTarget, OwnResponse, PolicyStep, RejectedRoute, Route, Routes, SplitShare,
    },
    secrets::StoredSecret,
    services::{
        ConfigChange, Disabled, EndpointChange, Event, Heartbeat, HeldBack, Instance, InstanceSet,
        InstanceSummary, PastEvent, Registration, SET_INSTANCES_MAX, SetMember, SetReplacement, Snapshot,
    },
    sites::{MissingContents, Site, SiteCopy, SiteFile, SiteManifest, SiteVersion},
    traffic::{
        BudgetStats, Connections, EndpointStats, FailedRequest, Failures, Latencies, MemberStats, RefusedKey,
        RouteHistory, RouteServiceStats, RouteStats, ServiceStats, Stats, StatsHistory, Totals,
    },
};

/// The operations of each resource. Only gogate's own crates may use them, because they change between releases.
#[doc(hidden)]
pub mod internal {
    pub use crate::{
        backends::operations as backends, bans::operations as bans, budgets::operations as budgets,
        cache::operations as cache, certificates::operations as certificates, cluster::operations as cluster,
        config::operations as config, consumers::operations as consumers, login::operations as login,
        node::operations as node, operation::Operation, rollouts::operations as rollouts,
        routes::operations as routes, secrets::operations as secrets, services::operations as services,
        sites::operations as sites, traffic::operations as traffic,
    };
}
