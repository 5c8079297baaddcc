//! Finds a provider's id in a response, and builds the replacer for that id.

use gogate_models::{replacer::Replacer, usage::UsageTally};
use memchr::{memchr, memmem};

use super::response_ids::{IdSealer, StoredResponse};

/// An id of this length cannot occur in a text by chance, so it is also replaced within messages.
const UNIQUE_ID_BYTES_MIN: usize = 24;

/// Returns the whole id of which the scanner has stored the first 64 bytes.
pub(super) fn complete_id(start: &str, body: &[u8]) -> Option<String> {
    let quoted = format!("\"{start}\"");
    let at = memmem::find(body, quoted.as_bytes())
        .or_else(|| memmem::find(body, &quoted.as_bytes()[..=start.len()]))?;
    let rest = &body[at + 1..];
    let id = str::from_utf8(&rest[..memchr(b'"', rest)?]).ok()?;
    (!id.is_empty() && !id.contains('\\')).then(|| id.to_owned())
}

pub(super) fn replacer(id: &str, sealed: &str, is_error: bool) -> Replacer {
    let quote = if is_error && id.len() >= UNIQUE_ID_BYTES_MIN { "" } else { "\"" };
    Replacer::new(&[quote, id, quote].concat(), Some([quote, sealed, quote].concat()))
}

/// Seals the id of a previous response that appears after the client has received the start of the body.
#[derive(Debug)]
pub(super) struct LateSealer {
    pub(super) sealer: IdSealer,
    /// The facts that are sealed together with the id.
    pub(super) template: StoredResponse,
}

impl LateSealer {
    /// Returns `None` unless `bytes` contain the id.
    pub(super) fn replacer_for(&self, tally: &UsageTally, bytes: &[u8]) -> Option<Replacer> {
        let id = complete_id(tally.names.as_ref()?.previous_id.as_ref()?, bytes)?;
        let stored = StoredResponse { id, ..self.template };
        Some(replacer(&stored.id, &self.sealer.seal(&stored), false))
    }
}
