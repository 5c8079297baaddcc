//! `gogate consumer usage` and `gogate consumer credit`: show, export, watch and correct usage.

use std::{collections::BTreeSet, time::Duration};

use clap::Args;
use gogate_api::{self as api, internal as operations};
use serde_json::json;

use crate::cli::{
    CliError, Format,
    client::{Client, Error},
    fetch::{Request, fetch, fetch_pages},
    output::{self, Table, or_dash, printable, show},
};

const WATCH_INTERVAL: Duration = Duration::from_secs(2);

const TOKEN_COLUMNS: [&str; 3] = ["INPUT TOKENS", "OUTPUT TOKENS", "TOKEN QUOTA"];
const MODEL_COLUMNS: [&str; 4] = ["MODEL", "REQUESTS", "INPUT TOKENS", "OUTPUT TOKENS"];
const TARGET_COLUMNS: [&str; 7] =
    ["SERVICE", "MODEL", "REQUESTS", "INPUT TOKENS", "CACHED INPUT", "CACHE WRITES", "OUTPUT TOKENS"];

#[derive(Args)]
pub(in crate::cli) struct UsageOptions {
    /// Name of the consumer [default: all consumers]
    name: Option<String>,
    /// Length of the periods [default: the plan's `quota_per`]
    #[arg(long, value_parser = ["hour", "day", "month"])]
    per: Option<String>,
    /// Show an earlier period; 1 is the last complete period
    #[arg(long, value_name = "PERIODS", default_value_t = 0)]
    ago: u32,
    /// Print all consumers as CSV; this overrides --output
    #[arg(long, conflicts_with = "name")]
    csv: bool,
    /// Print a row for each plan that a consumer had, with credits, overage and whether the period is final
    #[arg(long)]
    by_plan: bool,
    /// Print a row for each language model that a consumer has used, with its requests and tokens
    #[arg(long, conflicts_with = "by_plan")]
    by_model: bool,
    /// Print a row for each service and provider's model that a consumer has used, with cached input and cache writes
    #[arg(long, conflicts_with_all = ["by_plan", "by_model"])]
    by_target: bool,
    /// Add the columns of tokens, which a table also has if any consumer has tokens or a token quota
    #[arg(long)]
    tokens: bool,
    /// Include the metadata with this name; can be repeated
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    metadata: Vec<String>,
    /// Only consumers that have used at least this percentage of their quota or their token quota
    #[arg(long, value_name = "PERCENT", conflicts_with = "name", value_parser = parse_percentage)]
    above: Option<u64>,
    /// Keep running, and print each consumer that reaches the percentage
    #[arg(long, requires = "above", conflicts_with_all = ["csv", "by_plan", "by_model", "by_target", "ago"])]
    watch: bool,
}

