//! `gogate consumer usage` and `gogate consumer credit`: show, export, watch and correct usage.

use std::{collections::BTreeSet, time::Duration};

use clap::Args;
use gogate_api as api;
use http::Method;
use serde_json::json;

use super::{
    CliError, Format,
    client::{Call, Client, Error, encode},
    fetch::{fetch, fetch_pages},
    output::{self, Table, or_dash, printable, show},
};

const WATCH_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Args)]
pub(super) struct UsageOptions {
    /// Name of the consumer [default: all consumers]
    name: Option<String>,
    /// Length of the periods [default: the plan's `quota_per`]
    #[arg(long, value_parser = ["hour", "day", "month"])]
    per: Option<String>,
    /// Show an earlier period; 1 is the last complete period
    #[arg(long, value_name = "PERIODS", default_value_t = 0)]
    ago: u32,
    /// Print all consumers as CSV
    #[arg(long, conflicts_with = "name")]
    csv: bool,
    /// Print a row for each plan that a consumer had, with credits, overage and whether the period is final
    #[arg(long)]
    by_plan: bool,
    /// Include the metadata with this name; can be repeated
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    metadata: Vec<String>,
    /// Only consumers that have used at least this percentage of their quota
    #[arg(long, value_name = "PERCENT", conflicts_with = "name", value_parser = parse_percentage)]
    above: Option<u64>,
    /// Keep running, and print each consumer that reaches the percentage
    #[arg(long, requires = "above", conflicts_with_all = ["csv", "by_plan", "ago"])]
    watch: bool,
}

#[derive(Args)]
pub(super) struct CreditOptions {
    /// Name of the consumer
    name: String,
    /// Number of requests to subtract
    #[arg(long, value_name = "COUNT", required_unless_present = "reset")]
    requests: Option<u64>,
    /// Subtract all usage of the current period
    #[arg(long, conflicts_with = "requests")]
    reset: bool,
    /// Your name for the credit, such as a ticket; a second credit with the same id has no effect [default: random]
    #[arg(long)]
    id: Option<String>,
    /// A text for the audit log
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
}

fn parse_percentage(text: &str) -> Result<u64, &'static str> {
    text.strip_suffix('%').unwrap_or(text).parse().map_err(|_| "write a whole percentage, such as 80")
}

impl UsageOptions {
    pub(super) async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        let query = self.query();
        if let Some(name) = &self.name {
            let call = Call::get(format!("/v1/consumers/{}/usage?{query}", encode(name)));
            let (usage, value) = fetch::<api::Usage>(client, &call).await?;
            let is_detailed = self.by_plan || !self.metadata.is_empty();
            return show(output, &value, || {
                if is_detailed { self.table(&[usage]) } else { history_table(&usage) }
            });
        }
        let path = format!("/v1/usage?{query}");
        if self.csv {
            let by_plan = if self.by_plan { "&by_plan" } else { "" };
            let reply = client.call(&Call::get(format!("{path}&format=csv{by_plan}"))).await?;
            return output::write(&reply.body).map(drop);
        }
        if self.watch {
            return print_crossings(client, output, &path).await;
        }
        let (all, value) = fetch_pages::<api::Usage>(client, &path, "consumer").await?;
        show(output, &value, || self.table(&all))
    }

    fn query(&self) -> String {
        let metadata: String =
            self.metadata.iter().map(|name| format!("&metadata={}", encode(name))).collect();
        let above = self.above.map(|percent| format!("&above={percent}")).unwrap_or_default();
        format!("per={}&ago={}{metadata}{above}", self.per.as_deref().unwrap_or_default(), self.ago)
    }

    fn table(&self, all: &[api::Usage]) -> Table {
        let mut columns = vec!["CONSUMER", "PLAN", "USED", "QUOTA", "FROM", "UNTIL"];
        columns.extend(self.by_plan.then_some(["CREDITED", "OVERAGE", "FINAL"]).into_iter().flatten());
        columns.extend((!self.metadata.is_empty()).then_some("METADATA"));
        let mut table = Table::new(&columns);
        for usage in all {
            let total = [api::PlanUsage { plan: usage.plan.clone(), used: usage.used }];
            let metadata: Vec<String> =
                usage.metadata.iter().map(|(name, value)| format!("{name}={value}")).collect();
            for api::PlanUsage { plan, used } in if self.by_plan { &usage.plans[..] } else { &total[..] } {
                let of_last_plan = |figure: Option<u64>| or_dash(&figure.filter(|_| *plan == usage.plan));
                let mut row =
                    vec![usage.consumer.clone(), plan.clone(), used.to_string(), of_last_plan(usage.quota)];
                row.extend([usage.period_start.clone(), usage.period_end.clone()]);
                if self.by_plan {
                    let is_final = if usage.r#final { "yes" } else { "no" };
                    row.extend([
                        of_last_plan(Some(usage.credited)),
                        of_last_plan(Some(usage.overage)),
                        is_final.to_owned(),
                    ]);
                }
                row.extend((!self.metadata.is_empty()).then(|| output::text_or_dash(&metadata.join(","))));
                table.row(row);
            }
        }
        table
    }
}

