//! `gogate certificate`: the certificates of the gateway document and their state on each node.

mod account;
mod export;
mod import;

use std::{path::PathBuf, time::Duration};

use clap::Subcommand;
use gogate_api::{self as api, internal as operations};
use serde_json::{Value, json};

use self::account::Account;
use super::{
    CliError, Format,
    client::Client,
    config::document_entry::{Entry, NewEntry, Section},
    connection::Access,
    fetch::{Request, fetch, parse, text},
    output::{Table, or_dash, print, report, show, text_or_dash},
};

/// Client timeout for a renewal. It exceeds the node's own timeout, so that the node's error is received.
const RENEW_TIMEOUT: Duration = Duration::from_secs(70);

#[derive(Subcommand)]
pub(super) enum Certificate {
    /// List all certificates and the nodes that report a problem with them
    List,
    /// Show one certificate, node by node
    Get {
        /// Certificate name in the gateway document
        name: String,
    },
    /// Add a certificate to the gateway document, or replace the certificate of this name
    Create(NewEntry),
    /// Remove a certificate from the gateway document
    Delete(Entry),
    /// Renew a certificate now, and wait until every node serves the new certificate
    Renew {
        /// Certificate name in the gateway document
        name: String,
    },
    /// Import certificates from Traefik, certbot or Caddy to avoid ordering them again
    Import {
        /// Traefik's acme.json, certbot's /etc/letsencrypt, or Caddy's data directory
        path: PathBuf,
    },
    /// Write an ACME certificate and its private key to fullchain.pem and privkey.pem
    Export {
        /// Certificate name in the gateway document
        name: String,
        /// Directory for the two files, which is created if necessary
        #[arg(long)]
        dir: PathBuf,
    },
    /// Show the cluster's ACME accounts, or import an account
    Account {
        #[command(subcommand)]
        command: Option<Account>,
    },
    /// Print the certificate of the cluster's own CA (`directory: internal`), for clients to trust
    Root,
}

impl Certificate {
    pub(super) fn access(&self) -> Access {
        match self {
            Self::List
            | Self::Get { .. }
            | Self::Export { .. }
            | Self::Root
            | Self::Account { command: None | Some(Account::List | Account::Get { .. }) } => Access::Read,
            Self::Create(entry) => entry.access(),
            Self::Delete(entry) => entry.access(),
            _ => Access::Change,
        }
    }

    pub(super) async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        match self {
            Self::List => {
                let (certificates, value) = fetch_certificates(client).await?;
                show(output, &value, || certificates_table(&certificates))?;
                for one in certificates.iter().filter(|_| output == Format::Table) {
                    if let Some(error) = &one.error {
                        print(&format!("\n{}: {error}\n", one.name))?;
                    }
                }
                Ok(())
            }
            Self::Get { name } => {
                let (certificates, value) = fetch_certificates(client).await?;
                let found = certificates.iter().position(|one| one.name == name);
                let found = found.ok_or_else(|| {
                    CliError::Failed(format!(
                        "no certificate is named `{name}`: `gogate certificate list` shows the names"
                    ))
                })?;
                show_certificate(output, &value[found])
            }
            Self::Create(entry) => entry.create(client, output, Section::Certificates).await,
            Self::Delete(entry) => entry.delete(client, output, Section::Certificates).await,
            Self::Renew { name } => {
                eprintln!("waiting for the CA");
                let call = Request::new(operations::certificates::RENEW, [&name]);
                show_certificate(output, &client.with_timeout(RENEW_TIMEOUT).call(&call).await?.json()?)
            }
            Self::Import { path } => import::run(client, output, &path).await,
            Self::Export { name, dir } => export::run(client, output, &name, &dir).await,
            Self::Account { command } => command.unwrap_or(Account::List).run(client, output).await,
            Self::Root => {
                let pem = text(client, &Request::new(operations::certificates::INTERNAL_CA, [])).await?;
                report(output, &json!({ "certificate": pem }), &pem)
            }
        }
    }
}

async fn fetch_certificates(client: &Client) -> Result<(Vec<api::Certificate>, Value), CliError> {
    Ok(fetch(client, &Request::new(operations::certificates::LIST, [])).await?)
}

fn show_certificate(output: Format, value: &Value) -> Result<(), CliError> {
    let certificate: api::Certificate = parse(value)?;
    if output == Format::Table && certificate.source == "acme" {
        let facts = [
            ("domains:", &Some(certificate.domains.join(","))),
            ("state:", &Some(certificate.state.clone())),
            ("directory:", &certificate.directory),
            ("next attempt:", &certificate.next_attempt),
            ("error:", &certificate.error),
        ];
        let lines = facts.iter().filter_map(|(label, fact)| Some(format!("{label:<14}{}\n", fact.as_ref()?)));
        print(&(lines.collect::<String>() + "\n"))?;
    }
    show(output, value, || node_states_table(&certificate))
}

fn certificates_table(certificates: &[api::Certificate]) -> Table {
    let mut table = Table::new(&["CERTIFICATE", "DOMAINS", "NOT AFTER", "SOURCE", "STATE", "PROBLEMS ON"]);
    for api::Certificate { name, domains, not_after, source, state, nodes, .. } in certificates {
        let troubled: Vec<&str> = nodes
            .iter()
            .filter(|(_, node)| !node.problem.is_empty())
            .map(|(name, _)| name.as_str())
            .collect();
        let [name, source, state, troubled] =
            [name, source, state, &troubled.join(",")].map(|text| text_or_dash(text));
        table.row([name, domains.join(","), or_dash(not_after), source, state, troubled]);
    }
    table
}

fn node_states_table(certificate: &api::Certificate) -> Table {
    let mut table = Table::new(&["NODE", "NOT AFTER", "PROBLEM"]);
    for (name, node) in &certificate.nodes {
        table.row([name.clone(), or_dash(&node.not_after), text_or_dash(&node.problem)]);
    }
    table
}