#[derive(Args)]
pub(in crate::cli) struct CreditOptions {
    /// Name of the consumer
    name: String,
    /// Number of requests to subtract
    #[arg(long, value_name = "COUNT", required_unless_present_any = ["reset", "input_tokens", "output_tokens"])]
    requests: Option<u64>,
    /// Number of input tokens to subtract
    #[arg(long, value_name = "COUNT")]
    input_tokens: Option<u64>,
    /// Number of output tokens to subtract
    #[arg(long, value_name = "COUNT")]
    output_tokens: Option<u64>,
    /// Subtract all requests and tokens of the current period
    #[arg(long, conflicts_with_all = ["requests", "input_tokens", "output_tokens"])]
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
        self.warn_about_omitted_overage(client).await;
        if let Some(name) = &self.name {
            let call = self.add_selection_to(Request::new(operations::consumers::GET_USAGE, [name]));
            let (usage, value) = fetch(client, &call).await?;
            self.check_targets(&usage)?;
            let is_detailed = self.by_plan || self.by_model || self.by_target || !self.metadata.is_empty();
            return show(output, &value, || {
                if is_detailed { self.table(&[usage]) } else { history_table(&usage, self.tokens) }
            });
        }
        let call = self.add_selection_to(Request::new(operations::consumers::LIST_USAGE, []));
        if self.csv {
            let call = call
                .query("format", "csv")
                .flag("by_plan", self.by_plan)
                .flag("by_model", self.by_model)
                .flag("by_target", self.by_target)
                .flag("tokens", self.tokens);
            let reply = client.call(&call).await?;
            return output::write(&reply.body).map(drop);
        }
        if let Some(percent) = self.above.filter(|_| self.watch) {
            return print_crossings(client, output, &call, percent).await;
        }
        let (all, value) = fetch_pages(client, &call, "consumer").await?;
        all.iter().try_for_each(|usage| self.check_targets(usage))?;
        show(output, &value, || self.table(&all))
    }

    /// A plan's overage cannot be divided among periods that are shorter than the plan's own, so an export of those shows 0.
    async fn warn_about_omitted_overage(&self, client: &Client) {
        let Some(per) = &self.per else { return };
        let plans = fetch(client, &Request::new(operations::consumers::LIST_PLANS, [])).await;
        for api::Plan { name, quota_per, soft_quota, .. } in plans.map(|(plans, _)| plans).unwrap_or_default()
        {
            let length = |unit: &str| ["hour", "day", "month"].iter().position(|own| *own == unit);
            if soft_quota && length(per) < length(&quota_per) {
                eprintln!(
                    "warning: this export lacks the overage of the plan `{name}`: export that plan with --per {quota_per}"
                );
            }
        }
    }

    /// Fails if the node is too old for `--by-target`, because an empty table would suggest that nothing was used.
    fn check_targets(&self, usage: &api::Usage) -> Result<(), CliError> {
        if self.by_target && usage.targets.is_empty() && !usage.models.is_empty() {
            let problem = "this node does not report usage by target: upgrade it, or use --by-model";
            return Err(CliError::Failed(problem.to_owned()));
        }
        Ok(())
    }

    /// Adds the query parameters that select the period, the metadata and the consumers.
    fn add_selection_to<R>(&self, call: Request<R>) -> Request<R> {
        let call = call.query("per", self.per.as_deref().unwrap_or_default()).query("ago", self.ago);
        self.metadata
            .iter()
            .fold(call, |call, name| call.query("metadata", name))
            .optional("above", self.above)
    }

    fn table(&self, all: &[api::Usage]) -> Table {
        if self.by_model {
            return self.breakdown_table(all, &MODEL_COLUMNS, model_rows);
        }
        if self.by_target {
            return self.breakdown_table(all, &TARGET_COLUMNS, target_rows);
        }
        let shows_tokens = self.tokens || all.iter().any(has_tokens);
        let mut columns = vec!["CONSUMER", "PLAN", "USED", "QUOTA"];
        columns.extend(TOKEN_COLUMNS.into_iter().filter(|_| shows_tokens));
        columns.extend(["FROM", "UNTIL"]);
        if self.by_plan {
            columns.extend(["CREDITED", "OVERAGE"]);
            columns.extend(["CREDITED TOKENS", "TOKEN OVERAGE"].into_iter().filter(|_| shows_tokens));
            columns.push("FINAL");
        }
        columns.extend((!self.metadata.is_empty()).then_some("METADATA"));
        let mut table = Table::new(&columns);
        for usage in all {
            let total = [api::PlanUsage {
                plan: usage.plan.clone(),
                used: usage.used,
                tokens: usage.tokens,
                ..Default::default()
            }];
            for api::PlanUsage { plan, used, tokens, overage, token_overage } in
                if self.by_plan { &usage.plans[..] } else { &total[..] }
            {
                let of_last_plan = |figure: Option<u64>| figure.filter(|_| *plan == usage.plan);
                let mut row = vec![
                    usage.consumer.clone(),
                    plan.clone(),
                    used.to_string(),
                    or_dash(&of_last_plan(usage.quota)),
                ];
                row.extend(
                    token_cells(*tokens, of_last_plan(usage.token_quota))
                        .into_iter()
                        .filter(|_| shows_tokens),
                );
                row.extend([usage.period_start.clone(), usage.period_end.clone()]);
                if self.by_plan {
                    // Nodes of release 0.5.0 report only the overage of the whole period.
                    let is_divided = usage.plans.iter().any(|own| own.overage > 0 || own.token_overage > 0);
                    let cells = |credited, own, total| {
                        [
                            of_last_plan(Some(credited)),
                            if is_divided { Some(own) } else { of_last_plan(Some(total)) },
                        ]
                        .map(|figure| or_dash(&figure))
                    };
                    row.extend(cells(usage.credited, *overage, usage.overage));
                    if shows_tokens {
                        row.extend(cells(usage.credited_tokens.total(), *token_overage, usage.token_overage));
                    }
                    row.push(if usage.r#final { "yes" } else { "no" }.to_owned());
                }
                row.extend(self.metadata_cell(usage));
                table.row(row);
            }
        }
        table
    }

    /// Returns a table with several rows for each consumer. `rows_of` provides the cells of `own_columns`.
    fn breakdown_table(
        &self,
        all: &[api::Usage],
        own_columns: &[&'static str],
        rows_of: fn(&api::Usage) -> Vec<Vec<String>>,
    ) -> Table {
        let mut columns = vec!["CONSUMER"];
        columns.extend_from_slice(own_columns);
        columns.extend(["FROM", "UNTIL"]);
        columns.extend((!self.metadata.is_empty()).then_some("METADATA"));
        let mut table = Table::new(&columns);
        for usage in all {
            for cells in rows_of(usage) {
                let mut row = vec![usage.consumer.clone()];
                row.extend(cells);
                row.extend([usage.period_start.clone(), usage.period_end.clone()]);
                row.extend(self.metadata_cell(usage));
                table.row(row);
            }
        }
        table
    }

    /// Returns `None` if no metadata was requested.
    fn metadata_cell(&self, usage: &api::Usage) -> Option<String> {
        let metadata: Vec<String> =
            usage.metadata.iter().map(|(name, value)| format!("{name}={value}")).collect();
        (!self.metadata.is_empty()).then(|| output::text_or_dash(&metadata.join(",")))
    }
}

fn model_rows(usage: &api::Usage) -> Vec<Vec<String>> {
    let rows = usage.models.iter().map(|api::ModelUsage { model, requests, tokens }| {
        vec![model.clone(), requests.to_string(), tokens.input.to_string(), tokens.output.to_string()]
    });
    rows.collect()
}

fn target_rows(usage: &api::Usage) -> Vec<Vec<String>> {
    let rows = usage.targets.iter().map(|target| {
        let api::Tokens { input, output } = target.tokens;
        let counts = [target.requests, input, target.cached_input_tokens, target.cache_write_tokens, output];
        let mut row = vec![target.service.clone(), target.model.clone()];
        row.extend(counts.map(|count| count.to_string()));
        row
    });
    rows.collect()
}

fn has_tokens(usage: &api::Usage) -> bool {
    usage.token_quota.is_some() || !usage.models.is_empty()
}

fn token_cells(tokens: api::Tokens, quota: Option<u64>) -> [String; 3] {
    [tokens.input.to_string(), tokens.output.to_string(), or_dash(&quota)]
}

/// A quota of which a consumer has used the watched percentage.
struct Crossing<'a> {
    usage: &'a api::Usage,
    unit: &'static str,
    used: u64,
    quota: u64,
}

