//! Checks how a document uses stored secrets: whether its author may use them so, and whether their values fit.

use std::sync::Arc;

use gogate_config::{
    Problem,
    document::{Document, SecretReference},
    references::SecretDestinations,
    tokens::Role,
};
use gogate_control::{change::Versions, compile, secrets::stored::StoredSecrets};
use gogate_proxy::RoutingTable;

use crate::{auth::Caller, context::Context, error::ApiError};

/// The node's data for checking references to stored secrets. The node must have caught up with the leader.
pub(super) struct SecretUse {
    store: StoredSecrets,
    running: Arc<RoutingTable>,
    /// While references are literal text, each node refuses a document that adds one.
    has_literal_references: bool,
}

impl SecretUse {
    pub(super) fn new(context: &Context) -> Self {
        let has_literal_references = context.cluster.read(|state| state.has_literal_references());
        Self { store: context.stored_secrets(), running: context.proxy.table(), has_literal_references }
    }

    /// Checks the references of the new version. Call it on a blocking thread.
    pub(super) fn check(&self, caller: &Caller, versions: &Versions) -> Result<(), ApiError> {
        let (Self { store, running, has_literal_references }, content) = (self, versions.text_after());
        // YAML can also spell a reference with backslash escapes.
        let has_no_references =
            *has_literal_references || (!content.contains("${") && !content.contains('\\'));
        // Validation never resolves the references of a caller with restrictions.
        if has_no_references || versions.has_resolved_secrets() {
            return Ok(());
        }
        let (document, _) = store.resolve(content).map_err(ApiError::Invalid)?;
        if document.secrets.0.is_empty() {
            return Ok(());
        }
        // Permissions come first, because the other errors describe the value.
        if !is_unrestricted(caller) {
            authorize(caller, store, versions, &SecretDestinations::new(content, &document))?;
        }
        let problems: Vec<_> =
            document.secrets.unresolved().map(|(own, reason)| own.problem(reason)).collect();
        if !problems.is_empty() {
            return Err(ApiError::Invalid(problems));
        }
        compile::ensure_changes_compile(document, running).map(drop).map_err(ApiError::Invalid)
    }
}

/// Returns whether the caller may use any secret anywhere.
pub(super) fn is_unrestricted(caller: &Caller) -> bool {
    caller.role() >= Role::Admin
}

fn authorize(
    caller: &Caller,
    store: &StoredSecrets,
    versions: &Versions,
    new: &SecretDestinations<'_>,
) -> Result<(), ApiError> {
    let empty = Document::default();
    let old = SecretDestinations::new(versions.text_before(), versions.before().unwrap_or(&empty));
    if let Some(reference) = new.redirected_since(&old) {
        return Err(caller.permission_denied_error(&format!(
            "{} sends the secret `{}` out of the gateway, so only the role admin may add that reference or change \
             where the value goes",
            reference.location(),
            reference.name
        )));
    }
    let Some(part) = caller.part_grant().map(|grant| &grant.name) else { return Ok(()) };
    let is_granted =
        |name: &str| store.get(name).is_ok_and(|secret| secret.description.part.as_ref() == Some(part));
    match new.added_since(&old).find(|reference| !is_granted(&reference.name)) {
        Some(SecretReference { name, .. }) => Err(caller.permission_denied_error(&format!(
            "the part `{part}` has no secret `{name}`: an administrator can store it with \
             `gogate secret set {name} --part {part}`"
        ))),
        None => Ok(()),
    }
}

/// Checks that the entries of a resolved `document` that refer to the secret `name` can run. An entry that lacks
/// another secret is skipped.
pub(crate) fn check_users_of(
    document: Document,
    name: &str,
    store: &StoredSecrets,
) -> Result<(), Vec<Problem>> {
    let references = document.secrets.clone();
    let is_user =
        |section: &str, entry: &str| references.of_entry(section, entry).any(|own| own.name == name);
    let is_stored = |own: &SecretReference| own.name == name || store.get(&own.name).is_ok();
    let rejected =
        references.unresolved().filter(|(own, _)| is_user(&own.section, &own.entry) && is_stored(own));
    let problems: Vec<_> = rejected.map(|(own, reason)| own.problem(reason)).collect();
    if !problems.is_empty() {
        return Err(problems);
    }
    compile::ensure_entries_compile(document, is_user)
}
