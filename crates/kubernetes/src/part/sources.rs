//! Records in the part which kinds of objects the controller has found in each watched namespace.
//!
//! A restarted controller that may no longer list such a kind, and has no saved copy of the objects either, finds the record, and so does
//! not treat these objects as deleted. The document has no place for such data, so each record is a policy that no route uses. It lists the kinds in `request_headers.remove`.

use std::collections::{BTreeMap, BTreeSet};

use gogate_config::spec::{HeaderEditSpec, PolicySpec};

use super::{names::protection_marker, output::Part};
use crate::resources::{Kind, Snapshot};

/// The name of a record consists of this prefix, the namespace, a dot and the namespace's UID.
pub(crate) const SOURCES_PREFIX: &str = "k8s.kinds-in.";

impl Part {
    /// Records the kinds whose loss would remove a route or a protection. The other kinds have their own fallbacks.
    pub(crate) fn record_sources(&mut self, snapshot: &Snapshot, namespaces: &[String]) {
        let is_needed = |kind: &Kind| match kind {
            Kind::EndpointSlice => false,
            _ if kind.is_optional() => self.document.policies.contains_key(&protection_marker(*kind)),
            _ => !kind.is_read_by_name(),
        };
        let needed: Vec<_> = Kind::ALL.iter().copied().filter(is_needed).collect();
        let mut kinds: BTreeMap<_, _> = namespaces.iter().map(|name| (name, BTreeSet::new())).collect();
        for id in snapshot.statuses.keys().filter(|id| needed.contains(&id.kind)) {
            if let Some(own) = kinds.get_mut(&id.name.namespace) {
                own.insert(id.kind);
            }
        }
        let has_backends: BTreeSet<_> =
            self.endpoint_sources.values().map(|source| &source.service.namespace).collect();
        for (namespace, mut kinds) in kinds {
            kinds.retain(|kind| has_backends.contains(namespace) || *kind != Kind::Service);
            let Some(uid) = snapshot.uid_of_live_namespace(namespace).filter(|_| !kinds.is_empty()) else {
                continue;
            };
            let record = record_of(kinds.into_iter().map(Kind::name).map(str::to_owned));
            self.document.policies.insert(format!("{SOURCES_PREFIX}{namespace}.{uid}"), record);
        }
    }
}

/// Returns a policy that stores `items`, each of which must be a valid header name.
pub(super) fn record_of(items: impl IntoIterator<Item = String>) -> PolicySpec {
    let edit = HeaderEditSpec { remove: Vec::from_iter(items), ..HeaderEditSpec::default() };
    PolicySpec { request_headers: Some(edit), ..PolicySpec::default() }
}
