//! `gogate explain`: where a request would go, and why not elsewhere.

use clap::Args;
use serde_json::Value;

use super::{
    CliError, Format,
    client::{Call, Client, encode},
    output::{Table, cell, print, show},
};

#[derive(Args)]
#[command(override_usage = "gogate explain [OPTIONS] [METHOD] URL")]
pub(super) struct Explain {
    /// The URL, after its method if that is not GET: `http://api.example.com/v1`, `POST http://api.example.com/v1`
    #[arg(value_name = "REQUEST", num_args = 1..=2, required = true)]
    request: Vec<String>,
    /// A header of the request, as in -H 'X-Beta: 1'; `Host` replaces the URL's host
    #[arg(short = 'H', long = "header", value_name = "NAME: VALUE")]
    headers: Vec<String>,
    /// The listener that it comes to [default: the one at the URL's port]
    #[arg(long, value_name = "NAME")]
    listener: Option<String>,
    /// Another version of the gateway document than the one that runs
    #[arg(long, value_name = "N")]
    version: Option<u64>,
}

// === impl Explain ===

impl Explain {
    pub(super) async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        let mut query = Vec::new();
        let mut add = |name: &str, value: &str| query.push(format!("{name}={}", encode(value)));
        match &self.request[..] {
            [method, url] => {
                add("method", &method.to_uppercase());
                add("url", url);
            }
            request => request.iter().for_each(|url| add("url", url)),
        }
        self.headers.iter().for_each(|header| add("header", header));
        self.listener.iter().for_each(|listener| add("listener", listener));
        self.version.iter().for_each(|version| add("version", &version.to_string()));
        let path = format!("/v1/explain?{}", query.join("&"));
        let explained = client.call(&Call::get(path)).await?.json()?;
        show(output, &explained, || outcome(&explained))?;
        let rejected = explained["rejected"].as_array().map_or(&[][..], Vec::as_slice);
        if output != Format::Table || rejected.is_empty() {
            return Ok(());
        }
        print("\n")?;
        show(output, &explained, || others(rejected))
    }
}

/// The way of the request, as far as it goes.
fn outcome(explained: &Value) -> Table {
    let list = |key: &str, item: &dyn Fn(&Value) -> String| {
        explained[key].as_array().into_iter().flatten().map(item).collect::<Vec<_>>().join(", ")
    };
    let text = |key: &str| explained[key].as_str().unwrap_or_default().to_owned();
    let service = match text("service") {
        none if none.is_empty() => list("split", &|share| {
            format!("{} {}%", cell(&share["service"]), share["percent"].as_f64().unwrap_or_default())
        }),
        service => service,
    };
    let mut table = Table::new(&["STEP", "RESULT"]);
    for (step, result) in [
        ("listener", format!("{} ({})", text("listener"), text("address"))),
        ("route", text("route")),
        ("policies", list("steps", &step)),
        ("of listener", list("listener_policies", &cell)),
        ("without", list("without", &cell)),
        ("service", service),
        ("path", text("path")),
        ("response", response(&explained["response"])),
    ] {
        if !result.is_empty() {
            table.row([step.into(), result]);
        }
    }
    table
}

/// `login.jwt`, or `inside.any_of(office | login)`.
fn step(step: &Value) -> String {
    let members: Vec<String> = step["members"].as_array().into_iter().flatten().map(cell).collect();
    let members = if members.is_empty() { String::new() } else { format!("({})", members.join(" | ")) };
    format!("{}.{}{members}", cell(&step["policy"]), cell(&step["kind"]))
}

/// What the gateway responds itself; empty: a service responds.
fn response(response: &Value) -> String {
    let Some(status) = response["status"].as_u64() else { return String::new() };
    let mut text = format!("{status}: {}", cell(&response["detail"]));
    for (key, word) in [("allow", "allowed"), ("location", "to")] {
        if let Some(value) = response[key].as_str() {
            text.push_str(&format!(" ({word}: {value})"));
        }
    }
    text
}

fn others(rejected: &[Value]) -> Table {
    let mut table = Table::new(&["NOT TAKEN BY", "BECAUSE"]);
    for route in rejected {
        table.row([cell(&route["route"]), cell(&route["because"])]);
    }
    table
}
