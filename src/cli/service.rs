//! `gogate service`: register and look up instances.

mod wait;

use std::{collections::BTreeMap, time::Duration};

use clap::{Args, Subcommand};
use gogate_api::{
    self as api,
    internal::{self as operations, Operation},
};
use serde_json::json;

use super::{
    CliError, Format,
    client::{Client, Error, Event, Instance, Registration},
    config::change::join_names,
    connection::Access,
    fetch::{Request, execute, fetch, parse},
    output::{Table, or_dash, print_chunk, printable, report, show, stream_item, time_of_day},
    stop::StopSignal,
};

#[derive(Subcommand)]
pub(super) enum Service {
    /// List registered instances; `gogate backends` also shows fixed and discovered endpoints
    List {
        /// Only instances of this service
        name: Option<String>,
        /// Only instances with this tag
        #[arg(long)]
        tag: Option<String>,
        /// Only instances whose id, service or address contains this text (case-insensitive)
        #[arg(long, value_name = "TEXT")]
        search: Option<String>,
        /// Maximum number of instances to list
        #[arg(long, value_name = "NUMBER")]
        limit: Option<usize>,
        /// List the instances after this id, the last id of the previous page
        #[arg(long, value_name = "ID")]
        after: Option<String>,
        /// Read the node's local, possibly stale state without contacting the leader
        #[arg(long)]
        stale: bool,
    },
    /// Show one instance
    Get {
        /// Instance id
        id: String,
        /// Read the node's local, possibly stale state without contacting the leader
        #[arg(long)]
        stale: bool,
    },
    /// Register an instance, or replace the one with the same id
    #[command(visible_alias = "create")]
    Register(Register),
    /// Replace a service's instance set in one step; individually registered instances stay
    Replace {
        /// Name of the service
        name: String,
        /// Addresses of all instances of the new set
        #[arg(value_name = "HOST:PORT", required_unless_present = "empty")]
        addresses: Vec<String>,
        /// Remove all instances of the set
        #[arg(long, conflicts_with = "addresses")]
        empty: bool,
    },
    /// Remove an instance
    #[command(visible_alias = "delete")]
    Deregister {
        /// Instance id
        id: String,
        /// Proceed only if the instance still has this epoch, that is, it has not been registered again
        #[arg(long)]
        epoch: Option<u64>,
        /// Then wait until the instance has finished its requests, for at most this long [default: 5m]
        #[arg(long, value_name = "DURATION", num_args = 0..=1, default_missing_value = "5m", value_parser = wait::parse_timeout)]
        wait: Option<Duration>,
    },
    /// Wait until a new instance is healthy, or a disabled one has finished its requests
    Wait(wait::Wait),
    /// Send a heartbeat for an instance
    Heartbeat {
        /// Instance id
        id: String,
        /// Proceed only if the instance still has this epoch, that is, it has not been registered again
        #[arg(long)]
        epoch: Option<u64>,
    },
    /// Stop sending new requests to an instance, for example for maintenance; it stays registered
    Disable {
        /// Instance id; the instance stays disabled even if it registers again
        id: String,
        /// How long to disable the instance [default: until `gogate service enable`]
        #[arg(long, value_name = "DURATION")]
        r#for: Option<String>,
    },
    /// Resume sending requests to a disabled instance
    Enable {
        /// Instance id
        id: String,
    },
    /// Print changes as they happen, failing over to another node if necessary
    Watch {
        /// Only changes of this service
        name: Option<String>,
    },
}

