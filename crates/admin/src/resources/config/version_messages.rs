//! The messages that describe versions of the gateway document, like the messages of commits.
//!
//! They are records beside the history, because the encoding of a stored version cannot change.

use std::collections::BTreeSet;

use gogate_api as api;
use gogate_cluster::state::{EDITS_SINCE, RECORDS_SINCE, State, StoredVersion, Table};
use gogate_control::records::{RecordTable, RecordValue};

use crate::{
    call::{invocation::Invocation, query::TIMEOUT_DEFAULT},
    context::Context,
    error::ApiError,
    resources::common::required_format::require_format,
};

const MESSAGE_BYTES_MAX: usize = 2048;

const KEY_PREFIX: &str = "message/";

const MESSAGES: RecordTable<Message> = RecordTable::new(Table::VersionNotes);

/// A message, which is stored as plain text.
struct Message(String);

impl RecordValue for Message {
    fn encode(&self) -> Vec<u8> {
        self.0.as_bytes().to_vec()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        Some(Self(String::from_utf8_lossy(bytes).into_owned()))
    }
}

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
pub(super) fn message_of(state: &State, version: &StoredVersion) -> String {
    let (records, prefix) = (state.records(), time_prefix(version));
    let read = |format| MESSAGES.get(records, &key(version, format)).ok().flatten();
    let of_older_format = || {
        MESSAGES.undecoded(records, &prefix).next()?;
        read(0)
    };
    read(state.format()).or_else(of_older_format).map(|message| message.value.0).unwrap_or_default()
}

fn time_prefix(version: &StoredVersion) -> String {
    format!("{KEY_PREFIX}{}/", version.at_ms)
}

/// Identifies a version by its time and content, because a restore can renumber the versions. Older releases look for the
/// SHA-256 of the content, which is slow to compute for a large document.
fn key(version: &StoredVersion, format: u8) -> String {
    match format >= EDITS_SINCE {
        true => format!("{}{:08x}", time_prefix(version), version.text.checksum()),
        false => format!("{}{}", time_prefix(version), version.sha256()),
    }
}

/// Stores a message, and removes those whose versions have left the history.
async fn store(context: &Context, number: u64, message: &str) {
    let writes: Vec<_> = context.cluster.read(|state| {
        let versions = || state.documents().history().chain(state.documents().stored_staged());
        let kept: BTreeSet<_> = versions().map(|version| time_prefix(version)).collect();
        let is_kept = |key: &str| kept.contains(key.trim_end_matches(|character| character != '/'));
        let keys = MESSAGES.undecoded(state.records(), KEY_PREFIX).map(|(key, _)| &**key);
        let obsolete = keys.filter(|key| !is_kept(key));
        let new =
            versions().find(|version| version.version == number).map(|version| key(version, state.format()));
        let new = new.map(|key| MESSAGES.put(key, &Message(message.to_owned())));
        obsolete.map(|key| MESSAGES.remove(key)).chain(new).collect()
    });
    // The document is applied already, so a lost message must not make the call fail.
    if let Err(error) = context.cluster.write_records(writes, TIMEOUT_DEFAULT).await {
        tracing::warn!(version = number, %error, "cannot store the message of a configuration version");
    }
}
