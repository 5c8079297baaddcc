//! The `gogate` command line: argument parsing, dispatch and exit codes.
//!
//! Results go to stdout and diagnostics to stderr. The exit code is 0 on success, 1 on failure, 2 for a usage
//! error, and 3 if the outcome is unknown. Each group of commands has a submodule. Commands reach a cluster
//! only through `gogate_client`, and use the environment variables that `main` passes in.

mod backends;
mod backup_file;
mod ban;
mod budget;
mod cache;
mod canary;
mod certificate;
mod certificate_account;
mod certificate_export;
mod certificate_files;
mod certificate_import;
mod change;
mod change_options;
pub mod check;
mod cluster;
mod config;
mod config_diff;
mod consumer;
mod consumer_csv;
mod consumer_import;
mod consumer_usage;
mod dev;
mod document_file;
mod explain;
mod failures;
mod fetch;
mod impact;
mod import;
mod output;
mod previous_version;
mod probe;
mod proxy;
mod restore_progress;
mod route;
mod sample;
mod secret;
mod serve;
mod service;
mod site;
mod stop;
mod token;
mod top;
mod trial;

use std::{collections::BTreeMap, ffi::OsString, path::PathBuf, process::ExitCode};

use clap::{
    Args, CommandFactory, Parser, Subcommand, ValueEnum,
    error::{ContextKind, ContextValue},
};
use gogate_client::{self as client, Client};
use tokio::signal::unix::{SignalKind, signal};

/// The admin API address used if neither `--admin` nor `GOGATE_ADMIN` is set.
const DEFAULT_ADMIN_URL: &str = "http://127.0.0.1:7070";

/// The environment variables relevant to gogate, captured at startup.
pub type Environment = BTreeMap<String, String>;

#[derive(Parser)]
#[command(
    name = "gogate",
    version,
    about = "An API gateway that is its own cluster",
    propagate_version = false
)]
struct Cli {
    #[command(flatten)]
    options: GlobalOptions,
    #[command(subcommand)]
    command: Command,
}

/// Options shared by all commands: the connection to the cluster and the output format.
#[derive(Args)]
#[command(next_help_heading = "Global options")]
struct GlobalOptions {
    /// Admin API addresses of the nodes; if a node does not respond, the next is tried [env: GOGATE_ADMIN]
    /// [default: http://127.0.0.1:7070]
    #[arg(long, global = true, value_name = "URL[,URL...]")]
    admin: Option<String>,
    /// Token for the admin API [env: GOGATE_TOKEN]
    #[arg(long, global = true, value_name = "TOKEN")]
    token: Option<String>,
    /// CA certificate (PEM) that verifies the nodes, for https:// addresses [env: GOGATE_CA]
    #[arg(long, global = true, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Client certificate (PEM); requires --key [env: GOGATE_CERT]
    #[arg(long, global = true, value_name = "FILE")]
    cert: Option<PathBuf>,
    /// Private key of the client certificate [env: GOGATE_KEY]
    #[arg(long, global = true, value_name = "FILE")]
    key: Option<PathBuf>,
    /// Output format
    #[arg(short, long, global = true, value_enum, default_value_t = Format::Table)]
    output: Format,
}

/// The output format selected by `--output`.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Format {
    /// Human-readable tables
    Table,
    /// JSON, as the API returns it
    Json,
    /// The API response converted to YAML
    Yaml,
}

