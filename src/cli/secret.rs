//! `gogate secret`: manages the secrets that the cluster stores for `${secret:NAME}`.

use std::{
    collections::{BTreeSet, HashMap},
    io::{self, IsTerminal},
    path::PathBuf,
    time::Duration,
};

use clap::Subcommand;
use gogate_api::{self as api, Certificate, internal as operations};
use serde_json::json;

use super::{
    CliError, Format,
    client::Client,
    config::trial::{follow_secret_watch, parse_trial_duration},
    connection::Access,
    fetch::{Request, execute, fetch, find},
    output::{Table, not_found, or_dash, printable, report, show, text_or_dash},
};

/// A node responds only when all nodes have compiled the document with the new value.
const SET_TIMEOUT: Duration = Duration::from_secs(25);

#[derive(Subcommand)]
pub(super) enum Secret {
    /// Store or rotate a secret, read from standard input; returns when every live node uses the value
    #[command(visible_alias = "create")]
    Set {
        /// Name by which the document refers to it, as in `${secret:NAME}`
        name: String,
        /// Read the value from this file
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
        /// Let the tokens of this part use the secret; '' withdraws that [default: as before]
        #[arg(long, value_name = "PART")]
        part: Option<String>,
        /// Compare the errors with those before the rotation for this long; if they rise, undo it and exit with 1
        #[arg(long, value_name = "DURATION", value_parser = parse_trial_duration)]
        watch: Option<Duration>,
    },
    /// Restore the value that the last rotation has replaced, within a day
    Undo {
        /// Name of the secret
        name: String,
    },
    /// List the secrets and where they are used, without their values
    List,
    /// Show one secret and where it is used, without its value
    Get {
        /// Name of the secret
        name: String,
    },
    /// Delete a secret that the document no longer uses
    Delete {
        /// Name of the secret
        name: String,
    },
}

impl Secret {
    pub(super) fn access(&self) -> Access {
        match self {
            Self::List | Self::Get { .. } => Access::Read,
            _ => Access::Change,
        }
    }

    pub(super) async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        match self {
            Self::Set { name, file, part, watch } => {
                let value = read_value(file)?;
                let value_has_certificate = value.contains("-----BEGIN CERTIFICATE-----");
                if value.contains("-----BEGIN X509 CRL") {
                    eprintln!(
                        "warning: gogate ignores the revocation list in this value, so revoked clients are admitted; replace the CA"
                    );
                }
                let call = Request::new(operations::secrets::SET, [&name])
                    .optional("part", part)
                    .optional("watch", watch.map(|time| format!("{}ms", time.as_millis())))
                    .with_body(value);
                let before = if value_has_certificate { list_certificates(client).await } else { Vec::new() };
                let (secret, json) = fetch(&client.with_timeout(SET_TIMEOUT), &call).await?;
                show(output, &json, || table(vec![secret.clone()]))?;
                if !before.is_empty() {
                    for problem in new_certificate_problems(&before, &list_certificates(client).await) {
                        eprintln!(
                            "warning: {}; `gogate secret undo {name}` restores the previous value",
                            printable(&problem)
                        );
                    }
                }
                let Some(watch) = watch else { return Ok(()) };
                follow_secret_watch(client, &secret, watch).await
            }
            Self::Undo { name } => {
                let call = Request::new(operations::secrets::UNDO, [&name]);
                let (secret, json) = fetch(&client.with_timeout(SET_TIMEOUT), &call).await?;
                show(output, &json, || table(vec![secret]))
            }
            Self::List => {
                let (secrets, json) = fetch(client, &Request::new(operations::secrets::LIST, [])).await?;
                show(output, &json, || table(secrets))
            }
            Self::Get { name } => {
                let all = client.call(&Request::new(operations::secrets::LIST, [])).await?.json()?;
                let (secret, json) =
                    find(&all, &["name"], &name)?.ok_or_else(|| not_found("secret", &name, "secret list"))?;
                show(output, json, || table(vec![secret]))
            }
            Self::Delete { name } => {
                execute(client, &Request::new(operations::secrets::DELETE, [&name])).await?;
                report(
                    output,
                    &json!({ "name": name, "deleted": true }),
                    &format!("deleted {}\n", printable(&name)),
                )
            }
        }
    }
}

/// Returns an empty list after a failure, because the list is needed only for warnings.
async fn list_certificates(client: &Client) -> Vec<Certificate> {
    let listed = fetch(client, &Request::new(operations::certificates::LIST, [])).await;
    listed.map(|(certificates, _)| certificates).unwrap_or_default()
}

/// Describes the problems that a certificate did not have `before`, and the names that it no longer covers.
fn new_certificate_problems(before: &[Certificate], after: &[Certificate]) -> BTreeSet<String> {
    let before: HashMap<_, _> = before.iter().map(|old| (&old.name, old)).collect();
    let mut problems = BTreeSet::new();
    for (old, new) in after.iter().filter_map(|new| Some((*before.get(&new.name)?, new))) {
        let is_covered = |domain: &&String| {
            let wildcard = domain.split_once('.').map(|(_, parent)| format!("*.{parent}"));
            new.domains.iter().any(|own| own == *domain || Some(own) == wildcard.as_ref())
        };
        let lost = old
            .domains
            .iter()
            .filter(|domain| !is_covered(domain))
            .map(|domain| format!("it no longer covers {domain}"));
        let is_new =
            |problem: &String| !problem.is_empty() && old.nodes.values().all(|node| node.problem != *problem);
        let reported = new.nodes.values().map(|node| node.problem.clone()).filter(is_new);
        problems.extend(lost.chain(reported).map(|problem| format!("certificate `{}`: {problem}", new.name)));
    }
    problems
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
