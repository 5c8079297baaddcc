//! The options that `config apply` and `config rollback` share: a message, and guards against large removals and openings.

use std::io::{self, IsTerminal};

use clap::Args;
use gogate_config::named_parts::sweeping_removals;

use crate::cli::{CliError, fetch::Request};

#[derive(Args, Default)]
pub(in crate::cli) struct CallOptions {
    /// Reason for the change, shown in `config log` and the console
    #[arg(short, long, value_name = "TEXT", allow_hyphen_values = true)]
    message: Option<String>,
    /// Refuse the change if it removes a protection, or accepts a withdrawn credential again
    #[arg(long)]
    deny_opening: bool,
}

#[derive(Args, Default)]
pub(in crate::cli) struct ChangeOptions {
    #[command(flatten)]
    pub(in crate::cli) call: CallOptions,
    /// On a terminal, do not ask before removing all listeners, most routes or a team's part
    #[arg(short, long)]
    yes: bool,
}

impl CallOptions {
    /// Adds the options that also apply to a dry run. A node of an older release refuses the call instead of ignoring them.
    pub(super) fn add_guards_to<R>(&self, call: Request<R>) -> Request<R> {
        call.flag("deny_opening", self.deny_opening)
    }

    pub(super) fn add_to<R>(&self, call: Request<R>) -> Request<R> {
        self.add_guards_to(call).optional("message", self.message.as_ref())
    }
}

impl ChangeOptions {
    /// Warns if the change from `before` to `after` removes suspiciously much. It asks for consent only on a
    /// terminal, so that scripts never block.
    pub(super) fn confirm_removals(
        &self,
        before: &str,
        after: &str,
        is_dry_run: bool,
    ) -> Result<(), CliError> {
        let warnings = sweeping_removals(before, after);
        if warnings.is_empty() {
            return Ok(());
        }
        warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
        eprintln!("If that is not intended, check that the file is complete and that --part is right.");
        let is_interactive =
            io::stdin().is_terminal() && io::stdout().is_terminal() && io::stderr().is_terminal();
        if self.yes || is_dry_run || !is_interactive {
            return Ok(());
        }
        eprint!("Apply it anyway? [y/N] ");
        let mut answer = String::new();
        if io::stdin().read_line(&mut answer).is_ok()
            && matches!(answer.trim().to_lowercase().as_str(), "y" | "yes")
        {
            return Ok(());
        }
        Err(CliError::Failed("cancelled; nothing was changed".into()))
    }
}
