//! Warns if going back to an earlier version of the document accepts a credential that the later version has withdrawn.

use std::collections::{BTreeMap, BTreeSet};

use gogate_cluster::state::SharedText;
use gogate_config::{
    check,
    document::{Document, PolicyKind, Route},
};
use gogate_http::memory::Ceiling;

use crate::context::Context;

/// Maximum number of credentials that a warning names.
const NAMED_MAX: usize = 10;

/// Returns the warning for a `version` that a rollback has created, if the rollback accepts a credential again.
pub(super) async fn rollback_warning(context: &Context, version: u64) -> Option<String> {
    let (replaced, restored) = context.cluster.read(|state| {
        let replaced = state.documents().history().rev().find(|stored| stored.version < version);
        Some((replaced?.clone(), state.documents().stored(version)?.text.clone()))
    })?;
    let replaced_number = replaced.version;
    let credentials = describe_difference(restored, replaced.text.clone()).await?;
    Some(format!(
        "the rollback accepts credentials again that version {replaced_number} did not accept: {credentials}"
    ))
}

/// Returns the warning for a `version` on trial, if its revert would accept a credential again.
pub(super) async fn trial_warning(context: &Context, version: u64) -> Option<String> {
    let (previous, on_trial) = context.cluster.read(|state| {
        let trial = state.rollouts().trials().find(|trial| trial.version == version)?;
        Some((trial.previous.clone(), state.documents().stored(version)?.text.clone()))
    })?;
    let credentials = describe_difference(SharedText::new(&previous.content, &on_trial), on_trial).await?;
    Some(format!(
        "an automatic revert would accept credentials again that this version withdraws: {credentials}; \
         run `gogate config confirm` to keep them withdrawn"
    ))
}

/// Lists the credentials that `accepting` has and `refusing` lacks, or returns `None` if there are none.
async fn describe_difference(accepting: SharedText, refusing: SharedText) -> Option<String> {
    let compared = Ceiling::Optional.run_blocking(move || {
        let parse =
            |text: &SharedText| check::stored_document(&text.render()).ok().map(|(document, _)| document);
        Some(credentials_only_in(&parse(&accepting)?, &parse(&refusing)?))
    });
    let mut credentials = compared
        .await
        .unwrap_or_else(|error| Some(vec![format!("possibly some, but they cannot be listed ({error})")]))
        .filter(|credentials| !credentials.is_empty())?;
    if credentials.len() > NAMED_MAX {
        let others = credentials.split_off(NAMED_MAX).len();
        credentials.push(format!("{others} more"));
    }
    Some(credentials.join(", "))
}

/// Compares the routes by name. A route that `refusing` lacks accepts no credential there.
fn credentials_only_in(accepting: &Document, refusing: &Document) -> Vec<String> {
    let other_routes: BTreeMap<_, _> = refusing.routes.iter().map(|route| (&route.name, route)).collect();
    let (mut credentials, mut compared) = (BTreeSet::new(), BTreeSet::new());
    for route in &accepting.routes {
        let own = policy_names(accepting, route);
        let other = other_routes.get(&route.name).map(|other| policy_names(refusing, other));
        let own_methods = authentication_methods(accepting, &own);
        let other_methods = other.as_ref().map(|other| authentication_methods(refusing, other));
        let others: Vec<_> = other_methods.iter().flatten().map(|(_, method)| *method).collect();
        if own_methods.is_empty() && !others.is_empty() {
            credentials.insert(format!("any client on the route `{}`", route.name));
        }
        let was_public = other.is_some() && others.is_empty();
        // Many routes have the same policies, which may have many keys.
        if was_public || !compared.insert((own, other)) {
            continue;
        }
        for (name, method) in own_methods {
            let described = credentials_only_in_method(method, &others).into_iter();
            credentials.extend(described.map(|credential| format!("{credential} in the policy `{name}`")));
        }
    }
    credentials.into_iter().collect()
}

/// Returns the policies of a route, including those of its listeners.
fn policy_names<'a>(document: &'a Document, route: &'a Route) -> BTreeSet<&'a String> {
    let listeners = document.listeners.iter().filter(|(name, _)| route.is_on(name));
    listeners
        .flat_map(|(_, listener)| route.policies_with(&listener.policies))
        .chain(&route.policies)
        .collect()
}

fn authentication_methods<'a>(
    document: &'a Document,
    names: &BTreeSet<&String>,
) -> Vec<(&'a str, &'a PolicyKind)> {
    let policies = names.iter().filter_map(|name| document.policies.get_key_value(*name));
    let methods = policies.flat_map(|(name, policy)| {
        policy.kinds.iter().flat_map(move |kind| kind.ways(name, &document.policies))
    });
    methods.filter(|(_, kind)| kind.effects().identifies_caller).collect()
}

fn credentials_only_in_method(accepting: &PolicyKind, refusing: &[&PolicyKind]) -> Vec<String> {
    let is_refused = |accepts: &dyn Fn(&PolicyKind) -> bool| !refusing.iter().any(|other| accepts(other));
    let mut credentials = Vec::new();
    match accepting {
        PolicyKind::ApiKey(own) => {
            let mut known = BTreeSet::<&[u8; 32]>::new();
            for other in refusing {
                if let PolicyKind::ApiKey(other) = other {
                    known.extend(other.keys.iter().map(|(_, hash)| hash));
                }
            }
            let keys = own.keys.iter().filter(|(_, hash)| !known.contains(hash));
            credentials.extend(keys.map(|(key, _)| format!("the key `{key}`")));
            if own.keys_file.is_some()
                && is_refused(
                    &|kind| matches!(kind, PolicyKind::ApiKey(other) if other.keys_file == own.keys_file),
                )
            {
                credentials.push("the `keys_file`".to_owned());
            }
            if own.consumers
                && is_refused(&|kind| matches!(kind, PolicyKind::ApiKey(other) if other.consumers))
            {
                credentials.push("the keys of consumers".to_owned());
            }
        }
        PolicyKind::BasicAuth(own) => {
            for (user, hash) in &own.users {
                if is_refused(
                    &|kind| matches!(kind, PolicyKind::BasicAuth(other) if other.users.get(user) == Some(hash)),
                ) {
                    credentials.push(format!("the password of `{user}`"));
                }
            }
            if own.users_file.is_some()
                && is_refused(
                    &|kind| matches!(kind, PolicyKind::BasicAuth(other) if other.users_file == own.users_file),
                )
            {
                credentials.push("the `users_file`".to_owned());
            }
        }
        PolicyKind::Jwt(own) => {
            let is_same = |kind: &PolicyKind| matches!(kind, PolicyKind::Jwt(other) if other.keys == own.keys && other.required == own.required);
            credentials.extend(is_refused(&is_same).then(|| "the tokens".to_owned()));
        }
        _ if is_refused(&|kind| kind == accepting) => credentials.push("the logins".to_owned()),
        _ => {}
    }
    credentials
}
