//! `gogate consumer`: manages consumers and their API keys.

mod csv;
mod import;
mod usage;

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use gogate_api::{self as api, internal as operations};
use gogate_config::document::{HOW_TO_HASH_A_KEY, sha256_hash};
use serde_json::json;

use self::usage::{CreditOptions, UsageOptions};
use super::{
    CliError, Format,
    ban::{RESPONSE_TIMEOUT, bans_of, bans_table},
    client::Client,
    connection::Access,
    fetch::{Request, execute, fetch, fetch_pages, find, get},
    output::{self, Table, or_dash, report, show, text_or_dash},
};

#[derive(Subcommand)]
pub(super) enum Consumer {
    /// List consumers with their usage in the current period
    List {
        /// Only consumers with this text in their name or metadata
        #[arg(long, value_name = "TEXT")]
        search: Option<String>,
        /// Only consumers with this plan
        #[arg(long)]
        plan: Option<String>,
    },
    /// Show a consumer and its keys
    Get {
        /// Name of the consumer
        name: String,
    },
    /// Create a consumer, or change its plan, metadata or state
    #[command(visible_alias = "create")]
    Set(Settings),
    /// Delete a consumer with its keys; its usage stays in the exports
    Delete {
        /// Name of the consumer
        name: String,
        /// Also erase the usage, even that of an already deleted consumer
        #[arg(long)]
        erase: bool,
    },
    /// Create, list, change and revoke API keys
    #[command(subcommand)]
    Key(KeyCommand),
    /// Show the usage of all consumers, or the history of one
    Usage(UsageOptions),
    /// Subtract requests or tokens from a consumer's usage in the current period
    Credit(CreditOptions),
    /// Import consumers and their existing keys; only the hashes of the keys are sent
    Import {
        /// A CSV file, Kong's declarative file, or a file with NAME:SHA256 lines; `-` reads standard input
        file: PathBuf,
        /// Plan of the imported consumers; in a CSV file, of the rows without a plan
        #[arg(long)]
        plan: Option<String>,
        #[command(flatten)]
        options: import::ImportOptions,
    },
    /// List the plans with their numbers of consumers
    Plans,
}

#[derive(Args)]
pub(super) struct Settings {
    /// Name of the consumer
    name: String,
    /// A plan of the gateway document; required for a new consumer
    #[arg(long)]
    plan: Option<String>,
    /// Metadata, which replaces all earlier metadata; can be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_metadata)]
    metadata: Vec<(String, String)>,
    /// Refuse the consumer's requests, but keep its keys and usage
    #[arg(long, conflicts_with = "enable")]
    disable: bool,
    /// Accept the requests of a disabled consumer again
    #[arg(long)]
    enable: bool,
    /// A quota for this consumer, which overrides that of its plan
    #[arg(long, value_name = "REQUESTS", conflicts_with = "plan_quota")]
    quota: Option<u64>,
    /// Remove the consumer's own quota
    #[arg(long)]
    plan_quota: bool,
}

#[derive(Subcommand)]
pub(super) enum KeyCommand {
    /// Create a key: it is printed once, only its hash is stored
    #[command(visible_alias = "create")]
    New {
        /// Name of the consumer
        name: String,
        /// Time after which the key is refused, such as 720h [default: never]
        #[arg(long, value_name = "DURATION")]
        expires_in: Option<String>,
        /// Add the existing key with this hash instead of generating one
        #[arg(long, value_name = "HASH")]
        sha256: Option<String>,
        /// A text that identifies the key, such as the name of its client
        #[arg(long, value_name = "TEXT")]
        label: Option<String>,
    },
    /// List the keys of a consumer, without the keys themselves
    List {
        /// Name of the consumer
        name: String,
    },
    /// Show the label, expiry and last use of one key
    Get {
        /// Name of the consumer
        name: String,
        /// Id of the key, as `gogate consumer get` shows it
        id: String,
    },
    /// Change the label or the expiry of a key
    Set {
        /// Name of the consumer
        name: String,
        /// Id of the key, as `gogate consumer get` shows it
        id: String,
        /// Time from now after which the key is refused, such as 24h
        #[arg(long, value_name = "DURATION", required_unless_present = "label")]
        expires_in: Option<String>,
        /// A text that identifies the key; an empty text removes the label
        #[arg(long, value_name = "TEXT")]
        label: Option<String>,
    },
    /// Revoke a key on all nodes
    #[command(visible_alias = "delete")]
    Revoke {
        /// Name of the consumer
        name: String,
        /// Id of the key, as `gogate consumer get` shows it
        #[arg(required_unless_present = "sha256")]
        id: Option<String>,
        /// Revoke the key with this hash instead
        #[arg(long, value_name = "HASH", conflicts_with = "id")]
        sha256: Option<String>,
    },
}

