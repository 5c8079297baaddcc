//! Migrates the documents in a backup from before 0.4.0, in which `${secret:NAME}` is literal text.
//!
//! A backup does not record which release wrote it. A reference in a backup without stored secrets is literal text, unless
//! the secrets have been lost. Such a reference is therefore escaped only where the text cannot serve as a credential.

use std::sync::Arc;

use gogate_cluster::Backup;
use gogate_config::{check, document::SecretReference};
use gogate_control::secrets::stored::is_stored_secret;

/// The keys below which a value is only sent, and is never compared with what a client presents.
const SENDING_KEYS: [&str; 4] = ["health_check", "request_headers", "respond", "response_headers"];

/// Escapes the literal references in the versions of `backup`. Call it on a blocking thread.
pub(crate) fn escape_literal_references(backup: &mut Backup) {
    if backup.sealed.iter().flat_map(|sealed| &sealed.values).any(|(name, _)| is_stored_secret(name)) {
        return;
    }
    for version in &mut backup.versions {
        if let Some(escaped) = version.with_escaped_references()
            && has_only_sent_references(&version.content)
        {
            *version = Arc::new(escaped);
        }
    }
}

fn has_only_sent_references(content: &str) -> bool {
    let references =
        check::stored_document(content).map(|(document, _)| document.secrets.0).unwrap_or_default();
    let is_sent = |reference: &SecretReference| {
        reference.keys.first().is_some_and(|key| SENDING_KEYS.contains(&key.as_str()))
    };
    !references.is_empty() && references.iter().all(is_sent)
}