#[derive(Args)]
pub(super) struct Register {
    /// Name of the service
    #[arg(long)]
    name: String,
    /// Address of the instance
    #[arg(long, value_name = "HOST:PORT")]
    address: String,
    /// Cluster-wide unique id; reusing an id replaces that instance [default: NAME-ADDRESS]
    #[arg(long)]
    id: Option<String>,
    /// Keep running and send heartbeats; deregister the instance on exit
    #[arg(long)]
    keep: bool,
    /// Time without a heartbeat after which the instance expires; 0s disables expiry
    #[arg(long, default_value = "30s")]
    ttl: String,
    /// Weight for load balancing
    #[arg(long, default_value_t = 1)]
    weight: u32,
    /// Tag; can be repeated
    #[arg(long)]
    tag: Vec<String>,
    /// Metadata; can be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    meta: Vec<String>,
    /// The zone in which the instance runs, for services with `prefer_zone`
    #[arg(long, value_name = "NAME", value_parser = parse_zone)]
    zone: Option<String>,
}

/// A description of the state of each failing endpoint, by service name and address.
type FailingEndpoints = BTreeMap<(String, String), String>;

impl Service {
    pub(super) fn access(&self) -> Access {
        match self {
            Self::List { .. } | Self::Get { .. } | Self::Wait(_) | Self::Watch { .. } => Access::Read,
            _ => Access::Change,
        }
    }

    pub(super) async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        match self {
            Self::List { name, tag, search, limit, after, stale } => {
                let is_page = limit.is_some() || after.is_some();
                let (service, is_complete) = (name.clone(), !is_page && tag.is_none() && search.is_none());
                let call = Request::new(operations::services::LIST, [])
                    .optional("name", name)
                    .optional("tag", tag)
                    .optional("search", search)
                    .optional("limit", limit)
                    .optional("after", after)
                    .query("stale", stale);
                let (instances, value) = fetch(client, &call).await?;
                let mut rows: Vec<_> = instances.iter().collect();
                // Keep a page in the server's order, because its last row is the cursor for the next page.
                if !is_page {
                    rows.sort_by_key(|instance| instance.expires_in_ms.unwrap_or(u64::MAX));
                }
                let backends = backends_for_table(client, output).await;
                show(output, &value, || instances_table(rows, &failing_endpoints(&backends)))?;
                if is_complete {
                    point_to_other_endpoints(&backends, service.as_deref());
                }
                if let Some(last) = instances.last().filter(|_| limit == Some(instances.len())) {
                    eprintln!("more may follow: add --after {}", last.id);
                }
                Ok(())
            }
            Self::Get { id, stale } => {
                let call = Request::new(operations::services::GET, [&id]).query("stale", stale);
                let (instance, value) = fetch(client, &call).await?;
                let failures = failing_endpoints(&backends_for_table(client, output).await);
                print_warning(&instance);
                show(output, &value, || instances_table([&instance], &failures))
            }
            Self::Disable { id, r#for: lasts } => {
                let body = json!(api::Disabled { r#for: lasts.clone() });
                let call = Request::new(operations::services::DISABLE, [&id]).json(&body).once();
                execute(client, &call).await?;
                point_to_namesakes(client, &id).await;
                let until = lasts.map_or("until it is enabled".to_owned(), |lasts| format!("for {lasts}"));
                report(
                    output,
                    &json!({ "id": id, "disabled": true }),
                    &format!("{id} gets no new requests {until}\n"),
                )
            }
            Self::Enable { id } => {
                execute(client, &Request::new(operations::services::ENABLE, [&id]).once()).await?;
                report(output, &json!({ "id": id, "disabled": false }), &format!("{id} is enabled\n"))
            }
            Self::Watch { name } => print_watch_events(client, output, name.as_deref()).await,
            Self::Register(register) if register.keep => {
                keep_registered(client, output, register.into_instance()?).await
            }
            Self::Register(register) => {
                let value = client.call(&register.into_instance()?.registration()).await?.json()?;
                let instance: api::Instance<'_> = parse(&value)?;
                print_warning(&instance);
                show(output, &value, || instances_table([&instance], &FailingEndpoints::new()))
            }
            Self::Replace { name, addresses, empty: _ } => {
                replace_set(client, output, &name, addresses).await
            }
            Self::Wait(wait) => wait.run(client, output).await,
            Self::Deregister { id, epoch, wait: Some(timeout) } => {
                let (instance, _) = fetch(client, &Request::new(operations::services::GET, [&id]))
                    .await
                    .map_err(deregistration_error)?;
                execute(client, &call_with_epoch(operations::services::DEREGISTER, &id, epoch).once())
                    .await?;
                wait::until_drained(client, output, &instance, timeout).await
            }
            Self::Deregister { id, epoch, wait: None } => {
                let call = call_with_epoch(operations::services::DEREGISTER, &id, epoch).once();
                execute(client, &call).await.map_err(deregistration_error)?;
                report(output, &json!({ "id": id, "deleted": true }), &format!("{id} is deregistered\n"))
            }
            Self::Heartbeat { id, epoch } => {
                let call = call_with_epoch(operations::services::HEARTBEAT, &id, epoch);
                let (heartbeat, value) = fetch(client, &call.repeatable()).await?;
                show(output, &value, || {
                    let mut table = Table::new(&["EPOCH", "EXPIRES_IN_MS"]);
                    table.row([heartbeat.epoch.to_string(), or_dash(&heartbeat.expires_in_ms)]);
                    table
                })
            }
        }
    }
}

/// Names the instances that other machines have registered with the Consul ID `id`, because the user may have meant one of them.
async fn point_to_namesakes(client: &Client, id: &str) {
    let prefix = format!("{id}@");
    let call = Request::new(operations::services::LIST, []).query("search", &prefix);
    let Ok((instances, _)) = fetch(client, &call).await else { return };
    let others: Vec<&str> =
        instances.iter().map(|other| &*other.id).filter(|other| other.starts_with(&prefix)).collect();
    if !others.is_empty() {
        eprintln!(
            "note: these instances have a similar id and are not affected: {}",
            printable(&join_names(&others))
        );
    }
}

/// Completes the error for an unknown id, because `service delete` is easily mistaken for a change of the document.
fn deregistration_error(error: Error) -> CliError {
    match error {
        Error::Refused { status: 404, detail, .. } => CliError::Failed(format!(
            "{detail}\n`gogate service list` shows the ids; to remove a service from the gateway document, use `gogate config edit`"
        )),
        other => other.into(),
    }
}

fn parse_zone(name: &str) -> Result<String, &'static str> {
    gogate_config::check_name(name).map(|()| name.to_owned())
}

