//! `gogate ban`: bans clients on all nodes, and lifts bans.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{ArgGroup, Args, Subcommand};
use gogate_api::{self as api, internal as operations};
use gogate_config::{Problem, parse_ip_network, read_argument};
use gogate_consumers::Network;
use serde_json::json;

use super::{
    CliError, Format,
    client::Client,
    connection::Access,
    fetch::{Request, execute, fetch, fetch_pages, find},
    output::{Table, not_found, or_dash, report, show, text_or_dash},
};

/// A change of bans or consumers can wait ten seconds for an unresponsive node, and an export can have a million rows.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Subcommand)]
pub(super) enum Ban {
    /// Refuse a client on all nodes, and end its open streams
    #[command(group(ArgGroup::new("target").required(true)))]
    #[command(visible_alias = "create")]
    Add {
        /// An IP address, or a network such as 203.0.113.0/24
        #[arg(long, group = "target")]
        network: Option<String>,
        /// The name of a consumer
        #[arg(long, group = "target", value_name = "NAME")]
        consumer: Option<String>,
        /// The `sub` claim of tokens
        #[arg(long, group = "target")]
        subject: Option<String>,
        /// The `jti` claim of a token
        #[arg(long, group = "target", value_name = "ID")]
        jwt_id: Option<String>,
        #[command(flatten)]
        terms: Terms,
    },
    /// Ban all addresses and networks of a block list
    Import {
        /// File with one address or network per line; `-` reads standard input
        file: PathBuf,
        #[command(flatten)]
        terms: Terms,
    },
    /// List the bans
    List {
        /// Only bans with this text in their target or reason, or whose network contains this address
        #[arg(long, value_name = "TEXT")]
        search: Option<String>,
    },
    /// Show one ban
    Get {
        /// Id of the ban
        id: String,
    },
    /// Lift a ban on all nodes
    #[command(group(ArgGroup::new("ban").required(true)))]
    #[command(visible_alias = "delete")]
    Remove {
        /// Id of the ban
        #[arg(group = "ban")]
        id: Option<String>,
        /// Lift all bans of exactly this address or network instead
        #[arg(long, group = "ban")]
        network: Option<String>,
        /// Lift all bans of this consumer instead
        #[arg(long, group = "ban", value_name = "NAME")]
        consumer: Option<String>,
        /// Lift all bans of this `sub` claim instead
        #[arg(long, group = "ban")]
        subject: Option<String>,
        /// Lift all bans of this `jti` claim instead
        #[arg(long, group = "ban", value_name = "ID")]
        jwt_id: Option<String>,
    },
}

#[derive(Args)]
pub(super) struct Terms {
    /// Duration of the ban, such as 1h [default: until it is lifted]
    #[arg(long = "for", value_name = "DURATION")]
    duration: Option<String>,
    /// A note for operators; clients do not see it
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
}

impl Terms {
    fn without_target(&self) -> api::NewBan {
        api::NewBan { duration: self.duration.clone(), reason: self.reason.clone(), ..api::NewBan::default() }
    }
}

impl Ban {
    pub(super) fn access(&self) -> Access {
        match self {
            Self::List { .. } | Self::Get { .. } => Access::Read,
            _ => Access::Change,
        }
    }

    pub(super) async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        let client = &client.with_timeout(RESPONSE_TIMEOUT);
        match self {
            Self::Add { network, consumer, subject, jwt_id, terms } => {
                let request = api::NewBan { network, consumer, subject, jwt_id, ..terms.without_target() };
                let call = Request::new(operations::bans::ADD, []).json(&json!(request)).once();
                let (ban, value) = fetch(client, &call).await?;
                show(output, &value, || bans_table(vec![ban]))
            }
            Self::Import { file, terms } => import(client, output, &file, &terms).await,
            Self::List { search } => {
                let (bans, value) =
                    fetch_pages(client, &search_call(&search.unwrap_or_default()), "id").await?;
                show(output, &value, || bans_table(bans))
            }
            Self::Get { id } => {
                let (_, all) = fetch_pages(client, &search_call(""), "id").await?;
                let (ban, value) =
                    find(&all, &["id"], &id)?.ok_or_else(|| not_found("ban", &id, "ban list"))?;
                show(output, value, || bans_table(vec![ban]))
            }
            Self::Remove { id, network, consumer, subject, jwt_id } => {
                let network = network.as_deref().map(canonical_network).transpose();
                let network = network.map_err(|problem| CliError::Usage(problem.message()))?;
                let target = api::NewBan { network, consumer, subject, jwt_id, ..api::NewBan::default() };
                let ids = match id {
                    Some(id) if parse_ip_network(&id).is_ok() => {
                        return Err(CliError::Usage(format!(
                            "{id} is not the id of a ban; write --network {id}"
                        )));
                    }
                    Some(id) => vec![id],
                    None => bans_of(client, &target).await?.into_iter().map(|ban| ban.id).collect(),
                };
                // This is not an error, because tools such as fail2ban also lift bans that have already ended.
                if ids.is_empty() {
                    eprintln!("warning: there is no ban of exactly {}", target_text(&target));
                }
                for id in &ids {
                    execute(client, &Request::new(operations::bans::LIFT, [id]).once()).await?;
                }
                report(output, &json!({ "ids": ids, "deleted": !ids.is_empty() }), "")
            }
        }
    }
}

