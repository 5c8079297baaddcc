//! Waits until an instance is ready for requests, or has finished its requests.

use std::time::Duration;

use clap::{Args, ValueEnum};
use gogate_api::{self as api, internal as operations};
use serde_json::json;

use crate::cli::{
    CliError, Format,
    client::{Client, Error},
    fetch::{Request, fetch, get},
    output::{printable, report},
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Args)]
pub(in crate::cli) struct Wait {
    /// Instance id
    id: String,
    /// The state to wait for
    #[arg(long, value_enum, default_value_t = Condition::Healthy)]
    until: Condition,
    /// Give up after this time, with exit code 1
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_timeout)]
    timeout: Duration,
}

#[derive(Clone, Copy, ValueEnum)]
enum Condition {
    /// The instance is registered, and passes the service's health check on every live node
    Healthy,
    /// The instance is disabled, and no live node has a request or stream open to it
    Drained,
}

pub(super) fn parse_timeout(text: &str) -> Result<Duration, String> {
    gogate_config::parse_duration(text).map_err(|_| "use a duration such as 30s".to_owned())
}

impl Wait {
    pub(super) async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        let Self { id, until, timeout } = self;
        match until {
            Condition::Healthy => {
                poll(output, &id, "healthy", timeout, async || health_obstacle(client, &id).await).await
            }
            Condition::Drained => {
                let (instance, _) = fetch(client, &Request::new(operations::services::GET, [&id])).await?;
                until_drained(client, output, &instance, timeout).await
            }
        }
    }
}

pub(super) async fn until_drained(
    client: &Client,
    output: Format,
    instance: &api::Instance<'_>,
    timeout: Duration,
) -> Result<(), CliError> {
    poll(output, &instance.id, "drained", timeout, async || drain_obstacle(client, instance).await).await
}

/// Calls `find_obstacle` until it returns `None`, and prints each new obstacle.
async fn poll(
    output: Format,
    id: &str,
    state: &str,
    timeout: Duration,
    find_obstacle: impl AsyncFn() -> Result<Option<String>, CliError>,
) -> Result<(), CliError> {
    let result = json!({ "id": id, "state": state });
    let (id, begun, mut printed) = (printable(id), tokio::time::Instant::now(), String::new());
    while let Some(obstacle) = find_obstacle().await?.as_deref().map(printable) {
        if begun.elapsed() >= timeout {
            return Err(CliError::Failed(format!("{id} is not {state} after {timeout:?}: {obstacle}")));
        }
        if obstacle != printed {
            eprintln!("waiting for {id}: {obstacle}");
            printed = obstacle;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    report(output, &result, &format!("{id} is {state}\n"))
}

async fn health_obstacle(client: &Client, id: &str) -> Result<Option<String>, CliError> {
    let instance: api::Instance<'_> = match client.call(&Request::new(operations::services::GET, [id])).await
    {
        Err(Error::Refused { status: 404, .. }) => return Ok(Some("the instance is not registered".into())),
        Err(Error::Refused { status: 503, detail, .. }) => return Ok(Some(detail)),
        reply => {
            serde_json::from_slice(&reply?.body).map_err(|error| Error::InvalidResponse(error.to_string()))?
        }
    };
    if let Some(reason) = instance.held_back.as_ref().map(|held| &held.reason).or(instance.warning.as_ref()) {
        return Ok(Some(reason.clone()));
    }
    let api::EndpointUse { nodes, missing } = endpoint_use(client, &instance).await?;
    let obstacle = nodes
        .into_iter()
        .find_map(|(node, state)| state.unavailable.map(|reason| format!("{node}: {reason}")));
    if obstacle.is_none() {
        warn_of_missing_nodes(&missing, "may be unable to reach the instance");
    }
    Ok(obstacle)
}

async fn drain_obstacle(client: &Client, instance: &api::Instance<'_>) -> Result<Option<String>, CliError> {
    let api::EndpointUse { nodes, missing } = endpoint_use(client, instance).await?;
    if let Some((node, _)) = nodes.iter().find(|(_, state)| state.listed) {
        return Ok(Some(format!(
            "{node} still has {} as an endpoint; the instance must be disabled first",
            instance.address
        )));
    }
    let in_flight: u64 = nodes.values().map(|state| state.in_flight).sum();
    if in_flight > 0 {
        return Ok(Some(format!("requests and streams in flight: {in_flight}")));
    }
    warn_of_missing_nodes(&missing, "may still send requests to the instance");
    Ok(None)
}

/// A node that does not respond is no obstacle, because one lost node must not block all deployments. The node may only be
/// partitioned, however, and still serve its clients.
fn warn_of_missing_nodes(names: &[String], consequence: &str) {
    if !names.is_empty() {
        eprintln!(
            "warning: these nodes did not respond, and {consequence}: {}",
            printable(&names.join(", "))
        );
    }
}

async fn endpoint_use(client: &Client, instance: &api::Instance<'_>) -> Result<api::EndpointUse, CliError> {
    let call = Request::new(operations::backends::ENDPOINT_USE, [])
        .query("service", &instance.name)
        .query("address", &instance.address);
    Ok(get(client, &call).await?)
}