impl Register {
    fn into_instance(self) -> Result<Instance, CliError> {
        let Self { name, address, id, ttl, weight, tag, meta, zone, keep: _ } = self;
        let mut instance = Instance { weight, tags: tag, ..Instance::new(name, address) };
        instance.id = id.unwrap_or(instance.id);
        instance.ttl = gogate_config::parse_duration(&ttl).map_err(|_| {
            CliError::Usage(format!("--ttl {ttl} is not a duration: use a value such as 30s"))
        })?;
        for pair in meta {
            let Some((key, value)) = pair.split_once('=') else {
                return Err(CliError::Usage(format!("--meta takes KEY=VALUE, not `{pair}`")));
            };
            instance.metadata.insert(key.to_owned(), value.to_owned());
        }
        let Some(zone) = zone else { return Ok(instance) };
        if instance.metadata.get("zone").is_some_and(|other| *other != zone) {
            return Err(CliError::Usage(
                "--zone and --meta zone=… name different zones: remove one of them".into(),
            ));
        }
        Ok(instance.with_zone(zone))
    }
}

async fn replace_set(
    client: &Client,
    output: Format,
    name: &str,
    addresses: Vec<String>,
) -> Result<(), CliError> {
    let members =
        addresses.into_iter().map(|address| api::SetMember { address, ..api::SetMember::default() });
    let body = json!(api::InstanceSet { instances: members.collect() });
    let call = Request::new(operations::services::REPLACE_SET, [name]).json(&body).once();
    let (result, value) = fetch(client, &call).await?;
    show(output, &value, || {
        let mut table = Table::new(&["REGISTERED", "REMOVED"]);
        table.row([result.registered.to_string(), result.removed.to_string()]);
        table
    })
}

