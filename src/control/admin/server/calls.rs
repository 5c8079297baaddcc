//! Every call of the admin API, once: routing, roles, gRPC, the OpenAPI document and the list at `GET /` come from here.
//!
//! To add a call, add an entry here, its handler, and its types in `gogate_api`. A gRPC method also needs an entry in
//! `control.proto` and two adapters. Only calls in the table are served, so no handler can skip the access check.

use gogate_api::{
    self as api,
    schema::{AnyObject, Binary},
};
use http::Method;

use super::{grpc_adapters, http_adapters, openapi};
use crate::{
    config::tokens::Role::{Admin, Read, Register, Write},
    control::admin::{
        call::{
            Call, RequestBody, Success, body, content, delete, empty, get, json, patch, plain, post, put,
        },
        error::ApiError,
        handlers::{
            backends, backup, certificates, config, console, explain, health, history, members, metrics,
            observed, routes, services, stats,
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

const DOCUMENT: RequestBody = RequestBody {
    kinds: &["application/yaml", "application/json"],
    example: Some(
        r#"{
            "listeners": { "web": { "address": "127.0.0.1:8080" } },
            "services": { "api": { "endpoints": [{ "address": "127.0.0.1:9000" }] } },
            "routes": [{ "name": "api", "match": { "path_prefix": "/" }, "service": "api" }]
        }"#,
    ),
    ..body::<AnyObject>()
};
const PATCH: RequestBody = RequestBody {
    kinds: &["application/merge-patch+json"],
    example: Some(r#"{ "services": { "old": null } }"#),
    ..body::<AnyObject>()
};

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
        .responds(&[content::<String>(
            200,
            "A line for each; browsers get the web console.",
            &["text/plain", "text/html"],
        )]),
    // It names this build, for which there may be known holes: any token will do, but one is required.
    get("/openapi.json", Some(Read), |call| Box::pin(openapi::document(call, CALLS)))
        .named("node", "getDescription", "This document")
        .responds(&[json::<AnyObject>(200, "An OpenAPI document.")]),
    get("/metrics", Some(Read), |call| Box::pin(metrics::metrics(call)))
        .named("node", "getMetrics", "This node's metrics for Prometheus")
        .responds(&[plain(200, "In the text format, version 0.0.4.")]),
    get("/backends", Some(Read), |call| Box::pin(stats::backends(call)))
        .named("node", "getNodeBackends", "Every endpoint as this node sees it")
        .responds(&[json::<api::NodeBackends>(200, "All services of the current document.")]),
    get("/stats", Some(Read), |call| Box::pin(stats::stats(call)))
        .named("node", "getNodeStats", "What this node has proxied since it started")
        .responds(&[json::<api::NodeStats>(200, "In total, and by service and endpoint.")]),
    get("/v1/caller", Some(Read), |call| Box::pin(console::caller(call)))
        .named("node", "getCaller", "Your name and role")
        .takes(&[TIMEOUT])
        .responds(&[json::<api::Caller>(200, "As this node knows you.")]),
    get("/v1/services", Some(Read), |call| Box::pin(http_adapters::list_instances(call)))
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
        .responds(&[json::<Vec<api::Instance>>(200, "At the index in `X-Gogate-Index`.")
            .with(&[("X-Gogate-Index", "Index"), ("X-Gogate-Total", "Total")])])
        .grpc(&["Registry/List"], |call| Box::pin(grpc_adapters::list_instances(call))),
    post("/v1/services", Some(Register), |call| Box::pin(http_adapters::register(call)))
        .named("services", "registerInstance", "Register an instance")
        .takes(&[TIMEOUT, IDEMPOTENCY_KEY])
        .with_body(body::<api::Registration>())
        .responds(&[
            json::<api::Instance>(200, "It replaced the instance with this id.").with(INDEXED),
            json::<api::Instance>(201, "It is new.").with(INDEXED),
        ])
        .fails(&[422, 504])
        .grpc(&["Registry/Register"], |call| Box::pin(grpc_adapters::register(call))),
    get("/v1/services/{id}", Some(Read), |call| Box::pin(services::get(call)))
        .named("services", "getInstance", "One instance")
        .takes(&[INSTANCE_ID, STALE, TIMEOUT])
        .responds(&[json::<api::Instance>(200, "As it is registered.").with(INDEXED)])
        .fails(&[404]),
    delete("/v1/services/{id}", Some(Register), |call| Box::pin(http_adapters::deregister(call)))
        .named("services", "deregisterInstance", "Deregister an instance")
        .takes(&[INSTANCE_ID, EPOCH, TIMEOUT, IDEMPOTENCY_KEY])
        .responds(&[empty(204, "It gets no new requests.").with(INDEXED)])
        .fails(&[404, 409, 422, 504])
        .grpc(&["Registry/Deregister"], |call| Box::pin(grpc_adapters::deregister(call))),
    put("/v1/services/{id}/heartbeat", Some(Register), |call| Box::pin(http_adapters::heartbeat(call)))
        .heartbeat()
        .named("services", "sendHeartbeat", "Renew an instance")
        .described(
            "Send three for each TTL. After 404 register it again. 409, with an `epoch` only: another \
             registration has the id; continue, and register again once it is gone (404).",
        )
        .takes(&[INSTANCE_ID, EPOCH, TIMEOUT])
        .responds(&[json::<api::Heartbeat>(200, "It lives for another TTL.")])
        .fails(&[404, 409, 504])
        .grpc(&["Registry/Heartbeat", "Registry/Beat"], |call| Box::pin(grpc_adapters::heartbeat(call))),
    put("/v1/services/{id}/disabled", Some(Register), |call| Box::pin(http_adapters::disable(call)))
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
        .with_body(RequestBody { is_required: false, ..body::<api::Disabled>() })
        .responds(&[empty(204, "It gets no new requests.").with(INDEXED)])
        .fails(&[404, 422, 504])
        .grpc(&["Registry/Disable"], |call| Box::pin(grpc_adapters::disable(call))),
    delete("/v1/services/{id}/disabled", Some(Register), |call| Box::pin(http_adapters::enable(call)))
        .named("services", "enableInstance", "Send an instance new requests again")
        .takes(&[INSTANCE_ID, TIMEOUT, IDEMPOTENCY_KEY])
        .responds(&[empty(204, "It is not disabled.").with(INDEXED)])
        .fails(&[404, 422, 504])
        .grpc(&["Registry/Enable"], |call| Box::pin(grpc_adapters::enable(call))),
    get("/v1/config", Some(Read), |call| Box::pin(http_adapters::get_document(call)))
        .named("config", "getDocument", "The gateway document")
        .takes(&[
            number("version", "This version; the current one by default."),
            flag("secrets", "Show them; for the role `admin`."),
            STALE,
            TIMEOUT,
        ])
        .responds(&[content::<AnyObject>(
            200,
            "As it was written. Secrets are `***`.",
            &["application/yaml", "application/json"],
        )
        .with(VERSIONED)])
        .fails(&[404])
        .grpc(&["Config/Get"], |call| Box::pin(grpc_adapters::get_document(call))),
    put("/v1/config", Some(Write), |call| Box::pin(http_adapters::apply_document(call)))
        .named("config", "applyDocument", "Replace the gateway document")
        .described(
            "Its JSON Schema is at `/v1/config/schema`. It takes effect on all nodes or on none. A \
             secret that is `***` is kept.",
        )
        .takes(&[DRY_RUN, TIMEOUT, IF_MATCH, IDEMPOTENCY_KEY])
        .with_body(DOCUMENT)
        .responds(&[json::<api::Applied>(200, "Every node that responds runs it.").with(VERSIONED)])
        .fails(&[409, 422, 504])
        .grpc(&["Config/Apply"], |call| Box::pin(grpc_adapters::apply_document(call))),
    patch("/v1/config", Some(Write), |call| Box::pin(http_adapters::patch_document(call)))
        .named("config", "patchDocument", "Change some keys of the gateway document")
        .described("A JSON merge patch (RFC 7396): null removes a key, a list is replaced as a whole.")
        .takes(&[DRY_RUN, TIMEOUT, IF_MATCH, IDEMPOTENCY_KEY])
        .with_body(PATCH)
        .responds(&[json::<api::Applied>(200, "Every node that responds runs it.").with(VERSIONED)])
        .fails(&[409, 422, 504])
        .grpc(&["Config/Patch"], |call| Box::pin(grpc_adapters::patch_document(call))),
    get("/v1/config/parts", Some(Read), |call| Box::pin(http_adapters::list_parts(call)))
        .named("config", "listParts", "The parts of the gateway document")
        .takes(&[STALE, TIMEOUT])
        .responds(&[json::<Vec<api::NamedPart>>(200, "By name.")])
        .grpc(&["Config/ListParts"], |call| Box::pin(grpc_adapters::list_parts(call))),
    get("/v1/config/parts/{part}", Some(Read), |call| Box::pin(http_adapters::get_part(call)))
        .named("config", "getPart", "One part of the gateway document")
        .takes(&[
            PART,
            number("version", "As in this version of the document; the current one by default."),
            flag("secrets", "Show them; for the role `admin`."),
            STALE,
            TIMEOUT,
        ])
        .responds(&[content::<AnyObject>(
            200,
            "Its entries, and the version since which they are so. Secrets are `***`.",
            &["application/yaml", "application/json"],
        )
        .with(VERSIONED)])
        .fails(&[404])
        .grpc(&["Config/GetPart"], |call| Box::pin(grpc_adapters::get_part(call))),
    put("/v1/config/parts/{part}", Some(Write), |call| Box::pin(http_adapters::apply_part(call)))
        .named("config", "applyPart", "Replace one part of the gateway document")
        .described(
            "Other parts stay as they are. `If-Match` takes any version since which this part is unchanged.",
        )
        .takes(&[PART, DRY_RUN, TIMEOUT, IF_MATCH, IDEMPOTENCY_KEY])
        .with_body(DOCUMENT)
        .responds(&[json::<api::Applied>(200, "Every node that responds runs it.").with(VERSIONED)])
        .fails(&[409, 422, 504])
        .grpc(&["Config/ApplyPart"], |call| Box::pin(grpc_adapters::apply_part(call))),
    delete("/v1/config/parts/{part}", Some(Write), |call| Box::pin(http_adapters::remove_part(call)))
        .named("config", "removePart", "Remove one part of the gateway document")
        .takes(&[PART, DRY_RUN, TIMEOUT, IF_MATCH, IDEMPOTENCY_KEY])
        .responds(&[json::<api::Applied>(200, "Every node that responds runs the rest.").with(VERSIONED)])
        .fails(&[404, 409, 422, 504])
        .grpc(&["Config/RemovePart"], |call| Box::pin(grpc_adapters::remove_part(call))),
    get("/v1/config/schema", Some(Read), |call| Box::pin(config::schema(call)))
        .named("config", "getDocumentSchema", "The JSON Schema of the gateway document")
        .takes(&[TIMEOUT])
        .responds(&[content::<AnyObject>(200, "Draft 2020-12.", &["application/schema+json"])]),
    get("/v1/config/versions", Some(Read), |call| Box::pin(http_adapters::list_versions(call)))
        .named("config", "listVersions", "The versions that are kept, newest first")
        .takes(&[text("part", "Those in which this part changed."), STALE, TIMEOUT])
        .responds(&[json::<Vec<api::Version>>(200, "Who applied them, and when.")])
        .grpc(&["Config/ListVersions"], |call| Box::pin(grpc_adapters::list_versions(call))),
    get("/v1/config/diff", Some(Read), |call| Box::pin(http_adapters::diff(call)))
        .named("config", "diffVersions", "What changed between two versions")
        .takes(&[
            number("from", "The version before `to` by default."),
            number("to", "The current version by default."),
            STALE,
            TIMEOUT,
        ])
        .responds(&[plain(200, "A unified diff.")])
        .fails(&[404])
        .grpc(&["Config/Diff"], |call| Box::pin(grpc_adapters::diff(call))),
    get("/v1/config/status", Some(Read), |call| Box::pin(http_adapters::document_status(call)))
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
        .responds(&[json::<api::DocumentStatus>(200, "By the nodes' names.")])
        .fails(&[504])
        .grpc(&["Config/Status"], |call| Box::pin(grpc_adapters::document_status(call))),
    post("/v1/config/rollback", Some(Write), |call| Box::pin(http_adapters::roll_back(call)))
        .named("config", "rollBack", "Apply an earlier version again")
        .takes(&[TIMEOUT, IF_MATCH, IDEMPOTENCY_KEY])
        .with_body(body::<api::Rollback>())
        .responds(&[json::<api::Applied>(200, "It is a new version with the old content.").with(VERSIONED)])
        .fails(&[404, 409, 422, 504])
        .grpc(&["Config/Rollback"], |call| Box::pin(grpc_adapters::roll_back(call))),
    get("/v1/budgets", Some(Read), |call| Box::pin(http_adapters::list_budgets(call)))
        .named("budgets", "listBudgets", "The cluster-wide budgets")
        .takes(&[STALE, TIMEOUT])
        .responds(&[json::<Vec<api::Budget>>(200, "With each node's share.")])
        .grpc(&["Budgets/List"], |call| Box::pin(grpc_adapters::list_budgets(call))),
    get("/v1/budgets/{name}", Some(Read), |call| Box::pin(http_adapters::get_budget(call)))
        .named("budgets", "getBudget", "One budget")
        .takes(&[in_path("name", ""), STALE, TIMEOUT])
        .responds(&[json::<api::Budget>(200, "With each node's share.")])
        .fails(&[404])
        .grpc(&["Budgets/Get"], |call| Box::pin(grpc_adapters::get_budget(call))),
    get("/v1/certificates", Some(Read), |call| Box::pin(http_adapters::list_certificates(call)))
        .named("certificates", "listCertificates", "The certificates of the gateway document")
        .takes(&[STALE, TIMEOUT])
        .responds(&[json::<Vec<api::Certificate>>(200, "With their state on each node.")])
        .fails(&[422])
        .grpc(&["Certificates/List"], |call| Box::pin(grpc_adapters::list_certificates(call))),
    post("/v1/certificates", Some(Write), |call| Box::pin(certificates::import(call)))
        .named(
            "certificates",
            "importCertificate",
            "Take over a certificate, to be served and renewed instead of ordered",
        )
        .takes(&[TIMEOUT])
        .with_body(body::<api::CertificateWithKey>())
        .responds(&[json::<api::ImportedCertificate>(200, "It is stored, encrypted.")])
        .fails(&[422, 504]),
    post("/v1/certificates/{name}/renew", Some(Write), |call| {
        Box::pin(http_adapters::renew_certificate(call))
    })
    .named("certificates", "renewCertificate", "Order a certificate anew")
    .described(
        "For those with `acme`. `timeout` is 60s by default. After 409 for a failed attempt and after \
             504, the cluster goes on trying.",
    )
    .takes(&[in_path("name", "Of a certificate."), TIMEOUT])
    .responds(&[json::<api::Certificate>(200, "Every node that responds serves the new one.")])
    .fails(&[404, 409, 422, 504])
    .grpc(&["Certificates/Renew"], |call| Box::pin(grpc_adapters::renew_certificate(call))),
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
        .responds(&[json::<api::Stats>(200, "By node, route, service, endpoint and budget.")]),
    get("/v1/stats/history", Some(Read), |call| Box::pin(history::traffic(call)))
        .named("traffic", "getStatsHistory", "The traffic of the last five minutes")
        .takes(&[TIMEOUT])
        .responds(&[json::<api::StatsHistory>(200, "Each list has the oldest value first.")]),
    get("/v1/routes", Some(Read), |call| Box::pin(routes::list(call)))
        .named("traffic", "listRoutes", "The routes of the current document")
        .takes(&[TIMEOUT])
        .responds(&[json::<api::Routes>(200, "In its order, as this node knows it.")])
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
        .responds(&[json::<api::Failures>(
            200,
            "Newest first: 5xx, and what the gateway refused. Each node keeps 200.",
        )]),
    get("/v1/backends", Some(Read), |call| Box::pin(backends::list(call)))
        .named("traffic", "listBackends", "Every endpoint as every node sees it")
        .takes(&[
            text("service", "Of this service only."),
            text("search", "With this in their address or their service's name only, in any case."),
            number("limit", "At most so many endpoints, and never more than 10,000."),
            TIMEOUT,
        ])
        .responds(&[json::<api::Backends>(200, "By service, failing endpoints first.")])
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
        .responds(&[json::<api::Explanation>(200, "No request is sent.")])
        .fails(&[404, 409, 422]),
    get("/v1/cluster", Some(Read), |call| Box::pin(http_adapters::cluster_status(call)))
        .named("cluster", "getCluster", "The nodes and the leader")
        .takes(&[STALE, TIMEOUT])
        .responds(&[json::<api::Cluster>(200, "Also without a quorum.")])
        .grpc(&["Cluster/Status"], |call| Box::pin(grpc_adapters::cluster_status(call))),
    post("/v1/cluster/members", Some(Admin), |call| Box::pin(http_adapters::add_member(call)))
        .named("cluster", "addMember", "Add a node that waits to join")
        .takes(&[TIMEOUT])
        .with_body(body::<api::NewMember>())
        .responds(&[json::<api::Member>(201, "It is a member.")])
        .fails(&[404, 409, 422, 504])
        .grpc(&["Cluster/AddMember"], |call| Box::pin(grpc_adapters::add_member(call))),
    delete("/v1/cluster/members/{id}", Some(Admin), |call| Box::pin(http_adapters::remove_member(call)))
        .named("cluster", "removeMember", "Remove a node for good")
        .takes(&[NODE_ID, TIMEOUT, IDEMPOTENCY_KEY])
        .responds(&[empty(204, "It is no member any more.")])
        .fails(&[404, 409, 504])
        .grpc(&["Cluster/RemoveMember"], |call| Box::pin(grpc_adapters::remove_member(call))),
    post("/v1/cluster/members/{id}/promote", Some(Admin), |call| {
        Box::pin(http_adapters::promote_member(call))
    })
    .named("cluster", "promoteMember", "Promote a learner to voter")
    .takes(&[NODE_ID, TIMEOUT])
    .responds(&[json::<api::Member>(200, "It votes, or will once it has caught up.")])
    .fails(&[404, 409, 504])
    .grpc(&["Cluster/PromoteMember"], |call| Box::pin(grpc_adapters::promote_member(call))),
    post("/v1/cluster/transfer-leader", Some(Admin), |call| Box::pin(http_adapters::transfer_leader(call)))
        .named("cluster", "transferLeader", "Hand over the leadership")
        .takes(&[TIMEOUT])
        .with_body(RequestBody { is_required: false, ..body::<api::NewLeader>() })
        .responds(&[json::<api::Leader>(200, "Another node leads.")])
        .fails(&[404, 409, 422, 504])
        .grpc(&["Cluster/TransferLeader"], |call| Box::pin(grpc_adapters::transfer_leader(call))),
    // It has every secret in it.
    get("/v1/cluster/backup", Some(Admin), |call| Box::pin(backup::backup(call)))
        .named("cluster", "backUp", "All instances and documents as one file")
        .takes(&[STALE, TIMEOUT])
        .responds(&[
            content::<Binary>(200, "It contains secrets.", &["application/octet-stream"]).with(INDEXED)
        ]),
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
        .with_body(RequestBody { kinds: &["application/octet-stream"], ..body::<Binary>() })
        .responds(&[json::<api::Restored>(200, "It is restored.")])
        .fails(&[409, 504]),
    post("/v1/cluster/snapshot", Some(Admin), |call| Box::pin(http_adapters::snapshot(call)))
        .named("cluster", "takeSnapshots", "Have every node take a snapshot")
        .takes(&[TIMEOUT])
        .responds(&[json::<api::Snapshots>(200, "By the nodes' names.")])
        .grpc(&["Cluster/Snapshot"], |call| Box::pin(grpc_adapters::snapshot(call))),
    put("/v1/cluster/hold", Some(Admin), |call| Box::pin(members::hold(call, true)))
        .named(
            "cluster",
            "holdFormat",
            "Keep the storage format during an upgrade, so that the old release can start again",
        )
        .takes(&[TIMEOUT])
        .responds(&[json::<api::FormatHold>(200, "The result on each node.")]),
    delete("/v1/cluster/hold", Some(Admin), |call| Box::pin(members::hold(call, false)))
        .named("cluster", "releaseFormat", "Let the storage format rise")
        .takes(&[TIMEOUT])
        .responds(&[json::<api::FormatHold>(200, "The result on each node.")]),
    post("/v1/node/drain", Some(Admin), |call| Box::pin(http_adapters::drain(call)))
        .named("node", "drain", "Drain this node")
        .described(
            "It reports not ready, finishes open requests, and hands over if it leads. It does not \
             end by itself.",
        )
        .takes(&[TIMEOUT])
        .responds(&[
            json::<api::Drain>(200, "It is drained: stop it."),
            json::<api::Drain>(202, "It drains still: ask again."),
        ])
        .grpc(&["Cluster/Drain"], |call| Box::pin(grpc_adapters::drain(call))),
    get("/v1/events", Some(Read), |call| Box::pin(history::events(call)))
        .named("services", "listEvents", "The last 300 changes that this node remembers")
        .takes(&[TIMEOUT])
        .responds(&[json::<Vec<api::PastEvent>>(200, "Newest first.")]),
    get("/v1/watch", Some(Read), |call| Box::pin(http_adapters::watch(call)))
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
        .responds(&[content::<api::Event>(
            200,
            "Server-sent events, until the caller leaves.",
            &["text/event-stream"],
        )
        .with(INDEXED)])
        .grpc(&["Registry/Watch"], |call| Box::pin(grpc_adapters::watch(call))),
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
