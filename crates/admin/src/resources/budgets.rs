//! `/v1/budgets`: the cluster-wide rate limits, with each node's share and usage.
//!
//! The call works without a quorum, so that an operator can see which nodes' shares have expired.

use std::time::Duration;

use gogate_api::{self as api, IntoProto, internal as operations};
use gogate_cluster::{BudgetReport, Member};
use gogate_config::{
    document::{BudgetKey, OnPartition},
    tokens::Role::Read,
};
use gogate_proto::v1;
use gogate_proxy::ClusterBudget;

use super::common::ok_json;
use crate::{
    call::{
        Call, GrpcRequest, Request,
        grpc::unary_reply,
        invocation::Invocation,
        json_success,
        query::{STALE_READ_PARAMETER, TIMEOUT_PARAMETER, path_parameter},
    },
    error::ApiError,
    response::Response,
};

/// Timeout for querying a node's rate limit usage.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

static ZERO_USAGE_REPORT: BudgetReport =
    BudgetReport { name: String::new(), part: 0, wanted: 0, admitted: 0, refused: 0, floor_ms: None };

pub(super) const CALLS: &[Call] = &[
    Call::new(operations::budgets::LIST, Some(Read), |call| Box::pin(http_list(call)))
        .named("budgets", "listBudgets", "The cluster-wide budgets")
        .with_parameters(&[STALE_READ_PARAMETER, TIMEOUT_PARAMETER])
        .with_responses(&[json_success(200, "With each node's share.")])
        .grpc(&["Budgets/List"], |call| Box::pin(grpc_list(call))),
    Call::new(operations::budgets::GET, Some(Read), |call| Box::pin(http_get(call)))
        .named("budgets", "getBudget", "One budget")
        .with_parameters(&[path_parameter("name", ""), STALE_READ_PARAMETER, TIMEOUT_PARAMETER])
        .with_responses(&[json_success(200, "With each node's share.")])
        .with_error_statuses(&[404])
        .grpc(&["Budgets/Get"], |call| Box::pin(grpc_get(call))),
];

async fn http_list(request: Request<'_>) -> Result<Response, ApiError> {
    ok_json(&list(request.invocation).await)
}

async fn grpc_list(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::ListBudgetsRequest {} = request.decode_message()?;
    Ok(unary_reply(&v1::ListBudgetsReply { budgets: list(request.into_invocation()).await.into_proto() }))
}

async fn http_get(request: Request<'_>) -> Result<Response, ApiError> {
    ok_json(&get(request.invocation, &request.path_parameter()?).await?)
}

async fn grpc_get(request: GrpcRequest<'_>) -> Result<Response, ApiError> {
    let v1::GetBudgetRequest { id } = request.decode_message()?;
    Ok(unary_reply(&get(request.invocation_for_resource(&id)?, &id).await?.into_proto()))
}

/// Handles `GET /v1/budgets`, which lists the cluster-wide rate limits and their usage.
async fn list(call: Invocation<'_>) -> Vec<api::Budget> {
    let all = call.context.proxy.table().cluster_budgets().clone();
    query_rate_limit_usage(call, all.all()).await
}

/// Handles `GET /v1/budgets/{name}`, which returns one cluster-wide rate limit and its usage.
async fn get(call: Invocation<'_>, name: &str) -> Result<api::Budget, ApiError> {
    let budget = call.context.proxy.table().cluster_budgets().get(name).cloned().ok_or_else(|| {
        ApiError::NotFound(format!(
            "no route uses a cluster-wide budget `{}`: GET /v1/budgets lists them",
            gogate_config::problem::shown(name)
        ))
    })?;
    Ok(query_rate_limit_usage(call, &[budget]).await.pop().unwrap_or_default())
}

async fn query_rate_limit_usage(call: Invocation<'_>, budgets: &[ClusterBudget]) -> Vec<api::Budget> {
    let reports = call.context.cluster.budget_reports(REPORT_TIMEOUT.min(call.timeout())).await;
    let share = |budget: &ClusterBudget, member: &Member, report: Option<&BudgetReport>| api::BudgetShare {
        id: member.id,
        node: member.name.clone(),
        lease: report.map(|report| budget.rate_of(report.part)),
        // The reported share saturates at 256 times the limit, which many clients of one budget can exceed.
        demand: report
            .filter(|report| !budget.is_by_key() || report.wanted < u32::MAX)
            .map(|report| budget.rate_of(report.wanted)),
        admitted: report.map(|report| report.admitted),
        refused: report.map(|report| report.refused),
        floor_ms: report.and_then(|report| report.floor_ms),
    };
    let shown = budgets.iter().map(|shared| {
        let budget = shared.budget();
        let nodes = reports.iter().map(|(member, report)| {
            let own = report.as_ref().map(|report| {
                // A node that has not activated this rate limit yet does not report it, and is shown with
                // zero usage.
                let index = report.budgets.binary_search_by(|own| own.name.as_str().cmp(&shared.name));
                index.map_or(&ZERO_USAGE_REPORT, |index| &report.budgets[index])
            });
            share(shared, member, own)
        });
        api::Budget {
            name: shared.name.to_string(),
            rate: budget.rate,
            per_ms: u64::try_from(budget.per.as_millis()).unwrap_or(u64::MAX),
            burst: budget.burst,
            in_flight: budget.in_flight,
            key: match &budget.key {
                BudgetKey::Global => "global".into(),
                BudgetKey::Consumer => "consumer".into(),
                BudgetKey::Route => "route".into(),
                BudgetKey::ClientAddress => "client_ip".into(),
                BudgetKey::Header(name) => format!("header:{name}"),
                BudgetKey::Claim(name) => format!("claim:{name}"),
            },
            on_partition: match budget.on_partition {
                OnPartition::Floor => "floor".into(),
                OnPartition::Allow => "allow".into(),
                OnPartition::Share => "share".into(),
                OnPartition::Deny => "deny".into(),
            },
            enforce: budget.enforce,
            nodes: nodes.collect(),
        }
    });
    shown.collect()
}
