//! Every call of the admin API, once: routing, roles, gRPC, the OpenAPI document and the list at `GET /` come from here.
//!
//! To add a call is to add a row here and its handler; a new schema goes to `openapi.json`, a gRPC method to
//! `control.proto`. What is not in the table does not exist, so no handler can forget to ask who calls.
//! Neighbours: `call` says what a row has; `query` has the parameters that calls share.

use gogate_proto::v1;
use http::Method;

use super::openapi;
use crate::{
    config::tokens::Role::{Admin, Read, Register, Write},
    control::admin::{
        call::{Call, Success, content, delete, empty, get, json, patch, plain, post, put},
        error::ApiError,
        grpc::rpc,
        handlers::{
            backends, backup, budgets, certificates, cluster, config, console, disabled, explain, health,
            history, members, metrics, named_parts, observed, routes, services, stats, watch,
        },
        query::{
            DRY_RUN, IDEMPOTENCY_KEY, IF_MATCH, Parameter, STALE, TIMEOUT, duration, flag, header, in_path,
            number, text, texts,
        },
    },
};

const INSTANCE_ID: Parameter =
    in_path("id", "Of an instance.").of(r#"{ "type": "string", "minLength": 1, "maxLength": 255 }"#);
const EPOCH: Parameter = number(
    "epoch",
    "Of the registration that this belongs to, as its response had it. If the id was registered anew since, \
     nothing is changed. A body in JSON may have it instead.",
);
const NODE_ID: Parameter =
    in_path("id", "Of a node, as in `/v1/cluster`.").of(r##"{ "$ref": "#/components/schemas/Id" }"##);
const PART: Parameter = in_path("part", "Of the document; `default` has the entries that name none.")
    .of(r#"{ "type": "string", "pattern": "^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$" }"#);
const NAME: Parameter = text("name", "Of this service only.");

const STRING: &str = r#"{ "type": "string" }"#;
const OBJECT: &str = r#"{ "type": "object" }"#;
/// Of a call that every node does for itself.
const HELD: &str =
    "By the nodes' names: whether each did so. One that does not respond, or whose release cannot, did not.";
const HELD_SCHEMA: &str = r#"{
  "type": "object",
  "required": ["nodes"],
  "properties": { "nodes": { "type": "object", "additionalProperties": { "type": "boolean" } } }
}"#;
const BYTES: &str = r#"{ "type": "string", "format": "binary" }"#;

const INDEXED: &[(&str, &str)] = &[("X-Gogate-Index", "Index")];
const VERSIONED: &[(&str, &str)] = &[("ETag", "ETag"), ("X-Gogate-Version", "Version")];

pub(crate) const READINESS_PARAMETERS: &[Parameter] =
    &[flag("verbose", "Also say why, in a line for each condition."), TIMEOUT];
const READINESS: &[Success] = &[
    plain(200, "It can."),
    plain(503, "It cannot, or should not get new traffic: it starts, drains or was removed."),
];

/// The table.
pub static CALLS: &[Call] = &[
    // Probes: whoever watches a node has no token for it.
    get("/livez", None, |call| Box::pin(health::alive(call)))
        .named("node", "isAlive", "Whether the process runs")
        .described("It never depends on other nodes.")
        .responds(&[plain(200, "It runs.")]),
    get("/readyz", None, |call| Box::pin(health::ready(call)))
        .named("node", "isReady", "Whether this node can serve traffic")
        .takes(READINESS_PARAMETERS)
        .responds(READINESS),
    get("/health", None, |call| Box::pin(health::ready(call)))
        .named("node", "isHealthy", "The same as /readyz")
        .takes(READINESS_PARAMETERS)
        .responds(READINESS),
    // Whoever opens the web console has shown no token yet.
    get("/console/{file}", None, |call| Box::pin(console::file(call))),
    get("/", Some(Read), |call| Box::pin(openapi::index(call, CALLS)))
        .named("node", "listCalls", "The calls of this API, for people")
        .responds(&[content(
            200,
            "A line for each; browsers get the web console.",
            &["text/plain", "text/html"],
            STRING,
        )]),
    // It names this build, for which there may be known holes: any token will do, but one is required.
    get("/openapi.json", Some(Read), |call| Box::pin(openapi::document(call, CALLS)))
        .named("node", "getDescription", "This document")
        .responds(&[json(200, "An OpenAPI document.", OBJECT)]),
    get("/metrics", Some(Read), |call| Box::pin(metrics::metrics(call)))
        .named("node", "getMetrics", "This node's metrics for Prometheus")
        .responds(&[plain(200, "In the text format, version 0.0.4.")]),
    get("/backends", Some(Read), |call| Box::pin(stats::backends(call)))
        .named("node", "getNodeBackends", "Every endpoint as this node sees it")
        .responds(&[json(200, "All services of the current document.", "NodeBackends")]),
    get("/stats", Some(Read), |call| Box::pin(stats::stats(call)))
        .named("node", "getNodeStats", "What this node has proxied since it started")
        .responds(&[json(200, "In total, and by service and endpoint.", "NodeStats")]),
    get("/v1/caller", Some(Read), |call| Box::pin(console::caller(call)))
        .named("node", "getCaller", "Your name and role")
        .takes(&[TIMEOUT])
        .responds(&[json(200, "As this node knows you.", "Caller")]),
    get("/v1/services", Some(Read), |call| Box::pin(services::list(call)))
        .named("services", "listInstances", "The registered instances")
        .takes(&[
            NAME,
            text("tag", "With this tag only."),
            text("search", "With this in their id, service or address only, in any case."),
            number("limit", "At most so many."),
            text("after", "Those whose ids come after this one: the last of the page before."),
            text("sort", "By `id`, the default, or by `expiry`: those first that expire next.")
                .of(r#"{ "type": "string", "enum": ["id", "expiry"] }"#),
            number("index", "Respond once something newer than this index happened."),
            duration(
                "wait",
                "With `index`: how long to wait, 30s by default, at most 600s. Then the response has the \
                 same index.",
            ),
            STALE,
            TIMEOUT,
        ])
        .responds(&[json(200, "At the index in `X-Gogate-Index`.", "[Instance]")
            .with(&[("X-Gogate-Index", "Index"), ("X-Gogate-Total", "Total")])])
        .grpc(rpc::<v1::ListRequest, v1::ListReply>("Registry/List")),
    post("/v1/services", Some(Register), |call| Box::pin(services::register(call)))
        .named("services", "registerInstance", "Register an instance")
        .takes(&[TIMEOUT, IDEMPOTENCY_KEY])
        .with_body("Registration")
        .responds(&[
            json(200, "It replaced the instance with this id.", "Instance").with(INDEXED),
            json(201, "It is new.", "Instance").with(INDEXED),
        ])
        .fails(&[422, 504])
        .grpc(rpc::<v1::RegisterRequest, v1::RegisterReply>("Registry/Register")),
    get("/v1/services/{id}", Some(Read), |call| Box::pin(services::get(call)))
        .named("services", "getInstance", "One instance")
        .takes(&[INSTANCE_ID, STALE, TIMEOUT])
        .responds(&[json(200, "As it is registered.", "Instance").with(INDEXED)])
        .fails(&[404]),
    delete("/v1/services/{id}", Some(Register), |call| Box::pin(services::deregister(call)))
        .named("services", "deregisterInstance", "Deregister an instance")
        .takes(&[INSTANCE_ID, EPOCH, TIMEOUT, IDEMPOTENCY_KEY])
        .responds(&[empty(204, "It gets no new requests.").with(INDEXED)])
        .fails(&[404, 409, 422, 504])
        .grpc(rpc::<v1::DeregisterRequest, v1::DeregisterReply>("Registry/Deregister")),
    put("/v1/services/{id}/heartbeat", Some(Register), |call| Box::pin(services::heartbeat(call)))
        .heartbeat()
        .named("services", "sendHeartbeat", "Renew an instance")
        .described(
            "Send three for each TTL. After 404 register it again. 409, with an `epoch` only: another \
             registration has the id; continue, and register again once it is gone (404).",
        )
        .takes(&[INSTANCE_ID, EPOCH, TIMEOUT])
        .responds(&[json(200, "It lives for another TTL.", "Heartbeat")])
        .fails(&[404, 409, 504])
        .grpc(
            rpc::<v1::HeartbeatRequest, v1::HeartbeatReply>("Registry/Heartbeat").formerly("Registry/Beat"),
        ),
    put("/v1/services/{id}/disabled", Some(Register), |call| Box::pin(disabled::disable(call)))
        .named("services", "disableInstance", "Send an instance no new requests")
        .described(
            "It stays registered. This belongs to the id, through new registrations, until it is enabled \
             or the time is over.",
        )
        .takes(&[
            INSTANCE_ID,
            duration("for", "How long; by default until it is enabled. The body may say it instead."),
            TIMEOUT,
            IDEMPOTENCY_KEY,
        ])
        .with_body("Disabled")
        .responds(&[empty(204, "It gets no new requests.").with(INDEXED)])
        .fails(&[404, 422, 504])
        .grpc(rpc::<v1::DisableRequest, v1::DisableReply>("Registry/Disable")),
    delete("/v1/services/{id}/disabled", Some(Register), |call| Box::pin(disabled::enable(call)))
        .named("services", "enableInstance", "Send an instance new requests again")
        .takes(&[INSTANCE_ID, TIMEOUT, IDEMPOTENCY_KEY])
        .responds(&[empty(204, "It is not disabled.").with(INDEXED)])
        .fails(&[404, 422, 504])
        .grpc(rpc::<v1::EnableRequest, v1::EnableReply>("Registry/Enable")),
    get("/v1/config", Some(Read), |call| Box::pin(config::get(call)))
        .named("config", "getDocument", "The gateway document")
        .takes(&[
            number("version", "This version; the current one by default."),
            flag("secrets", "Show them; for the role `admin`."),
            STALE,
            TIMEOUT,
        ])
        .responds(&[content(
            200,
            "As it was written. Secrets are `***`.",
            &["application/yaml", "application/json"],
            OBJECT,
        )
        .with(VERSIONED)])
        .fails(&[404])
        .grpc(rpc::<v1::GetConfigRequest, v1::Document>("Config/Get").of_text()),
    put("/v1/config", Some(Write), |call| Box::pin(config::put(call)))
        .named("config", "applyDocument", "Replace the gateway document")
        .described(
            "Its JSON Schema is at `/v1/config/schema`. It takes effect on all nodes or on none. A \
             secret that is `***` is kept.",
        )
        .takes(&[DRY_RUN, TIMEOUT, IF_MATCH, IDEMPOTENCY_KEY])
        .with_body("Document")
        .responds(&[json(200, "Every node that responds runs it.", "Applied").with(VERSIONED)])
        .fails(&[409, 422, 504])
        .grpc(rpc::<v1::ApplyConfigRequest, v1::ApplyConfigReply>("Config/Apply")),
    patch("/v1/config", Some(Write), |call| Box::pin(config::patch(call)))
        .named("config", "patchDocument", "Change some keys of the gateway document")
        .described("A JSON merge patch (RFC 7396): null removes a key, a list is replaced as a whole.")
        .takes(&[DRY_RUN, TIMEOUT, IF_MATCH, IDEMPOTENCY_KEY])
        .with_body("Patch")
        .responds(&[json(200, "Every node that responds runs it.", "Applied").with(VERSIONED)])
        .fails(&[409, 422, 504])
        .grpc(rpc::<v1::PatchConfigRequest, v1::ApplyConfigReply>("Config/Patch")),
    get("/v1/config/parts", Some(Read), |call| Box::pin(named_parts::list(call)))
        .named("config", "listParts", "The parts of the gateway document")
        .takes(&[STALE, TIMEOUT])
        .responds(&[json(200, "By name.", "[NamedPart]")])
        .grpc(rpc::<v1::ListPartsRequest, v1::ListPartsReply>("Config/ListParts")),
    get("/v1/config/parts/{part}", Some(Read), |call| Box::pin(named_parts::get(call)))
        .named("config", "getPart", "One part of the gateway document")
        .takes(&[
            PART,
            number("version", "As in this version of the document; the current one by default."),
            flag("secrets", "Show them; for the role `admin`."),
            STALE,
            TIMEOUT,
        ])
        .responds(&[content(
            200,
            "Its entries, and the version since which they are so. Secrets are `***`.",
            &["application/yaml", "application/json"],
            OBJECT,
        )
        .with(VERSIONED)])
        .fails(&[404])
        .grpc(rpc::<v1::GetPartRequest, v1::Document>("Config/GetPart").of_text()),
    put("/v1/config/parts/{part}", Some(Write), |call| Box::pin(named_parts::put(call)))
        .named("config", "applyPart", "Replace one part of the gateway document")
        .described(
            "Other parts stay as they are. `If-Match` takes any version since which this part is unchanged.",
        )
        .takes(&[PART, DRY_RUN, TIMEOUT, IF_MATCH, IDEMPOTENCY_KEY])
        .with_body("Document")
        .responds(&[json(200, "Every node that responds runs it.", "Applied").with(VERSIONED)])
        .fails(&[409, 422, 504])
        .grpc(rpc::<v1::ApplyPartRequest, v1::ApplyConfigReply>("Config/ApplyPart")),
    delete("/v1/config/parts/{part}", Some(Write), |call| Box::pin(named_parts::delete(call)))
        .named("config", "removePart", "Remove one part of the gateway document")
        .takes(&[PART, DRY_RUN, TIMEOUT, IF_MATCH, IDEMPOTENCY_KEY])
        .responds(&[json(200, "Every node that responds runs the rest.", "Applied").with(VERSIONED)])
        .fails(&[404, 409, 422, 504])
        .grpc(rpc::<v1::RemovePartRequest, v1::ApplyConfigReply>("Config/RemovePart")),
    get("/v1/config/schema", Some(Read), |call| Box::pin(config::schema(call)))
        .named("config", "getDocumentSchema", "The JSON Schema of the gateway document")
        .takes(&[TIMEOUT])
        .responds(&[content(200, "Draft 2020-12.", &["application/schema+json"], OBJECT)]),
    get("/v1/config/versions", Some(Read), |call| Box::pin(config::versions(call)))
        .named("config", "listVersions", "The versions that are kept, newest first")
        .takes(&[text("part", "Those in which this part changed."), STALE, TIMEOUT])
        .responds(&[json(200, "Who applied them, and when.", "[Version]")])
        .grpc(rpc::<v1::ListVersionsRequest, v1::ListVersionsReply>("Config/ListVersions")),
    get("/v1/config/diff", Some(Read), |call| Box::pin(config::diff(call)))
        .named("config", "diffVersions", "What changed between two versions")
        .takes(&[
            number("from", "The version before `to` by default."),
            number("to", "The current version by default."),
            STALE,
            TIMEOUT,
        ])
        .responds(&[plain(200, "A unified diff.")])
        .fails(&[404])
        .grpc(rpc::<v1::DiffConfigRequest, v1::DiffConfigReply>("Config/Diff").of_text()),
    get("/v1/config/status", Some(Read), |call| Box::pin(config::status(call)))
        .named("config", "getDocumentStatus", "What each node runs")
        .takes(&[
            number(
                "wait",
                "Respond once every node that responds runs this version, or a later one; 504 if that \
                 takes longer than `timeout`.",
            ),
            STALE,
            TIMEOUT,
        ])
        .responds(&[json(200, "By the nodes' names.", "DocumentStatus")])
        .fails(&[504])
        .grpc(rpc::<v1::ConfigStatusRequest, v1::ConfigStatusReply>("Config/Status")),
    post("/v1/config/rollback", Some(Write), |call| Box::pin(named_parts::rollback(call)))
        .named("config", "rollBack", "Apply an earlier version again")
        .takes(&[TIMEOUT, IF_MATCH, IDEMPOTENCY_KEY])
        .with_body("Rollback")
        .responds(&[json(200, "It is a new version with the old content.", "Applied").with(VERSIONED)])
        .fails(&[404, 409, 422, 504])
        .grpc(rpc::<v1::RollbackConfigRequest, v1::ApplyConfigReply>("Config/Rollback")),
    get("/v1/budgets", Some(Read), |call| Box::pin(budgets::list(call)))
        .named("budgets", "listBudgets", "The cluster-wide budgets")
        .takes(&[STALE, TIMEOUT])
        .responds(&[json(200, "With each node's share.", "[Budget]")])
        .grpc(rpc::<v1::ListBudgetsRequest, v1::ListBudgetsReply>("Budgets/List")),
    get("/v1/budgets/{name}", Some(Read), |call| Box::pin(budgets::get(call)))
        .named("budgets", "getBudget", "One budget")
        .takes(&[in_path("name", ""), STALE, TIMEOUT])
        .responds(&[json(200, "With each node's share.", "Budget")])
        .fails(&[404])
        .grpc(rpc::<v1::GetBudgetRequest, v1::Budget>("Budgets/Get")),
    get("/v1/certificates", Some(Read), |call| Box::pin(certificates::list(call)))
        .named("certificates", "listCertificates", "The certificates of the gateway document")
        .takes(&[STALE, TIMEOUT])
        .responds(&[json(200, "With their state on each node.", "[Certificate]")])
        .fails(&[422])
        .grpc(rpc::<v1::ListCertificatesRequest, v1::ListCertificatesReply>("Certificates/List")),
    post("/v1/certificates", Some(Write), |call| Box::pin(certificates::import(call)))
        .named(
            "certificates",
            "importCertificate",
            "Take over a certificate, to be served and renewed instead of ordered",
        )
        .takes(&[TIMEOUT])
        .with_body("CertificateWithKey")
        .responds(&[json(200, "It is stored, encrypted.", "ImportedCertificate")])
        .fails(&[422, 504]),
    post("/v1/certificates/{name}/renew", Some(Write), |call| Box::pin(certificates::renew(call)))
        .named("certificates", "renewCertificate", "Order a certificate anew")
        .described(
            "For those with `acme`. `timeout` is 60s by default. After 409 for a failed attempt and after \
             504, the cluster goes on trying.",
        )
        .takes(&[in_path("name", "Of a certificate."), TIMEOUT])
        .responds(&[json(200, "Every node that responds serves the new one.", "Certificate")])
        .fails(&[404, 409, 422, 504])
        .grpc(rpc::<v1::RenewCertificateRequest, v1::Certificate>("Certificates/Renew")),
    get("/v1/internal-ca", Some(Read), |call| Box::pin(certificates::root(call)))
        .named("certificates", "getInternalCa", "The certificate of the cluster's own CA")
        .takes(&[TIMEOUT])
        .responds(&[plain(200, "In PEM, for clients to trust.")])
        .fails(&[404]),
    get("/v1/stats", Some(Read), |call| Box::pin(observed::stats(call)))
        .named("traffic", "getStats", "The traffic of the whole cluster")
        .described(
            "The window is about the last ten seconds. In the first response after a while \
             `window_ms` is 0, and with it the rates: ask again after a second.",
        )
        .takes(&[TIMEOUT])
        .responds(&[json(200, "By node, route, service, endpoint and budget.", "Stats")]),
    get("/v1/stats/history", Some(Read), |call| Box::pin(history::traffic(call)))
        .named("traffic", "getStatsHistory", "The traffic of the last five minutes")
        .takes(&[TIMEOUT])
        .responds(&[json(200, "Each list has the oldest value first.", "StatsHistory")]),
    get("/v1/routes", Some(Read), |call| Box::pin(routes::list(call)))
        .named("traffic", "listRoutes", "The routes of the current document")
        .takes(&[TIMEOUT])
        .responds(&[json(200, "In its order, as this node knows it.", "Routes")])
        .fails(&[422]),
    get("/v1/failures", Some(Read), |call| Box::pin(observed::failures(call)))
        .named("traffic", "listFailures", "The last failed requests")
        .takes(&[
            text("node", "Of this node only."),
            text("route", "Of this route only."),
            text("service", "Of this service only."),
            text("reason", "For this reason only."),
            number("status", "With this status only."),
            text("id", "With this request id only."),
            number("limit", "At most so many."),
            TIMEOUT,
        ])
        .responds(&[json(
            200,
            "Newest first: 5xx, and what the gateway refused. Each node keeps 200.",
            "Failures",
        )]),
    get("/v1/backends", Some(Read), |call| Box::pin(backends::list(call)))
        .named("traffic", "listBackends", "Every endpoint as every node sees it")
        .takes(&[
            text("service", "Of this service only."),
            text("search", "With this in their address or their service's name only, in any case."),
            number("limit", "At most so many endpoints, and never more than 10,000."),
            TIMEOUT,
        ])
        .responds(&[json(200, "By service, failing endpoints first.", "Backends")])
        .fails(&[404]),
    get("/v1/explain", Some(Read), |call| Box::pin(explain::explain(call)))
        .named("traffic", "explain", "Where a request would go, and why")
        .takes(&[
            text("method", "Of the request.").of(r#"{ "type": "string", "default": "GET" }"#),
            text("url", "Of the request.").required(),
            texts("header", "A header of the request, as `NAME:VALUE`; may be repeated."),
            text("listener", "Where it comes in; by default the listener of the port in `url`."),
            number("version", "By this version of the document; by default the one that this node runs."),
            TIMEOUT,
        ])
        .responds(&[json(200, "No request is sent.", "Explanation")])
        .fails(&[404, 409, 422]),
    get("/v1/cluster", Some(Read), |call| Box::pin(cluster::status(call)))
        .named("cluster", "getCluster", "The nodes and the leader")
        .takes(&[STALE, TIMEOUT])
        .responds(&[json(200, "Also without a quorum.", "Cluster")])
        .grpc(rpc::<v1::ClusterStatusRequest, v1::ClusterStatusReply>("Cluster/Status")),
    post("/v1/cluster/members", Some(Admin), |call| Box::pin(members::add(call)))
        .named("cluster", "addMember", "Add a node that waits to join")
        .takes(&[TIMEOUT])
        .with_body("NewMember")
        .responds(&[json(201, "It is a member.", "Member")])
        .fails(&[404, 409, 422, 504])
        .grpc(rpc::<v1::AddMemberRequest, v1::Member>("Cluster/AddMember")),
    delete("/v1/cluster/members/{id}", Some(Admin), |call| Box::pin(members::remove(call)))
        .named("cluster", "removeMember", "Remove a node for good")
        .takes(&[NODE_ID, TIMEOUT, IDEMPOTENCY_KEY])
        .responds(&[empty(204, "It is no member any more.")])
        .fails(&[404, 409, 504])
        .grpc(rpc::<v1::RemoveMemberRequest, v1::RemoveMemberReply>("Cluster/RemoveMember")),
    post("/v1/cluster/members/{id}/promote", Some(Admin), |call| Box::pin(members::promote(call)))
        .named("cluster", "promoteMember", "Promote a learner to voter")
        .takes(&[NODE_ID, TIMEOUT])
        .responds(&[json(200, "It votes, or will once it has caught up.", "Member")])
        .fails(&[404, 409, 504])
        .grpc(rpc::<v1::PromoteMemberRequest, v1::Member>("Cluster/PromoteMember")),
    post("/v1/cluster/transfer-leader", Some(Admin), |call| Box::pin(members::transfer_leader(call)))
        .named("cluster", "transferLeader", "Hand over the leadership")
        .takes(&[TIMEOUT])
        .with_body("NewLeader")
        .responds(&[json(200, "Another node leads.", "Leader")])
        .fails(&[404, 409, 422, 504])
        .grpc(rpc::<v1::TransferLeaderRequest, v1::TransferLeaderReply>("Cluster/TransferLeader")),
    // It has every secret in it.
    get("/v1/cluster/backup", Some(Admin), |call| Box::pin(backup::backup(call)))
        .named("cluster", "backUp", "All instances and documents as one file")
        .takes(&[STALE, TIMEOUT])
        .responds(
            &[content(200, "It contains secrets.", &["application/octet-stream"], BYTES).with(INDEXED)],
        ),
    post("/v1/cluster/restore", Some(Admin), |call| Box::pin(backup::restore(call)))
        .named("cluster", "restore", "Restore a backup into an empty cluster")
        .takes(&[
            flag("force", "Also into one that is not empty: everything there is replaced."),
            flag(
                "without_secrets",
                "Leaves out the certificates that the old cluster obtained, whose key is lost.",
            ),
            TIMEOUT,
        ])
        .with_body("Backup")
        .responds(&[json(200, "It is restored.", "Restored")])
        .fails(&[409, 504]),
    post("/v1/cluster/snapshot", Some(Admin), |call| Box::pin(backup::snapshot(call)))
        .named("cluster", "takeSnapshots", "Have every node take a snapshot")
        .takes(&[TIMEOUT])
        .responds(&[json(200, "By the nodes' names.", "Snapshots")])
        .grpc(rpc::<v1::ClusterSnapshotRequest, v1::ClusterSnapshotReply>("Cluster/Snapshot")),
    put("/v1/cluster/hold", Some(Admin), |call| Box::pin(members::hold(call, true)))
        .named(
            "cluster",
            "holdFormat",
            "Keep the storage format during an upgrade, so that the old release can start again",
        )
        .takes(&[TIMEOUT])
        .responds(&[json(200, HELD, HELD_SCHEMA)]),
    delete("/v1/cluster/hold", Some(Admin), |call| Box::pin(members::hold(call, false)))
        .named("cluster", "releaseFormat", "Let the storage format rise")
        .takes(&[TIMEOUT])
        .responds(&[json(200, HELD, HELD_SCHEMA)]),
    post("/v1/node/drain", Some(Admin), |call| Box::pin(members::drain(call)))
        .named("node", "drain", "Drain this node")
        .described(
            "It reports not ready, finishes open requests, and hands over if it leads. It does not \
             end by itself.",
        )
        .takes(&[TIMEOUT])
        .responds(&[
            json(200, "It is drained: stop it.", "Drain"),
            json(202, "It drains still: ask again.", "Drain"),
        ])
        .grpc(rpc::<v1::DrainRequest, v1::DrainReply>("Cluster/Drain")),
    get("/v1/events", Some(Read), |call| Box::pin(history::events(call)))
        .named("services", "listEvents", "The last 300 changes that this node remembers")
        .takes(&[TIMEOUT])
        .responds(&[json(200, "Newest first.", "[PastEvent]")]),
    get("/v1/watch", Some(Read), |call| Box::pin(watch::watch(call)))
        .named("services", "watch", "Changes as they happen")
        .takes(&[
            NAME,
            number(
                "since",
                "Continue after this index. Without it, or if it is too old, a `snapshot` comes first.",
            ),
            header("Last-Event-ID", "The same; it takes precedence."),
            STALE,
            TIMEOUT,
        ])
        .responds(&[content(
            200,
            "Server-sent events, until the caller leaves.",
            &["text/event-stream"],
            "Event",
        )
        .with(INDEXED)])
        .grpc(rpc::<v1::WatchRequest, v1::WatchEvent>("Registry/Watch")),
];

/// The call with this method and path, or why there is none.
pub(crate) fn find(method: &Method, path: &str) -> Result<&'static Call, ApiError> {
    let method = if method == Method::HEAD { "GET" } else { method.as_str() };
    let mut allow = Vec::new();
    for call in CALLS.iter().filter(|call| call.is_at(path)) {
        if call.method == method {
            return Ok(call);
        }
        allow.push(call.method);
        if call.method == "GET" {
            allow.push("HEAD");
        }
    }
    if allow.is_empty() {
        return Err(ApiError::unknown_path(path));
    }
    allow.sort_unstable();
    Err(ApiError::Method { allow: allow.join(", ") })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_is_found_by_its_path_and_then_its_method() {
        let find = |method: Method, path: &str| find(&method, path).map(|call| call.path);
        assert_eq!(find(Method::HEAD, "/").unwrap(), "/");
        assert_eq!(find(Method::PUT, "/v1/services/a/heartbeat").unwrap(), "/v1/services/{id}/heartbeat");
        let allow = "GET, HEAD, POST".into();
        assert_eq!(find(Method::PATCH, "/v1/services").unwrap_err(), ApiError::Method { allow });
        assert!(matches!(find(Method::GET, "/v1/services/a/b"), Err(ApiError::NotFound(_))));
        assert!(matches!(find(Method::GET, "/v1"), Err(ApiError::NotFound(_))));
    }
}
