//! `gogate certificate`: the certificates of the gateway document and their state on each node.

use std::{path::PathBuf, time::Duration};

use clap::Subcommand;
use http::Method;
use serde_json::Value;

use super::{
    CliError, Format, certificate_import,
    client::{Call, Client, encode},
    output::{Table, cell, print, show},
};

/// Longer than a node waits for a renewal.
const RENEW_TIMEOUT: Duration = Duration::from_secs(70);

#[derive(Subcommand)]
pub(super) enum Certificate {
    /// List all certificates, and on which nodes there is a problem
    List,
    /// Show one certificate, node by node
    Get {
        /// Its name in the document
        name: String,
    },
    /// Order a certificate anew, and wait until every node serves it
    Renew {
        /// Its name in the document
        name: String,
    },
    /// Take over the certificates of Traefik, certbot or Caddy, so that none is ordered anew
    Import {
        /// Traefik's acme.json, certbot's /etc/letsencrypt, or Caddy's data folder
        path: PathBuf,
    },
    /// Print the certificate of the cluster's own CA (`directory: internal`), for clients to trust
    Root,
}

// === impl Certificate ===

impl Certificate {
    pub(super) async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        match self {
            Self::List => {
                let certificates = all(client).await?;
                show(output, &certificates, || list(&certificates))?;
                let failing = certificates.as_array().into_iter().flatten();
                for one in failing.filter(|one| output == Format::Table && one["error"].is_string()) {
                    print(&format!("\n{}: {}\n", cell(&one["name"]), cell(&one["error"])))?;
                }
                Ok(())
            }
            Self::Get { name } => {
                let certificates = all(client).await?;
                let found = certificates.as_array().into_iter().flatten().find(|one| one["name"] == *name);
                let found = found.ok_or_else(|| {
                    CliError::Failed(format!(
                        "the gateway document has no certificate `{name}`: `gogate certificate list` shows those that it has"
                    ))
                })?;
                show_one(output, found)
            }
            Self::Renew { name } => {
                eprintln!("waiting for the CA");
                let call = Call::new(Method::POST, format!("/v1/certificates/{}/renew", encode(&name)));
                show_one(output, &client.with_timeout(RENEW_TIMEOUT).call(&call).await?.json()?)
            }
            Self::Import { path } => certificate_import::run(client, output, &path).await,
            Self::Root => {
                print(&String::from_utf8_lossy(&client.call(&Call::get("/v1/internal-ca")).await?.body))
            }
        }
    }
}

async fn all(client: &Client) -> Result<Value, CliError> {
    Ok(client.call(&Call::get("/v1/certificates")).await?.json()?)
}

fn show_one(output: Format, certificate: &Value) -> Result<(), CliError> {
    if output == Format::Table && certificate["source"] == "acme" {
        let facts = ["domains", "state", "directory", "next_attempt", "error"].into_iter();
        let facts = facts.filter(|key| !certificate[key].is_null());
        let line =
            |key: &str| format!("{:<14}{}\n", format!("{}:", key.replace('_', " ")), cell(&certificate[key]));
        print(&(facts.map(line).collect::<String>() + "\n"))?;
    }
    show(output, certificate, || nodes(certificate))
}

fn list(certificates: &Value) -> Table {
    let mut table = Table::new(&["CERTIFICATE", "DOMAINS", "NOT AFTER", "SOURCE", "STATE", "PROBLEMS ON"]);
    for certificate in certificates.as_array().into_iter().flatten() {
        let nodes = certificate["nodes"].as_object().into_iter().flatten();
        let troubled: Vec<&str> =
            nodes.filter(|(_, node)| node["problem"].is_string()).map(|(name, _)| name.as_str()).collect();
        let [name, domains, not_after, source, state] =
            ["name", "domains", "not_after", "source", "state"].map(|key| cell(&certificate[key]));
        let troubled = if troubled.is_empty() { "-".into() } else { troubled.join(",") };
        table.row([name, domains, not_after, source, state, troubled]);
    }
    table
}

fn nodes(certificate: &Value) -> Table {
    let mut table = Table::new(&["NODE", "NOT AFTER", "PROBLEM"]);
    for (name, node) in certificate["nodes"].as_object().into_iter().flatten() {
        table.row([name.clone(), cell(&node["not_after"]), cell(&node["problem"])]);
    }
    table
}
