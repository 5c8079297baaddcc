//! `gogate explain`: shows how a request would be routed, and why other routes do not match.

use clap::Args;
use gogate_api::{self as api, internal as operations};

use super::{
    CliError, Format,
    client::Client,
    fetch::{Request, fetch},
    output::{Table, print, show},
};

#[derive(Args)]
#[command(override_usage = "gogate explain [OPTIONS] [METHOD] URL")]
pub(super) struct Explain {
    /// Request URL, optionally preceded by a method other than GET: `http://api.example.com/v1`,
    /// `POST http://api.example.com/v1`. A path alone is a request to localhost
    #[arg(value_name = "REQUEST", num_args = 1..=2, required = true)]
    request: Vec<String>,
    /// A header of the request, as in -H 'X-Beta: 1'; `Host` replaces the URL's host
    #[arg(short = 'H', long = "header", value_name = "NAME: VALUE")]
    headers: Vec<String>,
    /// Listener that receives the request [default: the listener on the URL's port]
    #[arg(long, value_name = "NAME")]
    listener: Option<String>,
    /// Version of the gateway document to use [default: the active version]
    #[arg(long, value_name = "N")]
    version: Option<u64>,
}

impl Explain {
    pub(super) async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        let call = Request::new(operations::routes::EXPLAIN, []);
        let call = match &self.request[..] {
            [method, url] => call.query("method", method.to_uppercase()).query("url", complete_url(url)),
            request => request.iter().fold(call, |call, url| call.query("url", complete_url(url))),
        };
        let call = self.headers.iter().fold(call, |call, header| call.query("header", header));
        let call = call.optional("listener", self.listener.as_ref()).optional("version", self.version);
        let (explained, value) = fetch(client, &call).await?;
        show(output, &value, || steps_table(&explained))?;
        let rejected = &explained.rejected;
        if output != Format::Table || rejected.is_empty() {
            return Ok(());
        }
        print("\n")?;
        show(output, &value, || rejected_routes_table(rejected))
    }
}

/// Turns a path such as `/hello` into a URL.
fn complete_url(written: &str) -> String {
    if !written.starts_with('/') {
        return written.to_owned();
    }
    eprintln!("note: assuming the host localhost; write a whole URL for another host");
    format!("http://localhost{written}")
}

/// Builds a table of the processing steps that the request would reach.
fn steps_table(explained: &api::Explanation) -> Table {
    let split = explained.split.iter().map(|share| format!("{} {}%", share.service, share.percent));
    let service = explained.service.clone().unwrap_or_else(|| split.collect::<Vec<_>>().join(", "));
    let mut table = Table::new(&["STEP", "RESULT"]);
    for (step, result) in [
        ("listener", format!("{} ({})", explained.listener, explained.address)),
        ("route", explained.route.clone().unwrap_or_default()),
        ("policies", explained.steps.iter().map(format_policy_step).collect::<Vec<_>>().join(", ")),
        ("of listener", explained.listener_policies.join(", ")),
        ("without", explained.without.join(", ")),
        ("service", service),
        ("path", explained.path.clone().unwrap_or_default()),
        ("response", explained.response.as_ref().map(format_response).unwrap_or_default()),
    ] {
        if !result.is_empty() {
            table.row([step.into(), result]);
        }
    }
    table
}

/// Formats a policy step, such as `login.jwt`, `inside.any_of(office | login)` or `filter.ext_proc(waf, fail_open)`.
fn format_policy_step(step: &api::PolicyStep) -> String {
    let details = match &step.service {
        Some(service) if step.fail_open => format!("({service}, fail_open)"),
        // Scripts may parse the released line of `forward_auth`.
        Some(service) if step.kind != "forward_auth" => format!("({service})"),
        _ if step.members.is_empty() => String::new(),
        _ => format!("({})", step.members.join(" | ")),
    };
    format!("{}.{}{details}", step.policy, step.kind)
}

fn format_response(response: &api::OwnResponse) -> String {
    let mut text = format!("{}: {}", response.status, response.detail);
    for (value, word) in [(&response.allow, "allowed"), (&response.location, "to")] {
        if let Some(value) = value {
            text.push_str(&format!(" ({word}: {value})"));
        }
    }
    text
}

fn rejected_routes_table(rejected: &[api::RejectedRoute]) -> Table {
    let mut table = Table::new(&["NOT TAKEN BY", "BECAUSE"]);
    for route in rejected {
        table.row([route.route.clone(), route.because.clone()]);
    }
    table
}
