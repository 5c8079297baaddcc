//! Keeps the instances of gogate's services equal to the endpoints in Kubernetes.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::SocketAddr,
    time::Duration,
};

use futures_util::{StreamExt, stream};
use gogate_client::Error;
use tokio::{
    sync::Mutex,
    time::{Instant, timeout},
};
use tracing::warn;

use super::{
    admin::{AdminApi, InstanceSets, RefusalCause},
    watches::{RETRY_DELAY, WatchContext},
};
use crate::{
    part::InstanceSummary,
    resources::{
        Kind,
        endpoints::{EndpointSource, ZonedAddresses},
    },
};

const CONCURRENT_CALLS: usize = 32;
const REFUSED_SET_DELAY: Duration = Duration::from_secs(2);
/// The time that the nodes get to free the memory of removed instances, before a refusal counts as a new shortage.
const RELIEF_TIME: Duration = Duration::from_secs(10);

type Sources = BTreeMap<String, EndpointSource>;

pub(super) struct InstanceSync<'a> {
    context: &'a WatchContext,
    admin: &'a AdminApi,
    /// The lock is held during calls, so that two replacements of one set cannot overtake each other.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    sources: Sources,
    /// The non-empty sets that the gateway has.
    stored: InstanceSets,
    /// The services whose set must be sent. A service stays here until the gateway has acknowledged its set,
    /// because a failed call may or may not have taken effect.
    pending: BTreeSet<String>,
    /// Whether the latest update has left sets pending, because the nodes lack the memory.
    lacks_memory: bool,
    shortage_reported_at: Option<Instant>,
}

impl State {
    fn has_new_shortage(&self) -> bool {
        self.lacks_memory && self.shortage_reported_at.is_none_or(|time| time.elapsed() >= RELIEF_TIME)
    }
}

impl<'a> InstanceSync<'a> {
    pub fn new(context: &'a WatchContext, admin: &'a AdminApi) -> Self {
        Self { context, admin, state: Mutex::default() }
    }

