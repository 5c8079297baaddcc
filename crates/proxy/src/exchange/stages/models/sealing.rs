//! Replaces the provider's ids in a response with sealed ids.

use super::{
    body::ModelBody,
    dispatch::ModelDispatch,
    id_replacement::{LateSealer, complete_id, replacer},
    response_ids::{StoredResponse, short_hash},
};

/// The limit of a conversation's estimated size, because providers truncate or compact long conversations.
const ESTIMATED_TOKENS_MAX: u64 = 250_000;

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
    let is_background = dispatch.call.estimate.is_background || dispatch.request.is_none();
    let template = || StoredResponse { id: String::new(), service, endpoint, tokens, is_background };
    if dispatch.request.is_none() && previous.is_none() {
        body.late_sealer =
            conversation.sealer.clone().map(|sealer| Box::new(LateSealer { sealer, template: template() }));
    }
    for new in
        id.iter().chain(&previous).filter(|id| conversation.opened.iter().all(|(_, known)| known.id != **id))
    {
        let stored = StoredResponse { id: new.clone(), ..template() };
        body.replacers
            .extend(conversation.sealer.as_ref().map(|sealer| replacer(new, &sealer.seal(&stored), false)));
    }
    body.size_slot = conversation.sealer.as_ref().zip(id.as_ref()).map(|(sealer, id)| sealer.size_slot(id));
    id
}
