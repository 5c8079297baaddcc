//! Keeps the instances of gogate's services equal to the endpoints in Kubernetes.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::{StreamExt, stream};
use gogate_client::Error;
use tokio::{sync::Mutex, time::timeout};
use tracing::warn;

use super::{
    admin::{AdminApi, InstanceSets, RefusalCause},
    watches::{RETRY_DELAY, WatchContext},
};
use crate::resources::{Kind, endpoints::EndpointSource};

const CONCURRENT_CALLS: usize = 32;
const REFUSED_SET_DELAY: Duration = Duration::from_secs(2);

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

    /// Sends the pending sets, and the sets that `may_differ` selects if they do differ.
    async fn update(
        &self,
        state: &mut State,
        may_differ: impl Fn(&str, &EndpointSource) -> bool,
    ) -> Result<(), Error> {
        let State { sources, stored, pending } = state;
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
                        continue;
                    }
                }
            }
            pending.remove(&name);
        }
        Ok(())
    }
}
