//! Watches the API server, and copies the objects into the store.

use std::{collections::BTreeSet, pin::pin, rc::Rc, time::Duration};

use futures_util::StreamExt;
use kube::{
    Api,
    core::DynamicObject,
    runtime::watcher::{Config, Error, Event, watcher},
};
use tokio::task::JoinSet;
use tracing::{info, warn};

use super::{
    metrics::Metrics,
    saved_objects::{Coverage, SavedObjects},
    store::{Scope, Store},
};
use crate::resources::{GATEWAY_GROUP, Kind, ObjectId};

/// The pause after a failed request. It does not grow, because endpoints go stale while a watch is down.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The pause before a kind that is not installed, or an object that is forbidden, is requested again.
pub(super) const UNAVAILABLE_DELAY: Duration = Duration::from_secs(10);

/// The server ends each watch after this time. The watcher reconnects if a watch is silent for five seconds longer, which bounds
/// how long a dead connection goes unnoticed.
const WATCH_SECONDS: u32 = 10;

/// Ends a request that was sent on a dead connection from the pool.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) fn watch_config() -> Config {
    Config { timeout: Some(WATCH_SECONDS), ..Config::default() }
}

/// Returns the status with which the API server has refused to start a list or a watch.
pub(super) fn refusal_status(error: &Error) -> Option<u16> {
    match error {
        Error::InitialListFailed(kube::Error::Api(status))
        | Error::WatchStartFailed(kube::Error::Api(status))
        | Error::WatchError(status) => Some(status.code),
        _ => None,
    }
}

/// The connection to Kubernetes, and the state that all of the controller's tasks share.
pub(super) struct WatchContext {
    pub client: kube::Client,
    pub store: Store,
    pub metrics: Rc<Metrics>,
    /// The namespaces to read. An empty list means all namespaces.
    pub namespaces: Vec<String>,
    /// The namespace of the Gateways' Services.
    pub own_namespace: String,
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
    pub fn watch_all_kinds(self: &Rc<Self>, tasks: &mut JoinSet<()>) {
        for &kind in Kind::ALL.iter().filter(|kind| !kind.is_read_by_name()) {
            let mut namespaces = BTreeSet::from([None]);
            if kind.is_namespaced() && !self.namespaces.is_empty() {
                let own = (kind == Kind::Service).then(|| self.own_namespace.clone());
                namespaces = self.namespaces.iter().cloned().chain(own).map(Some).collect();
            }
            for namespace in namespaces {
                let scope = Scope { kind, namespace, name: None };
                self.store.begin_list(&scope);
                tasks.spawn_local(Rc::clone(self).watch(scope));
            }
        }
    }

    async fn watch(self: Rc<Self>, scope: Scope) {
        let mut events = pin!(watcher(self.api(scope.kind, scope.namespace.as_deref()), watch_config()));
        let (mut list, mut last_error) = (Vec::new(), None);
        let (may_be_skipped, mut was_forbidden) =
            (scope.kind.is_optional() || scope.namespace.is_some(), false);
        while let Some(event) = events.next().await {
            if !matches!(event, Err(_) | Ok(Event::Init)) {
                (last_error, was_forbidden) = (None, false);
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
                    let is_forbidden = refusal_status(&error) == Some(403);
                    if !std::mem::replace(&mut was_forbidden, is_forbidden) && is_forbidden && may_be_skipped
                    {
                        // An API server that is starting refuses everything until it has loaded the roles. The permission counts as
                        // missing only if it is refused again after another kind has been listed.
                        self.store.wait_for_namespaces().await;
                        tokio::time::sleep(RETRY_DELAY).await;
                        continue;
                    }
                    let is_new = last_error.replace(error.to_string()) != last_error;
                    tokio::time::sleep(self.handle_error(&scope, &error, is_new).await).await;
                }
            }
        }
    }

    /// Reports an error, and returns the pause before the next attempt. Known objects are always retained.
    async fn handle_error(&self, scope: &Scope, error: &Error, is_new: bool) -> Duration {
        let status = refusal_status(error);
        let kind = scope.kind.name();
        let is_missing_crd = status == Some(404) && scope.kind.group() == GATEWAY_GROUP;
        if !is_missing_crd {
            self.metrics.kubernetes_errors.inc();
        }
        let lacks_optional_permission = status == Some(403) && scope.kind.is_optional();
        if is_new && lacks_optional_permission {
            let (resource, group) = (scope.kind.api_resource().plural, scope.kind.group());
            warn!(
                kind,
                namespace = scope.namespace,
                "a permission is missing, so changes to this kind are ignored; grant the controller `list` and `watch` on \
                 `{resource}`, and `patch` on `{resource}/status`, in the API group {group}"
            );
        } else if is_new && is_missing_crd {
            info!(
                kind,
                version = scope.kind.api_resource().version,
                "the CRD is not installed; continuing without this kind"
            );
        } else if is_new {
            warn!(kind, namespace = scope.namespace, %error, "cannot watch; retrying");
        }
        // A team can delete its namespace and the controller's Role in it, which must not keep the other teams waiting.
        let is_own_services =
            scope.kind == Kind::Service && scope.namespace.as_ref() == Some(&self.own_namespace);
        if lacks_optional_permission || status == Some(403) && scope.namespace.is_some() && !is_own_services {
            if let Err(error) = self.load_saved_objects(scope).await {
                warn!(kind, namespace = scope.namespace, %error, "cannot load the saved objects; retrying");
                return RETRY_DELAY;
            }
            self.store.skip_forbidden(scope);
            return UNAVAILABLE_DELAY;
        }
        if is_missing_crd {
            self.store.mark_read(scope);
            return UNAVAILABLE_DELAY;
        }
        RETRY_DELAY
    }

    /// Fills a scope that could never be listed with the objects that an earlier leader has saved.
    async fn load_saved_objects(&self, scope: &Scope) -> kube::Result<()> {
        let (store, Some(namespace)) = (&self.store, &scope.namespace) else { return Ok(()) };
        store.wait_for_namespaces().await;
        let needs_objects = SavedObjects::covers(scope.kind) && store.lacks_objects_of(scope);
        let Some(Coverage { uid, .. }) = store.coverage_of(namespace).filter(|_| needs_objects) else {
            return Ok(());
        };
        if let Some(objects) = store.saved.load(scope.kind, namespace, &uid).await? {
            info!(
                kind = scope.kind.name(),
                namespace,
                objects = objects.len(),
                "continuing with the saved objects"
            );
            store.replace(scope, objects);
        }
        Ok(())
    }
}