#[derive(Subcommand)]
enum Command {
    /// Run one node in the foreground
    Serve(serve::Serve),
    /// Run a temporary cluster on this machine, with sample services behind it
    Dev(dev::Dev),
    /// Run a single-node HTTPS reverse proxy for a domain, with automatic certificates
    Proxy(proxy::Proxy),
    /// Validate a node file or a gateway document
    Check(check::Check),
    /// Convert another gateway's configuration to a gateway document
    Import(import::Import),
    /// Read and change the gateway document
    #[command(subcommand)]
    Config(config::Config),
    /// Store the secrets that the gateway document refers to
    #[command(subcommand)]
    Secret(secret::Secret),
    /// Show the routes of the gateway document
    #[command(subcommand)]
    Route(route::Route),
    /// Register and look up service instances
    #[command(subcommand)]
    Service(service::Service),
    /// Manage consumers and their API keys, and show their usage
    #[command(subcommand)]
    Consumer(consumer::Consumer),
    /// Ban clients on all nodes
    #[command(subcommand)]
    Ban(ban::Ban),
    /// Show, await, promote, abort and retry canaries
    #[command(subcommand)]
    Canary(canary::Canary),
    /// Show the cluster-wide rate limits
    #[command(subcommand)]
    Budget(budget::Budget),
    /// Show which route and service would handle a request, and why other routes would not
    Explain(explain::Explain),
    /// Show the health, circuit breaker state and last error of every endpoint, per node
    Backends {
        /// Only endpoints of this service
        service: Option<String>,
    },
    /// Show recent failed or rejected requests with their reasons
    Failures(failures::Failures),
    /// Watch the traffic and health of the whole cluster
    Top,
    /// Purge the response cache
    #[command(subcommand)]
    Cache(cache::Cache),
    /// List, renew and import TLS certificates
    #[command(subcommand)]
    Certificate(certificate::Certificate),
    /// Publish static sites to all nodes
    #[command(subcommand)]
    Site(site::Site),
    /// Show the cluster and manage its nodes
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Create, list and revoke tokens for the admin API
    #[command(subcommand)]
    Token(token::Token),
    /// Print a manual page: `gogate man config apply | man -l -`
    Man {
        /// Command to print the manual page for [default: gogate itself]
        command: Vec<String>,
    },
    /// Print a script for shell completion: `source <(gogate completions bash)`
    Completions {
        /// Shell to generate completions for
        shell: clap_complete::Shell,
    },
    /// Print the version
    Version,
    /// Run a small HTTP service that registers itself
    Sample(sample::Sample),
    /// Exit with status 0 if the node is ready; intended for container health checks
    Ready,
}

/// An error from a command. The variant determines the exit code.
#[derive(Debug, thiserror::Error)]
pub enum CliError {
    /// The command failed or was rejected (exit code 1).
    #[error("{0}")]
    Failed(String),
    /// The arguments are invalid (exit code 2).
    #[error("{0}")]
    Usage(String),
    /// The change may have been applied, or may still be applied later (exit code 3).
    #[error("outcome unknown: {0}")]
    Unknown(String),
    /// The change is committed, but not yet active on every node (exit code 3).
    #[error("{0}")]
    NotYet(String),
}

/// Parses `args`, runs the selected command and returns its exit code.
#[must_use]
pub fn run(args: impl IntoIterator<Item = OsString>, environment: Environment) -> ExitCode {
    let cli = match Cli::try_parse_from(args) {
        Ok(cli) => cli,
        Err(mut error) => {
            let found = suggested_commands(&error);
            if !found.is_empty() {
                error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(found));
            }
            // clap also reports `--help` and `--version` as errors. It prints them to stdout, with exit code
            // 0.
            let _ = error.print();
            return ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(2));
        }
    };
    gogate_tls::http_client::use_forward_proxy(&environment);
    match cli.run(environment) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("gogate: {error}");
            error.exit_code()
        }
    }
}

/// Suggests replacements for an unknown subcommand, such as `config apply` for `gogate apply`.
fn suggested_commands(error: &clap::Error) -> Vec<String> {
    let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidSubcommand) else {
        return Vec::new();
    };
    let meant: &[&str] = match word.as_str() {
        "check" | "validate" => &["check"],
        "reload" => &["config apply"],
        "drain" => &["service disable", "cluster drain"],
        _ => &[],
    };
    if !meant.is_empty() {
        return meant.iter().map(ToString::to_string).collect();
    }
    let gogate = Cli::command();
    let groups = gogate.get_subcommands().filter(|group| group.find_subcommand(word).is_some());
    groups.map(|group| format!("{} {word}", group.get_name())).collect()
}

