//! Decides when a changed file is read again, and records reloads that fail.
//!
//! The files that the gateway document names, the credential files of the node and JWKS URLs each have a
//! [`ReloadStatus`]. The admin API and the metrics report all of them in the same way.

pub(crate) mod refresher;
mod status;
mod trigger;
mod writers;

use std::time::Duration;

use gogate_config::saved_text::significant_lines;

pub use self::{
    status::{ReloadProblem, ReloadStatus},
    trigger::{FileState, ReloadTrigger},
};

/// The time after which a check of files that has not returned is reported as a failure.
const POLL_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs `poll` on a blocking thread, so that a hung file system does not delay other tasks. Calls `report` if
/// `poll` hangs or panics, and returns `None` if it panics.
pub async fn poll_on_blocking_thread<T: Send + 'static>(
    poll: impl FnOnce() -> T + Send + 'static,
    report: impl Fn(String),
) -> Option<T> {
    let mut task = tokio::task::spawn_blocking(poll);
    let outcome = match tokio::time::timeout(POLL_TIMEOUT, &mut task).await {
        Ok(outcome) => outcome,
        Err(_) => {
            report("cannot check for changes, because a file system does not respond".to_owned());
            task.await
        }
    };
    outcome.map_err(|error| report(format!("cannot check for changes: {error}"))).ok()
}

/// Returns whether a file of keys or users is blank, or has only an empty list of keys in JSON or YAML. Every
/// kind of key file accepts all of these forms, so that no way of emptying one leaves the old keys in use.
pub(crate) fn lists_no_keys(text: &str) -> bool {
    let characters = significant_lines(text).flat_map(str::chars).filter(|c| !c.is_whitespace());
    ["", r#"{"keys":[]}"#, "keys:[]"].iter().any(|empty| characters.clone().eq(empty.chars()))
}
