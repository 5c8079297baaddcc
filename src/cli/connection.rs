//! Decides which cluster a command calls, and with which credentials.
//!
//! The address and the credentials come either from a context or from the variables, and never from both.
//! Otherwise, one cluster could receive the token of another.

use std::path::PathBuf;

use clap::Args;

use super::{
    CliError, Environment,
    client::Client,
    context::file::{Context, ContextFile},
    output::{printable, warn_of_unreached_nodes},
};

/// The admin API address that applies if no option, variable or context names one.
const DEFAULT_ADMIN_URL: &str = "http://127.0.0.1:7070";

pub(super) const CONTEXT_VARIABLE: &str = "GOGATE_CONTEXT";
const ADMIN_VARIABLE: &str = "GOGATE_ADMIN";
const TOKEN_VARIABLE: &str = "GOGATE_TOKEN";
const CA_VARIABLE: &str = "GOGATE_CA";
const CERT_VARIABLE: &str = "GOGATE_CERT";
const KEY_VARIABLE: &str = "GOGATE_KEY";

/// The variables that describe a connection without a context.
const CONNECTION_VARIABLES: [&str; 5] =
    [ADMIN_VARIABLE, TOKEN_VARIABLE, CA_VARIABLE, CERT_VARIABLE, KEY_VARIABLE];

#[derive(Args)]
pub(super) struct ConnectionOptions {
    /// Named context with the addresses and credentials of a cluster [env: GOGATE_CONTEXT] [default: the
    /// current context]
    #[arg(long, global = true, value_name = "NAME")]
    context: Option<String>,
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
}

/// The kind of access that a command needs, which decides whether a context applies and is printed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    /// The command works offline or belongs to this machine's node, so only `--context` selects a context.
    Local,
    /// The command only reads.
    Read,
    /// The command changes something, so it prints its context first.
    Change,
}

/// The source of a command's address and credentials.
pub(super) enum Selection<'a> {
    /// The context that `--context` or `GOGATE_CONTEXT` names.
    Named(&'a str),
    /// The current context, if there is one.
    Current,
    /// The options and variables, because the option or variable with this name is set.
    Direct(&'static str),
}

/// Returns the value of a variable. An empty variable counts as missing.
fn variable<'a>(environment: &'a Environment, name: &str) -> Option<&'a str> {
    environment.get(name).map(String::as_str).filter(|value| !value.is_empty())
}

fn connection_variables_in(environment: &Environment) -> impl Iterator<Item = &'static str> {
    CONNECTION_VARIABLES.into_iter().filter(|name| variable(environment, name).is_some())
}

/// Fails if a variable that names a cluster is empty. A script that has lost the value must not change the current
/// context's cluster instead of the intended one.
fn refuse_empty_selection(environment: &Environment, current: &str) -> Result<(), CliError> {
    let is_empty = |name: &&str| environment.get(*name).is_some_and(String::is_empty);
    [CONTEXT_VARIABLE, ADMIN_VARIABLE].into_iter().find(is_empty).map_or(Ok(()), |name| {
        Err(CliError::Usage(format!(
            "{name} is set but empty: give it a value, or unset it to change the current context `{current}`"
        )))
    })
}

impl ConnectionOptions {
    /// Returns whether an option or `GOGATE_ADMIN` names the nodes.
    pub(super) fn names_nodes(&self, environment: &Environment) -> bool {
        self.context.is_some() || self.admin.is_some() || variable(environment, ADMIN_VARIABLE).is_some()
    }

    /// Returns the context that the options alone describe, or `None` without `--admin`.
    pub(super) fn to_context(&self) -> Option<Context> {
        self.admin.is_some().then(|| self.with_variables(&Environment::new()))
    }

    /// Applies the order of precedence: `--context` or `--admin`, then `GOGATE_CONTEXT` or `GOGATE_ADMIN`,
    /// and then the current context.
    pub(super) fn select<'a>(&'a self, environment: &'a Environment) -> Result<Selection<'a>, CliError> {
        let ambiguous =
            |both: &str, advice: &str| Err(CliError::Usage(format!("{both} both name a cluster: {advice}")));
        match (&self.context, &self.admin) {
            (Some(_), Some(_)) => return ambiguous("--context and --admin", "remove one of them"),
            (Some(name), None) => return Ok(Selection::Named(name)),
            (None, Some(_)) => return Ok(Selection::Direct("--admin")),
            (None, None) => {}
        }
        if let Some(name) = variable(environment, CONTEXT_VARIABLE) {
            return match variable(environment, ADMIN_VARIABLE) {
                Some(_) => {
                    ambiguous("GOGATE_CONTEXT and GOGATE_ADMIN", "unset one of them, or add --context")
                }
                None => Ok(Selection::Named(name)),
            };
        }
        // Credentials without an address are meant for the default address, and not for the current context.
        let options = [
            ("--token", self.token.is_some()),
            ("--ca", self.ca.is_some()),
            ("--cert", self.cert.is_some()),
            ("--key", self.key.is_some()),
        ];
        let option = options.into_iter().find_map(|(name, is_set)| is_set.then_some(name));
        Ok(connection_variables_in(environment)
            .next()
            .or(option)
            .map_or(Selection::Current, Selection::Direct))
    }