fn search_call(search: &str) -> Request<Vec<api::Ban>> {
    Request::new(operations::bans::LIST, []).query("search", search)
}

/// Returns a network in the notation of the admin API.
fn canonical_network(text: &str) -> Result<String, Problem> {
    let network =
        parse_ip_network(text).map_err(|(problem, suggestion)| Problem::general(problem, suggestion))?;
    Ok(Network::new(network.address, network.prefix).to_string())
}

fn target_text(ban: &api::NewBan) -> &str {
    [&ban.network, &ban.consumer, &ban.subject, &ban.jwt_id]
        .into_iter()
        .find_map(Option::as_deref)
        .unwrap_or_default()
}

/// Returns the bans that have exactly the target of `wanted`.
pub(super) async fn bans_of(client: &Client, wanted: &api::NewBan) -> Result<Vec<api::Ban>, CliError> {
    let (mut bans, _) = fetch_pages(client, &search_call(target_text(wanted)), "id").await?;
    let target = [&wanted.network, &wanted.consumer, &wanted.subject, &wanted.jwt_id];
    bans.retain(|ban| [&ban.network, &ban.consumer, &ban.subject, &ban.jwt_id] == target);
    Ok(bans)
}

/// Parses a block list, in which `#` and `;` begin a comment.
fn parse_block_list(text: &str, terms: &Terms) -> Result<Vec<api::NewBan>, Problem> {
    let lines = (1..).zip(text.lines().map(|line| line.split(['#', ';']).next().unwrap_or_default().trim()));
    let bans = lines.filter(|(_, content)| !content.is_empty()).map(|(line, content)| {
        let network = canonical_network(content).map_err(|problem| Problem { line, ..problem })?;
        if network.ends_with("/0") {
            let suggestion = "remove this line, or use `gogate ban add` if you intend that".into();
            return Err(Problem {
                line,
                ..Problem::general(format!("{network} would ban every client"), Some(suggestion))
            });
        }
        Ok(api::NewBan { network: Some(network), ..terms.without_target() })
    });
    bans.collect()
}

async fn import(client: &Client, output: Format, file: &Path, terms: &Terms) -> Result<(), CliError> {
    let bans = read_argument(file).and_then(|text| parse_block_list(&text, terms));
    let bans = bans.map_err(|problem| CliError::Failed(problem.in_file(&file.display().to_string())))?;
    let mut total = api::ImportSummary::default();
    for batch in bans.chunks(api::IMPORT_ITEMS_MAX) {
        let request = api::BanImport { bans: batch.to_vec() };
        let added =
            client.call(&Request::new(operations::bans::IMPORT, []).json(&json!(request)).once()).await;
        added.inspect_err(|_| eprintln!("the import stopped after {} bans", total.created))?;
        total.created += batch.len() as u64;
    }
    show(output, &json!(total), || {
        let mut table = Table::new(&["CREATED"]);
        table.row([total.created.to_string()]);
        table
    })
}

pub(super) fn bans_table(bans: Vec<api::Ban>) -> Table {
    let mut table = Table::new(&["ID", "KIND", "TARGET", "UNTIL", "BY", "REASON"]);
    for ban in bans {
        let targets = [
            ("network", ban.network),
            ("consumer", ban.consumer),
            ("subject", ban.subject),
            ("jwt-id", ban.jwt_id),
        ];
        let (kind, target) =
            targets.into_iter().find_map(|(kind, target)| Some((kind, target?))).unwrap_or_default();
        table.row([
            ban.id,
            kind.to_owned(),
            target,
            or_dash(&ban.expires_at),
            ban.by,
            text_or_dash(&ban.reason),
        ]);
    }
    table
}
