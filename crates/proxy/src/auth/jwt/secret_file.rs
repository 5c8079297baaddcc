//! Loads the `secret_file` of a JWT policy, and recognises the texts with which operators withdraw a secret.

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use gogate_config::{
    jose::{self, Algorithm},
    saved_text::Tolerance,
};
use gogate_tls::jose::KeySet;

use crate::reloading::{
    lists_no_keys,
    refresher::{ParsedContent, WatchedFiles},
};

const WORD_BYTES_MAX: usize = 16;

/// The words with which operators withdraw a secret, and those that scripts write when a value is missing. They are never a secret,
/// because a restarted node cannot know that they have replaced a longer one.
const PLACEHOLDERS: [&str; 11] = [
    "deleted",
    "disabled",
    "expired",
    "invalid",
    "none",
    "null",
    "removed",
    "revoked",
    "undefined",
    "withdrawn",
    "<no value>",
];

/// Reads and watches the file. A short secret is accepted with a warning, because released documents have such secrets, but it
/// never replaces a secret of full length. It is then most likely a remark, with which anybody could sign tokens.
pub(super) fn watch(
    policy: &str,
    path: &Path,
    algorithms: Vec<Algorithm>,
) -> Result<Arc<WatchedFiles<Arc<KeySet>>>, String> {
    let (policy, had_full_length) = (policy.to_owned(), AtomicBool::new(false));
    WatchedFiles::open_with(vec![path.to_owned()], Tolerance::Comments, move |texts| {
        let (secret, no_keys) = (texts[0].trim_end(), Arc::new(KeySet::empty()));
        if has_no_secret(secret) {
            tracing::warn!(
                policy,
                "the secret file of a JWT policy is empty or has only comments, so no token is accepted"
            );
            return Ok(ParsedContent::complete(no_keys));
        }
        if let Some(word) = PLACEHOLDERS.iter().find(|word| secret.eq_ignore_ascii_case(word)) {
            let problem = format!("no token is accepted, because `{word}` is not a secret");
            let suggestion = "write a secret, or empty the file".to_owned();
            return Ok(ParsedContent { value: no_keys, skipped: Some((problem, Some(suggestion))) });
        }
        match jose::check_secret_length(secret, &algorithms) {
            Ok(()) => had_full_length.store(true, Relaxed),
            Err((problem, _)) if had_full_length.load(Relaxed) => {
                let suggestion = "write a longer secret, or empty the file, because a restart would accept this text as the secret";
                let problem = format!("no token is accepted, because the new secret is too short: {problem}");
                return Ok(ParsedContent {
                    value: no_keys,
                    skipped: Some((problem, Some(suggestion.to_owned()))),
                });
            }
            Err(_) => warn_of_short_secret(&policy, secret.len(), &algorithms),
        }
        KeySet::of_secret(secret.as_bytes(), &algorithms).map(|keys| ParsedContent::complete(Arc::new(keys)))
    })
}

/// A generated secret may begin with `#`, but it has no space and is not a plain word.
fn has_no_secret(text: &str) -> bool {
    let is_word =
        |rest: &str| rest.len() <= WORD_BYTES_MAX && rest.bytes().all(|byte| byte.is_ascii_lowercase());
    lists_no_keys(text)
        && text.strip_prefix('#').is_none_or(|rest| rest.contains(char::is_whitespace) || is_word(rest))
}

pub(super) fn warn_of_short_secret(policy: &str, bytes: usize, algorithms: &[Algorithm]) {
    if let Some((name, needed)) = jose::requires_more(bytes, algorithms) {
        tracing::warn!(
            policy,
            bytes,
            needed,
            "weak JWT policy: the HMAC secret is shorter than {name} requires"
        );
    }
}
