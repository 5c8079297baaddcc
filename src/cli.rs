//! The command line: what it takes, what it prints, how it exits.
//!
//! Invariants: a response goes to stdout, everything else to stderr; exit codes are 0 done, 1 refused or failed, 2 wrong
//! usage, 3 outcome unknown; the environment is what `main` read. Neighbours: one file below for each group of
//! commands; those that talk to a cluster do so through `gogate_client` alone.

mod backends;
mod budget;
mod certificate;
mod certificate_files;
mod certificate_import;
mod change;
pub mod check;
mod cluster;
mod config;
mod dev;
mod explain;
mod failures;
mod fetch;
mod import;
mod output;
mod probe;
mod proxy;
mod sample;
mod serve;
mod service;
mod stop;
mod token;
mod top;

use std::{collections::BTreeMap, ffi::OsString, path::PathBuf, process::ExitCode};

use clap::{
    Args, CommandFactory, Parser, Subcommand, ValueEnum,
    error::{ContextKind, ContextValue},
};
use gogate_client::{self as client, Client};
use tokio::signal::unix::{SignalKind, signal};

/// Where the admin API is unless told otherwise.
const ADMIN_DEFAULT: &str = "http://127.0.0.1:7070";

/// The variables that the process was started with and that concern it.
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
    target: Target,
    #[command(subcommand)]
    command: Command,
}

/// Which cluster, and how its responses are shown.
#[derive(Args)]
#[command(next_help_heading = "Global options")]
struct Target {
    /// Admin API of the nodes; if one does not respond, the next is tried [env: GOGATE_ADMIN] [default: http://127.0.0.1:7070]
    #[arg(long, global = true, value_name = "URL[,URL...]")]
    admin: Option<String>,
    /// Token for the admin API [env: GOGATE_TOKEN]
    #[arg(long, global = true, value_name = "TOKEN")]
    token: Option<String>,
    /// CA certificate (PEM) that verifies the nodes, for https:// addresses [env: GOGATE_CA]
    #[arg(long, global = true, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Client certificate (PEM), with --key [env: GOGATE_CERT]
    #[arg(long, global = true, value_name = "FILE")]
    cert: Option<PathBuf>,
    /// Private key of the client certificate [env: GOGATE_KEY]
    #[arg(long, global = true, value_name = "FILE")]
    key: Option<PathBuf>,
    /// Output format
    #[arg(short, long, global = true, value_enum, default_value_t = Format::Table)]
    output: Format,
}

/// How a response is shown.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Format {
    /// Tables, for people
    Table,
    /// JSON, as the API returns it
    Json,
    /// The same as YAML
    Yaml,
}

#[derive(Subcommand)]
enum Command {
    /// Run one node in the foreground
    Serve(serve::Serve),
    /// Run a temporary cluster on this machine, with sample services behind it
    Dev(dev::Dev),
    /// Run one node that serves a domain over HTTPS, with a certificate that it orders and renews
    Proxy(proxy::Proxy),
    /// Validate a node file or a gateway document
    Check {
        /// The file
        file: PathBuf,
    },
    /// Make a gateway document of another gateway's configuration
    Import(import::Import),
    /// Read and change the gateway document
    #[command(subcommand)]
    Config(config::Config),
    /// Register and look up service instances
    #[command(subcommand)]
    Service(service::Service),
    /// Show the rate limits that the nodes share
    #[command(subcommand)]
    Budget(budget::Budget),
    /// Show which route and service take a request, and why other routes do not
    Explain(explain::Explain),
    /// Show every endpoint as every node sees it: health, circuit breaker, last error
    Backends {
        /// Only endpoints of this service
        service: Option<String>,
    },
    /// Show the last requests that failed or were refused, and why
    Failures(failures::Failures),
    /// Watch the traffic and health of the whole cluster
    Top,
    /// Show the certificates of the gateway document and their state on each node, and renew them
    #[command(subcommand)]
    Certificate(certificate::Certificate),
    /// Show the cluster and manage its nodes
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Create tokens for the admin API
    #[command(subcommand)]
    Token(token::Token),
    /// Print a manual page: `gogate man config apply | man -l -`
    Man {
        /// The command [default: gogate itself]
        command: Vec<String>,
    },
    /// Print a script for shell completion: `source <(gogate completions bash)`
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// Print the version
    Version,
    /// Run a small HTTP service that registers itself
    #[command(hide = true)]
    Sample(sample::Sample),
    /// Exit with 0 if the node is ready, for health checks of containers
    Ready,
}