/// Runs `work` to completion on a new single-threaded runtime.
fn block_on<T>(work: impl Future<Output = Result<T, CliError>>) -> Result<T, CliError> {
    let failed = |error: std::io::Error| CliError::Failed(format!("cannot start: {error}"));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
    runtime.block_on(async {
        // Log rotation scripts send these signals to every process named gogate. Registering a handler
        // disables the default action, which would terminate this command.
        for kind in [SignalKind::hangup(), SignalKind::user_defined1()] {
            drop(signal(kind).map_err(failed)?);
        }
        work.await
    })
}

impl Cli {
    fn run(self, environment: Environment) -> Result<ExitCode, CliError> {
        let Self { options, command } = self;
        let client = || options.client(&environment);
        let output = options.output;
        match command {
            Command::Serve(serve) => serve.run(environment)?,
            Command::Dev(dev) => block_on(dev.run(environment))?,
            Command::Proxy(proxy) => proxy.run(environment)?,
            Command::Check(check) => return check.run(),
            Command::Import(import) => import.run()?,
            Command::Config(config) => block_on(config.run(&client()?, output, &environment))?,
            Command::Secret(secret) => block_on(secret.run(&client()?, output))?,
            Command::Route(route) => block_on(route.run(&client()?, output))?,
            Command::Service(service) => block_on(service.run(&client()?, output))?,
            Command::Consumer(consumer) => block_on(consumer.run(&client()?, output))?,
            Command::Ban(ban) => block_on(ban.run(&client()?, output))?,
            Command::Canary(canary) => block_on(canary.run(&client()?, output))?,
            Command::Budget(budget) => block_on(budget.run(&client()?, output))?,
            Command::Cache(cache) => block_on(cache.run(&client()?, output))?,
            Command::Explain(explain) => block_on(explain.run(&client()?, output))?,
            Command::Backends { service } => {
                block_on(backends::run(&client()?, output, service.as_deref()))?;
            }
            Command::Failures(failures) => block_on(failures.run(&client()?, output))?,
            Command::Top => block_on(top::run(&client()?, output, &environment))?,
            Command::Certificate(certificate) => block_on(certificate.run(&client()?, output))?,
            Command::Site(site) => block_on(site.run(&client()?, output))?,
            Command::Cluster(cluster) => block_on(cluster.run(&client()?, output))?,
            Command::Token(token) => token.run(output, &environment)?,
            Command::Completions { shell } => {
                let mut script = Vec::new();
                clap_complete::generate(shell, &mut Self::command(), "gogate", &mut script);
                output::print(&String::from_utf8_lossy(&script))?;
            }
            Command::Man { command } => output::print(&man_page(&command)?)?,
            Command::Version => println!("gogate {}", crate::node::BUILD),
            Command::Sample(sample) => block_on(sample.run(client()?))?,
            Command::Ready => {
                let is_named = options.admin.is_some()
                    || environment.get("GOGATE_ADMIN").is_some_and(|admin| !admin.is_empty());
                let client = if is_named { client()? } else { probe::local_node_client(&environment)? };
                block_on(probe::ready(&client))?;
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Renders the manual page of a command in roff format.
fn man_page(path: &[String]) -> Result<String, CliError> {
    let mut gogate = Cli::command();
    gogate.build();
    let mut command = &gogate;
    for name in path {
        let found = command.find_subcommand(name);
        command = found
            .ok_or_else(|| CliError::Usage(format!("`{}` has no command `{name}`", command.get_name())))?;
    }
    let name = ["gogate"].into_iter().chain(path.iter().map(String::as_str)).collect::<Vec<_>>().join("-");
    let mut man_page = Vec::new();
    let rendered = clap_mangen::Man::new(command.clone()).title(name).render(&mut man_page);
    rendered.map_err(|error| CliError::Failed(error.to_string()))?;
    Ok(String::from_utf8_lossy(&man_page).into_owned())
}

impl GlobalOptions {
    fn client(&self, environment: &Environment) -> Result<Client, CliError> {
        // An empty variable counts as missing.
        let variable = |name: &str| environment.get(name).filter(|value| !value.is_empty());
        let admin = self.admin.as_ref().or_else(|| variable("GOGATE_ADMIN"));
        let token = self.token.as_ref().or_else(|| variable("GOGATE_TOKEN"));
        let token = token.map(|token| token.trim_end().to_owned());
        let addresses = admin.map_or(DEFAULT_ADMIN_URL, String::as_str).split(',');
        let file =
            |own: &Option<PathBuf>, name: &str| own.clone().or_else(|| variable(name).map(PathBuf::from));
        let (cert, key) = (file(&self.cert, "GOGATE_CERT"), file(&self.key, "GOGATE_KEY"));
        let own = match (&cert, &key) {
            (Some(cert), Some(key)) => Some((cert.as_path(), key.as_path())),
            (None, None) => None,
            _ => return Err(CliError::Usage("--cert and --key must be used together".into())),
        };
        let Some(ca) = file(&self.ca, "GOGATE_CA") else {
            // Without a CA there is no TLS, and the token would be sent in clear text.
            if own.is_some() && !addresses.clone().all(|address| address.trim().starts_with("http://")) {
                return Err(CliError::Usage("--cert and --key require --ca, which enables TLS".into()));
            }
            return Ok(Client::new(addresses, token)?.on_unreached_nodes(output::warn_of_unreached_nodes));
        };
        let tls = gogate_tls::client(&ca, own, &["http/1.1"]);
        Ok(Client::with_tls(addresses, token, tls.map_err(CliError::Failed)?)?
            .on_unreached_nodes(output::warn_of_unreached_nodes))
    }
}

impl CliError {
    fn exit_code(&self) -> ExitCode {
        match self {
            Self::Failed(_) => ExitCode::from(1),
            Self::Usage(_) => ExitCode::from(2),
            Self::Unknown(_) | Self::NotYet(_) => ExitCode::from(3),
        }
    }
}

impl From<client::Error> for CliError {
    fn from(error: client::Error) -> Self {
        match error {
            client::Error::Address(message) => Self::Usage(message),
            client::Error::Refused { kind, detail, .. } if kind == "not-yet" => Self::NotYet(detail),
            client::Error::Refused { detail, .. } => Self::Failed(detail),
            client::Error::Unknown(message) => Self::Unknown(message),
            client::Error::Unreachable(message) => Self::Failed(format!(
                "{message}\nstart one with `gogate dev` or `gogate serve`, or name the nodes with --admin or GOGATE_ADMIN"
            )),
            client::Error::InvalidResponse(_) => Self::Failed(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clap_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn an_unknown_subcommand_suggests_the_full_command() {
        let found = |line: &str| suggested_commands(&Cli::try_parse_from(line.split(' ')).err().unwrap());
        assert_eq!(found("gogate apply f"), ["config apply"]);
        assert_eq!(found("gogate status"), ["config status", "cluster status"]);
        assert_eq!(found("gogate config check f"), ["check"]);
        assert_eq!(found("gogate service drain a"), ["service disable", "cluster drain"]);
        assert!(found("gogate nothing").is_empty());
    }

    #[test]
    fn man_renders_known_commands_and_rejects_unknown_commands() {
        let man_page =
            |path: &[&str]| man_page(&path.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>());
        assert!(man_page(&[]).unwrap().contains("config"));
        assert!(man_page(&["config", "apply"]).unwrap().contains("if\\-version"));
        assert!(matches!(man_page(&["config", "nothing"]), Err(CliError::Usage(_))));
    }
}