fn parse_metadata(text: &str) -> Result<(String, String), &'static str> {
    text.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned())).ok_or("write NAME=VALUE")
}

impl Consumer {
    pub(super) fn access(&self) -> Access {
        match self {
            Self::List { .. }
            | Self::Get { .. }
            | Self::Usage(_)
            | Self::Plans
            | Self::Key(KeyCommand::List { .. } | KeyCommand::Get { .. }) => Access::Read,
            _ => Access::Change,
        }
    }

    pub(super) async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        let client = &client.with_timeout(RESPONSE_TIMEOUT);
        match self {
            Self::List { search, plan } => {
                let call = Request::new(operations::consumers::LIST, [])
                    .query("search", search.unwrap_or_default())
                    .query("plan", plan.unwrap_or_default());
                let (consumers, value) = fetch_pages(client, &call, "name").await?;
                show(output, &value, || consumers_table(&consumers))
            }
            Self::Get { name } => {
                let (consumer, value) =
                    fetch(client, &Request::new(operations::consumers::GET, [&name])).await?;
                show(output, &value, || consumers_table(std::slice::from_ref(&consumer)))?;
                if output == Format::Table && !consumer.keys.is_empty() {
                    output::print("\n")?;
                    show(output, &value, || keys_table(&consumer.keys))?;
                }
                if output == Format::Table {
                    let target = api::NewBan { consumer: Some(name), ..api::NewBan::default() };
                    match bans_of(client, &target).await {
                        Ok(bans) if bans.is_empty() => {}
                        Ok(bans) => {
                            output::print("\nThis consumer is banned:\n")?;
                            show(output, &value, || bans_table(bans))?;
                        }
                        // The role `consumers` may not read bans.
                        Err(error) => {
                            eprintln!("warning: cannot check whether this consumer is banned: {error}");
                        }
                    }
                }
                Ok(())
            }
            Self::Set(settings) => settings.run(client, output).await,
            Self::Delete { name, erase } => {
                let call = Request::new(operations::consumers::DELETE, [&name]).flag("erase", erase).once();
                execute(client, &call).await?;
                report(output, &json!({ "name": name, "deleted": true }), "")
            }
            Self::Key(command) => command.run(client, output).await,
            Self::Usage(options) => options.run(client, output).await,
            Self::Credit(options) => options.run(client, output).await,
            Self::Import { file, plan, options } => {
                import::run(client, output, &file, plan.as_deref(), &options).await
            }
            Self::Plans => {
                let (plans, value) =
                    fetch(client, &Request::new(operations::consumers::LIST_PLANS, [])).await?;
                show(output, &value, || plans_table(&plans))
            }
        }
    }
}

impl Settings {
    async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        let plan = match self.plan {
            Some(plan) => plan,
            None => match get(client, &Request::new(operations::consumers::GET, [&self.name])).await {
                Err(gogate_client::Error::Refused { status: 404, .. }) => {
                    return Err(CliError::Usage(format!(
                        "there is no consumer `{}`; add --plan to create it",
                        output::printable(&self.name)
                    )));
                }
                existing => existing?.plan,
            },
        };
        let metadata = (!self.metadata.is_empty()).then(|| self.metadata.into_iter().collect());
        let settings = api::ConsumerSettings {
            plan,
            metadata,
            disabled: (self.disable || self.enable).then_some(self.disable),
            quota: self.quota,
            plan_quota: self.plan_quota.then_some(true),
        };
        let call = Request::new(operations::consumers::SET, [&self.name]).json(&json!(settings)).once();
        let (consumer, value) = fetch(client, &call).await?;
        show(output, &value, || consumers_table(&[consumer]))
    }
}