/// Builds a call for an instance, conditional on its registration `epoch` if given.
fn call_with_epoch<R>(operation: Operation<R, 1>, id: &str, epoch: Option<u64>) -> Request<R> {
    let call = Request::new(operation, [id]);
    match epoch {
        Some(epoch) => call.json(&json!({ "epoch": epoch })),
        None => call,
    }
}

/// Keeps `instance` registered until a stop signal arrives. The nodes need not be running yet.
async fn keep_registered(client: &Client, output: Format, instance: Instance) -> Result<(), CliError> {
    let mut stop = StopSignal::listen()?;
    let mut registration = client.keep_registered(instance);
    let id = registration.instance().id.clone();
    tokio::select! {
        first = wait_for_first_registration(&mut registration) => first?,
        () = stop.received() => return Ok(registration.close().await?),
    }
    eprintln!("{id} is registered; it is deregistered when this command ends");
    report(output, &json!({ "id": id, "registered": true }), "")?;
    let warn = async {
        if let Ok((instance, _)) = fetch(client, &Request::new(operations::services::GET, [&id])).await {
            print_warning(&instance);
        }
    };
    tokio::select! {
        ((), ()) = async { tokio::join!(warn, report_changes(&mut registration)) } => {}
        () = stop.received() => {}
    }
    Ok(registration.close().await?)
}

/// Waits for the first successful registration. A 4xx response is fatal, because retrying cannot fix it.
async fn wait_for_first_registration(registration: &mut Registration) -> Result<(), Error> {
    loop {
        match registration.changed().await {
            Err(error @ Error::Refused { status: 400..=499, .. }) => return Err(error),
            Err(error) => {
                eprintln!("{} is not registered yet: {error}; retrying", registration.instance().id);
            }
            Ok(()) => return Ok(()),
        }
    }
}

/// Prints a message whenever the registration is lost or restored. Never returns.
pub(super) async fn report_changes(registration: &mut Registration) {
    loop {
        until_registered(registration).await;
    }
}

/// Prints registration errors until the next successful registration.
pub(super) async fn until_registered(registration: &mut Registration) {
    while let Err(error) = registration.changed().await {
        let id = &registration.instance().id;
        eprintln!("{id} is not registered, or about to expire: {error}; retrying");
    }
    eprintln!("{} is registered", registration.instance().id);
}

/// Prints registry events until stdout is closed.
async fn print_watch_events(client: &Client, output: Format, name: Option<&str>) -> Result<(), CliError> {
    let mut watch = client.watch(name).await?;
    loop {
        let event = watch.next().await?;
        let text = stream_item(output, &json!(event), || format_event(&event, &time_of_day()));
        if !print_chunk(&text)? {
            return Ok(());
        }
    }
}

/// Formats an event as human-readable lines with the time of receipt, the event type and the instance.
fn format_event(event: &Event, time: &str) -> String {
    let line = |what: &str, instance: &Instance| {
        let Instance { id, name, address, .. } = instance;
        let (id, name, address) = (printable(id), printable(name), printable(address));
        format!("{time}  {what:<12}  {id:<28}  {name:<16}  {address}\n")
    };
    match event {
        Event::Snapshot { index, instances, .. } => {
            let count = instances.len();
            let mut text = format!("{time}  {:<12}  instances: {count}, index: {index}\n", "snapshot");
            text.extend(instances.iter().map(|instance| line("present", instance)));
            text
        }
        Event::Registered { instance, .. } => line("registered", instance),
        Event::Updated { instance, .. } => line("updated", instance),
        Event::Deregistered { instance, .. } => line("deregistered", instance),
        Event::Expired { instance, .. } => line("expired", instance),
        Event::Config { version, .. } => format!("{time}  {:<12}  version {version}\n", "config"),
    }
}

