//! Watches the API server, and copies the objects into the store.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    rc::Rc,
    time::Duration,
};

use futures_util::StreamExt;
use kube::{
    Api,
    core::DynamicObject,
    runtime::watcher::{Config, Error, Event, watcher},
};
use tokio::task::{AbortHandle, JoinSet};
use tracing::{info, warn};

use super::{
    metrics::Metrics,
    store::{Scope, Store},
};
use crate::resources::{GATEWAY_GROUP, Kind, ObjectId};

/// The pause after a failed request. It does not grow, because endpoints go stale while a watch is down.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The pause before a kind that is not installed, or an object that is forbidden, is requested again.
const UNAVAILABLE_DELAY: Duration = Duration::from_secs(10);

/// The server ends each watch after this time, which also bounds how long a dead connection goes unnoticed.
const WATCH_SECONDS: u32 = 60;

/// The connection to Kubernetes, and the state that all of the controller's tasks share.
pub(super) struct WatchContext {
    pub client: kube::Client,
    pub store: Store,
    pub metrics: Rc<Metrics>,
    /// The namespaces to read. An empty list means all namespaces.
    pub namespaces: Vec<String>,
}

impl WatchContext {
    /// Returns the API of a kind in one namespace, or in all namespaces.
    pub fn api(&self, kind: Kind, namespace: Option<&str>) -> Api<DynamicObject> {
        match namespace.filter(|_| kind.is_namespaced()) {
            Some(namespace) => Api::namespaced_with(self.client.clone(), namespace, &kind.api_resource()),
            None => Api::all_with(self.client.clone(), &kind.api_resource()),
        }
    }

    /// Starts the watches of all kinds except Secrets and ConfigMaps.
    pub fn watch_all_kinds(self: &Rc<Self>, own_namespace: &str, tasks: &mut JoinSet<()>) {
        for &kind in Kind::ALL.iter().filter(|kind| !kind.is_read_by_name()) {
            let mut namespaces = BTreeSet::from([None]);
            if kind.is_namespaced() && !self.namespaces.is_empty() {
                let own = (kind == Kind::Service).then(|| own_namespace.to_owned());
                namespaces = self.namespaces.iter().cloned().chain(own).map(Some).collect();
            }
            for namespace in namespaces {
                self.spawn_watch(Scope { kind, namespace, name: None }, tasks);
            }
        }
    }

    fn spawn_watch(self: &Rc<Self>, scope: Scope, tasks: &mut JoinSet<()>) -> AbortHandle {
        self.store.begin_list(&scope);
        tasks.spawn_local(Rc::clone(self).watch(scope))
    }

    async fn watch(self: Rc<Self>, scope: Scope) {
        let field_selector = scope.name.as_ref().map(|name| format!("metadata.name={name}"));
        let config = Config { field_selector, timeout: Some(WATCH_SECONDS), ..Config::default() };
        let mut events = pin!(watcher(self.api(scope.kind, scope.namespace.as_deref()), config));
        let (mut list, mut last_error) = (Vec::new(), None);
        while let Some(event) = events.next().await {
            if !matches!(event, Err(_) | Ok(Event::Init)) {
                last_error = None;
            }
            match event {
                Ok(Event::Init) => list.clear(),
                Ok(Event::InitApply(mut object)) => {
                    object.metadata.managed_fields = None;
                    list.push(object);
                }
                Ok(Event::InitDone) => self.store.replace(&scope, std::mem::take(&mut list)),
                Ok(Event::Apply(object)) => self.store.insert(scope.kind, object),
                Ok(Event::Delete(object)) => self.store.remove(&ObjectId::of(scope.kind, &object)),
                // The server no longer has the version at which the watch stopped. The watcher lists again.
                Err(Error::WatchError(status)) if status.code == 410 => {}
                Err(error) => {
                    let is_new = last_error.replace(error.to_string()) != last_error;
                    tokio::time::sleep(self.handle_error(&scope, &error, is_new)).await;
                }
            }
        }
    }

    /// Reports an error, and returns the pause before the next attempt. Known objects are always retained.
    fn handle_error(&self, scope: &Scope, error: &Error, is_new: bool) -> Duration {
        let status = match error {
            Error::InitialListFailed(kube::Error::Api(status)) => Some(status.code),
            _ => None,
        };
        let kind = scope.kind.name();
        let is_missing_crd = status == Some(404) && scope.kind.group() == GATEWAY_GROUP;
        if !is_missing_crd {
            self.metrics.kubernetes_errors.inc();
        }
        if is_new && is_missing_crd {
            info!(
                kind,
                version = scope.kind.api_resource().version,
                "the CRD is not installed; continuing without this kind"
            );
        } else if is_new {
            warn!(kind, namespace = scope.namespace, name = scope.name, %error, "cannot watch; retrying");
        }
        if is_missing_crd || (status == Some(403) && scope.kind.is_read_by_name()) {
            self.store.complete_list(scope);
            return UNAVAILABLE_DELAY;
        }
        RETRY_DELAY
    }
}

/// One watch for each referenced Secret and ConfigMap, so that the controller never receives any others.
pub(super) struct NamedWatches {
    context: Rc<WatchContext>,
    tasks: JoinSet<()>,
    handles: BTreeMap<ObjectId, AbortHandle>,
}

impl NamedWatches {
    /// Each watch holds a connection. Objects beyond this limit are treated as missing.
    const WATCHES_MAX: usize = 4000;

    pub fn new(context: &Rc<WatchContext>) -> Self {
        Self { context: Rc::clone(context), tasks: JoinSet::new(), handles: BTreeMap::new() }
    }

    /// Starts the missing watches, and returns whether any was missing.
    pub fn extend(&mut self, referenced: &BTreeSet<ObjectId>) -> bool {
        let before = self.handles.len();
        for id in referenced {
            if !self.handles.contains_key(id) && self.handles.len() < Self::WATCHES_MAX {
                self.handles
                    .insert(id.clone(), self.context.spawn_watch(Scope::of_object(id), &mut self.tasks));
            }
        }
        self.handles.len() > before
    }

    /// Stops the watches of all other objects, and drops those objects from the store.
    pub fn retain(&mut self, referenced: &BTreeSet<ObjectId>) {
        self.handles.retain(|id, handle| {
            let is_referenced = referenced.contains(id);
            if !is_referenced {
                handle.abort();
                self.context.store.remove(id);
                self.context.store.complete_list(&Scope::of_object(id));
            }
            is_referenced
        });
        while self.tasks.try_join_next().is_some() {}
    }
}

impl Drop for NamedWatches {
    fn drop(&mut self) {
        self.retain(&BTreeSet::new());
    }
}
