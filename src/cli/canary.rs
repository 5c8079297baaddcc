//! `gogate canary`: shows the canaries, and overrules the cluster's judgement.

use clap::Subcommand;
use gogate_api as api;
use http::Method;

use super::{
    CliError, Format,
    client::{Call, Client, encode},
    fetch::fetch,
    output::{Table, show},
};

#[derive(Subcommand)]
pub(super) enum Canary {
    /// List the canaries with their progress
    List,
    /// Send all requests of a route to its canary
    Promote {
        /// Name of the route
        route: String,
    },
    /// Send all requests of a route to its stable service
    Abort {
        /// Name of the route
        route: String,
    },
    /// Start a route's canary again at its first step
    Retry {
        /// Name of the route
        route: String,
    },
}

impl Canary {
    pub(super) async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        let (route, action) = match self {
            Self::List => {
                let (canaries, json) = fetch(client, &Call::get("/v1/canaries")).await?;
                return show(output, &json, || table(canaries));
            }
            Self::Promote { route } => (route, "promote"),
            Self::Abort { route } => (route, "abort"),
            Self::Retry { route } => (route, "retry"),
        };
        let call = Call::new(Method::POST, format!("/v1/canaries/{}/{action}", encode(&route))).once();
        let (canary, json) = fetch(client, &call).await?;
        show(output, &json, || table(vec![canary]))
    }
}

fn table(canaries: Vec<api::Canary>) -> Table {
    let mut table = Table::new(&["ROUTE", "STABLE", "CANARY", "STATE", "SHARE", "REASON"]);
    for api::Canary { route, stable_service, service, state, percent, reason, .. } in canaries {
        table.row([route, stable_service, service, state, format!("{percent}%"), reason]);
    }
    table
}
