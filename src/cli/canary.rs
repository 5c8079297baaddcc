//! `gogate canary`: shows the canaries, waits for their results, and overrules the cluster's judgement.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use clap::{Args, Subcommand};
use gogate_api::{self as api, internal as operations};
use gogate_config::{format_duration, parse_duration};
use serde_json::json;

use super::{
    CliError, Format,
    client::{Client, Error},
    config::trial::OUTAGE_MAX,
    connection::Access,
    fetch::{Request, fetch, find, get},
    output::{Table, not_found, printable, show},
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Subcommand)]
pub(super) enum Canary {
    /// List the canaries with their progress
    List,
    /// Show the canary of one route
    Get {
        /// Name of the route
        route: String,
    },
    /// Wait for the results of canaries; exit with 0 if all are promoted, 1 if one is given up, and 3 after the timeout
    Wait {
        /// Names of the routes
        #[arg(required = true)]
        routes: Vec<String>,
        /// How long to wait; the canaries continue afterwards
        #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = parse_timeout)]
        timeout: Duration,
    },
    /// Send all requests of a route to its canary
    Promote(Selection),
    /// Send all requests of a route to its stable service
    Abort(Selection),
    /// Start a route's canary again at its first step
    Retry(Selection),
}

#[derive(Args)]
pub(super) struct Selection {
    /// Name of the route
    route: String,
    /// Include the other routes of the part that test the same release
    #[arg(long)]
    all_routes: bool,
}

fn parse_timeout(text: &str) -> Result<Duration, &'static str> {
    parse_duration(text).map_err(|_| "expected a duration, such as 30m")
}

impl Canary {
    pub(super) fn access(&self) -> Access {
        match self {
            Self::List | Self::Get { .. } | Self::Wait { .. } => Access::Read,
            _ => Access::Change,
        }
    }

    /// Returns the error for an unusable context or credential file. `wait` must not exit with 1 then, because a
    /// pipeline would stop a good release.
    pub(super) fn connection_error(&self, error: CliError) -> CliError {
        match self {
            Self::Wait { .. } => CliError::Usage(error.to_string()),
            _ => error,
        }
    }

    pub(super) async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        let (Selection { route, all_routes }, operation) = match self {
            Self::List => {
                let (canaries, json) =
                    fetch(client, &Request::new(operations::rollouts::LIST_CANARIES, [])).await?;
                return show(output, &json, || table(canaries));
            }
            Self::Get { route } => {
                let all =
                    client.call(&Request::new(operations::rollouts::LIST_CANARIES, [])).await?.json()?;
                let (canary, json) = find(&all, &["route"], &route)?
                    .ok_or_else(|| not_found("canary on the route", &route, "canary list"))?;
                return show(output, json, || table(vec![canary]));
            }
            Self::Wait { routes, timeout } => return wait(client, output, &routes, timeout).await,
            Self::Promote(selection) => (selection, operations::rollouts::PROMOTE_CANARY),
            Self::Abort(selection) => (selection, operations::rollouts::ABORT_CANARY),
            Self::Retry(selection) => (selection, operations::rollouts::RETRY_CANARY),
        };
        let call = Request::new(operation, [&route]).flag("all_routes", all_routes).once();
        let (canary, json) = fetch(client, &call).await?;
        if canary.state == "promoted" && !serves_all_requests(&canary) {
            eprintln!(
                "warning: the canary receives no requests until it has a healthy endpoint: see `gogate backends`"
            );
        }
        show(output, &json, || table(vec![canary]))
    }
}

fn serves_all_requests(canary: &api::Canary) -> bool {
    canary.state == "promoted" && canary.percent == 100
}

