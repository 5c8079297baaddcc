//! `gogate certificate account`: lists and imports ACME accounts.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Subcommand;
use gogate_api::{self as api, internal as operations};
use gogate_config::saved_text::without_mark;
use serde_json::{Value, json};

use crate::cli::{
    CliError, Format,
    client::Client,
    fetch::{Request, fetch, find},
    output::{Table, not_found, or_dash, show, text_or_dash},
};

/// Client timeout for an import. It exceeds the node's own timeout, so that the node's error is received.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(70);

#[derive(Subcommand)]
pub(in crate::cli) enum Account {
    /// List the accounts with their URLs
    List,
    /// Show one account
    Get {
        /// URL or thumbprint of the account
        account: String,
    },
    /// Use an existing account for a certificate and all others with the same CA and email address
    #[command(visible_alias = "create")]
    Import {
        /// The account's key: a PEM file, certbot's private_key.json, or Traefik's acme.json
        file: PathBuf,
        /// Certificate name in the gateway document
        #[arg(long, value_name = "NAME")]
        certificate: String,
        /// Certificate resolver whose account to import, if acme.json has several
        #[arg(long, value_name = "NAME")]
        resolver: Option<String>,
    },
}

impl Account {
    pub(super) async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        let (accounts, value): (Vec<api::AcmeAccount>, Value) = match self {
            Self::List => fetch(client, &Request::new(operations::certificates::LIST_ACCOUNTS, [])).await?,
            Self::Get { account } => {
                let all =
                    client.call(&Request::new(operations::certificates::LIST_ACCOUNTS, [])).await?.json()?;
                let (account, value) = find(&all, &["url", "thumbprint"], &account)?
                    .ok_or_else(|| not_found("account", &account, "certificate account list"))?;
                (vec![account], value.clone())
            }
            Self::Import { file, certificate, resolver } => {
                let key = read_key(&file, resolver.as_deref()).map_err(CliError::Failed)?;
                let call = Request::new(operations::certificates::IMPORT_ACCOUNT, [])
                    .json(&json!(api::AcmeAccountKey { certificate, key }))
                    .repeatable();
                let (account, value) = fetch(&client.with_timeout(IMPORT_TIMEOUT), &call).await?;
                (vec![account], value)
            }
        };
        show(output, &value, || {
            let mut table = Table::new(&["DIRECTORY", "ACCOUNT", "EMAIL", "THUMBPRINT"]);
            for account in accounts {
                table.row([
                    account.directory,
                    text_or_dash(&account.url),
                    or_dash(&account.email),
                    account.thumbprint,
                ]);
            }
            table
        })
    }
}

/// Extracts the account key from Traefik's `acme.json`. Any other file is returned as it is.
fn read_key(file: &Path, resolver: Option<&str>) -> Result<String, String> {
    let text = gogate_config::read(file).map_err(|problem| problem.in_file(&file.display().to_string()))?;
    let root: Value = serde_json::from_str(without_mark(&text)).unwrap_or_default();
    if !root.is_object() || root.get("kty").is_some() {
        return Ok(text);
    }
    let resolvers = root
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(name, _)| resolver.is_none_or(|wanted| wanted == name.as_str()));
    let keys: Vec<&str> = resolvers
        .map(|(_, store)| store)
        .chain([&root])
        .filter_map(|store| store["Account"]["PrivateKey"].as_str())
        .collect();
    match keys[..] {
        [key] => Ok(format!("-----BEGIN RSA PRIVATE KEY-----\n{key}\n-----END RSA PRIVATE KEY-----\n")),
        [] => Err(format!("{}: no account key was found: check the file and --resolver", file.display())),
        _ => Err(format!("{}: there are several accounts: select one with --resolver", file.display())),
    }
}
