//! Keeps the referenced Secrets and ConfigMaps in the store up to date.
//!
//! One watch for each kind reports the metadata of all objects, and a referenced object is read by name when its version changes.
//! The controller therefore needs only a few connections, and never requests the data of other Secrets.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    pin::pin,
    rc::Rc,
};

use futures_util::{StreamExt, stream};
use kube::{
    Api,
    api::ListParams,
    core::{ObjectMeta, PartialObjectMeta},
    runtime::watcher::{Event, watcher},
};
use tokio::{sync::Notify, task::JoinSet, time::sleep};
use tracing::warn;

use super::{
    store::Scope,
    watches::{RETRY_DELAY, UNAVAILABLE_DELAY, WatchContext, refusal_status, watch_config},
};
use crate::resources::{Kind, ObjectId, QualifiedName};

const CONCURRENT_READS: usize = 16;

/// Objects of one namespace beyond this number are treated as missing.
const NAMESPACE_OBJECTS_MAX: usize = 10_000;

pub(super) struct ReferencedObjects {
    reader: Rc<Reader>,
    tasks: JoinSet<()>,
    watched: HashSet<Scope>,
}

struct Reader {
    context: Rc<WatchContext>,
    referenced: RefCell<BTreeSet<ObjectId>>,
    /// The referenced objects to read, each with the version that a watch has reported.
    stale: RefCell<BTreeMap<ObjectId, Option<String>>>,
    has_stale: Notify,
    /// The referenced objects whose latest read the API server has refused.
    forbidden: RefCell<BTreeSet<ObjectId>>,
}

impl ReferencedObjects {
    pub fn new(context: &Rc<WatchContext>) -> Self {
        let reader = Rc::new(Reader {
            context: Rc::clone(context),
            referenced: RefCell::default(),
            stale: RefCell::default(),
            has_stale: Notify::new(),
            forbidden: RefCell::default(),
        });
        let mut tasks = JoinSet::new();
        tasks.spawn_local(Rc::clone(&reader).read_stale());
        Self { reader, tasks, watched: HashSet::new() }
    }

    /// Begins to read the objects that were not referenced before, and returns whether there were any.
    pub fn extend(&mut self, referenced: &BTreeSet<ObjectId>) -> bool {
        let (reader, mut has_new) = (&self.reader, false);
        let mut counts = HashMap::<&str, usize>::new();
        for id in referenced {
            let count = counts.entry(&id.name.namespace).or_default();
            *count += 1;
            if *count > NAMESPACE_OBJECTS_MAX || reader.referenced.borrow().contains(id) {
                continue;
            }
            has_new = true;
            reader.referenced.borrow_mut().insert(id.clone());
            reader.context.store.begin_list(&Scope::of_object(id));
            reader.mark_stale(id.clone(), None);
            let namespace = (!reader.context.namespaces.is_empty()).then(|| id.name.namespace.clone());
            let scope = Scope { kind: id.kind, namespace, name: None };
            if self.watched.insert(scope.clone()) {
                self.tasks.spawn_local(Rc::clone(reader).watch_metadata(scope));
            }
        }
        has_new
    }

    /// Returns the referenced objects that the controller may not read.
    pub fn forbidden(&self) -> BTreeSet<ObjectId> {
        self.reader.forbidden.borrow().clone()
    }

    /// Drops all other objects from the store.
    pub fn retain(&mut self, referenced: &BTreeSet<ObjectId>) {
        let Reader { context, referenced: own, stale, forbidden, .. } = &*self.reader;
        own.borrow_mut().retain(|id| {
            let is_referenced = referenced.contains(id);
            if !is_referenced {
                stale.borrow_mut().remove(id);
                forbidden.borrow_mut().remove(id);
                context.store.remove(id);
                context.store.complete_list(&Scope::of_object(id));
            }
            is_referenced
        });
    }
}

impl Drop for ReferencedObjects {
    fn drop(&mut self) {
        self.retain(&BTreeSet::new());
    }
}

impl Reader {
    fn mark_stale(&self, id: ObjectId, version: Option<String>) {
        if self.referenced.borrow().contains(&id) {
            self.stale.borrow_mut().insert(id, version);
            self.has_stale.notify_one();
        }
    }

    /// Marks the referenced objects of a scope as stale, except those in `current`.
    fn mark_scope_stale(&self, scope: &Scope, current: &HashSet<ObjectId>) {
        for id in self.referenced.borrow().iter().filter(|id| scope.contains(id) && !current.contains(id)) {
            self.mark_stale(id.clone(), None);
        }
    }

