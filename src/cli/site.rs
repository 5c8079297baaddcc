//! `gogate site`: publishes, lists, rolls back and deletes static sites.

mod directory;
mod progress;
mod publish;
mod rule_files;

use std::time::Duration;

use clap::Subcommand;
use gogate_api::{self as api, internal as operations};
use serde_json::json;

use self::{
    progress::format_size,
    publish::{Publish, site_call},
};
use super::{
    CliError, Format,
    client::Client,
    connection::Access,
    fetch::{Request, execute, fetch},
    output::{Table, report, show},
};

/// The client waits longer than the node, so that it receives the node's error.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(75);

#[derive(Subcommand)]
pub(super) enum Site {
    /// Upload a directory, and switch all nodes to it
    #[command(visible_alias = "create")]
    Publish(Publish),
    /// List the sites, or the versions of one site
    List {
        /// The site whose versions are listed
        name: Option<String>,
    },
    /// Show one site with its versions
    Get {
        /// The name of the site
        name: String,
    },
    /// Return to an earlier version of a site
    Rollback {
        /// The name of the site
        name: String,
        /// The version to return to [default: the version that the current one replaced]
        #[arg(long, value_name = "VERSION")]
        to: Option<u64>,
    },
    /// Delete a site that no route serves, with all of its versions
    Delete {
        /// The name of the site
        name: String,
    },
}

const RETAINED_FILES_NOTE: &str = "note: scripts, styles, media, JSON and text files that only the replaced version has stay available \
    for a day; to withdraw one now, publish an empty file at its path";

impl Site {
    pub(super) fn access(&self) -> Access {
        match self {
            Self::List { .. } | Self::Get { .. } => Access::Read,
            _ => Access::Change,
        }
    }

    pub(super) async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        let patient_client = client.with_timeout(CLIENT_TIMEOUT);
        let (site, value) = match self {
            Self::Publish(publish) => publish.run(&patient_client).await?,
            Self::List { name } => return list(client, output, name.as_deref()).await,
            Self::Get { name } => return list(client, output, Some(&name)).await,
            Self::Rollback { name, to } => {
                let call = site_call(operations::sites::ROLL_BACK, &name).optional("version", to);
                fetch(&patient_client, &call).await.inspect(|_| eprintln!("{RETAINED_FILES_NOTE}"))?
            }
            Self::Delete { name } => {
                execute(&patient_client, &site_call(operations::sites::DELETE, &name)).await?;
                eprintln!("the site {name} was deleted");
                return report(output, &json!({ "name": name, "deleted": true }), "");
            }
        };
        show(output, &value, || versions_table(&[site], false))
    }
}

async fn list(client: &Client, output: Format, name: Option<&str>) -> Result<(), CliError> {
    let (sites, value) = fetch(client, &Request::new(operations::sites::LIST, [])).await?;
    let Some(name) = name else { return show(output, &value, || versions_table(&sites, false)) };
    let index = sites.iter().position(|site| site.name == name);
    let index = index.ok_or_else(|| {
        CliError::Failed(format!("there is no site `{name}`: `gogate site list` shows the sites"))
    })?;
    show(output, &value[index], || versions_table(&sites[index..=index], true))
}

fn versions_table(sites: &[api::Site], has_all_versions: bool) -> Table {
    let mut table = Table::new(&["SITE", "PART", "VERSION", "FILES", "SIZE", "PUBLISHED", "BY"]);
    for site in sites {
        if site.versions.is_empty() {
            table.row([site.name.clone(), site.part.clone(), "-".into()]);
        }
        for api::SiteVersion { version, files, size, at, by, lost } in site.versions.iter().cloned() {
            let version = match (version == site.version, has_all_versions) {
                (false, false) => continue,
                (true, true) => format!("{version} (current)"),
                _ if lost => format!("{version} (lost)"),
                _ => version.to_string(),
            };
            table.row([
                site.name.clone(),
                site.part.clone(),
                version,
                files.to_string(),
                format_size(size),
                at,
                by,
            ]);
        }
    }
    table
}