    /// Creates the client for a command, and reports on stderr which context applies if the user needs to know.
    pub(super) fn client(&self, environment: &Environment, access: Access) -> Result<Client, CliError> {
        let direct = self.with_variables(environment);
        if access == Access::Local && self.context.is_none() {
            return connect(&direct);
        }
        let file = ContextFile::locate(environment);
        let (name, contexts) = match self.select(environment)? {
            Selection::Named(name) => (name.to_owned(), file?.read()?),
            Selection::Current => {
                let Ok(file) = file else { return connect(&direct) };
                let mut contexts = file.read()?;
                let Some(name) = contexts.current.take() else { return connect(&direct) };
                if access == Access::Change {
                    refuse_empty_selection(environment, &name)?;
                }
                (name, contexts)
            }
            Selection::Direct(cause) => {
                // A forgotten variable could otherwise send a command to an unexpected cluster unnoticed. An
                // invalid file is ignored here, because the command does not depend on it.
                let may_surprise =
                    self.admin.is_none() && (access == Access::Change || cause != ADMIN_VARIABLE);
                if may_surprise && let Some(current) = file.ok().and_then(|file| file.read().ok()?.current) {
                    let admin = printable(&direct.admin);
                    eprintln!(
                        "context: none ({admin}), because {cause} overrides the current context `{current}`"
                    );
                }
                return connect(&direct);
            }
        };
        let context = self.overlay(contexts.get(&name)?);
        if access == Access::Change {
            eprintln!("context: {name} ({})", printable(&context.admin));
        }
        let ignored: Vec<&str> = connection_variables_in(environment).collect();
        if !ignored.is_empty() {
            eprintln!("note: the context `{name}` is used instead of {}", ignored.join(", "));
        }
        connect(&context).map_err(|error| CliError::Failed(format!("context `{name}`: {error}")))
    }

    /// Returns the options, completed by the variables.
    fn with_variables(&self, environment: &Environment) -> Context {
        let text =
            |own: &Option<String>, name| own.clone().or_else(|| variable(environment, name).map(Into::into));
        let file =
            |own: &Option<PathBuf>, name| own.clone().or_else(|| variable(environment, name).map(Into::into));
        Context {
            admin: text(&self.admin, ADMIN_VARIABLE).unwrap_or_else(|| DEFAULT_ADMIN_URL.to_owned()),
            token: text(&self.token, TOKEN_VARIABLE),
            token_file: None,
            ca: file(&self.ca, CA_VARIABLE),
            cert: file(&self.cert, CERT_VARIABLE),
            key: file(&self.key, KEY_VARIABLE),
        }
    }

    /// Returns `stored` with the options in place of its values. `--token` also replaces a token file, and
    /// `--cert` and `--key` replace the stored pair as a whole.
    fn overlay(&self, stored: &Context) -> Context {
        let has_pair = self.cert.is_some() || self.key.is_some();
        let (cert, key) = if has_pair { (&self.cert, &self.key) } else { (&stored.cert, &stored.key) };
        Context {
            admin: stored.admin.clone(),
            token: self.token.clone().or_else(|| stored.token.clone()),
            token_file: stored.token_file.clone().filter(|_| self.token.is_none()),
            ca: self.ca.clone().or_else(|| stored.ca.clone()),
            cert: cert.clone(),
            key: key.clone(),
        }
    }
}

/// Creates a client from addresses and credentials. It reads their files, but sends nothing.
pub(super) fn connect(context: &Context) -> Result<Client, CliError> {
    let token = context.read_token()?.map(|token| token.trim_end().to_owned());
    let addresses = context.admin.split(',');
    let own = match (&context.cert, &context.key) {
        (Some(cert), Some(key)) => Some((cert.as_path(), key.as_path())),
        (None, None) => None,
        _ => return Err(CliError::Usage("--cert and --key must be used together".into())),
    };
    let client = match &context.ca {
        Some(ca) => {
            let tls = gogate_tls::client(ca, own, &["http/1.1"]).map_err(CliError::Failed)?;
            Client::with_tls(addresses, token, tls)?
        }
        // Without a CA there is no TLS, and the token would be sent in clear text.
        None if own.is_some() && !addresses.clone().all(|address| address.trim().starts_with("http://")) => {
            return Err(CliError::Usage("--cert and --key require --ca, which enables TLS".into()));
        }
        None => Client::new(addresses, token)?,
    };
    Ok(client
        .on_unreached_nodes(warn_of_unreached_nodes)
        .on_warning(|text| eprintln!("warning: {}", printable(text))))
}
