//! `gogate failures`: lists recent failed or rejected requests from all nodes.

use clap::Args;
use gogate_api::{self as api, internal as operations};

use super::{
    CliError, Format,
    client::Client,
    fetch::{Request, fetch},
    output::{Table, or_dash, printable, show, text_or_dash},
};

/// Filters for the list of failed requests.
#[derive(Debug, Args)]
pub(super) struct Failures {
    /// Show only the request with this id, which clients receive in `X-Request-ID`
    id: Option<String>,
    /// Show only requests with this status code
    #[arg(long)]
    status: Option<u16>,
    /// Show only requests handled by this node
    #[arg(long)]
    node: Option<String>,
    /// Show only requests for this route
    #[arg(long)]
    route: Option<String>,
    /// Show only requests for this service
    #[arg(long)]
    service: Option<String>,
    /// Maximum number of requests to show, newest first
    #[arg(long, default_value_t = 50)]
    limit: u16,
}

impl Failures {
    pub(super) async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        let call = Request::new(operations::traffic::FAILURES, [])
            .query("limit", self.limit)
            .optional("id", self.id.as_ref())
            .optional("status", self.status)
            .optional("node", self.node.as_ref())
            .optional("route", self.route.as_ref())
            .optional("service", self.service.as_ref());
        let (response, value) = fetch(client, &call).await?;
        show(output, &value, || failures_table(&response))?;
        if response.failures.is_empty() {
            let is_filtered = self.status.is_some()
                || [&self.id, &self.node, &self.route, &self.service].iter().any(|filter| filter.is_some());
            eprintln!(
                "{}",
                if is_filtered {
                    "no such request among the recent failures"
                } else {
                    "no request has failed recently"
                }
            );
        }
        if !response.missing.is_empty() {
            eprintln!(
                "no response from {}: their failed requests are not shown",
                printable(&response.missing.join(", "))
            );
        }
        Ok(())
    }
}

fn failures_table(response: &api::Failures) -> Table {
    let mut table = Table::new(&[
        "AT",
        "NODE",
        "STATUS",
        "REASON",
        "REQUEST",
        "ROUTE",
        "SERVICE",
        "ENDPOINT",
        "CLIENT",
        "REQUEST ID",
    ]);
    for failure in &response.failures {
        let request =
            [&failure.method, &failure.path].into_iter().flatten().cloned().collect::<Vec<_>>().join(" ");
        table.row([
            failure.at.clone(),
            failure.node.clone(),
            failure.status.to_string(),
            text_or_dash(&failure.reason),
            if request.is_empty() { "-".into() } else { request },
            or_dash(&failure.route),
            or_dash(&failure.service),
            or_dash(&failure.endpoint),
            text_or_dash(&failure.client),
            text_or_dash(&failure.request_id),
        ]);
    }
    table
}