/// Prints the consumers that `path` lists, and then each consumer that joins the list. The command polls, so that it
/// prints nothing twice when it has to change to another node.
async fn print_crossings(client: &Client, output: Format, path: &str) -> Result<(), CliError> {
    let mut printed: Option<BTreeSet<(String, String)>> = None;
    loop {
        match fetch_pages::<api::Usage>(client, path, "consumer").await {
            Ok((all, _)) => {
                let key = |usage: &api::Usage| (usage.consumer.clone(), usage.period_start.clone());
                let before = printed.replace(all.iter().map(key).collect()).unwrap_or_default();
                for usage in all.iter().filter(|usage| !before.contains(&key(usage))) {
                    if !output::write(crossing_line(usage, output).as_bytes())? {
                        return Ok(());
                    }
                }
            }
            Err(error @ Error::Refused { status: ..500, .. }) => return Err(error.into()),
            Err(error) if printed.is_none() => return Err(error.into()),
            Err(error) => eprintln!("warning: cannot read the usage, trying again: {error}"),
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

fn crossing_line(usage: &api::Usage, output: Format) -> String {
    if output != Format::Table {
        return format!("{}\n", json!(usage));
    }
    let (consumer, quota) = (printable(&usage.consumer), or_dash(&usage.quota));
    format!("{consumer} has used {} of {quota} requests until {}\n", usage.used, usage.period_end)
}

impl CreditOptions {
    pub(super) async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        let id = self.id.unwrap_or_else(|| format!("{:016x}", rand::random::<u64>()));
        let credit = api::NewCredit {
            requests: self.requests,
            reset: self.reset.then_some(true),
            reason: self.reason,
        };
        let call =
            Call::new(Method::PUT, format!("/v1/consumers/{}/credits/{}", encode(&self.name), encode(&id)));
        let (result, value) = fetch::<api::CreditResult>(client, &call.json(&json!(credit)).once())
            .await
            .inspect_err(|error| {
                if !matches!(error, Error::Refused { status: ..500, .. }) {
                    eprintln!("to try again without crediting twice, add --id {}", printable(&id));
                }
            })?;
        show(output, &value, || {
            let mut table = Table::new(&["ID", "CREDITED", "STATE"]);
            let state = if result.repeated { "already applied" } else { "applied" };
            table.row([id, result.credited.to_string(), state.to_owned()]);
            table
        })
    }
}

fn history_table(usage: &api::Usage) -> Table {
    let mut table = Table::new(&["FROM", "UNTIL", "USED", "QUOTA"]);
    table.row([
        usage.period_start.clone(),
        usage.period_end.clone(),
        usage.used.to_string(),
        or_dash(&usage.quota),
    ]);
    for past in &usage.previous {
        table.row([past.period_start.clone(), past.period_end.clone(), past.used.to_string()]);
    }
    table
}