    async fn watch_metadata(self: Rc<Self>, scope: Scope) {
        let (client, resource) = (self.context.client.clone(), scope.kind.api_resource());
        let api: Api<PartialObjectMeta> = match &scope.namespace {
            Some(namespace) => Api::namespaced_with(client, namespace, &resource),
            None => Api::all_with(client, &resource),
        };
        let mut events = pin!(watcher(api, watch_config()));
        let (mut listed, mut is_failing) = (HashSet::new(), false);
        while let Some(event) = events.next().await {
            match event {
                Ok(Event::Init) => listed.clear(),
                Ok(Event::InitApply(object)) => {
                    let id = object_id(scope.kind, &object.metadata);
                    listed.extend(self.referenced.borrow().get(&id).cloned());
                    self.mark_stale(id, object.metadata.resource_version);
                }
                // An object that the list lacks may have been deleted while the watch was down.
                Ok(Event::InitDone) => {
                    self.mark_scope_stale(&scope, &std::mem::take(&mut listed));
                    is_failing = false;
                }
                Ok(Event::Apply(object)) => {
                    self.mark_stale(
                        object_id(scope.kind, &object.metadata),
                        object.metadata.resource_version,
                    );
                    is_failing = false;
                }
                Ok(Event::Delete(object)) => self.mark_stale(object_id(scope.kind, &object.metadata), None),
                // The server no longer has the version at which the watch stopped. The watcher lists again.
                Err(error) if refusal_status(&error) == Some(410) => {}
                Err(error) => {
                    self.context.metrics.kubernetes_errors.inc();
                    if !std::mem::replace(&mut is_failing, true) {
                        warn!(kind = scope.kind.name(), namespace = scope.namespace, %error, "cannot watch; retrying");
                    }
                    if refusal_status(&error) == Some(403) {
                        // A Role may allow only certain names. Those objects are then polled.
                        sleep(UNAVAILABLE_DELAY).await;
                        self.mark_scope_stale(&scope, &HashSet::new());
                    } else {
                        sleep(RETRY_DELAY).await;
                    }
                }
            }
        }
    }

    /// Reads one batch after the other, so that an older version of an object cannot overtake a newer version.
    async fn read_stale(self: Rc<Self>) {
        loop {
            self.has_stale.notified().await;
            let mut batch = self.stale.take();
            batch.retain(|id, version| {
                let snapshot = self.context.store.snapshot.borrow();
                snapshot
                    .statuses
                    .get(id)
                    .is_none_or(|stored| Some(&stored.resource_version) != version.as_ref())
            });
            let mut reads =
                stream::iter(batch.into_keys()).map(|id| self.read(id)).buffer_unordered(CONCURRENT_READS);
            let mut last_error = None;
            while let Some(result) = reads.next().await {
                last_error = result.err().or(last_error);
            }
            if let Some(error) = last_error {
                self.context.metrics.kubernetes_errors.inc();
                warn!(%error, "cannot read a referenced Secret or ConfigMap; retrying");
                sleep(RETRY_DELAY).await;
            }
        }
    }

    async fn read(&self, id: ObjectId) -> kube::Result<()> {
        // A list with a selector needs only the permission that a watch needs too.
        let parameters = ListParams::default().fields(&format!("metadata.name={}", id.name.name));
        let result = self.context.api(id.kind, Some(&id.name.namespace)).list(&parameters).await;
        if !self.referenced.borrow().contains(&id) {
            return Ok(());
        }
        let store = &self.context.store;
        if result.is_ok() && self.forbidden.borrow_mut().remove(&id) {
            store.configuration_changed.notify_one();
        }
        match result.map(|list| list.items.into_iter().next()) {
            Ok(Some(object)) => store.insert(id.kind, object),
            Ok(None) => store.remove(&id),
            // A known object is retained.
            Err(kube::Error::Api(status)) if status.code == 403 => {
                if self.forbidden.borrow_mut().insert(id.clone()) {
                    store.configuration_changed.notify_one();
                }
            }
            Err(error) => {
                self.mark_stale(id, None);
                return Err(error);
            }
        }
        store.complete_list(&Scope::of_object(&id));
        Ok(())
    }
}

fn object_id(kind: Kind, ObjectMeta { namespace, name, .. }: &ObjectMeta) -> ObjectId {
    let name =
        QualifiedName::new(namespace.as_deref().unwrap_or_default(), name.as_deref().unwrap_or_default());
    ObjectId { kind, name }
}
