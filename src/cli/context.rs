//! `gogate context`: manages the named contexts, each with the addresses and credentials of one cluster.

pub(super) mod file;

use std::path::{self, PathBuf};

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use self::file::{ContextFile, Contexts};
use super::{
    CliError, Environment, Format,
    connection::{ConnectionOptions, Selection, connect},
    output::{Table, cell, report, show},
};

#[derive(Subcommand)]
pub(super) enum ContextCommand {
    /// List the contexts, without their tokens
    List,
    /// Show one context, without its token
    Get {
        /// Name of the context
        name: String,
    },
    /// Store the options --admin, --token, --ca, --cert and --key under a name
    Create(NewContext),
    /// Delete a context; its cluster is not affected
    Delete {
        /// Name of the context
        name: String,
    },
    /// Select the current context, which commands use unless an option or a variable overrides it
    Use {
        /// Name of the context
        #[arg(required_unless_present = "none")]
        name: Option<String>,
        /// Select no context, so that commands call http://127.0.0.1:7070
        #[arg(long, conflicts_with = "name")]
        none: bool,
    },
    /// Print the name of the context that commands use in this shell; exit with 1 if there is none
    Current,
}

#[derive(Args)]
pub(super) struct NewContext {
    /// Name of the context
    #[arg(value_parser = parse_context_name)]
    name: String,
    /// Read the token from this file whenever the context is used, instead of storing --token
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Replace an existing context of this name, with all of its settings
    #[arg(long)]
    replace: bool,
}

fn parse_context_name(name: &str) -> Result<String, &'static str> {
    gogate_config::check_name(name).map(|()| name.to_owned())
}

impl ContextCommand {
    pub(super) fn run(
        self,
        options: &ConnectionOptions,
        output: Format,
        environment: &Environment,
    ) -> Result<(), CliError> {
        let file = ContextFile::locate(environment)?;
        match self {
            Self::List => {
                let contexts = file.read()?;
                let rows = contexts.by_name.keys().map(|name| describe(&contexts, name));
                let rows = rows.collect::<Result<Vec<_>, _>>()?;
                show(output, &json!(rows), || table(&rows))?;
                warn_if_current_is_overridden(options, environment, contexts.current.as_deref());
                Ok(())
            }
            Self::Get { name } => show_one(output, &describe(&file.read()?, &name)?),
            Self::Create(new) => show_one(output, &new.store(options, &file)?),
            Self::Delete { name } => {
                let was_current = file.update(|contexts| {
                    contexts.get(&name)?;
                    contexts.by_name.remove(&name);
                    Ok(contexts.current.take_if(|current| *current == name).is_some())
                })?;
                if was_current {
                    eprintln!("warning: there is no current context now; `gogate context use` selects one");
                }
                report(output, &json!({ "name": name, "deleted": true }), &format!("deleted {name}\n"))
            }
            Self::Use { name, none: _ } => {
                file.update(|contexts| {
                    name.as_deref().map(|name| contexts.get(name)).transpose()?;
                    contexts.current.clone_from(&name);
                    Ok(())
                })?;
                warn_if_current_is_overridden(options, environment, name.as_deref());
                let text = match &name {
                    Some(name) => format!("the current context is {name}\n"),
                    None => "there is no current context\n".to_owned(),
                };
                report(output, &json!({ "current": name }), &text)
            }
            Self::Current => {
                let contexts = file.read()?;
                let name = match options.select(environment)? {
                    Selection::Named(name) => name,
                    Selection::Current => contexts.current.as_deref().ok_or_else(|| {
                        CliError::Failed(
                            "there is no current context; `gogate context use` selects one".into(),
                        )
                    })?,
                    Selection::Direct(cause) => {
                        return Err(CliError::Failed(format!("no context is used, because {cause} is set")));
                    }
                };
                report(output, &describe(&contexts, name)?, &format!("{name}\n"))
            }
        }
    }
}

impl NewContext {
    /// Validates and stores the context, and returns its description. Variables are not stored, because they
    /// may belong to another cluster.
    fn store(self, options: &ConnectionOptions, file: &ContextFile) -> Result<Value, CliError> {
        let Self { name, token_file, replace } = self;
        let mut context = options.to_context().ok_or_else(|| {
            CliError::Usage("a context needs the addresses of its nodes: add --admin URL[,URL...]".into())
        })?;
        if context.token.is_some() && token_file.is_some() {
            return Err(CliError::Usage("--token and --token-file cannot be used together".into()));
        }
        if context.token.as_ref().is_some_and(|token| token.trim().is_empty()) {
            return Err(CliError::Usage("--token is empty: remove it if the cluster needs no token".into()));
        }
        context.token_file = token_file;
        // The context must work in every directory.
        for own in [&mut context.token_file, &mut context.ca, &mut context.cert, &mut context.key]
            .into_iter()
            .flatten()
        {
            *own = path::absolute(&*own)
                .map_err(|error| CliError::Failed(format!("{}: {error}", own.display())))?;
        }
        connect(&context)?;
        file.update(|contexts| {
            if contexts.by_name.insert(name.clone(), context).is_some() && !replace {
                return Err(CliError::Failed(format!(
                    "the context `{name}` exists: add --replace to replace it"
                )));
            }
            describe(contexts, &name)
        })
    }
}

fn warn_if_current_is_overridden(
    options: &ConnectionOptions,
    environment: &Environment,
    current: Option<&str>,
) {
    match options.select(environment) {
        Ok(Selection::Named(name)) if Some(name) != current => {
            eprintln!(
                "warning: commands use the context `{name}`, because --context or GOGATE_CONTEXT names it"
            );
        }
        Ok(Selection::Direct(cause)) if current.is_some() => {
            eprintln!("warning: commands do not use the current context while {cause} is set");
        }
        Ok(_) => {}
        Err(error) => eprintln!("warning: {error}"),
    }
}

/// Describes a context for output. The description states only whether there is a token.
fn describe(contexts: &Contexts, name: &str) -> Result<Value, CliError> {
    let context = contexts.get(name)?;
    let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
    Ok(json!({
        "name": name,
        "current": contexts.current.as_deref() == Some(name),
        "admin": context.admin,
        "has_token": context.token.is_some() || context.token_file.is_some(),
        "token_file": path(&context.token_file),
        "ca": path(&context.ca),
        "cert": path(&context.cert),
        "key": path(&context.key),
    }))
}

fn show_one(output: Format, description: &Value) -> Result<(), CliError> {
    show(output, description, || table(std::slice::from_ref(description)))
}

fn table(descriptions: &[Value]) -> Table {
    let mut table = Table::new(&["NAME", "CURRENT", "ADMIN", "TOKEN", "CA", "CERT"]);
    for context in descriptions {
        let current = if context["current"] == true { "*" } else { "-" };
        let is_stored = context["has_token"] == true && context["token_file"].is_null();
        let token = if is_stored { "(stored)".to_owned() } else { cell(&context["token_file"]) };
        let [name, admin, ca, cert] = ["name", "admin", "ca", "cert"].map(|key| cell(&context[key]));
        table.row([name, current.to_owned(), admin, token, ca, cert]);
    }
    table
}
