//! Replaces the provider's ids in a response with sealed ids.

use memchr::{memchr, memmem};

use super::body::ModelBody;
use crate::{
    exchange::{
        model_dispatch::ModelDispatch,
        response_ids::{StoredResponse, short_hash},
    },
    models::replacer::Replacer,
};

/// The limit of a conversation's estimated size, because providers truncate or compact long conversations.
const ESTIMATED_TOKENS_MAX: u64 = 250_000;

/// An id of this length cannot occur in a text by chance, so it is also replaced within messages.
const UNIQUE_ID_BYTES_MIN: usize = 24;

/// Returns the whole id of which the scanner has stored the first 64 bytes.
fn complete_id(start: &str, body: &[u8]) -> Option<String> {
    let quoted = format!("\"{start}\"");
    let at = memmem::find(body, quoted.as_bytes())
        .or_else(|| memmem::find(body, &quoted.as_bytes()[..=start.len()]))?;
    let rest = &body[at + 1..];
    let id = str::from_utf8(&rest[..memchr(b'"', rest)?]).ok()?;
    (!id.is_empty() && !id.contains('\\')).then(|| id.to_owned())
}

fn replacer(id: &str, sealed: &str, is_error: bool) -> Replacer {
    let quote = if is_error && id.len() >= UNIQUE_ID_BYTES_MIN { "" } else { "\"" };
    Replacer::new(&[quote, id, quote].concat(), Some([quote, sealed, quote].concat()))
}

/// Makes `body` replace the ids. `source` has the names of the service and the endpoint. Returns the provider's id of the response.
pub(super) fn seal_ids(
    dispatch: &ModelDispatch<'_>,
    body: &mut ModelBody,
    source: [&str; 2],
) -> Option<String> {
    let (tally, conversation) = (dispatch.call.tally(), &dispatch.conversation);
    body.replacers.extend(
        conversation.opened.iter().map(|(sealed, own)| replacer(&own.id, sealed, tally.fault.is_some())),
    );
    let added = dispatch.request.as_ref().map_or(Some(0), |request| request.stored_tokens)?;
    let earlier = conversation.continued().map_or(0, |stored| stored.tokens);
    // A stream needs its id before it reports its usage.
    let tokens = tally
        .reported_total()
        .unwrap_or_else(|| (earlier + added).min(ESTIMATED_TOKENS_MAX.max(earlier).max(added)));
    let (names, [service, endpoint]) = (tally.names.as_ref()?, source.map(short_hash));
    let [id, previous] =
        [&names.id, &names.previous_id].map(|start| complete_id(start.as_ref()?, &body.withheld));
    let previous = previous.filter(|_| dispatch.request.is_none());
    for new in
        id.iter().chain(&previous).filter(|id| conversation.opened.iter().all(|(_, known)| known.id != **id))
    {
        let stored = StoredResponse {
            id: new.clone(),
            service,
            endpoint,
            tokens,
            is_background: dispatch.call.estimate.is_background || dispatch.request.is_none(),
        };
        body.replacers
            .extend(conversation.sealer.as_ref().map(|sealer| replacer(new, &sealer.seal(&stored), false)));
    }
    body.size_slot = conversation.sealer.as_ref().zip(id.as_ref()).map(|(sealer, id)| sealer.size_slot(id));
    id
}