/// Progress goes to stderr, so that stdout stays valid JSON or YAML.
async fn wait(client: &Client, output: Format, routes: &[String], timeout: Duration) -> Result<(), CliError> {
    let (begun, mut responded_at, mut progress) = (Instant::now(), None, String::new());
    let mut releases = BTreeMap::new();
    loop {
        match get(client, &Request::new(operations::rollouts::LIST_CANARIES, [])).await {
            Ok(mut canaries) => {
                let is_first_response = responded_at.replace(Instant::now()).is_none();
                canaries.retain(|canary| routes.contains(&canary.route));
                if let Some(route) =
                    routes.iter().find(|route| canaries.iter().all(|own| own.route != **route))
                {
                    let route = printable(route);
                    let problem =
                        format!("no route `{route}` has a canary: `gogate canary list` shows the canaries");
                    // A mistyped name must not look like a failed release, which a pipeline would stop.
                    let error = if is_first_response { CliError::Usage } else { CliError::Failed };
                    return Err(error(problem));
                }
                // A rollback can bring back a promoted release, which is no success of the awaited one.
                for api::Canary { route, release, .. } in &canaries {
                    let awaited = releases.entry(route.clone()).or_insert_with(|| release.clone());
                    if awaited != release && !awaited.is_empty() && !release.is_empty() {
                        let problem = format!(
                            "a change of the document has replaced `{awaited}` by `{release}` on `{route}`"
                        );
                        return Err(CliError::Failed(printable(&problem)));
                    }
                }
                if let Some(result) = result_of(&canaries, (begun.elapsed() >= timeout).then_some(timeout)) {
                    if !matches!(result, Err(CliError::NotYet(_))) {
                        wait_for_nodes(client).await;
                    }
                    return show(output, &json!(canaries), || table(canaries.clone())).and(result);
                }
                let shares: Vec<_> =
                    canaries.iter().map(|own| format!("{} at {}%", own.route, own.percent)).collect();
                if std::mem::replace(&mut progress, shares.join(", ")) != progress {
                    eprintln!("waiting: {}", printable(&progress));
                }
            }
            Err(Error::Refused { status: 401 | 403, detail, .. }) if responded_at.is_none() => {
                return Err(CliError::Usage(detail));
            }
            Err(_)
                if responded_at.is_some_and(|at: Instant| at.elapsed() < OUTAGE_MAX)
                    && begun.elapsed() < timeout => {}
            Err(error) => {
                return Err(CliError::Unknown(format!("{error}; `gogate canary list` shows the result")));
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until all live nodes follow the result, because a pipeline stops the losing release as soon as the command exits.
async fn wait_for_nodes(client: &Client) {
    let call = Request::new(operations::rollouts::LIST_CANARIES, []).flag("wait_for_nodes", true);
    if let Err(error) = client.call(&call).await {
        eprintln!(
            "warning: cannot confirm that all nodes follow the result: {}",
            printable(&error.to_string())
        );
    }
}

/// Returns `None` while the wait continues. `expired` is the timeout once it has passed.
fn result_of(canaries: &[api::Canary], expired: Option<Duration>) -> Option<Result<(), CliError>> {
    if let Some(api::Canary { route, state, reason, .. }) =
        canaries.iter().find(|own| matches!(&*own.state, "failed" | "aborted"))
    {
        let verb = if state == "failed" { "has failed" } else { "was aborted" };
        return Some(Err(CliError::Failed(printable(&format!("the canary of `{route}` {verb}: {reason}")))));
    }
    let Some(api::Canary { route, reason, .. }) = canaries.iter().find(|own| !serves_all_requests(own))
    else {
        return Some(Ok(()));
    };
    let timeout = format_duration(expired?);
    Some(Err(CliError::NotYet(printable(&format!(
        "the canary of `{route}` has no result after {timeout}: {reason}"
    )))))
}

fn table(canaries: Vec<api::Canary>) -> Table {
    let mut table = Table::new(&["ROUTE", "STABLE", "CANARY", "STATE", "SHARE", "REASON"]);
    for api::Canary { route, stable_service, last_good_release, service, state, percent, reason, .. } in
        canaries
    {
        table.row([
            route,
            last_good_release.unwrap_or(stable_service),
            service,
            state,
            format!("{percent}%"),
            reason,
        ]);
    }
    table
}
