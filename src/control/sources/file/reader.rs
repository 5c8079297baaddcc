//! Polls, reads and validates the gateway file without blocking the control plane's thread.

use std::{path::Path, sync::Arc};

use tracing::error;

use crate::{
    config::{
        self, Problem,
        named_file::{self, Changing, LOOK, Stamp},
    },
    control::publish::compile,
};

/// Returns the file's stamp once it is another one than `seen` and nobody is writing it.
pub(super) async fn changed(path: &Path, seen: Option<Stamp>) -> Option<Stamp> {
    let mut changing = Changing::default();
    loop {
        tokio::time::sleep(LOOK).await;
        let now = stamp(path).await;
        if changing.is_done(&[seen], &[now]) {
            return now;
        }
    }
}

pub(super) async fn stamp(path: &Path) -> Option<Stamp> {
    let file = path.to_owned();
    tokio::task::spawn_blocking(move || named_file::stamp(&file)).await.unwrap_or_default()
}

/// The text of the file, or why it cannot be a document: in short, and without any value of it, for whoever asks
/// whether this node is ready.
pub(super) async fn read(path: &Path, why: &str) -> Result<Arc<str>, String> {
    let file = path.display().to_string();
    let read = tokio::fs::read(path).await;
    let bytes = read.map_err(|error| {
        error!(%file, why, %error, "the gateway file cannot be read; what runs stays");
        format!("{file} cannot be read: {error}")
    })?;
    let checked = tokio::task::spawn_blocking(move || {
        let text: Arc<str> = config::text(&bytes).map_err(|problem| vec![problem])?.into();
        let document = config::check::document(&text)?;
        Ok((text, compile::compiles(document).err().unwrap_or_default()))
    });
    let checked = checked.await.unwrap_or_else(|error| {
        Err(vec![Problem::general(format!("it could not be checked: {error}"), None)])
    });
    let (text, unfit) = checked.map_err(|problems| {
        for problem in &problems {
            error!("{}", problem.in_file(&file));
        }
        error!(%file, why, problems = problems.len(), "the gateway file is not valid; what runs stays");
        format!("{file} is not valid: `gogate check {file}` says why")
    })?;
    let Some(reason) = unfit.first() else { return Ok(text) };
    error!(%file, why, %reason, "the gateway file cannot run on this node; what runs stays");
    Err(format!("{file} cannot run on this node: {reason}; correct that, and send SIGHUP"))
}