impl KeyCommand {
    async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        match self {
            Self::New { name, expires_in, sha256, label } => {
                let request = api::NewKey { expires_in, sha256, label };
                let call = Request::new(operations::consumers::CREATE_KEY, [&name]).json(&json!(request));
                let (created, value) = fetch(client, &call.once()).await?;
                let Some(key) = created.key.as_ref().filter(|_| output == Format::Table) else {
                    return show(output, &value, || keys_table(std::slice::from_ref(&created)));
                };
                eprintln!("created the key {}; it is shown only now", created.id);
                output::print(&format!("{key}\n"))
            }
            Self::List { name } => {
                let (consumer, value) =
                    fetch(client, &Request::new(operations::consumers::GET, [&name])).await?;
                show(output, &value["keys"], || keys_table(&consumer.keys))
            }
            Self::Get { name, id } => {
                let consumer =
                    client.call(&Request::new(operations::consumers::GET, [&name])).await?.json()?;
                // The error does not repeat the argument, because that may be the key itself.
                let (key, value) = find(&consumer["keys"], &["id"], &id)?.ok_or_else(|| {
                    CliError::Failed(
                        "the consumer has no key with this id: see `gogate consumer key list`".into(),
                    )
                })?;
                show(output, value, || keys_table(&[key]))
            }
            Self::Set { name, id, expires_in, label } => {
                // A key must not reach the path of a call, because the audit log records the path.
                if u32::from_str_radix(&id, 16).is_err() {
                    return Err(CliError::Failed("give the id that `gogate consumer get` shows".into()));
                }
                let call = Request::new(operations::consumers::UPDATE_KEY, [&name, &id]);
                let call = call.json(&json!(api::KeySettings { expires_in, label })).once();
                let (key, value) = fetch(client, &call).await?;
                show(output, &value, || keys_table(&[key]))
            }
            Self::Revoke { name, id, sha256 } => {
                // A key must not reach the path of a call, because the audit log records the path.
                let id = id.filter(|id| u32::from_str_radix(id, 16).is_ok());
                let Some(id) = id.or(sha256.filter(|hash| sha256_hash(hash).is_some())) else {
                    return Err(CliError::Failed(format!(
                        "give the id that `gogate consumer get` shows, or the key's hash with --sha256: {HOW_TO_HASH_A_KEY}"
                    )));
                };
                execute(client, &Request::new(operations::consumers::REVOKE_KEY, [&name, &id]).once())
                    .await?;
                report(output, &json!({ "consumer": name, "id": id, "deleted": true }), "")
            }
        }
    }
}

fn consumers_table(consumers: &[api::Consumer]) -> Table {
    let shows_tokens =
        consumers.iter().any(|consumer| consumer.token_quota.is_some() || consumer.tokens.total() > 0);
    let token_columns: &[&str] = if shows_tokens { &["TOKENS", "TOKEN QUOTA"] } else { &[] };
    let mut table = Table::new(
        &[&["CONSUMER", "PLAN", "STATE", "KEYS", "USED", "QUOTA"], token_columns, &["METADATA"]].concat(),
    );
    for consumer in consumers {
        let metadata: Vec<String> =
            consumer.metadata.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let mut row = vec![
            consumer.name.clone(),
            consumer.plan.clone(),
            if consumer.disabled { "disabled" } else { "enabled" }.to_owned(),
            consumer.keys.len().to_string(),
            consumer.used.to_string(),
            or_dash(&consumer.quota),
        ];
        if shows_tokens {
            row.extend([consumer.tokens.total().to_string(), or_dash(&consumer.token_quota)]);
        }
        row.push(text_or_dash(&metadata.join(",")));
        table.row(row);
    }
    table
}

fn keys_table(keys: &[api::ConsumerKey]) -> Table {
    let mut table = Table::new(&["KEY ID", "CREATED", "EXPIRES", "LAST USED", "LABEL"]);
    for key in keys {
        table.row([
            key.id.clone(),
            key.created_at.clone(),
            or_dash(&key.expires_at),
            or_dash(&key.last_used_at),
            or_dash(&key.label),
        ]);
    }
    table
}

fn plans_table(plans: &[api::Plan]) -> Table {
    let shows_tokens = plans
        .iter()
        .any(|plan| plan.token_quota.is_some() || plan.token_rate.is_some() || plan.models.is_some());
    let token_columns: &[&str] = if shows_tokens { &["TOKEN RATE", "TOKEN QUOTA", "MODELS"] } else { &[] };
    let mut table = Table::new(&[&["PLAN", "RATE", "QUOTA"], token_columns, &["CONSUMERS"]].concat());
    for plan in plans {
        let rate = plan.rate.map(|rate| format!("{rate}/{:?}", Duration::from_millis(plan.per_ms)));
        let per_period =
            |quota| format!("{quota}/{}{}", plan.quota_per, if plan.soft_quota { ",soft" } else { "" });
        let mut row = vec![plan.name.clone(), or_dash(&rate), or_dash(&plan.quota.map(per_period))];
        if shows_tokens {
            row.extend([
                or_dash(&plan.token_rate.map(|rate| format!("{rate}/minute"))),
                or_dash(&plan.token_quota.map(per_period)),
                plan.models.as_ref().map_or_else(|| "*".to_owned(), |models| text_or_dash(&models.join(","))),
            ]);
        }
        row.push(plan.consumers.to_string());
        table.row(row);
    }
    table
}
