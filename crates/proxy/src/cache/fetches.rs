//! Tracks the fetches in flight, so that concurrent misses can wait for one fetch, and so that a response is
//! not stored if it was requested before a purge.
//!
//! Every entry belongs to a request in flight, so the node's limits on requests bound the table.

use std::collections::{HashMap, VecDeque};

use tokio::sync::watch;

use super::{
    purge::Purge,
    request::{Credentials, Partition},
    response::StoredHead,
    variant::Variant,
};

/// The response of a fetch is not stored if more purges than this happen while it is in flight.
const RECENT_PURGES_MAX: usize = 256;

/// The result of a fetch, for the requests that wait for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FetchResult {
    /// The response was stored, or the fetch was cancelled or purged. Waiting requests repeat their lookup.
    LookUpAgain,
    /// The response cannot be shared, so every waiting request is forwarded.
    NotShared,
    ServiceFailed,
}

/// Identifies the requests for a URL that are expected to receive the same response.
pub(super) type RequestGroup = (Partition, Credentials, Option<Variant>);

/// Waits for the fetch of another request.
#[derive(Debug, Clone)]
pub(crate) struct FetchWaiter(watch::Receiver<FetchResult>);

#[derive(Debug, Default)]
pub(super) struct FetchTable {
    urls: HashMap<String, UrlFetches>,
    /// The latest purges, newest first. They are retained because the tags of a response are not known
    /// until it arrives.
    recent_purges: VecDeque<Purge>,
    purges: usize,
}

#[derive(Debug, Default)]
struct UrlFetches {
    count: usize,
    invalidations: u64,
    leaders: HashMap<RequestGroup, FetchWaiter>,
}

/// One fetch's entry in the table, with the numbers of purges and invalidations at its start.
#[derive(Debug)]
pub(super) struct Registration {
    purges: usize,
    invalidations: u64,
    /// The requests that wait for this fetch, if it is their leader.
    followers: Option<(RequestGroup, watch::Sender<FetchResult>)>,
}

impl Registration {
    /// Reports a failure of the service to all requests that wait for this fetch, now or later. The fetch remains their leader.
    pub(super) fn report_outage(&self) {
        if let Some((_, sender)) = &self.followers {
            sender.send_replace(FetchResult::ServiceFailed);
        }
    }
}

impl FetchWaiter {
    pub(crate) async fn wait(mut self) -> FetchResult {
        // A closed channel still holds the result.
        let _ = self.0.changed().await;
        *self.0.borrow()
    }
}

impl FetchTable {
    pub(super) fn url_count(&self) -> usize {
        self.urls.len()
    }

    pub(super) fn leader(&self, url: &str, group: &RequestGroup) -> Option<FetchWaiter> {
        self.urls.get(url)?.leaders.get(group).cloned()
    }

    /// Registers a fetch. If `leads` is set, the other requests of that group can wait for it.
    pub(super) fn register(&mut self, url: &str, leads: Option<RequestGroup>) -> Registration {
        let fetches = self.urls.entry(url.to_owned()).or_default();
        fetches.count += 1;
        let followers = leads.map(|group| {
            let (sender, receiver) = watch::channel(FetchResult::LookUpAgain);
            fetches.leaders.insert(group.clone(), FetchWaiter(receiver));
            (group, sender)
        });
        Registration { purges: self.purges, invalidations: fetches.invalidations, followers }
    }

    pub(super) fn release_followers(
        &mut self,
        url: &str,
        registration: &mut Registration,
        result: FetchResult,
    ) {
        let Some((group, sender)) = registration.followers.take() else { return };
        // After an invalidation, the group may have a new leader.
        if let Some(fetches) = self.urls.get_mut(url)
            && fetches.invalidations == registration.invalidations
        {
            fetches.leaders.remove(&group);
        }
        sender.send_replace(result);
    }

    pub(super) fn unregister(&mut self, url: &str, registration: &mut Registration) {
        self.release_followers(url, registration, FetchResult::LookUpAgain);
        match self.urls.get_mut(url) {
            Some(fetches) if fetches.count > 1 => fetches.count -= 1,
            _ => drop(self.urls.remove(url)),
        }
    }

    pub(super) fn invalidate(&mut self, url: &str) {
        if let Some(fetches) = self.urls.get_mut(url) {
            fetches.invalidate();
        }
    }

    pub(super) fn record_purge(&mut self, purge: &Purge) {
        self.urls
            .iter_mut()
            .filter(|(url, _)| purge.covers_url(url))
            .for_each(|(_, fetches)| fetches.invalidate());
        self.recent_purges.truncate(RECENT_PURGES_MAX - 1);
        self.recent_purges.push_front(purge.clone());
        self.purges += 1;
    }

    /// Returns whether the response may have been purged or invalidated since its fetch began.
    pub(super) fn is_outdated(&self, url: &str, registration: &Registration, response: &StoredHead) -> bool {
        let purges = self.purges - registration.purges;
        self.urls.get(url).is_none_or(|fetches| fetches.invalidations != registration.invalidations)
            || purges > self.recent_purges.len()
            || self.recent_purges.iter().take(purges).any(|purge| purge.covers(url, response))
    }
}

impl UrlFetches {
    fn invalidate(&mut self) {
        self.invalidations += 1;
        self.leaders.clear();
    }
}
