//! `gogate consumer`: manages consumers and their API keys, and shows their usage.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use gogate_api as api;
use gogate_config::document::{HOW_TO_HASH_A_KEY, sha256_hash};
use http::Method;
use serde_json::json;

use super::{
    CliError, Format,
    ban::{RESPONSE_TIMEOUT, bans_of, bans_table},
    client::{Call, Client, encode},
    consumer_import,
    fetch::{fetch, fetch_pages, get},
    output::{self, Table, or_dash, show, text_or_dash},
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
    Set(Settings),
    /// Delete a consumer with its keys and usage
    Delete {
        /// Name of the consumer
        name: String,
    },
    /// Create and revoke API keys
    #[command(subcommand)]
    Key(KeyCommand),
    /// Show the usage of all consumers, or the history of one
    Usage(UsageOptions),
    /// Import consumers and their existing keys; only the hashes of the keys are sent
    Import {
        /// Kong's declarative file, or a file with NAME:SHA256 lines; `-` reads standard input
        file: PathBuf,
        /// Plan of the imported consumers
        #[arg(long)]
        plan: String,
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
}

#[derive(Subcommand)]
pub(super) enum KeyCommand {
    /// Create a key: it is printed once, only its hash is stored
    New {
        /// Name of the consumer
        name: String,
        /// Time after which the key is refused, such as 720h [default: never]
        #[arg(long, value_name = "DURATION")]
        expires_in: Option<String>,
        /// Add the existing key with this hash instead of generating one
        #[arg(long, value_name = "HASH")]
        sha256: Option<String>,
    },
    /// Revoke a key on all nodes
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

#[derive(Args)]
pub(super) struct UsageOptions {
    /// Name of the consumer [default: all consumers]
    name: Option<String>,
    /// Length of the periods [default: the plan's `quota_per`]
    #[arg(long, value_parser = ["hour", "day", "month"])]
    per: Option<String>,
    /// Show an earlier period; 1 is the last complete period
    #[arg(long, value_name = "PERIODS", default_value_t = 0)]
    ago: u32,
    /// Print all consumers as CSV
    #[arg(long, conflicts_with = "name")]
    csv: bool,
}

fn parse_metadata(text: &str) -> Result<(String, String), &'static str> {
    text.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned())).ok_or("write NAME=VALUE")
}

fn consumer_path(name: &str) -> String {
    format!("/v1/consumers/{}", encode(name))
}

impl Consumer {
    pub(super) async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        let client = &client.with_timeout(RESPONSE_TIMEOUT);
        match self {
            Self::List { search, plan } => {
                let [search, plan] = [search, plan].map(|text| encode(&text.unwrap_or_default()));
                let path = format!("/v1/consumers?search={search}&plan={plan}");
                let (consumers, value) = fetch_pages::<api::Consumer>(client, &path, "name").await?;
                show(output, &value, || consumers_table(&consumers))
            }
            Self::Get { name } => {
                let (consumer, value) =
                    fetch::<api::Consumer>(client, &Call::get(consumer_path(&name))).await?;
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
            Self::Delete { name } => {
                client.call(&Call::new(Method::DELETE, consumer_path(&name)).once()).await?;
                Ok(())
            }
            Self::Key(command) => command.run(client, output).await,
            Self::Usage(options) => options.run(client, output).await,
            Self::Import { file, plan } => consumer_import::run(client, output, &file, &plan).await,
            Self::Plans => {
                let (plans, value) = fetch::<Vec<api::Plan>>(client, &Call::get("/v1/plans")).await?;
                show(output, &value, || plans_table(&plans))
            }
        }
    }
}

impl Settings {
    async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        let path = consumer_path(&self.name);
        let plan = match self.plan {
            Some(plan) => plan,
            None => match get::<api::Consumer>(client, &path).await {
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
        };
        let (consumer, value) =
            fetch::<api::Consumer>(client, &Call::new(Method::PUT, path).json(&json!(settings)).once())
                .await?;
        show(output, &value, || consumers_table(&[consumer]))
    }
}

