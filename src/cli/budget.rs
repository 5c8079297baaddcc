//! `gogate budget`: manages the cluster-wide rate limits (budgets), and shows each node's share and usage.

use std::time::Duration;

use clap::Subcommand;
use gogate_api::{self as api, internal as operations};
use gogate_config::format_duration;

use super::{
    CliError, Format,
    client::Client,
    config::document_entry::{Entry, NewEntry, Section},
    connection::Access,
    fetch::{Request, fetch},
    output::{Table, or_dash, show, text_or_dash},
};

#[derive(Subcommand)]
pub(super) enum Budget {
    /// List the budgets that routes use, with totals over all nodes
    List,
    /// Show one budget, node by node
    Get {
        /// Budget name in the gateway document; NAME@ROUTE for a per-route budget
        name: String,
    },
    /// Add a budget to the gateway document, or replace the budget of this name
    Create(NewEntry),
    /// Remove a budget from the gateway document
    Delete(Entry),
}

impl Budget {
    pub(super) fn access(&self) -> Access {
        match self {
            Self::List | Self::Get { .. } => Access::Read,
            Self::Create(entry) => entry.access(),
            Self::Delete(entry) => entry.access(),
        }
    }

    pub(super) async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        match self {
            Self::List => {
                let (budgets, value) = fetch(client, &Request::new(operations::budgets::LIST, [])).await?;
                show(output, &value, || budgets_table(&budgets))
            }
            Self::Get { name } => {
                let (budget, value) = fetch(client, &Request::new(operations::budgets::GET, [&name])).await?;
                show(output, &value, || node_shares_table(&budget))
            }
            Self::Create(entry) => entry.create(client, output, Section::Budgets).await,
            Self::Delete(entry) => entry.delete(client, output, Section::Budgets).await,
        }
    }
}

fn budgets_table(budgets: &[api::Budget]) -> Table {
    let mut table = Table::new(&["BUDGET", "RATE", "BURST", "DEMAND", "ADMITTED", "REFUSED", "CUT OFF"]);
    for budget in budgets {
        let nodes = || budget.nodes.iter();
        let partitioned = nodes().filter(|node| node.floor_ms.is_some() || is_unreachable(node));
        table.row([
            budget.name.clone(),
            format_rate(budget),
            budget.burst.to_string(),
            format_rate_or_concurrency(budget, nodes().filter_map(|node| node.demand).sum()),
            nodes().filter_map(|node| node.admitted).sum::<u64>().to_string(),
            format_refused_count(budget, nodes().filter_map(|node| node.refused).sum::<u64>().to_string()),
            text_or_dash(&partitioned.map(|node| node.node.as_str()).collect::<Vec<_>>().join(",")),
        ]);
    }
    table
}

fn node_shares_table(budget: &api::Budget) -> Table {
    let mut table = Table::new(&["NODE", "LEASE", "DEMAND", "ADMITTED", "REFUSED", "CUT OFF"]);
    for node in &budget.nodes {
        let number = |rate: Option<f64>| or_dash(&rate.map(|rate| format_rate_or_concurrency(budget, rate)));
        let since = match node.floor_ms {
            Some(ms) => format!("{} s", ms / 1000),
            None if is_unreachable(node) => "no response".into(),
            None => "-".into(),
        };
        table.row([
            node.node.clone(),
            number(node.lease),
            number(node.demand),
            or_dash(&node.admitted),
            format_refused_count(budget, or_dash(&node.refused)),
            since,
        ]);
    }
    table
}

/// Returns whether the node is unreachable. The API reports no share of the rate limit (`lease`) for such a
/// node.
fn is_unreachable(node: &api::BudgetShare) -> bool {
    node.lease.is_none()
}

/// Formats the count of rejected requests. With `enforce: false`, requests over the limit are only counted.
fn format_refused_count(budget: &api::Budget, count: String) -> String {
    if budget.enforce { count } else { format!("0 ({count} tolerated)") }
}

fn format_rate(budget: &api::Budget) -> String {
    if let Some(most) = budget.in_flight {
        return format!("{most} concurrent");
    }
    match budget.per_ms {
        1000 => format!("{}/s", budget.rate),
        60_000 => format!("{}/m", budget.rate),
        per_ms => format!("{} in {}", budget.rate, format_duration(Duration::from_millis(per_ms))),
    }
}

fn format_rate_or_concurrency(budget: &api::Budget, rate: f64) -> String {
    match budget.in_flight.is_some() {
        true => format!("{rate:.0}"),
        false if rate < 10.0 => format!("{:.1}/s", rate.abs()),
        false => format!("{rate:.0}/s"),
    }
}
