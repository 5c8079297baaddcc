//! Polls, reads and validates the gateway file without blocking the control plane's thread.

use std::{path::Path, sync::Arc};

use gogate_config::{
    Problem,
    named_file::{self, FileChangeDebouncer, LOOK, Stamp},
    variables::{Variables, substitute},
};
use gogate_http::memory::{Ceiling, Claim, MemoryShortage};
use tracing::error;

use crate::{compile, document_memory};

/// Waits until the file's metadata differs from `seen` and has stopped changing, and returns the new
/// metadata.
pub(super) async fn wait_for_file_change(path: &Path, seen: Option<Stamp>) -> Option<Stamp> {
    let mut changing = FileChangeDebouncer::default();
    loop {
        tokio::time::sleep(LOOK).await;
        let now = read_file_metadata(path).await;
        if changing.is_done(&[seen], &[now]) {
            return now;
        }
    }
}

pub(super) async fn read_file_metadata(path: &Path) -> Option<Stamp> {
    let file = path.to_owned();
    tokio::task::spawn_blocking(move || named_file::stamp(&file)).await.unwrap_or_default()
}

/// Decodes the file's content and fills in its variables.
pub(super) fn fill_in(bytes: &[u8], variables: &Variables) -> Result<Arc<str>, Vec<Problem>> {
    Ok(substitute(gogate_config::text(bytes).map_err(|problem| vec![problem])?, variables)?.into())
}

/// Reads and validates the file. Details are logged; the returned error is short and quotes no values,
/// because `/readyz` shows it.
pub(super) async fn read_and_validate(
    path: &Path,
    variables: Variables,
    why: &str,
    memory: Claim,
) -> Result<Arc<str>, String> {
    let file = path.display().to_string();
    let read = tokio::fs::read(path).await;
    let bytes = read.map_err(|error| {
        error!(%file, why, %error, "the gateway file cannot be read; keeping the current configuration");
        format!("{file} cannot be read: {error}")
    })?;
    let checked = Ceiling::Optional.run_blocking(move || {
        let _memory = memory;
        let text = fill_in(&bytes, &variables)?;
        let document = gogate_config::check::document(&text)?;
        Ok((text, compile::ensure_document_compiles(document).err().unwrap_or_default()))
    });
    let checked = checked.await.map_err(|error| {
        error!(%file, why, %error, "the gateway file cannot be checked; keeping the current configuration");
        format!("{file} cannot be checked: {error}")
    })?;
    let (text, compile_errors) = checked.map_err(|problems: Vec<Problem>| {
        for problem in &problems {
            error!("{}", problem.in_file(&file));
        }
        error!(%file, why, problems = problems.len(), "invalid gateway file; keeping the current configuration");
        format!("{file} is not valid: `gogate check {file}` says why")
    })?;
    let Some(reason) = compile_errors.first().map(Problem::message) else { return Ok(text) };
    error!(%file, why, %reason, "configuration reload failed: the gateway file cannot run on this node; keeping the current configuration");
    Err(format!("{file} cannot run on this node: {reason}; correct that, and send SIGHUP"))
}

/// Makes room for [`read_and_validate`], which also reports a file that cannot be read.
pub(super) async fn claim_memory(path: &Path) -> Result<Claim, MemoryShortage> {
    let bytes = tokio::fs::read(path).await.unwrap_or_default();
    Claim::new(document_memory::for_compiling(&String::from_utf8_lossy(&bytes))).await
}
