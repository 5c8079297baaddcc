//! Writes Services, statuses and events to Kubernetes.

use std::{
    collections::{HashMap, HashSet},
    rc::Rc,
    time::Duration,
};

use futures_util::{StreamExt, stream};
use k8s_openapi::{api::core::v1::Event, jiff::Timestamp};
use kube::{
    Api,
    api::{DeleteParams, Patch, PatchParams, PostParams},
    core::{ApiResource, DynamicObject},
};
use serde_json::{Value, json};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};
use tracing::warn;

use super::watches::{RETRY_DELAY, WatchContext};
use crate::{
    gateway::{GATEWAY_NAMESPACE_LABEL, MANIFEST_HASH_ANNOTATION, owned_services},
    resources::{Kind, ObjectId, QualifiedName},
    settings::Settings,
    status::{Feedback, Status, Warning},
};

const COMPONENT: &str = "gogate-kubernetes";
const CLASS_FINALIZER: &str = "gateway-exists-finalizer.gateway.networking.k8s.io";
const CONCURRENT_WRITES: usize = 8;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The minimum pause between two passes. Each written status comes back as a change, and would start a pass.
const PASS_DELAY: Duration = Duration::from_millis(50);

/// Kubernetes deletes events after an hour, so a lasting problem is reported again.
const EVENT_INTERVAL: Duration = Duration::from_secs(45 * 60);

enum WriteError {
    /// The API server refuses this content, so the write is not repeated until the content changes.
    Invalid(String),
    /// A quota, an admission policy or a missing permission prevents the write for now.
    Forbidden(String),
    Temporary,
}

pub(super) struct FeedbackWriter<'a> {
    context: &'a WatchContext,
    settings: &'a Settings,
    /// The resource version and desired status with which each object was last handled. This avoids comparing
    /// every status in every pass, and avoids repeating a write that the API server has ignored.
    handled: HashMap<ObjectId, (String, Status)>,
    /// The resource version of each GatewayClass at which its finalizer was last written, and whether it was added.
    finalized: HashMap<ObjectId, (String, bool)>,
    published_at: HashMap<Warning, Instant>,
    needs_retry: bool,
}

impl<'a> FeedbackWriter<'a> {
    pub fn new(context: &'a WatchContext, settings: &'a Settings) -> Self {
        Self {
            context,
            settings,
            handled: HashMap::new(),
            finalized: HashMap::new(),
            published_at: HashMap::new(),
            needs_retry: false,
        }
    }

    pub async fn run(mut self, mut receiver: watch::Receiver<Rc<Feedback>>) {
        // The initial value is empty, and acting on it would delete all Services.
        _ = receiver.changed().await;
        loop {
            let feedback = Rc::clone(&receiver.borrow_and_update());
            let service_warnings = self.write_services(&feedback).await;
            self.write_statuses(&feedback, &service_warnings).await;
            self.write_finalizers(&feedback).await;
            self.publish_events(feedback.warnings.iter().chain(&service_warnings).collect()).await;
            if std::mem::take(&mut self.needs_retry) {
                sleep(RETRY_DELAY).await;
                continue;
            }
            sleep(PASS_DELAY).await;
            tokio::select! {
                _ = receiver.changed() => {}
                () = self.context.store.status_changed.notified() => {}
            }
        }
    }

