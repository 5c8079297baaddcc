//! The `gogate` command line: argument parsing, dispatch and exit codes.
//!
//! Results go to stdout and diagnostics to stderr. The exit code is 0 on success, 1 on failure, 2 for a usage
//! error, and 3 if the outcome is unknown; only `config diff --exit-code` follows diff(1) instead. Each group of
//! commands has a submodule. Commands reach a cluster only
//! through `gogate_client`, and use the environment variables that `main` passes in.

mod backends;
mod ban;
mod budget;
mod cache;
mod canary;
mod certificate;
pub mod check;
mod cluster;
mod config;
mod connection;
mod consumer;
mod context;
mod dev;
mod document_file;
mod examples;
mod explain;
mod failures;
mod fetch;
mod import;
mod output;
mod probe;
mod proxy;
mod route;
mod sample;
mod secret;
mod serve;
mod service;
mod site;
mod stop;
mod suggestions;
#[cfg(test)]
mod tests;
mod token;
mod top;

use std::{collections::BTreeMap, ffi::OsString, process::ExitCode};

use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum};
use gogate_client as client;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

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
    #[command(flatten)]
    connection: connection::ConnectionOptions,
    /// Output format
    #[arg(short, long, global = true, value_enum, default_value_t = Format::Table)]
    output: Format,
    /// Read the node's local, possibly stale state without contacting the leader
    #[arg(long, global = true)]
    stale: bool,
}

/// The output format selected by `--output`.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Format {
    /// Human-readable tables
    Table,
    /// JSON; usually the response of the API
    Json,
    /// The same data as YAML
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
    /// Show, create and delete the routes of the gateway document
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
    /// Show, create and delete the cluster-wide rate limits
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
    /// Manage TLS certificates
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
    /// Name your clusters, and select the cluster that commands call
    #[command(subcommand)]
    Context(context::ContextCommand),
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
    /// `config diff --exit-code` has found a difference (exit code 1).
    #[error("the documents differ")]
    Differs,
}

/// Parses `args`, runs the selected command and returns its exit code.
pub fn run(args: impl IntoIterator<Item = OsString>, environment: Environment) -> ExitCode {
    let cli = match parse(args) {
        Ok(cli) => cli,
        Err(error) => {
            // clap also reports `--help` and `--version` as errors. It prints them to stdout, with exit code
            // 0.
            let _ = error.print();
            return ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(2));
        }
    };
    gogate_tls::http_client::use_forward_proxy(&environment);
    let reports_difference =
        matches!(&cli.command, Command::Config(config::Config::Diff(diff)) if diff.exit_code);
    let access = cli.command.access();
    match cli.run(environment) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("gogate: {}", with_stale_option(&error.to_string(), access));
            error.exit_code(reports_difference)
        }
    }
}

/// Turns the API's advice to add the parameter `stale` into advice that fits the command.
fn with_stale_option(message: &str, access: connection::Access) -> String {
    match message.split_once("; add `stale`") {
        Some((reason, _)) if access == connection::Access::Change => {
            format!("{reason}; see `gogate cluster status`")
        }
        _ => message.replace("add `stale`", "add `--stale`"),
    }
}

/// Returns the tree of commands, with the examples in their help.
fn definition() -> clap::Command {
    examples::add_to(Cli::command(), "")
}

