//! Decides whether an object may refer to, or attach to, an object in another namespace.

use gogate_config::{references::SECRET_BYTES_MAX, spec::Credential};
use kube::core::{Selector, SelectorExt};

use crate::{
    part::{DEFERRED_SECRET, PartBuilder},
    resources::{
        Kind, ObjectId, QualifiedName, Snapshot,
        gateway_api::{NamespaceFilter, Reference},
        object::Object,
    },
    status::Failure,
};

/// Returns the object that `reference` names. The object must have one of `kinds`, of which the first is the
/// default. An object in another namespace also requires a ReferenceGrant.
pub(super) fn resolve(
    snapshot: &Snapshot,
    from: &ObjectId,
    reference: &Reference,
    kinds: &[Kind],
    wrong_kind_reason: &'static str,
) -> Result<ObjectId, Failure> {
    let target =
        reference.target(kinds[0], &from.name.namespace).filter(|target| kinds.contains(&target.kind));
    let Some(target) = target else {
        let expected = kinds.iter().map(|kind| kind.name()).collect::<Vec<_>>().join(" or ");
        return Err(Failure::new(
            wrong_kind_reason,
            format!("`{}` must be a {expected} of the core API group", reference.name),
        ));
    };
    if target.name.namespace == from.name.namespace || is_granted(snapshot, from, &target) {
        return Ok(target);
    }
    let message =
        format!("no ReferenceGrant in the namespace {} allows {from} to use {target}", target.name.namespace);
    Err(Failure::new("RefNotPermitted", message))
}

fn is_granted(snapshot: &Snapshot, from: &ObjectId, to: &ObjectId) -> bool {
    let is_source = |entry: &Reference| {
        entry.kind_or(from.kind) == Some(from.kind) && entry.namespace.as_ref() == Some(&from.name.namespace)
    };
    let is_target = |entry: &Reference| {
        entry.kind_or(to.kind) == Some(to.kind) && (entry.name.is_empty() || entry.name == to.name.name)
    };
    let grants = snapshot.reference_grants.range(QualifiedName::new(&to.name.namespace, "")..);
    grants
        .take_while(|(name, _)| name.namespace == to.name.namespace)
        .any(|(_, grant)| grant.spec.from.iter().any(is_source) && grant.spec.to.iter().any(is_target))
}

/// The stored CA certificates of the references that are valid.
pub(super) struct CaBundle {
    pub stored: Credential,
    /// The problem of the first reference that is left out, or that would be left out after a restart.
    pub invalid_reference: Option<Failure>,
}

/// Stores the CA certificates that `references` name as one secret. The references can belong to several teams, so this fails only if
/// none of them is valid.
pub(super) fn resolve_ca_bundle(
    builder: &mut PartBuilder<'_>,
    from: &ObjectId,
    references: &[Reference],
    wrong_kind_reason: &'static str,
) -> Result<CaBundle, Failure> {
    let invalid = |message| Failure::new("InvalidCACertificateRef", message);
    let find = |reference| {
        resolve(builder.snapshot, from, reference, &[Kind::ConfigMap, Kind::Secret], wrong_kind_reason)
    };
    let found: Vec<_> = references.iter().map(find).collect();
    let (mut sources, mut invalid_reference) = (Vec::new(), None);
    for source in &found {
        match source.clone().and_then(|id| Ok((builder.ca_bytes(&id).map_err(invalid)?, id))) {
            Ok(source) => sources.push(source),
            Err(failure) => _ = invalid_reference.get_or_insert(failure),
        }
    }
    let named = Vec::from_iter(found.into_iter().flatten());
    if let Some(failure) = invalid_reference.take_if(|_| sources.is_empty()) {
        let retained = builder.retained_secret(&named);
        return retained.map(|stored| CaBundle { stored, invalid_reference: None }).ok_or(failure);
    }
    let stored = loop {
        let usable = Vec::from_iter(sources.iter().map(|(_, id)| id.clone()));
        // The certificates are joined with line breaks.
        let bytes: usize = sources.iter().map(|(bytes, _)| bytes + 1).sum();
        let added = if sources.len() > 1 && bytes > SECRET_BYTES_MAX {
            let limit = SECRET_BYTES_MAX >> 10;
            Err(format!("the CA certificates would exceed {limit} KiB; remove unused certificates"))
        } else {
            builder.add_ca_bundle(&named, &usable)
        };
        match added {
            Ok(stored) => break stored,
            Err(problem) if sources.len() <= 1 || problem == DEFERRED_SECRET => return Err(invalid(problem)),
            Err(problem) => {
                let id = remove_largest_source(&mut sources, &from.name.namespace);
                invalid_reference.get_or_insert(invalid(format!("with {id}, {problem}")));
            }
        }
    };
    // A stored bundle cannot be read back, so only a running controller can combine an unreadable CA with the readable ones.
    let (unreadable, readable): (Vec<_>, Vec<_>) =
        sources.iter().partition(|(_, id)| builder.rejections.is_forbidden(id));
    if let Some((_, id)) = unreadable.first().filter(|_| !readable.is_empty()) {
        invalid_reference.get_or_insert(invalid(format!(
            "the controller may no longer read {id}, and will leave out its certificates after a restart; restore the permission"
        )));
    }
    Ok(CaBundle { stored, invalid_reference })
}

/// Another namespace must not displace the certificates of `namespace`, unless these exceed the limit by themselves.
fn remove_largest_source(sources: &mut Vec<(usize, ObjectId)>, namespace: &str) -> ObjectId {
    let rank =
        |(bytes, id): &(usize, ObjectId)| (*bytes > SECRET_BYTES_MAX, id.name.namespace != namespace, *bytes);
    let largest = (0..sources.len()).max_by_key(|index| rank(&sources[*index])).unwrap_or_default();
    sources.remove(largest).1
}

/// Returns whether a parent's `filter` admits objects from `namespace`. The default is the parent's own namespace.
pub(super) fn admits_namespace(
    snapshot: &Snapshot,
    filter: &NamespaceFilter,
    parent: &ObjectId,
    namespace: &str,
) -> bool {
    match filter.from.as_deref() {
        Some("All") => true,
        Some("Same") | None => namespace == parent.name.namespace,
        Some("Selector") => {
            let selector = filter.selector.clone().and_then(|selector| Selector::try_from(selector).ok());
            let namespace = snapshot.namespaces.get(&QualifiedName::new("", namespace));
            selector.zip(namespace).is_some_and(|(selector, namespace)| selector.matches(&namespace.labels))
        }
        Some(_) => false,
    }
}

/// Returns the names of an object's annotations that are meant for gogate.
pub(super) fn gogate_annotations<S>(object: &Object<S>) -> impl Iterator<Item = &String> {
    object.annotations.keys().filter(|name| name.starts_with("gogate.dev/"))
}
