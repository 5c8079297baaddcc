//! Records in the part which kinds of objects the controller has found in each watched namespace.
//!
//! A restarted controller that may no longer list such a kind finds the record, and so does not treat these objects as deleted. The
//! document has no place for such data, so each record is a policy that no route uses. It lists the kinds in `request_headers.remove`.

use std::collections::{BTreeMap, BTreeSet};

use gogate_config::spec::{HeaderEditSpec, PolicySpec};

use super::output::Part;
use crate::resources::{Kind, Snapshot};

/// The name of a record consists of this prefix, the namespace, a dot and the namespace's UID.
pub(crate) const SOURCES_PREFIX: &str = "k8s.kinds-in.";

impl Part {
    /// Records the kinds that the controller needs. The optional kinds and the objects that are read by name have their own fallbacks.
    pub(crate) fn record_sources(&mut self, snapshot: &Snapshot, namespaces: &[String]) {
        let mut kinds: BTreeMap<_, _> = namespaces.iter().map(|name| (name, BTreeSet::new())).collect();
        for id in snapshot.statuses.keys().filter(|id| !id.kind.is_optional() && !id.kind.is_read_by_name()) {
            if let Some(own) = kinds.get_mut(&id.name.namespace) {
                own.insert(id.kind);
            }
        }
        let has_backends: BTreeSet<_> =
            self.endpoint_sources.values().map(|source| &source.service.namespace).collect();
        for (namespace, mut kinds) in kinds {
            kinds.retain(|kind| {
                has_backends.contains(namespace) || !matches!(kind, Kind::Service | Kind::EndpointSlice)
            });
            let Some(uid) = snapshot.uid_of_live_namespace(namespace).filter(|_| !kinds.is_empty()) else {
                continue;
            };
            let remove = kinds.into_iter().map(Kind::name).map(str::to_owned).collect();
            let request_headers = Some(HeaderEditSpec { remove, ..HeaderEditSpec::default() });
            let record = PolicySpec { request_headers, ..PolicySpec::default() };
            self.document.policies.insert(format!("{SOURCES_PREFIX}{namespace}.{uid}"), record);
        }
    }
}
