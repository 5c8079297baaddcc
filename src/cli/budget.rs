//! `gogate budget`: the cluster-wide budgets, and what each node has and spends of them.

use clap::Subcommand;
use gogate_api as api;

use super::{
    CliError, Format,
    client::{Call, Client, encode},
    fetch::fetch,
    output::{Table, or_dash, show, text_or_dash},
};

#[derive(Subcommand)]
pub(super) enum Budget {
    /// List all budgets, with totals over all nodes
    List,
    /// Show one budget, node by node
    Get {
        /// Its name in the document; NAME@ROUTE if each route has its own
        name: String,
    },
}

// === impl Budget ===

impl Budget {
    pub(super) async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        match self {
            Self::List => {
                let (budgets, value) = fetch::<Vec<api::Budget>>(client, &Call::get("/v1/budgets")).await?;
                show(output, &value, || list(&budgets))
            }
            Self::Get { name } => {
                let path = format!("/v1/budgets/{}", encode(&name));
                let (budget, value) = fetch::<api::Budget>(client, &Call::get(path)).await?;
                show(output, &value, || nodes(&budget))
            }
        }
    }
}

fn list(budgets: &[api::Budget]) -> Table {
    let mut table = Table::new(&["BUDGET", "RATE", "BURST", "DEMAND", "ADMITTED", "REFUSED", "CUT OFF"]);
    for budget in budgets {
        let nodes = || budget.nodes.iter();
        let cut_off = nodes().filter(|node| node.floor_ms.is_some() || does_not_respond(node));
        table.row([
            budget.name.clone(),
            rate(budget),
            budget.burst.to_string(),
            amount(budget, nodes().filter_map(|node| node.demand).sum()),
            nodes().filter_map(|node| node.admitted).sum::<u64>().to_string(),
            refused(budget, nodes().filter_map(|node| node.refused).sum::<u64>().to_string()),
            text_or_dash(&cut_off.map(|node| node.node.as_str()).collect::<Vec<_>>().join(",")),
        ]);
    }
    table
}

fn nodes(budget: &api::Budget) -> Table {
    let mut table = Table::new(&["NODE", "LEASE", "DEMAND", "ADMITTED", "REFUSED", "CUT OFF"]);
    for node in &budget.nodes {
        let number = |rate: Option<f64>| or_dash(&rate.map(|rate| amount(budget, rate)));
        let since = match node.floor_ms {
            Some(ms) => format!("{} s", ms / 1000),
            None if does_not_respond(node) => "no response".into(),
            None => "-".into(),
        };
        table.row([
            node.node.clone(),
            number(node.lease),
            number(node.demand),
            or_dash(&node.admitted),
            refused(budget, or_dash(&node.refused)),
            since,
        ]);
    }
    table
}

/// A node that the others do not reach has no lease from them.
fn does_not_respond(node: &api::BudgetShare) -> bool {
    node.lease.is_none()
}

/// With `enforce: false`, nothing is refused.
fn refused(budget: &api::Budget, count: String) -> String {
    if budget.enforce { count } else { format!("0 ({count} tolerated)") }
}

fn rate(budget: &api::Budget) -> String {
    if let Some(most) = budget.in_flight {
        return format!("{most} concurrent");
    }
    match budget.per_ms {
        1000 => format!("{}/s", budget.rate),
        60_000 => format!("{}/m", budget.rate),
        per_ms => format!("{} in {per_ms} ms", budget.rate),
    }
}

fn amount(budget: &api::Budget, rate: f64) -> String {
    match budget.in_flight.is_some() {
        true => format!("{rate:.0}"),
        false if rate < 10.0 => format!("{rate:.1}/s"),
        false => format!("{rate:.0}/s"),
    }
}