fn print_warning(instance: &api::Instance<'_>) {
    if let Some(warning) = &instance.warning {
        eprintln!("warning: {}", printable(warning));
    }
}

/// Returns the endpoints of all services with their health, which the registry does not know. Only a table needs them.
async fn backends_for_table(client: &Client, output: Format) -> Vec<api::Service> {
    if output != Format::Table {
        return Vec::new();
    }
    let Ok((backends, _)) = fetch(client, &Request::new(operations::backends::LIST, [])).await else {
        eprintln!("warning: the results of health checks are not available");
        return Vec::new();
    };
    backends.services
}

/// Names the services that have fixed or discovered endpoints, because the list would suggest that they have none.
fn point_to_other_endpoints(backends: &[api::Service], only: Option<&str>) {
    let has_others =
        |service: &&api::Service| service.endpoints.iter().any(|endpoint| endpoint.source != "registered");
    let services = backends.iter().filter(|service| only.is_none_or(|name| name == service.name));
    let names: Vec<&str> = services.filter(has_others).map(|service| service.name.as_str()).collect();
    if !names.is_empty() {
        eprintln!(
            "note: only registered instances are listed; `gogate backends` shows the fixed or discovered endpoints of {}",
            printable(&join_names(&names))
        );
    }
}

fn failing_endpoints(backends: &[api::Service]) -> FailingEndpoints {
    let mut failing = FailingEndpoints::new();
    for service in backends {
        for endpoint in service.endpoints.iter().filter(|endpoint| endpoint.is_failing()) {
            let nodes = endpoint.nodes.iter().filter(|(_, state)| state.is_failing());
            let nodes: Vec<&str> = nodes.map(|(node, _)| node.as_str()).collect();
            let state = if nodes.len() == endpoint.nodes.len() {
                "unhealthy".to_owned()
            } else {
                format!("unhealthy on {}", nodes.join(","))
            };
            failing.insert((service.name.clone(), endpoint.address.clone()), state);
        }
    }
    failing
}

fn instances_table<'a>(
    instances: impl IntoIterator<Item = &'a api::Instance<'a>>,
    failing: &FailingEndpoints,
) -> Table {
    let mut table = Table::new(&[
        "ID",
        "SERVICE",
        "ADDRESS",
        "WEIGHT",
        "TTL",
        "EXPIRES_IN",
        "TAGS",
        "STATE",
        "EXPIRES_IN_MS",
    ]);
    for instance in instances {
        let api::Instance { id, name, address, weight, ttl, tags, expires_in_ms, held_back, .. } = instance;
        let [id, name, address] = [id, name, address].map(ToString::to_string);
        let (weight, left) =
            (weight.to_string(), or_dash(&expires_in_ms.map(|ms| format!("{} s", ms / 1000))));
        let state = match held_back {
            None => {
                failing.get(&(name.clone(), address.clone())).map_or("serving", String::as_str).to_owned()
            }
            Some(api::HeldBack { reason, until: None }) => reason.clone(),
            Some(api::HeldBack { reason, until: Some(until) }) => format!("{reason} until {until}"),
        };
        table.row([
            id,
            name,
            address,
            weight,
            ttl.clone(),
            left,
            tags.join(","),
            state,
            or_dash(expires_in_ms),
        ]);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watch_lines_escape_control_and_bidirectional_characters() {
        let instance = Instance::new("a\u{202e}", "b\u{1b}");
        let line = format_event(&Event::Registered { index: 1, instance }, "12:00:00Z");
        let columns: Vec<_> = line.split_whitespace().collect();
        assert_eq!(columns, ["12:00:00Z", "registered", r"a\u{202e}-b\u{1b}", r"a\u{202e}", r"b\u{1b}"]);
    }
}
