//! The identity and metadata that all Kubernetes objects have.

use std::{collections::BTreeMap, fmt, str::FromStr, sync::Arc};

use k8s_openapi::jiff::Timestamp;
use kube::core::{DynamicObject, ObjectMeta};
use serde_json::Value;

use super::kind::Kind;

/// This annotation is a copy of the whole object. It is dropped, because it would double the memory usage.
pub(crate) const LAST_APPLIED_ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// The namespace and name of an object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct QualifiedName {
    /// The namespace, which is empty for a cluster-scoped object.
    pub namespace: String,
    /// The name within the namespace.
    pub name: String,
}

impl QualifiedName {
    /// Combines a namespace and a name.
    #[must_use]
    pub fn new(namespace: &str, name: &str) -> Self {
        Self { namespace: namespace.to_owned(), name: name.to_owned() }
    }

    /// Returns whether an object could have this name. References are free text, and must pass this check
    /// before they become part of a request to the API server.
    pub(crate) fn is_valid(&self) -> bool {
        [&self.namespace, &self.name].into_iter().all(|text| {
            text.len() <= 253
                && text.starts_with(|c: char| c.is_ascii_alphanumeric())
                && text.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.'))
        })
    }
}

impl fmt::Display for QualifiedName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.namespace.is_empty() {
            f.write_str(&self.name)
        } else {
            write!(f, "{}/{}", self.namespace, self.name)
        }
    }
}

impl FromStr for QualifiedName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let name = text.split_once('/').map(|(namespace, name)| Self::new(namespace, name));
        name.filter(Self::is_valid).ok_or("expected NAMESPACE/NAME")
    }
}

/// Identifies one object in a Kubernetes cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectId {
    /// The object's kind.
    pub kind: Kind,
    /// The object's namespace and name.
    pub name: QualifiedName,
}

impl ObjectId {
    pub(crate) fn of(kind: Kind, object: &DynamicObject) -> Self {
        let ObjectMeta { namespace, name, .. } = &object.metadata;
        let namespace = if kind.is_namespaced() { namespace.as_deref().unwrap_or("default") } else { "" };
        Self { kind, name: QualifiedName::new(namespace, name.as_deref().unwrap_or_default()) }
    }
}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind.name(), self.name)
    }
}

/// An object with everything that can affect the translation.
#[derive(PartialEq)]
pub(crate) struct Object<S> {
    pub id: ObjectId,
    pub uid: String,
    pub generation: i64,
    pub created: Option<Timestamp>,
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
    pub spec: S,
    /// A number that no other object of the snapshot has, and that changes whenever this object changes.
    pub revision: u64,
}

impl<S> Object<S> {
    pub fn new(id: ObjectId, metadata: ObjectMeta, spec: S) -> Self {
        let mut annotations = metadata.annotations.unwrap_or_default();
        annotations.remove(LAST_APPLIED_ANNOTATION);
        Self {
            id,
            uid: metadata.uid.unwrap_or_default(),
            generation: metadata.generation.unwrap_or_default(),
            created: metadata.creation_timestamp.map(|time| time.0),
            labels: metadata.labels.unwrap_or_default(),
            annotations,
            spec,
            revision: 0,
        }
    }

    pub fn namespace(&self) -> &str {
        &self.id.name.namespace
    }

    /// Returns the key by which objects are ordered in a conflict.
    pub fn seniority(&self) -> (Option<Timestamp>, &QualifiedName) {
        (self.created, &self.id.name)
    }
}

/// The object for which an entry of the document was generated. Older objects sort first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Owner {
    created: Option<Timestamp>,
    pub id: ObjectId,
    pub revision: u64,
}

impl Owner {
    pub fn of<S>(object: &Object<S>) -> Arc<Self> {
        Arc::new(Self { created: object.created, id: object.id.clone(), revision: object.revision })
    }
}

/// Sorts objects by age and then by name. In a conflict, the earlier object in this order wins.
///
/// The caller must pass the objects grouped by kind, and sorted by name within each kind. Iterating over the snapshot's tables
/// yields that order.
pub(crate) fn oldest_first<'a, S>(objects: impl IntoIterator<Item = &'a Object<S>>) -> Vec<&'a Object<S>> {
    let mut objects: Vec<_> = objects.into_iter().map(|object| (object.created, object)).collect();
    // After a stable sort by age, only names of different kinds can be out of order.
    objects.sort_by_key(|(created, _)| *created);
    for same_age in objects.chunk_by_mut(|one, next| one.0 == next.0) {
        if same_age[0].1.id.kind != same_age[same_age.len() - 1].1.id.kind {
            same_age.sort_by_key(|(_, object)| &object.id.name);
        }
    }
    objects.into_iter().map(|(_, object)| object).collect()
}

/// The status of an object as the API server last reported it.
pub(crate) struct StoredStatus {
    pub uid: String,
    pub resource_version: String,
    pub status: Value,
    pub finalizers: Vec<String>,
}
