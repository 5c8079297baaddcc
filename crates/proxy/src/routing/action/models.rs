//! The `models` action, which selects a list of targets by the language model that a request names.

use std::{
    collections::{BTreeMap, HashMap},
    hash::{DefaultHasher, Hash, Hasher},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

use gogate_config::document::{self, Models, Service};

use super::service::ServiceTarget;
use crate::upstream::clock::instant_to_ms;

#[derive(Debug)]
pub(crate) struct ModelRoute {
    /// The targets of each model. A list is empty if none of its services can run on this node.
    pub(crate) models: BTreeMap<Arc<str>, Box<[ModelTarget]>>,
}

#[derive(Debug)]
pub(crate) struct ModelTarget {
    pub(crate) service: ServiceTarget,
    service_name: Box<str>,
    /// The provider's name for the model.
    pub(crate) model: Box<str>,
    /// The targets of a route that have the same service and model share the pause, also across changes of the document.
    pause: Arc<RequestedPause>,
}

/// A provider's last `Retry-After`.
#[derive(Debug, Default)]
struct RequestedPause {
    /// The end of the pause, as returned by [`instant_to_ms`].
    end_ms: AtomicU64,
    /// The [`account_hash`] of the service that has requested the pause.
    account: AtomicU64,
}

/// Hashes a service's addresses and key. A pause does not apply to another server or to another account at the provider.
fn account_hash(service: &Service) -> u64 {
    let mut hasher = DefaultHasher::new();
    service.endpoints.iter().for_each(|endpoint| endpoint.address.hash(&mut hasher));
    (&service.discover, service.provider.as_ref().map(|provider| &provider.key.0)).hash(&mut hasher);
    hasher.finish()
}

impl ModelRoute {
    pub(super) fn new(
        models: &Models,
        previous: Option<&Self>,
        mut compile_service: impl FnMut(&str) -> ServiceTarget,
    ) -> Self {
        let services: HashMap<&str, ServiceTarget> =
            models.services().iter().map(|name| (name.as_str(), compile_service(name))).collect();
        let mut pauses: HashMap<(Box<str>, Box<str>), Arc<RequestedPause>> = HashMap::new();
        for target in previous.into_iter().flat_map(|route| route.models.values()).flatten() {
            let key = (target.service_name.clone(), target.model.clone());
            pauses.insert(key, Arc::clone(&target.pause));
        }
        let mut compile_target = |name: &str, target: &document::ModelTarget| {
            let service_name: Box<str> = target.service.as_str().into();
            let model: Box<str> = target.model.as_deref().unwrap_or(name).into();
            let pause = Arc::clone(pauses.entry((service_name.clone(), model.clone())).or_default());
            ModelTarget { service: services[&*service_name], service_name, model, pause }
        };
        let models = models.targets().iter().map(|(name, targets)| {
            (name.as_str().into(), targets.iter().map(|target| compile_target(name, target)).collect())
        });
        Self { models: models.collect() }
    }
}

impl ModelTarget {
    pub(crate) fn is_avoided(&self, service: &Service, now: Instant) -> bool {
        instant_to_ms(now) < self.pause.end_ms.load(Ordering::Relaxed)
            && self.pause.account.load(Ordering::Relaxed) == account_hash(service)
    }

    pub(crate) fn avoid_until(&self, service: &Service, end: Instant) {
        let account = account_hash(service);
        if self.pause.account.swap(account, Ordering::Relaxed) == account {
            self.pause.end_ms.fetch_max(instant_to_ms(end), Ordering::Relaxed);
        } else {
            self.pause.end_ms.store(instant_to_ms(end), Ordering::Relaxed);
        }
    }
}
