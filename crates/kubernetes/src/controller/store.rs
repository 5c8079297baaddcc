//! Holds the watched objects, and wakes the loops that a change affects.

use std::{
    cell::RefCell,
    collections::{BTreeMap, HashSet},
};

use kube::core::DynamicObject;
use tokio::sync::{Notify, watch};
use tracing::warn;

use super::saved_objects::{Coverage, SavedObjects};
use crate::resources::{Change, Kind, ObjectId, QualifiedName, Snapshot, endpoints::EndpointSource};

/// Beyond this number of changed Services, all services are compared. A standby replica never drains the set.
const CHANGED_SERVICES_MAX: usize = 1000;

/// The objects that one watch receives.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Scope {
    pub kind: Kind,
    pub namespace: Option<String>,
    pub name: Option<String>,
}

impl Scope {
    pub fn of_object(id: &ObjectId) -> Self {
        Self { kind: id.kind, namespace: Some(id.name.namespace.clone()), name: Some(id.name.name.clone()) }
    }

    pub fn contains(&self, id: &ObjectId) -> bool {
        self.kind == id.kind
            && self.namespace.as_ref().is_none_or(|namespace| *namespace == id.name.namespace)
            && self.name.as_ref().is_none_or(|name| *name == id.name.name)
    }
}

/// The Services whose endpoints may have changed.
#[derive(Default)]
pub(super) struct ChangedServices(HashSet<QualifiedName>);

impl ChangedServices {
    pub fn contains(&self, service: &QualifiedName) -> bool {
        self.has_overflowed() || self.0.contains(service)
    }

    fn has_overflowed(&self) -> bool {
        self.0.len() >= CHANGED_SERVICES_MAX
    }
}

pub(super) struct Store {
    pub saved: SavedObjects,
    pub snapshot: RefCell<Snapshot>,
    pub changed_services: RefCell<ChangedServices>,
    pub configuration_changed: Notify,
    pub endpoints_changed: Notify,
    pub status_changed: Notify,
    /// The backends on whose readiness the latest translation depends, and whether each lacked endpoints.
    pub assumed_outages: RefCell<BTreeMap<EndpointSource, bool>>,
    /// The watches that the API server refuses.
    forbidden: RefCell<HashSet<Scope>>,
    /// The forbidden watches that have never received a list and have no saved objects, so that their objects are unknown.
    unread: RefCell<HashSet<Scope>>,
    incomplete_lists: watch::Sender<HashSet<Scope>>,
}

impl Store {
    pub fn new(saved: SavedObjects) -> Self {
        Self {
            saved,
            snapshot: RefCell::default(),
            changed_services: RefCell::default(),
            configuration_changed: Notify::new(),
            endpoints_changed: Notify::new(),
            status_changed: Notify::new(),
            assumed_outages: RefCell::default(),
            forbidden: RefCell::default(),
            unread: RefCell::default(),
            incomplete_lists: watch::Sender::default(),
        }
    }

    pub fn insert(&self, kind: Kind, object: DynamicObject) {
        let id = ObjectId::of(kind, &object);
        let serialized = self.saved.serialize(&id, &object);
        let result = self.snapshot.borrow_mut().insert(kind, object);
        match result {
            Ok(change) => {
                self.saved.record(&id, serialized);
                self.announce(change);
            }
            Err(error) => warn!(object = %id, %error, "cannot parse the object; ignoring this version"),
        }
    }

    pub fn remove(&self, id: &ObjectId) {
        let change = self.snapshot.borrow_mut().remove(id);
        self.saved.record(id, None);
        self.announce(change);
        if id.kind == Kind::Namespace {
            // A forbidden watch reports no deletions, and the namespace may be recreated before that watch is attempted again.
            let forbidden = self.forbidden.borrow().clone();
            for scope in forbidden.iter().filter(|scope| scope.namespace.as_ref() == Some(&id.name.name)) {
                self.replace_objects(scope, Vec::new());
            }
        }
    }

    /// Replaces all objects of a scope in one step, so that no loop sees a partial list.
    pub fn replace(&self, scope: &Scope, objects: Vec<DynamicObject>) {
        self.replace_objects(scope, objects);
        self.mark_read(scope);
        if self.forbidden.borrow_mut().remove(scope) {
            self.status_changed.notify_one();
        }
    }

    fn replace_objects(&self, scope: &Scope, objects: Vec<DynamicObject>) {
        let present: HashSet<ObjectId> =
            objects.iter().map(|object| ObjectId::of(scope.kind, object)).collect();
        let is_deleted = |id: &&ObjectId| scope.contains(id) && !present.contains(id);
        let deleted: Vec<ObjectId> =
            self.snapshot.borrow().statuses.keys().filter(is_deleted).cloned().collect();
        for id in &deleted {
            self.remove(id);
        }
        for object in objects {
            self.insert(scope.kind, object);
        }
    }

    /// Records that the store has all objects of a scope.
    pub fn mark_read(&self, scope: &Scope) {
        self.complete_list(scope);
        if self.unread.borrow_mut().remove(scope) {
            self.announce_coverage(scope, true);
        }
    }