    /// Returns a warning for each Gateway whose Service was refused.
    async fn write_services(&mut self, feedback: &Feedback) -> Vec<Warning> {
        let api = self.context.api(Kind::Service, Some(&self.settings.namespace));
        let mut hashes: HashMap<String, Option<String>> =
            owned_services(&self.context.store.snapshot.borrow(), self.settings)
                .filter(|service| {
                    let namespace = service.labels.get(GATEWAY_NAMESPACE_LABEL);
                    !namespace.is_some_and(|namespace| self.context.store.may_hide_gateways(namespace))
                })
                .map(|service| {
                    (service.id.name.name.clone(), service.annotations.get(MANIFEST_HASH_ANNOTATION).cloned())
                })
                .collect();
        let mut warnings = Vec::new();
        for (gateway, manifest) in &feedback.services {
            let name = manifest["metadata"]["name"].as_str().unwrap_or_default();
            if hashes.remove(name).flatten().as_deref()
                == manifest["metadata"]["annotations"][MANIFEST_HASH_ANNOTATION].as_str()
            {
                continue;
            }
            let (parameters, patch) = (PatchParams::apply(COMPONENT).force(), Patch::Apply(manifest));
            match send(self.context, "write the Service", gateway, api.patch(name, &parameters, &patch)).await
            {
                Ok(()) => {}
                Err(WriteError::Invalid(message)) => {
                    warnings.push(Warning { object: gateway.clone(), reason: "ServiceRefused", message });
                }
                Err(WriteError::Forbidden(message)) => {
                    warnings.push(Warning { object: gateway.clone(), reason: "ServiceRefused", message });
                    self.needs_retry = true;
                }
                Err(WriteError::Temporary) => self.needs_retry = true,
            }
        }
        for name in hashes.into_keys() {
            let id =
                ObjectId { kind: Kind::Service, name: QualifiedName::new(&self.settings.namespace, &name) };
            self.needs_retry |=
                send(self.context, "delete the Service", &id, api.delete(&name, &DeleteParams::default()))
                    .await
                    .is_err();
        }
        warnings
    }

    /// Delays the deletion of each GatewayClass for as long as a Gateway uses it. A missing permission is not retried.
    async fn write_finalizers(&mut self, feedback: &Feedback) {
        self.finalized.retain(|id, _| feedback.class_is_used.contains_key(id));
        for (id, &is_used) in &feedback.class_is_used {
            let snapshot = &self.context.store.snapshot;
            let stored = snapshot
                .borrow()
                .statuses
                .get(id)
                .map(|own| (own.resource_version.clone(), own.finalizers.clone()));
            let Some((version, mut finalizers)) = stored else { continue };
            let attempt = (version.clone(), is_used);
            if finalizers.iter().any(|name| name == CLASS_FINALIZER) == is_used
                || self.finalized.get(id) == Some(&attempt)
            {
                continue;
            }
            finalizers.retain(|name| name != CLASS_FINALIZER);
            finalizers.extend(is_used.then(|| CLASS_FINALIZER.to_owned()));
            let patch =
                Patch::Merge(json!({ "metadata": { "resourceVersion": version, "finalizers": finalizers } }));
            let (api, parameters) = (self.context.api(id.kind, None), PatchParams::default());
            match send(self.context, "write the finalizer", id, api.patch(&id.name.name, &parameters, &patch))
                .await
            {
                Err(WriteError::Temporary) => self.needs_retry = true,
                _ => _ = self.finalized.insert(id.clone(), attempt),
            }
        }
    }

    async fn write_statuses(&mut self, feedback: &Feedback, refused_services: &[Warning]) {
        let context = self.context;
        let write = |(id, patch): (ObjectId, Value)| async move {
            let (api, parameters) = (context.api(id.kind, Some(&id.name.namespace)), PatchParams::default());
            let result = send(
                context,
                "write the status",
                &id,
                api.patch_status(&id.name.name, &parameters, &Patch::Merge(&patch)),
            )
            .await;
            (id, result)
        };
        let mut writes = stream::iter(self.status_patches(feedback, refused_services))
            .map(write)
            .buffer_unordered(CONCURRENT_WRITES);
        while let Some((id, result)) = writes.next().await {
            if matches!(result, Err(WriteError::Temporary | WriteError::Forbidden(_))) {
                self.handled.remove(&id);
                self.needs_retry = true;
            }
        }
    }

