//! `gogate cache`: purges the response cache.

use std::time::Duration;

use clap::{Args, Subcommand};
use gogate_api::{self as api, internal as operations};
use serde_json::json;

use super::{
    CliError, Format,
    client::Client,
    fetch::{Request, fetch},
    output::report,
};

/// Client timeout for a purge. It exceeds the time for which a node waits for the commit and for other nodes.
const PURGE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Subcommand)]
pub(super) enum Cache {
    /// Remove cached responses on all nodes
    #[command(visible_alias = "delete")]
    Purge(Selection),
}

#[derive(Args)]
#[group(required = true, multiple = false)]
pub(super) struct Selection {
    /// One absolute URL, with its query
    #[arg(long)]
    url: Option<String>,
    /// All URLs that begin with this, such as `https://example.com/blog/`
    #[arg(long)]
    prefix: Option<String>,
    /// All responses with this tag in Cache-Tag or Surrogate-Key
    #[arg(long)]
    tag: Option<String>,
    /// All responses of all routes
    #[arg(long)]
    all: bool,
}

impl Cache {
    pub(super) async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        let Self::Purge(Selection { url, prefix, tag, all }) = self;
        let selection = api::CachePurge { url, prefix, tag, all: all.then_some(true) };
        let call = Request::new(operations::cache::PURGE, []).json(&json!(selection)).repeatable();
        let (api::CachePurgeResult { unreached }, value) =
            fetch(&client.with_timeout(PURGE_TIMEOUT), &call).await?;
        let text =
            if unreached.is_empty() { "purged on all nodes\n" } else { "purged on all reachable nodes\n" };
        report(output, &value, text)
    }
}
