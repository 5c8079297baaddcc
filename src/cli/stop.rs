//! Shutdown signals for long-running commands.
//!
//! A command stops on SIGTERM, on Ctrl-C, or when its terminal closes. SIGHUP alone does not stop it, because
//! log rotation scripts send SIGHUP to every process named gogate.

use std::io::IsTerminal;

use tokio::signal::unix::{Signal, SignalKind, signal};

use super::CliError;

/// A listener for shutdown signals. It captures signals from the moment it is created.
pub(super) struct StopSignal {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
    /// Whether the process started in the foreground of a terminal. A background process outlives its
    /// terminal.
    has_terminal: bool,
}

impl StopSignal {
    pub(super) fn listen() -> Result<Self, CliError> {
        let listen =
            |kind| signal(kind).map_err(|error| CliError::Failed(format!("cannot handle signals: {error}")));
        Ok(Self {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
            hangup: listen(SignalKind::hangup())?,
            has_terminal: std::io::stdin().is_terminal() && is_in_foreground(),
        })
    }

    /// Waits for a shutdown signal.
    pub(super) async fn received(&mut self) {
        loop {
            tokio::select! {
                _ = self.terminate.recv() => return,
                _ = self.interrupt.recv() => return,
                _ = self.hangup.recv() => {
                    if self.has_terminal && !std::io::stdin().is_terminal() {
                        return;
                    }
                }
            }
        }
    }
}

/// Returns whether this process is in its terminal's foreground group (`pgrp` equals `tpgid` in proc(5)).
fn is_in_foreground() -> bool {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // Skip past the last `)`, because the parenthesized program name may contain any character.
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
    fields.get(2).is_some_and(|group| fields.get(5) == Some(group))
}