    fn status_patches(
        &mut self,
        feedback: &Feedback,
        refused_services: &[Warning],
    ) -> Vec<(ObjectId, Value)> {
        let (snapshot, now) = (self.context.store.snapshot.borrow(), now());
        self.handled.retain(|id, _| snapshot.statuses.contains_key(id));
        let mut patches = Vec::new();
        for (id, desired) in feedback.statuses.iter().filter(|(id, _)| !self.context.store.is_forbidden(id)) {
            let refusal = refused_services.iter().find(|warning| warning.object == *id);
            let amended = refusal.map(|warning| desired.with_refused_service(&warning.message));
            let desired = amended.as_ref().unwrap_or(desired);
            let Some(stored) = snapshot.statuses.get(id).filter(|stored| stored.uid == desired.uid) else {
                continue;
            };
            if self
                .handled
                .get(id)
                .is_some_and(|(version, status)| *version == stored.resource_version && status == desired)
            {
                continue;
            }
            self.handled.insert(id.clone(), (stored.resource_version.clone(), desired.clone()));
            if let Some(status) = desired.patch(&stored.status, &now) {
                // The version is a precondition, so that another controller's concurrent entry is not overwritten.
                patches.push((
                    id.clone(),
                    json!({ "metadata": { "resourceVersion": stored.resource_version }, "status": status }),
                ));
            }
        }
        patches
    }

    async fn publish_events(&mut self, warnings: HashSet<&Warning>) {
        self.published_at
            .retain(|warning, time| warnings.contains(warning) && time.elapsed() < EVENT_INTERVAL);
        let resource = ApiResource::erase::<Event>(&());
        for warning in warnings {
            if self.published_at.contains_key(warning) || self.context.store.is_forbidden(&warning.object) {
                continue;
            }
            let id = &warning.object;
            let Some(uid) =
                self.context.store.snapshot.borrow().statuses.get(id).map(|stored| stored.uid.clone())
            else {
                continue;
            };
            let namespace = if id.kind.is_namespaced() { &id.name.namespace } else { "default" };
            let api =
                Api::<DynamicObject>::namespaced_with(self.context.client.clone(), namespace, &resource);
            let event =
                DynamicObject::new(&format!("{uid}.{:x}", Timestamp::now().as_nanosecond()), &resource)
                    .data(event_fields(warning, &uid));
            if matches!(
                send(self.context, "create an event", id, api.create(&PostParams::default(), &event)).await,
                Err(WriteError::Temporary | WriteError::Forbidden(_))
            ) {
                self.needs_retry = true;
                continue;
            }
            warn!(object = %id, reason = warning.reason, problem = warning.message, "the object has a problem");
            self.published_at.insert(warning.clone(), Instant::now());
        }
    }
}

fn event_fields(Warning { object, reason, message }: &Warning, uid: &str) -> Value {
    json!({
        "type": "Warning",
        "reason": reason,
        "message": message,
        "involvedObject": {
            "apiVersion": object.kind.api_resource().api_version,
            "kind": object.kind.name(),
            "namespace": object.name.namespace,
            "name": object.name.name,
            "uid": uid,
        },
        "source": { "component": COMPONENT },
        "firstTimestamp": now(),
        "lastTimestamp": now(),
        "count": 1,
    })
}

fn now() -> String {
    format!("{:.0}", Timestamp::now())
}

async fn send<T>(
    context: &WatchContext,
    action: &str,
    object: &ObjectId,
    request: impl Future<Output = kube::Result<T>>,
) -> Result<(), WriteError> {
    let (code, error) = match timeout(REQUEST_TIMEOUT, request).await {
        Ok(Ok(_)) => return Ok(()),
        // The object was deleted or changed in the meantime. Its watch will report that, and start another pass.
        Ok(Err(kube::Error::Api(status))) if matches!(status.code, 404 | 409) => return Ok(()),
        Ok(Err(kube::Error::Api(status))) => (Some(status.code), status.message),
        Ok(Err(error)) => (None, error.to_string()),
        Err(_) => (None, "the request timed out".to_owned()),
    };
    context.metrics.kubernetes_errors.inc();
    warn!(%object, error, "cannot {action}");
    Err(match code {
        Some(400 | 422) => WriteError::Invalid(error),
        Some(403) => WriteError::Forbidden(error),
        _ => WriteError::Temporary,
    })
}