/// Why a command did not do what was asked, and so the exit code.
#[derive(Debug, thiserror::Error)]
pub enum CliError {
    /// Refused or failed: 1.
    #[error("{0}")]
    Failed(String),
    /// Wrong usage: 2.
    #[error("{0}")]
    Usage(String),
    /// It may have been done, or may yet be: 3.
    #[error("outcome unknown: {0}")]
    Unknown(String),
    /// It is written, but does not run everywhere yet: 3.
    #[error("{0}")]
    NotYet(String),
}

/// Runs the command that `args` name.
#[must_use]
pub fn run(args: impl IntoIterator<Item = OsString>, environment: Environment) -> ExitCode {
    let cli = match Cli::try_parse_from(args) {
        Ok(cli) => cli,
        Err(mut error) => {
            let found = elsewhere(&error);
            if !found.is_empty() {
                error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(found));
            }
            // Help and version are no errors, and go to stdout.
            let _ = error.print();
            return ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(2));
        }
    };
    match cli.run(environment) {
        Ok(code) => code,
        Err(error) => {
            eprintln!("gogate: {error}");
            error.exit_code()
        }
    }
}

/// The commands that may be meant by a word that is none in its place: `config apply` for `gogate apply`.
fn elsewhere(error: &clap::Error) -> Vec<String> {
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

/// Runs `work` on a runtime that ends with it: a command needs no more than one thread.
fn block_on<T>(work: impl Future<Output = Result<T, CliError>>) -> Result<T, CliError> {
    let failed = |error: std::io::Error| CliError::Failed(format!("cannot start: {error}"));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
    runtime.block_on(async {
        // Whoever rotates logs sends these to every process that is called gogate. Once they are listened to, they end
        // nothing.
        for kind in [SignalKind::hangup(), SignalKind::user_defined1()] {
            drop(signal(kind).map_err(failed)?);
        }
        work.await
    })
}

// === impl Cli ===

impl Cli {
    fn run(self, environment: Environment) -> Result<ExitCode, CliError> {
        let Self { target, command } = self;
        let client = || target.client(&environment);
        let output = target.output;
        match command {
            Command::Serve(serve) => serve.run(environment)?,
            Command::Dev(dev) => block_on(dev.run(environment))?,
            Command::Proxy(proxy) => proxy.run(environment)?,
            Command::Check { file } => {
                return check::run(&file, &mut std::io::stdout())
                    .map_err(|error| CliError::Failed(format!("cannot write the output: {error}")));
            }
            Command::Import(import) => import.run()?,
            Command::Config(config) => block_on(config.run(&client()?, output, &environment))?,
            Command::Service(service) => block_on(service.run(&client()?, output))?,
            Command::Budget(budget) => block_on(budget.run(&client()?, output))?,
            Command::Explain(explain) => block_on(explain.run(&client()?, output))?,
            Command::Backends { service } => {
                block_on(backends::run(&client()?, output, service.as_deref()))?;
            }
            Command::Failures(failures) => block_on(failures.run(&client()?, output))?,
            Command::Top => block_on(top::run(&client()?, output, &environment))?,
            Command::Certificate(certificate) => block_on(certificate.run(&client()?, output))?,
            Command::Cluster(cluster) => block_on(cluster.run(&client()?, output))?,
            Command::Token(token) => token.run(output)?,
            Command::Completions { shell } => {
                let mut script = Vec::new();
                clap_complete::generate(shell, &mut Self::command(), "gogate", &mut script);
                output::print(&String::from_utf8_lossy(&script))?;
            }
            Command::Man { command } => output::print(&page(&command)?)?,
            Command::Version => println!("gogate {}", crate::node::BUILD),
            Command::Sample(sample) => block_on(sample.run(client()?))?,
            Command::Ready => {
                let is_named = target.admin.is_some()
                    || environment.get("GOGATE_ADMIN").is_some_and(|admin| !admin.is_empty());
                let client = if is_named { client()? } else { probe::own_node(&environment)? };
                block_on(probe::ready(&client))?;
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// The manual's page of a command, in roff.
fn page(path: &[String]) -> Result<String, CliError> {
    let mut gogate = Cli::command();
    gogate.build();
    let mut command = &gogate;
    for name in path {
        let found = command.find_subcommand(name);
        command = found
            .ok_or_else(|| CliError::Usage(format!("`{}` has no command `{name}`", command.get_name())))?;
    }
    let name = ["gogate"].into_iter().chain(path.iter().map(String::as_str)).collect::<Vec<_>>().join("-");
    let mut page = Vec::new();
    let rendered = clap_mangen::Man::new(command.clone()).title(name).render(&mut page);
    rendered.map_err(|error| CliError::Failed(error.to_string()))?;
    Ok(String::from_utf8_lossy(&page).into_owned())
}

// === impl Target ===

impl Target {
    fn client(&self, environment: &Environment) -> Result<Client, CliError> {
        // An empty variable counts as missing.
        let variable = |name: &str| environment.get(name).filter(|value| !value.is_empty());
        let admin = self.admin.as_ref().or_else(|| variable("GOGATE_ADMIN"));
        let token = self.token.as_ref().or_else(|| variable("GOGATE_TOKEN"));
        let token = token.map(|token| token.trim_end().to_owned());
        let addresses = admin.map_or(ADMIN_DEFAULT, String::as_str).split(',');
        let file =
            |own: &Option<PathBuf>, name: &str| own.clone().or_else(|| variable(name).map(PathBuf::from));
        let (cert, key) = (file(&self.cert, "GOGATE_CERT"), file(&self.key, "GOGATE_KEY"));
        let own = match (&cert, &key) {
            (Some(cert), Some(key)) => Some((cert.as_path(), key.as_path())),
            (None, None) => None,
            _ => return Err(CliError::Usage("--cert and --key go together".into())),
        };
        let Some(ca) = file(&self.ca, "GOGATE_CA") else {
            return Ok(Client::new(addresses, token)?);
        };
        let tls = crate::tls::client(&ca, own, &["http/1.1"]);
        Ok(Client::with_tls(addresses, token, tls.map_err(CliError::Failed)?)?)
    }
}

// === impl CliError ===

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
            client::Error::Address(said) => Self::Usage(said),
            client::Error::Refused { kind, detail, .. } if kind == "not-yet" => Self::NotYet(detail),
            client::Error::Refused { detail, .. } => Self::Failed(detail),
            client::Error::Unknown(said) => Self::Unknown(said),
            client::Error::Unreachable(said) => Self::Failed(format!(
                "{said}\nstart one with `gogate dev` or `gogate serve`, or name the nodes with --admin or GOGATE_ADMIN"
            )),
            client::Error::InvalidResponse(_) => Self::Failed(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn a_command_without_its_group_is_found() {
        let found = |line: &str| elsewhere(&Cli::try_parse_from(line.split(' ')).err().unwrap());
        assert_eq!(found("gogate apply f"), ["config apply"]);
        assert_eq!(found("gogate status"), ["config status", "cluster status"]);
        assert_eq!(found("gogate config check f"), ["check"]);
        assert_eq!(found("gogate service drain a"), ["service disable", "cluster drain"]);
        assert!(found("gogate nothing").is_empty());
    }

    #[test]
    fn every_command_has_a_page_of_the_manual() {
        let page = |path: &[&str]| page(&path.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>());
        assert!(page(&[]).unwrap().contains("config"));
        assert!(page(&["config", "apply"]).unwrap().contains("if\\-version"));
        assert!(matches!(page(&["config", "nothing"]), Err(CliError::Usage(_))));
    }
}