impl KeyCommand {
    async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        match self {
            Self::New { name, expires_in, sha256 } => {
                let request = api::NewKey { expires_in, sha256 };
                let call =
                    Call::new(Method::POST, format!("{}/keys", consumer_path(&name))).json(&json!(request));
                let (created, value) = fetch::<api::ConsumerKey>(client, &call.once()).await?;
                let Some(key) = created.key.as_ref().filter(|_| output == Format::Table) else {
                    return show(output, &value, || keys_table(std::slice::from_ref(&created)));
                };
                eprintln!("created the key {}; it is shown only now", created.id);
                output::print(&format!("{key}\n"))
            }
            Self::Revoke { name, id, sha256 } => {
                // A key must not reach the path of a call, because the audit log records the path.
                let id = id.filter(|id| u32::from_str_radix(id, 16).is_ok());
                let Some(id) = id.or(sha256.filter(|hash| sha256_hash(hash).is_some())) else {
                    return Err(CliError::Failed(format!(
                        "give the id that `gogate consumer get` shows, or the key's hash with --sha256: {HOW_TO_HASH_A_KEY}"
                    )));
                };
                client
                    .call(&Call::new(Method::DELETE, format!("{}/keys/{id}", consumer_path(&name))).once())
                    .await?;
                Ok(())
            }
        }
    }
}

impl UsageOptions {
    async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        let query = format!("per={}&ago={}", self.per.unwrap_or_default(), self.ago);
        if let Some(name) = self.name {
            let (usage, value) =
                fetch::<api::Usage>(client, &Call::get(format!("{}/usage?{query}", consumer_path(&name))))
                    .await?;
            return show(output, &value, || history_table(&usage));
        }
        if self.csv {
            let reply = client.call(&Call::get(format!("/v1/usage?{query}&format=csv"))).await?;
            return output::write(&reply.body).map(drop);
        }
        let (all, value) =
            fetch_pages::<api::Usage>(client, &format!("/v1/usage?{query}"), "consumer").await?;
        show(output, &value, || usage_table(all))
    }
}

fn consumers_table(consumers: &[api::Consumer]) -> Table {
    let mut table = Table::new(&["CONSUMER", "PLAN", "STATE", "KEYS", "USED", "QUOTA", "METADATA"]);
    for consumer in consumers {
        let metadata: Vec<String> =
            consumer.metadata.iter().map(|(name, value)| format!("{name}={value}")).collect();
        table.row([
            consumer.name.clone(),
            consumer.plan.clone(),
            if consumer.disabled { "disabled" } else { "enabled" }.to_owned(),
            consumer.keys.len().to_string(),
            consumer.used.to_string(),
            or_dash(&consumer.quota),
            text_or_dash(&metadata.join(",")),
        ]);
    }
    table
}

fn keys_table(keys: &[api::ConsumerKey]) -> Table {
    let mut table = Table::new(&["KEY ID", "CREATED", "EXPIRES"]);
    for key in keys {
        table.row([key.id.clone(), key.created_at.clone(), or_dash(&key.expires_at)]);
    }
    table
}

fn usage_table(all: Vec<api::Usage>) -> Table {
    let mut table = Table::new(&["CONSUMER", "PLAN", "USED", "QUOTA", "FROM", "UNTIL"]);
    for usage in all {
        table.row([
            usage.consumer,
            usage.plan,
            usage.used.to_string(),
            or_dash(&usage.quota),
            usage.period_start,
            usage.period_end,
        ]);
    }
    table
}

fn history_table(usage: &api::Usage) -> Table {
    let mut table = Table::new(&["FROM", "UNTIL", "USED", "QUOTA"]);
    table.row([
        usage.period_start.clone(),
        usage.period_end.clone(),
        usage.used.to_string(),
        or_dash(&usage.quota),
    ]);
    for past in &usage.previous {
        table.row([past.period_start.clone(), past.period_end.clone(), past.used.to_string()]);
    }
    table
}

fn plans_table(plans: &[api::Plan]) -> Table {
    let mut table = Table::new(&["PLAN", "RATE", "QUOTA", "CONSUMERS"]);
    for plan in plans {
        let rate = plan.rate.map(|rate| format!("{rate}/{:?}", Duration::from_millis(plan.per_ms)));
        let quota = plan.quota.map(|quota| format!("{quota}/{}", plan.quota_per));
        table.row([plan.name.clone(), or_dash(&rate), or_dash(&quota), plan.consumers.to_string()]);
    }
    table
}