    pub async fn run(&self) {
        let store = &self.context.store;
        loop {
            // The timeout repeats the sets that the gateway has refused for the moment.
            let has_changes = timeout(REFUSED_SET_DELAY, store.endpoints_changed.notified()).await.is_ok();
            let mut state = self.state.lock().await;
            if !has_changes && state.pending.is_empty() {
                continue;
            }
            let changed = store.changed_services.take();
            let result = self.update(&mut state, |_, source| changed.contains(&source.service)).await;
            if state.has_new_shortage() {
                store.configuration_changed.notify_one();
            }
            drop(state);
            if let Err(error) = result {
                self.context.metrics.gateway_errors.inc();
                warn!(%error, "cannot update the gateway's instances; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
                store.endpoints_changed.notify_one();
            }
        }
    }

    /// Reads the sets that the gateway has, and repairs those that differ.
    pub async fn reload(&self) -> Result<(), Error> {
        let mut state = self.state.lock().await;
        state.stored = self.admin.instance_sets().await?;
        self.update(&mut state, |_, _| true).await
    }

    /// Sends the instances of new services. This precedes the document, so that a new route never finds its
    /// service empty.
    pub async fn extend(&self, sources: &Sources) -> Result<(), Error> {
        let mut state = self.state.lock().await;
        let is_new = |(name, source): &(&String, &EndpointSource)| state.sources.get(*name) != Some(source);
        let new: Sources =
            sources.iter().filter(is_new).map(|(name, source)| (name.clone(), source.clone())).collect();
        state.sources.extend(new.clone());
        self.update(&mut state, |name, _| new.contains_key(name)).await
    }

    /// Removes the instances of all other services, once no route uses those services.
    pub async fn retain(&self, sources: &Sources) -> Result<(), Error> {
        let state = &mut *self.state.lock().await;
        state.sources.retain(|name, _| sources.contains_key(name));
        state.pending.extend(state.stored.keys().filter(|name| !sources.contains_key(*name)).cloned());
        self.update(state, |_, _| false).await
    }

    /// Summarizes the instances of each service if the nodes lack the memory for some, and that was not just reported.
    pub async fn take_shortage(&self) -> Option<HashMap<String, InstanceSummary>> {
        let state = &mut *self.state.lock().await;
        if !state.has_new_shortage() {
            return None;
        }
        state.shortage_reported_at = Some(Instant::now());
        let (snapshot, mut by_source) = (self.context.store.snapshot.borrow(), BTreeMap::new());
        let summaries = state.sources.iter().map(|(name, source)| {
            let endpoints = by_source.entry(source).or_insert_with(|| snapshot.zoned_endpoints(source));
            let summary = InstanceSummary {
                wanted: endpoints.len(),
                stored: state.stored.get(name).map_or(0, BTreeMap::len),
                lowest_address: endpoints.keys().next().map(SocketAddr::ip),
            };
            (name.clone(), summary)
        });
        Some(summaries.collect())
    }

    /// Removes the instances of services that the document still has, because changing the document needs their memory.
    pub async fn release(&self, services: Vec<String>) -> Result<(), Error> {
        let state = &mut *self.state.lock().await;
        services.iter().for_each(|name| _ = state.sources.remove(name));
        state.pending.extend(services);
        self.update(state, |_, _| false).await
    }

    /// Sends the pending sets, and the sets that `may_differ` selects if they do differ.
    async fn update(
        &self,
        state: &mut State,
        may_differ: impl Fn(&str, &EndpointSource) -> bool,
    ) -> Result<(), Error> {
        let State { sources, stored, pending, lacks_memory, .. } = state;
        let endpoints = |source| self.context.store.snapshot.borrow().zoned_endpoints(source);
        let is_known = |source: &EndpointSource| {
            !self.context.store.is_unread_in(Kind::EndpointSlice, &source.service.namespace)
        };
        for (name, source) in
            sources.iter().filter(|(name, source)| may_differ(name, source) && is_known(source))
        {
            if !endpoints(source).iter().eq(stored.get(name).into_iter().flatten()) {
                pending.insert(name.clone());
            }
        }
        let send = |name: String| {
            let addresses = sources.get(&name).map(endpoints).unwrap_or_default();
            async move { (self.admin.replace_instances(&name, &addresses).await, name, addresses) }
        };
        let mut refused = Vec::new();
        let mut calls = stream::iter(pending.clone()).map(send).buffer_unordered(CONCURRENT_CALLS);
        while let Some((result, name, addresses)) = calls.next().await {
            match result? {
                Ok(()) if addresses.is_empty() => _ = stored.remove(&name),
                Ok(()) => _ = stored.insert(name.clone(), addresses),
                Err(refusal) => {
                    self.context.metrics.gateway_errors.inc();
                    warn!(
                        service = name,
                        error = refusal.message,
                        "the gateway refused the service's instances"
                    );
                    if refusal.cause == RefusalCause::Unavailable {
                        refused.push((name, addresses));
                        continue;
                    }
                }
            }
            pending.remove(&name);
        }
        *lacks_memory = !refused.is_empty();
        for (name, addresses) in refused {
            let Some(old) = stored.get_mut(&name) else { continue };
            let subset = subset_replacing(old, addresses);
            if subset != *old && self.admin.replace_instances(&name, &subset).await?.is_ok() {
                *old = subset;
            }
        }
        Ok(())
    }
}

/// Returns as many of the `wanted` addresses as the `old` set has, so that a service that cannot grow still loses its deleted pods.
fn subset_replacing(old: &ZonedAddresses, wanted: ZonedAddresses) -> ZonedAddresses {
    let (kept, new): (Vec<_>, Vec<_>) =
        wanted.into_iter().partition(|(address, _)| old.contains_key(address));
    kept.into_iter().chain(new).take(old.len()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_that_cannot_grow_replaces_only_its_deleted_pods() {
        let set = |hosts: &[u8]| hosts.iter().map(|host| (([192, 0, 2, *host], 80).into(), None)).collect();
        assert_eq!(subset_replacing(&set(&[8, 9]), set(&[1, 2, 3, 9])), set(&[1, 9]));
        assert_eq!(subset_replacing(&set(&[8, 9]), set(&[1, 8, 9])), set(&[8, 9]));
    }
}
