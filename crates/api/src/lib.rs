//! The operations of the admin API and their request and response bodies, shared by its handlers, its gRPC service and
//! the command line. Each resource has a module that begins with its [`Operation`]s.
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

pub mod backends;
pub mod bans;
pub mod budgets;
pub mod cache;
pub mod certificates;
pub mod cluster;
pub mod config;
pub mod consumers;
mod json;
pub mod login;
mod macros;
pub mod node;
mod operation;
mod problem;
mod proto;
pub mod request;
pub mod rollouts;
pub mod routes;
pub mod schema;
pub mod secrets;
pub mod services;
pub mod sites;
pub mod traffic;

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
        Applied, ContainerNotice, DocumentStatus, NamedPart, NodeConfig, Opening, ReloadProblem, Rollback,
        Version,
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
    operation::Operation,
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
