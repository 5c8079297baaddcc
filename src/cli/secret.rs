//! `gogate secret`: manages the secrets that the cluster stores for `${secret:NAME}`.

use std::{
    io::{self, IsTerminal},
    path::PathBuf,
    time::Duration,
};

use clap::Subcommand;
use gogate_api as api;
use http::Method;

use super::{
    CliError, Format,
    client::{Call, Client, encode},
    fetch::fetch,
    output::{Table, or_dash, print, printable, show, text_or_dash},
};

/// A node responds only when all nodes have compiled the document with the new value.
const SET_TIMEOUT: Duration = Duration::from_secs(25);

#[derive(Subcommand)]
pub(super) enum Secret {
    /// Store or rotate a secret, read from standard input; returns when every live node uses the value
    Set {
        /// Name by which the document refers to it, as in `${secret:NAME}`
        name: String,
        /// Read the value from this file
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
        /// Let the tokens of this part use the secret; '' withdraws that [default: as before]
        #[arg(long, value_name = "PART")]
        part: Option<String>,
    },
    /// List the secrets and where they are used, without their values
    List,
    /// Delete a secret that the document no longer uses
    Delete {
        /// Name of the secret
        name: String,
    },
}

impl Secret {
    pub(super) async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        match self {
            Self::Set { name, file, part } => {
                let query = part.map(|part| format!("?part={}", encode(&part))).unwrap_or_default();
                let mut call = Call::new(Method::PUT, format!("/v1/secrets/{}{query}", encode(&name)));
                call.body = read_value(file)?.into();
                let (secret, json) =
                    fetch::<api::StoredSecret>(&client.with_timeout(SET_TIMEOUT), &call).await?;
                show(output, &json, || table(vec![secret]))
            }
            Self::List => {
                let (secrets, json) = fetch(client, &Call::get("/v1/secrets")).await?;
                show(output, &json, || table(secrets))
            }
            Self::Delete { name } => {
                client.call(&Call::new(Method::DELETE, format!("/v1/secrets/{}", encode(&name)))).await?;
                if output == Format::Table {
                    print(&format!("deleted {}\n", printable(&name)))
                } else {
                    Ok(())
                }
            }
        }
    }
}

fn read_value(file: Option<PathBuf>) -> Result<String, CliError> {
    if file.is_none() && io::stdin().is_terminal() {
        eprintln!(
            "Enter the value, then press Enter and Ctrl-D. To keep it off the screen, use a pipe or --file."
        );
    }
    let source = file.as_ref().map_or_else(|| "standard input".to_owned(), |file| file.display().to_string());
    gogate_config::read_argument(&file.unwrap_or_else(|| "-".into()))
        .and_then(|text| gogate_config::references::parse_secret_value(text.as_bytes()))
        .map(|secret| secret.0)
        .map_err(|problem| CliError::Failed(problem.in_file(&source)))
}

fn table(secrets: Vec<api::StoredSecret>) -> Table {
    let mut table = Table::new(&["NAME", "VERSION", "UPDATED", "BY", "PART", "USED BY"]);
    for api::StoredSecret { name, version, updated_at, by, part, used_by, .. } in secrets {
        table.row([
            name,
            version.to_string(),
            updated_at,
            by,
            or_dash(&part),
            text_or_dash(&used_by.join(", ")),
        ]);
    }
    table
}
