//! Warns if going back to an earlier version of the document accepts a credential that the later version has withdrawn.

use std::{collections::BTreeSet, mem::discriminant, sync::Arc};

use gogate_cluster::state::Version;

use crate::{
    config::{
        check,
        document::{Document, PolicyKind},
    },
    control::admin::context::Context,
};

/// Maximum number of credentials that a warning names.
const NAMED_MAX: usize = 10;

/// Returns the warning for a `version` that a rollback has created, if the rollback accepts a credential again.
pub(super) async fn rollback_warning(context: &Context, version: u64) -> Option<String> {
    let (replaced, restored) = context.cluster.read(|state| {
        let replaced = state.documents().iter().rev().find(|stored| stored.version < version);
        Some((replaced?.clone(), state.documents().get(version)?.clone()))
    })?;
    let replaced_number = replaced.version;
    let credentials = describe_difference(restored, replaced).await?;
    Some(format!(
        "the rollback accepts credentials again that version {replaced_number} did not accept: {credentials}"
    ))
}

/// Returns the warning for a `version` on trial, if its revert would accept a credential again.
pub(super) async fn trial_warning(context: &Context, version: u64) -> Option<String> {
    let (previous, on_trial) = context.cluster.read(|state| {
        let trial = state.rollouts().trials().find(|trial| trial.version == version)?;
        Some((trial.previous.clone(), state.documents().get(version)?.clone()))
    })?;
    let credentials = describe_difference(previous, on_trial).await?;
    Some(format!(
        "an automatic revert would accept credentials again that this version withdraws: {credentials}; \
         run `gogate config confirm` to keep them withdrawn"
    ))
}

/// Lists the credentials that `accepting` has and `refusing` lacks, or returns `None` if there are none.
async fn describe_difference(accepting: Arc<Version>, refusing: Arc<Version>) -> Option<String> {
    let compared = tokio::task::spawn_blocking(move || {
        let parse =
            |version: &Version| check::stored_document(&version.content).ok().map(|(document, _)| document);
        Some(credentials_only_in(&parse(&accepting)?, &parse(&refusing)?))
    });
    let mut credentials = compared.await.ok()?.filter(|credentials| !credentials.is_empty())?;
    if credentials.len() > NAMED_MAX {
        let others = credentials.split_off(NAMED_MAX).len();
        credentials.push(format!("{others} more"));
    }
    Some(credentials.join(", "))
}

fn credentials_only_in(accepting: &Document, refusing: &Document) -> Vec<String> {
    let mut credentials = Vec::new();
    for (name, policy) in &accepting.policies {
        let others = refusing.policies.get(name).map_or(&[][..], |policy| &policy.kinds);
        for kind in &policy.kinds {
            let other = others.iter().find(|other| discriminant(*other) == discriminant(kind));
            let described = credentials_only_in_policy(kind, other).into_iter();
            credentials.extend(described.map(|credential| format!("{credential} in the policy `{name}`")));
        }
    }
    credentials
}

fn credentials_only_in_policy(accepting: &PolicyKind, refusing: Option<&PolicyKind>) -> Vec<String> {
    match accepting {
        PolicyKind::ApiKey(own) => {
            let known: BTreeSet<_> = match refusing {
                Some(PolicyKind::ApiKey(other)) => other.keys.iter().map(|(_, hash)| hash).collect(),
                _ => BTreeSet::new(),
            };
            let keys = own.keys.iter().filter(|(_, hash)| !known.contains(hash));
            keys.map(|(key, _)| format!("the key `{key}`")).collect()
        }
        PolicyKind::BasicAuth(own) => {
            let users = own.users.iter().filter(|(user, hash)| {
                !matches!(refusing, Some(PolicyKind::BasicAuth(other)) if other.users.get(*user) == Some(*hash))
            });
            users.map(|(user, _)| format!("the password of `{user}`")).collect()
        }
        PolicyKind::Jwt(own) if !matches!(refusing, Some(PolicyKind::Jwt(other)) if other.keys == own.keys) =>
        {
            vec!["the verification keys".to_owned()]
        }
        _ => Vec::new(),
    }
}
