//! The messages that describe versions of the gateway document, like the messages of commits.
//!
//! They are records beside the history, because the encoding of a stored version cannot change.

use std::collections::BTreeSet;

use gogate_api as api;
use gogate_cluster::state::{RECORDS_SINCE, RecordWrite, State, Table, Version};

use super::required_format::require_format;
use crate::{context::Context, error::ApiError, invocation::Invocation, query::TIMEOUT_DEFAULT};

const MESSAGE_BYTES_MAX: usize = 2048;

const KEY_PREFIX: &str = "message/";

/// Runs `change`, and stores `message` with the version that it creates.
pub(crate) async fn with_message(
    call: Invocation<'_>,
    message: &str,
    change: impl Future<Output = Result<api::Applied, ApiError>>,
) -> Result<api::Applied, ApiError> {
    let message = message.trim();
    if message.is_empty() {
        return change.await;
    }
    if message.len() > MESSAGE_BYTES_MAX {
        return Err(ApiError::Malformed(format!(
            "`message` has more than {MESSAGE_BYTES_MAX} bytes: shorten it"
        )));
    }
    require_format(call, RECORDS_SINCE, "messages").await?;
    let before = call.context.cluster.read(|state| state.documents().current_version());
    let result = change.await;
    match &result {
        Ok(api::Applied { version, changed: true, dry_run: false, .. }) => {
            store(call.context, *version, message).await;
        }
        Err(ApiError::NotYet { version, .. }) if *version > before => {
            store(call.context, *version, message).await;
        }
        _ => {}
    }
    result
}

/// Returns the message of a version, or an empty string.
pub(super) fn message_of(state: &State, version: &Version) -> String {
    let record = state.records().get(Table::VersionNotes, &key(version));
    record.map(|record| String::from_utf8_lossy(&record.value).into_owned()).unwrap_or_default()
}

/// Identifies a version by its time and content, because a restore can renumber the versions.
fn key(version: &Version) -> String {
    format!("{KEY_PREFIX}{}/{}", version.at_ms, version.sha256)
}

/// Stores a message, and removes those whose versions have left the history.
async fn store(context: &Context, number: u64, message: &str) {
    let writes: Vec<_> = context.cluster.read(|state| {
        let versions = || state.documents().iter().chain(state.documents().staged());
        let kept: BTreeSet<_> = versions().map(|version| key(version)).collect();
        let keys = state.records().iter(Table::VersionNotes).map(|(key, _)| &**key);
        let obsolete = keys.filter(|key| key.starts_with(KEY_PREFIX) && !kept.contains(*key));
        let new = versions().find(|version| version.version == number);
        let new = new.map(|version| RecordWrite::put(Table::VersionNotes, key(version), message.to_owned()));
        obsolete.map(|key| RecordWrite::remove(Table::VersionNotes, key)).chain(new).collect()
    });
    // The document is applied already, so a lost message must not make the call fail.
    if let Err(error) = context.cluster.write_records(writes, TIMEOUT_DEFAULT).await {
        tracing::warn!(version = number, %error, "cannot store the message of a configuration version");
    }
}