fn parse(args: impl IntoIterator<Item = OsString>) -> Result<Cli, clap::Error> {
    let matches = definition().try_get_matches_from(args).map_err(|mut error| {
        suggestions::add_to(&mut error, &definition());
        error
    })?;
    Cli::from_arg_matches(&matches)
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
        let Self { options: GlobalOptions { connection: options, output, stale }, command } = self;
        let access = command.access();
        if stale && access == connection::Access::Change {
            return Err(CliError::Usage(
                "--stale applies only to commands that read; a change needs a quorum".into(),
            ));
        }
        let client = || {
            options
                .client(&environment, access)
                .map(|client| if stale { client.with_stale_reads() } else { client })
        };
        if output != Format::Table && !command.has_result() {
            eprintln!("warning: --output is ignored, because this command has no result in JSON or YAML");
        }
        match command {
            Command::Serve(serve) => serve.run(environment)?,
            Command::Dev(dev) => block_on(dev.run(environment))?,
            Command::Proxy(proxy) => proxy.run(environment)?,
            Command::Check(check) => return check.run(output),
            Command::Import(import) => import.run(output)?,
            Command::Config(config) => block_on(config.run(&client()?, output, &environment))?,
            Command::Secret(secret) => block_on(secret.run(&client()?, output))?,
            Command::Route(route) => block_on(route.run(&client()?, output))?,
            Command::Service(service) => block_on(service.run(&client()?, output))?,
            Command::Consumer(consumer) => block_on(consumer.run(&client()?, output))?,
            Command::Ban(ban) => block_on(ban.run(&client()?, output))?,
            Command::Canary(canary) => {
                let client = client().map_err(|error| canary.connection_error(error))?;
                block_on(canary.run(&client, output))?;
            }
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
            Command::Context(context) => context.run(&options, output, &environment)?,
            Command::Completions { shell } => {
                let mut script = Vec::new();
                clap_complete::generate(shell, &mut definition(), "gogate", &mut script);
                output::print(&String::from_utf8_lossy(&script))?;
            }
            Command::Man { command } => output::print(&man_page(&command)?)?,
            Command::Version => {
                let version = crate::node::BUILD;
                output::report(output, &json!({ "version": version }), &format!("gogate {version}\n"))?;
            }
            Command::Sample(sample) => block_on(sample.run(client()?))?,
            Command::Ready => {
                let is_named = options.names_nodes(&environment);
                let client = if is_named { client()? } else { probe::local_node_client(&environment)? };
                block_on(probe::ready(&client))?;
                output::report(output, &json!({ "ready": true }), "")?;
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

impl Command {
    fn access(&self) -> connection::Access {
        match self {
            Self::Config(command) => command.access(),
            Self::Secret(command) => command.access(),
            Self::Route(command) => command.access(),
            Self::Service(command) => command.access(),
            Self::Consumer(command) => command.access(),
            Self::Ban(command) => command.access(),
            Self::Canary(command) => command.access(),
            Self::Budget(command) => command.access(),
            Self::Certificate(command) => command.access(),
            Self::Site(command) => command.access(),
            Self::Cluster(command) => command.access(),
            Self::Cache(_) => connection::Access::Change,
            Self::Explain(_) | Self::Backends { .. } | Self::Failures(_) | Self::Top => {
                connection::Access::Read
            }
            Self::Serve(_)
            | Self::Dev(_)
            | Self::Proxy(_)
            | Self::Check(_)
            | Self::Import(_)
            | Self::Token(_)
            | Self::Context(_)
            | Self::Man { .. }
            | Self::Completions { .. }
            | Self::Version
            | Self::Sample(_)
            | Self::Ready => connection::Access::Local,
        }
    }

    /// Returns `false` for the commands that run a server or print a script or a manual page.
    fn has_result(&self) -> bool {
        !matches!(
            self,
            Self::Serve(_)
                | Self::Dev(_)
                | Self::Proxy(_)
                | Self::Sample(_)
                | Self::Man { .. }
                | Self::Completions { .. }
        )
    }
}

/// Renders the manual page of a command in roff format.
fn man_page(path: &[String]) -> Result<String, CliError> {
    let mut gogate = definition();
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

impl CliError {
    /// If the command `reports_difference` with exit code 1, every failure has exit code 2, as in diff(1).
    fn exit_code(&self, reports_difference: bool) -> ExitCode {
        ExitCode::from(match self {
            Self::Differs => 1,
            _ if reports_difference => 2,
            Self::Failed(_) => 1,
            Self::Usage(_) => 2,
            Self::Unknown(_) | Self::NotYet(_) => 3,
        })
    }
}

const WRONG_PORT_ADVICE: &str = "this does not look like gogate's admin API: --admin and GOGATE_ADMIN take a node's `admin.listen`, by default port 7070, not a port for traffic";

impl From<client::Error> for CliError {
    fn from(error: client::Error) -> Self {
        match error {
            client::Error::Address(message) => Self::Usage(message),
            client::Error::Refused { kind, detail, .. } if kind == "not-yet" => Self::NotYet(detail),
            client::Error::Refused { status, detail, .. } if detail.is_empty() => {
                Self::Failed(format!("the server responded with {status}\n{WRONG_PORT_ADVICE}"))
            }
            client::Error::Refused { detail, .. } => Self::Failed(detail),
            client::Error::Unknown(message) => Self::Unknown(message),
            client::Error::Unreachable(message) => Self::Failed(format!(
                "{message}\nstart one with `gogate dev` or `gogate serve`, or name the nodes with --admin, GOGATE_ADMIN or --context"
            )),
            client::Error::InvalidResponse(_) => Self::Failed(format!("{error}\n{WRONG_PORT_ADVICE}")),
        }
    }
}
