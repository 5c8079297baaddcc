//! The `models` action, which selects a list of targets by the language model that a request names.

use std::{
    collections::{BTreeMap, HashMap},
    hash::{DefaultHasher, Hash, Hasher},
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use gogate_config::document::{self, Models, Service};
use gogate_consumers::UsageTarget;

use super::service::ServiceTarget;
use crate::upstream::clock::instant_to_ms;

/// A target that has left this many requests in a row unanswered, or has failed them, is tried last, except for one trial in each interval.
const SILENCES_MAX: u32 = 3;
const TRIAL_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(crate) struct ModelRoute {
    /// The targets of each model. A list is empty if none of its services can run on this node.
    pub(crate) models: BTreeMap<Arc<str>, Box<[ModelTarget]>>,
}

#[derive(Debug)]
pub(crate) struct ModelTarget {
    pub(crate) service: ServiceTarget,
    /// The name of the service, and the provider's name for the model.
    pub(crate) names: UsageTarget,
    pub(crate) context_fallback: bool,
    /// The targets of a route that have the same service and model share the pause, also across changes of the document.
    pause: Arc<Pause>,
}

/// The time in which a target is tried last, because it has sent `Retry-After` or does not respond.
#[derive(Debug, Default)]
struct Pause {
    /// The end of the pause, as returned by [`instant_to_ms`].
    end_ms: AtomicU64,
    /// The [`account_hash`] of the service that has requested the pause.
    account: AtomicU64,
    /// The number of unanswered requests since the last response, and the time of that response.
    silences: AtomicU32,
    responded_ms: AtomicU64,
    next_trial_ms: AtomicU64,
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
        let mut pauses: HashMap<UsageTarget, Arc<Pause>> = HashMap::new();
        for target in previous.into_iter().flat_map(Self::targets) {
            pauses.insert(target.names.clone(), Arc::clone(&target.pause));
        }
        let mut compile_target = |name: &str, target: &document::ModelTarget| {
            let names = UsageTarget {
                service: target.service.as_str().into(),
                model: target.model.as_deref().unwrap_or(name).into(),
            };
            let pause = Arc::clone(pauses.entry(names.clone()).or_default());
            ModelTarget {
                service: services[&*names.service],
                names,
                context_fallback: models.has_context_fallback(name, target),
                pause,
            }
        };
        let models = models.targets().iter().map(|(name, targets)| {
            (name.as_str().into(), targets.iter().map(|target| compile_target(name, target)).collect())
        });
        Self { models: models.collect() }
    }

    pub(crate) fn targets(&self) -> impl Iterator<Item = &ModelTarget> {
        self.models.values().flatten()
    }
}

impl ModelTarget {
    /// Returns whether the request should try the other targets first. If not, the request may be the trial of a silent target.
    pub(crate) fn is_avoided(&self, service: &Service, now: Instant) -> bool {
        let (pause, now_ms) = (&*self.pause, instant_to_ms(now));
        let is_paused = now_ms < pause.end_ms.load(Ordering::Relaxed);
        let take_trial = |due_ms| (due_ms <= now_ms).then(|| instant_to_ms(now + TRIAL_INTERVAL));
        (is_paused || pause.silences.load(Ordering::Relaxed) >= SILENCES_MAX)
            && pause.account.load(Ordering::Relaxed) == account_hash(service)
            && (is_paused
                || pause.next_trial_ms.try_update(Ordering::Relaxed, Ordering::Relaxed, take_trial).is_err())
    }

    /// Returns the pause, which is reset if it was recorded for another account.
    fn pause_of(&self, service: &Service) -> &Pause {
        let account = account_hash(service);
        if self.pause.account.swap(account, Ordering::Relaxed) != account {
            self.pause.end_ms.store(0, Ordering::Relaxed);
            self.pause.silences.store(0, Ordering::Relaxed);
        }
        &self.pause
    }

    pub(crate) fn avoid_until(&self, service: &Service, end: Instant) {
        self.pause_of(service).end_ms.fetch_max(instant_to_ms(end), Ordering::Relaxed);
    }

    pub(crate) fn record_response(&self, now: Instant) {
        self.pause.responded_ms.store(instant_to_ms(now), Ordering::Relaxed);
        self.pause.silences.store(0, Ordering::Relaxed);
    }

    /// Records an unanswered request. If the target has answered another request meanwhile, the answer was merely a long one.
    pub(crate) fn record_silence(&self, service: &Service, sent: Instant) {
        let pause = self.pause_of(service);
        if pause.responded_ms.load(Ordering::Relaxed) <= instant_to_ms(sent)
            && pause.silences.fetch_add(1, Ordering::Relaxed) < SILENCES_MAX
        {
            // The first trial is due at once, because one client's unusual requests may have caused all failures.
            pause.next_trial_ms.store(0, Ordering::Relaxed);
        }
    }
}
