//! Presents the routes of containers, which are not stored in the gateway document, as its part `docker`.

use gogate_api as api;
use gogate_config::{docker::PART, document::HostPattern, redact};

use crate::{
    context::Context, error::ApiError, resources::common::time::rfc3339, work::run_on_blocking_thread,
};

/// Returns whether `part` names the routes that this node has derived from container labels.
pub(super) fn is_generated(context: &Context, part: &str) -> bool {
    part == PART && !context.published.generated().fragments.is_empty()
}

/// Adds the part to a list of stored parts. It has no history, so it is listed with the active version.
pub(super) fn add_to_list(context: &Context, mut parts: Vec<api::NamedPart>) -> Vec<api::NamedPart> {
    let current = context.cluster.read(|state| state.documents().stored_current().cloned());
    if let Some(current) = current.filter(|_| is_generated(context, PART)) {
        let spec = context.published.generated().to_spec();
        let entries =
            (spec.routes.len() + spec.services.len() + spec.policies.len() + spec.budgets.len()) as u64;
        let (at, by) = (rfc3339(current.at_ms), "labels of containers".to_owned());
        parts.retain(|part| part.name != PART);
        parts.push(api::NamedPart { name: PART.to_owned(), version: current.version, at, by, entries });
        parts.sort_by(|one, other| one.name.cmp(&other.name));
    }
    parts
}

pub(super) async fn text(context: &Context, with_secrets: bool) -> Result<String, ApiError> {
    let part = context.published.generated();
    run_on_blocking_thread("the part could not be read", move || {
        let text = part.to_spec().to_yaml();
        if with_secrets { text } else { redact(&text).into_owned() }
    })
    .await
}

/// Returns the hosts of containers, which the tokens of other parts may not take.
pub(super) fn hosts(context: &Context) -> Vec<HostPattern> {
    let part = context.published.generated();
    part.routes().map(|route| route.matches.host.clone()).filter(|host| *host != HostPattern::Any).collect()
}
