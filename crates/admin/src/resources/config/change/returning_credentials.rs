//! The field `credentials_warning`, which names the credentials that going back to an earlier version accepts again.

use std::collections::BTreeSet;

use gogate_config::{
    access::{Loss, Opening, Subject},
    document::generated::GeneratedPart,
};
use gogate_control::{change::Versions, rollouts::trials::returning_secrets};
use gogate_http::memory::Ceiling;

use crate::context::Context;

/// Maximum number of credentials that a warning names.
const NAMED_MAX: usize = 10;

/// Returns the warning for a rollback that replaces the version `replaced`, if it accepts a credential again.
pub(super) fn rollback_warning(replaced: u64, openings: &[Opening]) -> Option<String> {
    Some(format!(
        "the rollback accepts credentials again that version {replaced} did not accept: {}",
        list(openings.iter().filter(is_in_use))?
    ))
}

/// Returns the warning for a `version` on trial, if its revert would accept a credential again.
pub(super) async fn trial_warning(context: &Context, version: u64) -> Option<String> {
    let (previous, on_trial) = context.cluster.read(|state| {
        let trial = state.rollouts().trials().find(|trial| trial.version == version)?;
        Some((trial.previous.content.clone(), state.documents().stored(version)?.text.clone()))
    })?;
    let warning = Ceiling::Optional.run_blocking(move || {
        let revert = Versions::new([on_trial.render(), previous], None);
        let access = revert.compare_access(&GeneratedPart::default());
        if let Some(secrets) = list(&returning_secrets(&revert, &access)) {
            return Some(format!("this version will not be reverted automatically, because it withdraws {secrets}"));
        }
        Some(format!(
            "an automatic revert would accept credentials again that this version withdraws: {}; run `gogate config confirm` to keep them withdrawn",
            list(access.openings.iter().filter(is_in_use))?
        ))
    });
    warning.await.unwrap_or_else(|error| {
        Some(format!("cannot list the credentials that a revert would accept again: {error}"))
    })
}

fn is_in_use(opening: &&Opening) -> bool {
    !matches!(opening.subject, Subject::Policy(_))
}

fn list<'a>(openings: impl IntoIterator<Item = &'a Opening>) -> Option<String> {
    let describe = |Opening { subject, protection, loss, .. }: &Opening| match loss {
        Loss::Public => Some(format!("any client on the {subject}")),
        Loss::Credential(credential) => {
            Some(format!("{} in the policy `{protection}`", credential.description))
        }
        Loss::Removed | Loss::Relaxed(_) => Some(format!("further clients on the {subject}")),
        _ => None,
    };
    let mut names = Vec::from_iter(openings.into_iter().filter_map(describe).collect::<BTreeSet<_>>());
    if names.len() > NAMED_MAX {
        let others = names.split_off(NAMED_MAX).len();
        names.push(format!("{others} more"));
    }
    (!names.is_empty()).then(|| names.join(", "))
}
