//! `gogate serve`: one node in the foreground.

use std::path::{Path, PathBuf};

use clap::Args;
use gogate_config::{Kind, node::NodeConfig, node_file};
use gogate_control::sources::file::treat_first_file_as_changed;
use gogate_http::takeover::Binary;

use super::{CliError, Environment};
use crate::node;

#[derive(Args)]
pub(super) struct Serve {
    /// Gateway document that the node applies and watches, as with the key `gateway.file`; or a node file
    file: Option<PathBuf>,
    /// Node file; without it, a single node that listens on loopback only [env: GOGATE_CONFIG]
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Override a key of the node file; can be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Allow non-loopback admin and peer addresses without authentication
    #[arg(long)]
    insecure: bool,
    /// Exit when the parent process with this id exits
    #[arg(long, hide = true, value_name = "PID")]
    die_with: Option<i32>,
    /// Share listener ports with other nodes on this machine that also set this flag
    #[arg(long, hide = true)]
    share_ports: bool,
    /// Take over from the old node process, which is connected to standard input
    #[arg(long, hide = true)]
    take_over: bool,
}

impl Serve {
    pub(super) fn run(mut self, environment: Environment) -> Result<(), CliError> {
        if let Some(parent) = self.die_with {
            die_with(parent)?;
        }
        let kind = self.file.take().map(|file| self.adopt(file)).transpose()?;
        let binary = Binary::own(environment.contains_key("NOTIFY_SOCKET"));
        let config = self.config.or_else(|| environment.get("GOGATE_CONFIG").map(PathBuf::from));
        let mut config = load(config.as_deref(), environment, &self.set, self.insecure)?;
        config.shares_ports = self.share_ports;
        if kind == Some(Kind::Document) && config.cluster.is_none() {
            treat_first_file_as_changed(&config.data_dir).map_err(|error| {
                CliError::Failed(format!("cannot write to {}: {error}", config.data_dir.display()))
            })?;
        }
        run(config, self.take_over, binary)
    }

    /// Turns the positional argument into the options that fit the type of the file, and returns that type.
    fn adopt(&mut self, file: PathBuf) -> Result<Kind, CliError> {
        let name = file.display().to_string();
        let text = gogate_config::read(&file).map_err(|problem| CliError::Failed(problem.in_file(&name)))?;
        let kind = gogate_config::kind(&text);
        if kind == Kind::Document {
            self.set.splice(..0, [format!("gateway.file={name}"), "gateway.watch=true".into()]);
        } else if self.config.replace(file).is_some() {
            return Err(CliError::Usage(format!(
                "`{name}` is not a gateway document, and --config already names a node file"
            )));
        }
        Ok(kind)
    }
}

/// Loads the node's settings. The error lists every problem found.
pub(super) fn load(
    file: Option<&Path>,
    environment: Environment,
    set: &[String],
    insecure: bool,
) -> Result<NodeConfig, CliError> {
    let shown = file.map_or_else(|| "gogate".to_owned(), |file| file.display().to_string());
    let workers = node::workers::default_count();
    node_file::load_with_default_workers(file, environment, set, insecure, workers).map_err(|problems| {
        let lines: Vec<String> = problems.iter().map(|problem| problem.in_file(&shown)).collect();
        CliError::Failed(format!("the node cannot start\n{}", lines.join("\n")))
    })
}

/// Starts logging and runs a node with [`node::run`] until it exits.
pub(super) fn run(config: NodeConfig, takes_over: bool, binary: Option<Binary>) -> Result<(), CliError> {
    let log = gogate_telemetry::start(&config.log).map_err(CliError::Failed)?;
    if config.insecure {
        tracing::warn!("--insecure: anyone who reaches the admin or the peer address can change everything");
    }
    for problem in &config.ignored_variables {
        tracing::warn!("problem with an environment variable: ignored {problem}");
    }
    let ended = node::run(config, takes_over, binary);
    log.flush();
    ended.map_err(|error| CliError::Failed(error.to_string()))
}

/// Makes the kernel kill this process when its parent exits, even if the parent is killed.
pub(super) fn die_with(parent: i32) -> Result<(), CliError> {
    use rustix::process::{Pid, Signal, getppid, set_parent_process_death_signal};
    set_parent_process_death_signal(Some(Signal::KILL))
        .map_err(|error| CliError::Failed(format!("cannot set the parent-death signal: {error}")))?;
    // The parent may have exited before the death signal was set.
    if getppid().map(Pid::as_raw_pid) != Some(parent) {
        return Err(CliError::Failed(format!("the parent process {parent} has exited")));
    }
    Ok(())
}