impl<'a> Crossing<'a> {
    fn all_of(usage: &'a api::Usage, percent: u64) -> impl Iterator<Item = Self> {
        let quotas =
            [("requests", usage.used, usage.quota), ("tokens", usage.tokens.total(), usage.token_quota)];
        let all = quotas
            .into_iter()
            .filter_map(move |(unit, used, quota)| Some(Self { usage, unit, used, quota: quota? }));
        all.filter(move |one| u128::from(one.used) * 100 >= u128::from(one.quota) * u128::from(percent))
    }

    fn key(&self) -> (String, String, &'static str) {
        (self.usage.consumer.clone(), self.usage.period_start.clone(), self.unit)
    }

    fn line(&self, output: Format) -> String {
        let Self { usage, unit, used, quota } = self;
        output::stream_item(output, &json!(usage), || {
            format!(
                "{} has used {used} of {quota} {unit} until {}\n",
                printable(&usage.consumer),
                usage.period_end
            )
        })
    }
}

/// Prints the consumers that `call` lists, and then each consumer that reaches `percent` of a quota. The command polls, so that
/// it prints nothing twice when it has to change to another node.
async fn print_crossings(
    client: &Client,
    output: Format,
    call: &Request<Vec<api::Usage>>,
    percent: u64,
) -> Result<(), CliError> {
    let mut printed: Option<BTreeSet<_>> = None;
    loop {
        match fetch_pages(client, call, "consumer").await {
            Ok((all, _)) => {
                let crossings: Vec<_> =
                    all.iter().flat_map(|usage| Crossing::all_of(usage, percent)).collect();
                let before =
                    printed.replace(crossings.iter().map(Crossing::key).collect()).unwrap_or_default();
                for crossing in crossings.iter().filter(|crossing| !before.contains(&crossing.key())) {
                    if !output::write(crossing.line(output).as_bytes())? {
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

impl CreditOptions {
    pub(super) async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        let id = self.id.unwrap_or_else(|| format!("{:016x}", rand::random::<u64>()));
        let credit = api::NewCredit {
            requests: self.requests,
            input_tokens: self.input_tokens,
            output_tokens: self.output_tokens,
            reset: self.reset.then_some(true),
            reason: self.reason,
        };
        let call = Request::new(operations::consumers::CREDIT_USAGE, [&self.name, &id]);
        let (result, value) =
            fetch(client, &call.json(&json!(credit)).once()).await.inspect_err(|error| {
                if !matches!(error, Error::Refused { status: ..500, .. }) {
                    eprintln!("to try again without crediting twice, add --id {}", printable(&id));
                }
            })?;
        show(output, &value, || {
            let tokens = Some(result.credited_tokens.total()).filter(|tokens| *tokens > 0);
            let mut table = Table::new(match tokens {
                Some(_) => &["ID", "CREDITED", "CREDITED TOKENS", "STATE"],
                None => &["ID", "CREDITED", "STATE"],
            });
            let state = if result.repeated { "already applied" } else { "applied" };
            let amounts = [result.credited].into_iter().chain(tokens).map(|amount| amount.to_string());
            table.row([id].into_iter().chain(amounts).chain([state.to_owned()]));
            table
        })
    }
}

fn history_table(usage: &api::Usage, always_shows_tokens: bool) -> Table {
    let shows_tokens =
        always_shows_tokens || has_tokens(usage) || usage.previous.iter().any(|past| past.tokens.total() > 0);
    let mut columns = vec!["FROM", "UNTIL", "USED", "QUOTA"];
    columns.extend(TOKEN_COLUMNS.into_iter().filter(|_| shows_tokens));
    let mut table = Table::new(&columns);
    let mut row = vec![
        usage.period_start.clone(),
        usage.period_end.clone(),
        usage.used.to_string(),
        or_dash(&usage.quota),
    ];
    row.extend(token_cells(usage.tokens, usage.token_quota).into_iter().filter(|_| shows_tokens));
    table.row(row);
    for past in &usage.previous {
        let mut row = vec![past.period_start.clone(), past.period_end.clone(), past.used.to_string()];
        if shows_tokens {
            row.extend([String::new(), past.tokens.input.to_string(), past.tokens.output.to_string()]);
        }
        table.row(row);
    }
    table
}
