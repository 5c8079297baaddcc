//! `gogate site`: publishes, lists, rolls back and deletes static sites.

mod directory;
mod progress;

use std::{collections::BTreeSet, path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use gogate_api as api;
use gogate_site::pack::PackEncoder;
use http::{Method, header};
use serde_json::{Value, json};

use self::{
    directory::LocalFile,
    progress::{ProgressBar, format_size},
};
use super::{
    CliError, Format,
    client::{Call, Client, Error, encode},
    fetch::fetch,
    output::{Table, show},
};

/// The client waits longer than the node, so that it receives the node's error.
const SERVER_TIMEOUT: &str = "60s";
const CLIENT_TIMEOUT: Duration = Duration::from_secs(75);

/// A publication is repeated if a node fails, or if the nodes need more time to copy the files.
const ATTEMPTS_MAX: u32 = 5;
const RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Subcommand)]
pub(super) enum Site {
    /// Upload a directory, and switch all nodes to it
    Publish(Publish),
    /// List the sites, or the versions of one site
    List {
        /// The site whose versions are listed
        name: Option<String>,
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

#[derive(Args)]
pub(super) struct Publish {
    /// The built site. Dot files are skipped, except for .well-known
    dir: PathBuf,
    /// The name by which routes refer to the site
    #[arg(long)]
    name: String,
    /// The part whose tokens may publish and serve the site [default: its present part, or the token's]
    #[arg(long)]
    part: Option<String>,
}

fn site_path(name: &str, action: &str) -> String {
    format!("/v1/sites/{}{action}?timeout={SERVER_TIMEOUT}", encode(name))
}

impl Site {
    pub(super) async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        let patient_client = client.with_timeout(CLIENT_TIMEOUT);
        let (site, value) = match self {
            Self::Publish(publish) => publish.run(&patient_client).await?,
            Self::List { name } => return list(client, output, name.as_deref()).await,
            Self::Rollback { name, to } => {
                let version = to.map(|to| format!("&version={to}")).unwrap_or_default();
                fetch(
                    &patient_client,
                    &Call::new(Method::POST, format!("{}{version}", site_path(&name, "/rollback"))),
                )
                .await?
            }
            Self::Delete { name } => {
                patient_client.call(&Call::new(Method::DELETE, site_path(&name, ""))).await?;
                eprintln!("the site {name} was deleted");
                return Ok(());
            }
        };
        show(output, &value, || versions_table(&[site], false))
    }
}

impl Publish {
    async fn run(self, client: &Client) -> Result<(api::Site, Value), CliError> {
        let files = directory::scan(&self.dir).map_err(CliError::Failed)?;
        let (mut attempts, mut unknown_outcome) = (0, None);
        loop {
            attempts += 1;
            let error = match self.attempt(client, &files).await {
                Ok(published) => return Ok(published),
                Err(error) => error,
            };
            let is_temporary =
                matches!(error, Error::Unknown(_) | Error::Refused { status: 412 | 429 | 503, .. });
            if !is_temporary || attempts == ATTEMPTS_MAX {
                return Err(CliError::from(unknown_outcome.unwrap_or(error)));
            }
            eprintln!("retrying after an error: {error}");
            if matches!(error, Error::Unknown(_)) {
                unknown_outcome = Some(error);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn attempt(&self, client: &Client, files: &[LocalFile]) -> Result<(api::Site, Value), Error> {
        let manifest = json!(api::SiteManifest { files: files.iter().map(LocalFile::to_api).collect() });
        let part = self.part.as_ref().map(|part| format!("&part={}", encode(part))).unwrap_or_default();
        let call = |method, action| {
            Call::new(method, format!("{}{part}", site_path(&self.name, action))).json(&manifest).repeatable()
        };
        let (api::MissingContents { missing }, _) = fetch(client, &call(Method::POST, "/missing")).await?;
        let mut missing = BTreeSet::from_iter(missing);
        let new: Vec<_> =
            files.iter().filter(|file| missing.remove(&file.content.hash.to_string())).collect();
        let size = new.iter().map(|file| file.content.size).sum();
        eprintln!("uploading {} of {} files, {}", new.len(), files.len(), format_size(size));
        if !new.is_empty() {
            self.upload(client, &new).await?;
        }
        fetch(client, &call(Method::PUT, "")).await
    }

    async fn upload(&self, client: &Client, files: &[&LocalFile]) -> Result<(), Error> {
        let pack = PackEncoder::new(files.iter().map(|file| (file.content, file.source.clone())), 0);
        let mut progress = ProgressBar::new(pack.bytes_left());
        let mut call = Call::new(Method::POST, site_path(&self.name, "/contents"));
        call.headers.push((header::CONTENT_TYPE, "application/octet-stream".into()));
        let chunks =
            pack.inspect(|chunk| progress.advance(chunk.as_ref().map_or(0, |chunk| chunk.len() as u64)));
        match client.upload(&call, chunks).await {
            // An upload alone never changes the site, so its failure is a temporary refusal.
            Err(Error::Unknown(detail)) => Err(Error::Refused { status: 503, kind: String::new(), detail }),
            result => result.map(drop),
        }
    }
}

async fn list(client: &Client, output: Format, name: Option<&str>) -> Result<(), CliError> {
    let (sites, value) = fetch::<Vec<api::Site>>(client, &Call::get("/v1/sites")).await?;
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
        for api::SiteVersion { version, files, size, at, by } in site.versions.iter().cloned() {
            let version = match (version == site.version, has_all_versions) {
                (false, false) => continue,
                (true, true) => format!("{version} (current)"),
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
