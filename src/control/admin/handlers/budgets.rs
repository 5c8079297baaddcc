//! `/v1/budgets`: the cluster-wide budgets, and what each node has and spends of them.
//!
//! Served without a quorum too: it shows then who lives on its floor.

use std::time::Duration;

use gogate_cluster::{BudgetReport, Member, state::NodeId};
use http::StatusCode;
use serde::Serialize;

use crate::{
    config::document::{BudgetKey, OnPartition},
    control::admin::{
        call::Request,
        context::Context,
        error::ApiError,
        query::Query,
        response::{Response, json},
    },
    proxy::ClusterBudget,
};

/// How long a node may take to say what it spends.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

static NOTHING: BudgetReport =
    BudgetReport { name: String::new(), part: 0, wanted: 0, admitted: 0, refused: 0, floor_ms: None };

#[derive(Serialize)]
struct BudgetJson {
    name: String,
    rate: u64,
    per_ms: u64,
    burst: u64,
    /// In place of a rate: requests at a time, which `lease` and `demand` are then, too.
    in_flight: Option<u64>,
    key: String,
    on_partition: &'static str,
    /// False: what is too much passes all the same.
    enforce: bool,
    nodes: Vec<ShareJson>,
}

#[derive(Serialize)]
struct ShareJson {
    id: NodeId,
    node: String,
    /// Requests a second that it may admit; null, with all that follows: it does not respond.
    lease: Option<f64>,
    /// Requests a second that it was asked for lately.
    demand: Option<f64>,
    admitted: Option<u64>,
    refused: Option<u64>,
    /// For how long it has had nothing but its floor, if so.
    floor_ms: Option<u64>,
}

/// `GET /v1/budgets`
pub(crate) async fn list(Request { context, query, .. }: Request<'_>) -> Result<Response, ApiError> {
    let all = context.proxy.table().cluster_budgets().clone();
    Ok(json(StatusCode::OK, &budgets(context, &query, all.all()).await?))
}

/// `GET /v1/budgets/{name}`
pub(crate) async fn get(request: Request<'_>) -> Result<Response, ApiError> {
    let name = request.id()?;
    let budget = request.context.proxy.table().cluster_budgets().get(&name).cloned().ok_or_else(|| {
        ApiError::NotFound(format!(
            "no route uses a cluster-wide budget `{}`: GET /v1/budgets lists them",
            crate::config::problem::shown(&name)
        ))
    })?;
    Ok(json(StatusCode::OK, &budgets(request.context, &request.query, &[budget]).await?.pop()))
}

async fn budgets(
    context: &Context,
    query: &Query<'_>,
    budgets: &[ClusterBudget],
) -> Result<Vec<BudgetJson>, ApiError> {
    let reports = context.cluster.budget_reports(REPORT_TIMEOUT.min(query.timeout()?)).await;
    let share = |budget: &ClusterBudget, member: &Member, report: Option<&BudgetReport>| ShareJson {
        id: member.id,
        node: member.name.clone(),
        lease: report.map(|report| budget.rate_of(report.part)),
        demand: report.map(|report| budget.rate_of(report.wanted)),
        admitted: report.map(|report| report.admitted),
        refused: report.map(|report| report.refused),
        floor_ms: report.and_then(|report| report.floor_ms),
    };
    let shown = budgets.iter().map(|shared| {
        let budget = shared.budget();
        let nodes = reports.iter().map(|(member, report)| {
            let own = report.as_ref().map(|report| {
                // A node that does not run the budget yet has nothing of it.
                let place = report.budgets.binary_search_by(|own| own.name.as_str().cmp(&shared.name));
                place.map_or(&NOTHING, |place| &report.budgets[place])
            });
            share(shared, member, own)
        });
        BudgetJson {
            name: shared.name.to_string(),
            rate: budget.rate,
            per_ms: u64::try_from(budget.per.as_millis()).unwrap_or(u64::MAX),
            burst: budget.burst,
            in_flight: budget.in_flight,
            key: match &budget.key {
                BudgetKey::Global => "global".into(),
                BudgetKey::Route => "route".into(),
                BudgetKey::ClientAddress => "client_ip".into(),
                BudgetKey::Header(name) => format!("header:{name}"),
                BudgetKey::Claim(name) => format!("claim:{name}"),
            },
            on_partition: match budget.on_partition {
                OnPartition::Floor => "floor",
                OnPartition::Allow => "allow",
                OnPartition::Deny => "deny",
            },
            enforce: budget.enforce,
            nodes: nodes.collect(),
        }
    });
    Ok(shown.collect())
}