    /// Returns whether the objects of a scope have been neither listed nor loaded.
    pub fn lacks_objects_of(&self, scope: &Scope) -> bool {
        self.incomplete_lists.borrow().contains(scope) || self.unread.borrow().contains(scope)
    }

    /// Returns `None` if the namespace does not exist, or is being deleted.
    pub fn coverage_of(&self, namespace: &str) -> Option<Coverage> {
        let uid = self.snapshot.borrow().uid_of_live_namespace(namespace)?.to_owned();
        let is_covered = |kind: &Kind| SavedObjects::covers(*kind) && !self.is_unread_in(*kind, namespace);
        Some(Coverage { uid, kinds: Kind::ALL.iter().copied().filter(is_covered).collect() })
    }

    /// Returns whether objects of this kind may exist that the controller was never allowed to read.
    pub fn may_lack_objects(&self, kind: Kind) -> bool {
        self.unread.borrow().iter().any(|scope| scope.kind == kind)
    }

    /// Returns whether the controller watches all namespaces, and could never list `kind`.
    pub fn is_unread_everywhere(&self, kind: Kind) -> bool {
        self.unread.borrow().contains(&Scope { kind, namespace: None, name: None })
    }

    /// Returns whether the objects of `kind` could never be listed in a namespace that is neither deleted nor being deleted.
    pub fn is_unread_in(&self, kind: Kind, namespace: &str) -> bool {
        let unread = self.unread.borrow();
        !unread.is_empty()
            && unread.contains(&Scope { kind, namespace: Some(namespace.to_owned()), name: None })
            && self.has_live_namespace(namespace)
    }

    /// Continues without the updates of a scope. Its known objects are retained unless their namespace is being deleted.
    pub fn skip_forbidden(&self, scope: &Scope) {
        if scope.namespace.as_ref().is_some_and(|name| !self.has_live_namespace(name)) {
            self.replace_objects(scope, Vec::new());
        }
        if self.incomplete_lists.borrow().contains(scope) {
            self.unread.borrow_mut().insert(scope.clone());
            self.announce_coverage(scope, false);
        }
        self.forbidden.borrow_mut().insert(scope.clone());
        self.complete_list(scope);
    }

    /// Returns whether the controller may no longer watch an object, and so cannot be expected to write its status either.
    pub fn is_forbidden(&self, id: &ObjectId) -> bool {
        self.forbidden.borrow().iter().any(|scope| scope.contains(id))
    }

    /// Returns whether a namespace exists, but may have Gateways that the controller cannot see.
    pub fn may_hide_gateways(&self, namespace: &str) -> bool {
        let scope = Scope { kind: Kind::Gateway, namespace: Some(namespace.to_owned()), name: None };
        self.forbidden.borrow().contains(&scope) && self.has_live_namespace(namespace)
    }

    fn has_live_namespace(&self, name: &str) -> bool {
        self.snapshot.borrow().uid_of_live_namespace(name).is_some()
    }

    pub fn begin_list(&self, scope: &Scope) {
        self.incomplete_lists.send_if_modified(|scopes| scopes.insert(scope.clone()));
    }

    pub fn complete_list(&self, scope: &Scope) {
        self.incomplete_lists.send_if_modified(|scopes| scopes.remove(scope));
    }

    /// Waits until every watch has received its initial list.
    pub async fn wait_for_lists(&self) {
        // The wait cannot fail, because the store owns the sender.
        _ = self.incomplete_lists.subscribe().wait_for(HashSet::is_empty).await;
    }

    /// Waits until the store has all namespaces.
    pub async fn wait_for_namespaces(&self) {
        let is_listed = |scopes: &HashSet<Scope>| scopes.iter().all(|scope| scope.kind != Kind::Namespace);
        _ = self.incomplete_lists.subscribe().wait_for(is_listed).await;
    }

    /// Reports that the objects of a scope have become known, or have turned out to be unknown.
    fn announce_coverage(&self, scope: &Scope, is_known: bool) {
        if let Some(namespace) = &scope.namespace {
            self.saved.mark_unsaved(namespace);
            if scope.kind == Kind::BackendTlsPolicy {
                self.snapshot.borrow_mut().set_tls_policies_known(namespace, is_known);
            }
        }
        self.configuration_changed.notify_one();
    }

    fn announce(&self, change: Change) {
        match change {
            Change::Configuration => self.configuration_changed.notify_one(),
            Change::Status => self.status_changed.notify_one(),
            Change::Endpoints(services) => {
                let has_flipped = |(source, was_down): (&EndpointSource, &bool)| {
                    services.contains(&source.service)
                        && self.snapshot.borrow().lacks_endpoints(source) != *was_down
                };
                if self.assumed_outages.borrow().iter().any(has_flipped) {
                    self.configuration_changed.notify_one();
                }
                let mut changed = self.changed_services.borrow_mut();
                if !changed.has_overflowed() {
                    changed.0.extend(services);
                }
                self.endpoints_changed.notify_one();
            }
        }
    }
}
